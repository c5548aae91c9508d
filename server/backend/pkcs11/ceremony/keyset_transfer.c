/* SPDX-License-Identifier: Apache-2.0
 *
 * Transfers key sets to another HSM. The new HSM generates an RSA key pair, and its server signs
 * a request that contains the public key. The sponsor's HSM wraps the key sets under that key,
 * and the sponsor's server signs the resulting grant, so that an attacker cannot plant a key set
 * in the new HSM. Both signatures are made with server certificates of the cluster. The
 * fingerprint that the operator compares by hand protects against a compromised CA. One thread.
 */
#include "server/backend/pkcs11/ceremony/signed_file.h"

#include "common/util/try.h"
#include "server/backend/pkcs11/ceremony/transport_key.h"

#include <assert.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define REQUEST "keymoot hsm request v1"
#define GRANT "keymoot hsm grant v1"

KM_DEFINE_CLEANUP(credentials_unrefp, struct km_tls, km_tls_unref)

/* --- the request --- */

static enum km_err generate_transport_key(const struct km_hsm_conf *conf, Kmh__TransportKey *key,
                                          struct km_error *error)
{
    KM_CLEANUP(km_ceremony_close) struct km_library library = {0};
    struct km_keysets sets;

    KM_TRY(km_ceremony_open(conf, &library, &sets, error));
    KM_TRY(km_transport_generate(&library, KM_TRANSPORT_JOIN, key, error));
    return km_ceremony_prove_sets(&library, &sets.list, error);
}

enum km_err km_hsm_request(const struct km_hsm_conf *conf,
                           const struct km_hsm_credentials *credentials,
                           ProtobufCBinaryData *ret_request,
                           char ret_fingerprint[KM_HSM_FINGERPRINT_LEN], struct km_error *error)
{
    KM_CLEANUP(km_transport_key_fini) Kmh__TransportKey key = KMH__TRANSPORT_KEY__INIT;
    KM_CLEANUP(credentials_unrefp) struct km_tls *self = NULL;

    KM_TRY(km_signed_load_credentials(conf, credentials, &self, error));
    KM_TRY(generate_transport_key(conf, &key, error));
    KM_TRY(km_signed_make(self, REQUEST, &key.base, ret_request, error));
    km_signed_fingerprint(&key.modulus, ret_fingerprint);
    return KM_OK;
}

/* The fingerprint covers only the modulus, so the exponent must be fixed: an exponent of 1 would
 * expose the key sets. */
static bool is_transport_key(const Kmh__TransportKey *key)
{
    size_t zeros = 0;

    while (zeros < key->exponent.len && key->exponent.data[zeros] == 0)
        zeros++;
    return key->modulus.len >= KM_TRANSPORT_BITS / 8 &&
           key->exponent.len == zeros + KM_TRANSPORT_EXPONENT_LEN &&
           memcmp(key->exponent.data + zeros, KM_TRANSPORT_EXPONENT, KM_TRANSPORT_EXPONENT_LEN) ==
               0;
}

/* The caller frees `*ret`, also on failure. */
static enum km_err read_request(struct km_tls *self, const ProtobufCBinaryData *request,
                                struct km_identity *ret_signer, Kmh__TransportKey **ret,
                                struct km_error *error)
{
    ProtobufCBinaryData body = {0, NULL};

    KM_TRY(km_signed_read(self, REQUEST, request, ret_signer, &body, error));

    *ret = kmh__transport_key__unpack(NULL, body.len, body.data);
    free(body.data);
    if (*ret && is_transport_key(*ret))
        return KM_OK;

    return km_fail(error, KM_ERR_CORRUPT,
                   "the request does not contain a transport key with %d bits and exponent 65537",
                   KM_TRANSPORT_BITS);
}

enum km_err km_hsm_request_read(const struct km_hsm_conf *conf,
                                const struct km_hsm_credentials *credentials,
                                const ProtobufCBinaryData *request,
                                const struct km_hsm_attestation *attestation,
                                struct km_hsm_request_info *ret, struct km_error *error)
{
    KM_CLEANUP(credentials_unrefp) struct km_tls *self = NULL;
    KM_CLEANUP(km_message_freep) Kmh__TransportKey *key = NULL;
    struct km_identity signer;

    ret->issuer[0] = '\0';
    KM_TRY(km_signed_load_credentials(conf, credentials, &self, error));
    KM_TRY(read_request(self, request, &signer, &key, error));
    if (attestation)
        KM_TRY(km_attestation_check(attestation, key, ret->issuer, error));

    snprintf(ret->server, sizeof(ret->server), "%s", signer.name);
    km_signed_fingerprint(&key->modulus, ret->fingerprint);
    return KM_OK;
}

/* --- the sponsor --- */

struct grant {
    Kmh__Grant message;
    struct km_keyset_message key_sets;
    Kmh__WrappedKey keys[KM_KEYSET_KEYS_MAX];
    Kmh__WrappedKey *pointers[KM_KEYSET_KEYS_MAX];
    uint8_t wrapped[KM_KEYSET_KEYS_MAX][KM_TRANSPORT_WRAPPED_MAX];
};

