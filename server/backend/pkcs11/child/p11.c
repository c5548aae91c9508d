/* SPDX-License-Identifier: Apache-2.0
 *
 * Opens the HSM in the child process, maps the library's errors to back-end results, and dispatches
 * requests. A failed HSM is not recovered here: after a failed health check, the supervisor starts
 * a new process, which is the only method that works with every library. Any thread.
 */
#include "server/backend/pkcs11/child/p11.h"

#include "common/pkcs11/error_rv.h"
#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/try.h"
#include "server/backend/pkcs11/child/adopt.h"
#include "server/backend/pkcs11/token/repeat.h"
#include "server/backend/process/guard.h"
#include "common/object/metadata.h"

#include <assert.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#define CACHE_KEYS 4096
#define TPM_WAIT_MS 1000 /* wait for a busy TPM; less than the parent's timeout */

/* --- SoftHSMv2's token objects --- */

/* In wrap mode, a server creates only session objects, which have no files. */
static bool needs_object_lock(const struct km_p11 *p11)
{
    return km_p11_is_native(p11) && km_library_is_softhsm(&p11->library);
}

void km_p11_lock_objects(struct km_p11 *p11)
{
    if (needs_object_lock(p11))
        pthread_mutex_lock(&p11->scan_lock);
}

void km_p11_unlock_objects(struct km_p11 *p11)
{
    if (needs_object_lock(p11))
        pthread_mutex_unlock(&p11->scan_lock);
}

/* --- mapping errors --- */

CK_RV km_p11_detect_full_tpm(const struct km_p11 *p11, CK_RV rv)
{
    /* If the TPM has not served a request in this process yet, it cannot be full. */
    return km_fault_of(rv) == KM_FAULT_AMBIGUOUS && atomic_load(&p11->has_served)
               ? CKR_DEVICE_MEMORY
               : rv;
}

enum km_backend_result km_p11_report_refusal(struct km_p11 *p11, CK_RV rv, const char *action,
                                             bool can_wait, struct km_error *error)
{
    if (rv == KM_CKR_RECORD_FAILED)
        rv = km_refusal_last_rv();

    if (rv == CKR_OK)
        km_error_set(error,
                     "%s: the new record was discarded because it does not load as the same key in "
                     "this HSM" KM_REMEDY "run keymoot hsm check",
                     action);
    else
        km_refusal_explain(&p11->library, rv, action, can_wait, error);

    error->rv = CKR_FUNCTION_FAILED;
    return KM_BE_REFUSED;
}

enum km_backend_result km_p11_map_refusal(struct km_p11 *p11, CK_RV rv, const char *action,
                                          bool can_wait, struct km_error *error)
{
    if (km_fault_may_be_refusal(rv) && km_p11_is_healthy(p11))
        return km_p11_report_refusal(p11, rv, action, can_wait, error);
    return km_p11_map_error(p11, rv, action, KM_BE_UNAVAILABLE, error);
}

/* Sets a reason for an HSM's input error, unless its name says enough. */
static void explain_input_error(struct km_p11 *p11, CK_RV rv, const char *action, bool is_new_key,
                                struct km_error *error)
{
    /* In other cases, the error may be due to a client's data. */
    bool is_about_template =
        is_new_key || rv == CKR_ATTRIBUTE_TYPE_INVALID || rv == CKR_TEMPLATE_INCOMPLETE;

    if (is_about_template && rv == km_refusal_last_rv())
        km_refusal_explain(&p11->library, rv, action, is_new_key /* can_wait */, error);
    else if (rv == CKR_MECHANISM_PARAM_INVALID || rv == CKR_ARGUMENTS_BAD)
        km_error_set(error, "%s: the HSM does not accept these mechanism parameters", action);
    else if (rv == CKR_KEY_SIZE_RANGE)
        km_error_set(error, "%s: the HSM does not accept this key size", action);
}

/* `is_new_key`: the request generates or imports a key. Its input was checked, so the HSM objects
 * to the template, and its timeout is long enough to find out to which attribute. */
static enum km_backend_result map_error(struct km_p11 *p11, CK_RV rv, const char *action,
                                        enum km_backend_result if_healthy, bool is_new_key,
                                        struct km_error *error)
{
    /* A request starts without a reason. The HSM gives none, but keymoot's own checks do. */
    bool is_explained = error->cause[0] != '\0';
    enum km_backend_result result;

