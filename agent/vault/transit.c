/* SPDX-License-Identifier: Apache-2.0
 *
 * Vault's transit API: its endpoints and batches. Each item of a batch is a request of its own to
 * the cluster, so the policy and the audit log count it, but many share a message. No state; any
 * thread.
 */
#include "agent/vault/transit.h"

#include "common/pkcs11/cryptoki.h"
#include "common/util/try.h"

#include <sodium.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

json_t *transit_encode(uint32_t version, ProtobufCBinaryData data, bool is_url)
{
    int variant =
        is_url ? sodium_base64_VARIANT_URLSAFE_NO_PADDING : sodium_base64_VARIANT_ORIGINAL;
    size_t size = sodium_base64_encoded_len(data.len, variant);
    char prefix[32] = "";

    char *text = OPENSSL_malloc(size);
    if (!text)
        return NULL;

    if (version > 0)
        snprintf(prefix, sizeof(prefix), AGENT_CIPHERTEXT_PREFIX "%u:", version);
    sodium_bin2base64(text, size, data.data, data.len, variant);

    json_t *string = json_pack("s+", prefix, text);
    OPENSSL_clear_free(text, size);
    return string;
}

/* --- items --- */

struct use {
    transit_step_fn *begin;
    const char *input;    /* the parameter that each item must have itself, or NULL */
    bool expects_pair;    /* look for a private key before a secret key */
    bool takes_hash;      /* the path may end with /HASH */
    bool fails_with_item; /* a batch with a failed item gets status 400 */
    bool reports_valid;   /* a failed item has `valid: false` */
};

/* Frees the content of `item` and zeroes it. */
static void item_fini(struct transit_item *item)
{
    json_decref(item->parameters);
    json_decref(item->result);
    json_decref(item->decoded);
    json_decref(item->cipher.data_key);
    agent_operation_fini(&item->cipher.operation);
    signer_request_fini(&item->signature.request);
    signer_close(&item->signature.signer);
    km_wipe(item, sizeof(*item));
}

/* `own` has the item's converted parameters. */
static enum km_err begin_item(const struct use *use, struct transit_key *key,
                              const struct agent_request *request, json_t *own,
                              struct transit_item *item, struct km_error *error)
{
    if (use->input && !json_object_get(own, use->input))
        return km_fail(error, KM_ERR_ARG, "the parameter `%s` is missing", use->input);

    /* Ignoring an option such as `associated_data` beside a batch would weaken its items. */
    item->parameters =
        own == request->parameters ? json_incref(own) : json_copy(request->parameters);
    if (item->parameters != own && json_object_update(item->parameters, own) != 0)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    return use->begin(key, item, error);
}

static enum km_err continue_item(struct transit_key *key, struct transit_item *item,
                                 struct km_error *error)
{
    return KM_TAKE(item->next)(key, item, error);
}

/* --- single requests --- */

/* Clears key->is_guessed unless the guess may be the cause of the result. */
static enum km_err execute_item(const struct use *use, struct transit_key *key,
                                const struct agent_request *request, json_t **ret,
                                struct km_error *error)
{
    KM_CLEANUP(item_fini) struct transit_item item = {};
    enum km_err err = begin_item(use, key, request, request->parameters, &item, error);

    if (!err && item.next && key->is_guessed) {
        item.use->body.token_version = key->found->reply->token_version;
        err = continue_item(key, &item, error);
        key->is_guessed = item.use->is_outdated;
    }

    while (!err && item.next)
        err = continue_item(key, &item, error);

    if (!err)
        *ret = KM_TAKE(item.result);
    return err;
}

/* With the key that the label had last time, this takes one round trip. */
static enum km_err execute_single(const struct use *use, struct transit_key *key, uint64_t class,
                                  const struct agent_request *request, json_t **ret,
                                  struct km_error *error)
{
    key->is_for_one_item = true;

    if (transit_key_guess(key, class)) {
        enum km_err err = execute_item(use, key, request, ret, error);
        if (!key->is_guessed || login_is_unavailable(error))
            return err;

        if (error->rv == CKR_FUNCTION_NOT_SUPPORTED)
            key_cache_suspend();
        *error = (struct km_error){0};
        transit_key_close(key);
    }

    KM_TRY(transit_key_open(key, class, error));

    return execute_item(use, key, request, ret, error);
}

/* --- batches --- */

/* The items that are in progress together. */
struct group {
    const struct use *use;
    struct transit_key *key;
    struct transit_item *items;
    size_t n;
    size_t n_failed; /* in the whole batch so far */
};

static void group_clear(struct group *group)
{
    while (group->n > 0)
        item_fini(&group->items[--group->n]);
}

static void group_fini(struct group *group)
{
    group_clear(group);
    free(group->items);
}