/* Wraps every complete set. */
static CK_RV fill_grant(struct km_library *library, const struct km_keysets *sets,
                        const Kmh__TransportKey *transport, CK_OBJECT_HANDLE public,
                        struct grant *grant)
{
    struct km_keyset_list complete = {.mode = sets->list.mode};

    for (size_t i = 0; i < sets->list.n; i++)
        if (km_keyset_is_complete(&sets->list.sets[i], complete.mode))
            complete.sets[complete.n++] = sets->list.sets[i];

    kmh__grant__init(&grant->message);
    grant->message.modulus = transport->modulus;
    grant->message.oaep_hash = library->conf->quirks.oaep_hash;
    grant->message.key_sets = km_keyset_list_encode(&complete, &grant->key_sets);
    grant->message.keys = grant->pointers;

    for (size_t i = 0; i < sets->n_keys; i++) {
        const struct km_keyset_key *key = &sets->keys[i];
        Kmh__WrappedKey *out = &grant->keys[i];

        if (key->role >= KM_KR_OF_SET || !km_keyset_list_find(&complete, key->number))
            continue;

        kmh__wrapped_key__init(out);
        out->number = key->number;
        out->role = key->role;
        out->wrapped.data = grant->wrapped[i];
        grant->pointers[grant->message.n_keys++] = out;
        KM_TRY(
            km_transport_wrap(library, public, transport->oaep_hash, key->handle, &out->wrapped));
    }

    return CKR_OK;
}

static enum km_err make_grant(const struct km_hsm_conf *conf, const Kmh__TransportKey *transport,
                              const char *so_pin, struct grant *grant, struct km_error *error)
{
    CK_OBJECT_HANDLE public = KM_NO_OBJECT;
    KM_CLEANUP(km_ceremony_close) struct km_library library = {0};
    struct km_keysets sets;

    KM_TRY(km_transport_check_so_pin(conf, so_pin, error));
    KM_TRY(km_transport_open(conf, transport, so_pin, &library, &sets, &public, error));

    enum km_err err = km_ceremony_require_set(conf, &sets, error);
    if (err == KM_OK)
        err = km_ceremony_step_rv(KM_HSM_KEY_SET,
                                  fill_grant(&library, &sets, transport, public, grant),
                                  "wrapping the key sets", error);

    /* The trusted transport key is destroyed after a failure too. */
    CK_RV rv = km_transport_clean(&library);
    if (err != KM_OK)
        return err;

    KM_TRY(km_ceremony_rv(rv, "destroying the transport key", error));
    return km_ceremony_prove_sets(&library, &sets.list, error);
}

enum km_err km_hsm_sponsor(const struct km_hsm_conf *conf,
                           const struct km_hsm_credentials *credentials,
                           const ProtobufCBinaryData *request, const char *fingerprint,
                           const char *so_pin, ProtobufCBinaryData *ret_grant,
                           struct km_error *error)
{
    KM_CLEANUP(credentials_unrefp) struct km_tls *self = NULL;
    KM_CLEANUP(km_message_freep) Kmh__TransportKey *key = NULL;
    char actual[KM_HSM_FINGERPRINT_LEN];
    struct km_identity signer;

    KM_TRY(km_signed_load_credentials(conf, credentials, &self, error));
    KM_TRY(read_request(self, request, &signer, &key, error));

    km_signed_fingerprint(&key->modulus, actual);
    if (strcmp(fingerprint, actual) != 0)
        return km_fail(error, KM_ERR_DENIED,
                       "the fingerprint of the request's transport key differs from the one you "
                       "entered" KM_REMEDY
                       "the request may have been replaced, so find the cause before you continue");

    KM_CLEANUP(km_freep) struct grant *grant = calloc(1, sizeof(*grant));
    if (!grant)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    KM_TRY(make_grant(conf, key, so_pin, grant, error));
    return km_signed_make(self, GRANT, &grant->message.base, ret_grant, error);
}

/* --- joining --- */

static enum km_err check_grant(const struct km_keyset_list *granted,
                               const struct km_keyset_list *held,
                               const struct km_keyset_list *listed, struct km_error *error)
{
    if (granted->n == 0)
        return km_fail(error, KM_ERR_CORRUPT, "the grant contains no key sets");
    if (km_keyset_list_conflicts(granted, listed, error))
        return km_fail(error, KM_ERR_DENIED,
                       "the grant's key sets differ from the cluster's" KM_REMEDY
                       "choose a sponsor whose HSM is up");
    if (km_keyset_list_conflicts(held, granted, error))
        return KM_ERR_EXISTS;

    return KM_OK;
}

static CK_RV import_key(struct km_library *library, CK_OBJECT_HANDLE transport,
                        const Kmh__Grant *grant, const struct km_keyset_info *set,
                        enum km_keyset_role role, bool can_leave)
{
    struct km_keyset_key key = {.number = set->number, .role = role};
    size_t i = 0;

