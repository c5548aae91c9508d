/* SPDX-License-Identifier: Apache-2.0
 *
 * Where the HSM's library is: opens it, takes calls, says what the HSM's answers mean, and knows
 * whether it is well. An HSM that went away is not mended here: the process ends and a new one
 * starts from the beginning, which is the only thing that works with every library.
 */
#include "server/backend/pkcs11/child/p11.h"

#include "common/util/clock.h"

#include "server/backend/pkcs11/child/adopt.h"
#include "server/object/metadata.h"
#include "server/object/pubkey.h"

#include <openssl/rand.h>

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#define CACHE_KEYS 4096
#define LOOK_MS 1000       /* between two looks for key sets that were not there */
#define LOOK_AGAIN_MS 5000 /* between two looks for new ones that no record has named yet */
#define NONCE_LEN 32
#define TURN_MS 1000 /* for a TPM that is busy; less than the server waits for an answer */

/* --- key sets --- */

static bool get_set(struct km_p11 *p11, unsigned number, struct km_keyset *ret)
{
    pthread_rwlock_rdlock(&p11->lock);
    bool is_found = km_keyset_get(&p11->sets, number, ret);
    pthread_rwlock_unlock(&p11->lock);
    return is_found;
}

/* True if the set's keys still exist and its MAC key still has its check value. */
static bool is_set_intact(struct km_p11 *p11, const struct km_keyset *set)
{
    CK_OBJECT_CLASS class = 0;
    CK_ATTRIBUTE attr = {CKA_CLASS, &class, sizeof(class)};
    uint8_t check[KM_KEYSET_CHECK_LEN];
    CK_SESSION_HANDLE session;

    CK_RV rv = km_session_take(&p11->library, &session);

    if (rv != CKR_OK)
        return false;

    for (int role = 0; role < KM_KR_OF_SET && rv == CKR_OK; role++)
        if (set->keys[role] != KM_NO_OBJECT)
            rv = p11->library.f->C_GetAttributeValue(session, set->keys[role], &attr, 1);
    km_session_give(&p11->library, session, rv);

    if (rv == CKR_OK)
        rv = km_keyset_check_value(&p11->library, KM_KR_MAC, set->keys[KM_KR_MAC], check);
    return rv == CKR_OK && memcmp(check, set->id, sizeof(check)) == 0;
}

static CK_RV look_for_sets(struct km_p11 *p11)
{
    struct km_keysets found;

    pthread_mutex_lock(&p11->scan_lock);
    CK_RV rv = km_keysets_find(&p11->library, &p11->sets, &found);
    atomic_store(&p11->looked_ms, km_now_ms());

    if (rv == CKR_OK) {
        pthread_rwlock_wrlock(&p11->lock);
        p11->sets = found;
        pthread_rwlock_unlock(&p11->lock);
    }

    pthread_mutex_unlock(&p11->scan_lock);
    return rv;
}

bool km_p11_set(struct km_p11 *p11, unsigned number, struct km_keyset *ret)
{
    if (get_set(p11, number, ret))
        return true;
    if (km_now_ms() < atomic_load(&p11->looked_ms) + LOOK_MS)
        return false;

    return look_for_sets(p11) == CKR_OK && get_set(p11, number, ret);
}

/* --- health --- */

/* A session key goes on signing in SoftHSMv2 when its token is gone, so it proves nothing; these
 * do. NULL: none. */
static const char *find_trouble(struct km_p11 *p11)
{
    static const char *const sick = "the HSM does not answer as it should";
    struct km_keyset set;
    CK_TOKEN_INFO info;

    if (!get_set(p11, 0, &set) ||
        p11->library.f->C_GetTokenInfo(p11->library.slot, &info) != CKR_OK)
        return sick;
    if (km_token_trouble(&info))
        return km_token_trouble(&info);

    return is_set_intact(p11, &set) ? NULL : sick;
}

bool km_p11_is_well(struct km_p11 *p11)
{
    return !find_trouble(p11);
}

CK_RV km_p11_name_full(const struct km_p11 *p11, CK_RV rv)
{
    /* If it is the first call of a process, it is something else. */
    return km_fault_of(rv) == KM_FAULT_UNCLEAR && atomic_load(&p11->has_served) ? CKR_DEVICE_MEMORY
                                                                                : rv;
}

enum km_backend_result km_p11_judge(struct km_p11 *p11, CK_RV rv, const char *what,
                                    enum km_backend_result if_well, struct km_error *error)
{
    enum km_backend_result result;

