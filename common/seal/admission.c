/* SPDX-License-Identifier: Apache-2.0
 *
 * Signs, verifies and answers admissions. The monitor has no sandbox, so an admission has a fixed
 * layout and no certificate to decode. No state; any thread.
 */
#include "config.h"

#include "common/seal/admission.h"

#include "common/crypto/ca_consent.h"
#include "common/util/clock.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/wire/statement.h"
#include "common/seal/secret_source.h"

#include <endian.h>
#include <stdlib.h>
#include <string.h>

#define PURPOSE "keymoot admission"

/* An admission consists of this and the signature. */
struct terms {
    uint8_t recipient[KM_ENVELOPE_KEY_LEN];
    uint8_t check[KM_MASTER_CHECK_LEN];
    uint64_t end_ms; /* big-endian */
};
static_assert(sizeof(struct terms) == 56, "the format has no padding");

static bool read_terms(ProtobufCBinaryData admission, struct terms *ret)
{
    if (admission.len <= sizeof(*ret))
        return false;

    memcpy(ret, admission.data, sizeof(*ret));
    return true;
}

enum km_err km_admission_sign(EVP_PKEY *ca_key, const uint8_t check[KM_MASTER_CHECK_LEN],
                              uint64_t end_ms, ProtobufCBinaryData *ret,
                              struct km_secret *ret_recipient)
{
    struct terms terms = {.end_ms = htobe64(end_ms)};
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *pair = km_key_envelope_new_pair(terms.recipient);
    KM_CLEANUP(km_statement_fini)
    struct km_statement statement = {.purpose = PURPOSE, .data = km_bytes(&terms, sizeof(terms))};
    size_t len = KM_ENVELOPE_KEY_LEN;

    KM_TRY(km_secret_new(ret_recipient, len));
    if (!pair || EVP_PKEY_get_raw_private_key(pair, ret_recipient->data, &len) != 1)
        return KM_ERR_CRYPTO;

    memcpy(terms.check, check, sizeof(terms.check));
    KM_TRY(km_statement_sign_with(&statement, ca_key));

    ret->len = sizeof(terms) + statement.signature.len;
    ret->data = malloc(ret->len);
    if (!ret->data)
        return KM_ERR_NOMEM;

    memcpy(ret->data, &terms, sizeof(terms));
    memcpy(ret->data + sizeof(terms), statement.signature.data, statement.signature.len);
    return KM_OK;
}

static bool is_signed_by_ca(ProtobufCBinaryData admission, const char *ca)
{
    const size_t len = sizeof(struct terms);
    const struct km_statement statement = {
        .purpose = PURPOSE,
        .data = km_bytes(admission.data, len),
        .signature = km_bytes(admission.data + len, admission.len - len),
    };

    return km_ca_has_signed(ca, &statement);
}

static enum km_err verify(ProtobufCBinaryData admission, const char *ca, struct terms *ret,
                          struct km_error *error)
{
    if (!read_terms(admission, ret) || !is_signed_by_ca(admission, ca))
        return km_fail(error, KM_ERR_DENIED,
                       "no CA in %s has signed the invitation" KM_REMEDY
                       "ask for a new one, from a CA that all servers trust",
                       ca);
    if (be64toh(ret->end_ms) < km_utc_ms())
        return km_fail(error, KM_ERR_DENIED,
                       "the CA's signature of the invitation has expired" KM_REMEDY
                       "check the clock of the inviter's machine, and ask for a new one");
    return KM_OK;
}

/* Around a rotation, either source may have the key. */
static enum km_err find_key(const struct terms *terms, const char *cluster,
                            char *const sources[KM_KEY_FILES], struct km_secret *ret,
                            struct km_error *error)
{
    const ProtobufCBinaryData check = km_bytes(terms->check, sizeof(terms->check));

    for (size_t i = 0; i < KM_KEY_FILES; i++) {
        if (sources[i] && km_master_key_find(sources[i], cluster, check, ret, NULL) == KM_OK &&
            km_master_key_has_check(ret, check))
            return KM_OK;
        km_secret_free(ret);
    }

    return km_fail(error, KM_ERR_NOT_FOUND,
                   "this server cannot read the invitation's master key" KM_REMEDY
                   "see `keymoot master-key status`");
}

/* The recipient has no master key yet, so the terms take its place in the envelope's key. */
static enum km_err bind_to_terms(const struct terms *terms, struct km_secret *ret)
{
    return km_secret_new_from(ret, terms, sizeof(*terms));
}

enum km_err km_admission_grant(ProtobufCBinaryData admission, const char *ca, const char *cluster,
                               char *const sources[KM_KEY_FILES], struct km_secret *ret,
                               struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret key = KM_SECRET_EMPTY;
    KM_CLEANUP(km_secret_free) struct km_secret binding = KM_SECRET_EMPTY;
    struct km_key_envelope envelope;
    struct terms terms;

    KM_TRY(verify(admission, ca, &terms, error));
    KM_TRY(find_key(&terms, cluster, sources, &key, error));

    enum km_err err = bind_to_terms(&terms, &binding);
    if (!err)
        err = km_key_envelope_seal(&binding, &key, terms.recipient, &envelope);
    if (!err)
        err = km_secret_new_from(ret, &envelope, sizeof(envelope));
    return err ? km_fail(error, err, "cannot seal the master key: %s", km_err_text(err)) : KM_OK;
}

enum km_err km_admission_open(ProtobufCBinaryData admission, const struct km_secret *recipient,
                              ProtobufCBinaryData envelope, struct km_secret *ret)
{
    KM_CLEANUP(km_secret_free) struct km_secret binding = KM_SECRET_EMPTY;
    KM_CLEANUP(km_pkey_freep)
    EVP_PKEY *pair =
        EVP_PKEY_new_raw_private_key(EVP_PKEY_X25519, NULL, recipient->data, recipient->len);
    struct terms terms;

    if (!read_terms(admission, &terms) || envelope.len != sizeof(struct km_key_envelope))
        return KM_ERR_CORRUPT;

    KM_TRY(bind_to_terms(&terms, &binding));
    KM_TRY(km_key_envelope_open(&binding, pair, (const void *)envelope.data, ret));

    /* Anybody can make an envelope for the recipient. */
    if (!km_master_key_has_check(ret, km_bytes(terms.check, sizeof(terms.check))))
        return KM_ERR_CORRUPT;
    return KM_OK;
}
