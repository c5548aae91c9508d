/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot key rotate and promote, and the retirement of a version. Each sends one change, and then
 * reports the state of the version and the next step. Repeating an interrupted command is safe.
 * Main thread.
 */
#include "cli/keys/keys.h"

#include "cli/client/certificate.h"
#include "cli/client/last_use.h"
#include "libclient/key_request.h"
#include "common/pkcs11/cryptoki.h"
#include "common/policy/policy.h"
#include "common/util/clock.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <string.h>

#define ROLE_TEXT "A client needs the token's user PIN. An officer needs none."

/* clang-format off */
#define BY_ID_OPTION(target) \
    {"selected-by-id", KM_OPT_FLAG, target, NULL, \
     .help = "state that all applications select this key's versions by CKA_ID"}
/* clang-format on */

struct command {
    struct key_selector selector;
    unsigned version; /* 0: none is selected */
    bool is_selected_by_id;

    /* For `rotate`: */
    Kmw__RotationMode mode;
    bool is_compromised;
    bool promotes;

    struct login *login;
    const Kmw__KeyShowReply *before; /* the key's versions */
    uint32_t named;                  /* the version that the selector has found */
    Kmw__Reply *after;
};

/* --- common steps --- */

static enum cli_exit run(struct command *command, enum cli_exit (*step)(struct command *command))
{
    struct key_selector *selector = &command->selector;

    command->login = login_connect();
    const Kmw__KeyInfo *key = key_require_one(command->login, selector);
    command->before = key_require_versions(command->login, key);
    command->named = key->key_version;

    if (command->version == 0 && key_selects_version(selector))
        command->version = key->key_version;
    if (command->version > 0)
        key_require_version(command->before, command->version);

    enum cli_exit code = step(command);
    kmw__reply__free_unpacked(command->after, NULL);
    return code;
}

/* For a change that cannot be undone. */
static enum cli_exit check_name(const struct command *command)
{
    if (command->version != 0 && command->version != command->named &&
        key_singles_out_version(&command->selector, command->before))
        return key_refuse_other_version(command->named, command->version);
    return CLI_OK;
}

/* Sends the change, or exits. Returns the version that it made, or else command->version. */
static const Kmw__KeyInfo *change(struct command *command, ProtobufCMessage *body)
{
    uint32_t number = command->version;
    Kmw__Reply *reply = NULL;

    cli_exit_on_failure(login_change(command->login, body, &reply));

    if (reply->result_case == KMW__REPLY__RESULT_OBJECTS && reply->objects->n_objects > 0)
        number = reply->objects->objects[0]->key_version;
    cluster_free_reply(&reply);

    enum cli_exit code =
        key_fetch_versions(command->login, command->before->key->id, &command->after);
    const Kmw__KeyInfo *version =
        code == CLI_OK ? key_find_version(command->after->key_show, number) : NULL;
    if (version)
        return version;

    cli_exit(KM_LOG_FAILURE(code == CLI_OK ? CLI_FAILED : code,
                            "the change was made, but version %u cannot be shown" KM_REMEDY
                            "see `keymoot key show`",
                            number));
}

static const char *mode_name(const Kmw__Reply *versions)
{
    return km_rotation_mode_name((enum km_rotation_mode)versions->key_show->mode);
}

static const char *id_text(const Kmw__KeyInfo *version, char ret[KM_HEX_SIZE(KEY_ID_MAX)])
{
    return km_hex_encode(version->cka_id.data, version->cka_id.len, ret, KM_HEX_SIZE(KEY_ID_MAX));
}

static json_t *version_json(const struct command *command, const Kmw__KeyInfo *version)
{
    char id[KM_HEX_SIZE(KEY_ID_MAX)];

    return json_pack("{s:I, s:s, s:s, s:s, s:b, s:b, s:b}", "version",
                     (json_int_t)version->key_version, "id", id_text(version, id), "mode",
                     mode_name(command->after), "state", key_state_name(version->state),
                     "is_current", version->is_current, "may_process", version->may_process,
                     "awaits_backup", version->awaits_backup);
}

static void print_last_use(const struct command *command)
{
    const struct last_use use =
        last_use_fetch_versions(command->login, command->before, command->version);

    last_use_print(stderr, &use);
}

static void warn_of_derivation(const struct command *command)
{
    for (size_t i = 0; i < command->before->n_usages; i++)
        if (strcmp(command->before->usages[i], "derive") == 0)
            fputs("It will no longer derive keys, not even those that protect existing data.\n",
                  stderr);
}

