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
        km_tls_unref(*ret);
        return km_fail(error, KM_ERR_CONF, "%s is not a server certificate",
                       credentials->certificate);
    }

    return KM_OK;
}

static enum km_err pack_file(struct km_statement *statement, ProtobufCBinaryData *ret)
{
    Kmh__Signed file = KMH__SIGNED__INIT;

    file.body = statement->data;
    file.signature = statement->signature;
    file.certificate = statement->certificates[0];
    file.intermediates = statement->certificates + 1;
    file.n_intermediates = statement->n_certificates - 1;

    return km_message_pack(&file.base, ret);
}

enum km_err km_signed_make(struct km_tls *self, const char *purpose, const ProtobufCMessage *body,
                           ProtobufCBinaryData *ret, struct km_error *error)
{
    uint8_t *packed = malloc(protobuf_c_message_get_packed_size(body));
    struct km_statement statement = {.purpose = purpose};
    enum km_err err = KM_ERR_NOMEM;

    if (packed) {
        statement.data = km_bytes(packed, protobuf_c_message_pack(body, packed));
        err = km_statement_sign(&statement, self);
    }

    if (err == KM_OK)
        err = pack_file(&statement, ret);
    if (err != KM_OK)
        km_error_set(error, "signing the file: %s", km_err_text(err));

    km_statement_fini(&statement);
    free(packed);
    return err;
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
    Kmh__Signed *file = kmh__signed__unpack(NULL, data->len, data->data);
    enum km_err err = file ? verify_file(self, purpose, file, ret_signer) : KM_ERR_CORRUPT;

    if (err == KM_ERR_CORRUPT)
        km_error_set(error, "the file is not a request or grant made by keymoot hsm");
    else if (err == KM_ERR_IDENTITY || ret_signer->role != KM_ROLE_SERVER ||
             strcmp(ret_signer->cluster, self->cluster) != 0)
        err = km_fail(error, KM_ERR_DENIED, "the file was not signed by a server of cluster %s",
                      self->cluster);
    else if (km_is_revoked(ret_signer->name, ret_signer->tls_key))
        err = km_fail(error, KM_ERR_DENIED,
                      "the file was signed with the revoked key of the removed server %s; a "
                      "successor needs a new key",
                      ret_signer->name);
    else if (err != KM_OK)
        km_error_set(
            error,
            "the file was modified after %s signed it, or belongs to another step of the ceremony",
            ret_signer->uri);

    if (err == KM_OK) {
        *ret_body = file->body;
        file->body = (ProtobufCBinaryData){0, NULL};
    }

    kmh__signed__free_unpacked(file, NULL);
    return err;
}

void km_signed_fingerprint(const ProtobufCBinaryData *key, char ret[KM_HSM_FINGERPRINT_LEN])
{
    uint8_t hash[KM_SHA256_LEN];

    km_sha256(key->data, key->len, hash);
    for (int i = 0; i < 8; i++)
        snprintf(ret + 6 * i, 7, i < 7 ? "%05u-" : "%05u",
                 (unsigned)hash[2 * i] << 8 | hash[2 * i + 1]);
}

bool km_signed_fingerprint_equals(const char *a, const char *b)
{
    for (;; a++, b++) {
        while (*a == '-' || *a == ' ')
            a++;

        while (*b == '-' || *b == ' ')
            b++;
        if (*a != *b || *a == '\0')
            return *a == *b;
    }
}
