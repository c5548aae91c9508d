/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot backup schedule: writes the files that keymoot-backup.service needs, and starts it.
 *
 * A backup includes the master key, so only root on this machine chooses who can open it. The timer
 * therefore uses the certificates that this command has saved, and never asks the cluster for them.
 * backup.conf is written last, because it enables the service. Main thread.
 */
#include "config.h"

#include "cli/client/identity_list.h"
#include "cli/cluster/custodian.h"
#include "cli/pki/identity.h"
#include "cli/pki/local_server.h"
#include "cli/pki/pki.h"

#include "common/policy/policy.h"
#include "common/program/process.h"
#include "common/util/log.h"
#include "common/util/systemd.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/wire/x509.h"

#include <string.h>
#include <unistd.h>

#define DEFAULT_DESTINATION "/var/backups/keymoot"
#define MARKER_NAME ".keymoot-storage"
#define DEFAULT_QUORUM 2

/* What has a meaning in systemd's EnvironmentFile, or in a list of patterns. */
#define SPECIAL_CHARACTERS " \t\n\"'\\$,*?[{"

struct path {
    char text[PATH_MAX + KM_NAME_MAX + 32];
};

struct schedule {
    /* The options: */
    const char *given_dir;
    const char *out;
    unsigned keep;

    char dir[PATH_MAX]; /* absolute */
    struct path operator_conf;
    struct km_policy *policy;
    struct identity_list identities;

    struct path conf_path; /* of backup.conf */
    struct pki_file conf;
    char *text;                 /* its new content */
    char destination[PATH_MAX]; /* absolute; empty if backup.conf keeps its directory */
    bool is_on_own_disk;
};

static void schedule_fini(struct schedule *job)
{
    identity_list_fini(&job->identities);
    km_policy_free(job->policy);
    pki_file_close(&job->conf);
    free(job->text);
}

static struct path path_of(const struct schedule *job, const char *name)
{
    struct path path;

    snprintf(path.text, sizeof(path.text), "%s/%s", job->dir, name);
    return path;
}

static enum cli_exit make_absolute(const char *path, char ret[PATH_MAX])
{
    if (!km_path_absolute(path, ret) || strpbrk(ret, SPECIAL_CHARACTERS))
        return KM_LOG_FAILURE(CLI_USAGE,
                              "backup.conf cannot name %s" KM_REMEDY
                              "choose a path without blanks, quotes, commas and wildcards",
                              path);
    return CLI_OK;
}

/* --- the custodians --- */

/* If the policy pins custodians, a backup for any other would wait for votes. */
static bool is_wanted(const struct schedule *job, const struct km_identity *custodian)
{
    const struct km_pinned_custodians *pinned = &job->policy->custodians;
    bool is_pinned = pinned->n == 0;

    for (size_t i = 0; i < pinned->n; i++)
        is_pinned |= strcmp(pinned->keys[i].who, custodian->who) == 0 &&
                     memcmp(pinned->keys[i].key, custodian->tls_key, KM_TLS_KEY_LEN) == 0;

    return is_pinned && custodian->role == KM_ROLE_CUSTODIAN &&
           !identity_list_is_revoked(&job->identities, custodian->who, custodian->tls_key);
}

static enum km_err remove_former_custodians(const struct schedule *job, struct km_error *error)
{
    KM_CLEANUP(globfree) glob_t files = {0};

    if (!pki_list_files(path_of(job, "custodians").text, "*.crt", &files))
        return km_fail(error, KM_ERR_IO, "cannot list the custodians");

    for (size_t i = 0; i < files.gl_pathc; i++) {
        KM_CLEANUP(pki_certs_freep) STACK_OF(X509) *certs = NULL;
        struct km_identity custodian;

        KM_TRY(pki_read_certs(files.gl_pathv[i], &certs, error));
        if (km_identity_of(sk_X509_value(certs, 0), &custodian) != KM_OK ||
            is_wanted(job, &custodian))
            continue;

        char former[PATH_MAX + 16];

        snprintf(former, sizeof(former), "%s.former", files.gl_pathv[i]);
        KM_TRY(km_file_rename(files.gl_pathv[i], former, error));
        km_print(stdout, "%s is revoked or not in the policy, and gets no more shares.\n",
                 custodian.who);
    }

