/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds and prints keys for the `keymoot key` commands, and writes their PEM files. Only labels,
 * ids, states and fingerprints reach this program, never key material. Main thread.
 */
#include "cli/client/key.h"

#include "cli/core/diff.h"
#include "common/pkcs11/cryptoki.h"
#include "common/util/array.h"
#include "common/util/file.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/result.h"
#include "common/util/secret.h"
#include "common/wire/message.h"
#include "common/wire/timers.h"
#include "libclient/key_request.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>

static const struct cli_column columns[] = {
    {"TOKEN", "token"},
    {"ID", "id"},
    {"LABEL", "label"},
    {"CLASS", "class"},
    {"ALGORITHM", "algorithm"},
    {"VERSION", "version"},
    {"POLICY CLASS", "policy_class"},
    {"STATE", "state"},
    {"SINCE", "since"},
    {"BACK END", "backend"},
    {"KEY SET", "key_set"},
    {"OBJECT", "object"},
    {"FINGERPRINT", "fingerprint"},
    {NULL, "type"},
    {NULL, "last_use"},
    {NULL, "next_rotation"},
    {NULL, "erase_at"},
    {NULL, "origin"},
    {NULL, "extractable"},
    {NULL, "trusted"},
    {NULL, "alias"},
    {NULL, "is_last_use_exact"},
    {0},
};

static const struct {
    CK_KEY_TYPE type;
    const char *name;
} types[] = {
    {CKK_RSA, "RSA"},
    {CKK_EC, "EC"},
    {CKK_EC_EDWARDS, "EdDSA"},
    {CKK_EC_MONTGOMERY, "X25519/X448"},
    {CKK_ML_KEM, "ML-KEM"},
    {CKK_ML_DSA, "ML-DSA"},
    {CKK_SLH_DSA, "SLH-DSA"},
    {CKK_AES, "AES"},
    {CKK_CHACHA20, "ChaCha"},
    {CKK_HKDF, "HKDF"},
    {CKK_GENERIC_SECRET, "secret"},
};

/* --- finding --- */

enum cli_exit key_find_in(struct km_client *client, ProtobufCBinaryData token,
                          const struct key_selector *selector, struct key_list *ret)
{
    return CLI_LOGGED(key_try_find_in, client, token, selector, ret);
}

enum cli_exit key_find_with_login(struct login *login, const struct key_selector *selector,
                                  struct key_list *ret)
{
    return CLI_LOGGED(key_try_find, login, selector, ret);
}

enum cli_exit key_match_at(const struct key_source *source, struct key_selector *selector,
                           struct key_list *ret)
{
    return CLI_LOGGED(key_match, source, selector, ret);
}

static struct key_list required; /* the result of key_require_one */

const Kmw__KeyInfo *key_require_one(struct login *login, struct key_selector *selector)
{
    static Kmw__KeyShow show = KMW__KEY_SHOW__INIT;
    struct km_error error = {0};

    if (!selector->show) /* most commands go on with key_require_versions */
        selector->show = &show;

    assert(required.n == 0);
    assert(selector->id || selector->label || selector->object);

    enum cli_exit code = cli_status_of(key_resolve(login, selector, &required, &error));
    if (code != CLI_OK)
        cli_exit(cli_fail(code, &error));
    return required.keys[0];
}

enum cli_exit key_fetch_versions(struct login *login, ProtobufCBinaryData id, Kmw__Reply **ret)
{
    struct km_error error = {0};
    enum cli_exit code =
        cli_status_of(key_request_show(login, key_reference(id, 0 /* version */), ret, &error));

    return code == CLI_OK ? CLI_OK : cli_fail(code, &error);
}

const Kmw__KeyShowReply *key_require_versions(struct login *login, const Kmw__KeyInfo *key)
{
    static Kmw__Reply *reply;
    const Kmw__KeyShowReply *show = key_list_get_show(&required, key);

    if (show)
        return show;

    assert(!reply);
    cli_exit_on_failure(key_fetch_versions(login, key->id, &reply));
    return reply->key_show;
}

