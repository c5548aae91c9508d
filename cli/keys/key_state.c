/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot key suspend, resume and revoke. These commands return once the new state is in effect
 * on every server. Main thread.
 */
#include "cli/keys/keys.h"

#include "cli/client/last_use.h"
#include "common/pkcs11/cryptoki.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "libclient/key_request.h"

#define FINGERPRINT_LEN 16
#define KEYS_MAX 64 /* object ids in one request */

#define ROLE_TEXT "The command requires an officer certificate."
#define STATE_TEXT                                                                              \
    "All objects on the token with the same key material are affected and listed: both halves " \
    "of a key pair, and any copies. Session keys derived from the key stop working too. The "   \
    "command returns once no server uses the key.\n"                                            \
    "With --process, the key can still process data that it protected earlier (NIST SP "        \
    "800-57): it can verify, decrypt and unwrap, but not sign, encrypt, wrap or "               \
    "derive. Adding --process to a key's current state counts as resuming it.\n"                \
    "For a key that has been rotated, all versions are affected unless --version selects one. " \
    "An id or a fingerprint of one of its versions needs --version or --all-versions.\n"

struct options {
    struct key_selector selector;
    const char *secret; /* a name, instead of the options that select a key */
    unsigned version;   /* 0: all */
    bool has_all_versions;
    bool may_process;
};

static void swap_keys(struct key_list *list, size_t i, size_t j)
{
    Kmw__KeyInfo *key = list->keys[i];

    list->keys[i] = list->keys[j];
    list->keys[j] = key;
}

static const Kmw__KeyInfo *newest_version(const struct key_list *list)
{
    const Kmw__KeyInfo *newest = list->keys[0];

    for (size_t i = 1; i < list->n; i++)
        if (list->keys[i]->key_version > newest->key_version)
            newest = list->keys[i];
    return newest;
}

/* Without a fingerprint, nothing shows that two objects hold the same key. */
static bool is_same_key(const Kmw__KeyInfo *a, const Kmw__KeyInfo *b)
{
    return a->fingerprint.len > 0 && km_bytes_equal(a->fingerprint, b->fingerprint);
}

/* Moves version `number` of `series`, or all versions if that is 0, to the front of the list, and
 * then their copies. Returns the number of both. */
static size_t gather_versions(struct key_list *list, ProtobufCBinaryData series, unsigned number)
{
    size_t n = 0;

    for (size_t i = 0; i < list->n; i++) {
        const Kmw__KeyInfo *key = list->keys[i];

        if (km_bytes_equal(key->series, series) && (number == 0 || key->key_version == number))
            swap_keys(list, n++, i);
    }

    size_t n_versions = n;
    for (size_t i = n_versions; i < list->n; i++) {
        bool is_copy = false;

        for (size_t j = 0; j < n_versions; j++)
            is_copy |= is_same_key(list->keys[i], list->keys[j]);
        if (is_copy)
            swap_keys(list, n++, i);
    }

    return n;
}

static bool has_only_public_keys(const struct key_list *list)
{
    for (size_t i = 0; i < list->n; i++)
        if (list->keys[i]->class_ != CKO_PUBLIC_KEY)
            return false;
    return true;
}

/* Refuses a selection that a client may have steered to another key. */
static enum cli_exit check_selection(const struct key_selector *selector, struct key_list *list)
{
    const char *problem = NULL;

    if (list->n == 0 && selector->wants_secrets)
        return KM_LOG_FAILURE(CLI_NOT_FOUND,
                              "token '%s' has no such secret" KM_REMEDY "see `keymoot secret list`",
                              cli_options.token);
    if (list->n == 0)
        return KM_LOG_FAILURE(
            CLI_NOT_FOUND,
            "token '%s' has no such key" KM_REMEDY
            "%s, or use --fingerprint if the key's objects may have been renamed or destroyed",
            cli_options.token, key_explain_no_match(selector, cli_options.token));

    if (!selector->object && list->n == 1 && has_only_public_keys(list) &&
        list->keys[0]->is_trusted)
        return KM_LOG_FAILURE(
            CLI_REFUSED,
            "this names only a trusted public key, so nothing was changed" KM_REMEDY
            "to stop exports to it, use --object with the value from `keymoot key list --json`");

    if (gather_versions(list, newest_version(list)->series, 0 /* all */) != list->n)
        problem = "this names more than one key";
    else if (!selector->object && has_only_public_keys(list))
        problem = "this names only a public key";
    if (!problem)
        return CLI_OK;

