/* SPDX-License-Identifier: Apache-2.0
 *
 * What the operations share: answers, memory that ends with the call, access to the policy. Each
 * answer is made in one place, so that the same trouble always looks the same to a client.
 */
#include "server/service/call.h"

#include "common/pkcs11/error_rv.h"
#include "common/util/clock.h"
#include "server/backend/router.h"
#include "server/service/template.h"
#include "server/util/log_limiter.h"

#include <stdlib.h>
#include <string.h>
#include <time.h>

void km_call_renew_deadline(struct km_call *call)
{
    unsigned timeout_ms = call->service->conf.request_deadline_ms;

    if (call->in->timeout_ms > 0 && call->in->timeout_ms < timeout_ms)
        timeout_ms = call->in->timeout_ms;
    call->deadline_ms = km_now_ms() + timeout_ms;
}

unsigned km_call_left_ms(const struct km_call *call)
{
    int64_t left_ms = call->deadline_ms - km_now_ms();

    return left_ms > KM_CALL_WAIT_MIN_MS ? (unsigned)left_ms : KM_CALL_WAIT_MIN_MS;
}

/* --- answers --- */

static enum km_flow answer(struct km_call *call, Kmw__Reply__Verdict verdict, CK_RV rv,
                           const char *reason)
{
    if (reason)
        snprintf(call->reason, sizeof(call->reason), "%s", reason);
    else
        call->reason[0] = '\0';

    call->out.verdict = verdict;
    call->out.rv = rv;
    call->out.reason = call->reason;
    if (rv != CKR_OK || verdict != KMW__REPLY__VERDICT__ANSWER)
        call->out.result_case = KMW__REPLY__RESULT__NOT_SET;
    return KM_FLOW_REPLY;
}

enum km_flow km_call_rv(struct km_call *call, CK_RV rv, const char *reason)
{
    return answer(call, KMW__REPLY__VERDICT__ANSWER, rv, reason);
}

enum km_flow km_call_verdict(struct km_call *call, Kmw__Reply__Verdict verdict, const char *reason)
{
    return answer(call, verdict, verdict == KMW__REPLY__VERDICT__ANSWER ? CKR_OK : CKR_DEVICE_ERROR,
                  reason);
}

enum km_flow km_call_err(struct km_call *call, enum km_err err, const char *what)
{
    char reason[KM_SERVICE_REASON_MAX];

    if (err == KM_ERR_NOMEM && call->arena.is_over_limit) {
        snprintf(reason, sizeof(reason), "%s: over the limit of %u MiB of memory per request", what,
                 KM_ARENA_MAX >> 20);
        return km_call_rv(call, CKR_DEVICE_MEMORY, reason);
    }

    snprintf(reason, sizeof(reason), "%s: %s", what, km_err_text(err));
    switch (err) {
    case KM_ERR_UNDECIDED:
        return km_call_verdict(call, KMW__REPLY__VERDICT__UNDECIDED, reason);
    case KM_ERR_BUSY:
        return km_call_verdict(call, KMW__REPLY__VERDICT__BUSY, reason);
    case KM_ERR_VERSION: /* no format is read here: the command is of a higher feature level */
        return km_call_rv(call, CKR_FUNCTION_NOT_SUPPORTED,
                          "the cluster does not do that before `keymoot cluster upgrade`");
    case KM_ERR_NOT_LEADER:
    case KM_ERR_NOT_FRESH:
    case KM_ERR_CLOSED:
    case KM_ERR_TIMEOUT:
    case KM_ERR_NOMEM: /* this server's trouble, not the program's */
        return km_call_verdict(call, KMW__REPLY__VERDICT__RETRY_OTHER, reason);
    default:
        return km_call_rv(call, km_err_rv(err), reason);
    }
}

enum km_flow km_call_deny(struct km_call *call, const struct km_decision *decision)
{
    call->rule = decision->rule;
    return km_call_rv(call, decision->rv, decision->reason);
}

