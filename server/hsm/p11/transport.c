/* SPDX-License-Identifier: Apache-2.0
 *
 * Key sets on their way to another HSM. The new HSM makes an RSA key pair and its server signs a request with the
 * public half; a sponsor's HSM wraps the sets to it; the sponsor's server signs that, too, so that nobody can slip a
 * key set of his own to a new HSM. Both signatures are by certificates of the cluster's servers; the fingerprint that
 * the operator carries by hand covers a CA that was taken over.
 *
 * Whoever chooses the transport key gets the key sets. So where the HSM can, sets are wrapped to keys only that its SO
 * marked as trusted.
 */
#include "signed.h"

#include "attest.h"
#include "hsm.pb-c.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define RSA_BITS 3072
#define EXPONENT "\x01\x00\x01"
#define EXPONENT_LEN (sizeof(EXPONENT) - 1)
#define WRAPPED_MAX 1024

#define REQUEST "keymoot hsm request v1"
#define GRANT "keymoot hsm grant v1"

/* --- transport keys --- */

struct transport_text {
    char label[160], id[112];
    CK_OBJECT_CLASS class;
    CK_KEY_TYPE type;
    CK_ULONG bits, unwraps;
    CK_ATTRIBUTE unwrap[2];
};

static void name_transport(const struct km_hsm_conf *conf, struct transport_text *text, struct km_attrs *ret)
{
    int label_len = snprintf(text->label, sizeof(text->label), "keymoot %s transport", conf->cluster);
    int id_len = snprintf(text->id, sizeof(text->id), "keymoot:%s:transport", conf->cluster);

    km_attrs_bytes(ret, CKA_LABEL, text->label, (size_t)label_len);
    km_attrs_bytes(ret, CKA_ID, text->id, (size_t)id_len);
}

/* The private half stays in the HSM and does nothing but unwrap secret keys that stay sensitive. `is_token` false: for
 * a moment only. */
static CK_RV make_pair(struct km_library *library, CK_SESSION_HANDLE session, bool is_token,
                       CK_OBJECT_HANDLE *ret_public, CK_OBJECT_HANDLE *ret_private)
{
    CK_MECHANISM mechanism = {CKM_RSA_PKCS_KEY_PAIR_GEN, NULL, 0};
    struct km_attrs public = {.n = 0}, private = {.n = 0}, unwrap = {.n = 0};
    struct transport_text text = {.bits = RSA_BITS, .unwraps = CKO_SECRET_KEY};

    name_transport(library->conf, &text, &public);
    km_attrs_bool(&public, CKA_TOKEN, false);
    km_attrs_bool(&public, CKA_WRAP, false);
    km_attrs_bool(&public, CKA_ENCRYPT, false);
    km_attrs_bool(&public, CKA_VERIFY, false);
    km_attrs_ulong(&public, CKA_MODULUS_BITS, &text.bits);
    km_attrs_bytes(&public, CKA_PUBLIC_EXPONENT, EXPONENT, EXPONENT_LEN);
    name_transport(library->conf, &text, &private);
    km_attrs_bool(&private, CKA_TOKEN, is_token);
    km_attrs_bool(&private, CKA_PRIVATE, true);
    km_attrs_bool(&private, CKA_SENSITIVE, true);
    km_attrs_bool(&private, CKA_EXTRACTABLE, false);
    km_attrs_bool(&private, CKA_UNWRAP, true);
    km_attrs_bool(&private, CKA_DECRYPT, false);
    km_attrs_bool(&private, CKA_SIGN, false);
    km_attrs_bool(&private, CKA_SIGN_RECOVER, false);
    km_attrs_bool(&private, CKA_DERIVE, false);
    if (library->conf->quirks.has_unwrap_template) {
        km_attrs_ulong(&unwrap, CKA_CLASS, &text.unwraps);
        km_attrs_bool(&unwrap, CKA_SENSITIVE, true);
        memcpy(text.unwrap, unwrap.list, sizeof(text.unwrap));
        km_attrs_bytes(&private, CKA_UNWRAP_TEMPLATE, text.unwrap, sizeof(text.unwrap));
    }
    return library->f->C_GenerateKeyPair(session, &mechanism, public.list, public.n, private.list, private.n,
                                         ret_public, ret_private);
}

