/* SPDX-License-Identifier: Apache-2.0
 *
 * The checks of `keymoot doctor` that concern files: configuration, permissions, certificates,
 * secrets that belong elsewhere, the backup timer's settings and disk space. Whatever a server
 * needs in order to start is left to `keymootd --check`. Main thread.
 */
#include "config.h"

#include "cli/doctor/doctor.h"

#include "cli/cluster/custodian.h"
#include "cli/pki/invitation.h"
#include "common/program/process.h"
#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/openssl_cleanup.h"
#include "server/backend/secret_source.h"

#include <ctype.h>
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <glob.h>
#include <libgen.h>
#include <openssl/err.h>
#include <openssl/pem.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <time.h>
#include <unistd.h>

#define MIB (UINT64_C(1) << 20)
#define FILE_MAX MIB
#define DISK_ERROR_BYTES (64 * MIB)
#define DISK_WARNING_BYTES (1024 * MIB)
#define NO_DISK UINT64_MAX /* the least free space, before any disk is measured */

#define NEW_CA_REMEDY "replace the CA as docs/guides/replace-the-ca.md describes"
#define RENEW_REMEDY "keymoot pki renew %s --ca-dir CA_DIR"

/* --- keymootd --check --- */

json_t *doctor_run_server_check(const char *path, const char *user)
{
    KM_WAITING_FOR("`keymootd --check`");
    const char *arguments[] = {
        "keymootd", "--config", path, "--check", "--json", user ? "--user" : NULL, user, NULL,
    };
    struct km_error error = {0};
    int ends[2];

    if (pipe2(ends, O_CLOEXEC) != 0)
        return NULL;

    pid_t child = km_program_spawn(arguments, (struct km_streams){.out = ends[1]}, &error);
    if (child < 0)
        km_log(KM_LOG_ERROR, "%s", error.reason);

    close(ends[1]);
    json_t *output = json_loadfd(ends[0], 0, NULL);
    close(ends[0]);
    if (child > 0)
        km_program_wait(child);
    return output;
}

/* Returns the check of this command that reports on the check `name` of keymootd. */
static const char *check_for(const char *name)
{
    static const char *const shared[] = {"configuration", "permissions", "certificates", "hsm"};

    for (size_t i = 0; i < KM_COUNT(shared); i++)
        if (strcmp(name, shared[i]) == 0)
            return name;
    return "server";
}

void doctor_add_server_results(struct doctor *doctor)
{
    json_t *results = json_object_get(doctor->server_check, "results");

    for (size_t i = 0; i < json_array_size(results); i++) {
        json_t *result = json_array_get(results, i);
        const char *remedy = json_string_value(json_object_get(result, "remedy"));
        const char *name;
        const char *status;
        const char *message;

        if (json_unpack(result, "{s:s, s:s, s:s}", "check", &name, "status", &status, "message",
                        &message) != 0 ||
            strcmp(check_for(name), doctor->check) != 0)
            continue;

        /* The check "user" fails if keymootd may not become the server's user to run the others. */
        if (strcmp(status, "skipped") == 0 || strcmp(name, "user") == 0)
            doctor_add(doctor, DOCTOR_SKIPPED, "%s", message);
        else
            doctor_add(doctor, strcmp(status, "warning") == 0 ? DOCTOR_WARNING : DOCTOR_ERROR, "%s",
                       message);
        if (remedy)
            doctor_remedy(doctor, "%s", remedy);
    }
}

static bool has_server_errors(const struct doctor *doctor)
{
    json_t *results = json_object_get(doctor->server_check, "results");

    for (size_t i = 0; i < json_array_size(results); i++)
        if (strcmp(km_json_text(json_array_get(results, i), "status"), "error") == 0)
            return true;
    return false;
}

