/* SPDX-License-Identifier: Apache-2.0
 *
 * Passes a ceremony's request and grant through the cluster (kmw.HsmRelay), instead of in files.
 *
 * The relaying server is not trusted. The fingerprint keeps it from replacing the request. But it
 * has a key that can sign a grant, and could plant a key set that it knows. So the operator also
 * carries a *secret* to the sponsor, as further digits of the fingerprint, and the grant travels
 * with an HMAC under that. The functions block. One thread.
 */
#pragma once

#include "common/config/conf.h"
#include "server/backend/pkcs11/ceremony/ceremony.h"

#define KM_RELAY_SECRET_GROUPS 4
#define KM_RELAY_SECRET_LEN (KM_RELAY_SECRET_GROUPS * (KM_HSM_GROUP_DIGITS + 1)) /* with NUL */

/* Draws a secret, in the form of a fingerprint. Errors: KM_ERR_CRYPTO. */
enum km_err km_relay_draw_secret(char ret[KM_RELAY_SECRET_LEN], struct km_error *error) KM_CHECKED;

/* On the requester: offers `request` until its grant arrives. The caller frees ret->data, also
 * after a failure. Errors: KM_ERR_TIMEOUT, KM_ERR_NET (no server relays), KM_ERR_DENIED (the
 * grant's sender lacked the secret), KM_ERR_NOMEM. */
enum km_err km_relay_await_grant(const struct km_server_conf *conf, ProtobufCBinaryData request,
                                 const char secret[KM_RELAY_SECRET_LEN], ProtobufCBinaryData *ret,
                                 struct km_error *error) KM_CHECKED;

/* On the sponsor: waits for the request of `server`, which is not verified. The caller frees
 * ret->data. Errors: KM_ERR_TIMEOUT, KM_ERR_NET, KM_ERR_NOMEM. */
enum km_err km_relay_await_request(const struct km_server_conf *conf, const char *server,
                                   ProtobufCBinaryData *ret, struct km_error *error) KM_CHECKED;

/* On the sponsor: leaves `grant` for `server`. Errors: KM_ERR_TIMEOUT (that has stopped waiting),
 * KM_ERR_NET, KM_ERR_NOMEM. */
enum km_err km_relay_send_grant(const struct km_server_conf *conf, const char *server,
                                ProtobufCBinaryData grant, const char secret[KM_RELAY_SECRET_LEN],
                                struct km_error *error) KM_CHECKED;