static CK_RV read_number(struct km_library *library, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key,
                         CK_ATTRIBUTE_TYPE type, ProtobufCBinaryData *ret)
{
    CK_ATTRIBUTE attr = {type, malloc(WRAPPED_MAX), WRAPPED_MAX};
    CK_RV rv = attr.pValue ? library->f->C_GetAttributeValue(session, key, &attr, 1) : CKR_HOST_MEMORY;

    if (rv == CKR_OK)
        *ret = (ProtobufCBinaryData){attr.ulValueLen, attr.pValue};
    else
        free(attr.pValue);
    return rv;
}

/* Every private transport key, newest or not. */
static CK_RV find_private(struct km_library *library, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE *ret, CK_ULONG max,
                          CK_ULONG *ret_n)
{
    struct transport_text text = {.class = CKO_PRIVATE_KEY};
    struct km_attrs attrs = {.n = 0};

    name_transport(library->conf, &text, &attrs);
    km_attrs_ulong(&attrs, CKA_CLASS, &text.class);
    return km_object_find(library, session, attrs.list, attrs.n, ret, max, ret_n);
}

/* The public half as an object that key sets can be wrapped to. By the SO: trusted, on the token, since SoftHSMv2 takes
 * it in no other way. */
static CK_RV bring_public(struct km_library *library, CK_SESSION_HANDLE session, const Kmh__TransportKey *key,
                          bool is_trusted, CK_OBJECT_HANDLE *ret)
{
    struct transport_text text = {.class = CKO_PUBLIC_KEY, .type = CKK_RSA};
    struct km_attrs attrs = {.n = 0};

    name_transport(library->conf, &text, &attrs);
    km_attrs_ulong(&attrs, CKA_CLASS, &text.class);
    km_attrs_ulong(&attrs, CKA_KEY_TYPE, &text.type);
    km_attrs_bytes(&attrs, CKA_MODULUS, key->modulus.data, key->modulus.len);
    km_attrs_bytes(&attrs, CKA_PUBLIC_EXPONENT, key->exponent.data, key->exponent.len);
    km_attrs_bool(&attrs, CKA_TOKEN, is_trusted);
    km_attrs_bool(&attrs, CKA_PRIVATE, false);
    km_attrs_bool(&attrs, CKA_WRAP, true);
    km_attrs_bool(&attrs, CKA_ENCRYPT, false);
    km_attrs_bool(&attrs, CKA_VERIFY, false);
    if (is_trusted)
        km_attrs_bool(&attrs, CKA_TRUSTED, true);
    return library->f->C_CreateObject(session, attrs.list, attrs.n, ret);
}

static CK_MECHANISM oaep(CK_RSA_PKCS_OAEP_PARAMS *param, CK_MECHANISM_TYPE hash)
{
    *param = (CK_RSA_PKCS_OAEP_PARAMS){hash, hash == CKM_SHA_1 ? CKG_MGF1_SHA1 : CKG_MGF1_SHA256, CKZ_DATA_SPECIFIED,
                                       NULL, 0};
    return (CK_MECHANISM){CKM_RSA_PKCS_OAEP, param, sizeof(*param)};
}

/* What the set's MAC key makes of the set's number: proves at the other end that the right key came. */
static CK_RV check_set(struct km_library *library, CK_SESSION_HANDLE session, const struct km_keyset *set,
                       uint8_t ret[KM_TAG_LEN])
{
    char text[64];
    int len = snprintf(text, sizeof(text), "keymoot hsm set %u", set->number);

    return km_keyset_mac(library, session, set, text, (size_t)len, ret);
}

/* --- the request --- */

static CK_RV make_transport(struct km_library *library, Kmh__TransportKey *key)
{
    CK_OBJECT_HANDLE public = KM_NO_OBJECT, private = KM_NO_OBJECT;
    CK_SESSION_HANDLE session;
    CK_RV rv = km_session_take(library, &session);

    if (rv != CKR_OK)
        return rv;
    rv = make_pair(library, session, true, &public, &private);
    if (rv == CKR_OK)
        rv = read_number(library, session, public, CKA_MODULUS, &key->modulus);
    if (rv == CKR_OK)
        rv = read_number(library, session, public, CKA_PUBLIC_EXPONENT, &key->exponent);
    km_session_give(library, session, rv);
    return rv;
}

