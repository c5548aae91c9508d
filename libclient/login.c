/* SPDX-License-Identifier: Apache-2.0
 *
 * Requests within one token. One thread at a time finds the token and logs in; requests then run
 * concurrently, each with its own copy of the ticket.
 */
#include "libclient/login.h"

#include "common/pkcs11/cryptoki.h"
#include "common/pkcs11/secret_object.h"
#include "common/pkcs11/waiver.h"
#include "common/util/file.h"
#include "common/util/secret.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/wire/tls.h"
#include "libclient/key_template.h"

#include <assert.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#define TICKET_MAX 1024
#define ENVELOPE_MAX 256 /* bytes that km_client_pack adds to a request */

/* What a request needs to work in the token. */
struct access {
    uint64_t attempt; /* the value of login->n_attempts that produced it; 0: there is none */
    uint8_t token[TOKEN_ID_LEN];
    uint8_t ticket[TICKET_MAX];
    size_t ticket_len;
};

/* A request that is sent inside the login, if there has to be one. */
struct next_request {
    Kmw__Request *request; /* NULL: none */
    Kmw__Reply *reply;     /* NULL: it has not been answered */
};

struct login {
    struct km_client *client;
    struct login_hooks hooks;
    char cluster[KM_NAME_MAX + 1];
    const char *label;
    const char *pin_file; /* NULL: the PIN came from the terminal, or there is none */
    bool is_client;
    bool has_pin;
    bool trusts_all_keys;
    _Atomic uint64_t n_attempts; /* completed attempts to log in */

    pthread_mutex_t lock; /* protects the rest */
    struct access access;
    struct km_secret pin;
    uint64_t pin_stamp; /* km_file_stamp of the PIN file */
    bool is_pin_refused;
    enum km_err err; /* the outcome of the last attempt */
    struct km_error error;
};

static _Thread_local Kmw__KmipClient *kmip_client;
static _Thread_local bool may_have_changed; /* see login_may_have_changed */

void login_act_for(Kmw__KmipClient *client)
{
    kmip_client = client;
}

/* A pipe can be read only once. */
static bool has_new_pin_file(const struct login *login)
{
    struct stat st;

    return login->pin_file && stat(login->pin_file, &st) == 0 && S_ISREG(st.st_mode) &&
           km_file_stamp(login->pin_file) != login->pin_stamp;
}

static enum km_err read_pin(struct login *login, struct km_error *error)
{
    struct km_secret pin = KM_SECRET_EMPTY;
    uint64_t stamp = login->pin_file ? km_file_stamp(login->pin_file) : 0;

    KM_TRY(login->hooks.read_pin(login->label, login->pin_file, &pin, error));

    login->is_pin_refused &= km_secret_equal(&pin, &login->pin);
    login->pin_stamp = stamp;
    km_secret_free(&login->pin);
    login->pin = km_secret_take(&pin);
    return KM_OK;
}

enum km_err login_new(struct km_client *client, const char *token, const char *pin_file,
                      const struct login_hooks *hooks, struct login **ret, struct km_error *error)
{
    struct km_tls *tls = km_client_tls(client);
    struct login *login = tls ? calloc(1, sizeof(*login)) : NULL;

    if (login)
        strcpy(login->cluster, km_tls_self(tls)->cluster);
    km_tls_unref(tls);
    if (!login) {
        km_client_free(client);
        return km_fail(error, KM_ERR_NOMEM, "out of memory");
    }

    pthread_mutex_init(&login->lock, NULL);
    login->client = client;
    login->hooks = *hooks;
    login->label = token;
    login->pin_file = pin_file;
    login->is_client = cluster_has_role(client, KM_ROLE_CLIENT);

    /* Nobody would answer a workload's prompt, and the policy may waive its PIN. */
    login->has_pin = login->is_client && (pin_file || !cluster_is_workload(client));

    enum km_err err = login->has_pin ? read_pin(login, error) : KM_OK;
    if (err) {
        login_close(login);
        return err;
    }

    *ret = login;
    return KM_OK;
}

void login_close(struct login *login)
{
    if (!login)
        return;

    km_client_free(login->client);
    km_secret_free(&login->pin);
    pthread_mutex_destroy(&login->lock);
    km_wipe(login, sizeof(*login));
    free(login);
}

const char *login_get_token(const struct login *login)
{
    return login->label;
}

const char *login_get_cluster(const struct login *login)
{
    return login->cluster;
}

bool login_is_client(const struct login *login)
{
    return login->is_client;
}

void login_trust_all_keys(struct login *login)
{
    login->trusts_all_keys = true;
}

