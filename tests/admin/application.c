/* SPDX-License-Identifier: Apache-2.0
 *
 * A long-running PKCS#11 application: application MODULE PIN. It reads one command per line and
 * prints the CK_RV of each. It uses the first token.
 */
#include "common/pkcs11/cryptoki.h"

#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

static CK_FUNCTION_LIST *p11;
static CK_SESSION_HANDLE session;
static char *pin;

static CK_RV log_in(void)
{
    CK_SLOT_ID slots[8];
    CK_ULONG n = 8;

    CK_RV rv = p11->C_GetSlotList(CK_TRUE, slots, &n);

    if (rv != CKR_OK || n == 0)
        return rv != CKR_OK ? rv : CKR_TOKEN_NOT_PRESENT;

    p11->C_CloseAllSessions(slots[0]);
    rv = p11->C_OpenSession(slots[0], CKF_SERIAL_SESSION | CKF_RW_SESSION, NULL, NULL, &session);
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

static CK_RV run(const char *command)
{
    CK_ULONG n;

    if (strcmp(command, "list") == 0)
        return p11->C_GetSlotList(CK_TRUE, NULL, &n);
    if (strcmp(command, "login") == 0)
        return log_in();
    if (strcmp(command, "child-login") == 0)
        return log_in_from_child();
    if (strcmp(command, "generate") == 0)
        return generate();
    if (strcmp(command, "initialize") == 0)
        return p11->C_Initialize(NULL);
    if (strcmp(command, "finalize") == 0)
        return p11->C_Finalize(NULL);
    if (strcmp(command, "clear-environment") == 0)
        return clearenv() == 0 ? CKR_OK : CKR_FUNCTION_FAILED;
    if (strcmp(command, "reinitialize") == 0 && p11->C_Finalize(NULL) == CKR_OK)
        return p11->C_Initialize(NULL);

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
