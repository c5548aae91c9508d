/* SPDX-License-Identifier: Apache-2.0
 *
 * Logins and PINs. A correct PIN needs no log entry. A wrong one is counted in the log, and
 * until that has succeeded this server compares no further PIN from the same identity for the
 * token. Short deadlines or an unwritable log therefore give an attacker at most one uncounted
 * guess per server. PIN checks run on a thread that may block.
 */
#include "server/service/ops/pkcs11/login.h"

#include "common/util/clock.h"
#include "common/util/log_limiter.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/service/ops/operations.h"

#include <inttypes.h>
#include <openssl/rand.h>
#include <string.h>

/* For KM_CLEANUP. A proof contains a private key that is derived from the PIN. */
static void wipe_proof(struct km_pin_proof *proof)
{
    km_wipe(proof, sizeof(*proof));
}

static enum km_err prove_pin(struct km_call *call, uint64_t user_type,
                             const ProtobufCBinaryData *pin, struct km_pin_proof *ret)
{
    return km_pin_prove(call->service->backend, &call->resolved.token, user_type, pin->data,
                        pin->len, ret);
}

static enum km_flow propose_attempt(struct km_call *call, struct km_pin_failure *attempt,
                                    bool is_good, const Kml__Result **ret)
{
    Kml__PinAttempt body = KML__PIN_ATTEMPT__INIT;

    body.token = km_bytes(call->resolved.token.id, KM_ID_LEN);
    body.user_type = attempt->user_type;
    body.identity = (char *)call->identity->uri;
    body.attempt = km_bytes(attempt->attempt, KM_ATTEMPT_LEN);
    body.is_good = is_good;
    body.expect_instance = attempt->instance;
    body.expect_generation = attempt->generation;

    return km_change_propose(call, &body.base, ret);
}

/* The failure stays pending unless the store has counted it, or the PIN has changed or is gone. */
static enum km_flow count_failure(struct km_call *call, struct km_pin_failure *failure,
                                  const Kml__Result **ret)
{
    failure->is_pending = true;
    KM_STEP(propose_attempt(call, failure, false /* is_good */, ret));

    CK_RV rv = (*ret)->rv;
    if (rv == CKR_TOKEN_NOT_PRESENT)
        failure->is_pending = false;
    if (rv != CKR_PIN_INCORRECT && rv != CKR_PIN_LOCKED && rv != CKR_FUNCTION_REJECTED)
        return km_call_busy(call, (*ret)->reason);

    if (rv == CKR_PIN_LOCKED)
        km_log(KM_LOG_WARN,
               "login: the %s PIN of token '%s' is locked for %s after %d failed attempts; see "
               "`keymoot token unlock` (request %016" PRIx64 ")",
               failure->user_type == CKU_SO ? "SO" : "user", call->resolved.token.label,
               call->identity->who, KM_PIN_TRIES, call->in->id);

    failure->is_pending = false;
    return KM_FLOW_CONTINUE;
}

/* The login succeeds even if this cannot be written. */
static void reset_failures(struct km_call *call, struct km_pin_failure *attempt)
{
    const Kml__Result *result = NULL;
    int64_t deadline_ms = call->deadline_ms;

    call->deadline_ms = km_now_ms(); /* wait only KM_CALL_WAIT_MIN_MS */
    if (propose_attempt(call, attempt, true /* is_good */, &result) != KM_FLOW_CONTINUE)
        KM_LOG_LIMITED(KM_LOG_WARN,
                       "login: failed attempts of %s stay counted: %.300s (request %016" PRIx64 ")",
                       call->identity->uri, KM_ERROR_TEXT(&call->error), call->in->id);
    call->deadline_ms = deadline_ms;
}

static bool is_counted(struct km_call *call, const struct km_pin_failure *failure)
{
    return km_store_pin_counted(call->service->store, call->resolved.token.id, failure->user_type,
                                call->identity->uri, failure->attempt) > 0;
}

static uint32_t failures_of(struct km_call *call, uint64_t user_type)
{
    uint8_t last[KM_ATTEMPT_LEN];

    return km_store_pin_failed(call->service->store, call->resolved.token.id, user_type,
                               call->identity->uri, last);
}

static enum km_flow refuse_if_locked(struct km_call *call, uint64_t user_type)
{
    if (failures_of(call, user_type) < KM_PIN_TRIES)
        return KM_FLOW_CONTINUE;

    return km_call_rv(call, CKR_PIN_LOCKED,
                      "PIN locked for this identity after too many failed attempts" KM_REMEDY
                      "an officer can run `keymoot token unlock`");
}