/* Returns 0 if the version has no certificate. */
static uint64_t chain_end_ms(const struct command *command, const Kmw__KeyInfo *version)
{
    KM_CLEANUP(certificate_chain_freep) STACK_OF(X509) *chain = NULL;

    if (certificate_chain_fetch(command->login, version, CERTIFICATE_TO_SHOW, &chain) != CLI_OK)
        return 0;
    return certificate_chain_end_ms(chain);
}

static void warn_of_missing_certificate(const struct command *command, const Kmw__KeyInfo *version)
{
    if (!version->is_current || version->class_ != CKO_PRIVATE_KEY)
        return;

    uint64_t end_ms = chain_end_ms(command, version);
    if (end_ms > km_utc_ms())
        return;

    /* A key that had no certificate before the change is not missing one. */
    if (end_ms == 0 && chain_end_ms(command, command->before->key) == 0)
        return;

    km_log(KM_LOG_WARN, "version %u has %s; run `keymoot key csr` and `keymoot certificate import`",
           version->key_version,
           end_ms > 0 ? "an expired certificate"
                      : "no certificate, so applications no longer find one");
}

/* --- rotate --- */

static void confirm_replacement(const struct command *command)
{
    if (cli_options.confirm.yes && !cli_options.confirm.dry_run)
        return;

    km_print(stderr,
             "Version %u and its copies would be revoked as compromised, and the key would get a "
             "new version. This cannot be undone.\n",
             command->version);
    print_last_use(command);
    warn_of_derivation(command);

    const Kmw__KeyInfo *current = command->before->key;
    if (current->key_version == command->version && current->class_ == CKO_PRIVATE_KEY &&
        chain_end_ms(command, current) > 0)
        km_log(KM_LOG_WARN, "the version that replaces it needs a certificate of its own");

    km_result_merge(json_pack("{s:{s:I}}", "revoked", "version", (json_int_t)command->version));
    cluster_confirm_or_exit("Revoke and replace this version?");
}

/* True if the new version stays prepared until somebody promotes it. */
static bool needs_promotion(const struct command *command)
{
    const Kmw__KeyShowReply *show = command->after->key_show;
    bool replaces_current = command->promotes ||
                            (command->is_compromised && command->version == show->key->key_version);

    if (show->mode != KMW__ROTATION_MODE__ROTATION_STAGED)
        return false;
    return !replaces_current || (show->promotion_problem[0] != '\0' && !command->is_selected_by_id);
}

static void print_new_version(const struct command *command, const Kmw__KeyInfo *version)
{
    const Kmw__KeyShowReply *show = command->after->key_show;
    bool is_new = !key_find_version(command->before, version->key_version);
    bool is_found_by_id = show->mode != KMW__ROTATION_MODE__ROTATION_TRANSPARENT;
    char id[KM_HEX_SIZE(KEY_ID_MAX)];

    km_print(stdout, "Version %u %s (%s rotation%s%s).\n", version->key_version,
             is_new ? "was created" : "exists already", mode_name(command->after),
             is_found_by_id ? ", CKA_ID " : "", is_found_by_id ? id_text(version, id) : "");

    if (version->is_current) {
        puts("It is the current version.");
        return;
    }

    /* A simultaneous rotation has overtaken this one. */
    if (!version->is_prepared) {
        printf("Version %u has replaced it since.\n", show->key->key_version);
        return;
    }

    if (version->awaits_backup)
        km_print(stdout,
                 "No backup has it yet, so a restore would lose its data. It becomes %s when an "
                 "operator has run `keymoot backup create`.\n",
                 needs_promotion(command) ? "usable" : "the current version");
    if (needs_promotion(command))
        puts("Applications find it only by its CKA_ID until you run `keymoot key promote`.");
    else if (!version->awaits_backup)
        puts("Run `keymoot key promote` to make it the current version.");
    if (needs_promotion(command) && show->promotion_problem[0] != '\0')
        km_print(stdout, "For now, that would be refused: %s.\n", show->promotion_problem);

    if (show->key->is_current)
        printf("Version %u is still the current version.\n", show->key->key_version);
    if (is_found_by_id && show->key->class_ == CKO_SECRET_KEY && show->key->cka_id.len == 0)
        km_log(KM_LOG_WARN,
               "version %u has no CKA_ID, by which applications could find it later; give it one",
               show->key->key_version);
}

