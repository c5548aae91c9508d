/* SPDX-License-Identifier: Apache-2.0
 *
 * The checks of `keymoot doctor` for secrets that belong on another machine. Main thread.
 */
#include "cli/doctor/doctor.h"

#include "cli/pki/invitation.h"
#include "common/util/file.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/quote.h"

#include <errno.h>
#include <fnmatch.h>
#include <glob.h>
#include <libgen.h>
#include <openssl/err.h>
#include <openssl/pem.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

#define FILE_MAX (UINT64_C(1) << 20)

/* The keys of the CA and of people belong on a machine that is only an administrator's. */
static bool is_only_for_administration(const struct doctor *doctor)
{
    return doctor->views[DOCTOR_SERVER].path[0] == '\0' &&
           doctor->views[DOCTOR_APPLICATION].path[0] == '\0';
}

static bool is_server(const struct doctor *doctor)
{
    return doctor->views[DOCTOR_SERVER].path[0] != '\0';
}

/* Lists the directories in which the guides leave secrets. */
static glob_t list_usual_files(const struct doctor *doctor)
{
    char pattern[3 * PATH_MAX];
    glob_t files = {0};

    snprintf(pattern, sizeof(pattern), "{%s{,/server,/admin,/admin/pki},~,~/%s,/run/custodians}/*",
             km_glob_escape(doctor->dir).text, is_server(doctor) ? "*" : "keymoot");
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

/* The backup timer needs an operator's and an auditor's key. They must be as safe as the server's.
 */
static void check_timer_key(struct doctor *doctor, const char *who, const char *path)
{
    const struct doctor_view *server = &doctor->views[DOCTOR_SERVER];

    if (!doctor_is_encrypted(server->conf.key))
        return;

    doctor_add(doctor, DOCTOR_WARNING, "a thief of this disk could act as %s with %s", who, path);
    doctor_remedy(doctor,
                  "for a key in admin/, run `keymoot master-key protect --server-config %s`; move "
                  "any other key elsewhere",
                  KM_SHELL_WORD(server->path));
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

    if (owner.role == KM_ROLE_OPERATOR || owner.role == KM_ROLE_AUDITOR)
        check_timer_key(doctor, owner.who, path);
    if (owner.role == KM_ROLE_OFFICER || owner.role == KM_ROLE_CUSTODIAN) {
        doctor_add(doctor, DOCTOR_WARNING, "the private key of %s is on this machine: %s",
                   owner.who, path);
        doctor_remedy(doctor, "move it to that person's machine; it may be the only copy");
    }
}

/* `identity invite --create-token` leaves these, and `cluster create` copies the HSM's. */
static void check_for_pin_files(struct doctor *doctor)
{
    KM_CLEANUP(globfree) glob_t files = {0};

    glob("~/*.pin", GLOB_TILDE, NULL, &files);
    for (size_t i = 0; i < files.gl_pathc; i++) {
        doctor_add(doctor, DOCTOR_WARNING, "a file is named like a PIN: %s", files.gl_pathv[i]);
        doctor_remedy(doctor, "if nothing here uses it, move it to offline storage");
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

    if (is_server(doctor))
        check_for_pin_files(doctor);

    if (doctor->worst == DOCTOR_OK)
        doctor_add(doctor, DOCTOR_OK,
                   "the usual places have no unencrypted key of an officer or custodian with its "
                   "certificate, no invitation and no file named *so-pin");
}
