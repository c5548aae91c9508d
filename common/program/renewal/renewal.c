/* SPDX-License-Identifier: Apache-2.0
 *
 * Has the cluster renew an enrolled certificate for the same key, and updates the list of servers
 * and the mirror. The CA file is left alone, because a compromised server must not choose whom
 * clients trust. Main thread.
 */
#include "common/program/renewal/renewal.h"

#include "common/program/client/saved_tokens.h"
#include "common/program/client/server_list.h"
#include "common/program/renewal/identity.h"
#include "common/program/renewal/mirror_update.h"
#include "common/program/renewal/pem_file.h"
#include "common/program/renewal/timer_list.h"
#include "common/program/renewal/workload.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <string.h>
#include <time.h>
#include <unistd.h>

static void report(const struct renewal *renewal, long long end_s)
{
    char expiry[KM_TIME_SIZE];

    km_print(stdout, "Renewed %s, valid until %s.\n", renewal->identity.who,
             km_format_time((uint64_t)end_s * 1000, expiry));
    km_result_append("renewed", "identity=%s expires=%s certificate=%s", renewal->identity.who,
                     expiry, renewal->path);
}

/* Has the cluster certify the key of `old` again, and writes the certificate to `file`. */
static enum cli_exit replace_certificate(struct renewal *renewal, const struct pki_file *file,
                                         X509 *old)
{
    EVP_PKEY *key = X509_get0_pubkey(old);
    Kmw__IdentityRenew body = KMW__IDENTITY_RENEW__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_client) struct km_client *client = NULL;
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    KM_CLEANUP(km_x509_freep) X509 *cert = NULL;
    KM_CLEANUP(identity_der_free) ProtobufCBinaryData public_key = identity_public_key(key);
    struct km_error error = {0};

    body.public_key = public_key;
    KM_TRY(cluster_open(renewal->config, cli_options.timeout_s, &client));
    KM_TRY(CLI_LOGGED(cluster_try_call, client, &request, &reply));
    KM_TRY(identity_take_certificate(reply, renewal->identity.who, key, &cert));

    KM_CLEANUP(km_bio_freep) BIO *pem = identity_certificate_pem(cert);
    enum km_err err = pki_file_write(file, 0644, identity_bio_bytes(pem), &error);
    if (err == KM_ERR_EXISTS && !renewal->overtaken && X509_up_ref(old)) {
        renewal->overtaken = old;
        return CLI_OK;
    }
    if (err)
        return cli_fail(CLI_FAILED, &error);

    report(renewal, km_validity_of(cert).end_s);
    return CLI_OK;
}

static enum cli_exit renew_if_due(struct renewal *renewal)
{
    struct km_identity *identity = &renewal->identity;
    const long long now_s = (long long)time(NULL);
    KM_CLEANUP(pki_file_close) struct pki_file file = {0};
    struct km_error error = {0};

    if (pki_file_open(&file, renewal->path, &error) != KM_OK)
        return cli_fail(CLI_CONF, &error);

    KM_CLEANUP(km_x509_freep) X509 *cert = pki_parse_cert(file.data, file.len);
    if (!cert || km_identity_of(cert, identity) != KM_OK)
        return KM_LOG_FAILURE(CLI_CONF,
                              "%s contains no certificate of an identity" KM_REMEDY
                              "check it with `keymoot pki show`",
                              renewal->path);
    if (!identity->is_enrolled && renewal->ignores_offline)
        return CLI_OK;
    if (!identity->is_enrolled)
        return KM_LOG_FAILURE(
            CLI_FAILED,
            "%s is from the offline CA" KM_REMEDY
            "use `keymoot pki renew`, or ask an officer for an invitation and use `keymoot enroll`",
            renewal->path);
    if (strstr((const char *)file.data, "PRIVATE KEY"))
        return KM_LOG_FAILURE(CLI_CONF,
                              "%s also contains a private key" KM_REMEDY "move it to its own file",
                              renewal->path);

    bool is_due = now_s >= (identity->not_before + identity->not_after) / 2;
    if (!is_due && renewal->overtaken && X509_cmp(cert, renewal->overtaken) != 0) {
        km_print(stdout, "Another program has just replaced %s.\n", renewal->path);
        return CLI_OK;
    }

    if (!is_due && !renewal->is_forced) {
        /* A timer or the agent repeats this, so tell only a person. */
        if (!renewal->ignores_offline && isatty(STDOUT_FILENO))
            km_print(stdout, "%s is not due; --force renews it now.\n", identity->who);
        return CLI_OK;
    }

    if (!renewal->is_forced && now_s > identity->not_after)
        return KM_LOG_FAILURE(
            CLI_FAILED,
            "%s has expired" KM_REMEDY
            "ask an officer for a new invitation, and use `keymoot enroll --force`",
            renewal->path);
    return replace_certificate(renewal, &file, cert);
}

static enum cli_exit renew_workload(struct renewal *renewal)
{
    enum cli_exit code = CLI_OK;

    /* In the agent, workload_maintain renews the certificate instead. */
    if (!workload_is_configured())
        code = workload_renew(renewal->config, renewal->is_forced, &renewal->identity);
    if (renewal->identity.is_workload) /* workload_renew sets it only for a new certificate */
        report(renewal, renewal->identity.not_after);

    /* A platform may provide the configuration read-only, and then keeps its servers current. */
    if (code != CLI_OK || access(cluster_find_config(renewal->config), W_OK) != 0)
        return code;
    return server_list_update(renewal->config, false /* is_new */);
}

static enum cli_exit renew_files(struct renewal *renewal)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    struct km_error error = {0};

    KM_TRY(cluster_read_conf(renewal->config, &conf));

    renewal->path = conf.certificate;
    if (conf.jwt)
        return renew_workload(renewal);
    if (timer_check_reach(cluster_find_config(renewal->config), conf.certificate, &error) != KM_OK)
        return cli_fail(CLI_CONF, &error);

    /* The timer and an agent may renew at once. The slower one then checks the new certificate. */
    enum cli_exit code = renew_if_due(renewal);
    if (renewal->overtaken)
        code = renew_if_due(renewal);
    X509_free(KM_TAKE(renewal->overtaken));

    /* A timer has no passphrase. Such an administrator learns the servers from the listed ones. */
    if (renewal->ignores_offline && pki_key_needs_passphrase(conf.key))
        return code;

    /* Update the servers even if the certificate could not be renewed. */
    enum cli_exit list_code = server_list_update(renewal->config, false /* is_new */);
    if (renewal->saves_tokens && renewal->identity.role == KM_ROLE_CLIENT)
        saved_tokens_update(cluster_find_config(renewal->config));
    return code != CLI_OK ? code : list_code;
}

/* The mirror is updated after a failure too, because a new CA file may be what ends it. */
enum cli_exit renewal_run(struct renewal *renewal)
{
    enum cli_exit code = renew_files(renewal);

    mirror_update(cluster_find_config(renewal->config), true /* is_check */);
    return code;
}

enum cli_exit identity_renew_if_due(void)
{
    return renewal_run(&(struct renewal){.config = cli_options.config, .ignores_offline = true});
}