    if (rv == KM_CKR_RECORD_FAILED || rv == CKR_KEY_FUNCTION_NOT_PERMITTED)
        return km_p11_report_refusal(p11, rv, action, is_new_key /* can_wait */, error);

    switch (km_fault_of(rv)) {
    case KM_FAULT_NONE:
        error->rv = CKR_OK;
        return KM_BE_OK;
    case KM_FAULT_INPUT:
        if (!is_explained)
            explain_input_error(p11, rv, action, is_new_key, error);

        /* keymoot chose all arguments but the mechanism's parameters. */
        error->rv = rv == CKR_ARGUMENTS_BAD ? CKR_MECHANISM_PARAM_INVALID : rv;
        return KM_BE_ARG;
    case KM_FAULT_STALE_KEY:
        /* Stale again after a reload: the HSM is failing, and the application is not at fault. */
        result = KM_BE_RETRY_OTHER;
        break;
    case KM_FAULT_AMBIGUOUS:
        assert(if_healthy == KM_BE_REFUSED || if_healthy == KM_BE_UNAVAILABLE);
        if (if_healthy == KM_BE_REFUSED && km_p11_is_healthy(p11))
            return km_p11_report_refusal(p11, rv, action, is_new_key /* can_wait */, error);

        result = KM_BE_UNAVAILABLE;
        break;
    case KM_FAULT_FULL:
        result = rv == CKR_HOST_MEMORY ? KM_BE_NO_MEMORY : KM_BE_NO_SPACE;
        break;
    case KM_FAULT_UNSUPPORTED:
        if (is_explained && error->rv == rv) /* keymoot has refused, not the HSM */
            return KM_BE_UNSUPPORTED;

        result = KM_BE_UNSUPPORTED;
        break;
    case KM_FAULT_DENIED:
        result = KM_BE_DENIED;
        break;
    default:
        result = KM_BE_UNAVAILABLE;
        break;
    }

    if (result == KM_BE_UNAVAILABLE) /* that is no refusal */
        km_refusal_clear();

    error->rv = rv;
    km_refusal_explain(&p11->library, rv, action, is_new_key /* can_wait */, error);
    return result;
}

enum km_backend_result km_p11_map_error(struct km_p11 *p11, CK_RV rv, const char *action,
                                        enum km_backend_result if_healthy, struct km_error *error)
{
    return map_error(p11, rv, action, if_healthy, false /* is_new_key */, error);
}

enum km_backend_result km_p11_map_new_key_error(struct km_p11 *p11, CK_RV rv, const char *action,
                                                struct km_error *error)
{
    return map_error(p11, rv, action, KM_BE_REFUSED, true /* is_new_key */, error);
}

/* --- status and maintenance requests --- */

/* Copies a token's text field to `ret`, which has one byte more, without its padding. */
static char *text_of(const CK_UTF8CHAR *padded, size_t size, char *ret)
{
    while (size > 0 && (padded[size - 1] == ' ' || padded[size - 1] == '\0'))
        size--;
    snprintf(ret, size + 1, "%.*s", (int)size, padded);
    return ret;
}

/* KM_BE_RETRY_OTHER: the HSM is too busy to tell, which a restart would not change. */
static enum km_backend_result map_health(CK_RV rv, struct km_error *error)
{
    if (rv == CKR_OK)
        return KM_BE_OK;

    error->rv = CKR_DEVICE_ERROR;
    if (rv == KM_CKR_BUSY) {
        km_error_set(error, "the HSM is throttling calls" KM_REMEDY "reduce its load, or add HSMs");
        return KM_BE_RETRY_OTHER;
    }

    if (error->cause[0] == '\0')
        km_error_set(error, "the HSM failed its health check: %s", KM_RV_NAME(rv));
    return KM_BE_UNAVAILABLE;
}