/* Brings the failure count and call->resolved.token up to date for a comparison. */
static enum km_flow prepare_attempt(struct km_call *call, uint64_t user_type, uint64_t generation,
                                    struct km_pin_failure *failure)
{
    uint64_t instance = call->resolved.token.instance;
    const Kml__Result *result = NULL;

    if (failure->is_pending)
        KM_STEP(count_failure(call, failure, &result));

    /* The PIN may just have been unlocked, or set for the first time. */
    if (failures_of(call, user_type) >= KM_PIN_TRIES ||
        (user_type == CKU_USER && !call->resolved.token.has_user_pin))
        KM_STEP(km_call_sync(call));

    if (!km_store_token(call->service->store, call->resolved.token.id, &call->resolved.token) ||
        call->resolved.token.instance != instance)
        return km_call_busy(call, "the token was initialized or deleted during the request");
    if (user_type == CKU_USER && !call->resolved.token.has_user_pin)
        return km_call_rv(call, CKR_USER_PIN_NOT_INITIALIZED, "the token has no user PIN yet");

    uint64_t current = km_pin_binding_of(&call->resolved.token, user_type).generation;
    if (generation > current)
        return km_call_busy(call, "this server does not know the newest PIN yet");
    if (generation != 0 /* any */ && generation != current)
        return km_call_rv(call, CKR_PIN_EXPIRED,
                          "the PIN was changed after the request was made" KM_REMEDY
                          "the attempt was not counted");

    return KM_FLOW_CONTINUE;
}

static enum km_flow try_pin(struct km_call *call, uint64_t user_type,
                            const ProtobufCBinaryData *pin, uint64_t generation,
                            struct km_pin_failure *failure)
{
    KM_STEP(prepare_attempt(call, user_type, generation, failure));

    /* A locked identity can ask without limit, so neither the reply nor its timing may depend on
     * the PIN. Even a counted PIN must not be recognized: it may be a typo of the right one. */
    KM_STEP(refuse_if_locked(call, user_type));

    struct km_service *service = call->service;
    struct km_pin_binding pin_id = km_pin_binding_of(&call->resolved.token, user_type);
    struct km_pin_proof proof = {0};

    *failure = (struct km_pin_failure){
        .user_type = user_type, .instance = pin_id.instance, .generation = pin_id.generation};
    enum km_err err = prove_pin(call, user_type, pin, &proof);
    bool is_right = !err && proof.is_right;
    if (!is_right && (!err || err == KM_ERR_TOO_LARGE))
        err = km_pin_attempt_id(service->backend, call->identity->uri, &proof, failure->attempt);

    km_wipe(&proof, sizeof(proof));
    if (err)
        return km_call_err(call, err, "checking the PIN");

    /* Other servers may have counted further guesses in the meantime. */
    KM_STEP(refuse_if_locked(call, user_type));
    if (is_right && failures_of(call, user_type) > 0)
        reset_failures(call, failure);
    if (is_right)
        return KM_FLOW_CONTINUE;

    /* Repeating a wrong PIN is no new guess, and needs no log entry. Synchronize first, because
     * the count may have been reset, or the PIN changed to this one. */
    if (is_counted(call, failure)) {
        KM_STEP(km_call_sync(call));
        KM_STEP(refuse_if_locked(call, user_type));
        if (is_counted(call, failure))
            return km_call_rv(call, CKR_PIN_INCORRECT, "PIN incorrect");
    }

    const Kml__Result *result = NULL;
    KM_STEP(count_failure(call, failure, &result));
    if (result->rv == CKR_FUNCTION_REJECTED)
        return km_call_busy(call, result->reason);

    return km_call_result(call, result->rv, result);
}

enum km_flow km_pin_verify(struct km_call *call, uint64_t user_type, const ProtobufCBinaryData *pin,
                           uint64_t generation)
{
    struct km_pin_locks *locks = call->service->pin_locks;
    struct km_pin_failure failure;

    if (call->context < KM_CONTEXT_BLOCKING)
        return KM_FLOW_NEEDS_BLOCKING;

    enum km_err err = km_pin_lock(locks, call->identity->uri, call->resolved.token.id,
                                  call->deadline_ms, &failure);
    if (err)
        return km_call_err(call, err, "waiting for another PIN attempt of this identity");

    enum km_flow flow = try_pin(call, user_type, pin, generation, &failure);

    km_pin_unlock(locks, call->identity->uri, call->resolved.token.id, &failure);
    return flow;
}

/* --- tickets --- */