/* Makes the failure `err` of a step the item's result, or returns it if it ends the batch. */
static enum km_err settle(struct group *group, struct transit_item *item, enum km_err err,
                          const struct km_error *error)
{
    /* A caller may discard an item that failed, so an outage or a denial ends the batch. */
    if (err != KM_ERR_ARG && err != KM_ERR_ALGORITHM && err != KM_ERR_NOT_FOUND)
        return err;

    group->n_failed++;
    item->next = NULL;
    item->result = json_pack("{s:s, s:o*}", "error", KM_ERROR_TEXT(error), "valid",
                             group->use->reports_valid ? json_false() : NULL);
    return KM_OK;
}

/* Runs the remaining steps of all items, with one round trip for each step. */
static enum km_err finish_group(struct group *group, struct km_error *error)
{
    for (;;) {
        struct key_use *uses[KM_LONG_BATCH_MAX];
        size_t n = 0;

        for (size_t i = 0; i < group->n; i++)
            if (group->items[i].next)
                uses[n++] = group->items[i].use;
        if (n == 0)
            return KM_OK;

        key_use_send_all(uses, n);

        for (struct transit_item *item = group->items; item < group->items + group->n; item++)
            if (item->next)
                KM_TRY(settle(group, item, continue_item(group->key, item, error), error));
    }
}

/* Executes the next `n` items of `batch`, and appends their results. */
static enum km_err execute_group(struct group *group, const struct agent_request *request,
                                 const json_t *batch, size_t n, json_t *results,
                                 struct km_error *error)
{
    const size_t first = json_array_size(results);

    for (size_t i = 0; i < n; i++) {
        json_t *own = json_array_get(batch, first + i);
        struct transit_item *item = &group->items[group->n++];

        enum km_err err = agent_convert(own, request->route->parameters, error);
        if (!err)
            err = begin_item(group->use, group->key, request, own, item, error);
        KM_TRY(settle(group, item, err, error));
    }

    KM_TRY(finish_group(group, error));

    for (size_t i = 0; i < n; i++) {
        const char *reference = km_json_text(json_array_get(batch, first + i), "reference");
        json_t *result = group->items[i].result;

        if (json_object_set_new(result, "reference", json_string(reference)) ||
            json_array_append(results, result))
            return km_fail(error, KM_ERR_NOMEM, "out of memory");
    }

    group_clear(group);
    return KM_OK;
}

static enum km_err execute_batch(const struct use *use, struct transit_key *key, uint64_t class,
                                 const struct agent_request *request, const json_t *batch,
                                 json_t **ret, struct km_error *error)
{
    KM_CLEANUP(group_fini) struct group group = {.use = use, .key = key};
    json_auto_t *results = json_array();
    const size_t n = json_array_size(batch);

    KM_TRY(transit_key_open(key, class, error));
    if (n == 0)
        return km_fail(error, KM_ERR_ARG, "`batch_input` is empty");

    group.items = calloc(MIN(n, KM_LONG_BATCH_MAX), sizeof(*group.items));
    if (!group.items)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    /* The first item goes alone, so that the alerts count a denial of the batch only once. */
    for (size_t n_done = 0; n_done < n; n_done = json_array_size(results)) {
        size_t n_next = n_done == 0 ? 1 : MIN(n - n_done, KM_LONG_BATCH_MAX);

        KM_TRY(execute_group(&group, request, batch, n_next, results, error));
    }

    const size_t n_failed = group.n_failed;
    uint32_t partial_status = agent_number(request->parameters, "partial_failure_response_code");
    bool is_tolerated = !use->fails_with_item || (partial_status / 100 == 2 && n_failed < n);

    *ret = json_pack("{s:O}", "batch_results", results);
    if (n_failed > 0 && !is_tolerated)
        return km_fail(error, KM_ERR_ARG, "%zu of the batch's %zu items failed", n_failed, n);
    return KM_OK;
}

/* --- endpoints --- */

static enum km_err use_key(const struct use *use, struct agent *agent,
                           const struct agent_request *request, json_t **ret,
                           struct km_error *error)
{
    const json_t *batch = json_object_get(request->parameters, "batch_input");
    KM_CLEANUP(transit_key_close) struct transit_key key = {.agent = agent, .label = request->name};
    char *slash = strchr(request->name, '/');

    if (use->takes_hash && slash) {
        *slash = '\0';
        if (json_object_set_new(request->parameters, "hash_algorithm", json_string(slash + 1)))
            return km_fail(error, KM_ERR_NOMEM, "out of memory");
    }

    bool has_hmac =
        agent_bytes(batch ? json_array_get(batch, 0) : request->parameters, "hmac").len > 0;
    uint64_t class = use->expects_pair && !has_hmac ? CKO_PRIVATE_KEY : CKO_SECRET_KEY;
    enum km_err err = batch ? execute_batch(use, &key, class, request, batch, ret, error)
                            : execute_single(use, &key, class, request, ret, error);

    /* Vault reports a missing key or version with status 400, unless the request only reads it. */
    return err == KM_ERR_NOT_FOUND ? KM_ERR_ARG : err;
}

