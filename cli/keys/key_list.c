/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot key list, certificate list and secret list --long: print the objects of one token or of
 * all, or those that do not comply with the policy. The servers decide on compliance. Main thread.
 */
#include "cli/keys/expiry_list.h"
#include "cli/keys/keys.h"
#include "cli/keys/trash.h"

#include "common/pkcs11/cryptoki.h"
#include "common/util/clock.h"
#include "common/util/duration.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <string.h>

#define PART_ROWS 4096 /* a longer table is printed in parts */

#define ROLE_TEXT \
    "A client needs the user PIN of each token. Operators, officers and auditors need none."

/* clang-format off */
#define TOKEN_OPTION \
    {"token", KM_OPT_TEXT, &cli_options.token, "LABEL", \
     .help = "token label (default: a client's default token, or all visible ones)"}
/* clang-format on */

static const struct cli_column violation_columns[] = {
    {"TOKEN", "token"},
    {"ID", "id"},
    {"LABEL", "label"},
    {"ALGORITHM", "algorithm"},
    {"VERSION", "version"},
    {"POLICY CLASS", "policy_class"},
    {"ROTATION DUE", "next_rotation"},
    {"REASON", "reason"},
    {NULL, "retires"},
    {NULL, "object"},
    {0},
};

static const struct cli_column rotation_columns[] = {
    {"TOKEN", "token"},
    {"LABEL", "label"},
    {"ALGORITHM", "algorithm"},
    {"VERSION", "version"},
    {"POLICY CLASS", "policy_class"},
    {"STATE", "state"},
    {"BACK END", "backend"},
    {"CREATED", "created"},
    {"ROTATION DUE", "next_rotation"},
    {"BACKED UP", "backed_up"},
    {"OBJECT", "object"},
    {0},
};

struct listing {
    struct key_selector selector;
    struct key_selector secrets; /* the same for secrets, which --noncompliant also lists */
    const char *prefix;          /* of the labels, or NULL */
    bool has_all_versions;
    bool is_destroyed;
    bool is_noncompliant;
    bool shows_rotation;
    bool is_json_lines;
    struct expiry_list *expiring; /* if set, it gets the certificates instead of `table` */

    const char *token; /* the label of the one that is being listed */
    struct key_sorter sorter;
    struct cli_table *table; /* the rows that have not been printed */
    size_t n_matches;        /* of the selector */
    size_t n_rows;
    size_t n_printed;
};

static bool shows_tokens(void)
{
    return cli_options.is_json || !cli_options.token;
}

static void add_violations(struct cli_table *table, const char *token, const Kmw__KeyInfo *key)
{
    cli_table_cell(table, "%s", token);
    key_hex_cell(table, &key->cka_id);
    cli_table_label(table, key_name_of(key).data, key_name_of(key).len);
    cli_table_cell(table, "%s", key->algorithm);
    cli_table_number(table, key->key_version);
    cli_table_cell(table, "%s", key->key_class);
    cli_table_time(table, key->next_rotation_ms);
    cli_table_list(table, "; ", key->violations, key->n_violations);
    cli_table_time(table, key->retires_ms);
    key_hex_cell(table, &key->id);
}

static void add_rotation(struct cli_table *table, const char *token, const Kmw__KeyInfo *key)
{
    cli_table_cell(table, "%s", token);
    cli_table_label(table, key_name_of(key).data, key_name_of(key).len);
    cli_table_cell(table, "%s", key->algorithm);
    cli_table_number(table, key->key_version);
    cli_table_cell(table, "%s", key->key_class);
    key_state_cell(table, key);
    cli_table_cell(table, "%s", key->backend);
    cli_table_time(table, key->created_ms);
    cli_table_time(table, key->next_rotation_ms);
    cli_table_bool(table, key->is_backed_up);
    key_hex_cell(table, &key->id);
}

static struct cli_table *new_table(const struct listing *listing)
{
    if (listing->is_noncompliant)
        return cli_table_new("keys", violation_columns, cli_options.is_json);

    if (listing->shows_rotation) {
        struct cli_table *table = cli_table_new("keys", rotation_columns, cli_options.is_json);

        cli_table_set_optional(table, "OBJECT,BACK END,POLICY CLASS,ALGORITHM,STATE");
        return table;
    }

    if (listing->selector.wants_certificates)
        return certificate_table_new(shows_tokens());

    struct cli_table *table = key_table_new(shows_tokens(), cli_options.is_json);
    cli_table_set_optional(table, "FINGERPRINT,OBJECT,KEY SET,SINCE,ID,BACK END,POLICY CLASS");
    return table;
}