void doctor_check_server(struct doctor *doctor)
{
    const struct doctor_view *view = &doctor->views[DOCTOR_SERVER];
    const json_t *check = doctor->server_check;
    const json_t *is_running = json_object_get(check, "running"); /* absent if it ran no checks */

    if (view->path[0] == '\0') {
        doctor_add(doctor, DOCTOR_SKIPPED, "this machine is no server: %s has no server.conf",
                   doctor->dir);
    } else if (!check) {
        doctor_add(doctor, DOCTOR_ERROR, "`keymootd --check` gave no result for %s", view->path);
        doctor_remedy(doctor, "install the package keymoot-server, or set KEYMOOTD");
    } else if (!json_is_boolean(is_running)) {
        doctor_add(doctor, DOCTOR_SKIPPED, "the server's files: see the problem above");
    } else if (json_is_false(is_running)) {
        doctor_add(doctor, DOCTOR_ERROR, "the server is not running");
        doctor_remedy(doctor,
                      "systemctl start keymootd; if that does not help, journalctl -u keymootd");
    } else if (!has_server_errors(doctor)) {
        doctor_add(
            doctor, DOCTOR_OK,
            "the server is running, and passes `keymootd --check` as user %s (which does not "
            "try an HSM's PIN)",
            km_json_text(check, "user"));
    }
}

/* --- configuration and permissions --- */

static bool is_server_view(const struct doctor *doctor, const struct doctor_view *view)
{
    return view == &doctor->views[DOCTOR_SERVER];
}

void doctor_check_configuration(struct doctor *doctor)
{
    bool is_server_conf_valid = doctor->worst == DOCTOR_OK; /* as keymootd has found */

    DOCTOR_EACH_VIEW (view, doctor) {
        bool is_server = is_server_view(doctor, view);

        if (view->path[0] == '\0' || (is_server && !is_server_conf_valid))
            continue;

        if (!view->conf.certificate) {
            doctor_add(doctor, DOCTOR_ERROR, "%s", view->error.reason);
            doctor_remedy(doctor, "correct %s, and make it readable for this user", view->path);
        } else if (view->tls) {
            doctor_add(doctor, DOCTOR_OK, "%s: %s of cluster %s", view->path,
                       km_tls_self(view->tls)->who, view->conf.cluster);
        } else {
            doctor_add(doctor, DOCTOR_OK, "%s: cluster %s", view->path, view->conf.cluster);
        }
    }
}

/* Whoever can replace one of these files can impersonate the cluster or the identity. */
static void check_not_writable(struct doctor *doctor, const char *path)
{
    char copy[PATH_MAX];
    struct stat st;

    if (stat(path, &st) == 0 && (st.st_mode & S_IWOTH)) {
        doctor_add(doctor, DOCTOR_ERROR, "every user can change %s", path);
        doctor_remedy(doctor, "chmod o-w %s", path);
    }

    if (!km_path_absolute(path, copy))
        return;

    for (char *parent = copy; parent[strspn(parent, "/")] != '\0';) {
        parent = dirname(parent);
        if (stat(parent, &st) == 0 && (st.st_mode & S_IWOTH) && !(st.st_mode & S_ISVTX)) {
            doctor_add(doctor, DOCTOR_ERROR, "every user can replace the files in %s", parent);
            doctor_remedy(doctor, "chmod o-w %s", parent);
        }
    }
}

/* Returns the certificate, key or CA file that this user may not read, or NULL. */
static const char *find_unreadable_file(const struct doctor_view *view)
{
    const char *paths[] = {view->conf.certificate, view->conf.key, view->conf.ca};

    for (size_t i = 0; i < KM_COUNT(paths); i++)
        if (access(paths[i], R_OK) != 0 && errno == EACCES)
            return paths[i];
    return NULL;
}

static bool is_open_to_others(const char *path)
{
    struct stat st;

    return stat(path, &st) == 0 && (st.st_mode & S_IRWXO);
}

/* A mistaken data_dir may name a directory that other programs need. */
static bool holds_server_data(const char *data_dir)
{
    char path[PATH_MAX];

    snprintf(path, sizeof(path), "%s/raft", data_dir);
    return access(path, F_OK) == 0;
}

