/* SPDX-License-Identifier: Apache-2.0
 *
 * Creates each kind of key through the HSM back end, and uses it with every mechanism that a server
 * would list for it. Public keys and the originals of imported keys are in the built-in back end,
 * so OpenSSL checks the HSM's results. Main thread.
 */
#include "common/pkcs11/error_rv.h"
#include "server/admin/hsm_check.h"

#include "common/pkcs11/attr.h"
#include "common/pkcs11/param_set.h"
#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/backend/builtin/builtin.h"
#include "server/backend/pkcs11/ceremony/ceremony.h"
#include "server/backend/pkcs11/token/library.h"
#include "common/object/metadata.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define RSA_BITS 2048
#define AES_KEY_LEN 32
#define HMAC_KEY_LEN 64
#define BLOCK_LEN 16
#define GCM_IV_LEN 12
#define INPUT_LEN 32 /* two blocks, or a SHA-256 hash */
#define RESTART_MS 30000
#define POLL_US 10000
#define RETRY_US 100000
#define ATTEMPTS 3

enum { IMPORTED = 1, EXTRACTABLE = 2, REQUIRED = 4, REQUIRED_TO_WRAP = 8 };

/* Each key has one purpose, because some HSMs permit no more. */
static const struct kind {
    const char *name;
    CK_KEY_TYPE type;
    const char *curve;
    CK_FLAGS function;
    unsigned flags;
} kinds[] = {
    /* The first key is the one that the others wrap. */
    {"AES, extractable", CKK_AES, NULL, CKF_DECRYPT, EXTRACTABLE | REQUIRED_TO_WRAP},
    {"AES encrypt", CKK_AES, NULL, CKF_DECRYPT, REQUIRED_TO_WRAP},
    {"RSA sign", CKK_RSA, NULL, CKF_SIGN, REQUIRED},
    {"RSA decrypt", CKK_RSA, NULL, CKF_DECRYPT, 0},
    {"RSA unwrap", CKK_RSA, NULL, CKF_UNWRAP, 0},
    {"P-256 sign", CKK_EC, "prime256v1", CKF_SIGN, 0},
    {"P-256, extractable", CKK_EC, "prime256v1", CKF_SIGN, EXTRACTABLE},
    {"P-256 derive", CKK_EC, "prime256v1", CKF_DERIVE, 0},
    {"P-384 sign", CKK_EC, "secp384r1", CKF_SIGN, 0},
    {"P-521 sign", CKK_EC, "secp521r1", CKF_SIGN, 0},
    {"Ed25519 sign", CKK_EC_EDWARDS, "ED25519", CKF_SIGN, 0},
    {"X25519 derive", CKK_EC_MONTGOMERY, "X25519", CKF_DERIVE, 0},
    {"AES wrap", CKK_AES, NULL, CKF_UNWRAP, 0},
    {"AES derive", CKK_AES, NULL, CKF_DERIVE, 0},
    {"AES CMAC", CKK_AES, NULL, CKF_SIGN, 0},
    {"HMAC", CKK_GENERIC_SECRET, NULL, CKF_SIGN, 0},
    {"imported RSA", CKK_RSA, NULL, CKF_SIGN, IMPORTED},
    {"imported P-256", CKK_EC, "prime256v1", CKF_SIGN, IMPORTED},
    {"imported AES", CKK_AES, NULL, CKF_DECRYPT, IMPORTED},
    {"imported AES wrap", CKK_AES, NULL, CKF_UNWRAP, IMPORTED},
    {"imported HMAC", CKK_GENERIC_SECRET, NULL, CKF_SIGN, IMPORTED},
};
#define N_KINDS KM_COUNT(kinds)

struct key {
    const struct kind *kind;
    Kml__Metadata *metadata;
    Kml__Metadata *public_metadata;
    Kml__Object record;
    Kml__Object public;
    Kml__Object original; /* of an imported key */
};

struct tester {
    const struct km_hsm_conf *conf;
    struct km_backend *builtin;
    struct km_backend *hsm;
    struct key keys[N_KINDS];
    struct km_error *error;
    bool is_stopped; /* by a signal, or because the HSM stays unavailable */

    /* The results of one step, which run_step frees. */
    struct key made;
    ProtobufCBinaryData first;
    ProtobufCBinaryData second;
};