    while (i < grant->n_keys &&
           (grant->keys[i]->number != set->number || grant->keys[i]->role != role))
        i++;
    if (i == grant->n_keys)
        return CKR_WRAPPED_KEY_INVALID;

    KM_TRY(km_transport_unwrap(library, transport, grant->oaep_hash, &grant->keys[i]->wrapped,
                               can_leave, &key));

    /* Keep the key after an HSM error: a running server may already be using it. */
    KM_TRY(km_keyset_check_value(library, role, key.handle, key.check));
    if (km_keyset_has_key(set, role, key.check))
        return CKR_OK;

    km_object_destroy(library, key.handle);
    return CKR_WRAPPED_KEY_INVALID;
}

/* Adds only the missing keys and destroys the transport key last, so the same grant can be used
 * again. */
static enum km_err import_grant(struct km_library *library, const struct km_keyset_list *held,
                                const Kmh__Grant *grant, const struct km_keyset_list *listed,
                                bool can_leave, unsigned *ret_sets, struct km_error *error)
{
    struct km_keyset_list granted;
    CK_OBJECT_HANDLE transport;

    km_keyset_list_decode(grant->key_sets, &granted);
    KM_TRY(check_grant(&granted, held, listed, error));

    *ret_sets = 0;
    CK_RV rv = km_transport_find(library, KM_TRANSPORT_JOIN, &grant->modulus, &transport);
    for (size_t i = 0; i < granted.n && rv == CKR_OK; i++) {
        struct km_keyset_info *set = &granted.sets[i];
        const struct km_keyset_info *own = km_keyset_list_find(held, set->number);
        const struct km_keyset_info *in_log = km_keyset_list_find(listed, set->number);

        set->is_retired = in_log && in_log->is_retired;
        if (set->is_retired || km_keyset_list_has(held, set))
            continue;
        if (transport == KM_NO_OBJECT)
            return km_fail(error, KM_ERR_NOT_FOUND,
                           "the grant is for a transport key that is not in this HSM" KM_REMEDY
                           "make a new request and take it to the sponsor");

        for (enum km_keyset_role role = 0; role < KM_KR_OF_SET && rv == CKR_OK; role++)
            if (km_keyset_has_role(set, role) && !km_keyset_has_role(own, role))
                rv = import_key(library, transport, grant, set, role, can_leave);
        ++*ret_sets;
    }

    if (rv == CKR_OK && transport != KM_NO_OBJECT)
        rv = km_object_destroy(library, transport);
    if (rv != CKR_OK)
        return km_ceremony_step_rv(KM_HSM_KEY_SET, rv, "importing the key sets", error);

    return km_ceremony_prove_sets(library, &granted, error);
}

enum km_err km_hsm_join(const struct km_hsm_conf *conf,
                        const struct km_hsm_credentials *credentials,
                        const ProtobufCBinaryData *grant, const struct km_keyset_list *listed,
                        bool can_sponsor, unsigned *ret_sets, struct km_error *error)
{
    ProtobufCBinaryData body = {0, NULL};
    KM_CLEANUP(credentials_unrefp) struct km_tls *self = NULL;
    KM_CLEANUP(km_ceremony_close) struct km_library library = {0};
    struct km_keysets sets;
    struct km_identity signer;

    KM_TRY(km_signed_load_credentials(conf, credentials, &self, error));
    KM_TRY(km_signed_read(self, GRANT, grant, &signer, &body, error));

    KM_CLEANUP(km_message_freep)
    Kmh__Grant *granted = kmh__grant__unpack(NULL, body.len, body.data);
    free(body.data);
    if (!granted)
        return km_fail(error, KM_ERR_CORRUPT, "the file is not a grant of key sets");

    KM_TRY(km_ceremony_open(conf, &library, &sets, error));
    KM_TRY(import_grant(&library, &sets.list, granted, listed, can_sponsor, ret_sets, error));
    return km_ceremony_prove_sets(&library, &sets.list, error);
}

enum km_err km_hsm_transfer_scratch(const struct km_hsm_conf *from, const struct km_hsm_conf *to,
                                    const char *so_pin, struct km_error *error)
{
    static const struct km_keyset_list none;
    KM_CLEANUP(km_transport_key_fini) Kmh__TransportKey key = KMH__TRANSPORT_KEY__INIT;
    KM_CLEANUP(km_ceremony_close) struct km_library library = {0};
    struct km_keysets sets;
    struct grant grant;
    unsigned n_sets;

    assert(strncmp(from->cluster, KM_HSM_SCRATCH, strlen(KM_HSM_SCRATCH)) == 0);

    KM_TRY(km_ceremony_open(to, &library, &sets, error));
    KM_TRY(km_transport_generate(&library, KM_TRANSPORT_JOIN, &key, error));
    km_ceremony_close(&library); /* only one library can be open at a time */

    KM_TRY(make_grant(from, &key, so_pin, &grant, error));
    KM_TRY(km_ceremony_open(to, &library, &sets, error));
    return import_grant(&library, &sets.list, &grant.message, &none, true /* can_leave */, &n_sets,
                        error);
}
