/* SPDX-License-Identifier: Apache-2.0
 *
 * A long-running PKCS#11 application: application MODULE PIN. It reads one command per line and
 * prints the CK_RV of each. It uses the first token.
 */
#include "config.h"

#include "common/pkcs11/cryptoki.h"

#include <dlfcn.h>
#include <fcntl.h>
#include <linux/capability.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#define FIRST_FD 3
#define N_FDS 32

static ino_t inodes[N_FDS];
static CK_FUNCTION_LIST *p11;
static CK_SESSION_HANDLE session;
static CK_OBJECT_HANDLE private_key; /* from generate-pair */
static CK_OBJECT_HANDLE data_key;    /* from unwrap-data-key */
static CK_SLOT_ID slot;              /* of the last login */
static char *pin;

static CK_RV log_in(void)
{
    CK_SLOT_ID slots[8];
    CK_ULONG n = 8;

    CK_RV rv = p11->C_GetSlotList(CK_TRUE, slots, &n);

    if (rv != CKR_OK || n == 0)
        return rv != CKR_OK ? rv : CKR_TOKEN_NOT_PRESENT;

    slot = slots[0];
    p11->C_CloseAllSessions(slot);
    rv = p11->C_OpenSession(slot, CKF_SERIAL_SESSION | CKF_RW_SESSION, NULL, NULL, &session);
    return rv != CKR_OK ? rv : p11->C_Login(session, CKU_USER, (CK_UTF8CHAR *)pin, strlen(pin));
}

static CK_RV log_in_from_child(void)
{
    int status = -1;
    pid_t pid = fork();

    if (pid == 0)
        _exit(p11->C_Initialize(NULL) != CKR_OK || log_in() != CKR_OK);
    waitpid(pid, &status, 0);
    return status == 0 ? CKR_OK : CKR_FUNCTION_FAILED;
}

static CK_RV generate(void)
{
    CK_MECHANISM mechanism = {CKM_AES_KEY_GEN, NULL, 0};
    CK_BBOOL yes = CK_TRUE;
    CK_ULONG len = 32;
    CK_ATTRIBUTE template[] = {{CKA_TOKEN, &yes, sizeof(yes)}, {CKA_VALUE_LEN, &len, sizeof(len)}};
    CK_OBJECT_HANDLE key;

    return p11->C_GenerateKey(session, &mechanism, template, 2, &key);
}

static CK_RV generate_pair(void)
{
    static CK_BYTE p256[] = {0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07};
    CK_MECHANISM mechanism = {CKM_EC_KEY_PAIR_GEN, NULL, 0};
    CK_BBOOL yes = CK_TRUE;
    CK_ATTRIBUTE template[] = {{CKA_TOKEN, &yes, sizeof(yes)}, {CKA_EC_PARAMS, p256, sizeof(p256)}};
    CK_OBJECT_HANDLE public_key;

    return p11->C_GenerateKeyPair(session, &mechanism, template, 2, template, 1, &public_key,
                                  &private_key);
}

static CK_RV sign_with(CK_MECHANISM_TYPE type)
{
    CK_MECHANISM mechanism = {type, NULL, 0};
    CK_BYTE text[] = "text";
    CK_BYTE signature[64];
    CK_ULONG len = sizeof(signature);

    CK_RV rv = p11->C_SignInit(session, &mechanism, private_key);
    return rv != CKR_OK ? rv : p11->C_Sign(session, text, sizeof(text), signature, &len);
}

static CK_RV sign(void)
{
    return sign_with(CKM_ECDSA_SHA256);
}

static CK_RV sign_sha1(void)
{
    return sign_with(CKM_ECDSA_SHA1);
}