static bool has_session_key(const struct km_call *call)
{
    for (size_t i = 0; i < KM_KEY_ROLES; i++)
        if (call->keys[i] && !call->keys[i]->stored)
            return true;
    return false;
}

/* Depends on `rv` alone, so that the text tells an attacker no more than the return value. */
static const char *refusal_reason(CK_RV rv)
{
    switch (rv) {
    case CKR_DATA_LEN_RANGE:
        return "the length of the data does not fit the mechanism and the key";
    case CKR_DATA_INVALID:
        return "the data is not valid input for the mechanism and the key";
    case CKR_ENCRYPTED_DATA_LEN_RANGE:
        return "the length of the ciphertext does not fit the mechanism and the key";
    case CKR_ENCRYPTED_DATA_INVALID:
    case CKR_AEAD_DECRYPT_FAILED:
        return "the ciphertext is damaged, or was made with another key or other parameters";
    case CKR_SIGNATURE_LEN_RANGE:
        return "the length of the signature does not fit the mechanism and the key";
    case CKR_WRAPPED_KEY_LEN_RANGE:
        return "the length of the wrapped key does not fit the mechanism or the key type";
    case CKR_WRAPPED_KEY_INVALID:
        return "the wrapped key is damaged, or does not fit the unwrapping key, parameters or "
               "template";
    case CKR_KEY_SIZE_RANGE:
        return "the mechanism does not support a key of this size";
    case CKR_KEY_TYPE_INCONSISTENT:
        return "the mechanism does not support a key of this type";
    case CKR_KEY_NOT_WRAPPABLE:
        return "the key cannot be wrapped with this mechanism and wrapping key";
    case CKR_MECHANISM_PARAM_INVALID:
        return "a parameter of the mechanism is invalid or does not fit the key";
    case CKR_CURVE_NOT_SUPPORTED:
        return "the curve is not supported for this key type and operation";
    case CKR_ATTRIBUTE_VALUE_INVALID:
        return "an attribute has a value that is invalid for this key type";
    case CKR_TEMPLATE_INCOMPLETE:
        return "the template lacks an attribute that the key type or mechanism requires";
    case CKR_TEMPLATE_INCONSISTENT:
        return "the template contradicts itself, the mechanism or the resulting key";
    default:
        return "the back end refuses the input";
    }
}

enum km_flow km_call_backend(struct km_call *call, enum km_backend_result result,
                             const struct km_error *error)
{
    const char *why = error ? error->reason : "";
    CK_RV rv = error ? error->rv : CKR_OK;

    switch (result) {
    case KM_BE_OK:
        return KM_FLOW_CONTINUE;
    case KM_BE_ARG:
        if (rv == CKR_SIGNATURE_INVALID)
            return km_call_rv(call, rv, NULL);

        return km_call_rv(call, rv, why[0] ? why : refusal_reason(rv));
    case KM_BE_UNSUPPORTED:
        return km_call_rv(call, rv != CKR_OK ? rv : CKR_MECHANISM_INVALID,
                          why[0] ? why : "the back end cannot do that");
    case KM_BE_BAD_RECORD:
        if (has_session_key(call))
            return km_call_rv(call, CKR_KEY_HANDLE_INVALID,
                              "the back end cannot load the session key");

        KM_LOG_LIMITED(
            KM_LOG_ERROR, "%s: %s", call->row->name,
            why[0]
                ? why
                : "a stored key's seal does not fit its record, or the master key is another one");
        return km_call_verdict(call, KMW__REPLY__VERDICT__RETRY_OTHER,
                               "this server cannot open the key");
    case KM_BE_RETRY_OTHER:
        call->out.lacks_key = rv == CKR_KEY_HANDLE_INVALID;
        call->out.lacks_hsm = !call->out.lacks_key;
        return km_call_verdict(call, KMW__REPLY__VERDICT__RETRY_OTHER,
                               why[0] ? why : "this server has no HSM that works now");
    case KM_BE_DENIED:
        return km_call_rv(call, CKR_ACTION_PROHIBITED, why[0] ? why : "the HSM refuses it");
    case KM_BE_NO_MEMORY:
        return km_call_err(call, KM_ERR_NOMEM, "the back end");
    case KM_BE_NO_SPACE:
        if (call->row->kind == KM_KIND_USE)
            return km_call_verdict(call, KMW__REPLY__VERDICT__RETRY_OTHER,
                                   "this server's HSM is full");

        return km_call_rv(call, CKR_DEVICE_MEMORY, "the HSM is full");
    default:
        return km_call_verdict(call, KMW__REPLY__VERDICT__RETRY_OTHER,
                               "this server's back end is away");
    }
}

