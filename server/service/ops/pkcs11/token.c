/* SPDX-License-Identifier: Apache-2.0
 *
 * Lists, creates, reinitializes and configures tokens, and registers the client sessions under
 * which changes are numbered. Runs on a thread that may block.
 */
#include "server/service/ops/pkcs11/token.h"

#include "common/policy/spelling.h"
#include "common/util/hex.h"
#include "common/util/sanitize.h"
#include "common/wire/message.h"
#include "server/backend/router.h"
#include "server/policy/algorithm.h"
#include "server/service/objects/omission.h"
#include "server/service/ops/operations.h"
#include "server/service/ops/pkcs11/login.h"
#include "server/store/log.pb-c.h"

#include <openssl/rand.h>
#include <string.h>

#define LABEL_MAX 32
#define SERIAL_BYTES 8 /* the start of the token's id */

static uint64_t pin_flags(uint32_t failed, uint64_t low, uint64_t final, uint64_t locked)
{
    if (failed >= KM_PIN_TRIES)
        return locked;
    if (failed + 1 == KM_PIN_TRIES)
        return low | final;
    return failed > 0 ? low : 0;
}

static uint64_t flags_of(struct km_call *call, const struct km_token *token)
{
    uint8_t last[KM_ATTEMPT_LEN];
    struct km_store *store = call->service->store;
    uint64_t flags =
        CKF_RNG | CKF_TOKEN_INITIALIZED | (token->has_user_pin ? CKF_USER_PIN_INITIALIZED : 0);

    flags |= pin_flags(km_store_pin_failed(store, token->id, CKU_SO, call->identity->uri, last),
                       CKF_SO_PIN_COUNT_LOW, CKF_SO_PIN_FINAL_TRY, CKF_SO_PIN_LOCKED);

    /* With these flags, applications either do not log in or do so without asking for a PIN. */
    if (km_resolve_is_pin_waived(call, token))
        return flags | CKF_PROTECTED_AUTHENTICATION_PATH;

    flags |= pin_flags(km_store_pin_failed(store, token->id, CKU_USER, call->identity->uri, last),
                       CKF_USER_PIN_COUNT_LOW, CKF_USER_PIN_FINAL_TRY, CKF_USER_PIN_LOCKED);
    return flags | CKF_LOGIN_REQUIRED;
}

/* `token` must live as long as the call. */
static void put_info(struct km_call *call, const struct km_token *token, Kmw__TokenInfo *info)
{
    kmw__token_info__init(info);
    info->id = km_bytes(token->id, KM_ID_LEN);
    info->slot = token->slot;
    info->label = (char *)token->label;
    info->serial = (char *)token->serial;
    info->model = (char *)call->service->conf.model;
    info->flags = flags_of(call, token);
    info->pin_len_min = KM_PIN_LEN_MIN;
    info->pin_len_max = KM_PIN_LEN_MAX;
    info->instance = token->instance;
    info->version = token->version;
    info->objects = token->objects;
    info->is_strict = token->is_strict;
    info->user_pin = token->user_generation;
    info->so_pin = token->so_generation;
    info->undo_ms = km_call_undo_ms(call, NULL /* object */);
    info->in_hsm = !strcmp(km_call_backend_for(call, token->label), "hsm");
}

struct failure_list {
    struct km_call *call;
    Kmw__TokenInfo *info;
    size_t capacity;
    bool has_failed;
};

static void count_failures(void *arg, const char *identity, uint64_t user_type, uint32_t failed)
{
    (void)identity, (void)user_type, (void)failed;
    ((struct failure_list *)arg)->capacity++;
}