/* True if a row for `other` would only repeat that of the private key `key`. */
static bool is_pair(const Kmw__KeyInfo *key, const Kmw__KeyInfo *other)
{
    return key->class_ == CKO_PRIVATE_KEY && other->class_ == CKO_PUBLIC_KEY &&
           key->fingerprint.len > 0 && km_bytes_equal(key->fingerprint, other->fingerprint) &&
           km_bytes_equal(key->label, other->label) && km_bytes_equal(key->cka_id, other->cka_id) &&
           key->state == other->state && key->erase_ms == other->erase_ms;
}

static void print_rows(struct listing *listing)
{
    if (listing->is_json_lines)
        cli_table_print_lines(listing->table);
    else if (listing->n_rows > listing->n_printed)
        cli_table_print_part(listing->table, listing->n_printed == 0);

    cli_table_free(listing->table);
    listing->table = new_table(listing);
    listing->n_printed = listing->n_rows;
}

static void add_row(struct listing *listing, const Kmw__KeyInfo *key)
{
    const char *token = shows_tokens() ? listing->token : NULL;

    if (listing->is_noncompliant)
        add_violations(listing->table, listing->token, key);
    else if (listing->shows_rotation)
        add_rotation(listing->table, listing->token, key);
    else if (!listing->selector.wants_certificates)
        key_table_add(listing->table, token, key, cli_options.is_json);
    else if (!certificate_table_add(listing->table, token, key))
        return;

    if (++listing->n_rows % PART_ROWS == 0 || listing->is_json_lines)
        print_rows(listing);
}

static bool has_prefix(const Kmw__KeyInfo *key, const char *prefix)
{
    size_t len = strlen(prefix);

    return key->label.len >= len && memcmp(key->label.data, prefix, len) == 0;
}

static void take_page(void *arg, Kmw__KeyInfo *const *keys, size_t n)
{
    struct listing *listing = arg;

    listing->n_matches += n;
    for (size_t i = 0; i < n; i++) {
        if (listing->is_noncompliant && keys[i]->n_violations == 0)
            continue;
        if (listing->prefix && !has_prefix(keys[i], listing->prefix))
            continue;

        if (listing->expiring)
            expiry_list_add_certificate(listing->expiring, listing->token, keys[i]);
        else if (listing->is_json_lines)
            add_row(listing, keys[i]);
        else
            key_sorter_add(&listing->sorter, keys[i]);
    }
}

/* Adds the token's rows, unless fetching them has failed with `code`. */
static void end_token(struct listing *listing, enum cli_exit code)
{
    bool joins_pairs = !cli_options.is_json && !listing->is_noncompliant;
    Kmw__KeyInfo *previous = NULL;

    for (Kmw__KeyInfo *key; (key = key_sorter_take(&listing->sorter)); previous = key) {
        /* Show a pair as one row: skip the public key, which sorts right after the private key. */
        if (code == CLI_OK && !(joins_pairs && previous && is_pair(previous, key)))
            add_row(listing, key);
        kmw__key_info__free_unpacked(previous, NULL);
    }

    kmw__key_info__free_unpacked(previous, NULL);
}

static enum cli_exit match_into(struct listing *listing, const struct key_source *source,
                                struct key_selector selector)
{
    /* Resolving a name needs all its matches at once. A whole token is taken page by page. */
    KM_CLEANUP(key_list_free)
    struct key_list list = {.consume = selector.label ? NULL : take_page, .arg = listing};

    if (!selector.label)
        selector.label_prefix = listing->prefix;

    KM_TRY(key_match_at(source, &selector, &list));
    take_page(listing, list.keys, list.n);
    return CLI_OK;
}

static enum cli_exit list_keys(struct listing *listing, const struct key_source *source,
                               const char *token)
{
    listing->token = token;

    enum cli_exit code = match_into(listing, source, listing->selector);
    if (code == CLI_OK && listing->is_noncompliant)
        code = match_into(listing, source, listing->secrets);

    end_token(listing, code);
    return code;
}

static enum cli_exit list_with_login(struct listing *listing, const char *token)
{
    KM_CLEANUP(login_closep) struct login *login = NULL;

    KM_TRY(login_open(token, cli_options.pin_file, &login));
    return list_keys(listing, &(struct key_source){.login = login}, token);
}