    if (rv == KM_CKR_RECORD_FAILED) {
        km_error_set(
            error, "%s: the new record does not load as the same key in this HSM, and was dropped",
            what);
        error->rv = CKR_FUNCTION_FAILED;
        return KM_BE_BAD_RECORD;
    }

    switch (km_fault_of(rv)) {
    case KM_FAULT_NONE:
        error->rv = CKR_OK;
        return KM_BE_OK;
    case KM_FAULT_INPUT:
        if (rv == CKR_ARGUMENTS_BAD) { /* all arguments but these are ours */
            rv = CKR_MECHANISM_PARAM_INVALID;
            km_error_set(error, "%s: the HSM does not take these parameters of the mechanism",
                         what);
        }

        error->rv = rv;
        return KM_BE_ARG;
    case KM_FAULT_STALE_KEY: /* loaded anew and stale again: an HSM that is about to be found away,
                                never the program's fault */
        result = KM_BE_RETRY_OTHER;
        break;
    case KM_FAULT_UNCLEAR:
        result = km_p11_is_well(p11) ? if_well : KM_BE_UNAVAILABLE;
        break;
    case KM_FAULT_FULL:
        result = rv == CKR_HOST_MEMORY ? KM_BE_NO_MEMORY : KM_BE_NO_SPACE;
        break;
    case KM_FAULT_UNSUPPORTED:
        result = KM_BE_UNSUPPORTED;
        break;
    case KM_FAULT_DENIED:
        result = KM_BE_DENIED;
        break;
    default:
        result = KM_BE_UNAVAILABLE;
        break;
    }

    error->rv = rv;
    km_error_set(error, "%s: the HSM says %s", what, km_fault_text(rv));
    return result;
}

/* --- calls that need nothing of the other files --- */

static char *text_of(const CK_UTF8CHAR *padded, size_t size)
{
    while (size > 0 && (padded[size - 1] == ' ' || padded[size - 1] == '\0'))
        size--;
    return strndup((const char *)padded, size);
}

static enum km_backend_result status(struct km_p11 *p11, Kmh__Call *call, struct km_answer *ret,
                                     struct km_error *error)
{
    const CK_TOKEN_INFO *token = &p11->library.token;
    const char *trouble;
    char firmware[16];

    (void)call;
    km_p11_bury(p11);
    trouble = find_trouble(p11);
    if (trouble) {
        km_error_set(error, "%s", trouble);
        error->rv = CKR_DEVICE_ERROR;
        return KM_BE_UNAVAILABLE;
    }

    if (km_now_ms() >=
        atomic_load(&p11->looked_ms) + LOOK_AGAIN_MS) /* perhaps a join or a rotation brought one */
        (void)look_for_sets(p11);
    snprintf(firmware, sizeof(firmware), "%u.%u", token->firmwareVersion.major,
             token->firmwareVersion.minor);
    ret->message.status = &ret->status;
    ret->status.label = text_of(token->label, sizeof(token->label));
    ret->status.serial = text_of(token->serialNumber, sizeof(token->serialNumber));
    ret->status.model = text_of(token->model, sizeof(token->model));
    ret->status.maker = text_of(token->manufacturerID, sizeof(token->manufacturerID));
    ret->status.firmware = strdup(firmware);
    ret->status.loaded = km_key_cache_count(p11->cache);
    pthread_rwlock_rdlock(&p11->lock);
    ret->status.key_sets = km_keyset_list_encode(&p11->sets.list, &ret->key_sets);
    pthread_rwlock_unlock(&p11->lock);
    return KM_BE_OK;
}

static enum km_backend_result forget(struct km_p11 *p11, Kmh__Call *call, struct km_answer *ret,
                                     struct km_error *error)
{
    Kml__Metadata *metadata = call->object ? kml__metadata__unpack(NULL, call->object->metadata.len,
                                                                   call->object->metadata.data)
                                           : NULL;

    (void)ret;
    (void)error;
    if (call->object)
        km_key_cache_evict(p11->cache, call->object);
    if (metadata && metadata->id.len == 16 && !metadata->is_session)
        km_key_cache_evict_descendants(p11->cache, metadata->id.data);
    if (metadata)
        kml__metadata__free_unpacked(metadata, NULL);

    km_p11_bury(p11);
    return KM_BE_OK;
}