    key_print(list->keys, list->n, cli_options.is_json);
    km_log(KM_LOG_ERROR,
           "%s, so nothing was changed" KM_REMEDY
           "use --fingerprint or --object with the value that `keymoot key list --json` shows for "
           "the private or secret key (any client can relabel a public key without a PIN)",
           problem);
    return CLI_REFUSED;
}

static bool is_rotated(const Kmw__KeyInfo *key)
{
    return key->key_version > 1 || !key->is_current;
}

/* Of the objects with one fingerprint, the server selects the oldest with other versions. */
static bool is_preferred(const Kmw__KeyInfo *key, const Kmw__KeyInfo *other)
{
    if (is_rotated(key) != is_rotated(other))
        return is_rotated(key);
    return key->created_ms < other->created_ms;
}

/* Returns an object of the key that the server will select, or NULL. */
static const Kmw__KeyInfo *find_named(const struct key_list *list, const Kmw__KeySetState *body)
{
    const Kmw__KeyInfo *named = NULL;

    for (size_t i = 0; i < list->n; i++) {
        const Kmw__KeyInfo *key = list->keys[i];

        if (body->n_ids > 0 &&
            (km_bytes_equal(key->id, body->ids[0]) || km_bytes_equal(key->series, body->ids[0])))
            return key;
        if (body->fingerprint.len == 0 || !km_bytes_equal(key->fingerprint, body->fingerprint))
            continue;

        if (!named || is_preferred(key, named))
            named = key;
    }

    return named;
}

static struct key_source source_of(const Kmw__TokenInfo *token)
{
    return (struct key_source){
        .client = cluster_connect(), .token = token->id, .token_label = token->label};
}

/* Adds the copies of the destroyed versions of `key` to the first `n` objects of the list. Returns
 * the new number. Exits on failure. */
static size_t gather_copies_of_destroyed(const Kmw__TokenInfo *token, const Kmw__KeyInfo *key,
                                         struct key_list *list, size_t n)
{
    Kmw__Key reference = key_reference(key->id, 0 /* version */);
    Kmw__KeyShow body = KMW__KEY_SHOW__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    body.key = &reference;
    request.token = token->id;
    cli_exit_on_failure(CLI_LOGGED(cluster_try_call, cluster_connect(), &request, &reply));

    for (size_t i = 0; i < reply->key_show->n_versions; i++)
        for (size_t j = n; j < list->n; j++)
            if (is_same_key(reply->key_show->versions[i], list->keys[j]))
                swap_keys(list, n++, j);

    return n;
}

/* Shows every object that a revocation would affect, copies included, and asks. That takes a
 * listing of the whole token, which must not delay a revocation with --yes; its result names the
 * same objects. */
static void confirm_revocation(const Kmw__TokenInfo *token, const struct options *opt,
                               const Kmw__KeySetState *body)
{
    const struct key_selector all = {.wants_secrets = opt->selector.wants_secrets};
    struct key_list list = {0};
    size_t n = 0;

    if (cli_options.confirm.yes && !cli_options.confirm.dry_run)
        return;

    cli_exit_on_failure(key_find_in(cluster_connect(), token->id, &all, &list));

    const Kmw__KeyInfo *named = find_named(&list, body);
    if (named)
        n = gather_versions(&list, named->series, opt->version);
    if (named && opt->version == 0)
        n = gather_copies_of_destroyed(token, named, &list, n);

    km_print(stderr,
             "These objects on token '%s' would be revoked. This cannot be undone; "
             "to disable a key temporarily, use `keymoot key suspend`.\n",
             cli_options.token);
    key_print(list.keys, n, false /* is_json */);
    if (cli_options.is_json)
        key_print(list.keys, n, true /* is_json */);
    if (n > 0) {
        const struct key_source source = source_of(token);
        const struct last_use use = last_use_fetch(&source, list.keys, n);

        last_use_print(stderr, &use);
    }

    key_list_free(&list);
    if (n == 0 && body->n_ids == 0)
        km_log(KM_LOG_WARN, "no object on the token has this fingerprint now; check it against "
                            "`keymoot key list --json`");
    cluster_confirm_or_exit("Revoke this key?");
}