    return KM_OK;
}

static enum km_err save_enrolled_custodians(const struct schedule *job, struct km_error *error)
{
    for (size_t i = 0; i < job->identities.n; i++) {
        const Kmw__IdentityInfo *entry = job->identities.entries[i];
        struct km_identity custodian;
        char name[KM_NAME_MAX + 32];

        if (entry->certificate.len == 0)
            continue;

        KM_CLEANUP(km_x509_freep) X509 *cert = km_x509_decode(entry->certificate, KM_X509_IDENTITY);
        if (!cert || km_identity_of(cert, &custodian) != KM_OK)
            return km_fail(error, KM_ERR_PROTO, CLUSTER_MALFORMED_REPLY);

        snprintf(name, sizeof(name), "custodians/%s.crt", custodian.name);
        if (is_wanted(job, &custodian))
            KM_TRY(pki_write_text(path_of(job, name).text, identity_certificate_pem(cert), error));
    }

    return KM_OK;
}

static unsigned quorum_of(const struct schedule *job)
{
    return job->policy->custodians.n > 0 ? job->policy->custodians.quorum : DEFAULT_QUORUM;
}

static enum cli_exit list_custodians(const struct schedule *job)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    KM_CLEANUP(globfree) glob_t files = {0};
    struct custodian list[KM_SHARES_MAX] = {0};
    struct km_error error = {0};
    unsigned n = 0;

    if (!pki_list_files(path_of(job, "custodians").text, "*.crt", &files))
        return CLI_FAILED;

    /* Only a policy that pins them can choose to have no spare custodian. */
    unsigned n_needed = quorum_of(job) + (job->policy->custodians.n == 0);
    if (files.gl_pathc < n_needed)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "nightly backups need %u custodians, but there are %zu" KM_REMEDY
                              "invite them with `keymoot identity invite custodian/NAME`, or put "
                              "their certificates into %s",
                              n_needed, files.gl_pathc, path_of(job, "custodians").text);

    KM_TRY(cluster_read_conf(cli_options.config, &conf));

    enum km_err err =
        custodians_read(path_of(job, "custodians/*.crt").text, &conf, list, &n, &error);
    for (unsigned i = 0; i < n; i++) {
        km_print(stdout, "%s gets a share of each backup.\n", list[i].identity.who);
        km_result_append("custodians", "identity=%s", list[i].identity.who);
    }

    custodians_fini(list);
    return err ? cli_fail(CLI_CONF, &error) : CLI_OK;
}

static enum cli_exit choose_custodians(struct schedule *job)
{
    Kmw__PolicyGet body = KMW__POLICY_GET__INIT;
    const ProtobufCBinaryData text = cluster_call_or_exit(&body.base)->policy->text;
    struct km_error error = {0};

    if (km_policy_load((const char *)text.data, text.len, &job->policy, &error) != KM_OK)
        return cli_fail_in(CLI_CONF, &error, "cannot load the policy in force");
    KM_TRY(identity_list_fetch(NULL /* all */, &job->identities));

    if (km_directory_create(path_of(job, "custodians").text, &error) ||
        remove_former_custodians(job, &error) || save_enrolled_custodians(job, &error))
        return cli_fail(CLI_FAILED, &error);
    return list_custodians(job);
}

/* --- backup.conf --- */

/* Returns the line of `text` that sets `name`, or NULL. */
static const char *find_setting(const char *text, const char *name)
{
    for (const char *line = text; *line; line += strcspn(line, "\n"), line += *line == '\n')
        if (strncmp(line, name, strlen(name)) == 0 && line[strlen(name)] == '=')
            return line;
    return NULL;
}