static enum km_backend_result rescan(struct km_p11 *p11, Kmh__Call *call, struct km_answer *ret,
                                     struct km_error *error)
{
    CK_RV rv = look_for_sets(p11);

    if (rv != CKR_OK)
        return km_p11_judge(p11, rv, "looking for key sets", KM_BE_RETRY_OTHER, error);
    return status(p11, call, ret, error);
}

static enum km_backend_result retire(struct km_p11 *p11, Kmh__Call *call, struct km_answer *ret,
                                     struct km_error *error)
{
    struct km_keyset_list listed;
    struct km_keysets sets;

    pthread_mutex_lock(&p11->scan_lock);
    CK_RV rv = km_keysets_find(&p11->library, NULL, &sets);
    pthread_mutex_unlock(&p11->scan_lock);

    km_keyset_list_decode(call->listed, &listed);
    unsigned current = km_keyset_list_newest(&listed);
    if (rv == CKR_OK && !km_keyset_list_has(&sets.list, km_keyset_list_find(&listed, current))) {
        km_error_set(error, "this HSM lacks key set %u; run keymoot hsm join", current);
        error->rv = CKR_ACTION_PROHIBITED;
        return KM_BE_ARG;
    }

    if (rv == CKR_OK)
        rv = km_keysets_destroy_retired(&p11->library, &sets, &listed);
    if (rv != CKR_OK)
        return km_p11_judge(p11, rv, "destroying a key set", KM_BE_DENIED, error);

    return rescan(p11, call, ret, error);
}

static enum km_backend_result make_random(struct km_p11 *p11, Kmh__Call *call,
                                          struct km_answer *ret, struct km_error *error)
{
    ProtobufCBinaryData *data = &ret->message.data;
    CK_SESSION_HANDLE session;
    CK_RV rv;

    if (call->number == 0)
        return KM_BE_OK;

    data->data = malloc(call->number);
    rv = data->data ? km_session_take(&p11->library, &session) : CKR_HOST_MEMORY;
    if (rv == CKR_OK) {
        data->len = call->number;
        rv = p11->library.f->C_GenerateRandom(session, data->data, data->len);
        km_session_give(&p11->library, session, rv);
    }

    return km_p11_judge(p11, rv, "making random bytes", KM_BE_UNAVAILABLE, error);
}

/* --- proving --- */

/* What a key of this type signs a nonce with, or NULL: loading it has to do. */
static const struct km_mech *signing_mech(const Kml__Metadata *metadata)
{
    if (metadata->class_ != CKO_PRIVATE_KEY || !km_metadata_bool(metadata, CKA_SIGN, false))
        return NULL;
    return km_mech(metadata->key_type == CKK_RSA  ? CKM_SHA256_RSA_PKCS
                   : metadata->key_type == CKK_EC ? CKM_ECDSA_SHA256
                                                  : CKM_EDDSA);
}

bool km_p11_verifies(struct km_p11 *p11, const Kml__Metadata *metadata, const struct km_mech *mech,
                     const Kmw__Use *signed_use, const ProtobufCBinaryData *signature)
{
    struct km_loaded_key *public = km_loaded_key_new(CKO_PUBLIC_KEY, metadata->key_type);
    Kmw__Use use = *signed_use;
    uint8_t *nothing = NULL;
    size_t len = 0;
    CK_RV rv = CKR_HOST_MEMORY;

    use.operation = KMW__USE__OPERATION__VERIFY;
    use.signature = *signature;
    if (public && km_pubkey_load(metadata, &public->pkey) == CKR_OK) {
        public->param_set = km_metadata_param_set(metadata);
        public->len = public->param_set ? public->param_set->secret_len
                                        : (size_t)EVP_PKEY_get_size(public->pkey);
        rv = (metadata->key_type == CKK_RSA ? km_rsa_use
              : metadata->key_type == CKK_EC
                  ? km_ec_use
                  : km_message_use)(&p11->crypto, public, mech, &use, &nothing, &len);
    }

    km_loaded_key_release(public);
    return rv == CKR_OK;
}

