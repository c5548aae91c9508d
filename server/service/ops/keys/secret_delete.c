/* SPDX-License-Identifier: Apache-2.0
 *
 * SecretDelete: deletes a version of a secret, or undoes that. The time of the deletion is an
 * attribute of the version, and km_key_state disables a version that has one. The states that
 * administrators set are stored elsewhere, so undeleting cannot lift them. Runs on a thread that
 * may block.
 */
#include "common/pkcs11/secret_object.h"
#include "server/object/metadata.h"
#include "server/service/ops/operations.h"

static enum km_flow parse_delete(struct km_call *call)
{
    const Kmw__SecretDelete *in = call->in->secret_delete;

    if (!in->cancels)
        call->parsed.operation = KM_OPERATION_SECRET_DELETE;
    else if (km_call_is_officer(call))
        call->parsed.operation = KM_OPERATION_SECRET_RESUME;
    else
        call->parsed.operation = KM_OPERATION_SECRET_UNDELETE;

    call->parsed.needs_current_version = true;
    km_call_name_key(call, KM_KEY_MAIN, in->key, CKR_OBJECT_HANDLE_INVALID);
    return KM_FLOW_CONTINUE;
}

static enum km_flow prepare_delete(struct km_call *call)
{
    const struct km_policy_object *version = &call->resolved.keys[KM_KEY_MAIN]->policy_object;
    uint8_t deleted_ms[8];

    if (version->erase_ms != 0)
        return km_call_rv(call, CKR_OBJECT_HANDLE_INVALID, "the version is destroyed");

    km_call_audit_number(call, "key_version", version->version.number);
    km_attr_put_u64(deleted_ms, call->in->secret_delete->cancels ? 0 : km_call_time_ms(call));

    KM_STEP(km_draft_update(call, NULL /* template */));
    KM_CHECK_MEMORY(call, !km_metadata_put(call->prepared.drafts[0], CKA_KEYMOOT_DELETED_MS,
                                           deleted_ms, sizeof(deleted_ms)));
    return KM_FLOW_CONTINUE;
}

static enum km_flow execute_delete(struct km_call *call)
{
    const struct km_resolved_object *version = call->resolved.keys[KM_KEY_MAIN];
    bool is_deleted = km_metadata_deleted_ms(version->policy_object.metadata) != 0;
    struct km_backend *backend = call->service->backend;
    Kml__ObjectReplace body = KML__OBJECT_REPLACE__INIT;
    Kml__Object record = KML__OBJECT__INIT;
    struct km_error error = {0};

    if (!km_metadata_is_named_secret(version->policy_object.metadata))
        return km_call_rv(call, CKR_OBJECT_HANDLE_INVALID, "the object is not a secret");

    if (is_deleted == !call->in->secret_delete->cancels) {
        KM_STEP(km_change_await_revocations(call)); /* an earlier one may have been interrupted */
        return km_call_done(call);
    }

    enum km_backend_result result =
        backend->ops->reseal(backend, &version->record, call->prepared.drafts[0], &record, &error);
    KM_STEP(km_call_take_records(call, result, &record, &error));

    body.object = &record;
    body.expect_version = version->stored->version;
    return km_change_commit(call, &body.base);
}

KM_DEFINE_OP(km_op_secret_delete, km_effects_of_operation, .parse = parse_delete,
             .prepare = prepare_delete, .execute = execute_delete);