enum km_err km_hsm_request(const struct km_hsm_conf *conf, const struct km_hsm_party *party,
                           ProtobufCBinaryData *ret_request, char ret_fingerprint[KM_HSM_FINGERPRINT_LEN],
                           char *ret_message)
{
    Kmh__TransportKey key = KMH__TRANSPORT_KEY__INIT;
    struct km_library library;
    struct km_keysets sets;
    struct km_tls *self = NULL;
    enum km_err err = km_signed_party(conf, party, &self, ret_message);

    if (err != KM_OK)
        return err;
    err = km_ceremony_open(conf, &library, &sets, ret_message);
    if (err == KM_OK) {
        err = km_ceremony_rv(make_transport(&library, &key), ret_message, "making a transport key");
        km_library_close(&library);
    }
    if (err == KM_OK) {
        key.oaep_hash = conf->quirks.oaep_hash;
        err = km_signed_make(self, REQUEST, &key.base, ret_request, ret_message);
    }
    if (err == KM_OK)
        km_signed_fingerprint(&key.modulus, ret_fingerprint);
    free(key.modulus.data);
    free(key.exponent.data);
    km_tls_unref(self);
    return err;
}

/* The fingerprint is of the modulus alone, so the exponent is nobody's choice: 1 would leave the key sets readable. */
static bool is_transport_key(const Kmh__TransportKey *key)
{
    size_t zeros = 0;

    while (zeros < key->exponent.len && key->exponent.data[zeros] == 0)
        zeros++;
    return key->modulus.len >= RSA_BITS / 8 && key->exponent.len == zeros + EXPONENT_LEN &&
           memcmp(key->exponent.data + zeros, EXPONENT, EXPONENT_LEN) == 0;
}

static enum km_err read_request(struct km_tls *self, const ProtobufCBinaryData *request, struct km_identity *ret_who,
                                Kmh__TransportKey **ret, char *message)
{
    ProtobufCBinaryData body = {0, NULL};
    enum km_err err = km_signed_read(self, REQUEST, request, ret_who, &body, message);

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
    return km_ceremony_fail(KM_ERR_CORRUPT, message,
                            "the request has no transport key of %d bits and the exponent 65537", RSA_BITS);
}

