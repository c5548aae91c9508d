/* SPDX-License-Identifier: Apache-2.0
 *
 * An application that knows nothing of rotation: encrypting_application MODULE PIN. It encrypts
 * with the key "card-data", wraps with the key "card-wrap", and keeps every result. It reads one
 * command per line and prints the CK_RV of each.
 */
#include "config.h"

#include "common/pkcs11/cryptoki.h"

#include <dlfcn.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#define COUNT(array) (sizeof(array) / sizeof((array)[0]))

#define TEXT_LEN 32
#define PART_LEN 5
#define TAG_LEN 16
#define RECORDS_MAX 512
#define BACKGROUND_RECORDS_MAX 256
#define BACKGROUND_PAUSE_US 100000

#define TRY(call)           \
    do {                    \
        CK_RV rv_ = (call); \
        if (rv_ != CKR_OK)  \
            return rv_;     \
    } while (0)

struct record;

/* A way to protect data. `recover` writes TEXT_LEN bytes, which must equal the record's text. */
struct method {
    CK_MECHANISM_TYPE mechanism;
    CK_RV (*protect)(CK_SESSION_HANDLE session, struct record *record);
    CK_RV (*recover)(CK_SESSION_HANDLE session, struct record *record, CK_BYTE *ret);
};

struct record {
    const struct method *method;
    CK_BYTE text[TEXT_LEN];
    CK_BYTE iv[12];
    CK_GCM_PARAMS gcm;
    CK_BYTE protected[TEXT_LEN + TAG_LEN];
    CK_ULONG len;
};

static CK_FUNCTION_LIST_3_0 *p11;
static char *pin;
static CK_SLOT_ID slot;
static CK_SESSION_HANDLE main_session;
static CK_OBJECT_HANDLE data_key;
static CK_OBJECT_HANDLE wrapping_key;

static struct record records[RECORDS_MAX];
static atomic_uint n_records;

static pthread_t background;
static atomic_bool is_stopping;
static CK_RV background_rv;

static CK_BBOOL yes = CK_TRUE;
static CK_ULONG key_len = 32;

/* --- methods --- */

static CK_MECHANISM mechanism_of(struct record *record)
{
    if (record->method->mechanism != CKM_AES_GCM)
        return (CK_MECHANISM){record->method->mechanism, NULL, 0};

    record->gcm = (CK_GCM_PARAMS){.pIv = record->iv,
                                  .ulIvLen = sizeof(record->iv),
                                  .ulIvBits = 8 * sizeof(record->iv),
                                  .ulTagBits = 8 * TAG_LEN};
    return (CK_MECHANISM){CKM_AES_GCM, &record->gcm, sizeof(record->gcm)};
}

static CK_RV encrypt_whole(CK_SESSION_HANDLE session, struct record *record)
{
    CK_MECHANISM mechanism = mechanism_of(record);

    TRY(p11->C_EncryptInit(session, &mechanism, data_key));
    return p11->C_Encrypt(session, record->text, TEXT_LEN, record->protected, &record->len);
}

static CK_RV decrypt_whole(CK_SESSION_HANDLE session, struct record *record, CK_BYTE *ret)
{
    CK_MECHANISM mechanism = mechanism_of(record);
    CK_ULONG len = TEXT_LEN;

    TRY(p11->C_DecryptInit(session, &mechanism, data_key));
    return p11->C_Decrypt(session, record->protected, record->len, ret, &len);
}

typedef CK_RV update_fn(CK_SESSION_HANDLE, CK_BYTE *, CK_ULONG, CK_BYTE *, CK_ULONG *);
typedef CK_RV final_fn(CK_SESSION_HANDLE, CK_BYTE *, CK_ULONG *);

/* Passes `in` to `update` in small parts, and then calls `final`. */
static CK_RV run_in_parts(CK_SESSION_HANDLE session, update_fn *update, final_fn *final,
                          CK_BYTE *in, CK_ULONG in_len, CK_BYTE *out, CK_ULONG out_len)
{
    CK_ULONG len;

    for (CK_ULONG at = 0; at < in_len; at += PART_LEN) {
        len = out_len;
        TRY(update(session, in + at, in_len - at < PART_LEN ? in_len - at : PART_LEN, out, &len));
        out += len;
        out_len -= len;
    }

    return final(session, out, &out_len);
}

static CK_RV encrypt_parts(CK_SESSION_HANDLE session, struct record *record)
{
    CK_MECHANISM mechanism = mechanism_of(record);

    TRY(p11->C_EncryptInit(session, &mechanism, data_key));
    return run_in_parts(session, p11->C_EncryptUpdate, p11->C_EncryptFinal, record->text, TEXT_LEN,
                        record->protected, record->len);
}

