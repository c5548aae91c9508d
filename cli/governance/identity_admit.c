/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot identity invite kmip/NAME. An appliance cannot enroll, so the officer admits the key of a
 * certificate that it has already. Main thread.
 */
#include "cli/governance/identity_admit.h"

#include "cli/client/cluster.h"
#include "cli/governance/policy_access.h"
#include "cli/pki/identity.h"
#include "cli/pki/pki.h"
#include "common/util/log.h"
#include "libclient/kmip_client.h"

#include <string.h>

static enum cli_exit check_token(const char *label)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    Kmw__TokenInfo *token = NULL;
    struct km_error error = {0};

    enum cli_exit code =
        cli_status_of(call_find_token(cluster_connect(), label, &reply, &token, &error));
    return code == CLI_OK ? CLI_OK : cli_fail(code, &error);
}

static void print_result(const char *who, const Kmw__KmipAdmit *body, const X509 *cert)
{
    char end[PKI_TIME_SIZE];
    size_t n_keys = 0;

    pki_format_time(X509_get0_notAfter(cert), end);
    km_result_set("identity=%s token=%s namespace=%s expires=%s", who, body->token,
                  body->key_namespace, end);
    km_print(stdout,
             "Admitted %s until %.10s. It can fetch all keys of namespace '%s' in token '%s'.\n",
             who, end, body->key_namespace, body->token);

    /* The policy may forbid the list, which does not undo the admission. */
    if (identity_print(who, false /* is_json */, &n_keys) == CLI_OK && n_keys > 1 &&
        !body->replaces)
        km_print(stdout,
                 "Its other active keys work until `keymoot identity revoke %s --fingerprint "
                 "HEX`.\n",
                 who);

    policy_warn_of_hidden_token(cluster_connect(), who, body->token);
}

enum cli_exit identity_admit(const struct admission *admission)
{
    const char *name = admission->who + strlen(KM_KMIP_PREFIX);
    KM_CLEANUP(pki_certs_freep) STACK_OF(X509) *chain = NULL;
    Kmw__KmipAdmit body = KMW__KMIP_ADMIT__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    struct km_error error = {0};
    struct kmip_client client;

    if (!admission->certificate_file || !admission->token)
        return KM_LOG_FAILURE(CLI_USAGE, "a KMIP client needs --token and --certificate" KM_REMEDY
                                         "`keymoot kmip issue` writes its client.crt");
    if (pki_read_certs(admission->certificate_file, &chain, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    const X509 *cert = sk_X509_value(chain, 0);
    if (!kmip_client_of(cert, &client) || strcmp(client.name, name) != 0)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "%s is not a certificate of '%s'" KM_REMEDY
                              "give the client.crt from `keymoot kmip issue %s`",
                              admission->certificate_file, name, name);

    body.client = &client.message;
    body.not_before_s = (uint64_t)km_validity_of(cert).start_s;
    body.not_after_s = (uint64_t)km_validity_of(cert).end_s;
    body.token = (char *)admission->token;
    body.key_namespace = (char *)admission->name_space;
    body.replaces = admission->replaces;

    KM_TRY(check_token(body.token));
    KM_TRY(cluster_call_once(cluster_connect(), &request, &reply));
    body.key_namespace = reply->kmip_namespace->key_namespace;
    print_result(admission->who, &body, cert);
    return CLI_OK;
}
