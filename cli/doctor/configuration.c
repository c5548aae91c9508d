/* SPDX-License-Identifier: Apache-2.0
 *
 * The checks of `keymoot doctor` for a configuration and the files that it names: their
 * permissions, and the validity of the certificates. Main thread.
 */
#include "cli/doctor/doctor.h"

#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/file.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/quote.h"
#include "common/seal/secret_source.h"

#include <errno.h>
#include <libgen.h>
#include <openssl/err.h>
#include <openssl/pem.h>
#include <string.h>
#include <sys/param.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#define NEW_CA_REMEDY "replace the CA as docs/guides/replace-the-ca.md describes"
#define RENEW_REMEDY "keymoot pki renew %s --ca-dir CA_DIR"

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
            doctor_add(doctor, DOCTOR_ERROR, "%s", KM_ERROR_TEXT(&view->error));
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
        doctor_remedy(doctor, "chmod o-w %s", KM_SHELL_WORD(path));
    }

    if (!km_path_absolute(path, copy))
        return;

    for (char *parent = copy; parent[strspn(parent, "/")] != '\0';) {
        parent = dirname(parent);
        if (stat(parent, &st) == 0 && (st.st_mode & S_IWOTH) && !(st.st_mode & S_ISVTX)) {
            doctor_add(doctor, DOCTOR_ERROR, "every user can replace the files in %s", parent);
            doctor_remedy(doctor, "chmod o-w %s", KM_SHELL_WORD(parent));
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
            doctor_remedy(doctor, "chmod 700 %s", KM_SHELL_WORD(view->data_dir));
        }
    } else if (path) {
        doctor_add(doctor, DOCTOR_ERROR, "this user cannot read %s", path);
        doctor_remedy(doctor, "if the file belongs to keymoot and this user needs it: chown %u %s",
                      geteuid(), KM_SHELL_WORD(path));
    } else if (km_file_is_exposed(view->conf.key)) {
        doctor_add(doctor, DOCTOR_ERROR, "the private key %s is open to every user",
                   view->conf.key);
        doctor_remedy(doctor, "chmod o= %s", KM_SHELL_WORD(view->conf.key));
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

        if (report_expiry(doctor, what.cause, validity.start_s, validity.end_s, DOCTOR_WARNING,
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
        doctor_remedy(doctor, "keymoot renew --config %s", KM_SHELL_WORD(view->path));
    else if (!self->is_enrolled)
        doctor_remedy(doctor, RENEW_REMEDY, KM_SHELL_WORD(path));
    else if (self->not_after > time(NULL))
        doctor_remedy(doctor,
                      "keymoot renew --config %s; systemctl enable --now keymoot-renew.timer",
                      KM_SHELL_WORD(view->path));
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
        if (report_expiry(doctor, what.cause, peer->not_before, peer->not_after, DOCTOR_ERROR,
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
        doctor_add(doctor, DOCTOR_ERROR, "%s", KM_ERROR_TEXT(&view->error));
        doctor_remedy(doctor, "repair the HSM or TPM; " KM_LOST_TLS_KEY_ADVICE);
    } else if (view->conf.jwt) {
        doctor_add(doctor, DOCTOR_ERROR, "%s", KM_ERROR_TEXT(&view->error));
        doctor_remedy(doctor, "keymoot renew --config %s", KM_SHELL_WORD(view->path));
    } else if (!is_server_view(doctor, view)) {
        doctor_add(doctor, DOCTOR_ERROR, "%s", KM_ERROR_TEXT(&view->error));
        doctor_remedy(
            doctor,
            "check any passphrase or PIN, and certificate, key and ca in %s; only if they are "
            "lost, have an officer run `keymoot identity invite IDENTITY --replace`, then run "
            "`keymoot enroll INVITATION --force`",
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