enum km_backend_result km_p11_prove(struct km_p11 *p11, Kmh__Call *call, struct km_answer *ret,
                                    struct km_error *error)
{
    static Kmw__Mechanism plain = KMW__MECHANISM__INIT;
    Kml__Metadata *metadata = call->object ? kml__metadata__unpack(NULL, call->object->metadata.len,
                                                                   call->object->metadata.data)
                                           : NULL;
    /* Loading an adopted key proves it. */
    const struct km_mech *mech =
        metadata && !km_hsm_is_adopted(call->object) ? signing_mech(metadata) : NULL;
    struct km_loaded_key *key = NULL;
    enum km_backend_result result;
    Kmw__Use use = KMW__USE__INIT;
    uint8_t nonce[NONCE_LEN];

    error->rv = CKR_ARGUMENTS_BAD;
    if (!metadata)
        return KM_BE_ARG;

    km_key_cache_evict(p11->cache, call->object); /* a loaded key proves nothing about the record */
    result = km_p11_load(p11, call->object, &key, error);
    km_loaded_key_release(key);
    if (result == KM_BE_OK && mech && RAND_bytes(nonce, sizeof(nonce)) == 1) {
        use.mechanism = &plain;
        use.data = (ProtobufCBinaryData){sizeof(nonce), nonce};
        call->use = &use;
        call->mechanism = mech->type;
        result = km_p11_use(p11, call, ret, error);
        call->use = NULL;
        if (result == KM_BE_OK && !km_p11_verifies(p11, metadata, mech, &use, &ret->message.data)) {
            km_error_set(error, "the key in the HSM is not the one that its record describes");
            result = KM_BE_BAD_RECORD;
        }
    }

    kml__metadata__free_unpacked(metadata, NULL);
    return result;
}

/* --- the table --- */

static km_p11_op *const ops[] = {
    [KMH__CALL__OP__LIST] = km_p11_list,     [KMH__CALL__OP__DESCRIBE] = km_p11_describe,
    [KMH__CALL__OP__ADOPT] = km_p11_adopt,   [KMH__CALL__OP__REMOVE] = km_p11_remove,
    [KMH__CALL__OP__STATUS] = status,        [KMH__CALL__OP__OFFERS] = km_p11_offers,
    [KMH__CALL__OP__USE] = km_p11_use,       [KMH__CALL__OP__GENERATE] = km_p11_generate,
    [KMH__CALL__OP__IMPORT] = km_p11_import, [KMH__CALL__OP__RESEAL] = km_p11_reseal,
    [KMH__CALL__OP__REWRAP] = km_p11_rewrap, [KMH__CALL__OP__PROVE] = km_p11_prove,
    [KMH__CALL__OP__DERIVE] = km_p11_derive, [KMH__CALL__OP__UNWRAP] = km_p11_unwrap,
    [KMH__CALL__OP__WRAP] = km_p11_wrap,     [KMH__CALL__OP__FORGET] = forget,
    [KMH__CALL__OP__RANDOM] = make_random,   [KMH__CALL__OP__DESTROY] = km_p11_destroy,
    [KMH__CALL__OP__RETIRE] = retire,        [KMH__CALL__OP__RESCAN] = rescan,
};

/* Other calls wait for a TPM here and not in its library, where a health check or a use that waits
 * for a new key would pass for one that hangs. */
static bool take_turn(struct km_p11 *p11, Kmh__Call__Op op)
{
    struct timespec until = km_clock_after(CLOCK_REALTIME, TURN_MS);

    if (op == KMH__CALL__OP__STATUS)
        return pthread_mutex_trylock(&p11->turn) == 0;
    if (op == KMH__CALL__OP__GENERATE)
        return pthread_mutex_lock(&p11->turn) == 0;

    return pthread_mutex_timedlock(&p11->turn, &until) == 0;
}

static enum km_backend_result call_tpm(struct km_p11 *p11, Kmh__Call *call, struct km_answer *ret,
                                       struct km_error *error)
{
    enum km_backend_result result;

    if (!take_turn(p11, call->op)) {
        km_error_set(error, "the TPM is busy with another call");
        return call->op == KMH__CALL__OP__STATUS ? KM_BE_OK : KM_BE_RETRY_OTHER;
    }

    result = ops[call->op](p11, call, ret, error);
    pthread_mutex_unlock(&p11->turn);
    if (result == KM_BE_NO_SPACE) {
        km_error_set(error,
                     "the TPM has no place left for another key, and its library starts anew");
        return KM_BE_UNAVAILABLE;
    }

    if (result == KM_BE_OK &&
        (call->op == KMH__CALL__OP__USE || call->op == KMH__CALL__OP__GENERATE))
        atomic_store(&p11->has_served, true);
    return result;
}

