/* SPDX-License-Identifier: Apache-2.0
 *
 * The clients of the KMIP gateway. Their certificates are objects in the gateway's token, so all
 * gateways admit the same ones. Any thread.
 */
#ifndef KM_AGENT_KMIP_CLIENT_H
#define KM_AGENT_KMIP_CLIENT_H

#include "libclient/login.h"

#include <openssl/x509.h>

#define KMIP_CLIENT_PREFIX "kmip:client:"
#define KMIP_CLIENT_LABEL_SIZE (sizeof(KMIP_CLIENT_PREFIX) + KM_NAME_MAX)

/* What a client's certificate says. Both are valid names. */
struct kmip_client {
    char name[KM_NAME_MAX + 1];       /* the subject's CN */
    char name_space[KM_NAME_MAX + 1]; /* the subject's OU */
};

/* Reads the subject of `cert`. Returns false if it is not that of a client. */
bool kmip_client_of(const X509 *cert, struct kmip_client *ret);

/* Writes the label of the certificates of the client `name`, and returns `ret`. */
const char *kmip_client_label(const char *name, char ret[KMIP_CLIENT_LABEL_SIZE]);

/* Asks the cluster whether the token has `cert`, which is not audited. Errors: KM_ERR_DENIED if it
 * has expired, is revoked or is hidden by the policy; KM_ERR_NET if there is no definite answer. */
enum km_err kmip_client_check(struct login *login, const X509 *cert,
                              struct km_error *error) KM_CHECKED;

#endif