static void check_view_permissions(struct doctor *doctor, const struct doctor_view *view)
{
    const char *path = find_unreadable_file(view);

    check_not_writable(doctor, view->path);
    check_not_writable(doctor, view->conf.certificate);
    check_not_writable(doctor, view->conf.ca);

    if (is_server_view(doctor, view)) {
        if (is_open_to_others(view->data_dir) && holds_server_data(view->data_dir)) {
            doctor_add(doctor, DOCTOR_WARNING, "%s is open to every user", view->data_dir);
            doctor_remedy(doctor, "chmod 700 %s", view->data_dir);
        }
    } else if (path) {
        doctor_add(doctor, DOCTOR_ERROR, "this user cannot read %s", path);
        doctor_remedy(doctor, "if the file belongs to keymoot and this user needs it: chown %u %s",
                      geteuid(), path);
    } else if (km_file_is_exposed(view->conf.key)) {
        doctor_add(doctor, DOCTOR_ERROR, "the private key %s is open to every user",
                   view->conf.key);
        doctor_remedy(doctor, "chmod o= %s", view->conf.key);
    }
}

void doctor_check_permissions(struct doctor *doctor)
{
    bool has_files = false;

    DOCTOR_EACH_VIEW (view, doctor) {
        if (view->conf.certificate)
            check_view_permissions(doctor, view);
        has_files |= view->tls != NULL;
    }

    if (doctor->worst == DOCTOR_OK && has_files)
        doctor_add(doctor, DOCTOR_OK,
                   "certificates and keys are readable, and not open to every user");
    else if (doctor->worst == DOCTOR_OK)
        doctor_add(doctor, DOCTOR_SKIPPED, "no certificate could be loaded");
}

/* --- certificates --- */

/* Adds a result and returns true if a certificate is outside its validity or near its end.
 * `*first_end_s` is lowered to that end. */
static bool report_expiry(struct doctor *doctor, const char *what, long long start_s,
                          long long end_s, enum doctor_status if_invalid, long long *first_end_s)
{
    long long now_s = (long long)(km_utc_ms() / 1000);
    char end[KM_TIME_SIZE];

    *first_end_s = MIN(*first_end_s, end_s);
    km_format_time((uint64_t)end_s * 1000, end);
    if (now_s < start_s)
        doctor_add(doctor, if_invalid, "%s is not valid yet, or this machine's clock is wrong",
                   what);
    else if (now_s > end_s)
        doctor_add(doctor, if_invalid, "%s expired at %s", what, end);
    else if (km_expiry_is_near((struct km_validity){start_s, end_s}, now_s))
        doctor_add(doctor, DOCTOR_WARNING, "%s expires at %s", what, end);
    else
        return false;

    return true;
}

/* An expired CA is no error in itself: the file may have its successor too. */
static void check_ca_file(struct doctor *doctor, const char *path, long long *first_end_s)
{
    KM_CLEANUP(km_bio_freep) BIO *file = BIO_new_file(path, "r");
    struct km_error what = {0};
    X509 *ca;

    km_error_set(&what, "a CA certificate in %s", path);
    while (file && (ca = PEM_read_bio_X509_AUX(file, NULL, NULL, (char[]){""}))) {
        struct km_validity validity = km_validity_of(ca);

        if (report_expiry(doctor, what.reason, validity.start_s, validity.end_s, DOCTOR_WARNING,
                          first_end_s))
            doctor_remedy(doctor, NEW_CA_REMEDY);
        X509_free(ca);
    }

    ERR_clear_error();
}

static void check_own_certificate(struct doctor *doctor, const struct doctor_view *view,
                                  long long *first_end_s)
{
    const struct km_identity *self = km_tls_self(view->tls);
    const char *path = view->conf.certificate;

    check_ca_file(doctor, view->conf.ca, first_end_s);

    /* A workload's certificate is always about to expire, so report only an invalid one. */
    if (self->is_workload && self->not_before <= time(NULL) && time(NULL) <= self->not_after) {
        *first_end_s = MIN(*first_end_s, self->not_after);
        return;
    }

    if (!report_expiry(doctor, path, self->not_before, self->not_after, DOCTOR_ERROR, first_end_s))
        return;

    if (self->not_after >= km_tls_ca_validity(view->tls).end_s && time(NULL) >= self->not_before)
        doctor_remedy(doctor, NEW_CA_REMEDY);
    else if (self->is_workload)
        doctor_remedy(doctor, "keymoot renew --config %s", view->path);
    else if (!self->is_enrolled)
        doctor_remedy(doctor, RENEW_REMEDY, path);
    else if (self->not_after > time(NULL))
        doctor_remedy(doctor,
                      "keymoot renew --config %s; systemctl enable --now keymoot-renew.timer",
                      view->path);
    else
        doctor_remedy(doctor,
                      "have an officer run `keymoot identity invite %s`, then run `keymoot enroll "
                      "INVITATION --force`",
                      self->who);
}