typedef enum km_backend_result step_fn(struct tester *t, struct key *key,
                                       const struct km_mech *mech);

static void key_clear(struct key *key)
{
    kml__metadata__free_unpacked(key->metadata, NULL);
    kml__metadata__free_unpacked(key->public_metadata, NULL);
    km_object_clear(&key->record);
    km_object_clear(&key->public);
    km_object_clear(&key->original);
    *key = (struct key){.kind = key->kind};
}

/* --- creating keys --- */

static enum km_backend_result describe(const struct kind *kind, CK_OBJECT_CLASS class,
                                       Kml__Metadata **ret)
{
    static const struct {
        CK_FLAGS function;
        CK_ATTRIBUTE_TYPE type;
    } uses[] = {{CKF_SIGN, CKA_SIGN},       {CKF_SIGN, CKA_VERIFY}, {CKF_DECRYPT, CKA_ENCRYPT},
                {CKF_DECRYPT, CKA_DECRYPT}, {CKF_UNWRAP, CKA_WRAP}, {CKF_UNWRAP, CKA_UNWRAP},
                {CKF_DERIVE, CKA_DERIVE}};
    size_t n_curves;
    const struct km_param_set *curves = km_param_sets(&n_curves);

    if (km_metadata_new(ret) != KM_OK)
        return KM_BE_NO_MEMORY;
    (*ret)->class_ = class;
    (*ret)->key_type = kind->type;

    bool has_failed = km_metadata_put_bool(*ret, CKA_SENSITIVE, true) ||
                      km_metadata_put_bool(*ret, CKA_EXTRACTABLE, kind->flags & EXTRACTABLE);
    for (size_t i = 0; i < KM_COUNT(uses); i++)
        if (km_attr_row(uses[i].type, class, kind->type))
            has_failed |=
                km_metadata_put_bool(*ret, uses[i].type, uses[i].function == kind->function);
    for (size_t i = 0; kind->curve && i < n_curves; i++)
        if (strcmp(curves[i].name, kind->curve) == 0)
            has_failed |= km_metadata_put(*ret, CKA_EC_PARAMS, curves[i].oid, curves[i].oid_len);

    if (class == CKO_SECRET_KEY)
        has_failed |= km_metadata_put_ulong(*ret, CKA_VALUE_LEN,
                                            kind->type == CKK_AES ? AES_KEY_LEN : HMAC_KEY_LEN);
    if (class == CKO_PUBLIC_KEY && kind->type == CKK_RSA)
        has_failed |= km_metadata_put_ulong(*ret, CKA_MODULUS_BITS, RSA_BITS) ||
                      km_metadata_put(*ret, CKA_PUBLIC_EXPONENT, "\x01\x00\x01", 3);
    return has_failed ? KM_BE_NO_MEMORY : KM_BE_OK;
}

static enum km_backend_result import(struct tester *t, struct key *key)
{
    KM_CLEANUP(km_secret_free) struct km_secret packed = KM_SECRET_EMPTY;
    Kml__Attr attrs[KM_ATTRS_MAX];
    Kml__Attr *pointers[KM_ATTRS_MAX];

    KM_TRY(km_backend_reveal(t->builtin, &key->original, &packed, t->error));
    KM_CLEANUP(km_message_freep)
    Kmw__Template *secrets = kmw__template__unpack(NULL, packed.len, packed.data);
    if (!secrets)
        return KM_BE_NO_MEMORY;

    for (size_t i = 0; i < secrets->n_attrs; i++) {
        kml__attr__init(&attrs[i]);
        attrs[i].type = secrets->attrs[i]->type;
        attrs[i].value = secrets->attrs[i]->value;
        pointers[i] = &attrs[i];
    }

    return km_backend_import(t->hsm, key->metadata, pointers, secrets->n_attrs, &key->record,
                             t->error);
}