/* --- logging in; the caller holds the lock --- */

/* Sends `body` with the PIN. Only a login by label has `ret_next`, and access->ticket_len stays 0
 * if that finds no token. */
static enum km_err send_pin(struct login *login, Kmw__Login body, struct access *access,
                            Kmw__Reply **ret_next, struct km_error *error)
{
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    const bool is_by_label = ret_next != NULL;

    body.user_type = CKU_USER;
    body.pin = km_bytes(login->pin.data, login->pin.len);
    if (!is_by_label)
        request.token = km_bytes(access->token, sizeof(access->token));

    enum km_err err = cluster_try_call(login->client, &request, &reply, error);
    if (err != KM_OK) {
        login->is_pin_refused = error->rv == CKR_PIN_INCORRECT;
        if (!is_by_label || cluster_is_refusal(err))
            km_error_amend(error, "cannot log in to token '%s': %s", login->label, error->cause);
        return err;
    }

    const ProtobufCBinaryData ticket = reply->login->ticket;
    if (is_by_label && reply->login->token.len != TOKEN_ID_LEN)
        return KM_OK;
    if (ticket.len == 0 || ticket.len > sizeof(access->ticket))
        return km_fail(error, KM_ERR_PROTO, CLUSTER_MALFORMED_REPLY);

    if (is_by_label) {
        memcpy(access->token, reply->login->token.data, TOKEN_ID_LEN);
        *ret_next = km_client_unpack(&reply->login->next_reply);
    }

    access->ticket_len = ticket.len;
    memcpy(access->ticket, ticket.data, ticket.len);
    km_wipe(ticket.data, ticket.len);
    return KM_OK;
}

/* Finds the token, logs in and runs `next` in one round trip. If access->ticket_len is 0 after
 * success, the server is too old for that, or the label is not that of one token. */
static enum km_err log_in_by_label(struct login *login, struct next_request *next,
                                   struct access *access, struct km_error *error)
{
    Kmw__Login body = KMW__LOGIN__INIT;

    body.token_label = (char *)login->label;
    if (next->request && km_client_pack(login->client, next->request, &body.next_request) != KM_OK)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    enum km_err err = send_pin(login, body, access, &next->reply, error);
    free(body.next_request.data);
    if (error->rv != CKR_FUNCTION_NOT_SUPPORTED)
        return err;

    *error = (struct km_error){0};
    return KM_OK;
}

static enum km_err get_ticket(struct login *login, const Kmw__TokenInfo *token,
                              struct access *access, struct km_error *error)
{
    if (km_is_pin_waived(token)) {
        access->ticket_len = KM_WAIVER_TICKET_LEN;
        memcpy(access->ticket, KM_WAIVER_TICKET, KM_WAIVER_TICKET_LEN);
        return KM_OK;
    }

    if (!login->has_pin)
        return km_fail(error, KM_ERR_NO_ACCESS,
                       "the policy does not waive the PIN of token '%s' for this workload" KM_REMEDY
                       "ask an officer to add the token to its without_pin, or use --pin-file",
                       login->label);

    return send_pin(login, (Kmw__Login)KMW__LOGIN__INIT, access, NULL /* ret_next */, error);
}

static enum km_err log_in(struct login *login, struct next_request *next, struct access *ret,
                          struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *list = NULL;
    Kmw__TokenInfo *token = NULL;

    if (login->is_client && has_new_pin_file(login) && read_pin(login, error) != KM_OK)
        login->hooks.on_unreadable_pin(error);

    /* Repeating a wrong PIN would fill the audit log. */
    if (login->is_pin_refused)
        return km_fail(error, KM_ERR_WRONG_PIN,
                       "token '%s' has refused the PIN" KM_REMEDY "correct the PIN file",
                       login->label);

    /* Only the list of tokens tells whether a workload needs its PIN. */
    if (login->has_pin && login->label[0] != '\0' && !cluster_is_workload(login->client))
        KM_TRY(log_in_by_label(login, next, ret, error));
    if (ret->ticket_len > 0)
        return KM_OK;

    KM_TRY(call_find_token(login->client, login->label, &list, &token, error));

    memcpy(ret->token, token->id.data, sizeof(ret->token));
    return login->is_client ? get_ticket(login, token, ret, error) : KM_OK;
}

/* Replaces `access`, which is zeroed or no longer valid. Threads that waited for an attempt share
 * its failure, so that an outage costs each of them one timeout. */
static enum km_err renew_access(struct login *login, struct next_request *next,
                                struct access *access, struct km_error *error)
{
    uint64_t n_before = login->n_attempts;