static void add_failures(void *arg, const char *identity, uint64_t user_type, uint32_t failed)
{
    struct failure_list *list = arg;

    if (list->info->n_pin_failures == list->capacity) /* there are more than were counted */
        return;

    Kmw__PinFailures *failures = km_call_alloc(list->call, 1, sizeof(*failures));
    char *who = km_call_who_of(list->call, identity);
    if (!failures || !who) {
        list->has_failed = true;
        return;
    }

    kmw__pin_failures__init(failures);
    failures->identity = who;
    failures->user_type = user_type;
    failures->failed = failed;
    failures->is_locked = failed >= KM_PIN_TRIES;
    list->info->pin_failures[list->info->n_pin_failures++] = failures;
}

/* Adds what only administrators may know, because it names other identities. */
static enum km_flow put_identities(struct km_call *call, const struct km_token *token,
                                   Kmw__TokenInfo *info)
{
    struct failure_list list = {.call = call, .info = info};

    if (!km_call_may_in_token(call, KM_OPERATION_KEY_INSPECT, token))
        return KM_FLOW_CONTINUE;

    km_store_each_pin_failures(call->service->store, token->id, count_failures, &list);
    info->owner = km_call_who_of(call, token->owner);
    info->is_from_officer = token->officer[0] != '\0';
    info->pin_failures = km_call_alloc(call, list.capacity + 1, sizeof(*info->pin_failures));
    if (info->pin_failures)
        km_store_each_pin_failures(call->service->store, token->id, add_failures, &list);

    KM_CHECK_MEMORY(call, info->owner && info->pin_failures && !list.has_failed);
    return KM_FLOW_CONTINUE;
}

/* Reads all tokens into memory that the call owns. */
static enum km_flow read_tokens(struct km_call *call, struct km_token **ret, size_t *ret_n)
{
    enum km_err err = km_store_tokens(call->service->store, ret, ret_n);
    if (err)
        return km_call_err(call, err, "reading the tokens");

    KM_CHECK_MEMORY(call, km_call_own(call, *ret, *ret_n * sizeof(**ret)));
    return KM_FLOW_CONTINUE;
}

/* Lists the mechanisms of the back end, or only those of the HSM. False: out of memory. */
static bool put_mechanisms(struct km_call *call, bool of_hsm, Kmw__TokenListReply *out)
{
    struct km_backend *backend = call->service->backend;
    size_t n = 0;
    const struct km_mech *mechs = km_mechs(&n);
    uint64_t now_ms = km_call_time_ms(call);
    CK_MECHANISM_INFO info;

    out->mechanisms = km_call_alloc_messages(call, &kmw__mechanism_info__descriptor, n);
    if (!out->mechanisms)
        return false;

    for (size_t i = 0; i < n; i++) {
        if (of_hsm && !km_router_hsm_mechanism_info(backend, &mechs[i], &info))
            continue;
        if (!of_hsm && !backend->ops->mechanism_info(backend, &mechs[i], &info))
            continue;

        km_algorithm_limit_mechanism(call->policy, &mechs[i], now_ms, &info);

        Kmw__MechanismInfo *next = out->mechanisms[out->n_mechanisms++];
        next->type = mechs[i].type;
        next->flags = info.flags;
        next->min = info.ulMinKeySize;
        next->max = info.ulMaxKeySize;
    }

    return true;
}

static bool may_create_token(const struct km_call *call)
{
    return km_call_may(call, KM_OPERATION_TOKEN_CREATE, NULL) &&
           km_policy_may_create_token(call->policy, call->identity, km_call_time_ms(call));
}

static enum km_flow execute_list(struct km_call *call)
{
    const char *wanted = call->in->token_list->wanted_label;
    struct km_omission omission = {0};
    struct km_token *tokens = NULL;
    size_t n = 0;
    Kmw__TokenListReply out = KMW__TOKEN_LIST_REPLY__INIT;

    KM_STEP(read_tokens(call, &tokens, &n));
    out.tokens = km_call_alloc_messages(call, &kmw__token_info__descriptor, n);
    KM_CHECK_MEMORY(call, out.tokens);