/* Unwraps 40 bytes from standard input, in hexadecimal, with the token's only secret key. */
static CK_RV unwrap_data_key(void)
{
    CK_MECHANISM mechanism = {CKM_AES_KEY_WRAP, NULL, 0};
    CK_OBJECT_CLASS class = CKO_SECRET_KEY;
    CK_KEY_TYPE type = CKK_AES;
    CK_BBOOL yes = CK_TRUE;
    CK_BBOOL no = CK_FALSE;
    CK_ATTRIBUTE search[] = {{CKA_CLASS, &class, sizeof(class)}, {CKA_TOKEN, &yes, sizeof(yes)}};
    CK_ATTRIBUTE template[] = {{CKA_CLASS, &class, sizeof(class)},
                               {CKA_KEY_TYPE, &type, sizeof(type)},
                               {CKA_SENSITIVE, &no, sizeof(no)},
                               {CKA_EXTRACTABLE, &yes, sizeof(yes)},
                               {CKA_ENCRYPT, &yes, sizeof(yes)}};
    CK_BYTE wrapped[40];
    CK_OBJECT_HANDLE key = CK_INVALID_HANDLE;
    CK_ULONG n = 0;

    for (size_t i = 0; i < sizeof(wrapped); i++)
        if (scanf("%2hhx", &wrapped[i]) != 1)
            return CKR_ARGUMENTS_BAD;

    p11->C_FindObjectsInit(session, search, 2);
    p11->C_FindObjects(session, &key, 1, &n);
    p11->C_FindObjectsFinal(session);
    return p11->C_UnwrapKey(session, &mechanism, key, wrapped, sizeof(wrapped), template, 5,
                            &data_key);
}

static CK_RV begin_encryption(void)
{
    CK_BYTE iv[16] = {0};
    CK_MECHANISM mechanism = {CKM_AES_CBC, iv, sizeof(iv)};

    return p11->C_EncryptInit(session, &mechanism, data_key);
}

static CK_RV encrypt_part(void)
{
    static CK_BYTE in[8192];
    static CK_BYTE out[sizeof(in)];
    CK_ULONG len = sizeof(out);

    return p11->C_EncryptUpdate(session, in, sizeof(in), out, &len);
}

static CK_RV destroy_private_key(void)
{
    return p11->C_DestroyObject(session, private_key);
}

static CK_RV list(void)
{
    CK_ULONG n;

    return p11->C_GetSlotList(CK_TRUE, NULL, &n);
}

static CK_RV get_token_info(void)
{
    CK_TOKEN_INFO info;

    return p11->C_GetTokenInfo(slot, &info);
}

static CK_RV open_session(void)
{
    return p11->C_OpenSession(slot, CKF_SERIAL_SESSION, NULL, NULL, &session);
}

static CK_RV init_first_token(void)
{
    CK_UTF8CHAR label[32];

    memset(label, 'x', sizeof(label));
    return p11->C_InitToken(1, (CK_UTF8CHAR *)pin, strlen(pin), label);
}

static CK_RV initialize(void)
{
    return p11->C_Initialize(NULL);
}

static CK_RV finalize(void)
{
    return p11->C_Finalize(NULL);
}

static CK_RV reinitialize(void)
{
    CK_RV rv = finalize();

    return rv != CKR_OK ? rv : initialize();
}

static CK_RV rv_of(bool is_ok)
{
    return is_ok ? CKR_OK : CKR_FUNCTION_FAILED;
}

static CK_RV clear_environment(void)
{
    return rv_of(clearenv() == 0);
}

/* The child executes the remaining commands. */
static CK_RV continue_in_child(void)
{
    int status = -1;
    pid_t pid = fork();

    if (pid <= 0)
        return rv_of(pid == 0);
    waitpid(pid, &status, 0);
    _exit(status != 0);
}

/* Closes the module's descriptors, and reuses their numbers for sockets with one unread byte. */
static CK_RV replace_descriptors(void)
{
    struct stat st;
    int pair[2];

    closefrom(FIRST_FD);
    for (int i = 0; i < N_FDS; i++) {
        if (i % 2 == 0 && socketpair(AF_UNIX, SOCK_STREAM, 0, pair) != 0)
            return CKR_FUNCTION_FAILED;
        if (write(FIRST_FD + i, "x", 1) != 1 || fstat(FIRST_FD + i, &st) != 0)
            return CKR_FUNCTION_FAILED;
        inodes[i] = st.st_ino;
    }

    return CKR_OK;
}

/* Fails if one of those sockets was closed, read or written. */
static CK_RV check_descriptors(void)
{
    struct stat st;
    int n_unread;

    for (int i = 0; i < N_FDS; i++)
        if (fstat(FIRST_FD + i, &st) != 0 || st.st_ino != inodes[i] ||
            ioctl(FIRST_FD + i, FIONREAD, &n_unread) != 0 || n_unread != 1)
            return CKR_FUNCTION_FAILED;
    return CKR_OK;
}