    pthread_mutex_lock(&login->lock);
    if (login->access.attempt == access->attempt)
        login->access = (struct access){0};

    bool has_just_failed = login->n_attempts != n_before && login->err != KM_OK;
    if (login->access.attempt == 0 && !has_just_failed) {
        login->error = (struct km_error){0};
        login->err = log_in(login, next, &login->access, &login->error);
        login->n_attempts++;
        login->access.attempt = login->err == KM_OK ? login->n_attempts : 0;
    }

    enum km_err err = login->err;
    *access = login->access;
    if (err != KM_OK) {
        km_error_copy(error, &login->error);
        error->request = login->error.request;
    }

    pthread_mutex_unlock(&login->lock);
    return err;
}

/* --- requests --- */

static bool has_lost_access(CK_RV rv)
{
    return rv == CKR_USER_NOT_LOGGED_IN || rv == CKR_TOKEN_NOT_PRESENT;
}

static bool is_not_enrolled(const char *rule)
{
    return strcmp(rule, KM_RULE_NOT_ENROLLED) == 0;
}

/* The request then borrows from `access`. */
static void address_request(const struct login *login, struct access *access, Kmw__Request *request)
{
    request->token = km_bytes(access->token, sizeof(access->token));
    request->ticket = km_bytes(access->ticket, access->ticket_len);
    request->kmip_client = kmip_client;

    /* A client without the PIN can plant a key under any label, and name it in a ciphertext. */
    if (request->op_case == KMW__REQUEST__OP_USE ||
        request->op_case == KMW__REQUEST__OP_OBJECT_FIND)
        request->needs_private_keys = !login->trusts_all_keys;
}

static enum km_err send_request(struct login *login, struct access *access, Kmw__Request *request,
                                Kmw__Reply **ret, struct km_error *error)
{
    address_request(login, access, request);
    error->rv = CKR_OK;

    enum km_err err = cluster_try_call(login->client, request, ret, error);
    bool has_no_effect = cluster_is_refusal(err) || (err == KM_ERR_NET && error->request.id == 0);

    if (request->change && !has_no_effect)
        may_have_changed = true;
    return err;
}

bool login_may_have_changed(void)
{
    bool result = may_have_changed;

    may_have_changed = false;
    return result;
}

unsigned login_longest_call_ms(const struct login *login)
{
    return km_client_longest_call_ms(login->client);
}

/* A KMIP client has sessions of its own, so that they count against its limits. */
static enum km_err register_session(struct login *login, struct access *access, Kmw__Change *ret,
                                    struct km_error *error)
{
    Kmw__ClientRegister body = KMW__CLIENT_REGISTER__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    if (!kmip_client) {
        enum km_err err = cluster_try_register(login->client, ret, error);

        error->rv = CKR_OK; /* it is not the result of the change */
        return err;
    }

    KM_TRY(send_request(login, access, &request, &reply, error));

    *ret = cluster_first_change(reply);
    return KM_OK;
}

/* Returns what a login can run for `request`: itself, the `registration` that it needs, or NULL. */
static Kmw__Request *choose_next_request(Kmw__Request *request, bool is_change,
                                         Kmw__Request *registration)
{
    bool is_lookup = request->op_case == KMW__REQUEST__OP_KEY_LIST ||
                     request->op_case == KMW__REQUEST__OP_KEY_SHOW ||
                     request->op_case == KMW__REQUEST__OP_OBJECT_FIND;

    if (kmip_client || call_hooks.is_dry_run_due)
        return NULL;
    if (is_change)
        return request->change ? NULL : registration;
    return is_lookup ? request : NULL;
}