static void print_revoked_version(const Kmw__KeyInfo *version)
{
    printf("Version %u is compromised. ", version->key_version);

    if (version->may_process)
        km_print(stdout,
                 "It still decrypts and unwraps. Decrypt its data and encrypt it again; `keymoot "
                 "rewrap` is not enough. Then disable it with `keymoot key revoke "
                 "--version %u`.\n",
                 version->key_version);
    else
        puts("It cannot be used, not even to decrypt or verify.");

    if (version->is_current)
        puts("The key cannot protect new data until the new version is current.");
}

/* Warns of imported versions, because an intruder may have added one with a known value. */
static void warn_of_imported_versions(const Kmw__KeyShowReply *show)
{
    for (size_t i = 0; i < show->n_versions; i++) {
        const Kmw__KeyInfo *version = show->versions[i];

        if (strcmp(version->origin, "imported") == 0 &&
            version->state != KMW__KEY_STATE__KEY_COMPROMISED &&
            version->state != KMW__KEY_STATE__KEY_DESTROYED)
            km_log(KM_LOG_WARN,
                   "version %u was imported by %s; unless you trust its source, repeat this "
                   "command with --version %u",
                   version->key_version, version->creator, version->key_version);
    }
}

static void print_rotation(const struct command *command, const Kmw__KeyInfo *version)
{
    const Kmw__KeyInfo *revoked = command->is_compromised
                                      ? key_find_version(command->after->key_show, command->version)
                                      : NULL;

    print_new_version(command, version);
    warn_of_missing_certificate(command, version);
    cli_json_print(version_json(command, version));
    km_result_set("changed=%d", !key_find_version(command->before, version->key_version));

    if (revoked) {
        print_revoked_version(revoked);
        warn_of_imported_versions(command->after->key_show);
        cli_json_print(json_pack("{s:o}", "revoked", version_json(command, revoked)));
    }
}

static enum cli_exit rotate(struct command *command)
{
    uint32_t current = command->before->key->key_version;
    Kmw__Key key = key_reference(command->before->key->series, current);
    Kmw__KeyRotate body = KMW__KEY_ROTATE__INIT;

    if (command->is_compromised) {
        KM_TRY(check_name(command));
        if (command->version == 0)
            command->version = current;

        confirm_replacement(command);

        body.compromised_version = command->version;
    }

    body.key = &key;
    body.mode = command->mode;
    body.promotes = command->promotes;
    body.is_selected_by_id = command->is_selected_by_id;

    const Kmw__KeyInfo *version = change(command, &body.base);

    print_rotation(command, version);
    if (command->promotes && version->is_prepared && needs_promotion(command))
        return KM_LOG_FAILURE(CLI_REFUSED,
                              "version %u was not promoted" KM_REMEDY
                              "see Staged rotation in docs/reference/rotation.md",
                              version->key_version);
    return CLI_OK;
}

static bool read_mode(const char *text, Kmw__RotationMode *ret)
{
    for (int mode = KM_ROTATION_TRANSPARENT; mode <= KM_ROTATION_STAGED; mode++) {
        if (strcmp(text, km_rotation_mode_name((enum km_rotation_mode)mode)) == 0) {
            *ret = (Kmw__RotationMode)mode;
            return true;
        }
    }

    return false;
}

enum cli_exit cli_key_rotate(void)
{
    struct command command = {0};
    const char *mode = NULL;
    const struct km_option options[] = {
        KEY_NAME_OPTIONS(&command.selector),
        KEY_VERSION_OPTION(&command.version, "the compromised version (default: the current one)"),
        {"mode", KM_OPT_TEXT, &mode, "MODE",
         .help = "transparent, versioned or staged, for a key that has no mode yet"},
        {"compromised", KM_OPT_FLAG, &command.is_compromised, NULL,
         .help = "revoke a version in the same step (officers only)"},
        {"promote", KM_OPT_FLAG, &command.promotes, NULL,
         .help = "make a staged version current in the same step"},
        BY_ID_OPTION(&command.is_selected_by_id),
        {0},
    };

    cli_parse(
        options,
        "The new version is generated like the current one, and no version is destroyed. The mode "
        "is that of the key's earlier versions or of its class. Otherwise it is transparent if "
        "that is safe, and else staged. A staged version becomes current with `keymoot key "
        "promote`. If the key protects data and is backed up, the new version is used only after "
        "the next backup.\n" ROLE_TEXT,
        "tls --token web");