static enum cli_exit list_token(struct listing *listing, struct km_client *client,
                                const Kmw__TokenInfo *token)
{
    const struct key_source source = {
        .client = client, .token = token->id, .token_label = token->label};

    if (token->objects == 0)
        return CLI_OK;
    if (cluster_has_role(client, KM_ROLE_CLIENT))
        return list_with_login(listing, token->label);
    return list_keys(listing, &source, token->label);
}

/* A token that refuses the request does not keep the others from being listed. */
static enum cli_exit list_all_tokens(struct listing *listing)
{
    Kmw__TokenList body = KMW__TOKEN_LIST__INIT;
    const Kmw__TokenListReply *tokens = cluster_call_or_exit(&body.base)->token_list;
    struct km_client *client = cluster_connect();
    enum cli_exit result = CLI_OK;

    /* Trying one PIN on every token would lock this identity out of the others. */
    if (tokens->n_tokens > 1 && cluster_has_role(client, KM_ROLE_CLIENT) &&
        login_pin_file(cli_options.pin_file))
        return KM_LOG_FAILURE(CLI_USAGE, "this identity sees several tokens" KM_REMEDY
                                         "use --token to name the one that the PIN file is for");

    for (size_t i = 0; i < tokens->n_tokens; i++) {
        enum cli_exit code = list_token(listing, client, tokens->tokens[i]);

        if (code == CLI_OK)
            continue;
        if (!cli_is_refusal(code))
            return code;

        if (listing->expiring)
            expiry_list_add_gap(listing->expiring, "token '%s', which has refused the request",
                                tokens->tokens[i]->label);
        result =
            KM_LOG_FAILURE(code, "the keys of token '%s' are not listed", tokens->tokens[i]->label);
    }

    return result;
}

static void print_empty(const struct listing *listing)
{
    if (cli_options.is_json)
        cli_table_print(listing->table);
    else if (listing->selector.wants_secrets)
        puts("no secrets");
    else if (listing->selector.wants_certificates)
        puts("no certificates");
    else if (listing->is_noncompliant)
        puts("no noncompliant keys among the keys that this identity can see");
    else
        puts("no keys");
}

/* Needs no connection. If a file is unreadable, connecting reports that afterwards. */
static bool is_configured_as_client(void)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    struct km_error error = {0};
    struct km_tls *tls = NULL;

    if (km_client_conf_read(cluster_find_config(cli_options.config), &conf, &error) != KM_OK)
        return false;
    if (conf.jwt)
        return true;

    bool is_client = km_tls_new(conf.cluster, conf.certificate, NULL /* key_path */, conf.ca,
                                false /* is_server */, &tls, &error) == KM_OK &&
                     km_tls_self(tls)->role == KM_ROLE_CLIENT;
    km_tls_unref(tls);
    return is_client;
}

static enum cli_exit run(struct listing *listing)
{
    /* A default token must not narrow an administrator's check of all keys. */
    if (cli_options.token && !cli_options.is_token_given && !is_configured_as_client())
        cli_options.token = NULL;

    if (listing->is_destroyed && (listing->is_noncompliant || listing->shows_rotation))
        return KM_LOG_FAILURE(CLI_USAGE, "--destroyed excludes --noncompliant and --rotation");
    if (listing->is_destroyed)
        return trash_list_command(&listing->selector, listing->is_json_lines);

    listing->selector.is_by_key = !listing->has_all_versions && !listing->selector.object &&
                                  !listing->selector.wants_certificates;
    listing->secrets = listing->selector;
    listing->secrets.wants_secrets = true;
    cli_options.is_json |= listing->is_json_lines;
    listing->table = new_table(listing);

    enum cli_exit code =
        cli_options.token ? list_with_login(listing, cli_options.token) : list_all_tokens(listing);

    /* A mistyped name must not look like a key without findings. */
    const struct key_selector *selector = &listing->selector;
    const char *kind = selector->wants_certificates ? "certificate" : "key";
    if (code == CLI_OK && listing->n_matches == 0 &&
        (selector->label || selector->id || selector->object))
        code = KM_LOG_FAILURE(CLI_NOT_FOUND,
                              "no %s that this identity can see matches" KM_REMEDY
                              "see `keymoot %s list`",
                              listing->is_noncompliant ? "key or secret" : kind, kind);
    if (code == CLI_OK && listing->prefix && listing->n_rows == 0)
        code = secret_refuse_prefix(listing->prefix);

    if (!listing->is_json_lines && listing->n_rows > 0)
        print_rows(listing);
    else if (!listing->is_json_lines && !listing->expiring && code == CLI_OK)
        print_empty(listing);