/* Replies with the ticket of a new login as `user_type`, whose age counts from `issued_ms`. */
static enum km_flow reply_ticket(struct km_call *call, uint64_t user_type,
                                 const struct km_pin_proof *proof, uint64_t issued_ms)
{
    struct km_ticket ticket = {.issued_ms = issued_ms};

    while (ticket.epoch == 0) /* 0 stands for no login */
        if (RAND_bytes((unsigned char *)&ticket.epoch, sizeof(ticket.epoch)) != 1)
            return km_call_err(call, KM_ERR_CRYPTO, "issuing the ticket");

    size_t len = 0;
    Kmw__LoginReply out = KMW__LOGIN_REPLY__INIT;
    uint8_t *data = km_call_alloc(call, KM_TICKET_MAX, 1);

    KM_CHECK_MEMORY(call, data);

    struct km_pin_binding pin_id = km_pin_binding_of(&call->resolved.token, user_type);
    memcpy(ticket.token, pin_id.token, KM_ID_LEN);
    ticket.instance = pin_id.instance;
    ticket.generation = pin_id.generation;
    ticket.user_type = user_type;
    ticket.mac_generation = km_store_mac_generation(call->service->store);
    memcpy(ticket.history, call->resolved.token.history, KM_HISTORY_LEN);
    strcpy(ticket.identity, call->identity->uri);

    enum km_err err = km_ticket_issue(call->service->backend, &ticket, proof, data, &len);
    if (err)
        return km_call_err(call, err, "issuing the ticket");

    out.ticket = km_bytes(data, len);
    return km_call_reply(call, &out.base);
}

enum km_flow km_pin_check_user_type(struct km_call *call, uint64_t user_type)
{
    if (user_type != CKU_USER && user_type != CKU_SO)
        return km_call_rv(call, CKR_USER_TYPE_INVALID, "the user type must be CKU_USER or CKU_SO");
    return KM_FLOW_CONTINUE;
}

/* Makes the request name the token with Login.token_label, if the caller sees exactly one. */
static enum km_flow name_token(struct km_call *call)
{
    KM_CLEANUP(km_freep) struct km_token *tokens = NULL;
    const struct km_token *found = NULL;
    size_t n_found = 0;
    size_t n = 0;

    enum km_err err = km_store_tokens(call->service->store, &tokens, &n);
    if (err)
        return km_call_err(call, err, "reading the tokens");

    for (size_t i = 0; i < n; i++) {
        if (strcmp(tokens[i].label, call->in->login->token_label) == 0 &&
            km_call_may_in_token(call, KM_OPERATION_TOKEN_SEE, &tokens[i])) {
            found = &tokens[i];
            n_found++;
        }
    }

    /* The client then lists the tokens, which is audited if the policy hides this one. */
    if (n_found != 1) {
        const Kmw__LoginReply nothing = KMW__LOGIN_REPLY__INIT;

        call->parsed.is_audited = false;
        return km_call_reply(call, &nothing.base);
    }

    call->in->token = km_bytes(km_call_copy(call, found->id, KM_ID_LEN), KM_ID_LEN);
    return call->in->token.data ? KM_FLOW_CONTINUE : km_call_no_memory(call);
}

static enum km_flow parse_login(struct km_call *call)
{
    if (call->in->login->token_label[0] != '\0' && call->context < KM_CONTEXT_BLOCKING)
        return KM_FLOW_NEEDS_BLOCKING; /* there may be many tokens */
    if (call->in->login->token_label[0] != '\0')
        KM_STEP(name_token(call));

    if (call->in->login->user_type == CKU_SO)
        call->parsed.operation = KM_OPERATION_LOGIN_SO;
    return km_pin_check_user_type(call, call->in->login->user_type);
}

static enum km_flow execute_login(struct km_call *call)
{
    const Kmw__Login *in = call->in->login;
    KM_CLEANUP(wipe_proof) struct km_pin_proof proof = {0};

    KM_STEP(km_pin_verify(call, in->user_type, &in->pin, in->generation));

    enum km_err err = prove_pin(call, in->user_type, &in->pin, &proof);
    if (err)
        return km_call_err(call, err, "issuing the ticket");

    enum km_flow flow = reply_ticket(call, in->user_type, &proof, km_call_time_ms(call));
    if (call->out.result_case == KMW__REPLY__RESULT_LOGIN && in->token_label[0] != '\0')
        call->out.login->token = call->in->token;
    return flow;
}

KM_DEFINE_OP(km_op_login, km_effects_of_operation, .parse = parse_login, .execute = execute_login);

/* --- PINs --- */