static void check_server_certificates(struct doctor *doctor, long long *first_end_s)
{
    const char *own_name = doctor->views[DOCTOR_SERVER].name;

    DOCTOR_EACH_PROBE (probe, doctor->best) {
        const struct km_identity *peer = &probe->identity;
        struct km_error what = {0};

        if (peer->not_after == 0 || (own_name && strcmp(own_name, peer->name) == 0))
            continue;

        km_error_set(&what, "the certificate of server %s", peer->name);
        if (report_expiry(doctor, what.reason, peer->not_before, peer->not_after, DOCTOR_ERROR,
                          first_end_s))
            doctor_remedy(doctor, "on server %s, run `keymoot doctor`", peer->name);
    }
}

bool doctor_is_encrypted(const char *key_path)
{
    return key_path && km_tls_key_protection(key_path, NULL) != KM_PROTECTION_NONE;
}

static void report_unusable(struct doctor *doctor, const struct doctor_view *view)
{
    if (find_unreadable_file(view) ||
        (is_server_view(doctor, view) && is_open_to_others(view->conf.key))) {
        doctor_add(doctor, DOCTOR_SKIPPED, "%s: the permissions do not allow its use",
                   view->conf.certificate);
    } else if (doctor_is_encrypted(view->conf.key)) {
        doctor_add(doctor, DOCTOR_ERROR, "%s", view->error.reason);
        doctor_remedy(doctor, "repair the HSM or TPM; " KM_LOST_TLS_KEY_ADVICE);
    } else if (view->conf.jwt) {
        doctor_add(doctor, DOCTOR_ERROR, "%s", view->error.reason);
        doctor_remedy(doctor, "keymoot renew --config %s", view->path);
    } else if (!is_server_view(doctor, view)) {
        doctor_add(doctor, DOCTOR_ERROR, "%s", view->error.reason);
        doctor_remedy(
            doctor,
            "correct certificate, key and ca in %s, or have an officer run `keymoot identity "
            "invite IDENTITY --replace`, then run `keymoot enroll INVITATION --force`",
            view->path);
    }
}

void doctor_check_certificates(struct doctor *doctor)
{
    long long first_end_s = LLONG_MAX;
    char end[KM_TIME_SIZE];

    DOCTOR_EACH_VIEW (view, doctor) {
        if (view->tls)
            check_own_certificate(doctor, view, &first_end_s);
        else if (view->conf.certificate)
            report_unusable(doctor, view);
    }

    if (doctor->best)
        check_server_certificates(doctor, &first_end_s);
    if (doctor->worst == DOCTOR_OK && first_end_s != LLONG_MAX)
        doctor_add(doctor, DOCTOR_OK, "none has expired; the first one expires at %s",
                   km_format_time((uint64_t)first_end_s * 1000, end));

    doctor_require_answer(doctor, "the servers' certificates");
}

/* --- secrets that belong elsewhere --- */

/* The keys of the CA and of people belong on a machine that is only an administrator's. */
static bool is_only_for_administration(const struct doctor *doctor)
{
    return doctor->views[DOCTOR_SERVER].path[0] == '\0' &&
           doctor->views[DOCTOR_APPLICATION].path[0] == '\0';
}

/* Lists the directories in which the deployment guide leaves secrets. */
static glob_t list_usual_files(const struct doctor *doctor)
{
    char pattern[3 * PATH_MAX];
    glob_t files = {0};

    snprintf(pattern, sizeof(pattern), "{%s{,/server,/admin,/admin/pki},~,/run/custodians}/*",
             km_glob_escape(doctor->dir).text);
    glob(pattern, GLOB_BRACE | GLOB_TILDE, NULL, &files);
    return files;
}

static bool is_small_file(const char *path)
{
    struct stat st;

    return stat(path, &st) == 0 && S_ISREG(st.st_mode) && (uint64_t)st.st_size <= FILE_MAX;
}

/* Returns the unencrypted private key in `path`, or NULL. Unlike PEM_read_bio_PrivateKey, this
 * follows no reference to a PKCS#11 token. */
