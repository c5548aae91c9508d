/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds keys, and wraps data keys by ordinary AES-GCM requests (actions `encrypt` and `decrypt`).
 * The associated data begins with the magic number, so a forged file cannot make these commands
 * decrypt what another application encrypted with the same key. Main thread.
 */
#include "cli/envelope/key.h"

#include "cli/client/login.h"
#include "libclient/key_name.h"
#include "libclient/key_request.h"
#include "common/pkcs11/attr.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <stdlib.h>
#include <string.h>

enum cli_exit envelope_open_token(const char *label, const char *pin_file, struct login **ret)
{
    if (sodium_init() < 0)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot initialize libsodium");

    KM_TRY(login_open(label, pin_file, ret));
    if (!login_is_client(*ret))
        return KM_LOG_FAILURE(CLI_DENIED,
                              "only clients can use keys" KM_REMEDY
                              "use --context or --config with a certificate of the role client");
    return CLI_OK;
}

/* --- finding keys --- */

static void explain_missing_key(const struct login *login, const struct envelope_key *key,
                                struct km_error *error)
{
    if (error->rv != CKR_KEY_HANDLE_INVALID && error->rv != CKR_OBJECT_HANDLE_INVALID)
        return;

    if (key->cluster[0] != '\0' && strcmp(key->cluster, login_get_cluster(login)) != 0) {
        km_error_set(error,
                     "it needs key '%s' of cluster %s" KM_REMEDY
                     "use that cluster's --context, or --key if the key was imported here",
                     key->label, key->cluster);
        return;
    }

    km_error_set(
        error,
        "version %u of key '%s' is not in token '%s'" KM_REMEDY
        "it was destroyed or lost in a restore, or the policy hides it; see `keymoot key list`",
        key->version, key->label, key->token);
}

static Kmw__Key reference_to(const struct envelope_key *key)
{
    return key_reference(km_bytes(key->series, sizeof(key->series)), key->version);
}

bool envelope_is_compromised(struct login *login, const struct envelope_key *key)
{
    struct km_error error = {0};
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    if (key_request_show(login, reference_to(key), &reply, &error) != KM_OK)
        return false;

    const Kmw__KeyInfo *version = key_find_version(reply->key_show, key->version);
    return version && version->state == KMW__KEY_STATE__KEY_COMPROMISED;
}

/* Returns `key` at the version that is current in `show`. */
static struct envelope_key current_of(const struct login *login, const struct envelope_key *key,
                                      const Kmw__KeyShowReply *show)
{
    struct envelope_key found = *key;
    const Kmw__KeyInfo *current = show->key;
    const Kmw__KeyInfo *newest = show->versions[show->n_versions - 1];
    bool is_waiting = newest->awaits_backup && newest->state == KMW__KEY_STATE__KEY_PRE_ACTIVATION;

    snprintf(found.cluster, sizeof(found.cluster), "%s", login_get_cluster(login));
    snprintf(found.token, sizeof(found.token), "%s", login_get_token(login));
    snprintf(found.label, sizeof(found.label), "%.*s", (int)current->label.len,
             current->label.len > 0 ? (const char *)current->label.data : "");
    found.version = current->key_version;
    found.is_current = current->is_current;
    found.successor = is_waiting ? newest->key_version : 0;
    return found;
}

enum cli_exit envelope_find_current(struct login *login, const struct envelope_key *key,
                                    struct envelope_key *ret, struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    enum cli_exit code = cli_status_of(key_request_show(login, reference_to(key), &reply, error));
    if (code != CLI_OK) {
        explain_missing_key(login, key, error);
        return code;
    }

    *ret = current_of(login, key, reply->key_show);
    return CLI_OK;
}

enum cli_exit envelope_find_key(struct login *login, const char *label, struct envelope_key *ret,
                                struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    Kmw__KeyShow show = KMW__KEY_SHOW__INIT;
    const struct key_selector selector = {.label = label, .show = &show};
    Kmw__Object *object = NULL;

    enum cli_exit code = cli_status_of(key_resolve_object(
        login, selector, &(uint64_t){CKO_SECRET_KEY}, 1, &reply, &object, error));
    if (error->rv == CKR_OBJECT_HANDLE_INVALID)
        km_error_set(error,
                     "token '%s' has no AES key '%s', or the policy hides it, or it lacks "
                     "CKA_PRIVATE" KM_REMEDY "see `keymoot key list`",
                     login_get_token(login), label);
    if (code != CLI_OK)
        return code;

    struct envelope_key key = {.version = object->key_version};
    if (!km_attr_bool(object->attrs, object->n_attrs, CKA_DECRYPT, false /* absent */))
        return CALL_FAILURE(CLI_REFUSED, error,
                            "key '%s' cannot decrypt (CKA_DECRYPT is false)" KM_REMEDY
                            "use a key from `keymoot key create --usage encrypt`",
                            label);
    if (object->series.len != sizeof(key.series))
        return CALL_FAILURE(CLI_FAILED, error, CLUSTER_MALFORMED_REPLY);

    snprintf(key.token, sizeof(key.token), "%s", login_get_token(login));
    snprintf(key.label, sizeof(key.label), "%s", label);
    memcpy(key.series, object->series.data, sizeof(key.series));
    if (!key_show_is_complete(reply->objects->show))
        return envelope_find_current(login, &key, ret, error);

    *ret = current_of(login, &key, reply->objects->show);
    return CLI_OK;
}