void km_p11_call(struct km_p11 *p11, Kmh__Call *call, struct km_answer *ret)
{
    struct km_error *error = &ret->error;

    kmh__answer__init(&ret->message);
    kml__object__init(&ret->public_object);
    kml__object__init(&ret->object);
    kmh__status__init(&ret->status);
    *error = (struct km_error){0};
    if ((size_t)call->op >= sizeof(ops) / sizeof(ops[0]) || !ops[call->op]) {
        ret->message.result = KM_BE_UNSUPPORTED;
        return;
    }

    ret->message.result =
        (p11->library.conf->quirks.is_tpm ? call_tpm : ops[call->op])(p11, call, ret, error);
    if (ret->message.result ==
        KM_BE_NO_SPACE) { /* one client's cached keys must not keep the HSM full */
        km_key_cache_evict_idle(p11->cache, 0);
        km_p11_bury(p11);
    }

    if (call->object &&
        km_fault_of(error->rv) == KM_FAULT_STALE_KEY) /* a new copy has another handle */
        km_key_cache_evict(p11->cache, call->object);
    ret->message.rv = error->rv;
    ret->message.reason = error->reason;
    if (ret->object.metadata.len > 0)
        ret->message.object = &ret->object;
    if (ret->public_object.metadata.len > 0)
        ret->message.public_object = &ret->public_object;
}

void km_answer_clear(struct km_answer *answer)
{
    if (answer->message.data.data)
        km_wipe(answer->message.data.data, answer->message.data.len);
    free(answer->message.data.data);
    free(answer->object.metadata.data);
    free(answer->object.seal.data);
    free(answer->public_object.metadata.data);

    for (size_t i = 0; i < answer->message.n_offers; i++)
        free(answer->message.offers[i]);
    free(answer->message.offers);
    if (answer->message.status) {
        free(answer->status.label);
        free(answer->status.serial);
        free(answer->status.model);
        free(answer->status.maker);
        free(answer->status.firmware);
    }

    memset(answer, 0, offsetof(struct km_answer, key_sets));
}

/* --- opening --- */

enum km_err km_p11_open(const struct km_hsm_conf *conf, struct km_p11 **ret, struct km_error *error)
{
    struct km_p11 *p11 = calloc(1, sizeof(*p11));
    enum km_err err;

    km_error_set(error, "%s", km_err_text(KM_ERR_NOMEM));
    if (!p11)
        return KM_ERR_NOMEM;

    pthread_rwlock_init(&p11->lock, NULL);
    pthread_mutex_init(&p11->scan_lock, NULL);
    pthread_mutex_init(&p11->graves_lock, NULL);
    pthread_mutex_init(&p11->turn, NULL);
    p11->cache = km_key_cache_new(conf->cache > 0 ? conf->cache : CACHE_KEYS);
    err = p11->cache ? km_algorithms_open(&p11->crypto) : KM_ERR_NOMEM;
    if (err == KM_OK)
        err = km_library_open(conf, &p11->library, error);
    if (err == KM_OK) {
        *ret = p11;
        return KM_OK;
    }

    km_p11_close(p11);
    return err;
}

enum km_err km_p11_login(struct km_p11 *p11, struct km_error *error)
{
    const struct km_hsm_conf *conf = p11->library.conf;
    enum km_err err = km_library_login(&p11->library, CKU_USER, conf->pin, error);

    if (err != KM_OK)
        return err == KM_ERR_CONF
                   ? KM_ERR_DENIED
                   : err; /* a PIN that cannot be read is a matter for the operator, too */
    if (look_for_sets(p11) != CKR_OK) {
        km_error_set(error, "the HSM does not show its objects");
        return KM_ERR_IO;
    }

    if (km_keyset_list_newest(&p11->sets.list) > 0)
        return KM_OK;

    km_keysets_explain_none(&p11->sets, conf, error->reason);
    return KM_ERR_NOT_FOUND;
}

void km_p11_close(struct km_p11 *p11)
{
    if (!p11)
        return;

    km_key_cache_free(p11->cache);
    free(p11->graves); /* session objects end with the library */
    km_library_close(&p11->library);
    km_algorithms_close(&p11->crypto);
    pthread_rwlock_destroy(&p11->lock);
    pthread_mutex_destroy(&p11->scan_lock);
    pthread_mutex_destroy(&p11->graves_lock);
    pthread_mutex_destroy(&p11->turn);
    free(p11);
}
