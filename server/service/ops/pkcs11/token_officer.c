/* SPDX-License-Identifier: Apache-2.0
 *
 * An officer's requests: creating, deleting and unlocking tokens, and resetting their PINs. None of
 * that needs a PIN. Runs on a thread that may block.
 */
#include "server/service/ops/pkcs11/token.h"

#include "common/wire/message.h"
#include "server/service/ops/operations.h"
#include "server/service/ops/pkcs11/login.h"
#include "server/store/log.pb-c.h"
#include "server/store/store_table.h"

#include <openssl/rand.h>
#include <string.h>

/* Parses "client/NAME". Only clients own tokens and try PINs. */
static enum km_flow parse_client(struct km_call *call, const char *who, struct km_identity *ret)
{
    if (km_identity_parse_who(call->service->conf.cluster, who, ret) != KM_OK ||
        ret->role != KM_ROLE_CLIENT)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "the identity must have the form client/NAME");
    return KM_FLOW_CONTINUE;
}

/* The officer has confirmed the request for the contents that the token had then. */
static enum km_flow check_instance(struct km_call *call, uint64_t instance)
{
    if (call->resolved.token.instance != instance)
        return km_call_refuse(call, KM_FAILURE(CONFLICT), CKR_ACTION_PROHIBITED,
                              "the token was initialized again after it was shown" KM_REMEDY
                              "repeat the command");
    return KM_FLOW_CONTINUE;
}

/* --- creating --- */

static enum km_flow parse_create(struct km_call *call)
{
    const Kmw__TokenCreate *in = call->in->token_create;
    struct km_identity owner;

    KM_STEP(km_token_parse_label(call, in->label));
    if (in->label[0] == '\0')
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "the token needs a label");

    KM_STEP(parse_client(call, in->owner, &owner));
    km_call_audit_text(call, "owner", in->owner);

    if (in->so_pin.len > 0)
        KM_STEP(km_pin_check_len(call, &in->so_pin));
    return km_pin_check_len(call, &in->user_pin);
}

static enum km_flow execute_create(struct km_call *call)
{
    const Kmw__TokenCreate *in = call->in->token_create;
    uint8_t random[32] = {0};
    const ProtobufCBinaryData so_pin =
        in->so_pin.len > 0 ? in->so_pin : km_bytes(random, sizeof(random));
    struct km_identity owner;

    KM_STEP(parse_client(call, in->owner, &owner));
    if (RAND_priv_bytes(random, sizeof(random)) != 1)
        return km_call_err(call, KM_ERR_CRYPTO, "initializing the token");

    enum km_flow flow =
        km_token_create(call, 0 /* the free slot */, owner.uri, &so_pin, &in->user_pin);
    km_wipe(random, sizeof(random));
    return flow;
}

/* True if the name is revoked, and no key has been enrolled for it since. */
static bool is_shut_out(const struct km_call *call, const char *who)
{
    KM_CLEANUP(km_message_freep)
    Kml__Identity *record =
        km_store_table_get(call->service->store, KM_TABLE_IDENTITIES, who, strlen(who));
    bool result = record && record->revocation;

    for (size_t i = 0; result && i < record->n_keys; i++)
        result = record->keys[i]->revocation != NULL;

    return result;
}

static enum km_flow reply_create(struct km_call *call, const Kml__Result *result)
{
    enum km_flow flow = km_token_reply(call, result);

    if (call->out.result_case == KMW__REPLY__RESULT_TOKEN_INIT)
        call->out.token_init->is_owner_revoked = is_shut_out(call, call->in->token_create->owner);
    return flow;
}

KM_DEFINE_OP(km_op_token_create, km_effects_of_operation, .parse = parse_create,
             .execute = execute_create, .reply = reply_create);

/* --- deleting --- */

static enum km_flow prepare_delete(struct km_call *call)
{
    const Kmw__TokenDelete *in = call->in->token_delete;

    KM_STEP(km_call_sync(call));
    call->resolved.has_token =
        in->token.len == KM_ID_LEN &&
        km_store_token(call->service->store, in->token.data, &call->resolved.token);

    if (!call->resolved.has_token) {
        KM_STEP(km_change_replay(call)); /* an earlier attempt may have been applied just now */
        return km_call_rv(call, CKR_TOKEN_NOT_PRESENT, "there is no such token");
    }

    km_call_audit_number(call, "destroyed_objects", call->resolved.token.objects);
    KM_STEP(check_instance(call, in->instance));