    if (mode && !read_mode(mode, &command.mode))
        return KM_LOG_FAILURE(CLI_USAGE, "--mode takes transparent, versioned or staged, not '%s'",
                              mode);
    if (!command.is_compromised && (command.version > 0 || cli_options.confirm.dry_run))
        return KM_LOG_FAILURE(CLI_USAGE, "--version and --dry-run need --compromised");
    if (command.is_selected_by_id && !command.promotes && !command.is_compromised)
        return KM_LOG_FAILURE(CLI_USAGE, "--selected-by-id needs --promote or --compromised");

    return run(&command, rotate);
}

/* --- promote --- */

/* Returns the newest version, or 0 if the key has gone back to an older one or abandoned it. */
static uint32_t version_to_promote(const Kmw__KeyShowReply *show)
{
    const Kmw__KeyInfo *newest = show->versions[show->n_versions - 1];
    bool is_waiting = newest->is_prepared && newest->state != KMW__KEY_STATE__KEY_DESTROYED;

    return is_waiting || newest->is_current ? newest->key_version : 0;
}

static enum cli_exit promote(struct command *command)
{
    Kmw__KeyPromote body = KMW__KEY_PROMOTE__INIT;

    if (command->version == 0)
        command->version = version_to_promote(command->before);
    if (command->version == 0)
        return KM_LOG_FAILURE(CLI_REFUSED,
                              "the key has no prepared version" KM_REMEDY
                              "run `keymoot key rotate`, or name a version with --version");

    Kmw__Key key = key_reference(command->before->key->series, command->version);

    body.key = &key;
    body.is_selected_by_id = command->is_selected_by_id;

    const Kmw__KeyInfo *version = change(command, &body.base);

    /* An application may have destroyed the current version. */
    uint32_t previous = command->before->key->is_current ? command->before->key->key_version : 0;

    cli_json_print(version_json(command, version));
    km_result_set("changed=%d", previous != command->version);
    if (previous == 0)
        printf("Version %u is now the current version.\n", command->version);
    else if (previous == command->version)
        km_print(stdout, "Version %u is already the current version.%s\n", previous,
                 command->is_selected_by_id ? " It has all the uses that its attributes allow."
                                            : "");
    else
        km_print(stdout,
                 "Version %u is now the current version. Version %u is unchanged; retire it when "
                 "nothing signs or encrypts with it any more.\n",
                 command->version, previous);

    warn_of_missing_certificate(command, version);
    return CLI_OK;
}

enum cli_exit cli_key_promote(void)
{
    struct command command = {0};
    const struct km_option options[] = {
        KEY_NAME_OPTIONS(&command.selector),
        KEY_VERSION_OPTION(&command.version, "the version (default: the prepared one)"),
        BY_ID_OPTION(&command.is_selected_by_id),
        {0},
    };

    cli_parse(
        options,
        "Applications that search by label then find this version. To go back, promote a previous "
        "version that is still active. The servers refuse a promotion after which such "
        "applications would decrypt old data to garbage, or would find no certificate.\n" ROLE_TEXT,
        "tls --token web");
    return run(&command, promote);
}

/* --- retire --- */

static void confirm_retirement(const struct command *command)
{
    if (cli_options.confirm.yes && !cli_options.confirm.dry_run)
        return;

    km_print(stderr,
             "Version %u and its copies would no longer sign, encrypt or wrap. This cannot be "
             "undone.\n",
             command->version);
    print_last_use(command);
    warn_of_derivation(command);
    km_result_set("version=%u", command->version);
    cluster_confirm_or_exit("Retire this version?");
}

static enum cli_exit retire(struct command *command)
{
    Kmw__Key key = key_reference(command->before->key->series, command->version);
    Kmw__KeyRetire body = KMW__KEY_RETIRE__INIT;

    KM_TRY(check_name(command));
    if (key_find_version(command->before, command->version)->is_current)
        return KM_LOG_FAILURE(CLI_REFUSED,
                              "version %u is the current version" KM_REMEDY
                              "rotate the key or promote another version first",
                              command->version);

    confirm_retirement(command);

    body.key = &key;

    const Kmw__KeyInfo *version = change(command, &body.base);

    cli_json_print(version_json(command, version));
    km_result_set("changed=%d",
                  key_find_version(command->before, command->version)->state != version->state);
    printf("Version %u is deactivated.%s\n", command->version,
           version->may_process ? " It still decrypts, unwraps and verifies." : "");
    return CLI_OK;
}

enum cli_exit key_retire_version(const struct key_selector *selector, unsigned version)
{
    struct command command = {.selector = *selector, .version = version};

    return run(&command, retire);
}
