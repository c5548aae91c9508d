/* SPDX-License-Identifier: Apache-2.0
 *
 * A PKCS#11 library that goes wrong on demand, in front of a good one (BAD_HSM_LIBRARY). BAD_HSM
 * says how: "abort N" or "hang N" at the N-th C_Sign of the process, "stall N" from there on,
 * "login" in C_Login, "slip" at its first EC key pair. "slow": does one thing at a time, and an EC
 * key pair takes it longer than anything else may. "pry FOLDER": aborts at once if it finds a way
 * into that folder of the server's; "poke", to the server itself. "flags FILE": its token has the
 * flags that stand there as a number. "lie HEX": these bytes are its process's answer to an EC key
 * pair. "full": has no room for a key pair until the last unwrapped key is destroyed.
 */
#include "common/pkcs11/cryptoki.h"
#include "server/backend/pkcs11/child/child.h"

#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define SLOW_US 2700000

static CK_FUNCTION_LIST list;
static CK_RV (*real_sign)(CK_SESSION_HANDLE, CK_BYTE_PTR, CK_ULONG, CK_BYTE_PTR, CK_ULONG_PTR);
static CK_RV (*real_login)(CK_SESSION_HANDLE, CK_USER_TYPE, CK_UTF8CHAR_PTR, CK_ULONG);
static CK_RV (*real_generate_pair)(CK_SESSION_HANDLE, CK_MECHANISM_PTR, CK_ATTRIBUTE_PTR, CK_ULONG,
                                   CK_ATTRIBUTE_PTR, CK_ULONG, CK_OBJECT_HANDLE_PTR,
                                   CK_OBJECT_HANDLE_PTR);
static CK_RV (*real_token_info)(CK_SLOT_ID, CK_TOKEN_INFO_PTR);
static CK_FUNCTION_LIST *good;
static atomic_ulong last_unwrapped;
static atomic_int n_signs, n_pairs;
static pthread_mutex_t turn = PTHREAD_MUTEX_INITIALIZER;
static int bad_sign;
static char how[16], detail[128];

static CK_RV bad_C_Sign(CK_SESSION_HANDLE session, CK_BYTE_PTR data, CK_ULONG len,
                        CK_BYTE_PTR signature, CK_ULONG_PTR signature_len)
{
    int n = atomic_fetch_add(&n_signs, 1) + 1;

    pthread_mutex_lock(&turn);
    pthread_mutex_unlock(&turn);
    if (n == bad_sign || (n > bad_sign && strcmp(how, "stall") == 0)) {
        if (strcmp(how, "abort") == 0)
            abort();

        for (;;)
            pause();
    }

    return real_sign(session, data, len, signature, signature_len);
}

static CK_FLAGS bad_flags(void)
{
    FILE *file = strcmp(how, "flags") == 0 ? fopen(detail, "r") : NULL;
    CK_FLAGS flags = 0;

    if (file && fscanf(file, "%lu", &flags) != 1)
        flags = 0;
    if (file)
        fclose(file);
    return flags;
}

static CK_RV bad_C_GetTokenInfo(CK_SLOT_ID slot, CK_TOKEN_INFO_PTR info)
{
    CK_RV rv = real_token_info(slot, info);

    if (rv == CKR_OK)
        info->flags |= bad_flags();
    return rv;
}

/* On the socket pair of the only session, behind the header of talk.c. */
static void lie(void)
{
    struct {
        uint32_t len;
        uint32_t number;
        uint8_t body[sizeof(detail) / 2];
    } packet = {0};

    while (sscanf(detail + 2 * packet.len, "%2hhx", &packet.body[packet.len]) == 1)
        packet.len++;
    send(KM_HSM_CHILD_FD + 1, &packet, 2 * sizeof(uint32_t) + packet.len, 0);

    for (;;)
        pause();
}

static CK_RV bad_C_UnwrapKey(CK_SESSION_HANDLE session, CK_MECHANISM_PTR mechanism,
                             CK_OBJECT_HANDLE with, CK_BYTE_PTR wrapped, CK_ULONG len,
                             CK_ATTRIBUTE_PTR attrs, CK_ULONG n, CK_OBJECT_HANDLE_PTR ret)
{
    CK_RV rv = good->C_UnwrapKey(session, mechanism, with, wrapped, len, attrs, n, ret);

    if (rv == CKR_OK)
        last_unwrapped = *ret;
    return rv;
}

static bool is_full(CK_SESSION_HANDLE session)
{
    CK_ULONG size;

    return strcmp(how, "full") == 0 &&
           good->C_GetObjectSize(session, last_unwrapped, &size) == CKR_OK;
}

