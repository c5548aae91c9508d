/* SPDX-License-Identifier: Apache-2.0
 *
 * Key sets on their way to another HSM. The new HSM makes an RSA key pair and its server signs a
 * request with the public half; a sponsor's HSM wraps the sets to it; the sponsor's server signs
 * that, too, so that nobody can slip a key set of his own to a new HSM. Both signatures are by
 * certificates of the cluster's servers; the fingerprint that the operator carries by hand covers a
 * CA that was taken over.
 */
#include "server/backend/pkcs11/ceremony/signed_file.h"

#include "server/backend/pkcs11/ceremony/attest.h"
#include "server/backend/pkcs11/ceremony/transport_key.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define REQUEST "keymoot hsm request v1"
#define GRANT "keymoot hsm grant v1"

/* --- the request --- */

enum km_err km_hsm_request(const struct km_hsm_conf *conf, const struct km_hsm_party *party,
                           ProtobufCBinaryData *ret_request,
                           char ret_fingerprint[KM_HSM_FINGERPRINT_LEN], struct km_error *error)
{
    Kmh__TransportKey key = KMH__TRANSPORT_KEY__INIT;
    struct km_library library;
    struct km_keysets sets;
    struct km_tls *self = NULL;
    enum km_err err = km_signed_party(conf, party, &self, error);

    if (err != KM_OK)
        return err;

    err = km_ceremony_open(conf, &library, &sets, error);
    if (err == KM_OK) {
        err = km_transport_generate(&library, KM_TRANSPORT_JOIN, &key, error);
        km_library_close(&library);
    }

    if (err == KM_OK)
        err = km_signed_make(self, REQUEST, &key.base, ret_request, error);
    if (err == KM_OK)
        km_signed_fingerprint(&key.modulus, ret_fingerprint);

    free(key.modulus.data);
    free(key.exponent.data);
    km_tls_unref(self);
    return err;
}

/* The fingerprint is of the modulus alone, so the exponent is nobody's choice: 1 would leave the
 * key sets readable. */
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

static enum km_err read_request(struct km_tls *self, const ProtobufCBinaryData *request,
                                struct km_identity *ret_who, Kmh__TransportKey **ret,
                                struct km_error *error)
{
    ProtobufCBinaryData body = {0, NULL};
    enum km_err err = km_signed_read(self, REQUEST, request, ret_who, &body, error);

    if (err != KM_OK)
        return err;

    Kmh__TransportKey *key = kmh__transport_key__unpack(NULL, body.len, body.data);
    free(body.data);
    if (key && is_transport_key(key)) {
        *ret = key;
        return KM_OK;
    }

    if (key)
        kmh__transport_key__free_unpacked(key, NULL);
    return km_fail(error, KM_ERR_CORRUPT,
                   "the request has no transport key of %d bits and the exponent 65537",
                   KM_TRANSPORT_BITS);
}

enum km_err km_hsm_request_read(const struct km_hsm_conf *conf, const struct km_hsm_party *party,
                                const ProtobufCBinaryData *request,
                                const struct km_hsm_attestation *attestation, char *ret_name,
                                char ret_fingerprint[KM_HSM_FINGERPRINT_LEN],
                                struct km_error *error)
{
    struct km_tls *self = NULL;
    Kmh__TransportKey *key = NULL;
    struct km_identity who;
    enum km_err err = km_signed_party(conf, party, &self, error);

    if (err != KM_OK)
        return err;

    err = read_request(self, request, &who, &key, error);
    if (err == KM_OK && attestation)
        err = km_attestation_check(attestation, key, error);
    if (err == KM_OK) {
        snprintf(ret_name, KM_NAME_MAX + 1, "%s", who.name);
        km_signed_fingerprint(&key->modulus, ret_fingerprint);
    }

    if (key)
        kmh__transport_key__free_unpacked(key, NULL);
    km_tls_unref(self);
    return err;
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
    CK_RV rv = CKR_OK;

    for (size_t i = 0; i < sets->list.n; i++)
        if (km_keyset_is_complete(&sets->list.sets[i], complete.mode))
            complete.sets[complete.n++] = sets->list.sets[i];

    kmh__grant__init(&grant->message);
    grant->message.modulus = transport->modulus;
    grant->message.key_sets = km_keyset_list_encode(&complete, &grant->key_sets);
    grant->message.keys = grant->pointers;

    for (size_t i = 0; i < sets->n_keys && rv == CKR_OK; i++) {
        const struct km_keyset_key *key = &sets->keys[i];
        Kmh__WrappedKey *out = &grant->keys[i];

        if (key->role >= KM_KR_OF_SET || !km_keyset_list_find(&complete, key->number))
            continue;

        kmh__wrapped_key__init(out);
        out->number = key->number;
        out->role = key->role;
        out->wrapped.data = grant->wrapped[i];
        grant->pointers[grant->message.n_keys++] = out;
        rv = km_transport_wrap(library, public, transport->oaep_hash, key->handle, &out->wrapped);
    }

    return rv;
}

static enum km_err make_grant(const struct km_hsm_conf *conf, const Kmh__TransportKey *transport,
                              const char *so_pin, struct grant *grant, struct km_error *error)
{
    CK_OBJECT_HANDLE public = KM_NO_OBJECT;
    struct km_library library;
    struct km_keysets sets;

    enum km_err err = km_transport_check_so_pin(conf, so_pin, error);

    if (err == KM_OK)
        err = km_transport_open(conf, transport, so_pin, &library, &sets, &public, error);
    if (err != KM_OK)
        return err;

    err = km_ceremony_require_set(conf, &sets, error);
    if (err == KM_OK)
        err = km_ceremony_rv(fill_grant(&library, &sets, transport, public, grant), error,
                             "wrapping the key sets");

    CK_RV rv = km_transport_clean(&library);
    if (err == KM_OK)
        err = km_ceremony_rv(rv, error, "destroying the transport key");
    km_library_close(&library);
    return err;
}