/* `change` is NULL unless the request is one. It is registered if the request has no number yet. */
static enum km_err log_in_and_send(struct login *login, Kmw__Request *request, Kmw__Change *change,
                                   Kmw__Reply **ret, struct km_error *error)
{
    Kmw__ClientRegister body = KMW__CLIENT_REGISTER__INIT;
    Kmw__Request registration = km_request_of(&body.base);
    struct next_request next = {choose_next_request(request, change, &registration), NULL};
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *registered = NULL;
    struct access access = {0};

    address_request(login, &access, request);
    error->rv = CKR_OK;

    enum km_err err = renew_access(login, &next, &access, error);
    if (err != KM_OK)
        error->rv = CKR_OK; /* it is not the result of `request` */

    if (err == KM_OK && change && next.reply) {
        err = cluster_accept_reply(&registration, KM_TAKE(next.reply), &registered, error);
        error->rv = CKR_OK; /* likewise */
    }

    if (err == KM_OK && change && !request->change) {
        if (registered)
            *change = cluster_first_change(registered);
        else
            err = register_session(login, &access, change, error);
        if (err == KM_OK)
            request->change = change;
    }

    if (err == KM_OK && next.reply)
        err = cluster_accept_reply(request, KM_TAKE(next.reply), ret, error);
    else if (err == KM_OK)
        err = send_request(login, &access, request, ret, error);

    /* A change keeps its number, because it may have been made before the login ended. */
    if (has_lost_access(error->rv) && (!change || request->change)) {
        /* After a restore, or in a new token with this label, a version means something else. */
        if (request->op_case == KMW__REQUEST__OP_USE && request->use->token_version != 0)
            request->use->token_version = UINT64_MAX;

        err = renew_access(login, &(struct next_request){}, &access, error);
        if (err == KM_OK)
            err = send_request(login, &access, request, ret, error);
    }

    request->token = request->ticket = (ProtobufCBinaryData){0};
    km_wipe(&access, sizeof(access));
    return err;
}

/* The refusal of a login says nothing about the request or its object. */
static enum km_err as_failure_to_log_in(enum km_err err)
{
    if (err == KM_ERR_DENIED || err == KM_ERR_ALGORITHM)
        return KM_ERR_NO_ACCESS;
    if (err == KM_ERR_PROHIBITED || err == KM_ERR_ARG)
        return KM_ERR_REFUSED;
    return err == KM_ERR_NOT_FOUND ? KM_ERR_NO_TOKEN : err;
}

/* Whatever the cluster has against a new certificate, the request stays forbidden. */
static enum km_err as_failure_to_renew(enum km_err err)
{
    if (err == KM_ERR_NO_ACCESS || err == KM_ERR_ALGORITHM)
        return KM_ERR_DENIED;
    return err == KM_ERR_REFUSED || err == KM_ERR_ARG ? KM_ERR_PROHIBITED : err;
}

enum km_err login_try_call(struct login *login, Kmw__Request *request, bool is_change,
                           Kmw__Reply **ret, struct km_error *error)
{
    Kmw__Change number;
    Kmw__Change *change = is_change ? &number : NULL;

    enum km_err err = log_in_and_send(login, request, change, ret, error);

    /* This refusal is definite only if the cluster also refuses a new certificate. */
    if (err && login->hooks.renew && is_not_enrolled(error->request.rule)) {
        err = as_failure_to_renew(login->hooks.renew());
        if (err == KM_OK) {
            km_client_reload_certificates(login->client, false /* may_change_identity */);
            err = log_in_and_send(login, request, change, ret, error);
        } else if (!cluster_is_refusal(err)) {
            error->rv = CKR_DEVICE_ERROR;
        }
    }

    if (err && (error->rv == CKR_OK || has_lost_access(error->rv))) {
        error->rv = cluster_is_refusal(err) ? CKR_USER_NOT_LOGGED_IN : CKR_DEVICE_ERROR;
        err = as_failure_to_log_in(err);
    }

    request->change = NULL;
    return err;
}

/* Returns false if the request does not fit into a batch. */
static bool pack_member(struct login *login, struct access *access, Kmw__Request *request,
                        ProtobufCBinaryData *ret)
{
    address_request(login, access, request);

    bool is_packed =
        request->timeout_ms == 0 &&
        kmw__request__get_packed_size(request) < KM_BATCH_ENTRY_LEN_MAX - ENVELOPE_MAX &&
        km_client_pack(login->client, request, ret) == KM_OK;

    request->token = request->ticket = (ProtobufCBinaryData){0};
    return is_packed;
}

/* Returns NULL for a member that must be sent again, as after a new login or certificate. */
static Kmw__Reply *unpack_member(const ProtobufCBinaryData *message)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = km_client_unpack(message);

    if (!reply || has_lost_access(reply->rv) || is_not_enrolled(reply->rule))
        return NULL;
    return KM_TAKE(reply);
}