static enum cli_exit change(const Kmw__TokenInfo *token, const struct options *opt,
                            Kmw__KeySetState body)
{
    if (body.state == KMW__KEY_STATE__KEY_DEACTIVATED ||
        body.state == KMW__KEY_STATE__KEY_COMPROMISED)
        confirm_revocation(token, opt, &body);

    const Kmw__Reply *reply = cluster_change_or_exit(token, &body.base);
    if (reply->result_case != KMW__REPLY__RESULT_KEY_LIST)
        return CLI_OK;

    const Kmw__KeyListReply *done = reply->key_list;
    key_print(done->keys, done->n_keys, cli_options.is_json);
    km_result_set("changed=%d", !reply->is_unchanged);
    if (!cli_options.is_json && done->n_keys > 0)
        printf("%s%zu object%s with this key %s\n", done->next.len > 0 ? "more than " : "",
               done->n_keys, done->n_keys == 1 ? "" : "s",
               reply->is_unchanged ? "had this state already" : "changed");

    /* A mistyped fingerprint must not look like a success. */
    if (done->n_keys == 0 && body.n_ids == 0)
        return KM_LOG_FAILURE(
            CLI_FAILED,
            "the state is recorded, but no object on the token has this fingerprint now" KM_REMEDY
            "check it against `keymoot key list --json`");
    return CLI_OK;
}

static bool has_version(const struct key_list *list, const Kmw__KeyInfo *version)
{
    for (size_t i = 0; i < list->n; i++)
        if (km_bytes_equal(list->keys[i]->series, version->series) &&
            list->keys[i]->key_version == version->key_version)
            return true;
    return false;
}

/* Refuses to change all versions of a key if the objects in `named` are only some of them. */
static enum cli_exit check_whole_key(const struct key_source *source, const struct key_list *named)
{
    for (size_t i = 0; i < named->n; i++) {
        const Kmw__KeyInfo *key = named->keys[i];
        const struct key_selector selector = {.series = key->series};
        KM_CLEANUP(key_list_free) struct key_list versions = {0};

        KM_TRY(key_find_in(source->client, source->token, &selector, &versions));
        for (size_t j = 0; j < versions.n; j++)
            if (!has_version(named, versions.keys[j]))
                return key_refuse_one_version(key->key_version);
    }

    return CLI_OK;
}

/* Refuses if the objects in `named`, which an id or a fingerprint has selected, are not those that
 * the options would change. */
static enum cli_exit check_named(const struct key_source *source, const struct options *opt,
                                 const struct key_list *named)
{
    if (opt->has_all_versions || named->n == 0)
        return CLI_OK;
    if (opt->version == 0)
        return check_whole_key(source, named);

    for (size_t i = 0; i < named->n; i++)
        if (named->keys[i]->key_version == opt->version)
            return CLI_OK;
    return key_refuse_other_version(named->keys[0]->key_version, opt->version);
}

static enum cli_exit change_by_attributes(struct km_client *client, const struct options *opt,
                                          Kmw__KeySetState body)
{
    struct key_selector selector = opt->selector;
    ProtobufCBinaryData ids[KEYS_MAX];
    KM_CLEANUP(key_list_free) struct key_list list = {0};
    const Kmw__TokenInfo *token = cluster_require_token(client, cli_options.token);
    const struct key_source source = source_of(token);

    KM_TRY(key_match_at(&source, &selector, &list));
    KM_TRY(check_selection(&selector, &list));

    if (key_selects_version(&selector))
        KM_TRY(check_named(&source, opt, &list));

    const Kmw__KeyInfo *key = newest_version(&list);

    body.fingerprint = key->fingerprint;
    body.ids = ids;
    for (size_t i = 0; i < list.n && i < KEYS_MAX; i++)
        ids[body.n_ids++] = list.keys[i]->id;
    return change(token, opt, body);
}

/* As check_named, for the objects with a fingerprint. */
static enum cli_exit check_fingerprint(const Kmw__TokenInfo *token, const struct options *opt,
                                       ProtobufCBinaryData fingerprint)
{
    const struct key_source source = source_of(token);
    const struct key_selector selector = {.fingerprints = &fingerprint, .n_fingerprints = 1};
    KM_CLEANUP(key_list_free) struct key_list list = {0};
    size_t n = 0;

    KM_TRY(key_find_in(source.client, source.token, &selector, &list));
    for (size_t i = 0; i < list.n; i++)
        if (km_bytes_equal(list.keys[i]->fingerprint, fingerprint))
            list.keys[n++] = list.keys[i];

    list.n = n;
    return check_named(&source, opt, &list);
}

static enum cli_exit change_by_fingerprint(struct km_client *client, const struct options *opt,
                                           Kmw__KeySetState body)
{
    const struct key_selector *selector = &opt->selector;
    uint8_t fingerprint[FINGERPRINT_LEN];
    size_t len = 0;

    if (!key_read_hex(selector->fingerprint, fingerprint, sizeof(fingerprint), &len) ||
        len != sizeof(fingerprint))
        return KM_LOG_FAILURE(CLI_USAGE, "--fingerprint takes 32 hexadecimal digits, not '%s'",
                              selector->fingerprint);

    const Kmw__TokenInfo *token = cluster_require_token(client, cli_options.token);

    body.fingerprint = km_bytes(fingerprint, len);
    if (!opt->has_all_versions)
        KM_TRY(check_fingerprint(token, opt, body.fingerprint));
    return change(token, opt, body);
}