enum km_err km_hsm_sponsor(const struct km_hsm_conf *conf, const struct km_hsm_party *party,
                           const ProtobufCBinaryData *request, const char *fingerprint,
                           const char *so_pin, ProtobufCBinaryData *ret_grant,
                           struct km_error *error)
{
    char actual[KM_HSM_FINGERPRINT_LEN];
    struct grant *grant = NULL;
    Kmh__TransportKey *key = NULL;
    struct km_tls *self = NULL;
    struct km_identity who;
    enum km_err err = km_signed_party(conf, party, &self, error);

    if (err != KM_OK)
        return err;

    err = read_request(self, request, &who, &key, error);
    if (err != KM_OK)
        goto out;

    km_signed_fingerprint(&key->modulus, actual);
    if (!km_signed_is_same(fingerprint, actual)) {
        err = km_fail(error, KM_ERR_DENIED,
                      "the request's transport key has another fingerprint than the one that you "
                      "gave: do not "
                      "go on before you know why");
        goto out;
    }

    grant = calloc(1, sizeof(*grant));
    if (grant)
        err = make_grant(conf, key, so_pin, grant, error);
    else
        err = km_fail(error, KM_ERR_NOMEM, "out of memory");
    if (err == KM_OK)
        err = km_signed_make(self, GRANT, &grant->message.base, ret_grant, error);

out:
    free(grant);
    if (key)
        kmh__transport_key__free_unpacked(key, NULL);

    km_tls_unref(self);
    return err;
}

/* --- joining --- */

static enum km_err check_grant(const struct km_keyset_list *granted,
                               const struct km_keyset_list *held,
                               const struct km_keyset_list *listed, struct km_error *error)
{
    if (granted->n == 0)
        return km_fail(error, KM_ERR_CORRUPT, "the grant contains no key sets");
    if (km_keyset_list_conflicts(granted, listed, error))
        return km_fail(
            error, KM_ERR_DENIED,
            "the grant's key sets differ from the cluster's; choose a sponsor whose HSM is up");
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

    CK_RV rv = km_transport_unwrap(library, transport, &grant->keys[i]->wrapped, can_leave, &key);
    if (rv != CKR_OK)
        return rv;

    /* After an error of the HSM the key stays: a running server may be using it already. */
    rv = km_keyset_check_value(library, role, key.handle, key.check);
    if (rv != CKR_OK || km_keyset_has_key(set, role, key.check))
        return rv;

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
    enum km_err err = check_grant(&granted, held, listed, error);
    if (err != KM_OK)
        return err;

    *ret_sets = 0;
    CK_RV rv = km_transport_find(library, KM_TRANSPORT_JOIN, &grant->modulus, &transport);
    for (size_t i = 0; i < granted.n && rv == CKR_OK; i++) {
        const struct km_keyset_info *set = &granted.sets[i];
        const struct km_keyset_info *own = km_keyset_list_find(held, set->number);
        const struct km_keyset_info *in_log = km_keyset_list_find(listed, set->number);

        if (km_keyset_list_has(held, set) || (in_log && in_log->is_retired))
            continue;
        if (transport == KM_NO_OBJECT)
            return km_fail(error, KM_ERR_NOT_FOUND,
                           "the grant is for a transport key that is not in this HSM: make a new "
                           "request and have that granted");

        for (enum km_keyset_role role = 0; role < KM_KR_OF_SET && rv == CKR_OK; role++)
            if (km_keyset_has_role(set, role) && !km_keyset_has_role(own, role))
                rv = import_key(library, transport, grant, set, role, can_leave);
        ++*ret_sets;
    }

    if (rv == CKR_OK && transport != KM_NO_OBJECT)
        rv = km_object_destroy(library, transport);
    return km_ceremony_rv(rv, error, "importing the key sets");
}

enum km_err km_hsm_join(const struct km_hsm_conf *conf, const struct km_hsm_party *party,
                        const ProtobufCBinaryData *grant, const struct km_keyset_list *listed,
                        bool can_sponsor, unsigned *ret_sets, struct km_error *error)
{
    ProtobufCBinaryData body = {0, NULL};
    Kmh__Grant *granted = NULL;
    struct km_tls *self = NULL;
    struct km_library library;
    struct km_keysets sets;
    struct km_identity who;
    enum km_err err = km_signed_party(conf, party, &self, error);

    if (err != KM_OK)
        return err;

    err = km_signed_read(self, GRANT, grant, &who, &body, error);
    km_tls_unref(self);
    if (err != KM_OK)
        return err;

    granted = kmh__grant__unpack(NULL, body.len, body.data);
    free(body.data);
    if (!granted)
        return km_fail(error, KM_ERR_CORRUPT, "this is not a grant of key sets");

    err = km_ceremony_open(conf, &library, &sets, error);
    if (err == KM_OK) {
        err = import_grant(&library, &sets.list, granted, listed, can_sponsor, ret_sets, error);
        km_library_close(&library);
    }

    kmh__grant__free_unpacked(granted, NULL);
    return err;
}