static CK_RV decrypt_parts(CK_SESSION_HANDLE session, struct record *record, CK_BYTE *ret)
{
    CK_MECHANISM mechanism = mechanism_of(record);

    TRY(p11->C_DecryptInit(session, &mechanism, data_key));
    return run_in_parts(session, p11->C_DecryptUpdate, p11->C_DecryptFinal, record->protected,
                        record->len, ret, TEXT_LEN);
}

static CK_GCM_MESSAGE_PARAMS message_param_of(struct record *record)
{
    return (CK_GCM_MESSAGE_PARAMS){.pIv = record->iv,
                                   .ulIvLen = sizeof(record->iv),
                                   .ivGenerator = CKG_NO_GENERATE,
                                   .pTag = record->protected + TEXT_LEN,
                                   .ulTagBits = 8 * TAG_LEN};
}

static CK_RV encrypt_message(CK_SESSION_HANDLE session, struct record *record)
{
    CK_GCM_MESSAGE_PARAMS param = message_param_of(record);

    TRY(p11->C_MessageEncryptInit(session, &(CK_MECHANISM){CKM_AES_GCM, NULL, 0}, data_key));
    TRY(p11->C_EncryptMessage(session, &param, sizeof(param), NULL, 0, record->text, TEXT_LEN,
                              record->protected, &record->len));
    return p11->C_MessageEncryptFinal(session);
}

static CK_RV decrypt_message(CK_SESSION_HANDLE session, struct record *record, CK_BYTE *ret)
{
    CK_GCM_MESSAGE_PARAMS param = message_param_of(record);
    CK_ULONG len = TEXT_LEN;

    TRY(p11->C_MessageDecryptInit(session, &(CK_MECHANISM){CKM_AES_GCM, NULL, 0}, data_key));
    TRY(p11->C_DecryptMessage(session, &param, sizeof(param), NULL, 0, record->protected,
                              record->len, ret, &len));
    return p11->C_MessageDecryptFinal(session);
}

/* A sensitive key is recognized by its encryption of zeros. Destroys the key. */
static CK_RV identify(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key, CK_BYTE *ret)
{
    CK_BYTE zeros[TEXT_LEN] = {0};
    CK_ULONG len = TEXT_LEN;

    TRY(p11->C_EncryptInit(session, &(CK_MECHANISM){CKM_AES_ECB, NULL, 0}, key));
    TRY(p11->C_Encrypt(session, zeros, TEXT_LEN, ret, &len));
    return p11->C_DestroyObject(session, key);
}

static CK_RV wrap(CK_SESSION_HANDLE session, struct record *record)
{
    CK_MECHANISM mechanism = mechanism_of(record);
    CK_ATTRIBUTE template[] = {{CKA_VALUE_LEN, &key_len, sizeof(key_len)},
                               {CKA_SENSITIVE, &yes, sizeof(yes)},
                               {CKA_EXTRACTABLE, &yes, sizeof(yes)}};
    CK_OBJECT_HANDLE key;

    TRY(p11->C_GenerateKey(session, &(CK_MECHANISM){CKM_AES_KEY_GEN, NULL, 0}, template,
                           COUNT(template), &key));
    TRY(p11->C_WrapKey(session, &mechanism, wrapping_key, key, record->protected, &record->len));
    return identify(session, key, record->text);
}

static CK_RV unwrap(CK_SESSION_HANDLE session, struct record *record, CK_BYTE *ret)
{
    CK_MECHANISM mechanism = mechanism_of(record);
    CK_OBJECT_CLASS class = CKO_SECRET_KEY;
    CK_KEY_TYPE type = CKK_AES;
    CK_ATTRIBUTE template[] = {{CKA_CLASS, &class, sizeof(class)},
                               {CKA_KEY_TYPE, &type, sizeof(type)}};
    CK_OBJECT_HANDLE key;

    TRY(p11->C_UnwrapKey(session, &mechanism, wrapping_key, record->protected, record->len,
                         template, COUNT(template), &key));
    return identify(session, key, ret);
}

static const struct method methods[] = {
    {CKM_AES_GCM, encrypt_whole, decrypt_whole},
    {CKM_AES_GCM, encrypt_parts, decrypt_parts},
    {CKM_AES_GCM, encrypt_message, decrypt_message},
    {CKM_AES_KEY_WRAP, wrap, unwrap},
    {CKM_AES_KEY_WRAP_KWP, wrap, unwrap},
};

/* --- records --- */

static CK_RV check_record(CK_SESSION_HANDLE session, struct record *record)
{
    CK_BYTE text[TEXT_LEN] = {0};

    TRY(record->method->recover(session, record, text));
    return memcmp(text, record->text, TEXT_LEN) == 0 ? CKR_OK : CKR_DATA_INVALID;
}

static CK_RV make_record(CK_SESSION_HANDLE session, const struct method *method, struct record *ret)
{
    *ret = (struct record){.method = method, .len = sizeof(ret->protected)};

    TRY(p11->C_GenerateRandom(session, ret->text, sizeof(ret->text)));
    TRY(p11->C_GenerateRandom(session, ret->iv, sizeof(ret->iv)));
    TRY(method->protect(session, ret));
    return check_record(session, ret);
}

