/* SPDX-License-Identifier: Apache-2.0
 *
 * Checks and shows who made a backup, for restore, backup verify and key restore. Main thread.
 */
#include "server/recovery/signer.h"

#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/result.h"
#include "common/util/terminal.h"
#include "common/wire/x509.h"

#include <strings.h>

enum km_err km_signer_check(const struct km_backup *backup, const char *fingerprint, const char *ca)
{
    struct km_identity signer;

    if (fingerprint) {
        if (strcasecmp(fingerprint, backup->fingerprint) == 0)
            return KM_OK;
        return KM_LOG_FAILURE(KM_ERR_IDENTITY, "%s is not the backup with the given fingerprint",
                              backup->path);
    }

    if (!ca)
        return KM_LOG_FAILURE(KM_ERR_ARG, "cannot check the signer" KM_REMEDY
                                          "give --server-config, --ca or --fingerprint");

    enum km_err err = km_backup_check_signer(backup, ca, &signer);
    if (err)
        return KM_LOG_FAILURE(
            err, "the file may be forged" KM_REMEDY
                 "if the CA was replaced since, give its old certificate with --ca, or the "
                 "fingerprint that `keymoot backup create` printed with --fingerprint; if both are "
                 "lost and you trust the file, give the one above");

    printf("signed by:   %s\n", signer.uri);
    km_result_set("signer=%s", signer.who);
    return KM_OK;
}

void km_signer_print(const struct km_backup *backup, const char *ca)
{
    const Kmw__BackupHeader *header = backup->header;
    STACK_OF(X509) *chain =
        km_x509_decode_chain(header->certificates, header->n_certificates, NULL);
    struct km_identity signer;
    char time[KM_UTC_TEXT_MAX];

    bool is_operator = chain && km_backup_check_chain(chain, ca, header->cluster, KM_ROLE_OPERATOR,
                                                      &signer, NULL) == KM_OK;
    sk_X509_pop_free(chain, X509_free);

    km_print(stdout,
             "This backup was signed by %s, and is dated %s. No --fingerprint was given, so check "
             "that it is the one that you expect: a former operator can sign one too.\n",
             is_operator ? signer.who : "a certificate that the cluster's CA does not vouch for",
             km_utc_format_readable(header->time_ms, time));
}
