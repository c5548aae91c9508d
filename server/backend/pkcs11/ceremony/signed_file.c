/* SPDX-License-Identifier: Apache-2.0
 *
 * Signs and verifies the files that servers exchange in a ceremony. The signature covers a
 * purpose string, so a request can never pass for a grant. No state; any thread.
 */
#include "server/backend/pkcs11/ceremony/signed_file.h"

#include "common/util/sha256.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/wire/revocation.h"
#include "common/wire/statement.h"
#include "common/wire/tls.h"
#include "server/backend/process/hsm.pb-c.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum km_err km_signed_load_credentials(const struct km_hsm_conf *conf,
                                       const struct km_hsm_credentials *credentials,
                                       struct km_tls **ret, struct km_error *error)
{
    KM_TRY(km_tls_new(conf->cluster, credentials->certificate, credentials->key, credentials->ca,
                      true /* server */, ret, error));

    if ((*ret)->self.role != KM_ROLE_SERVER) {
        km_tls_unref(KM_TAKE(*ret));
        return km_fail(error, KM_ERR_CONF, "%s is not a server certificate",
                       credentials->certificate);
    }

    return KM_OK;
}

static enum km_err sign_and_pack(struct km_tls *self, const char *purpose,
                                 const ProtobufCMessage *body, ProtobufCBinaryData *ret)
{
    KM_CLEANUP(km_freep) uint8_t *packed = malloc(protobuf_c_message_get_packed_size(body));
    KM_CLEANUP(km_statement_fini) struct km_statement statement = {.purpose = purpose};
    Kmh__Signed file = KMH__SIGNED__INIT;

    if (!packed)
        return KM_ERR_NOMEM;

    statement.data = km_bytes(packed, protobuf_c_message_pack(body, packed));
    KM_TRY(km_statement_sign(&statement, self));

    file.body = statement.data;
    file.signature = statement.signature;
    file.certificate = statement.certificates[0];
    file.intermediates = statement.certificates + 1;
    file.n_intermediates = statement.n_certificates - 1;
    return km_message_pack(&file.base, ret);
}

enum km_err km_signed_make(struct km_tls *self, const char *purpose, const ProtobufCMessage *body,
                           ProtobufCBinaryData *ret, struct km_error *error)
{
    enum km_err err = sign_and_pack(self, purpose, body, ret);

    return err ? km_fail(error, err, "signing the file: %s", km_err_text(err)) : KM_OK;
}

static enum km_err verify_file(struct km_tls *self, const char *purpose, const Kmh__Signed *file,
                               struct km_identity *ret_signer)
{
    struct km_statement statement = {.purpose = purpose,
                                     .data = file->body,
                                     .signature = file->signature,
                                     .certificates = {file->certificate},
                                     .n_certificates = 1};

    if (file->n_intermediates >= KM_STATEMENT_CERTIFICATES_MAX)
        return KM_ERR_CORRUPT;

    for (size_t i = 0; i < file->n_intermediates; i++)
        statement.certificates[statement.n_certificates++] = file->intermediates[i];

    return km_statement_verify(&statement, SSL_CTX_get_cert_store(self->ctx), 0, ret_signer);
}

enum km_err km_signed_read(struct km_tls *self, const char *purpose,
                           const ProtobufCBinaryData *data, struct km_identity *ret_signer,
                           ProtobufCBinaryData *ret_body, struct km_error *error)
{
    KM_CLEANUP(km_message_freep)
    Kmh__Signed *file = kmh__signed__unpack(NULL, data->len, data->data);
    enum km_err err = file ? verify_file(self, purpose, file, ret_signer) : KM_ERR_CORRUPT;

    if (err == KM_ERR_CORRUPT)
        return km_fail(error, err, "the file is not a request or grant made by keymoot hsm");
    if (err == KM_ERR_IDENTITY || ret_signer->role != KM_ROLE_SERVER ||
        strcmp(ret_signer->cluster, self->cluster) != 0)
        return km_fail(error, KM_ERR_DENIED, "the file was not signed by a server of cluster %s",
                       self->cluster);
    if (km_is_revoked(ret_signer->name, ret_signer->tls_key))
        return km_fail(error, KM_ERR_DENIED,
                       "the file was signed with the revoked key of the removed server %s" KM_REMEDY
                       "a successor needs a new key",
                       ret_signer->name);
    if (err != KM_OK)
        return km_fail(
            error, err,
            "the file was modified after %s signed it, or belongs to another step of the ceremony",
            ret_signer->uri);

    *ret_body = file->body;
    file->body = (ProtobufCBinaryData){0, NULL};
    return KM_OK;
}

void km_signed_fingerprint(const ProtobufCBinaryData *key, char ret[KM_HSM_FINGERPRINT_LEN])
{
    uint8_t hash[KM_SHA256_LEN];

    km_sha256(key->data, key->len, hash);

    /* Each group is two bytes of the hash in decimal. */
    for (size_t i = 0, at = 0; i < KM_HSM_GROUPS; i++, at += KM_HSM_GROUP_DIGITS + 1)
        snprintf(ret + at, KM_HSM_FINGERPRINT_LEN - at, "%05u%s",
                 (unsigned)hash[2 * i] << 8 | hash[2 * i + 1], i + 1 < KM_HSM_GROUPS ? "-" : "");
}