static void put_status(struct km_p11 *p11, struct km_p11_reply *ret)
{
    const CK_TOKEN_INFO *token = &p11->library.token;
    struct km_hsm_status *texts = &ret->texts;

    snprintf(texts->firmware, sizeof(texts->firmware), "%u.%u", token->firmwareVersion.major,
             token->firmwareVersion.minor);
    ret->message.status = &ret->status;
    ret->status.label = text_of(token->label, sizeof(token->label), texts->label);
    ret->status.serial = text_of(token->serialNumber, sizeof(token->serialNumber), texts->serial);
    ret->status.model = text_of(token->model, sizeof(token->model), texts->model);
    ret->status.manufacturer =
        text_of(token->manufacturerID, sizeof(token->manufacturerID), texts->manufacturer);
    ret->status.firmware = texts->firmware;
    ret->status.loaded = km_key_cache_count(p11->cache);
    pthread_rwlock_rdlock(&p11->lock);
    ret->status.key_sets = km_keyset_list_encode(&p11->sets.list, &ret->key_sets);
    pthread_rwlock_unlock(&p11->lock);
}

static enum km_backend_result status(struct km_p11 *p11, Kmh__Request *request,
                                     struct km_p11_reply *ret, struct km_error *error)
{
    km_p11_destroy_evicted(p11);
    if (request->is_thorough) {
        KM_TRY(map_health(km_p11_check_health(p11, error), error));
        km_p11_scan_if_due(p11);
    } else {
        KM_TRY(map_health(km_p11_check_token(p11, error), error));
    }

    put_status(p11, ret);
    return KM_BE_OK;
}

static enum km_backend_result forget(struct km_p11 *p11, Kmh__Request *request,
                                     struct km_p11_reply *ret, struct km_error *error)
{
    (void)ret;
    (void)error;
    km_key_cache_evict_with_descendants(p11->cache, request->object);

    km_p11_destroy_evicted(p11);
    return KM_BE_OK;
}

static enum km_backend_result rescan(struct km_p11 *p11, Kmh__Request *request,
                                     struct km_p11_reply *ret, struct km_error *error)
{
    struct km_keysets sets;

    CK_RV rv = km_p11_scan_keysets(p11, request->is_thorough, &sets);
    if (rv == KM_CKR_BUSY)
        return map_health(rv, error);
    if (rv != CKR_OK)
        return km_p11_map_error(p11, rv, "looking for key sets", KM_BE_UNAVAILABLE, error);

    if (km_keyset_list_newest(&sets.list) == 0) {
        km_keysets_explain_none(&sets, p11->library.conf, error);
        return KM_BE_RETRY_OTHER;
    }

    KM_TRY(map_health(km_p11_check_health(p11, error), error));
    put_status(p11, ret);
    return KM_BE_OK;
}

static enum km_backend_result retire(struct km_p11 *p11, Kmh__Request *request,
                                     struct km_p11_reply *ret, struct km_error *error)
{
    struct km_keyset_list listed;
    struct km_keysets sets;

    km_keyset_list_decode(request->listed, &listed);

    CK_RV rv = km_p11_find_listed_keysets(p11, &listed, &sets);
    unsigned current = km_keyset_list_newest(&listed);
    if (rv == CKR_OK && !km_keyset_list_has(&sets.list, km_keyset_list_find(&listed, current))) {
        km_fail_rv(error, CKR_ACTION_PROHIBITED,
                   "this HSM lacks key set %u" KM_REMEDY "run keymoot hsm join", current);
        return KM_BE_ARG;
    }

    if (rv == CKR_OK)
        rv = km_keysets_destroy_retired(&p11->library, &sets, &listed);
    if (rv != CKR_OK)
        return km_p11_map_error(p11, rv, "destroying a key set", KM_BE_REFUSED, error);

    return rescan(p11, request, ret, error);
}

/* --- dispatching --- */

static km_p11_op *const ops[] = {
    [KMH__REQUEST__OP__LIST] = km_p11_list,
    [KMH__REQUEST__OP__DESCRIBE] = km_p11_describe,
    [KMH__REQUEST__OP__ADOPT] = km_p11_adopt,
    [KMH__REQUEST__OP__REMOVE] = km_p11_remove,
    [KMH__REQUEST__OP__STATUS] = status,
    [KMH__REQUEST__OP__MECHANISMS] = km_p11_mechanisms,
    [KMH__REQUEST__OP__USE] = km_p11_use,
    [KMH__REQUEST__OP__GENERATE] = km_p11_generate,
    [KMH__REQUEST__OP__IMPORT] = km_p11_import,
    [KMH__REQUEST__OP__RESEAL] = km_p11_reseal,
    [KMH__REQUEST__OP__REWRAP] = km_p11_rewrap,
    [KMH__REQUEST__OP__CHECK_KEY] = km_p11_check_key,
    [KMH__REQUEST__OP__DERIVE] = km_p11_derive,
    [KMH__REQUEST__OP__UNWRAP] = km_p11_unwrap,
    [KMH__REQUEST__OP__WRAP] = km_p11_wrap,
    [KMH__REQUEST__OP__FORGET] = forget,
    [KMH__REQUEST__OP__DESTROY] = km_p11_destroy,
    [KMH__REQUEST__OP__RETIRE] = retire,
    [KMH__REQUEST__OP__RESCAN] = rescan,
};

