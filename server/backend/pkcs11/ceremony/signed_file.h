/* SPDX-License-Identifier: Apache-2.0
 *
 * Files of the ceremony, signed with a server's certificate. Messages have KM_HSM_MESSAGE_MAX
 * bytes. One thread.
 */
#ifndef KM_BACKEND_PKCS11_CEREMONY_SIGNED_FILE_H
#define KM_BACKEND_PKCS11_CEREMONY_SIGNED_FILE_H

#include "common/wire/channel.h"
#include "server/backend/pkcs11/ceremony/ceremony.h"

/* Certificate, key and CA of this server; km_tls_unref. Errors: km_tls_new's, KM_ERR_CONF (not a
 * server's). */
enum km_err km_signed_party(const struct km_hsm_conf *conf, const struct km_hsm_party *party,
                            struct km_tls **ret, struct km_error *error) KM_CHECKED;
/* Packs `body` and signs it for `purpose`. `ret`: malloc'ed. */
enum km_err km_signed_make(struct km_tls *self, const char *purpose, const ProtobufCMessage *body,
                           ProtobufCBinaryData *ret, struct km_error *error) KM_CHECKED;
/* The body of a file that a server of this cluster signed for `purpose`; malloc'ed. Errors:
 * KM_ERR_CORRUPT, KM_ERR_DENIED. */
enum km_err km_signed_read(struct km_tls *self, const char *purpose,
                           const ProtobufCBinaryData *data, struct km_identity *ret_who,
                           ProtobufCBinaryData *ret_body, struct km_error *error) KM_CHECKED;

/* What an operator compares: 128 bits of the key's SHA-256, in groups of five digits. */
void km_signed_fingerprint(const ProtobufCBinaryData *key, char ret[KM_HSM_FINGERPRINT_LEN]);
bool km_signed_is_same(const char *a, const char *b);

#endif