static enum km_backend_result create(struct tester *t, struct key *key, const struct km_mech *mech)
{
    bool is_pair = km_key_type_is_asymmetric(key->kind->type);
    bool is_imported = key->kind->flags & IMPORTED;
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__GENERATE, NULL, mech, NULL);
    Kml__Object made[] = {KML__OBJECT__INIT, KML__OBJECT__INIT};

    key_clear(key);
    KM_TRY(describe(key->kind, is_pair ? CKO_PRIVATE_KEY : CKO_SECRET_KEY, &key->metadata));
    if (is_pair)
        KM_TRY(describe(key->kind, CKO_PUBLIC_KEY, &key->public_metadata));

    request.metadata = key->metadata;
    request.public_metadata = key->public_metadata;
    KM_TRY(km_backend_call(is_imported ? t->builtin : t->hsm, &request, made, NULL, t->error));

    *(is_imported ? &key->original : &key->record) = made[0];
    key->public = made[1];
    return is_imported ? import(t, key) : KM_BE_OK;
}

/* --- using keys --- */

static uint8_t message[RSA_BITS / 8] = "\x01keymoot hsm check";

/* Returns the most common parameters. */
static Kmw__Mechanism parameters(const struct tester *t, const struct key *key,
                                 const struct km_mech *mech, uint8_t iv[BLOCK_LEN])
{
    Kmw__Mechanism param = KMW__MECHANISM__INIT;
    const struct km_hash *hash = km_hash_by_name(km_mech_md(t->conf->quirks.oaep_hash, NULL));

    param.type = mech->type;
    if (mech->param == KM_MP_PSS) {
        hash = km_hash_by_name(mech->md ? mech->md : "SHA256");
        param.salt_len = (uint32_t)hash->len;
    }

    if (mech->key_type == CKK_RSA && mech->param != KM_MP_NONE) {
        param.hash = hash->digest;
        param.mgf = hash->mgf;
        if (mech->param == KM_MP_RSA_AES)
            param.bits = 256;
    } else if (mech->param == KM_MP_GCM) {
        param.iv = km_bytes(iv, GCM_IV_LEN);
        param.aad = km_bytes(message, BLOCK_LEN);
        param.tag_bits = 128;
        param.generate_iv = true;
    } else if (mech->param == KM_MP_ECDH) {
        param.kdf = CKD_NULL;
        param.public_data = *km_metadata_value(key->public_metadata, CKA_EC_POINT);
    }

    if (mech->param == KM_MP_IV16 || mech->param == KM_MP_CTR || mech->param == KM_MP_CBC_DATA)
        param.iv = km_bytes(iv, BLOCK_LEN);
    if (mech->param == KM_MP_CTR)
        param.counter_bits = 32;
    if (mech->param == KM_MP_STRING || mech->param == KM_MP_CBC_DATA)
        param.shared_data = km_bytes(message, INPUT_LEN);

    return param;
}

static struct km_backend *backend_of(const struct tester *t, const Kml__Object *record)
{
    return km_hsm_set_of(record) != 0 ? t->hsm : t->builtin;
}

static enum km_backend_result perform(struct tester *t, const Kml__Object *record,
                                      Kmw__CryptoRequest__Operation operation,
                                      Kmw__CryptoRequest *use, ProtobufCBinaryData *ret)
{
    Kmh__Request request =
        km_backend_request(KMH__REQUEST__OP__USE, record, km_mech(use->mechanism->type), NULL);

    use->operation = operation;
    request.use = use;
    return km_backend_call(backend_of(t, record), &request, NULL, ret, t->error);
}

/* Performs the key's operation and its inverse, one of them in software if that is possible. */
static enum km_backend_result use_key(struct tester *t, struct key *key, const struct km_mech *mech)
{
    const ProtobufCBinaryData plain =
        km_bytes(message, mech->scheme == KM_MS_RAW ? sizeof(message) : INPUT_LEN);
    const Kml__Object *sender = key->public_metadata ? &key->public : &key->record;
    const Kml__Object *receiver = key->original.seal.data ? &key->original : &key->record;
    uint8_t iv[BLOCK_LEN] = "keymoot check";
    Kmw__Mechanism param = parameters(t, key, mech, iv);
    Kmw__CryptoRequest use = KMW__CRYPTO_REQUEST__INIT;
    Kmh__Request request;

    use.mechanism = &param;
    use.data = plain;
    KM_TRY(describe(&kinds[0], CKO_SECRET_KEY, &t->made.metadata));