    cli_table_free(listing->table);
    if (code == CLI_OK && listing->is_noncompliant && listing->n_rows > 0)
        return CLI_NONCOMPLIANT;
    return code;
}

enum cli_exit cli_key_list(void)
{
    struct listing listing = {0};
    const struct km_option options[] = {
        TOKEN_OPTION,
        KEY_FILTER_OPTIONS(&listing.selector, NULL /* the label is optional */),
        {"versions", KM_OPT_FLAG, &listing.has_all_versions, NULL,
         .help = "list every version, not only the current one"},
        {"rotation", KM_OPT_FLAG, &listing.shows_rotation, NULL,
         .help = "show when keys were created and are due, and if they are backed up"},
        {"noncompliant", KM_OPT_FLAG, &listing.is_noncompliant, NULL,
         .help = "list only keys and secrets that violate the policy"},
        {"destroyed", KM_OPT_FLAG, &listing.is_destroyed, NULL,
         .help = "list the destroyed objects of all kinds that an officer can bring back"},
        KEY_LIST_JSON_LINES_OPTION(&listing.is_json_lines),
        {0},
    };

    cli_parse(
        options,
        "A key pair has one row, that of its private key. JSON also has the public key.\n"
        "A key is noncompliant if its rotation is overdue, or if its algorithm is retiring or no "
        "longer allowed. If --noncompliant finds one, the exit status is 6.\n" ROLE_TEXT,
        "--noncompliant --context prod-auditor");
    return run(&listing);
}

/* Other options read a period as an age, but this one looks ahead. */
static bool read_deadline(const char *text, uint64_t *ret_ms)
{
    uint64_t period_ms = 0;

    if (!cli_parse_time("before", text, ret_ms))
        return false;
    if (text && km_duration_parse(text, &period_ms))
        *ret_ms = km_utc_ms() + period_ms;
    return true;
}

/* What one token or server refuses does not keep the rest from being listed. */
static enum cli_exit list_expiring(struct listing *listing, const char *before)
{
    KM_CLEANUP(expiry_list_fini) struct expiry_list list = {0};
    const bool is_named = listing->selector.label || key_selects_version(&listing->selector);

    if (listing->is_json_lines)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--json-lines is unsorted" KM_REMEDY "use --expiring with --json");
    if (!read_deadline(before, &list.before_ms))
        return CLI_USAGE;

    listing->expiring = &list;

    /* Without a gap, a failure means that the tokens could not be listed at all. */
    enum cli_exit code = run(listing);
    if (code != CLI_OK && (list.n_gaps == 0 || !cli_is_refusal(code)))
        return code;

    if (!is_named && cli_options.token)
        expiry_list_add_gap(&list, "tokens other than '%s'", cli_options.token);
    else if (!is_named && cluster_has_role(cluster_connect(), KM_ROLE_CLIENT))
        expiry_list_add_gap(&list, "tokens that the policy hides from this identity");

    enum cli_exit cluster_code = is_named ? CLI_OK : expiry_list_add_cluster(&list);

    expiry_list_print(&list);
    if (code == CLI_OK && cluster_code != CLI_OK)
        return KM_LOG_FAILURE(cluster_code,
                              "the list is incomplete" KM_REMEDY "see `keymoot doctor`");
    return code;
}

enum cli_exit cli_certificate_list(void)
{
    struct listing listing = {.selector.wants_certificates = true};
    const char *before = NULL;
    bool is_expiring = false;
    const struct km_option options[] = {
        TOKEN_OPTION,
        KEY_FILTER_OPTIONS(&listing.selector, NULL /* the label is optional */),
        {"expiring", KM_OPT_FLAG, &is_expiring, NULL,
         .help = "sort by expiry, and add issuers, identities, servers and CAs"},
        {"before", KM_OPT_TEXT, &before, "TIME",
         .help = "as --expiring, but only what expires before this time or within a period such as "
                 "30d"},
        KEY_LIST_JSON_LINES_OPTION(&listing.is_json_lines),
        {0},
    };

    cli_parse(options,
              "The list has the X.509 certificates of all key versions, and those without a key. "
              "`keymoot certificate show` has their issuers.\n"
              "With --expiring, what has expired comes first, and the last lines say what the list "
              "does not cover.\n" ROLE_TEXT,
              "--before 30d --context prod-auditor");
    return is_expiring || before ? list_expiring(&listing, before) : run(&listing);
}

enum cli_exit key_list_print_secrets(const char *prefix, bool is_json_lines)
{
    return run(&(struct listing){
        .selector.wants_secrets = true, .prefix = prefix, .is_json_lines = is_json_lines});
}