bool km_service_lacks_majority(struct km_service *service, char ret_reason[KM_SERVICE_REASON_MAX])
{
    char missing[120];
    bool is_lost = km_replica_lacks_majority(service->replica, missing, sizeof(missing));

    if (is_lost)
        snprintf(ret_reason, KM_SERVICE_REASON_MAX,
                 "the majority of the servers is lost: missing %s", missing);
    else
        snprintf(ret_reason, KM_SERVICE_REASON_MAX, "this server may be out of date");
    return is_lost;
}

const char *km_service_fault(struct km_service *service)
{
    const char *key_fault = km_master_keys_update(service->master_keys);
    if (key_fault)
        return key_fault;

    const char *clock_fault = km_replica_clock_fault(service->replica);
    if (clock_fault)
        return clock_fault;

    if (!km_audit_is_ok(service->audit))
        return "this server cannot write its audit log";
    return service->is_backend_ok ? NULL : "this server's back end is away";
}

bool km_service_is_healthy(struct km_service *service, char ret_reason[KM_SERVICE_REASON_MAX])
{
    bool is_fresh = km_replica_has_lease(service->replica);
    const char *why = is_fresh ? km_service_fault(service) : NULL;

    if (is_fresh)
        snprintf(ret_reason, KM_SERVICE_REASON_MAX, "%s", why ? why : "ok");
    else
        (void)km_service_lacks_majority(service, ret_reason);
    return is_fresh && !why;
}

enum km_flow km_call_no_lease(struct km_call *call)
{
    char reason[KM_SERVICE_REASON_MAX];
    call->out.lacks_majority = km_service_lacks_majority(call->service, reason);
    return km_call_verdict(call, KMW__REPLY__VERDICT__RETRY_OTHER, reason);
}

enum km_flow km_call_done(struct km_call *call)
{
    static Kmw__Empty empty = KMW__EMPTY__INIT;
    call->out.result_case = KMW__REPLY__RESULT_DONE;
    call->out.done = &empty;
    return km_call_rv(call, CKR_OK, NULL);
}

enum km_flow km_call_sync(struct km_call *call)
{
    if (call->is_degraded)
        return km_call_no_lease(call);
    if (call->context < KM_CONTEXT_BLOCKING)
        return KM_FLOW_NEEDS_BLOCKING;

    enum km_err err = km_replica_sync(call->service->replica, km_call_left_ms(call));
    return err ? km_call_err(call, err == KM_ERR_UNDECIDED ? KM_ERR_TIMEOUT : err,
                             "asking the leader")
               : KM_FLOW_CONTINUE;
}

enum km_flow km_call_confirm(struct km_call *call)
{
    if (!call->has_token || !call->token.is_strict)
        return KM_FLOW_CONTINUE;
    if (call->context < KM_CONTEXT_BLOCKING)
        return KM_FLOW_NEEDS_BLOCKING;

    enum km_err err = km_replica_sync_strict(call->service->replica, km_call_left_ms(call));
    return err ? km_call_err(call, err == KM_ERR_UNDECIDED ? KM_ERR_TIMEOUT : err,
                             "having a majority confirm the use")
               : KM_FLOW_CONTINUE;
}