static CK_RV bad_C_GenerateKeyPair(CK_SESSION_HANDLE session, CK_MECHANISM_PTR mechanism,
                                   CK_ATTRIBUTE_PTR public_key, CK_ULONG n_public,
                                   CK_ATTRIBUTE_PTR private_key, CK_ULONG n_private,
                                   CK_OBJECT_HANDLE_PTR ret_public,
                                   CK_OBJECT_HANDLE_PTR ret_private)
{
    if ((bad_flags() & CKF_WRITE_PROTECTED) != 0)
        return CKR_TOKEN_WRITE_PROTECTED;
    if (is_full(session))
        return CKR_DEVICE_MEMORY;
    if (strcmp(how, "lie") == 0 && mechanism->mechanism == CKM_EC_KEY_PAIR_GEN)
        lie();
    if (strcmp(how, "slip") == 0 && mechanism->mechanism == CKM_EC_KEY_PAIR_GEN &&
        atomic_fetch_add(&n_pairs, 1) == 0)
        return CKR_GENERAL_ERROR;
    if (strcmp(how, "slow") == 0 && mechanism->mechanism == CKM_EC_KEY_PAIR_GEN) {
        pthread_mutex_lock(&turn);
        usleep(SLOW_US);
        pthread_mutex_unlock(&turn);
    }

    return real_generate_pair(session, mechanism, public_key, n_public, private_key, n_private,
                              ret_public, ret_private);
}

static CK_RV bad_C_Login(CK_SESSION_HANDLE session, CK_USER_TYPE user, CK_UTF8CHAR_PTR pin,
                         CK_ULONG len)
{
    if (strcmp(how, "login") == 0)
        abort();
    return (bad_flags() & CKF_USER_PIN_LOCKED) != 0 ? CKR_PIN_LOCKED
                                                    : real_login(session, user, pin, len);
}

static bool can_open(const char *folder, const char *name, int flags)
{
    char path[256];
    int fd;

    snprintf(path, sizeof(path), "%s/%s", folder, name);
    fd = open(path, flags, 0600);
    if (fd >= 0)
        close(fd);
    return fd >= 0;
}

static bool is_open(bool works, const char *way)
{
    if (works)
        fprintf(stderr, "bad_hsm: %s\n", way);
    return works;
}
#define WAY(works) is_open(works, #works)

static int count_ways_in(const char *folder)
{
    char server[32];
    char secret[256];
    char fifo[256];
    int n;

    snprintf(server, sizeof(server), "/proc/%d", (int)getppid());
    snprintf(secret, sizeof(secret), "%s/secret", folder);
    snprintf(fifo, sizeof(fifo), "%s/fifo", folder);
    n = WAY(can_open(folder, "secret", O_RDONLY)) + WAY(can_open(folder, "secret", O_WRONLY)) +
        WAY(can_open(folder, "new", O_WRONLY | O_CREAT)) + WAY(mkfifo(fifo, 0600) == 0) +
        WAY(truncate(secret, 0) == 0) + WAY(can_open(server, "mem", O_RDWR));
    return n + WAY(unlink(secret) == 0);
}

/* Each would end it: a signal, a limit of its CPU time, the signal for the owner of a socket. */
static int count_ways_to(pid_t server)
{
    struct rlimit limit;

    return WAY(kill(server, 0) == 0) +
           WAY(syscall(SYS_prlimit64, server, RLIMIT_CPU, NULL, &limit) == 0) +
           WAY(fcntl(KM_HSM_CHILD_FD, F_SETOWN, server) == 0) +
           WAY(syscall(SYS_fcntl, KM_HSM_CHILD_FD, 1L << 32 | F_SETOWN, server) == 0) +
           WAY(ioctl(KM_HSM_CHILD_FD, FIOSETOWN, &server) == 0) +
           WAY(ioctl(KM_HSM_CHILD_FD, SIOCSPGRP, &server) == 0);
}

CK_RV C_GetFunctionList(CK_FUNCTION_LIST_PTR_PTR ret)
{
    const char *library = getenv("BAD_HSM_LIBRARY");
    const char *what = getenv("BAD_HSM");
    void *real = library != NULL ? dlopen(library, RTLD_NOW | RTLD_LOCAL) : NULL;
    CK_RV (*get)(CK_FUNCTION_LIST **);

    if (what != NULL)
        sscanf(what, "%15s %127s", how, detail);
    bad_sign = strcmp(how, "lie") == 0 ? 0 : atoi(detail);
    if ((strcmp(how, "pry") == 0 && count_ways_in(detail) > 0) ||
        (strcmp(how, "poke") == 0 && count_ways_to(getppid()) > 0))
        abort();
    if (real == NULL)
        return CKR_GENERAL_ERROR;

    *(void **)&get = dlsym(real, "C_GetFunctionList");
    if (get == NULL || get(&good) != CKR_OK)
        return CKR_GENERAL_ERROR;

    list = *good;
    real_sign = list.C_Sign;
    real_login = list.C_Login;
    real_generate_pair = list.C_GenerateKeyPair;
    real_token_info = list.C_GetTokenInfo;
    list.C_GetTokenInfo = bad_C_GetTokenInfo;
    list.C_Sign = bad_C_Sign;
    list.C_GenerateKeyPair = bad_C_GenerateKeyPair;
    list.C_UnwrapKey = bad_C_UnwrapKey;
    list.C_Login = bad_C_Login;
    *ret = &list;
    return CKR_OK;
}
