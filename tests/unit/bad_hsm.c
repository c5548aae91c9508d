/* SPDX-License-Identifier: Apache-2.0
 *
 * A PKCS#11 library that injects faults in front of a real one (BAD_HSM_LIBRARY). The variable
 * BAD_HSM selects the fault:
 *
 *   abort N          abort in the Nth C_Sign of the process
 *   hang N           hang in the Nth C_Sign
 *   stall N          hang in every C_Sign from the Nth on
 *   login            abort in C_Login
 *   fail-once        fail the first EC key generation
 *   slow             make EC key generation exceed the call timeout, and block signing meanwhile
 *   probe-files DIR  abort if the sandbox allows any access to DIR
 *   probe-parent     abort if the sandbox allows any way to terminate the parent
 *   flags FILE       add the token flags that FILE contains as a number
 *   forge HEX        send these bytes to the parent as the reply to an EC key generation
 *   full             have no room for a key pair until the last unwrapped key is destroyed
 */
#include "common/pkcs11/cryptoki.h"
#include "server/backend/pkcs11/ipc/channel.h"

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
static atomic_int n_signs;
static atomic_int n_pairs;
static pthread_mutex_t device_lock = PTHREAD_MUTEX_INITIALIZER;
static int bad_sign;
static char fault[16];
static char detail[128];

static CK_RV bad_C_Sign(CK_SESSION_HANDLE session, CK_BYTE_PTR data, CK_ULONG len,
                        CK_BYTE_PTR signature, CK_ULONG_PTR signature_len)
{
    int n = atomic_fetch_add(&n_signs, 1) + 1;

    pthread_mutex_lock(&device_lock);
    pthread_mutex_unlock(&device_lock);
    if (n == bad_sign || (n > bad_sign && strcmp(fault, "stall") == 0)) {
        if (strcmp(fault, "abort") == 0)
            abort();

        for (;;)
            pause();
    }

    return real_sign(session, data, len, signature, signature_len);
}

static CK_FLAGS bad_flags(void)
{
    FILE *file = strcmp(fault, "flags") == 0 ? fopen(detail, "r") : NULL;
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

/* Sends a forged reply on the only worker channel, in the format of ipc/channel.c. */
static void forge_reply(void)
{
    struct {
        uint32_t len;
        uint8_t body[sizeof(detail) / 2];
    } packet = {0};

    while (sscanf(detail + 2 * packet.len, "%2hhx", &packet.body[packet.len]) == 1)
        packet.len++;
    send(KM_HSM_CHILD_FD + 1, &packet, sizeof(uint32_t) + packet.len, 0);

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

    return strcmp(fault, "full") == 0 &&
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
    if (strcmp(fault, "forge") == 0 && mechanism->mechanism == CKM_EC_KEY_PAIR_GEN)
        forge_reply();
    if (strcmp(fault, "fail-once") == 0 && mechanism->mechanism == CKM_EC_KEY_PAIR_GEN &&
        atomic_fetch_add(&n_pairs, 1) == 0)
        return CKR_GENERAL_ERROR;
    if (strcmp(fault, "slow") == 0 && mechanism->mechanism == CKM_EC_KEY_PAIR_GEN) {
        pthread_mutex_lock(&device_lock);
        usleep(SLOW_US);
        pthread_mutex_unlock(&device_lock);
    }

    return real_generate_pair(session, mechanism, public_key, n_public, private_key, n_private,
                              ret_public, ret_private);
}

static CK_RV bad_C_Login(CK_SESSION_HANDLE session, CK_USER_TYPE user, CK_UTF8CHAR_PTR pin,
                         CK_ULONG len)
{
    if (strcmp(fault, "login") == 0)
        abort();
    return (bad_flags() & CKF_USER_PIN_LOCKED) != 0 ? CKR_PIN_LOCKED
                                                    : real_login(session, user, pin, len);
}

static bool can_open(const char *directory, const char *name, int flags)
{
    char path[256];
    int fd;

    snprintf(path, sizeof(path), "%s/%s", directory, name);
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

static int count_ways_in(const char *directory)
{
    char server[32];
    char secret[256];
    char fifo[256];
    int n;

    snprintf(server, sizeof(server), "/proc/%d", (int)getppid());
    snprintf(secret, sizeof(secret), "%s/secret", directory);
    snprintf(fifo, sizeof(fifo), "%s/fifo", directory);
    n = WAY(can_open(directory, "secret", O_RDONLY)) +
        WAY(can_open(directory, "secret", O_WRONLY)) +
        WAY(can_open(directory, "new", O_WRONLY | O_CREAT)) + WAY(mkfifo(fifo, 0600) == 0) +
        WAY(truncate(secret, 0) == 0) + WAY(can_open(server, "mem", O_RDWR));
    return n + WAY(unlink(secret) == 0);
}

/* Each of these could terminate the server: a signal, a CPU time limit, or the signal for the
 * owner of a socket. */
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
        sscanf(what, "%15s %127s", fault, detail);
    bad_sign = strcmp(fault, "forge") == 0 ? 0 : atoi(detail);
    if ((strcmp(fault, "probe-files") == 0 && count_ways_in(detail) > 0) ||
        (strcmp(fault, "probe-parent") == 0 && count_ways_to(getppid()) > 0))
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