void login_send_batch(struct login *login, Kmw__Request *const *requests, size_t n,
                      Kmw__Reply **ret)
{
    ProtobufCBinaryData messages[KM_LONG_BATCH_MAX] = {};
    size_t positions[KM_LONG_BATCH_MAX];
    Kmw__Batch batch = KMW__BATCH__INIT;
    Kmw__Request request = km_request_of(&batch.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    struct km_error ignored = {0};
    struct access access = {0};

    assert(n <= KM_LONG_BATCH_MAX);
    if (renew_access(login, &(struct next_request){}, &access, &ignored) != KM_OK)
        return;

    batch.is_for_one_caller = true;
    batch.messages = messages;
    for (size_t i = 0; i < n; i++) {
        request.needs_hsm |= requests[i]->needs_hsm;
        if (pack_member(login, &access, requests[i], &messages[batch.n_messages]))
            positions[batch.n_messages++] = i;
    }

    const size_t n_packed = batch.n_messages;
    if (n_packed > 0 && cluster_try_call(login->client, &request, &reply, NULL) == KM_OK) {
        for (size_t i = 0; i < reply->batch->n_messages; i++) {
            if (i < n_packed)
                ret[positions[i]] = unpack_member(&reply->batch->messages[i]);
            km_wipe(reply->batch->messages[i].data, reply->batch->messages[i].len);
        }
    }

    for (size_t i = 0; i < n_packed; i++) {
        km_wipe(messages[i].data, messages[i].len);
        free(messages[i].data);
    }

    km_wipe(&access, sizeof(access));
}

uint64_t login_get_generation(const struct login *login)
{
    return login->n_attempts;
}

enum km_err login_try_read_at(struct login *login, struct km_client *client, Kmw__Request *request,
                              Kmw__Reply **ret, struct km_error *error)
{
    struct access access = {0};
    enum km_err err = renew_access(login, &(struct next_request){}, &access, error);

    request->token = km_bytes(access.token, sizeof(access.token));
    request->ticket = km_bytes(access.ticket, access.ticket_len);
    if (err == KM_OK)
        err = cluster_try_call(client, request, ret, error);

    request->token = request->ticket = (ProtobufCBinaryData){0};
    km_wipe(&access, sizeof(access));
    return err;
}

bool login_is_unavailable(const struct km_error *error)
{
    return error->rv == CKR_DEVICE_ERROR || error->rv == CKR_USER_NOT_LOGGED_IN;
}

/* Adds `class` to `template`. Errors call the object `label`. */
static enum km_err find_one(struct login *login, uint64_t class, struct key_template *template,
                            const char *label, Kmw__KeyShow *show, Kmw__Reply **ret_reply,
                            Kmw__Object **ret, struct km_error *error)
{
    Kmw__ObjectFind body = KMW__OBJECT_FIND__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    key_template_add_ulong(template, CKA_CLASS, class);
    body.template_ = &template->message;
    body.show = show;
    body.max = 2; /* enough to see that the label is ambiguous */

    KM_TRY(login_try_call(login, &request, false /* is_change */, &reply, error));

    size_t n = reply->objects->n_objects;
    if (n == 1) {
        *ret = reply->objects->objects[0];
        *ret_reply = KM_TAKE(reply);
        return KM_OK;
    }

    const char *kind = class == CKO_DATA ? "secret" : "key";

    if (n == 0)
        km_fail_rv(error, CKR_OBJECT_HANDLE_INVALID,
                   "token '%s' has no %s '%s', or the policy hides it from this identity, or it "
                   "lacks CKA_PRIVATE" KM_REMEDY "see `keymoot %s list`",
                   login->label, kind, label, kind);
    else
        km_fail_rv(error, CKR_TEMPLATE_INCOMPLETE,
                   "several objects in token '%s' have the label '%s'" KM_REMEDY
                   "rename all but one",
                   login->label, label);
    return n == 0 ? KM_ERR_NOT_FOUND : KM_ERR_ARG;
}

enum km_err login_try_find(struct login *login, uint64_t class, const char *label,
                           Kmw__Reply **ret_reply, Kmw__Object **ret, struct km_error *error)
{
    return login_try_find_and_show(login, class, label, NULL /* show */, ret_reply, ret, error);
}

enum km_err login_try_find_and_show(struct login *login, uint64_t class, const char *label,
                                    Kmw__KeyShow *show, Kmw__Reply **ret_reply, Kmw__Object **ret,
                                    struct km_error *error)
{
    struct key_template template;

    key_template_init(&template);
    key_template_add(&template, CKA_LABEL, label, strlen(label));
    return find_one(login, class, &template, label, show, ret_reply, ret, error);
}

enum km_err login_try_find_key(struct login *login, const Kmw__KeyInfo *key, const char *name,
                               Kmw__Reply **ret_reply, Kmw__Object **ret, struct km_error *error)
{
    struct key_template template;

    key_template_init(&template);
    key_template_add(&template, CKA_LABEL, key->label.data, key->label.len);
    key_template_add(&template, CKA_ID, key->cka_id.data, key->cka_id.len);
    return find_one(login, key->class_, &template, name, NULL /* show */, ret_reply, ret, error);
}
