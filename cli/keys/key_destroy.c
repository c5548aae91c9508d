/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot key destroy: destroys a key or one of its versions, or cancels that during the waiting
 * period. The request names an object that was shown, and never a label. Main thread.
 */
#include "cli/client/key.h"
#include "cli/client/last_use.h"
#include "cli/keys/trash.h"
#include "libclient/key_name.h"
#include "libclient/key_request.h"

#include "common/pkcs11/cryptoki.h"
#include "common/util/duration.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <string.h>

#define NAME_SIZE (KM_QUOTED_SIZE + 64)

struct options {
    struct key_selector selector;
    unsigned version; /* 0: all */
    bool has_all_versions;
    bool cancels;
    bool erases;
    const char *new_label;
};

/* The key that the options select. */
struct target {
    const Kmw__KeyInfo *listed;
    const Kmw__KeyShowReply *show;
    char name[NAME_SIZE]; /* such as "version 2 of key 'tls'" */
};

static void name_target(const struct options *opt, struct target *target)
{
    const Kmw__KeyInfo *key = target->listed;
    char version[32] = "";

    if (opt->version > 0)
        snprintf(version, sizeof(version), "version %u of ", opt->version);

    snprintf(target->name, sizeof(target->name), "%s%s '%s'", version,
             key->class_ == CKO_PUBLIC_KEY ? "public key" : "key", KM_LABEL_TEXT(key_name_of(key)));
}

static bool is_selected(const struct options *opt, const Kmw__KeyInfo *version)
{
    return version->state != KMW__KEY_STATE__KEY_DESTROYED &&
           (opt->version == 0 || version->key_version == opt->version);
}

/* The numbers of versions that are not destroyed. */
struct counts {
    size_t selected;
    size_t waiting;   /* of the selected ones */
    size_t remaining; /* neither selected nor waiting */
};

static struct counts count_versions(const struct options *opt, const Kmw__KeyShowReply *show)
{
    struct counts counts = {0};

    for (size_t i = 0; i < show->n_versions; i++) {
        const Kmw__KeyInfo *version = show->versions[i];

        if (is_selected(opt, version)) {
            counts.selected++;
            counts.waiting += version->erase_ms != 0;
        } else if (version->state != KMW__KEY_STATE__KEY_DESTROYED) {
            counts.remaining += version->erase_ms == 0;
        }
    }

    return counts;
}

static void print_selected(const struct options *opt, const Kmw__KeyShowReply *show)
{
    struct cli_table *table = key_versions_new(false /* is_json */);

    for (size_t i = 0; i < show->n_versions; i++) {
        if (!is_selected(opt, show->versions[i]))
            continue;

        key_versions_add(table, show->versions[i], false /* is_json */);
        km_result_append("versions", "version=%u", show->versions[i]->key_version);
    }

    cli_table_print(table);
    cli_table_free(table);
}

/* Returns the last time at which something will be erased, or 0. Exits on failure. */
static uint64_t send_request(struct login *login, const struct options *opt,
                             const struct target *target)
{
    struct km_error error = {0};
    Kmw__Key key = key_reference(target->listed->id, opt->version);
    uint64_t erase_ms = 0;
    enum cli_exit code =
        cli_status_of(key_request_destroy(login, key, opt->cancels, &erase_ms, &error));

    if (code != CLI_OK)
        cli_exit(cli_fail(code, &error));
    return erase_ms;
}

/* --- destroying --- */

/* Refuses what the servers would refuse too, so that the user is not asked in vain. */
static enum cli_exit check_version(const struct options *opt, const struct target *target)
{
    const Kmw__KeyShowReply *show = target->show;

    if (opt->version == 0 || count_versions(opt, show).remaining == 0)
        return CLI_OK;

    if (show->mode == KMW__ROTATION_MODE__ROTATION_TRANSPARENT && opt->version == 1)
        return KM_LOG_FAILURE(CLI_REFUSED,
                              "%s is destroyed only with the whole key, because applications use "
                              "all versions through version 1" KM_REMEDY
                              "an officer can disable it with `keymoot key revoke --version 1`",
                              target->name);
    if (show->key->is_current && show->key->key_version == opt->version)
        return KM_LOG_FAILURE(
            CLI_REFUSED,
            "%s is the current one" KM_REMEDY
            "rotate the key first, or leave out --version to destroy all versions",
            target->name);

    return CLI_OK;
}