/* Defines the handler `name`. The other arguments initialize its struct use. */
#define DEFINE_USE(name, ...)                                                            \
    static enum km_err name(struct agent *agent, const struct agent_request *request,    \
                            json_t **ret, struct km_error *error)                        \
    {                                                                                    \
        return use_key(&(struct use){.begin = __VA_ARGS__}, agent, request, ret, error); \
    }

DEFINE_USE(handle_encrypt, transit_encrypt, .input = "plaintext", .fails_with_item = true)
DEFINE_USE(handle_decrypt, transit_decrypt, .input = "ciphertext", .fails_with_item = true)
DEFINE_USE(handle_rewrap, transit_rewrap, .input = "ciphertext")
DEFINE_USE(handle_data_key, transit_data_key)
DEFINE_USE(handle_wrapped_data_key, transit_wrapped_data_key)
DEFINE_USE(handle_hmac, transit_hmac, .input = "input", .takes_hash = true)
DEFINE_USE(handle_sign, transit_sign, .input = "input", .takes_hash = true, .expects_pair = true)
DEFINE_USE(handle_verify, transit_verify, .input = "input", .takes_hash = true,
           .expects_pair = true, .reports_valid = true)

/* clang-format off */
#define NAME {"name", AGENT_ANY} /* hvac and node-vault repeat the key's name in the body */
#define VERSION {"key_version", AGENT_NUMBER}
#define BATCH {"batch_input", AGENT_ARRAY}, {"reference", AGENT_TEXT}
#define CIPHER NAME, BATCH, {"associated_data", AGENT_BYTES}, \
    {"partial_failure_response_code", AGENT_NUMBER}
#define MAC NAME, BATCH, {"input", AGENT_BYTES}, {"algorithm", AGENT_TEXT}
#define SIGNATURE MAC, {"hash_algorithm", AGENT_TEXT}, {"prehashed", AGENT_FLAG}, \
    {"signature_algorithm", AGENT_TEXT}, {"marshaling_algorithm", AGENT_TEXT}, \
    {"salt_length", AGENT_TEXT}, \
    {"marshalling_algorithm", AGENT_ANY} /* SPIRE's misspelling, which Vault ignores too */
#define DATA_KEY NAME, VERSION, {"bits", AGENT_NUMBER}, {"associated_data", AGENT_BYTES}

/* Members of results, which clients may send back. They select nothing, as in Vault. */
#define USED_VERSION {"key_version", AGENT_ANY}
#define PROPERTIES NAME, {"type", AGENT_ANY}, {"key_size", AGENT_ANY}, {"keys", AGENT_ANY}, \
    {"latest_version", AGENT_ANY}, {"imported_key", AGENT_ANY}, {"supports_signing", AGENT_ANY}, \
    {"supports_encryption", AGENT_ANY}, {"supports_decryption", AGENT_ANY}

#define PARAMETERS(...) (const struct agent_parameter[]){__VA_ARGS__, {0}}
/* clang-format on */

const struct agent_route agent_transit_routes[] = {
    {"LIST", "@/keys", transit_key_list, NULL},
    {"GET", "@/keys/*", transit_key_read, NULL},
    {"DELETE", "@/keys/*", transit_key_delete, NULL},
    {"POST", "@/keys/*/config", transit_key_configure,
     PARAMETERS(PROPERTIES, {"min_decryption_version", AGENT_NUMBER}, {"exportable", AGENT_FLAG},
                {"deletion_allowed", AGENT_FLAG})},
    {"POST", "@/keys/*/rotate", transit_key_rotate, PARAMETERS(NAME)},
    {"POST", "@/keys/*", transit_key_create,
     PARAMETERS(NAME, {"type", AGENT_TEXT}, {"key_size", AGENT_NUMBER})},

    /* `type` only matters if the request creates the key, which it never does here. */
    {"POST", "@/encrypt/*", handle_encrypt,
     PARAMETERS(CIPHER, VERSION, {"plaintext", AGENT_BYTES}, {"type", AGENT_ANY})},
    {"POST", "@/decrypt/*", handle_decrypt,
     PARAMETERS(CIPHER, USED_VERSION, {"ciphertext", AGENT_TEXT}, {"plaintext", AGENT_ANY})},
    {"POST", "@/rewrap/*", handle_rewrap, PARAMETERS(CIPHER, VERSION, {"ciphertext", AGENT_TEXT})},
    {"POST", "@/datakey/plaintext/*", handle_data_key, PARAMETERS(DATA_KEY)},
    {"POST", "@/datakey/wrapped/*", handle_wrapped_data_key, PARAMETERS(DATA_KEY)},

    {"POST", "@/hmac/*", handle_hmac, PARAMETERS(MAC, VERSION)},
    {"POST", "@/sign/*", handle_sign, PARAMETERS(SIGNATURE, VERSION)},
    {"POST", "@/verify/*", handle_verify,
     PARAMETERS(SIGNATURE, USED_VERSION, {"signature", AGENT_TEXT}, {"hmac", AGENT_TEXT})},
    {0},
};