    for (size_t i = 0; i < n; i++) {
        struct km_policy_request request = {.operation = KM_OPERATION_TOKEN_SEE,
                                            .token = &tokens[i]};
        bool is_named = wanted[0] != '\0' && strcmp(wanted, tokens[i].label) == 0;

        if (!km_omission_check(call, &omission, &request, is_named))
            continue;

        Kmw__TokenInfo *info = out.tokens[out.n_tokens++];
        put_info(call, &tokens[i], info);
        KM_STEP(put_identities(call, &tokens[i], info));
    }

    if (out.n_tokens == 0)
        KM_STEP(km_call_require_current(call));
    if (may_create_token(call))
        out.free_slot = km_store_free_slot(call->service->store);

    /* A new application that is offered a free slot has not been refused. */
    bool is_empty = out.n_tokens == 0 && out.free_slot == 0;
    KM_STEP(
        km_omission_report(call, &omission, is_empty || omission.interest == KM_INTEREST_NAMED));

    bool hsm_mechanisms = call->in->token_list->hsm_mechanisms;
    if (hsm_mechanisms && !km_router_hsm(call->service->backend))
        return km_call_backend(call, KM_BE_RETRY_OTHER, NULL);
    KM_CHECK_MEMORY(call, put_mechanisms(call, hsm_mechanisms, &out));

    /* The HSM has not been available since this server started. */
    if (out.n_mechanisms == 0)
        return km_call_backend(call, KM_BE_RETRY_OTHER, NULL);

    return km_call_reply(call, &out.base);
}

KM_DEFINE_OP(km_op_token_list, km_effects_of_operation, .execute = execute_list);

static enum km_flow execute_register(struct km_call *call)
{
    Kml__ClientRegister body = KML__CLIENT_REGISTER__INIT;
    const Kml__Result *result = NULL;
    Kmw__ClientRegisterReply out = KMW__CLIENT_REGISTER_REPLY__INIT;

    body.identity = (char *)call->identity->uri;
    KM_STEP(km_change_propose(call, &body.base, &result));
    if (result->rv != CKR_OK)
        return km_call_result(call, result->rv, result);

    call->outcome.is_committed = true;
    km_call_audit_number(call, "session", result->session);

    out.session = result->session;
    out.window = KM_CLIENT_WINDOW;
    out.ttl_ms = KM_CLIENT_TTL_MS;
    return km_call_reply(call, &out.base);
}

KM_DEFINE_OP(km_op_client_register, km_effects_of_operation, .execute = execute_register);

/* --- initializing a token --- */

/* Refuses a new label that would escape the entries of the policy that were meant for it. */
static enum km_flow check_spelling(struct km_call *call)
{
    const char *label = call->parsed.label;
    struct km_near_match match;

    if (km_store_feature_level(call->service->store) < 2 ||
        (call->resolved.has_token && km_token_label_equal(call->resolved.token.label, label)))
        return KM_FLOW_CONTINUE;

    enum km_err err =
        km_policy_match_tokens(call->policy, &(struct km_patterns){&label, 1}, &match);
    KM_CHECK_MEMORY(call, err != KM_ERR_NOMEM);
    if (!err)
        return KM_FLOW_CONTINUE;

    struct km_error error = {0};

    km_error_set(&error,
                 "the label \"%s\" nearly matches \"%s\" in line %u of the policy, which would not "
                 "apply to it" KM_REMEDY "use that spelling, or a label that differs more",
                 match.label, match.pattern, match.position.line);
    return km_call_error(call, CKR_ARGUMENTS_BAD, &error);
}

/* `pin_id` names the token's instance and the SO PIN's generation after the change. */
static enum km_flow commit_init(struct km_call *call, Kml__TokenInit *body,
                                const struct km_pin_binding *pin_id,
                                const ProtobufCBinaryData *so_pin)
{
    Kml__Pin so = KML__PIN__INIT;
    uint8_t verifier[KM_PIN_VERIFIER_LEN];

    KM_STEP(check_spelling(call));

    enum km_err err = km_pin_verifier(call->service->backend, call->sync.mac_generation, pin_id,
                                      so_pin->data, so_pin->len, verifier);
    if (err)
        return km_call_err(call, err, "initializing the token");

    so.verifier = km_bytes(verifier, sizeof(verifier));
    so.generation = pin_id->generation;
    body->so = &so;
    body->label = (char *)call->parsed.label;
    return km_change_commit(call, &body->base);
}