static enum km_backend_result execute(struct km_p11 *p11, Kmh__Request *request,
                                      struct km_p11_reply *ret, struct km_error *error)
{
    Kmh__Request__Op op = request->op;
    bool creates_key = op == KMH__REQUEST__OP__GENERATE || op == KMH__REQUEST__OP__IMPORT ||
                       op == KMH__REQUEST__OP__UNWRAP || op == KMH__REQUEST__OP__DERIVE;

    if (creates_key && km_p11_is_native(p11))
        KM_TRY(km_p11_check_unused_id(p11, request->metadata, error));

    km_p11_expect_keysets(p11, request->listed);
    return ops[op](p11, request, ret, error);
}

/* Some steps take any error for a "no", such as a test of what the HSM can do. No conclusion holds
 * if one of them met a busy HSM. */
static bool may_rest_on_throttling(enum km_backend_result result)
{
    return km_repeat_take_busy() && result != KM_BE_OK && result != KM_BE_RETRY_OTHER;
}

/* Serializes requests to a TPM. They wait here instead of in the library, where a request that
 * is queued behind a key generation would appear to hang. */
static bool lock_tpm(struct km_p11 *p11, Kmh__Request__Op op)
{
    struct timespec until = km_clock_after(CLOCK_REALTIME, TPM_WAIT_MS);

    if (op == KMH__REQUEST__OP__STATUS)
        return pthread_mutex_trylock(&p11->tpm_lock) == 0;
    if (op == KMH__REQUEST__OP__GENERATE)
        return pthread_mutex_lock(&p11->tpm_lock) == 0;

    return pthread_mutex_timedlock(&p11->tpm_lock, &until) == 0;
}

static enum km_backend_result execute_on_tpm(struct km_p11 *p11, Kmh__Request *request,
                                             struct km_p11_reply *ret, struct km_error *error)
{
    if (!lock_tpm(p11, request->op)) {
        km_error_set(error, "the TPM is busy with another request");
        return request->op == KMH__REQUEST__OP__STATUS ? KM_BE_OK : KM_BE_RETRY_OTHER;
    }

    enum km_backend_result result = execute(p11, request, ret, error);
    pthread_mutex_unlock(&p11->tpm_lock);
    if (result == KM_BE_NO_SPACE) {
        km_error_set(error,
                     "the TPM has no room for another key" KM_REMEDY "restarting its library");
        ret->message.needs_restart = true;
        return KM_BE_UNAVAILABLE;
    }

    if (result == KM_BE_OK &&
        (request->op == KMH__REQUEST__OP__USE || request->op == KMH__REQUEST__OP__GENERATE))
        atomic_store(&p11->has_served, true);
    return result;
}