    switch (key->kind->function) {
    case CKF_SIGN:
        KM_TRY(perform(t, &key->record, KMW__CRYPTO_REQUEST__OPERATION__SIGN, &use, &t->first));
        use.signature = t->first;
        return perform(t, key->public_metadata ? &key->public : receiver,
                       KMW__CRYPTO_REQUEST__OPERATION__VERIFY, &use, &t->second);
    case CKF_DECRYPT:
        KM_TRY(perform(t, sender, KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, &use, &t->first));
        use.data = t->first;
        param.generate_iv = false;
        KM_TRY(perform(t, receiver, KMW__CRYPTO_REQUEST__OPERATION__DECRYPT, &use, &t->second));
        km_error_set(t->error, "the decrypted text differs from the original");
        return km_bytes_equal(t->second, plain) ? KM_BE_OK : KM_BE_ARG;
    case CKF_UNWRAP:
        request = km_backend_request(KMH__REQUEST__OP__WRAP, sender, mech, &param);
        request.other = &t->keys[0].record;
        KM_TRY(km_backend_call(t->hsm, &request, NULL, &t->first, t->error));

        request = km_backend_request(KMH__REQUEST__OP__UNWRAP, receiver, mech, &param);
        request.data = t->first;
        request.metadata = t->made.metadata;
        return km_backend_call(backend_of(t, receiver), &request, &t->made.record, NULL, t->error);
    default:
        /* The result is readable, as in TLS, so the HSM need not be able to store it. */
        if (km_metadata_put_bool(t->made.metadata, CKA_SENSITIVE, false) != KM_OK)
            return KM_BE_NO_MEMORY;

        request = km_backend_request(KMH__REQUEST__OP__DERIVE, &key->record, mech, &param);
        request.metadata = t->made.metadata;
        return km_backend_call(t->hsm, &request, &t->made.record, NULL, t->error);
    }
}

static enum km_backend_result rewrap(struct tester *t, struct key *key, const struct km_mech *mech)
{
    (void)mech;
    return km_hsm_rewrap(t->hsm, &key->record, key->metadata, &t->made.record, t->error);
}

/* --- running the steps --- */

static bool wait_until_up(struct tester *t)
{
    int64_t deadline_ms = km_now_ms() + RESTART_MS;
    struct km_hsm_status status;

    for (km_hsm_status(t->hsm, &status); !km_hsm_check_is_interrupted();
         km_hsm_status(t->hsm, &status)) {
        if (status.state == KM_HSM_UP)
            return true;
        if (status.state != KM_HSM_STARTING && km_now_ms() > deadline_ms)
            break;
        usleep(POLL_US);
    }

    km_error_set(t->error, "the HSM is %s", km_hsm_state_name(status.state));
    t->error->hsm.kind = KM_HSM_FAULT;
    t->is_stopped = true;
    return false;
}

/* Repeats the step after a restart of the library, as a client would. A full TPM needs that. */
static bool run_step(struct tester *t, step_fn *step, struct key *key, const struct km_mech *mech)
{
    enum km_backend_result result = KM_BE_UNAVAILABLE;

    for (int i = 0; i < ATTEMPTS && !t->is_stopped && wait_until_up(t); i++) {
        *t->error = (struct km_error){0};
        result = step(t, key, mech);

        key_clear(&t->made);
        free(t->first.data);
        free(t->second.data);
        t->first = t->second = (ProtobufCBinaryData){0, NULL};
        if (result != KM_BE_UNAVAILABLE && result != KM_BE_RETRY_OTHER)
            break;

        if (t->error->hsm.kind == KM_HSM_OTHER)
            t->error->hsm.kind = KM_HSM_FAULT;
        usleep(RETRY_US);
    }

    if (t->error->cause[0] == '\0')
        km_error_set(t->error, "%s", KM_RV_NAME(t->error->rv));
    return result == KM_BE_OK;
}

static bool fail(const struct tester *t, const char *name)
{
    if (!km_hsm_check_is_interrupted())
        km_hsm_check_print_cause("FAILED", name, t->error);
    return false;
}