bool envelope_is_same_key(const struct envelope_key *a, const struct envelope_key *b)
{
    return memcmp(a->series, b->series, sizeof(a->series)) == 0;
}

enum cli_exit envelope_choose_key(const struct envelope_header *header, const char *token,
                                  const struct envelope_key *required, struct envelope_key *ret,
                                  struct km_error *error)
{
    struct envelope_key named = envelope_get_key(header);

    if (!required && strcmp(named.token, token) != 0)
        return CALL_FAILURE(CLI_FAILED, error, "it needs a key of token '%s', not of --token '%s'",
                            named.token, token);

    if (!required || envelope_is_same_key(&named, required)) {
        *ret = named;
        return CLI_OK;
    }

    /* A header has only the start of a long label, so compare the labels in that form. */
    struct envelope_header with_required = *header;

    envelope_set_key(&with_required, required);
    if (strcmp(named.label, envelope_get_key(&with_required).label) == 0) {
        *ret = *required;
        ret->version = 1; /* a key that was imported again begins with this version */
        return CLI_OK;
    }

    return CALL_FAILURE(CLI_FAILED, error, "it needs key '%s' of token '%s', not --key '%s'",
                        named.label, named.token, required->label);
}

/* --- using keys --- */

/* Returns the header's fields followed by `aad`. The caller frees the data. */
static ProtobufCBinaryData new_associated_data(const struct envelope_header *header,
                                               const char *aad)
{
    size_t aad_len = aad ? strlen(aad) : 0;
    uint8_t *data = km_calloc(ENVELOPE_ASSOCIATED_LEN + aad_len, 1);

    memcpy(data, header, ENVELOPE_ASSOCIATED_LEN);
    if (aad)
        memcpy(data + ENVELOPE_ASSOCIATED_LEN, aad, aad_len);

    return km_bytes(data, ENVELOPE_ASSOCIATED_LEN + aad_len);
}

static void explain_failed_use(const struct login *login, const struct envelope_key *key,
                               struct km_error *error)
{
    if (!login_is_unavailable(error))
        km_error_amend(error, "version %u of key '%s': %s", key->version, key->label, error->cause);
    explain_missing_key(login, key, error);
}

enum cli_exit envelope_wrap(struct login *login, const struct envelope_key *key, const char *aad,
                            const struct km_secret *data_key, Kmw__Rewrap *rewrap,
                            struct envelope_header *header, struct km_error *error)
{
    struct wrapping_key wrapping = {.key = reference_to(key), .rewrap = rewrap};

    envelope_set_key(header, key);
    wrapping.aad = new_associated_data(header, aad);

    enum cli_exit code =
        cli_status_of(key_request_wrap(login, &wrapping, data_key, &header->wrapped_key, error));
    free(wrapping.aad.data);
    if (code == CLI_OK)
        return CLI_OK;

    explain_failed_use(login, key, error);
    if (error->rv == CKR_KEY_TYPE_INCONSISTENT || error->rv == CKR_MECHANISM_INVALID)
        km_error_advise(error, "use an AES key that allows CKM_AES_GCM");
    return code;
}

static enum cli_exit check_aad(const struct envelope_header *header, const char *aad,
                               struct km_error *error)
{
    if (header->has_aad && !aad)
        km_error_set(error,
                     "it was encrypted with associated data" KM_REMEDY "add --associated-data");
    else if (!header->has_aad && aad)
        km_error_set(error,
                     "it was encrypted without associated data" KM_REMEDY "omit --associated-data");
    else
        return CLI_OK;

    return CLI_FAILED;
}

static const char *explain_wrong_tag(const struct envelope_header *header,
                                     const struct envelope_key *key)
{
    if (memcmp(header->series, key->series, sizeof(key->series)) != 0)
        return "it needs another key with the same label as --key";
    if (header->has_aad)
        return "--associated-data is wrong, or the header was modified";
    return "its header was modified" KM_REMEDY "use another copy";
}

enum cli_exit envelope_unwrap(struct login *login, const struct envelope_key *key, const char *aad,
                              const struct envelope_header *header, struct km_secret *ret,
                              struct km_error *error)
{
    struct wrapping_key wrapping = {.key = reference_to(key)};

    KM_TRY(check_aad(header, aad, error));

    if (envelope_new_secret(ret, ENVELOPE_KEY_LEN, error) != KM_OK)
        return CLI_FAILED;

    wrapping.aad = new_associated_data(header, aad);
    enum cli_exit code =
        cli_status_of(key_request_unwrap(login, &wrapping, &header->wrapped_key, ret, error));
    free(wrapping.aad.data);
    if (code == CLI_OK)
        return CLI_OK;

    km_secret_free(ret);
    explain_failed_use(login, key, error);
    if (error->rv != CKR_ENCRYPTED_DATA_INVALID && error->rv != CKR_AEAD_DECRYPT_FAILED)
        return code;

    km_error_set_constant(error, explain_wrong_tag(header, key));
    return CLI_FAILED;
}