/* If the user has named one version, refuses to destroy another one, or all. */
static enum cli_exit check_name(const struct options *opt, const struct target *target)
{
    uint32_t named = target->listed->key_version;

    if (opt->has_all_versions || opt->version == named ||
        !key_singles_out_version(&opt->selector, target->show))
        return CLI_OK;
    if (opt->version > 0)
        return key_refuse_other_version(named, opt->version);

    return count_versions(opt, target->show).selected == 1 ? CLI_OK : key_refuse_one_version(named);
}

static bool is_copy(const struct options *opt, const struct target *target,
                    const Kmw__KeyInfo *other)
{
    if (other->class_ != target->listed->class_ || other->erase_ms != 0 ||
        other->fingerprint.len == 0 || km_bytes_equal(other->series, target->listed->series))
        return false;

    for (size_t i = 0; i < target->show->n_versions; i++)
        if (is_selected(opt, target->show->versions[i]) &&
            km_bytes_equal(other->fingerprint, target->show->versions[i]->fingerprint))
            return true;

    return false;
}

static bool is_its_certificate(const struct options *opt, const struct target *target,
                               const Kmw__KeyInfo *certificate)
{
    if (certificate->erase_ms != 0)
        return false;
    if (opt->version == 0 && certificate->label.len > 0 &&
        km_bytes_equal(certificate->label, target->listed->label))
        return true;

    for (size_t i = 0; i < target->show->n_versions && certificate->cka_id.len > 0; i++)
        if (is_selected(opt, target->show->versions[i]) &&
            km_bytes_equal(certificate->cka_id, target->show->versions[i]->cka_id))
            return true;

    return false;
}

static void print_copies(struct login *login, const struct options *opt,
                         const struct target *target)
{
    const Kmw__KeyShowReply *show = target->show;
    KM_CLEANUP(km_freep) ProtobufCBinaryData *values = km_calloc(show->n_versions, sizeof(*values));
    const struct key_selector selector = {.fingerprints = values,
                                          .n_fingerprints = show->n_versions};
    KM_CLEANUP(key_list_free) struct key_list list = {0};
    size_t n = 0;

    for (size_t i = 0; i < show->n_versions; i++)
        values[i] = show->versions[i]->fingerprint;

    cli_exit_on_failure(key_find_with_login(login, &selector, &list));
    for (size_t i = 0; i < list.n; i++)
        if (is_copy(opt, target, list.keys[i]))
            list.keys[n++] = list.keys[i];

    km_result_set("copies_left=%zu", n);
    if (n > 0) {
        puts("\nThese copies of the key remain. To remove one that no application needs, run\n"
             "`keymoot key destroy --object OBJECT`:\n");
        key_print(list.keys, n, false /* is_json */);
    }
}

/* Lists, in order, at least the certificates with the key's label or a CKA_ID of its versions. One
 * may appear twice. */
static void find_certificates(struct login *login, const struct target *target,
                              struct key_list *ret)
{
    const Kmw__KeyShowReply *show = target->show;
    KM_CLEANUP(km_freep) ProtobufCBinaryData *ids = km_calloc(show->n_versions, sizeof(*ids));
    struct key_selector by_id = {.wants_certificates = true, .cka_ids = ids};
    const struct key_selector by_label = {.wants_certificates = true,
                                          .label_bytes = target->listed->label};

    for (size_t i = 0; i < show->n_versions; i++)
        if (show->versions[i]->cka_id.len > 0)
            ids[by_id.n_cka_ids++] = show->versions[i]->cka_id;

    if (by_id.n_cka_ids > 0)
        cli_exit_on_failure(key_find_with_login(login, &by_id, ret));
    if (by_label.label_bytes.len > 0)
        cli_exit_on_failure(key_find_with_login(login, &by_label, ret));
    key_list_sort(ret);
}

static void print_remaining_certificates(struct login *login, const struct options *opt,
                                         const struct target *target)
{
    KM_CLEANUP(key_list_free) struct key_list list = {0};
    size_t n = 0;

    find_certificates(login, target, &list);
    for (size_t i = 0; i < list.n; i++) {
        bool is_repeated = n > 0 && km_bytes_equal(list.keys[i]->id, list.keys[n - 1]->id);

        if (!is_repeated && is_its_certificate(opt, target, list.keys[i]))
            list.keys[n++] = list.keys[i];
    }

    km_result_set("certificates_left=%zu", n);
    if (n > 0) {
        puts("\nThese certificates remain. Remove them with a PKCS#11 tool, such as\n"
             "`pkcs11-tool --delete-object --type cert --id ID`:\n");
        key_print(list.keys, n, false /* is_json */);
    }
}