/* Sets `name` in `*text`, which is reallocated. An existing value stays unless `replaces`. */
static void put_setting(char **text, const char *name, const char *value, bool replaces)
{
    const char *line = find_setting(*text, name);
    const char *end = *text + strlen(*text);
    char *result = NULL;

    if (line && !replaces)
        return;

    bool lacks_break = !line && end > *text && end[-1] != '\n';
    km_check_allocation(asprintf(&result, "%.*s%s%s=%s%s", (int)((line ? line : end) - *text),
                                 *text, lacks_break ? "\n" : "", name, value,
                                 line ? line + strcspn(line, "\n") : "\n") >= 0);
    free(*text);
    *text = result;
}

static enum cli_exit read_conf(struct schedule *job)
{
    struct km_error error = {0};

    job->conf_path = path_of(job, "backup.conf");

    enum km_err err = pki_file_open(&job->conf, job->conf_path.text, &error);
    if (err && err != KM_ERR_NOT_FOUND)
        return cli_fail(CLI_FAILED, &error);

    job->text = strdup(err ? "# Written by `keymoot backup schedule`; see keymoot-backup.conf(5).\n"
                           : (char *)job->conf.data);
    km_check_allocation(job->text != NULL);
    return CLI_OK;
}

/* A backup is needed most when the servers are lost, so only --out can put it on their disk.
 * MARKER in backup.conf shows that the backups were on other storage so far. A directory on the
 * server's disk is then refused, because it is probably the mount point of unmounted storage. */
static enum cli_exit choose_destination(struct schedule *job)
{
    const char *marker = find_setting(job->text, "MARKER");

    if (!job->out && find_setting(job->text, "DIRECTORY"))
        return CLI_OK;

    KM_TRY(make_absolute(job->out ? job->out : DEFAULT_DESTINATION, job->destination));
    job->is_on_own_disk = local_server_machine_holds(job->dir, job->destination);

    if (job->is_on_own_disk && !job->out)
        return KM_LOG_FAILURE(
            CLI_CONF, "backups in " DEFAULT_DESTINATION " would be lost with this machine" KM_REMEDY
                      "mount storage from another site there; or name a directory with "
                      "--out, and copy them elsewhere yourself");
    if (job->is_on_own_disk && marker && strcspn(marker, "\r\n") > strlen("MARKER="))
        return KM_LOG_FAILURE(CLI_CONF,
                              "backups in %s would be lost with this machine, unlike the earlier "
                              "ones" KM_REMEDY
                              "mount their storage; or, to use this disk, remove MARKER from %s",
                              job->destination, job->conf_path.text);
    return CLI_OK;
}

/* Creates the backups' directory, and sets DIRECTORY and MARKER. MARKER names an empty file there,
 * unless that is the server's own disk. Without that file, the timer takes no backup, because the
 * storage is not mounted. */
static enum km_err create_destination(struct schedule *job, struct km_error *error)
{
    struct path marker = {};

    KM_TRY(km_directory_create(job->destination, error));
    if (!job->is_on_own_disk) {
        snprintf(marker.text, sizeof(marker.text), "%s/" MARKER_NAME, job->destination);
        KM_TRY(km_file_write(marker.text, 0600, "", 0, KM_FILE_REPLACE, error));
    }

    put_setting(&job->text, "DIRECTORY", job->destination, true /* replaces */);
    put_setting(&job->text, "MARKER", marker.text, true /* replaces */);
    return KM_OK;
}

static enum cli_exit write_conf(struct schedule *job)
{
    struct km_error error = {0};
    char number[16];