static EVP_PKEY *read_key(struct doctor *doctor, const char *path)
{
    KM_CLEANUP(km_bio_freep) BIO *file = is_small_file(path) ? BIO_new_file(path, "re") : NULL;
    uint8_t *der = NULL;
    long len = 0;
    EVP_PKEY *key = NULL;

    if (access(path, R_OK) != 0 && errno == EACCES)
        doctor_add(doctor, DOCTOR_SKIPPED,
                   "some files and directories: this user cannot read them");
    if (file && PEM_bytes_read_bio(&der, &len, NULL, PEM_STRING_EVP_PKEY, file, NULL, (char[]){""}))
        key = d2i_AutoPrivateKey(NULL, &(const uint8_t *){der}, len);

    OPENSSL_clear_free(der, (size_t)len);
    ERR_clear_error();
    return key;
}

/* Returns the certificate for `key` in the file `path`, or NULL. The caller frees it. */
static X509 *find_certificate(const char *path, const EVP_PKEY *key)
{
    KM_CLEANUP(pki_certs_freep) STACK_OF(X509) *certs = NULL;
    X509 *found = NULL;

    if (!is_small_file(path) || pki_read_certs(path, &certs, NULL) != KM_OK)
        return NULL;

    for (int i = 0; i < sk_X509_num(certs) && !found; i++)
        if (X509_check_private_key(sk_X509_value(certs, i), key) == 1)
            found = sk_X509_delete(certs, i);

    ERR_clear_error();
    return found;
}

static void check_for_ca_key(struct doctor *doctor, const char *path, const char *ca_file)
{
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = read_key(doctor, path);
    KM_CLEANUP(km_x509_freep) X509 *ca = key ? find_certificate(ca_file, key) : NULL;
    char resolved[PATH_MAX];

    if (!ca || !realpath(path, resolved))
        return;

    doctor_add(doctor, DOCTOR_WARNING,
               "the CA's private key %s is on this machine, and can issue any identity", resolved);
    if (fnmatch("*/admin/pki/ca.key", resolved, 0) == 0)
        doctor_remedy(doctor,
                      "copy %s/admin to an administrator's machine, then shred pki/ and officer.* "
                      "here; the backup timer needs the other files",
                      doctor->dir);
    else
        doctor_remedy(doctor, "move %s to offline storage", resolved);
}

void doctor_check_ca_key(struct doctor *doctor)
{
    if (is_only_for_administration(doctor))
        return;

    DOCTOR_EACH_VIEW (view, doctor) {
        char copy[PATH_MAX];
        char beside_ca[3 * PATH_MAX];

        if (!view->conf.ca)
            continue;

        KM_CLEANUP(globfree) glob_t files = list_usual_files(doctor);
        snprintf(copy, sizeof(copy), "%s", view->conf.ca);
        snprintf(beside_ca, sizeof(beside_ca), "%s/*", km_glob_escape(dirname(copy)).text);
        glob(beside_ca, GLOB_APPEND, NULL, &files);

        for (size_t i = 0; i < files.gl_pathc; i++)
            check_for_ca_key(doctor, files.gl_pathv[i], view->conf.ca);
    }

    if (doctor->worst == DOCTOR_OK)
        doctor_add(doctor, DOCTOR_OK,
                   "no unencrypted key of the CA is beside ca.crt or in the usual places");
}

/* The backup timer needs an operator's key, which must be as safe as the server's own. */
static void check_operator_key(struct doctor *doctor, const char *who, const char *path)
{
    const struct doctor_view *server = &doctor->views[DOCTOR_SERVER];

    if (!doctor_is_encrypted(server->conf.key))
        return;

    doctor_add(doctor, DOCTOR_WARNING, "a thief of this disk could act as %s with %s", who, path);
    doctor_remedy(doctor,
                  "for a key in admin/, run `keymoot master-key protect --server-config %s`; move "
                  "any other key elsewhere",
                  server->path);
}