static bool has_backend(const struct options *opt, const Kmw__KeyShowReply *show,
                        const char *backend)
{
    for (size_t i = 0; i < show->n_versions; i++)
        if (is_selected(opt, show->versions[i]) && !strcmp(show->versions[i]->backend, backend))
            return true;

    return false;
}

static void print_consequences(const struct options *opt, const Kmw__KeyShowReply *show)
{
    char wait[KM_DURATION_TEXT_MAX];

    puts("Any data that is encrypted under it would be lost.");

    if (show->destruction_wait_ms > 0)
        km_print(
            stdout,
            "It would be disabled now and erased after %s. Until then, --cancel restores it.\n",
            km_duration_text(show->destruction_wait_ms, wait));
    else if (count_versions(opt, show).waiting > 0)
        puts("A waiting period has begun, and nothing is erased before it ends.");
    else if (show->undo_ms > 0)
        km_print(stdout, "It would be erased after %s. Until then, an officer can bring it back.\n",
                 km_duration_text(show->undo_ms, wait));
    else
        puts("It would be erased at once. This cannot be undone.");
}

static void explain(struct login *login, const struct options *opt, const struct target *target)
{
    const Kmw__KeyShowReply *show = target->show;
    const struct last_use use = last_use_fetch_versions(login, show, opt->version);

    km_print(stdout, "This destroys %s in token '%s'%s:\n\n", target->name, cli_options.token,
             target->listed->class_ == CKO_PRIVATE_KEY ? ", with its public key and certificates"
                                                       : "");
    print_selected(opt, show);
    putchar('\n');
    last_use_print(stdout, &use);

    /* Omit the warnings if no question follows, because they would read as the result. */
    if (!cli_options.confirm.yes || cli_options.confirm.dry_run)
        print_consequences(opt, show);

    if (has_backend(opt, show, "adopted"))
        km_print(
            stdout,
            "Of an adopted key, only the record is erased. The key itself stays in the HSMs until "
            "you delete it with the vendor's tools.\n");
    if (has_backend(opt, show, "hsm"))
        puts("If the HSMs are in native mode, no keymoot backup can bring back an erased key.");
}

static enum cli_exit destroy(struct login *login, const struct options *opt,
                             const struct target *target)
{
    char time[KM_TIME_SIZE];

    KM_TRY(check_name(opt, target));
    KM_TRY(check_version(opt, target));

    explain(login, opt, target);
    print_copies(login, opt, target);

    cluster_confirm_or_exit("Destroy it?");

    uint64_t erase_ms = send_request(login, opt, target);
    struct counts before = count_versions(opt, target->show);

    km_result_set("erase_at=%s changed=%d", km_format_time(erase_ms, time),
                  erase_ms == 0 || before.waiting < before.selected);
    if (erase_ms == 0)
        printf("Destroyed %s.\nIt was erased at once.\n", target->name);
    else if (target->show->destruction_wait_ms == 0 && before.waiting == 0)
        printf("Destroyed %s.\nUntil %s, an officer can undo this with --cancel.\n", target->name,
               km_format_time(erase_ms, time));
    else
        printf("Disabled %s. It will be erased at %s.\n", target->name,
               km_format_time(erase_ms, time));

    /* The servers decide which certificates go with the key. */
    if (target->listed->class_ == CKO_PRIVATE_KEY)
        print_remaining_certificates(login, opt, target);
    return CLI_OK;
}

/* --- canceling --- */

/* Asks the user if another key has the label now. The servers do not refuse that, because any
 * application could then keep a key from being saved. */
static void confirm_label(struct login *login, const struct target *target)
{
    const Kmw__KeyInfo *key = target->listed;
    KM_CLEANUP(key_list_free) struct key_list list = {0};
    const struct key_selector selector = {
        .label = key->label.len == 0 ? "" : NULL, .label_bytes = key->label, .is_by_key = true};
    size_t n = 0;

    cli_exit_on_failure(key_find_with_login(login, &selector, &list));

    for (size_t i = 0; i < list.n; i++) {
        Kmw__KeyInfo *other = list.keys[i];

        if (other->erase_ms == 0 && other->class_ == key->class_ &&
            !km_bytes_equal(other->series, key->series))
            list.keys[n++] = other;
    }

    if (n > 0) {
        puts("\nAnother key has this label now:\n");
        key_print(list.keys, n, false /* is_json */);
        puts("\nApplications that search by label will find both keys, and may use either.");
    }

    if (n > 0 || cli_options.confirm.dry_run)
        cluster_confirm_or_exit("Restore it?");
}