const Kmw__KeyInfo *key_require_version(const Kmw__KeyShowReply *show, unsigned number)
{
    const Kmw__KeyInfo *version = key_find_version(show, number);

    if (!version)
        cli_exit(KM_LOG_FAILURE(
            CLI_NOT_FOUND, "the key has no version %u" KM_REMEDY "see `keymoot key show`", number));
    return version;
}

const Kmw__KeyInfo *key_require_selected(struct login *login, const struct key_selector *selector,
                                         unsigned *number, const Kmw__KeyShowReply **ret_versions)
{
    struct key_selector for_use = *selector;
    Kmw__KeyShow show = key_show_for_signing(NULL /* key */);

    for_use.needs_private_keys = true;
    for_use.show = &show;

    const Kmw__KeyInfo *named = key_require_one(login, &for_use);
    if (named->class_ == CKO_PUBLIC_KEY && !for_use.object && !for_use.fingerprint)
        cli_exit(KM_LOG_FAILURE(CLI_REFUSED,
                                "only a public key has this name, which any client can give it, or "
                                "the private key lacks CKA_PRIVATE" KM_REMEDY
                                "create a pair with CKA_PRIVATE, or if you trust the public key, "
                                "select it with --object, as `keymoot key list --json` shows it"));

    if (*number == 0 && key_selects_version(&for_use))
        *number = named->key_version;

    *ret_versions = key_require_versions(login, named);
    return key_require_version(*ret_versions, *number > 0 ? *number : named->key_version);
}

/* --- new keys --- */

enum cli_exit new_key_init(const struct new_key_options *options, CK_KEY_TYPE type,
                           struct new_key *ret)
{
    struct km_error error = {0};
    enum km_err err = new_key_try_init(options, type, ret, &error);

    if (err)
        return cli_fail(err == KM_ERR_ARG ? CLI_USAGE : CLI_FAILED, &error);
    return CLI_OK;
}

/* --- printing --- */

void new_key_print(const struct new_key *key, const char *verb, const char *algorithm)
{
    const struct new_key_options *options = key->options;
    char id[KM_HEX_SIZE(KEY_ID_MAX)];

    km_hex_encode(key->id, key->id_len, id, sizeof(id));

    km_result_set("token=%s label=%s id=%s algorithm=%s usage=%s", cli_options.token,
                  options->label, id, algorithm, key->usage);
    km_print(stdout, "%s key '%s' in token '%s': %s, usage %s, id %s.\n", verb, options->label,
             cli_options.token, algorithm, key->usage, id);
}

static const char *type_name(uint64_t type)
{
    for (size_t i = 0; i < KM_COUNT(types); i++)
        if (types[i].type == type)
            return types[i].name;

    return "other";
}

const char *object_class_name(uint64_t class)
{
    static const char *const classes[] = {
        [CKO_DATA] = "data",         [CKO_CERTIFICATE] = "certificate",
        [CKO_PUBLIC_KEY] = "public", [CKO_PRIVATE_KEY] = "private",
        [CKO_SECRET_KEY] = "secret",
    };

    return class <= CKO_SECRET_KEY ? classes[class] : "other";
}

void key_hex_cell(struct cli_table *table, const ProtobufCBinaryData *data)
{
    char text[KM_HEX_SIZE(KEY_ID_MAX)] = "";

    km_hex_encode(data->data, data->len, text, sizeof(text));
    cli_table_cell(table, "%s", text);
}

void key_name_cells(struct cli_table *table, const ProtobufCBinaryData *id,
                    const ProtobufCBinaryData *label, uint64_t class, uint64_t key_type)
{
    key_hex_cell(table, id);
    cli_table_label(table, label->data, label->len);
    cli_table_cell(table, "%s", object_class_name(class));
    cli_table_cell(table, "%s",
                   class == CKO_CERTIFICATE || class == CKO_DATA ? "" : type_name(key_type));
}

const char *key_erasure_text(uint64_t erase_ms, char ret[KEY_ERASURE_TEXT_SIZE])
{
    char time[KM_TIME_SIZE];

    if (erase_ms == 0)
        return "";
    if (erase_ms == KM_ERASE_ON_HOLD_MS)
        return "erasure on hold";

    snprintf(ret, KEY_ERASURE_TEXT_SIZE, "to be erased at %s", km_format_time(erase_ms, time));
    return ret;
}