/* A certificate among `files` tells whose key is in `path`. */
static void check_for_personal_key(struct doctor *doctor, const char *path, const glob_t *files)
{
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = read_key(doctor, path);
    KM_CLEANUP(km_x509_freep) X509 *cert = NULL;
    struct km_identity owner;

    for (size_t i = 0; key && !cert && i < files->gl_pathc; i++)
        cert = find_certificate(files->gl_pathv[i], key);
    if (!cert || km_identity_of(cert, &owner) != KM_OK)
        return;

    if (owner.role == KM_ROLE_OPERATOR)
        check_operator_key(doctor, owner.who, path);
    if (owner.role == KM_ROLE_OFFICER || owner.role == KM_ROLE_CUSTODIAN) {
        doctor_add(doctor, DOCTOR_WARNING, "the private key of %s is on this machine: %s",
                   owner.who, path);
        doctor_remedy(doctor, "move it to that person's machine; it may be the only copy");
    }
}

void doctor_check_secrets(struct doctor *doctor)
{
    if (is_only_for_administration(doctor))
        return;

    KM_CLEANUP(globfree) glob_t files = list_usual_files(doctor);

    for (size_t i = 0; i < files.gl_pathc; i++) {
        const char *path = files.gl_pathv[i];
        Kmw__InvitationFile *invitation = NULL;
        struct km_identity holder;

        check_for_personal_key(doctor, path, &files);

        if (invitation_peek(path, &invitation, &holder)) {
            doctor_add(doctor, DOCTOR_WARNING, "an invitation is in %s", path);
            doctor_remedy(doctor, "delete it once it has been used");
        }
        km_invitation_free(invitation);

        /* Trying a PIN could lock it, so go by the name. */
        if (fnmatch("*so-pin", path, 0) == 0) {
            doctor_add(doctor, DOCTOR_WARNING,
                       "a file is named like an SO PIN, which can erase its token: %s", path);
            doctor_remedy(doctor, "move it to offline storage; it may be the only copy");
        }
    }

    if (doctor->worst == DOCTOR_OK)
        doctor_add(doctor, DOCTOR_OK,
                   "the usual places have no unencrypted key of an officer or custodian with its "
                   "certificate, no invitation and no file named *so-pin");
}

/* --- the backup timer --- */

struct backup_settings {
    const char *config;        /* or NULL */
    char custodians[PATH_MAX]; /* separated by commas */
    unsigned long quorum;
    size_t n_custodians;
};

static size_t count_matches(const char *pattern)
{
    KM_CLEANUP(globfree) glob_t found = {0};

    return glob(pattern, 0, NULL, &found) == 0 ? found.gl_pathc : 0;
}

/* `item` is one element of the value of the setting `name`. */
static void note_backup_item(struct backup_settings *settings, const char *name, const char *item)
{
    if (strcmp(name, "CUSTODIANS") == 0) {
        size_t len = strlen(settings->custodians);
        size_t n_files = count_matches(item);

        snprintf(settings->custodians + len, sizeof(settings->custodians) - len, "%s,", item);
        settings->n_custodians += MAX(n_files, 1);
    } else if (strcmp(name, "CONFIG") == 0 && access(item, R_OK) == 0) {
        settings->config = item;
    } else if (strcmp(name, "QUORUM") == 0) {
        settings->quorum = strtoul(item, NULL, 10);
    }
}

/* `line` is NAME=VALUE, and is modified. A value that names files is a list of absolute paths. */
static void check_backup_setting(struct doctor *doctor, const char *conf, char *line,
                                 struct backup_settings *settings)
{
    char *rest = line;
    const char *name = strsep(&rest, "=");

    for (size_t len = rest ? strlen(rest) : 0; len > 0 && isspace((unsigned char)rest[len - 1]);)
        rest[--len] = '\0';

    for (const char *path; (path = strsep(&rest, ",\"'"));) {
        if (path[0] == '\0')
            continue;

        note_backup_item(settings, name, path);

        bool is_unmatched_path = path[0] == '/' && count_matches(path) == 0;
        if (!is_unmatched_path || access(path, F_OK) == 0 || errno != ENOENT)
            continue;

        doctor_add(doctor, DOCTOR_WARNING, "the backup timer will fail: %s does not exist", path);
        doctor_remedy(doctor, "put it back, or correct %s in %s", name, conf);
    }
}