bool km_call_is_in_grace(const struct km_call *call)
{
    return call->has_token && call->row->kind == KM_KIND_USE && call->token.grace_ms != 0 &&
           km_replica_had_lease(call->service->replica, call->token.grace_ms);
}

enum km_flow km_reply_bytes(struct km_call *call, uint8_t *data, size_t len)
{
    Kmw__UseReply *out = km_call_alloc(call, 1, sizeof(*out));
    if (!km_call_own(call, data, len) || !out)
        return km_call_err(call, KM_ERR_NOMEM, "making the reply");

    kmw__use_reply__init(out);
    out->data = (ProtobufCBinaryData){len, data};
    call->out.result_case = KMW__REPLY__RESULT_USE;
    call->out.use = out;
    return km_call_rv(call, CKR_OK, NULL);
}

/* --- memory --- */

struct km_cleanup {
    struct km_cleanup *next;
    enum { FREE_BYTES, FREE_MESSAGE, UNREF_METADATA, UNREF_OBJECT, FREE_CALL } kind;
    void *data;
    size_t len;
};

void *km_call_alloc(struct km_call *call, size_t n, size_t size)
{
    return km_arena_array(&call->arena, n, size);
}

void km_service_evict_key(struct km_service *service, const struct km_object *object)
{
    Kml__Object gone = km_object_record(object);
    service->backend->ops->evict(service->backend, &gone);
}

static void clean(const struct km_call *call, int kind, void *data, size_t len)
{
    if (kind == FREE_MESSAGE) {
        protobuf_c_message_free_unpacked(data, NULL);
    } else if (kind == UNREF_METADATA) {
        km_shared_metadata_unref(data);
    } else if (kind == UNREF_OBJECT) {
        const struct km_object *object = data;
        if (object->seal_len > 0 &&
            km_object_is_gone(object)) /* perhaps the steward was here before its key was loaded */
            km_service_evict_key(call->service, object);
        km_object_unref(object);
    } else if (kind == FREE_CALL) {
        km_call_free(data);
    } else if (data) {
        km_wipe(data, len);
        free(data);
    }
}

static bool add_cleanup(struct km_call *call, int kind, void *data, size_t len)
{
    struct km_cleanup *c = km_call_alloc(call, 1, sizeof(*c));
    if (!c) {
        clean(call, kind, data, len);
        return false;
    }

    *c = (struct km_cleanup){call->cleanups, kind, data, len};
    call->cleanups = c;
    return true;
}

bool km_call_own(struct km_call *call, void *data, size_t len)
{
    return add_cleanup(call, FREE_BYTES, data, len);
}

bool km_call_own_metadata(struct km_call *call, Kml__Metadata *metadata)
{
    return add_cleanup(call, FREE_MESSAGE, metadata, 0);
}

bool km_call_own_result(struct km_call *call, Kml__Result *result)
{
    return add_cleanup(call, FREE_MESSAGE, result, 0);
}

bool km_call_own_call(struct km_call *call, struct km_call *other)
{
    return add_cleanup(call, FREE_CALL, other, 0);
}

bool km_call_own_shared_metadata(struct km_call *call, struct km_shared_metadata *shared)
{
    return add_cleanup(call, UNREF_METADATA, shared, 0);
}

bool km_call_own_object(struct km_call *call, const struct km_object *object)
{
    return add_cleanup(call, UNREF_OBJECT, (void *)(uintptr_t)object, 0);
}

void km_call_clean(struct km_call *call)
{
    for (struct km_cleanup *c = call->cleanups; c; c = c->next)
        clean(call, c->kind, c->data, c->len);
    call->cleanups = NULL;

    km_template_secrets_free(call->secrets, call->n_secrets);
    call->secrets = NULL;
    call->n_secrets = 0;
}