static bool test_mechanisms(struct tester *t, struct key *key)
{
    CK_FLAGS flags =
        key->kind->function == CKF_UNWRAP ? CKF_WRAP | CKF_UNWRAP : key->kind->function;
    size_t n;
    const struct km_mech *mechs = km_mechs(&n);
    unsigned n_working = 0;
    unsigned n_listed = 0;

    for (const struct km_mech *mech = mechs; mech < mechs + n; mech++) {
        CK_MECHANISM_INFO info;
        bool fits = km_mech_accepts_key_type(mech, key->kind->type) ||
                    (mech->scheme == KM_MS_ECDH && key->kind->curve);

        if (!fits || !t->hsm->ops->mechanism_info(t->hsm, mech, &info) ||
            (info.flags & flags) != flags)
            continue;

        n_listed++;
        if (run_step(t, use_key, key, mech)) {
            n_working++;
            continue;
        }

        if (t->error->hsm.mechanism != mech->type)
            km_error_amend(t->error, "%s: %s", mech->name, t->error->cause);
        t->error->hsm.mechanism = mech->type;

        /* File encryption and the agent rely on GCM if the HSM lists it. */
        if (t->is_stopped || mech->type == CKM_AES_GCM)
            return fail(t, key->kind->name);
        km_hsm_check_print_cause("no", key->kind->name, t->error);
    }

    if (n_working == 0 && (key->kind->flags & REQUIRED)) {
        *t->error = (struct km_error){.cause = "no mechanism works"};
        return fail(t, key->kind->name);
    }

    char text[64];
    snprintf(text, sizeof(text), "%u of %u listed mechanisms", n_working, n_listed);
    if (n_working > 0)
        km_hsm_check_print("ok", key->kind->name, text);
    else if (n_listed == 0)
        km_hsm_check_print("no", key->kind->name, "the HSM lists no mechanism for this");
    return true;
}

static bool test_keys(struct tester *t)
{
    unsigned required =
        t->conf->quirks.mode == KM_HSM_WRAP ? REQUIRED | REQUIRED_TO_WRAP : REQUIRED;

    for (size_t i = 0; i < N_KINDS; i++) {
        struct key *key = &t->keys[i];

        key->kind = &kinds[i];
        if (key->kind->function == CKF_UNWRAP &&
            (!t->keys[0].record.seal.data || t->conf->quirks.clones_by_export)) {
            km_hsm_check_print("skipped", key->kind->name, "needs an extractable AES key");
        } else if (!run_step(t, create, key, km_mech_generator(key->kind->type))) {
            if (t->is_stopped || (key->kind->flags & required))
                return fail(t, key->kind->name);
            km_hsm_check_print_cause("no", key->kind->name, t->error);
        } else if (!test_mechanisms(t, key)) {
            return false;
        }
    }

    return true;
}

static bool test_rotation(struct tester *t, const char *so_pin)
{
    /* Some libraries see only the objects that existed when they were initialized. */
    t->hsm->ops->close(t->hsm);
    t->hsm = NULL;
    *t->error = (struct km_error){0};
    if (km_hsm_rotate(t->conf, so_pin, 2 /* number */, t->error) != KM_OK ||
        km_hsm_open(t->conf, t->builtin, &t->hsm, t->error) != KM_OK)
        return fail(t, "hsm rotate");

    for (size_t i = 0; i < N_KINDS; i++)
        if (t->keys[i].record.seal.data && !run_step(t, rewrap, &t->keys[i], NULL))
            return fail(t, "hsm rotate");

    km_hsm_check_print("ok", "hsm rotate", "all keys moved to the new key set");
    return true;
}

bool km_hsm_check_keys(const struct km_hsm_conf *conf, const char *so_pin, struct km_error *error)
{
    struct tester t = {.conf = conf, .error = error};
    struct km_secret master_key = KM_SECRET_EMPTY; /* all zeros: it seals only test keys */
    bool works;

    km_error_set(error, "the built-in back end cannot start");
    if (km_secret_new(&master_key, KM_MASTER_KEY_LEN) != KM_OK ||
        km_builtin_open(&master_key, &t.builtin) != KM_OK ||
        km_hsm_open(conf, t.builtin, &t.hsm, error) != KM_OK) {
        error->hsm.kind = KM_HSM_FAULT;
        works = fail(&t, "back end");
    } else {
        works = test_keys(&t) && test_rotation(&t, so_pin);
    }

    for (size_t i = 0; i < N_KINDS; i++)
        key_clear(&t.keys[i]);
    if (t.hsm)
        t.hsm->ops->close(t.hsm);
    if (t.builtin)
        t.builtin->ops->close(t.builtin);
    km_secret_free(&master_key);
    return works;
}