void key_state_cell(struct cli_table *table, const Kmw__KeyInfo *key)
{
    bool is_also_deleted = key->deleted_ms != 0 && key->state != KMW__KEY_STATE__KEY_DELETED;
    char erasure[KEY_ERASURE_TEXT_SIZE];
    char time[KM_TIME_SIZE];

    if (key->state == KMW__KEY_STATE__KEY_ACTIVE && key->deactivation_ms != 0) {
        cli_table_cell(table, "active, until %s", km_format_time(key->deactivation_ms, time));
        return;
    }

    cli_table_cell(table, "%s%s%s%s%s", key_state_name(key->state),
                   is_also_deleted ? ", deleted" : "", key->may_process ? ", may process" : "",
                   key->erase_ms != 0 ? ", " : "", key_erasure_text(key->erase_ms, erasure));
}

struct cli_table *key_table_new(bool has_tokens, bool is_json)
{
    return cli_table_new("keys", has_tokens ? columns : &columns[1], is_json);
}

void key_table_add(struct cli_table *table, const char *token, const Kmw__KeyInfo *key,
                   bool is_json)
{
    if (token)
        cli_table_cell(table, "%s", token);

    const ProtobufCBinaryData name = is_json ? key->label : key_name_of(key);

    key_hex_cell(table, &key->cka_id);
    cli_table_label(table, name.data, name.len);
    cli_table_cell(table, "%s%s", object_class_name(key->class_),
                   key->is_trusted && !is_json && !cli_options.is_json ? ", trusted" : "");
    cli_table_cell(table, "%s", key->algorithm);
    cli_table_number(table, key->key_version);
    cli_table_cell(table, "%s", key->key_class);
    key_state_cell(table, key);
    cli_table_time(table, key->since_ms);

    cli_table_cell(table, "%s", key->backend);
    if (is_json || key->key_set > 0)
        cli_table_number(table, key->key_set);
    else
        cli_table_cell(table, "%s", "");

    key_hex_cell(table, &key->id);
    key_hex_cell(table, &key->fingerprint);
    cli_table_cell(table, "%s", type_name(key->key_type));
    cli_table_time(table, key->last_use_ms);
    cli_table_time(table, key->next_rotation_ms);
    cli_table_time(table, key->erase_ms);
    cli_table_cell(table, "%s", key->origin);
    cli_table_bool(table, key->is_extractable);
    cli_table_bool(table, key->is_trusted);
    cli_table_label(table, key->alias.data, key->alias.len);
    cli_table_bool(table, false); /* only last_use_fetch asks all servers */
}

void key_print(Kmw__KeyInfo *const *keys, size_t n, bool is_json)
{
    struct cli_table *table = key_table_new(false /* has_tokens */, is_json);

    cli_table_set_optional(table, "FINGERPRINT,KEY SET,SINCE,ID,BACK END,POLICY CLASS,ALGORITHM");
    for (size_t i = 0; i < n; i++)
        key_table_add(table, NULL, keys[i], is_json);

    if (n > 0 || is_json)
        cli_table_print(table);
    else
        puts("no keys");
    cli_table_free(table);
}

/* --- PEM files --- */

static bool starts_with(const char *text, const char *prefix)
{
    return strncmp(text, prefix, strlen(prefix)) == 0;
}

/* True for the heading of an indented description that OpenSSL's tools write before a block. */
static bool is_preamble(const char *line)
{
    return starts_with(line, "Bag Attributes") || starts_with(line, "Certificate:") ||
           starts_with(line, "Certificate Request:");
}

static bool is_blank(const char *line)
{
    return strspn(line, " \t\r") == strcspn(line, "\n");
}