static CK_RV keep_record(const struct record *record)
{
    unsigned i = atomic_fetch_add(&n_records, 1);

    if (i >= RECORDS_MAX)
        return CKR_HOST_MEMORY;

    records[i] = *record;
    return CKR_OK;
}

static CK_RV protect_until_stopped(void)
{
    static size_t n;
    CK_SESSION_HANDLE session;
    struct record record;

    TRY(p11->C_OpenSession(slot, CKF_SERIAL_SESSION, NULL, NULL, &session));
    while (!is_stopping) {
        TRY(make_record(session, &methods[n % COUNT(methods)], &record));
        if (n++ < BACKGROUND_RECORDS_MAX)
            TRY(keep_record(&record));

        usleep(BACKGROUND_PAUSE_US);
    }

    return p11->C_CloseSession(session);
}

static void *run_background(void *arg)
{
    background_rv = protect_until_stopped();
    return arg;
}

/* --- commands --- */

static CK_RV log_in(void)
{
    CK_SLOT_ID slots[8] = {0};
    CK_ULONG n = COUNT(slots);

    TRY(p11->C_GetSlotList(CK_TRUE, slots, &n));

    slot = slots[0];
    p11->C_CloseAllSessions(slot);
    TRY(p11->C_OpenSession(slot, CKF_SERIAL_SESSION, NULL, NULL, &main_session));
    return p11->C_Login(main_session, CKU_USER, (CK_UTF8CHAR *)pin, strlen(pin));
}

/* Fails unless exactly one object has the label. */
static CK_RV find_key(const char *label, CK_OBJECT_HANDLE *ret)
{
    CK_ATTRIBUTE template = {CKA_LABEL, (void *)(size_t)label, strlen(label)};
    CK_OBJECT_HANDLE found[2] = {0};
    CK_ULONG n;

    TRY(p11->C_FindObjectsInit(main_session, &template, 1));
    TRY(p11->C_FindObjects(main_session, found, COUNT(found), &n));
    TRY(p11->C_FindObjectsFinal(main_session));

    *ret = found[0];
    return n == 1 ? CKR_OK : CKR_KEY_HANDLE_INVALID;
}

static CK_RV find_keys(void)
{
    TRY(find_key("card-data", &data_key));
    return find_key("card-wrap", &wrapping_key);
}

static CK_RV protect(void)
{
    struct record record;

    for (size_t i = 0; i < COUNT(methods); i++) {
        TRY(make_record(main_session, &methods[i], &record));
        TRY(keep_record(&record));
    }

    return CKR_OK;
}

static CK_RV check_all(void)
{
    for (unsigned i = 0; i < n_records; i++)
        TRY(check_record(main_session, &records[i]));

    return n_records > 0 ? CKR_OK : CKR_FUNCTION_FAILED;
}

static CK_RV start_background(void)
{
    is_stopping = false;
    return pthread_create(&background, NULL, run_background, NULL) == 0 ? CKR_OK : CKR_HOST_MEMORY;
}

/* Returns the first error that the thread got. */
static CK_RV stop_background(void)
{
    is_stopping = true;
    pthread_join(background, NULL);
    return background_rv;
}

static const struct {
    const char *name;
    CK_RV (*run)(void);
} commands[] = {
    {"login", log_in},
    {"find-keys", find_keys},
    {"protect", protect},
    {"check-all", check_all},
    {"start-background", start_background},
    {"stop-background", stop_background},
};

static CK_RV run(const char *name)
{
    for (size_t i = 0; i < COUNT(commands); i++)
        if (strcmp(name, commands[i].name) == 0)
            return commands[i].run();

    return CKR_FUNCTION_NOT_SUPPORTED;
}

int main(int argc, char **argv)
{
    void *module = argc == 3 ? dlopen(argv[1], RTLD_NOW) : NULL;
    CK_RV (*get_interface)(CK_UTF8CHAR *, CK_VERSION *, CK_INTERFACE **, CK_FLAGS) = NULL;
    CK_C_INITIALIZE_ARGS args = {.flags = CKF_OS_LOCKING_OK};
    CK_INTERFACE *interface;
    char command[32];

    if (module)
        *(void **)&get_interface = dlsym(module, "C_GetInterface");
    if (!get_interface || get_interface(NULL, NULL, &interface, 0) != CKR_OK)
        return 1;

    p11 = interface->pFunctionList;
    if (p11->C_Initialize(&args) != CKR_OK)
        return 1;

    pin = argv[2];
    while (scanf("%31s", command) == 1) {
        printf("%lu\n", run(command));
        fflush(stdout);
    }

    return p11->C_Finalize(NULL) != CKR_OK;
}