    if (in->version != 0 && in->version != call->resolved.token.version)
        return km_call_refuse(
            call, KM_FAILURE(CONFLICT), CKR_ACTION_PROHIBITED,
            "the token or its objects changed after it was shown, so nothing was deleted" KM_REMEDY
            "stop its applications, and repeat the command");
    return KM_FLOW_CONTINUE;
}

static void describe_delete(struct km_subject *subject)
{
    /* Any application can change the token's version, even by a failed login. */
    static const Kmw__TokenDelete without_version = KMW__TOKEN_DELETE__INIT;

    subject->request = &without_version.base;
    km_token_describe_erasure(subject);
}

static enum km_flow execute_delete(struct km_call *call)
{
    Kml__TokenDelete body = KML__TOKEN_DELETE__INIT;

    body.token = call->in->token_delete->token;
    body.expect_instance = call->in->token_delete->instance;
    body.expect_version = call->resolved.token.version;
    body.undo_ms = km_call_undo_ms(call, NULL /* object */);
    KM_STEP(km_token_find_erased_ids(call, &body.erased_ids));
    return km_change_commit(call, &body.base);
}

KM_DEFINE_OP(km_op_token_delete, km_token_effects_of_erasure, .prepare = prepare_delete,
             .describe = describe_delete, .execute = execute_delete);

/* --- unlocking --- */

static enum km_flow parse_unlock(struct km_call *call)
{
    const char *who = call->in->token_unlock->identity;
    struct km_identity identity;

    if (who[0] != '\0')
        KM_STEP(parse_client(call, who, &identity));

    km_call_audit_text(call, "unlocked", who[0] != '\0' ? who : "all");
    return KM_FLOW_CONTINUE;
}

static enum km_flow execute_unlock(struct km_call *call)
{
    const char *who = call->in->token_unlock->identity;
    struct km_identity identity = {0};
    Kml__TokenUnlock body = KML__TOKEN_UNLOCK__INIT;

    if (who[0] != '\0')
        KM_STEP(parse_client(call, who, &identity));

    body.token = km_bytes(call->resolved.token.id, KM_ID_LEN);
    body.identity = identity.uri;
    return km_change_commit(call, &body.base);
}

KM_DEFINE_OP(km_op_token_unlock, km_effects_of_operation, .parse = parse_unlock,
             .execute = execute_unlock);

/* --- resetting a PIN --- */

static enum km_flow parse_reset(struct km_call *call)
{
    const Kmw__PinReset *in = call->in->pin_reset;

    KM_STEP(km_pin_check_user_type(call, in->user_type));
    km_call_audit_text(call, "user_type", in->user_type == CKU_SO ? "so" : "user");
    if (km_call_is_dry_run(call) && in->pin.len == 0) /* it has yet to be chosen */
        return KM_FLOW_CONTINUE;
    return km_pin_check_len(call, &in->pin);
}

static enum km_flow prepare_reset(struct km_call *call)
{
    return check_instance(call, call->in->pin_reset->instance);
}

/* The comparisons come after authorization and approval, and each wrong guess replaces a PIN. */
static enum km_flow execute_reset(struct km_call *call)
{
    const Kmw__PinReset *in = call->in->pin_reset;
    bool is_equal = false;

    if (km_call_is_dry_run(call)) /* it would allow guesses at no cost */
        return km_call_done(call);

    KM_STEP(km_pin_equals(call, in->user_type, &in->pin, &is_equal));
    if (is_equal) {
        KM_STEP(km_change_await_revocations(call)); /* for an interrupted reset */
        return km_call_rv(call, CKR_PIN_INVALID,
                          "the token has this PIN already, so nothing was changed" KM_REMEDY
                          "if this repeats an interrupted reset, that is complete; otherwise give "
                          "a new PIN, or a file that does not exist for --generate");
    }

    KM_STEP(km_pin_equals(call, in->user_type == CKU_SO ? CKU_USER : CKU_SO, &in->pin, &is_equal));
    if (is_equal)
        return km_call_rv(call, CKR_PIN_INVALID,
                          "the user PIN would equal the SO PIN" KM_REMEDY "choose another PIN");

    return km_pin_change(call, in->user_type, &in->pin);
}

KM_DEFINE_OP(km_op_pin_reset, km_effects_of_operation, .parse = parse_reset,
             .prepare = prepare_reset, .execute = execute_reset);