/* Fails if the module's next connection takes the place of a closed standard error. */
static CK_RV connect_without_stderr(void)
{
    int saved = dup(STDERR_FILENO);

    close(STDERR_FILENO);
    bool is_ok = reinitialize() == CKR_OK && list() == CKR_OK && fcntl(STDERR_FILENO, F_GETFD) < 0;

    dup2(saved, STDERR_FILENO);
    close(saved);
    return rv_of(is_ok);
}

/* Makes standard error a pipe without a reader. */
static CK_RV break_stderr(void)
{
    int ends[2];

    signal(SIGPIPE, SIG_DFL);
    return rv_of(pipe(ends) == 0 && dup2(ends[1], STDERR_FILENO) >= 0 && close(ends[0]) == 0);
}

static CK_RV reopen_stderr(int flags)
{
    close(STDERR_FILENO);
    return rv_of(open(getenv("STDERR_FILE"), flags) == STDERR_FILENO);
}

static CK_RV open_data_as_stderr(void)
{
    return reopen_stderr(O_WRONLY);
}

static CK_RV open_journal_as_stderr(void)
{
    return reopen_stderr(O_WRONLY | O_APPEND | O_CLOEXEC);
}

static CK_RV open_log_as_stderr(void)
{
    return reopen_stderr(O_WRONLY | O_APPEND);
}

/* Makes file permissions apply even to root. */
static CK_RV drop_capabilities(void)
{
    struct __user_cap_header_struct header = {_LINUX_CAPABILITY_VERSION_3, 0};
    struct __user_cap_data_struct no_capabilities[2] = {{0}};

    return rv_of(syscall(SYS_capset, &header, no_capabilities) == 0);
}

/* Fails if mlock still succeeds, as it always does under a sanitizer. */
static CK_RV forbid_memory_locks(void)
{
    return rv_of(setrlimit(RLIMIT_MEMLOCK, &(struct rlimit){0, 0}) == 0 &&
                 drop_capabilities() == CKR_OK && mlock(inodes, 1) != 0);
}

static const struct {
    const char *name;
    CK_RV (*run)(void);
} commands[] = {
    {"list", list},
    {"login", log_in},
    {"child-login", log_in_from_child},
    {"generate", generate},
    {"generate-pair", generate_pair},
    {"sign", sign},
    {"sign-sha1", sign_sha1},
    {"unwrap-data-key", unwrap_data_key},
    {"begin-encryption", begin_encryption},
    {"encrypt-part", encrypt_part},
    {"destroy-private-key", destroy_private_key},
    {"token-info", get_token_info},
    {"open-session", open_session},
    {"init-token", init_first_token},
    {"initialize", initialize},
    {"finalize", finalize},
    {"reinitialize", reinitialize},
    {"clear-environment", clear_environment},
    {"continue-in-child", continue_in_child},
    {"replace-descriptors", replace_descriptors},
    {"check-descriptors", check_descriptors},
    {"connect-without-stderr", connect_without_stderr},
    {"break-stderr", break_stderr},
    {"open-data-as-stderr", open_data_as_stderr},
    {"open-journal-as-stderr", open_journal_as_stderr},
    {"open-log-as-stderr", open_log_as_stderr},
    {"drop-capabilities", drop_capabilities},
    {"forbid-memory-locks", forbid_memory_locks},
};

static CK_RV run(const char *name)
{
    for (size_t i = 0; i < sizeof(commands) / sizeof(commands[0]); i++)
        if (strcmp(name, commands[i].name) == 0)
            return commands[i].run();

    return CKR_FUNCTION_NOT_SUPPORTED;
}

int main(int argc, char **argv)
{
    void *module = argc == 3 ? dlopen(argv[1], RTLD_NOW) : NULL;
    CK_RV (*get_list)(CK_FUNCTION_LIST **) = NULL;
    char command[32];

    if (module)
        *(void **)&get_list = dlsym(module, "C_GetFunctionList");
    if (!get_list || get_list(&p11) != CKR_OK || p11->C_Initialize(NULL) != CKR_OK)
        return 1;

    pin = argv[2];
    while (scanf("%31s", command) == 1) {
        printf("%lu\n", run(command));
        fflush(stdout);
    }

    return p11->C_Finalize(NULL) != CKR_OK;
}