enum km_flow km_token_create(struct km_call *call, uint64_t slot, const char *owner,
                             const ProtobufCBinaryData *so_pin, const ProtobufCBinaryData *user_pin)
{
    Kml__TokenInit body = KML__TOKEN_INIT__INIT;
    uint8_t id[KM_ID_LEN];
    uint8_t user_verifier[KM_PIN_VERIFIER_LEN];
    char serial[KM_HEX_SIZE(SERIAL_BYTES)];
    struct km_pin_binding pin_id = {.token = id, .instance = 1, .generation = 1};

    if (RAND_bytes(id, sizeof(id)) != 1)
        return km_call_err(call, KM_ERR_CRYPTO, "initializing the token");

    if (user_pin) {
        pin_id.user_type = CKU_USER;
        enum km_err err = km_pin_verifier(call->service->backend, call->sync.mac_generation,
                                          &pin_id, user_pin->data, user_pin->len, user_verifier);
        if (err)
            return km_call_err(call, err, "initializing the token");

        body.user_verifier = km_bytes(user_verifier, sizeof(user_verifier));
    }

    km_hex_encode(id, SERIAL_BYTES, serial, sizeof(serial));
    body.id = km_bytes(id, sizeof(id));
    body.slot = slot;
    body.serial = serial;
    body.owner = (char *)owner;
    pin_id.user_type = CKU_SO;
    return commit_init(call, &body, &pin_id, so_pin);
}

/* Reinitializing a token requires its SO PIN. */
static enum km_flow init_again(struct km_call *call)
{
    const ProtobufCBinaryData *so_pin = &call->in->token_init->so_pin;
    struct km_token *token = &call->resolved.token;
    Kml__TokenInit body = KML__TOKEN_INIT__INIT;

    body.expect_version = token->version; /* km_pin_verify reads the token again */
    KM_STEP(km_pin_verify(call, CKU_SO, so_pin, 0 /* any generation */));
    km_call_audit_number(call, "destroyed_objects", token->objects);

    body.id = km_bytes(token->id, KM_ID_LEN);
    body.serial = token->serial;
    body.owner = token->owner;
    body.expect_instance = token->instance;
    body.slot = token->slot;
    body.undo_ms = km_call_undo_ms(call, NULL /* object */);
    KM_STEP(km_token_find_erased_ids(call, &body.erased_ids));

    const struct km_pin_binding pin_id = {token->id, token->instance + 1, CKU_SO,
                                          token->so_generation + 1};
    return commit_init(call, &body, &pin_id, so_pin);
}

enum km_flow km_token_parse_label(struct km_call *call, char *label)
{
    /* PKCS#11 pads labels with spaces, so the rules must not tell "pay " from "pay". */
    for (size_t len = strlen(label); len > 0 && label[len - 1] == ' '; len--)
        label[len - 1] = '\0';

    call->parsed.label = label;
    km_call_audit_text(call, "label", label);

    if (strlen(label) > LABEL_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a token's label has at most 32 bytes");
    if (!km_is_printable(label))
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "a token's label must be UTF-8 without control characters");

    return KM_FLOW_CONTINUE;
}

static enum km_flow parse_init(struct km_call *call)
{
    const Kmw__TokenInit *in = call->in->token_init;

    km_call_audit_number(call, "slot", in->slot);
    KM_STEP(km_token_parse_label(call, in->label));
    return km_pin_check_len(call, &in->so_pin);
}