/* Any other text may be a part of a configuration file, or a key in another format. */
static bool has_only_blocks_of(const char *text, size_t len, const char *type)
{
    enum { BETWEEN, IN_PREAMBLE, IN_BLOCK } state = BETWEEN;
    char begin[64];
    char end[64];

    snprintf(begin, sizeof(begin), "-----BEGIN %s-----", type);
    snprintf(end, sizeof(end), "-----END %s-----", type);
    for (const char *at = text; (at = strstr(at, "-----BEGIN ")); at++)
        if (!starts_with(at, begin))
            return false;

    for (const char *line = text; line < text + len; line += strcspn(line, "\n") + 1) {
        if (state == IN_BLOCK && starts_with(line, "-----")) {
            if (!starts_with(line, end) || !is_blank(line + strlen(end)))
                return false;
            state = BETWEEN;
        } else if (state == IN_BLOCK || starts_with(line, begin)) {
            state = IN_BLOCK;
        } else if (is_preamble(line)) {
            state = IN_PREAMBLE;
        } else if (starts_with(line, "subject=") || starts_with(line, "issuer=")) {
            state = BETWEEN;
        } else if (!is_blank(line) && !(state == IN_PREAMBLE && line[0] == ' ')) {
            return false;
        }
    }

    return state == BETWEEN && strlen(text) == len;
}

/* Replaces a file only if all its blocks have this `type`, because the key file of an application
 * may hold the only copy of a private key. If `pem` is NULL, this is a trial: it writes the old
 * content again, which meets every obstacle that new content would. */
static enum km_err replace_pem(const char *path, const ProtobufCBinaryData *pem, const char *type,
                               struct km_error *error)
{
    struct km_file_edit edit;
    uint8_t *old = NULL;
    size_t len = 0;

    enum km_err err = km_file_edit_begin(&edit, path, CLI_PEM_FILE_MAX, &old, &len, error);
    if (!err && len > 0 && !has_only_blocks_of((const char *)old, len, type))
        err =
            km_fail(error, KM_ERR_EXISTS,
                    "%s exists and is not just a %s" KM_REMEDY "choose another --out", path, type);
    if (!err && pem)
        err = km_file_edit_commit(&edit, pem->data, pem->len, error);
    else if (!err)
        err = km_file_edit_commit(&edit, old, len, error);

    km_wipe(old, len);
    free(old);
    km_file_edit_end(&edit);
    return err;
}

enum cli_exit key_check_pem_output(const char *path, const char *type)
{
    struct km_error error = {0};
    enum km_err err;

    if (km_file_exists(path)) {
        err = replace_pem(path, NULL /* a trial */, type, &error);
    } else {
        struct km_file_draft draft;

        err = km_file_draft_open(&draft, path, KM_FILE_CREATE, &error);
        km_file_draft_close(&draft);
    }

    return err ? cli_fail(CLI_FAILED, &error) : CLI_OK;
}

enum cli_exit key_write_pem(const char *path, ProtobufCBinaryData pem, const char *type)
{
    struct km_error error = {0};
    enum km_err err = KM_OK;

    km_result_set("file=%s", path);
    if (!path)
        cli_print_document("pem", pem);
    else if (km_file_exists(path))
        err = replace_pem(path, &pem, type, &error);
    else
        err = km_file_write(path, 0644, pem.data, pem.len, KM_FILE_CREATE, &error);

    return err ? cli_fail(CLI_FAILED, &error) : CLI_OK;
}

enum cli_exit key_refuse_one_version(uint32_t number)
{
    return KM_LOG_FAILURE(
        CLI_REFUSED,
        "this names version %u of a key that has others, so nothing was changed" KM_REMEDY
        "add --version %u for only that one, or --all-versions",
        number, number);
}

enum cli_exit key_refuse_other_version(uint32_t named, uint32_t wanted)
{
    return KM_LOG_FAILURE(CLI_REFUSED,
                          "the id or fingerprint names version %u, but --version is %u, so nothing "
                          "was changed" KM_REMEDY "correct one of them, or give the key's label",
                          named, wanted);
}

void key_require_one_label(const char *name, ProtobufCBinaryData a, ProtobufCBinaryData b)
{
    if (name && key_name_is_label(name, a) && key_name_is_label(name, b) && !km_bytes_equal(a, b))
        cli_exit(KM_LOG_FAILURE(CLI_REFUSED,
                                "this names more than one key, so nothing was changed" KM_REMEDY
                                "give the whole label, such as %s",
                                KM_SHELL_WORD(KM_LABEL_TEXT(a))));
}

bool key_singles_out_version(const struct key_selector *selector, const Kmw__KeyShowReply *show)
{
    if (show->mode == KMW__ROTATION_MODE__ROTATION_TRANSPARENT)
        return selector->object || selector->fingerprint;
    return key_selects_version(selector);
}