void km_call_reset(struct km_call *call)
{
    size_t start = offsetof(struct km_call, action);

    km_call_clean(call);
    memset((char *)call + start, 0, offsetof(struct km_call, out) - start);
    kmw__reply__init(&call->out);

    call->action = call->row->action;
    call->is_audited = call->row->flags & KM_ROW_AUDITED;
}

enum km_flow km_call_take_records(struct km_call *call, enum km_backend_result result,
                                  const Kml__Object *records, const struct km_error *error)
{
    bool is_owned = true;

    KM_STEP(km_call_backend(call, result, error));
    for (size_t i = 0; i < call->n_drafts; i++) {
        is_owned &= km_call_own(call, records[i].metadata.data, records[i].metadata.len);
        is_owned &= km_call_own(call, records[i].seal.data, records[i].seal.len);
    }

    return is_owned ? KM_FLOW_CONTINUE : km_call_err(call, KM_ERR_NOMEM, "making the object");
}

enum km_flow km_call_encode(struct km_call *call, const ProtobufCMessage *message,
                            ProtobufCBinaryData *ret)
{
    ret->len = protobuf_c_message_get_packed_size(message);
    ret->data = km_call_alloc(call, ret->len, 1);
    if (!ret->data)
        return km_call_err(call, KM_ERR_NOMEM, "encoding the object");

    protobuf_c_message_pack(message, ret->data);
    return KM_FLOW_CONTINUE;
}

enum km_flow km_call_decode_object(struct km_call *call, const ProtobufCBinaryData *packed,
                                   Kml__Object *ret_record, const Kml__Metadata **ret_metadata)
{
    Kml__Object *record = kml__object__unpack(&call->arena.allocator, packed->len, packed->data);
    Kml__Metadata *metadata =
        record ? kml__metadata__unpack(&call->arena.allocator, record->metadata.len,
                                       record->metadata.data)
               : NULL;

    if (!metadata)
        return km_call_err(call, KM_ERR_NOMEM, "decoding the object");

    kml__object__init(ret_record);
    ret_record->metadata = record->metadata;
    ret_record->seal = record->seal;
    *ret_metadata = metadata;
    return KM_FLOW_CONTINUE;
}

/* --- login, keys and policy --- */

bool km_call_is_user(const struct km_call *call)
{
    return call->has_ticket && call->ticket.user_type == CKU_USER;
}

bool km_call_is_so(const struct km_call *call)
{
    return call->has_ticket && call->ticket.user_type == CKU_SO;
}

bool km_call_has_hsm_key(const struct km_call *call)
{
    for (size_t i = 0; i < KM_KEY_ROLES; i++)
        if (call->keys[i] && km_seal_is_hsm(&call->keys[i]->record.seal))
            return true;
    return false;
}

void km_call_name_key(struct km_call *call, enum km_key_role role, const Kmw__Key *key,
                      CK_RV invalid)
{
    call->named[role].key = key;
    call->named[role].invalid = invalid;
}

struct km_decision km_call_decide(const struct km_call *call, struct km_policy_request *request)
{
    const struct km_policy policy = {.access = call->service->access,
                                     .levels = call->service->conf.levels};
    const char *self = call->service->conf.server_name;

    request->identity = call->identity;
    request->is_self =
        self && call->identity->role == KM_ROLE_SERVER && strcmp(call->identity->name, self) == 0;
    if (!request->token && call->has_token)
        request->token = &call->token;
    if (call->has_ticket)
        request->login = km_call_is_so(call) ? KM_LOGIN_SO : KM_LOGIN_USER;

    return km_policy_decide(&policy, request, km_replica_time_ms(call->service->replica));
}

bool km_call_may(const struct km_call *call, enum km_action action,
                 const struct km_policy_object *object)
{
    struct km_policy_request request = {.action = action, .key = object};

    return km_call_decide(call, &request).rv == CKR_OK;
}