enum km_flow km_pin_change(struct km_call *call, uint64_t user_type, const ProtobufCBinaryData *pin)
{
    Kml__PinChange body = KML__PIN_CHANGE__INIT;
    uint8_t verifier[KM_PIN_VERIFIER_LEN];
    struct km_pin_binding pin_id = km_pin_binding_of(&call->resolved.token, user_type);

    body.expect_instance = pin_id.instance;
    body.expect_generation = pin_id.generation++;

    enum km_err err = km_pin_verifier(call->service->backend, call->sync.mac_generation, &pin_id,
                                      pin->data, pin->len, verifier);
    if (err)
        return km_call_err(call, err, "changing the PIN");

    body.token = km_bytes(call->resolved.token.id, KM_ID_LEN);
    body.user_type = user_type;
    body.verifier = km_bytes(verifier, sizeof(verifier));
    return km_change_commit(call, &body.base);
}

enum km_flow km_pin_equals(struct km_call *call, uint64_t user_type, const ProtobufCBinaryData *pin,
                           bool *ret)
{
    KM_CLEANUP(wipe_proof) struct km_pin_proof proof = {0};

    enum km_err err = prove_pin(call, user_type, pin, &proof);
    if (err)
        return km_call_err(call, err, "comparing the PIN");

    *ret = proof.is_right;
    return KM_FLOW_CONTINUE;
}

enum km_flow km_pin_check_len(struct km_call *call, const ProtobufCBinaryData *pin)
{
    if (pin->len < KM_PIN_LEN_MIN || pin->len > KM_PIN_LEN_MAX)
        return km_call_rv(call, CKR_PIN_LEN_RANGE, "a PIN has 4 to 255 bytes");
    return KM_FLOW_CONTINUE;
}

static enum km_flow parse_pin_init(struct km_call *call)
{
    return km_pin_check_len(call, &call->in->pin_init->pin);
}

/* By replacing the PIN, the SO takes over the user's keys as an officer would. */
static void effects_of_pin_init(struct km_call *call, struct km_effects *effects)
{
    km_effects_add_operation(effects);
    if (call->resolved.token.has_user_pin)
        km_effects_add(effects,
                       (struct km_effect){.action = KM_ACTION_RESET_PIN, .is_implied = true});
}

static void describe_pin_init(struct km_subject *subject)
{
    km_subject_say(subject, "replace the user PIN of token '%s', as its SO",
                   subject->call->resolved.token.label);
}

static enum km_flow execute_pin_init(struct km_call *call)
{
    return km_pin_change(call, CKU_USER, &call->in->pin_init->pin);
}

KM_DEFINE_OP(km_op_pin_init, effects_of_pin_init, .parse = parse_pin_init,
             .describe = describe_pin_init, .execute = execute_pin_init);

static enum km_flow parse_pin_set(struct km_call *call)
{
    const Kmw__PinSet *in = call->in->pin_set;

    KM_STEP(km_pin_check_user_type(call, in->user_type));
    km_call_audit_text(call, "user_type", in->user_type == CKU_SO ? "so" : "user");
    return km_pin_check_len(call, &in->new_pin);
}

static enum km_flow execute_pin_set(struct km_call *call)
{
    const Kmw__PinSet *in = call->in->pin_set;

    KM_STEP(km_pin_verify(call, in->user_type, &in->old_pin, in->generation));
    return km_pin_change(call, in->user_type, &in->new_pin);
}

/* A login that changes its own PIN gets a ticket for the new one. The change's hash covers the
 * old ticket, so the first attempt has verified it, and the next generation is the one that this
 * change set. Private session keys become invalid with the old PIN. */
static enum km_flow reply_pin_set(struct km_call *call, const Kml__Result *result)
{
    const Kmw__PinSet *in = call->in->pin_set;
    struct km_ticket next = call->resolved.ticket;
    KM_CLEANUP(wipe_proof) struct km_pin_proof proof = {0};
    bool is_ahead;

    (void)result;
    if (next.user_type != in->user_type ||
        !km_store_token(call->service->store, call->resolved.token.id, &call->resolved.token))
        return km_call_done(call);

    enum km_err err = prove_pin(call, in->user_type, &in->new_pin, &proof);
    if (err)
        return km_call_err(call, err, "issuing the ticket");

    next.generation++;
    if (!proof.is_right ||
        !km_ticket_is_valid(&next, &call->resolved.token, call->identity->uri, &is_ahead, NULL))
        return km_call_done(call);

    return reply_ticket(call, next.user_type, &proof, next.issued_ms);
}

KM_DEFINE_OP(km_op_pin_set, km_effects_of_operation, .parse = parse_pin_set,
             .execute = execute_pin_set, .reply = reply_pin_set);