enum km_err km_hsm_request_read(const struct km_hsm_conf *conf, const struct km_hsm_party *party,
                                const ProtobufCBinaryData *request, const struct km_hsm_attestation *attestation,
                                char *ret_name, char ret_fingerprint[KM_HSM_FINGERPRINT_LEN], char *ret_message)
{
    struct km_tls *self = NULL;
    Kmh__TransportKey *key = NULL;
    struct km_identity who;
    enum km_err err = km_signed_party(conf, party, &self, ret_message);

    if (err != KM_OK)
        return err;
    err = read_request(self, request, &who, &key, ret_message);
    if (err == KM_OK && attestation)
        err = km_attestation_check(attestation, key, ret_message);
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

static CK_RV wrap_set(struct km_library *library, CK_SESSION_HANDLE session, const struct km_keyset *set,
                      CK_OBJECT_HANDLE to, CK_MECHANISM_TYPE hash, Kmh__WrappedSet *ret)
{
    CK_RSA_PKCS_OAEP_PARAMS param;
    CK_MECHANISM mechanism = oaep(&param, hash);
    CK_RV rv = CKR_OK;

    ret->number = set->number;
    ret->keys = calloc(KM_KR_OF_SET, sizeof(*ret->keys));
    ret->check.data = malloc(KM_TAG_LEN);
    if (!ret->keys || !ret->check.data)
        return CKR_HOST_MEMORY;
    ret->check.len = KM_TAG_LEN;
    for (int role = 0; role < KM_KR_OF_SET && rv == CKR_OK; role++) {
        ProtobufCBinaryData *key = &ret->keys[ret->n_keys++];
        CK_ULONG len = WRAPPED_MAX;
        if (set->keys[role] == KM_NO_OBJECT) /* native mode has the MAC key only */
            continue;
        key->data = malloc(len);
        rv = key->data ? library->f->C_WrapKey(session, &mechanism, to, set->keys[role], key->data, &len)
                       : CKR_HOST_MEMORY;
        key->len = rv == CKR_OK ? len : 0;
    }
    return rv == CKR_OK ? check_set(library, session, set, ret->check.data) : rv;
}

static enum km_err check_so_pin(const struct km_hsm_conf *conf, const char *so_pin, char *message)
{
    if (so_pin || !conf->quirks.has_trusted)
        return KM_OK;
    return km_ceremony_fail(
        KM_ERR_CONF, message,
        "this HSM wraps key sets to trusted keys only, which needs the SO PIN: --so-pin file:/path");
}

/* The SO's part, before the user logs in: the transport key, trusted. */
static enum km_err trust(struct km_library *library, const Kmh__TransportKey *key, const char *so_pin,
                         CK_OBJECT_HANDLE *ret, char *message)
{
    CK_SESSION_HANDLE session;
    enum km_err err;
    CK_RV rv;

    err = km_library_login(library, CKU_SO, so_pin, message);
    if (err != KM_OK)
        return err;
    rv = km_session_take(library, &session);
    if (rv == CKR_OK) {
        rv = bring_public(library, session, key, true, ret);
        library->f->C_Logout(session);
        km_session_give(library, session, rv);
    }
    return km_ceremony_rv(rv, message, "trusting the transport key");
}

/* The library with the transport key in it, and the user logged in. */
static enum km_err open_for_wrapping(const struct km_hsm_conf *conf, const Kmh__TransportKey *key, const char *so_pin,
                                     struct km_library *ret, struct km_keysets *ret_sets, CK_OBJECT_HANDLE *ret_public,
                                     char *message)
{
    CK_SESSION_HANDLE session;
    enum km_err err = km_library_open(conf, ret, message);
    CK_RV rv;

    if (err == KM_OK && conf->quirks.has_trusted)
        err = trust(ret, key, so_pin, ret_public, message);
    if (err == KM_OK)
        err = km_library_login(ret, CKU_USER, conf->pin, message);
    if (err == KM_OK)
        err = km_ceremony_rv(km_keysets_find(ret, ret_sets), message, "looking for key sets");
    if (err == KM_OK && !conf->quirks.has_trusted) {
        rv = km_session_take(ret, &session);
        if (rv == CKR_OK) {
            rv = bring_public(ret, session, key, false, ret_public);
            km_session_give(ret, session, rv);
        }
        err = km_ceremony_rv(rv, message, "taking in the transport key");
    }
    if (err != KM_OK)
        km_library_close(ret);
    return err;
}

static void grant_free(Kmh__Grant *grant)
{
    for (size_t i = 0; i < grant->n_sets; i++) {
        for (size_t role = 0; role < grant->sets[i]->n_keys; role++)
            free(grant->sets[i]->keys[role].data);
        free(grant->sets[i]->keys);
        free(grant->sets[i]->check.data);
        free(grant->sets[i]);
    }
    free(grant->sets);
    grant->n_sets = 0;
    grant->sets = NULL;
}

/* Wraps every complete set and takes the transport key away again. */
static CK_RV fill_grant(struct km_library *library, const struct km_keysets *sets, const Kmh__TransportKey *key,
                        CK_OBJECT_HANDLE public, Kmh__Grant *grant)
{
    CK_SESSION_HANDLE session;
    CK_RV rv = km_session_take(library, &session);

    if (rv != CKR_OK)
        return rv;
    grant->sets = calloc(sets->n + 1, sizeof(*grant->sets));
    for (size_t i = 0; i < sets->n && rv == CKR_OK; i++) {
        if (!km_keyset_is_complete(&sets->list[i], library->conf))
            continue;
        Kmh__WrappedSet *set = grant->sets ? malloc(sizeof(*set)) : NULL;
        if (!set) {
            rv = CKR_HOST_MEMORY;
            break;
        }
        kmh__wrapped_set__init(set);
        grant->sets[grant->n_sets++] = set;
        rv = wrap_set(library, session, &sets->list[i], public, key->oaep_hash, set);
    }
    library->f->C_DestroyObject(session, public);
    km_session_give(library, session, rv);
    return rv;
}

enum km_err km_hsm_sponsor(const struct km_hsm_conf *conf, const struct km_hsm_party *party,
                           const ProtobufCBinaryData *request, const char *fingerprint, const char *so_pin,
                           ProtobufCBinaryData *ret_grant, char *ret_message)
{
    Kmh__Grant grant = KMH__GRANT__INIT;
    char actual[KM_HSM_FINGERPRINT_LEN];
    CK_OBJECT_HANDLE public = KM_NO_OBJECT;
    Kmh__TransportKey *key = NULL;
    struct km_tls *self = NULL;
    struct km_library library;
    struct km_keysets sets;
    struct km_identity who;
    enum km_err err = km_signed_party(conf, party, &self, ret_message);

    if (err != KM_OK)
        return err;
    err = read_request(self, request, &who, &key, ret_message);
    if (err != KM_OK)
        goto out;
    km_signed_fingerprint(&key->modulus, actual);
    if (!km_signed_is_same(fingerprint, actual)) {
        err = km_ceremony_fail(KM_ERR_DENIED, ret_message,
                               "the request's transport key has another fingerprint than the one that you gave: do not "
                               "go on before you know why");
        goto out;
    }
    err = check_so_pin(conf, so_pin, ret_message);
    if (err == KM_OK)
        err = open_for_wrapping(conf, key, so_pin, &library, &sets, &public, ret_message);
    if (err != KM_OK)
        goto out;
    if (!km_keyset_get(&sets, conf, 0))
        err = km_ceremony_fail(KM_ERR_NOT_FOUND, ret_message, "this HSM has no key set of cluster %s to hand on",
                               conf->cluster);
    else
        err = km_ceremony_rv(fill_grant(&library, &sets, key, public, &grant), ret_message, "wrapping the key sets");
    km_library_close(&library);
    if (err == KM_OK) {
        grant.modulus = key->modulus;
        err = km_signed_make(self, GRANT, &grant.base, ret_grant, ret_message);
    }
out:
    grant_free(&grant);
    if (key)
        kmh__transport_key__free_unpacked(key, NULL);
    km_tls_unref(self);
    return err;
}

/* --- joining --- */

static CK_RV unwrap_role(struct km_library *library, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE transport,
                         unsigned number, enum km_keyset_role role, const ProtobufCBinaryData *wrapped, bool can_leave,
                         CK_OBJECT_HANDLE *ret)
{
    CK_RSA_PKCS_OAEP_PARAMS param;
    CK_MECHANISM mechanism = oaep(&param, library->conf->quirks.oaep_hash);
    struct km_attrs attrs = {.n = 0};
    struct km_keyset_text text;

    km_keyset_template(library->conf, role, number, can_leave, &text, &attrs);
    return library->f->C_UnwrapKey(session, &mechanism, transport, wrapped->data, wrapped->len, attrs.list, attrs.n,
                                   ret);
}

/* All keys of a set, or none. */
static CK_RV take_set(struct km_library *library, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE transport,
                      const Kmh__WrappedSet *from, bool can_leave)
{
    struct km_keyset set = {.number = from->number};
    uint8_t check[KM_TAG_LEN];
    CK_RV rv = from->n_keys == KM_KR_OF_SET && from->check.len == KM_TAG_LEN ? CKR_OK : CKR_WRAPPED_KEY_INVALID;

    for (int role = 0; role < KM_KR_OF_SET && rv == CKR_OK; role++)
        if (from->keys[role].len > 0)
            rv = unwrap_role(library, session, transport, from->number, (enum km_keyset_role)role, &from->keys[role],
                             can_leave, &set.keys[role]);
    if (rv == CKR_OK)
        rv = check_set(library, session, &set, check);
    if (rv == CKR_OK && memcmp(check, from->check.data, KM_TAG_LEN) != 0)
        rv = CKR_WRAPPED_KEY_INVALID;
    if (rv != CKR_OK)
        km_keyset_destroy(library, &set);
    return rv;
}

/* The private half of the key that the grant is for. */
static CK_RV find_transport(struct km_library *library, CK_SESSION_HANDLE session, const ProtobufCBinaryData *modulus,
                            CK_OBJECT_HANDLE *ret)
{
    CK_OBJECT_HANDLE found[64];
    ProtobufCBinaryData there = {0, NULL};
    CK_ULONG n = 0;
    CK_RV rv = find_private(library, session, found, sizeof(found) / sizeof(found[0]), &n);

    *ret = KM_NO_OBJECT;
    for (CK_ULONG i = 0; i < n && rv == CKR_OK && *ret == KM_NO_OBJECT; i++) {
        rv = read_number(library, session, found[i], CKA_MODULUS, &there);
        if (rv == CKR_OK && there.len == modulus->len && memcmp(there.data, modulus->data, there.len) == 0)
            *ret = found[i];
        free(there.data);
        there.data = NULL;
    }
    return rv;
}

static enum km_err take_grant(struct km_library *library, const struct km_keysets *sets, const Kmh__Grant *grant,
                              bool can_leave, unsigned *ret_sets, char *message)
{
    CK_OBJECT_HANDLE transport = KM_NO_OBJECT;
    CK_SESSION_HANDLE session;
    enum km_err err = KM_OK;
    CK_RV rv = km_session_take(library, &session);

    *ret_sets = 0;
    if (rv == CKR_OK)
        rv = find_transport(library, session, &grant->modulus, &transport);
    if (rv != CKR_OK)
        return km_ceremony_rv(rv, message, "looking for the transport key");
    if (transport == KM_NO_OBJECT)
        return km_ceremony_fail(
            KM_ERR_NOT_FOUND, message,
            "the grant is for a transport key that is not in this HSM: make a new request and have that granted");
    for (size_t i = 0; i < grant->n_sets && rv == CKR_OK; i++) {
        if (km_keyset_get(sets, library->conf, grant->sets[i]->number) || grant->sets[i]->number == 0)
            continue;
        rv = take_set(library, session, transport, grant->sets[i], can_leave);
        *ret_sets += rv == CKR_OK;
    }
    err = km_ceremony_rv(rv, message, "taking in a key set");
    if (err == KM_OK)
        library->f->C_DestroyObject(session, transport); /* it has done its work */
    km_session_give(library, session, rv);
    return err;
}

enum km_err km_hsm_join(const struct km_hsm_conf *conf, const struct km_hsm_party *party,
                        const ProtobufCBinaryData *grant, bool can_sponsor, unsigned *ret_sets, char *ret_message)
{
    ProtobufCBinaryData body = {0, NULL};
    Kmh__Grant *granted = NULL;
    struct km_tls *self = NULL;
    struct km_library library;
    struct km_keysets sets;
    struct km_identity who;
    enum km_err err = km_signed_party(conf, party, &self, ret_message);

    if (err != KM_OK)
        return err;
    err = km_signed_read(self, GRANT, grant, &who, &body, ret_message);
    km_tls_unref(self);
    if (err != KM_OK)
        return err;
    granted = kmh__grant__unpack(NULL, body.len, body.data);
    free(body.data);
    if (!granted)
        return km_ceremony_fail(KM_ERR_CORRUPT, ret_message, "this is not a grant of key sets");
    err = km_ceremony_open(conf, &library, &sets, ret_message);
    if (err == KM_OK) {
        err = take_grant(&library, &sets, granted, can_sponsor, ret_sets, ret_message);
        km_library_close(&library);
    }
    kmh__grant__free_unpacked(granted, NULL);
    return err;
}

/* --- a new set --- */

/* From the HSM to itself: the same KEKs once more, as twins, which unwrap keys that can be wrapped again. */
static CK_RV make_twins(struct km_library *library, const struct km_keysets *sets, CK_OBJECT_HANDLE public,
                        CK_OBJECT_HANDLE transport)
{
    CK_RSA_PKCS_OAEP_PARAMS param;
    CK_MECHANISM mechanism = oaep(&param, library->conf->quirks.oaep_hash);
    CK_SESSION_HANDLE session;
    CK_RV rv = km_session_take(library, &session);

    if (rv != CKR_OK)
        return rv;
    for (size_t i = 0; i < sets->n && rv == CKR_OK; i++) {
        const struct km_keyset *set = &sets->list[i];
        for (int role = KM_KR_PRIVATE; role <= KM_KR_SECRET && rv == CKR_OK; role++) {
            int twin = role == KM_KR_PRIVATE ? KM_KR_PRIVATE_TWIN : KM_KR_SECRET_TWIN;
            uint8_t wrapped[WRAPPED_MAX];
            CK_ULONG len = sizeof(wrapped);
            CK_OBJECT_HANDLE made;
            if (set->keys[role] == KM_NO_OBJECT || set->keys[twin] != KM_NO_OBJECT)
                continue;
            rv = library->f->C_WrapKey(session, &mechanism, public, set->keys[role], wrapped, &len);
            if (rv == CKR_OK)
                rv = unwrap_role(library, session, transport, set->number, (enum km_keyset_role)twin,
                                 &(ProtobufCBinaryData){len, wrapped}, false, &made);
        }
    }
    km_session_give(library, session, rv);
    return rv;
}

/* Of a rotation that got no further. */
static void forget_transport(const struct km_hsm_conf *conf, const ProtobufCBinaryData *modulus)
{
    char message[KM_HSM_MESSAGE_MAX];
    CK_OBJECT_HANDLE transport;
    CK_SESSION_HANDLE session;
    struct km_library library;
    struct km_keysets sets;

    if (km_ceremony_open(conf, &library, &sets, message) != KM_OK)
        return;
    if (km_session_take(&library, &session) == CKR_OK &&
        find_transport(&library, session, modulus, &transport) == CKR_OK && transport != KM_NO_OBJECT)
        library.f->C_DestroyObject(session, transport);
    km_library_close(&library);
}

enum km_err km_hsm_rotate(const struct km_hsm_conf *conf, const char *so_pin, unsigned *ret_set, char *ret_message)
{
    Kmh__TransportKey key = KMH__TRANSPORT_KEY__INIT;
    CK_OBJECT_HANDLE public = KM_NO_OBJECT, transport = KM_NO_OBJECT;
    CK_SESSION_HANDLE session;
    struct km_library library;
    struct km_keysets sets;
    unsigned number;
    enum km_err err = conf->quirks.mode == KM_HSM_WRAP ? check_so_pin(conf, so_pin, ret_message) : KM_OK;

    if (err == KM_OK)
        err = km_ceremony_open(conf, &library, &sets, ret_message);
    if (err != KM_OK)
        return err;
    if (!km_keyset_get(&sets, conf, 0))
        err =
            km_ceremony_fail(KM_ERR_NOT_FOUND, ret_message, "this HSM has no key set of cluster %s yet", conf->cluster);
    else if (sets.n == KM_KEYSETS_MAX)
        err = km_ceremony_fail(KM_ERR_FULL, ret_message, "this HSM has %d key sets: retire old ones first",
                               KM_KEYSETS_MAX);
    else if (conf->quirks.mode == KM_HSM_WRAP)
        err = km_ceremony_rv(make_transport(&library, &key), ret_message, "making a transport key");
    km_library_close(&library); /* the SO comes before the user */
    if (err == KM_OK && conf->quirks.mode == KM_HSM_WRAP) {
        err = open_for_wrapping(conf, &key, so_pin, &library, &sets, &public, ret_message);
        if (err != KM_OK)
            forget_transport(conf, &key.modulus);
    } else if (err == KM_OK) {
        err = km_ceremony_open(conf, &library, &sets, ret_message);
    }
    if (err != KM_OK)
        goto out;
    if (conf->quirks.mode == KM_HSM_WRAP) {
        CK_RV rv = km_session_take(&library, &session);
        if (rv == CKR_OK) {
            rv = find_transport(&library, session, &key.modulus, &transport);
            if (rv == CKR_OK)
                rv = make_twins(&library, &sets, public, transport);
            library.f->C_DestroyObject(session, public);
            library.f->C_DestroyObject(session, transport);
            km_session_give(&library, session, CKR_OK);
        }
        err = km_ceremony_rv(rv, ret_message, "making the old KEKs' twins (only an HSM that may sponsor can rotate)");
    }
    number = sets.list[sets.n - 1].number + 1;
    if (err == KM_OK)
        err = km_ceremony_rv(km_keyset_make(&library, number), ret_message, "making the new key set");
    if (err == KM_OK)
        *ret_set = number;
    km_library_close(&library);
out:
    free(key.modulus.data);
    free(key.exponent.data);
    return err;
}