void km_p11_execute(struct km_p11 *p11, Kmh__Request *request, struct km_p11_reply *ret)
{
    struct km_error *error = &ret->error;

    kmh__reply__init(&ret->message);
    kml__object__init(&ret->public_object);
    kml__object__init(&ret->object);
    kmh__status__init(&ret->status);
    *error = (struct km_error){0};
    km_refusal_clear();
    if ((size_t)request->op >= KM_COUNT(ops) || !ops[request->op]) {
        ret->message.result = KM_BE_UNSUPPORTED;
        return;
    }

    ret->message.result = km_guard_check(request, error);
    if (ret->message.result == KM_BE_OK && p11->library.conf->quirks.is_tpm)
        ret->message.result = execute_on_tpm(p11, request, ret, error);
    else if (ret->message.result == KM_BE_OK)
        ret->message.result = execute(p11, request, ret, error);

    if (may_rest_on_throttling(ret->message.result))
        ret->message.result =
            km_p11_map_error(p11, KM_CKR_BUSY, "executing a request", KM_BE_UNAVAILABLE, error);

    /* One client's cached keys must not keep the HSM full. */
    if (ret->message.result == KM_BE_NO_SPACE) {
        km_key_cache_evict_all(p11->cache);
        km_p11_destroy_evicted(p11);
    }

    /* If the key is copied to this HSM again, it has a different handle. */
    enum km_fault fault = km_fault_of(error->rv);
    if (request->object && (fault == KM_FAULT_STALE_KEY || fault == KM_FAULT_STALE_SET))
        km_key_cache_evict(p11->cache, request->object);

    ret->message.rv = error->rv;
    ret->message.reason = error->cause;
    ret->message.remedy = error->remedy;
    ret->message.failure = error->hsm.kind;
    ret->message.refused_mechanism = error->hsm.mechanism;
    ret->message.refused_attribute = error->hsm.attribute;
    ret->message.is_attribute_missing = error->hsm.is_missing;

    ret->message.objects = ret->object_list;
    if (ret->object.metadata.len > 0)
        ret->object_list[ret->message.n_objects++] = &ret->object;
    if (ret->public_object.metadata.len > 0)
        ret->object_list[ret->message.n_objects++] = &ret->public_object;
}

void km_p11_reply_clear(struct km_p11_reply *reply)
{
    km_wipe(reply->message.data.data, reply->message.data.len);
    free(reply->message.data.data);
    km_object_clear(&reply->object);
    km_object_clear(&reply->public_object);
    for (size_t i = 0; i < reply->message.n_mechanisms; i++)
        free(reply->message.mechanisms[i]);
    free(reply->message.mechanisms);
}

/* --- opening --- */

KM_DEFINE_CLEANUP(p11_closep, struct km_p11, km_p11_close)

enum km_err km_p11_open(const struct km_hsm_conf *conf, CK_FUNCTION_LIST *functions,
                        struct km_p11 **ret, struct km_error *error)
{
    KM_CLEANUP(p11_closep) struct km_p11 *p11 = calloc(1, sizeof(*p11));

    km_error_set(error, "%s", km_err_text(KM_ERR_NOMEM));
    if (!p11)
        return KM_ERR_NOMEM;

    pthread_rwlock_init(&p11->lock, NULL);
    pthread_mutex_init(&p11->scan_lock, NULL);
    pthread_mutex_init(&p11->evicted_lock, NULL);
    pthread_mutex_init(&p11->tpm_lock, NULL);
    p11->cache = km_key_cache_new(conf->cache > 0 ? conf->cache : CACHE_KEYS);
    if (!p11->cache)
        return KM_ERR_NOMEM;

    KM_TRY(km_algorithms_open(&p11->crypto));
    KM_TRY(km_library_open(conf, functions, &p11->library, error));
    p11->n_listed = KM_HSM_MECHANISMS_MAX;

    CK_RV rv = p11->library.f->C_GetMechanismList(p11->library.slot, p11->listed, &p11->n_listed);

    if (rv != CKR_OK)
        return km_fail(error, KM_ERR_IO, "listing mechanisms: the HSM returned %s", KM_RV_NAME(rv));
    *ret = KM_TAKE(p11);
    return KM_OK;
}

enum km_err km_p11_login(struct km_p11 *p11, struct km_error *error)
{
    const struct km_hsm_conf *conf = p11->library.conf;
    enum km_err err = km_library_login(&p11->library, CKU_USER, conf->pin, error);

    /* An unreadable PIN needs an operator, just as a wrong one does. */
    return err == KM_ERR_CONF ? KM_ERR_DENIED : err;
}

void km_p11_close(struct km_p11 *p11)
{
    if (!p11)
        return;

    km_p11_join_scanner(p11);
    km_key_cache_free(p11->cache);
    free(p11->evicted); /* session objects end with the library */
    km_library_close(&p11->library);
    km_algorithms_close(&p11->crypto);
    pthread_rwlock_destroy(&p11->lock);
    pthread_mutex_destroy(&p11->scan_lock);
    pthread_mutex_destroy(&p11->evicted_lock);
    pthread_mutex_destroy(&p11->tpm_lock);
    free(p11);
}
