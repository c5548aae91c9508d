/* SPDX-License-Identifier: Apache-2.0
 *
 * Decides whether a certificate belongs to an admitted client. No state; any thread.
 */
#include "agent/kmip/client.h"

#include "common/program/values.h"
#include "common/util/sanitize.h"
#include "libclient/key_template.h"

#include <string.h>

static bool read_name(const X509 *cert, int nid, char ret[KM_NAME_MAX + 1])
{
    const X509_NAME *subject = X509_get_subject_name(cert);
    int full_len = X509_NAME_get_text_by_NID(subject, nid, NULL, 0);

    /* The lengths differ if the name was truncated or contains a NUL byte. */
    return X509_NAME_get_text_by_NID(subject, nid, ret, KM_NAME_MAX + 1) > 0 &&
           strlen(ret) == (size_t)full_len && km_is_name(ret);
}

bool kmip_client_of(const X509 *cert, struct kmip_client *ret)
{
    return read_name(cert, NID_commonName, ret->name) &&
           read_name(cert, NID_organizationalUnitName, ret->name_space);
}

const char *kmip_client_label(const char *name, char ret[KMIP_CLIENT_LABEL_SIZE])
{
    snprintf(ret, KMIP_CLIENT_LABEL_SIZE, KMIP_CLIENT_PREFIX "%s", name);
    return ret;
}

/* A server catches up before it finds nothing, and a destruction waits for all servers that have a
 * lease. So both results are current, and an admitted client needs no leader. */
enum km_err kmip_client_check(struct login *login, const X509 *cert, struct km_error *error)
{
    Kmw__ObjectFind body = KMW__OBJECT_FIND__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    char label[KMIP_CLIENT_LABEL_SIZE];
    struct key_template template;
    struct kmip_client client;
    uint8_t *der = NULL;

    if (!kmip_client_of(cert, &client))
        return km_fail(error, KM_ERR_DENIED,
                       "the certificate is not a client's; use one from `keymoot kmip add`");
    if (X509_cmp_current_time(X509_get0_notAfter(cert)) <= 0)
        return km_fail(error, KM_ERR_DENIED,
                       "the certificate of client '%s' has expired; see `keymoot kmip add --renew`",
                       client.name);

    int len = i2d_X509(cert, &der);
    km_check_allocation(len > 0);
    kmip_client_label(client.name, label);

    /* Only a private object counts, because a public one can be added without the PIN. */
    key_template_init(&template);
    key_template_add_ulong(&template, CKA_CLASS, CKO_CERTIFICATE);
    key_template_add_bool(&template, CKA_PRIVATE, true);
    key_template_add(&template, CKA_LABEL, label, strlen(label));
    key_template_add(&template, CKA_VALUE, der, (size_t)len);
    body.template_ = &template.message;

    enum cli_exit code = login_try_call(login, &request, false /* is_change */, &reply, error);
    OPENSSL_free(der);
    if (code != CLI_OK)
        return KM_ERR_NET;
    if (reply->result_case != KMW__REPLY__RESULT_OBJECTS)
        return km_fail(error, KM_ERR_NET, CLUSTER_MALFORMED_REPLY);

    if (reply->objects->n_objects == 0)
        return km_fail(error, KM_ERR_DENIED,
                       "this certificate of client '%s' is revoked, or the policy hides it from "
                       "the gateway; see `keymoot kmip list`",
                       client.name);
    return KM_OK;
}