/* C_InitToken names a slot: that of an existing token, or the free one. */
static enum km_flow prepare_init(struct km_call *call)
{
    uint64_t slot = call->in->token_init->slot;
    struct km_omission omission = {0};
    struct km_token *tokens = NULL;
    size_t n = 0;

    KM_STEP(km_call_sync(call));
    KM_STEP(read_tokens(call, &tokens, &n));

    for (size_t i = 0; i < n; i++) {
        struct km_policy_request request = {.operation = KM_OPERATION_TOKEN_SEE,
                                            .token = &tokens[i]};

        if (tokens[i].slot == slot &&
            km_omission_check(call, &omission, &request, true /* is_named */)) {
            call->resolved.token = tokens[i];
            call->resolved.has_token = true;
            return KM_FLOW_CONTINUE;
        }
    }

    KM_STEP(km_omission_report(call, &omission, true /* is_empty */));
    if (slot != km_store_free_slot(call->service->store))
        return km_call_rv(call, CKR_SLOT_ID_INVALID, "no such slot for this identity");

    call->parsed.operation = KM_OPERATION_TOKEN_CREATE;
    return KM_FLOW_CONTINUE;
}

static void effects_of_init(struct km_call *call, struct km_effects *effects)
{
    km_token_effects_of_erasure(call, effects);
    if (call->resolved.has_token &&
        !km_token_label_equal(call->resolved.token.label, call->parsed.label))
        km_effects_add(effects, (struct km_effect){.action = KM_ACTION_CREATE_TOKEN});
}

static enum km_flow execute_init(struct km_call *call)
{
    const Kmw__TokenInit *in = call->in->token_init;

    if (call->parsed.operation != KM_OPERATION_TOKEN_CREATE)
        return init_again(call);

    return km_token_create(call, in->slot, call->identity->uri, &in->so_pin, NULL /* user_pin */);
}

enum km_flow km_token_reply(struct km_call *call, const Kml__Result *result)
{
    Kmw__TokenInitReply out = KMW__TOKEN_INIT_REPLY__INIT;
    Kmw__TokenInfo *info = km_call_alloc(call, 1, sizeof(*info));

    KM_CHECK_MEMORY(call, info);

    if (result->n_ids != 1 || result->ids[0].len != KM_ID_LEN)
        return km_call_err(call, KM_ERR_CORRUPT, "reading the new token");

    call->resolved.has_token =
        km_store_token(call->service->store, result->ids[0].data, &call->resolved.token);
    if (!call->resolved.has_token)
        return km_call_rv(call, CKR_TOKEN_NOT_PRESENT,
                          "the change was made, but the token has been deleted since");
    if (call->outcome.is_replay &&
        !km_call_may_in_token(call, KM_OPERATION_TOKEN_SEE, &call->resolved.token))
        return km_call_rv(
            call, CKR_TOKEN_NOT_PRESENT,
            "the change was made, but this identity no longer has access to the token");

    put_info(call, &call->resolved.token, info);
    out.token = info;
    return km_call_reply(call, &out.base);
}

KM_DEFINE_OP(km_op_token_init, effects_of_init, .parse = parse_init, .prepare = prepare_init,
             .describe = km_token_describe_erasure, .execute = execute_init,
             .reply = km_token_reply);

/* --- consistency settings --- */

static enum km_flow parse_set(struct km_call *call)
{
    km_call_audit_number(call, "strict", call->in->token_set->is_strict);
    return KM_FLOW_CONTINUE;
}

static enum km_flow execute_set(struct km_call *call)
{
    const Kmw__TokenSet *in = call->in->token_set;
    Kml__TokenSet body = KML__TOKEN_SET__INIT;

    body.token = km_bytes(call->resolved.token.id, KM_ID_LEN);
    body.expect_instance = call->resolved.token.instance;
    body.is_strict = in->is_strict;
    return km_change_commit(call, &body.base);
}

KM_DEFINE_OP(km_op_token_set, km_effects_of_operation, .parse = parse_set, .execute = execute_set,
             .reply = km_token_reply);