static enum cli_exit run(struct options *opt, Kmw__KeyState state)
{
    struct key_selector *selector = &opt->selector;
    Kmw__KeySetState body = KMW__KEY_SET_STATE__INIT;
    bool has_attributes = selector->id || selector->label || selector->object;

    if (has_attributes + (selector->fingerprint != NULL) + (opt->secret != NULL) != 1)
        return KM_LOG_FAILURE(
            CLI_USAGE, "select a key either with a label, --id or --object, or with --fingerprint "
                       "alone, or a secret with --secret alone" KM_REMEDY "see `keymoot key list`");
    if (opt->version > 0 && opt->has_all_versions)
        return KM_LOG_FAILURE(CLI_USAGE, KEY_VERSION_OPTIONS_CONFLICT);

    if (opt->secret) {
        selector->label = opt->secret;
        selector->wants_secrets = true;
    }

    struct km_client *client = cluster_connect();

    if (cluster_has_role(client, KM_ROLE_CLIENT))
        return KM_LOG_FAILURE(
            CLI_DENIED, "the role client may not change a key's state" KM_REMEDY
                        "use --config with an officer's certificate, or retire an old version with "
                        "`keymoot key revoke --deactivated --process` and --version");

    body.state = state;
    body.may_process = opt->may_process;
    body.version = opt->version;
    if (!selector->fingerprint)
        return change_by_attributes(client, opt, body);
    return change_by_fingerprint(client, opt, body);
}

/* clang-format off */
#define STATE_OPTIONS \
    KEY_NAME_OPTIONS(&opt.selector), \
    {"fingerprint", KM_OPT_TEXT, &opt.selector.fingerprint, "HEX", \
     .help = "select by fingerprint, from `keymoot key list --json`"}, \
    {"secret", KM_OPT_TEXT, &opt.secret, "NAME", .help = "select a secret instead of a key"}, \
    KEY_VERSION_OPTION(&opt.version, "change only this version of a rotated key"), \
    KEY_ALL_VERSIONS_OPTION(&opt.has_all_versions)
#define PROCESS_OPTION \
    {"process", KM_OPT_FLAG, &opt.may_process, NULL, \
     .help = "still decrypt, unwrap and, unless compromised, verify"}
/* clang-format on */

enum cli_exit cli_key_suspend(void)
{
    struct options opt = {0};
    const struct km_option options[] = {STATE_OPTIONS, PROCESS_OPTION, {0}};
    cli_parse(options,
              "Undo this with `keymoot key resume`.\n" STATE_TEXT
              "The command requires an operator or officer certificate.",
              "tls --token web");
    return run(&opt, KMW__KEY_STATE__KEY_SUSPENDED);
}

enum cli_exit cli_key_resume(void)
{
    struct options opt = {0};
    const struct km_option options[] = {STATE_OPTIONS, {0}};
    cli_parse(options, "A revoked key cannot be resumed. " ROLE_TEXT, "tls --token web");
    return run(&opt, KMW__KEY_STATE__KEY_ACTIVE);
}

enum cli_exit cli_key_revoke(void)
{
    struct options opt = {0};
    bool is_deactivated = false;
    const struct km_option options[] = {
        STATE_OPTIONS,
        PROCESS_OPTION,
        {"deactivated", KM_OPT_FLAG, &is_deactivated, NULL,
         .help = "mark the key as deactivated instead of compromised"},
        {0},
    };

    cli_parse(
        options,
        "This cannot be undone.\n" STATE_TEXT
        "With --version, --deactivated and --process, the command retires an old version of a key, "
        "and refuses the current one. A client may do that with the token's user PIN. Everything "
        "else requires an officer certificate.",
        "tls --token web");

    bool is_retirement =
        is_deactivated && opt.may_process && opt.version > 0 && !opt.has_all_versions;
    if (is_retirement && !opt.selector.fingerprint && !opt.secret)
        return key_retire_version(&opt.selector, opt.version);

    Kmw__KeyState state =
        is_deactivated ? KMW__KEY_STATE__KEY_DEACTIVATED : KMW__KEY_STATE__KEY_COMPROMISED;

    return run(&opt, state);
}
