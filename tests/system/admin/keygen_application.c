/* SPDX-License-Identifier: Apache-2.0
 *
 * An application for test_slow_hsm.py.
 *
 *     keygen_application MODULE PIN rsa|ec|aes token|session
 *     keygen_application MODULE PIN sign LABEL
 *
 * The first form generates a key with the label "new" and uses it. The second signs with an EC key
 * until its standard input ends, and prints a dot for each signature. Any failed call ends it with
 * status 1.
 */
#include "common/pkcs11/cryptoki.h"

#include <dlfcn.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define CHECK(call) check(call, #call)
#define SIGN_INTERVAL_MS 50

static CK_FUNCTION_LIST *p11;
static CK_SESSION_HANDLE session;

static void check(CK_RV rv, const char *call)
{
    if (rv == CKR_OK)
        return;

    fprintf(stderr, "%s returned 0x%lx\n", call, rv);
    exit(EXIT_FAILURE);
}

static void log_in(const char *module, char *pin)
{
    CK_RV (*get)(CK_FUNCTION_LIST **);
    CK_SLOT_ID slots[8];
    CK_ULONG n_slots = 8;

    *(void **)&get = dlsym(dlopen(module, RTLD_NOW), "C_GetFunctionList");
    CHECK(get ? get(&p11) : CKR_GENERAL_ERROR);
    CHECK(p11->C_Initialize(NULL));
    CHECK(p11->C_GetSlotList(CK_TRUE, slots, &n_slots));
    CHECK(p11->C_OpenSession(slots[0], CKF_SERIAL_SESSION | CKF_RW_SESSION, NULL, NULL, &session));
    CHECK(p11->C_Login(session, CKU_USER, (CK_UTF8CHAR *)pin, strlen(pin)));
}

static void sign(CK_OBJECT_HANDLE key, CK_MECHANISM_TYPE type)
{
    CK_MECHANISM mechanism = {type, NULL, 0};
    CK_BYTE data[32] = {1};
    CK_BYTE signature[256];
    CK_ULONG len = sizeof(signature);

    CHECK(p11->C_SignInit(session, &mechanism, key));
    CHECK(p11->C_Sign(session, data, sizeof(data), signature, &len));
}

static void sign_until_end_of_input(char *label)
{
    CK_ATTRIBUTE by_label = {CKA_LABEL, label, strlen(label)};
    struct pollfd input = {.fd = 0, .events = POLLIN};
    CK_OBJECT_HANDLE key = CK_INVALID_HANDLE;
    CK_ULONG n;

    CHECK(p11->C_FindObjectsInit(session, &by_label, 1));
    CHECK(p11->C_FindObjects(session, &key, 1, &n));
    CHECK(p11->C_FindObjectsFinal(session));

    do {
        sign(key, CKM_ECDSA);
        putchar('.');
        fflush(stdout);
    } while (poll(&input, 1, SIGN_INTERVAL_MS) == 0);
}

static void generate(const char *type, CK_BBOOL is_token)
{
    CK_BBOOL yes = CK_TRUE;
    CK_ULONG aes_bytes = 32;
    CK_ULONG rsa_bits = 2048;
    CK_ATTRIBUTE rsa = {CKA_MODULUS_BITS, &rsa_bits, sizeof(rsa_bits)};
    CK_ATTRIBUTE p256 = {CKA_EC_PARAMS, "\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07", 10};
    CK_ATTRIBUTE attrs[] = {
        {CKA_TOKEN, &is_token, 1},
        {CKA_LABEL, "new", 3},
        {CKA_SENSITIVE, &yes, 1},
        {CKA_SIGN, &yes, 1},
        {CKA_VALUE_LEN, &aes_bytes, sizeof(aes_bytes)},
    };
    CK_MECHANISM mechanism = {CKM_AES_KEY_GEN, NULL, 0};
    CK_OBJECT_HANDLE public_key;
    CK_OBJECT_HANDLE key;

    if (strcmp(type, "rsa") == 0) {
        mechanism.mechanism = CKM_RSA_PKCS_KEY_PAIR_GEN;
        CHECK(p11->C_GenerateKeyPair(session, &mechanism, &rsa, 1, attrs, 4, &public_key, &key));
        sign(key, CKM_RSA_PKCS);
    } else if (strcmp(type, "ec") == 0) {
        mechanism.mechanism = CKM_EC_KEY_PAIR_GEN;
        CHECK(p11->C_GenerateKeyPair(session, &mechanism, &p256, 1, attrs, 4, &public_key, &key));
        sign(key, CKM_ECDSA);
    } else {
        CHECK(p11->C_GenerateKey(session, &mechanism, attrs, 5, &key));
        sign(key, CKM_AES_CMAC);
    }
}

int main(int argc, char **argv)
{
    if (argc != 5)
        return 2;

    log_in(argv[1], argv[2]);
    if (strcmp(argv[3], "sign") == 0)
        sign_until_end_of_input(argv[4]);
    else
        generate(argv[3], strcmp(argv[4], "token") == 0);

    CHECK(p11->C_Finalize(NULL));
    return EXIT_SUCCESS;
}