void doctor_check_backup_timer(struct doctor *doctor)
{
    struct backup_settings settings = {0};
    struct km_error error = {0};
    char conf[PATH_MAX];
    KM_CLEANUP(km_freep) uint8_t *text = NULL;
    size_t len = 0;

    if (km_file_read(doctor_path(doctor, "backup.conf", conf), FILE_MAX, &text, &len, NULL) !=
        KM_OK)
        return;

    for (char *rest = (char *)text, *line; (line = strsep(&rest, "\n"));)
        if (isupper((unsigned char)line[0]))
            check_backup_setting(doctor, conf, line, &settings);

    if (settings.config && settings.n_custodians > 0 &&
        !custodians_check(settings.config, settings.custodians, (unsigned)settings.quorum,
                          doctor->best != NULL, &error)) {
        doctor_add(doctor, DOCTOR_WARNING, "the backup timer will fail: %s", error.reason);
        doctor_remedy(doctor, "follow docs/guides/replace-a-custodian.md, or for a new CA, "
                              "docs/guides/replace-the-ca.md");
    }

    if (settings.n_custodians <= settings.quorum) {
        doctor_add(doctor, DOCTOR_WARNING,
                   "the timer has no spare custodian, so one lost key makes its backups useless");
        doctor_remedy(doctor,
                      "list more CUSTODIANS than QUORUM in %s; if the policy pins custodians, add "
                      "the new ones there first",
                      conf);
    }
}

/* --- disk space --- */

static void check_free_space(struct doctor *doctor, const char *server, uint64_t free_bytes,
                             uint64_t *least_bytes)
{
    *least_bytes = MIN(*least_bytes, free_bytes);
    if (free_bytes >= DISK_WARNING_BYTES)
        return;

    doctor_add(doctor, free_bytes < DISK_ERROR_BYTES ? DOCTOR_ERROR : DOCTOR_WARNING,
               "server %s has %llu MiB free", server, (unsigned long long)(free_bytes / MIB));
    doctor_remedy(doctor, "enlarge the file system of its data_dir, or export the audit log and "
                          "lower audit.quota in the policy, with `when_full: drop-oldest`; "
                          "delete nothing in data_dir");
}

static void check_reported_disk(struct doctor *doctor, const char *server,
                                const Kmw__AuditStatus *audit, uint64_t *least_bytes)
{
    const char *own_name = doctor->views[DOCTOR_SERVER].name;
    bool is_measured_here = own_name && strcmp(own_name, server) == 0 && *least_bytes != NO_DISK;

    if (!is_measured_here)
        check_free_space(doctor, server, audit->free_bytes, least_bytes);

    for (size_t i = 0; i < audit->n_warnings; i++) {
        doctor_add(doctor, DOCTOR_WARNING, "server %s: %s", server, audit->warnings[i]);
        doctor_remedy(doctor, "see docs/reference/audit.md, and run `keymoot audit verify`");
    }
}

void doctor_check_disk(struct doctor *doctor)
{
    const struct doctor_view *own = &doctor->views[DOCTOR_SERVER];
    const Kmw__ClusterStatusReply *status = doctor->report.status;
    uint64_t least_bytes = NO_DISK;
    struct statvfs disk;

    if (own->data_dir && statvfs(own->data_dir, &disk) == 0)
        check_free_space(doctor, own->name, (uint64_t)disk.f_bavail * disk.f_frsize, &least_bytes);
    else if (own->data_dir)
        doctor_add(doctor, DOCTOR_SKIPPED, "%s: %s", own->data_dir, strerror(errno));

    for (size_t i = 0; status && i < status->n_servers; i++) {
        const Kmw__ClusterStatusReply *reported = cluster_own_status(&doctor->report, i);
        const char *name = status->servers[i]->name;

        if (reported && reported->audit)
            check_reported_disk(doctor, name, reported->audit, &least_bytes);
        else
            doctor_add(doctor, DOCTOR_SKIPPED, "server %s has not answered", name);
    }

    if (doctor->worst <= DOCTOR_SKIPPED && least_bytes != NO_DISK)
        doctor_add(doctor, DOCTOR_OK, "%s %.1f GiB free",
                   status ? "every server that answers has at least" : "this server has",
                   (double)least_bytes / (1024 * MIB));

    doctor_require_status(doctor, "the disks of the cluster");
}