    if (job->destination[0] != '\0' && create_destination(job, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    put_setting(&job->text, "CONFIG", job->operator_conf.text, false /* replaces */);
    put_setting(&job->text, "AUDIT_CONFIG", path_of(job, "admin/auditor.conf").text, false);
    put_setting(&job->text, "CUSTODIANS", path_of(job, "custodians/*.crt").text, false);
    snprintf(number, sizeof(number), "%u", quorum_of(job));
    put_setting(&job->text, "QUORUM", number, false /* replaces */);
    snprintf(number, sizeof(number), "%u", job->keep);
    if (job->keep > 0)
        put_setting(&job->text, "KEEP", number, true /* replaces */);

    if (pki_file_write(&job->conf, 0644, km_text_bytes(job->text), &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    km_result_set("config=%s", job->conf_path.text);
    km_print(stdout, "The settings are in %s.\n", job->conf_path.text);
    return CLI_OK;
}

/* --- the command --- */

static enum cli_exit check_identity(const struct schedule *job, const char *role)
{
    char name[32];

    snprintf(name, sizeof(name), "admin/%s.conf", role);
    if (km_file_exists(path_of(job, name).text))
        return CLI_OK;

    return KM_LOG_FAILURE(CLI_CONF,
                          "%s does not exist" KM_REMEDY
                          "invite an %s for this server, and run `keymoot enroll --dir %s`",
                          path_of(job, name).text, role, path_of(job, "admin").text);
}

static enum cli_exit write_files(struct schedule *job)
{
    KM_TRY(read_conf(job));
    KM_TRY(choose_destination(job));
    KM_TRY(choose_custodians(job));
    return write_conf(job);
}

static enum cli_exit start(const struct schedule *job)
{
    const char *enable[] = {"systemctl", "enable", "--quiet", "--now", "keymoot-backup.timer",
                            NULL};
    const char *run[] = {"systemctl", "start", "keymoot-backup", NULL};
    bool has_timer = strcmp(job->dir, CLI_CONF_DIR) == 0 && km_has_systemd();

    km_result_set("started=%d", false);
    if (!has_timer) {
        km_print(stdout, "No timer reads that file. Run keymoot's script scheduled-backup daily, "
                         "with those settings in its environment.\n");
        return CLI_OK;
    }

    fflush(stdout);
    if (!km_program_run(enable) || !km_program_run(run))
        return KM_LOG_FAILURE(CLI_FAILED,
                              "the first backup has failed" KM_REMEDY
                              "see `journalctl -u keymoot-backup`, and repeat this command");

    km_result_set("started=%d", true);
    km_print(stdout, "Took a backup and exported the audit log. keymoot-backup.timer does so every "
                     "night, and `journalctl -u keymoot-backup` has the results.\n");
    return CLI_OK;
}

enum cli_exit cli_backup_schedule(void)
{
    static struct schedule settings = {.given_dir = CLI_CONF_DIR}; /* cli_options borrows from it */
    struct schedule *job = &settings;
    const struct km_option options[] = {
        {"out", KM_OPT_PATH, &job->out, "DIR",
         .help = "where to write the backups and exports (default: " DEFAULT_DESTINATION
                 ", which must be on other storage than the server)"},
        {"keep", KM_OPT_NUMBER, &job->keep, "N", .help = "backups to keep (default: all)", .min = 1,
         .max = 99999},
        {"dir", KM_OPT_TEXT, &job->given_dir, "DIR",
         .help = "where server.conf and admin/ are (default: " CLI_CONF_DIR ")"},
        CLI_TIMEOUT_OPTION("time to wait for a reply (default: 15)"),
        {0},
    };

    cli_parse(options,
              "Run it as root on a server that has an operator and an auditor in DIR/admin. It "
              "saves the custodians' certificates in DIR/custodians, writes DIR/backup.conf, and "
              "takes the first backup. The custodians are those in the policy or, if it has none, "
              "all who have enrolled. Repeat the command when they change; it keeps the other "
              "settings.",
              "--out /mnt/backups --keep 90");

    KM_TRY(make_absolute(job->given_dir, job->dir));
    KM_TRY(check_identity(job, "operator"));
    KM_TRY(check_identity(job, "auditor"));
    job->operator_conf = path_of(job, "admin/operator.conf");
    cli_options.config = job->operator_conf.text;

    enum cli_exit code = write_files(job);

    schedule_fini(job);
    return code == CLI_OK ? start(job) : code;
}