static enum cli_exit cancel(struct login *login, const struct options *opt,
                            const struct target *target)
{
    size_t n_waiting = count_versions(opt, target->show).waiting;

    km_result_set("canceled=%zu changed=%d", n_waiting, n_waiting > 0);
    if (n_waiting == 0) {
        printf("No destruction of %s is scheduled.\n", target->name);
        if (login_is_client(login))
            km_print(stdout, TRASH_ASK_OFFICER);
        return CLI_OK;
    }

    printf("This restores %s in token '%s':\n\n", target->name, cli_options.token);
    print_selected(opt, target->show);

    confirm_label(login, target);

    send_request(login, opt, target);
    printf("Canceled the destruction of %s.\n", target->name);
    return CLI_OK;
}

/* The trash does not have the key, or only an officer could look there. */
static enum cli_exit check_in_token(struct login *login, const struct options *opt)
{
    KM_CLEANUP(key_list_free) struct key_list list = {0};
    struct key_selector selector = opt->selector;
    struct km_error error = {0};
    enum cli_exit code =
        cli_status_of(key_match(&(struct key_source){.login = login}, &selector, &list, &error));

    if (code != CLI_OK)
        return cli_fail(code, &error);
    if (list.n == 0)
        return KM_LOG_FAILURE(CLI_NOT_FOUND,
                              "token '%s' has no such key" KM_REMEDY
                              "an officer can bring back those in `keymoot key list --destroyed`",
                              cli_options.token);
    if (opt->new_label)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "the key is still in its token" KM_REMEDY "leave out --new-label");
    return CLI_OK;
}

/* --- the command --- */

enum cli_exit cli_key_destroy(void)
{
    struct options opt = {0};
    const struct km_option options[] = {
        KEY_NAME_OPTIONS(&opt.selector),
        KEY_VERSION_OPTION(&opt.version, "only this version (default: all)"),
        KEY_ALL_VERSIONS_OPTION(&opt.has_all_versions),
        {"cancel", KM_OPT_FLAG, &opt.cancels, NULL,
         .help = "restore a key during its waiting period"},
        {"new-label", KM_OPT_TEXT, &opt.new_label, "LABEL",
         .help = "with --cancel: restore it under this label, if its own is taken"},
        TRASH_ERASE_OPTION(&opt.erases),
        {0},
    };

    cli_parse(
        options,
        "The command destroys all versions of the key, with their public keys and "
        "certificates. It leaves copies, and an adopted key stays in its HSMs. Older backups "
        "still hold the key, unless it is an adopted or native HSM key.\n"
        "The key is gone at once, and is erased after seven days, or after the waiting period "
        "in the policy. Until then, an officer can bring it back with --cancel.\n"
        "A client needs the token's user PIN. An officer needs none.",
        "card-2019 --token pay --dry-run");
    opt.selector.prefers_waiting = opt.cancels;
    opt.selector.keeps_public_key = true;

    if (opt.cancels && opt.erases)
        return KM_LOG_FAILURE(CLI_USAGE, TRASH_OPTIONS_CONFLICT);
    if (opt.new_label && !opt.cancels)
        return KM_LOG_FAILURE(CLI_USAGE, "--new-label needs --cancel");
    if (opt.version > 0 && opt.has_all_versions)
        return KM_LOG_FAILURE(CLI_USAGE, KEY_VERSION_OPTIONS_CONFLICT);
    if (opt.erases)
        return trash_erase_key(&opt.selector, opt.version, opt.has_all_versions);

    enum cli_exit code = CLI_PROCEED;
    if (opt.cancels)
        code = trash_cancel_key(&opt.selector, opt.version, opt.new_label);
    if (code != CLI_PROCEED)
        return code;

    struct login *login = login_connect();
    if (opt.cancels)
        KM_TRY(check_in_token(login, &opt));

    struct target target = {.listed = key_require_one(login, &opt.selector)};

    target.show = key_require_versions(login, target.listed);
    name_target(&opt, &target);
    if (count_versions(&opt, target.show).selected == 0)
        return KM_LOG_FAILURE(CLI_NOT_FOUND,
                              "%s does not exist or was erased" KM_REMEDY "see `keymoot key show`",
                              target.name);

    return opt.cancels ? cancel(login, &opt, &target) : destroy(login, &opt, &target);
}
