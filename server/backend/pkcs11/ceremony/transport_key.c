/* SPDX-License-Identifier: Apache-2.0
 *
 * Generates, imports and destroys transport keys. An attacker who can choose the transport key
 * obtains the key sets. Where the HSM supports it, sets are therefore wrapped only under a key
 * that the SO has marked as trusted, and that key is destroyed afterwards. One thread.
 */
#include "server/backend/pkcs11/ceremony/transport_key.h"

#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"

#include <openssl/rand.h>

#include <inttypes.h>
#include <stdlib.h>

#define FOUND_MAX 256

static void add_label(const struct km_hsm_conf *conf, enum km_transport_use use,
                      struct km_attrs *ret)
{
    km_attrs_text(ret, CKA_LABEL, "keymoot %s %s", conf->cluster,
                  use == KM_TRANSPORT_JOIN ? "transport" : "rotation");
}

/* Adds the label and a unique id, because several transport keys can exist at once. */
static bool name_transport(const struct km_hsm_conf *conf, enum km_transport_use use,
                           struct km_attrs *ret)
{
    uint64_t unique;

    if (RAND_bytes((uint8_t *)&unique, sizeof(unique)) != 1)
        return false;

    km_attrs_text(ret, CKA_ID, "keymoot:%s:transport:%016" PRIx64, conf->cluster, unique);
    add_label(conf, use, ret);
    return true;
}

/* The private key stays in the HSM and can only unwrap sensitive secret keys. */
static CK_RV make_pair(struct km_library *library, CK_SESSION_HANDLE session,
                       enum km_transport_use use, CK_OBJECT_HANDLE *ret_public,
                       CK_OBJECT_HANDLE *ret_private)
{
    CK_MECHANISM mechanism = {CKM_RSA_PKCS_KEY_PAIR_GEN, NULL, 0};
    struct km_attrs public = {.n = 0};
    struct km_attrs unwrap = {.n = 0};

    if (!name_transport(library->conf, use, &public))
        return CKR_FUNCTION_FAILED;
    struct km_attrs private = public;

    km_attrs_bool(&public, CKA_TOKEN, false);
    km_attrs_bool(&public, CKA_WRAP, false);
    km_attrs_bool(&public, CKA_ENCRYPT, false);
    km_attrs_bool(&public, CKA_VERIFY, false);
    km_attrs_ulong(&public, CKA_MODULUS_BITS, KM_TRANSPORT_BITS);
    km_attrs_bytes(&public, CKA_PUBLIC_EXPONENT, KM_TRANSPORT_EXPONENT, KM_TRANSPORT_EXPONENT_LEN);

    km_attrs_bool(&private, CKA_TOKEN, true);
    km_attrs_bool(&private, CKA_PRIVATE, true);
    km_attrs_bool(&private, CKA_SENSITIVE, true);
    km_attrs_bool(&private, CKA_EXTRACTABLE, false);
    km_attrs_bool(&private, CKA_UNWRAP, true);
    km_attrs_bool(&private, CKA_DECRYPT, false);
    km_attrs_bool(&private, CKA_SIGN, false);
    km_attrs_bool(&private, CKA_SIGN_RECOVER, false);
    km_attrs_bool(&private, CKA_DERIVE, false);

    km_attrs_ulong(&unwrap, CKA_CLASS, CKO_SECRET_KEY);
    km_attrs_bool(&unwrap, CKA_SENSITIVE, true);
    km_attrs_nest(&private, CKA_UNWRAP_TEMPLATE, &unwrap);

    return km_library_generate_pair(library, session, &mechanism, public, private, ret_public,
                                    ret_private);
}

static CK_RV read_number(struct km_library *library, CK_SESSION_HANDLE session,
                         CK_OBJECT_HANDLE key, CK_ATTRIBUTE_TYPE type, ProtobufCBinaryData *ret)
{
    uint8_t value[KM_TRANSPORT_WRAPPED_MAX];
    CK_ATTRIBUTE attr = {type, value, sizeof(value)};

    KM_TRY(library->f->C_GetAttributeValue(session, key, &attr, 1));
    return km_metadata_bytes(ret, value, attr.ulValueLen) ? CKR_HOST_MEMORY : CKR_OK;
}

static CK_RV find_all(struct km_library *library, CK_SESSION_HANDLE session,
                      enum km_transport_use use, CK_OBJECT_CLASS class,
                      CK_OBJECT_HANDLE ret[FOUND_MAX], CK_ULONG *ret_n)
{
    struct km_attrs attrs = {.n = 0};

    add_label(library->conf, use, &attrs);
    km_attrs_ulong(&attrs, CKA_CLASS, class);
    return km_object_find(library, session, attrs.list, attrs.n, ret, FOUND_MAX, ret_n);
}

/* Imports the public key as a wrapping key. A trusted key is created by the SO and as a token
 * object, because SoftHSMv2 accepts it in no other way. The SO is logged out afterwards. */
static CK_RV import_transport_key(struct km_library *library, const Kmh__TransportKey *key,
                                  CK_OBJECT_HANDLE *ret)
{
    bool is_trusted = library->conf->quirks.has_trusted;
    struct km_attrs attrs = {.n = 0};
    CK_SESSION_HANDLE session;

    if (!name_transport(library->conf, KM_TRANSPORT_JOIN, &attrs))
        return CKR_FUNCTION_FAILED;

    km_attrs_ulong(&attrs, CKA_CLASS, CKO_PUBLIC_KEY);
    km_attrs_ulong(&attrs, CKA_KEY_TYPE, CKK_RSA);
    km_attrs_bytes(&attrs, CKA_MODULUS, key->modulus.data, key->modulus.len);
    km_attrs_bytes(&attrs, CKA_PUBLIC_EXPONENT, key->exponent.data, key->exponent.len);
    km_attrs_bool(&attrs, CKA_TOKEN, is_trusted);
    km_attrs_bool(&attrs, CKA_WRAP, true);
    km_attrs_bool(&attrs, CKA_ENCRYPT, false);
    km_attrs_bool(&attrs, CKA_VERIFY, false);
    if (is_trusted) {
        /* The SO can create no private object. Some HSMs without an SO have no other kind. */
        km_attrs_bool(&attrs, CKA_PRIVATE, false);
        km_attrs_bool(&attrs, CKA_TRUSTED, true);
    }

    KM_TRY(km_library_session_take(library, &session));

    CK_RV rv = km_library_create(library, session, attrs, ret);

    if (is_trusted)
        library->f->C_Logout(session);
    km_library_session_release(library, session, rv);
    return rv;
}

static CK_RV generate(struct km_library *library, enum km_transport_use use, Kmh__TransportKey *key)
{
    CK_OBJECT_HANDLE public = KM_NO_OBJECT;
    CK_OBJECT_HANDLE private = KM_NO_OBJECT;
    CK_SESSION_HANDLE session;

    KM_TRY(km_library_session_take(library, &session));

    CK_RV rv = make_pair(library, session, use, &public, &private);
    if (rv == CKR_OK)
        rv = read_number(library, session, public, CKA_MODULUS, &key->modulus);
    if (rv == CKR_OK)
        rv = read_number(library, session, public, CKA_PUBLIC_EXPONENT, &key->exponent);

    km_library_session_release(library, session, rv);
    return rv;
}

enum km_err km_transport_generate(struct km_library *library, enum km_transport_use use,
                                  Kmh__TransportKey *key, struct km_error *error)
{
    key->oaep_hash = library->conf->quirks.oaep_hash;
    return km_ceremony_rv(generate(library, use, key), "generating a transport key", error);
}

void km_transport_key_fini(Kmh__TransportKey *key)
{
    free(key->modulus.data);
    free(key->exponent.data);
}

enum km_err km_transport_check_so_pin(const struct km_hsm_conf *conf, const char *so_pin,
                                      struct km_error *error)
{
    if (so_pin || !conf->quirks.has_trusted)
        return KM_OK;
    return km_fail(
        error, KM_ERR_CONF,
        "this HSM wraps key sets only under trusted keys, which requires the SO PIN" KM_REMEDY
        "use --so-pin-file FILE");
}

enum km_err km_transport_open(const struct km_hsm_conf *conf, const Kmh__TransportKey *key,
                              const char *so_pin, struct km_library *ret,
                              struct km_keysets *ret_sets, CK_OBJECT_HANDLE *ret_public,
                              struct km_error *error)
{
    KM_TRY(km_ceremony_connect(conf, ret, error));

    /* The SO and the user cannot be logged in together, so the SO comes first. */
    if (conf->quirks.has_trusted) {
        KM_TRY(km_library_login(ret, CKU_SO, so_pin, error));
        KM_TRY(km_ceremony_step_rv(KM_HSM_TRUST, import_transport_key(ret, key, ret_public),
                                   "trusting the transport key", error));
    }

    enum km_err err = km_library_login(ret, CKU_USER, conf->pin, error);
    if (!err)
        err = km_ceremony_rv(km_keysets_find(ret, ret_sets), "looking for key sets", error);

    /* The trusted key is a token object, and a public one, so destroying it needs no login. */
    if (err && conf->quirks.has_trusted)
        (void)km_object_destroy(ret, *ret_public);
    if (err || conf->quirks.has_trusted)
        return err;

    return km_ceremony_rv(import_transport_key(ret, key, ret_public), "importing the transport key",
                          error);
}

CK_RV km_transport_find(struct km_library *library, enum km_transport_use use,
                        const ProtobufCBinaryData *modulus, CK_OBJECT_HANDLE *ret)
{
    CK_OBJECT_HANDLE found[FOUND_MAX];
    CK_SESSION_HANDLE session;
    CK_ULONG n = 0;

    *ret = KM_NO_OBJECT;
    KM_TRY(km_library_session_take(library, &session));

    CK_RV rv = find_all(library, session, use, CKO_PRIVATE_KEY, found, &n);
    for (CK_ULONG i = 0; i < n && rv == CKR_OK && *ret == KM_NO_OBJECT; i++) {
        ProtobufCBinaryData actual = {0, NULL};

        rv = read_number(library, session, found[i], CKA_MODULUS, &actual);
        if (rv == CKR_OK && km_bytes_equal(actual, *modulus))
            *ret = found[i];
        free(actual.data);
    }

    km_library_session_release(library, session, rv);
    return rv;
}

static CK_RV destroy_all(struct km_library *library, enum km_transport_use use,
                         CK_OBJECT_CLASS class)
{
    CK_OBJECT_HANDLE found[FOUND_MAX];
    CK_SESSION_HANDLE session;
    CK_ULONG n = 0;

    KM_TRY(km_library_session_take(library, &session));

    CK_RV rv = find_all(library, session, use, class, found, &n);
    km_library_session_release(library, session, rv);

    for (CK_ULONG i = 0; i < n && rv == CKR_OK; i++)
        rv = km_object_destroy(library, found[i]);
    return rv;
}

CK_RV km_transport_clean(struct km_library *library)
{
    KM_TRY(destroy_all(library, KM_TRANSPORT_JOIN, CKO_PUBLIC_KEY));
    return destroy_all(library, KM_TRANSPORT_ROTATION, CKO_PRIVATE_KEY);
}

/* Both sides compute the same hash: SHA-1 if either HSM has nothing else. OAEP does not depend on
 * collision resistance. */
static CK_MECHANISM agree_on_oaep(const struct km_library *library, CK_MECHANISM_TYPE peer_hash,
                                  CK_RSA_PKCS_OAEP_PARAMS *param)
{
    return km_keyset_oaep(param,
                          peer_hash == CKM_SHA_1 ? CKM_SHA_1 : library->conf->quirks.oaep_hash);
}

CK_RV km_transport_wrap(struct km_library *library, CK_OBJECT_HANDLE public,
                        CK_MECHANISM_TYPE peer_hash, CK_OBJECT_HANDLE key,
                        ProtobufCBinaryData *wrapped)
{
    CK_RSA_PKCS_OAEP_PARAMS param;
    CK_MECHANISM mechanism = agree_on_oaep(library, peer_hash, &param);
    CK_ULONG len = KM_TRANSPORT_WRAPPED_MAX;
    CK_SESSION_HANDLE session;

    KM_TRY(km_library_session_take(library, &session));

    CK_RV rv = library->f->C_WrapKey(session, &mechanism, public, key, wrapped->data, &len);
    if (rv == CKR_OK)
        wrapped->len = len;
    km_library_session_release(library, session, rv);
    return rv;
}

CK_RV km_transport_unwrap(struct km_library *library, CK_OBJECT_HANDLE private,
                          CK_MECHANISM_TYPE peer_hash, const ProtobufCBinaryData *wrapped,
                          bool can_leave, struct km_keyset_key *key)
{
    CK_RSA_PKCS_OAEP_PARAMS param;
    CK_MECHANISM mechanism = agree_on_oaep(library, peer_hash, &param);
    struct km_wrapped_key input = {wrapped->data, wrapped->len, KM_KEYSET_KEY_LEN};
    struct km_attrs attrs = {.n = 0};
    CK_SESSION_HANDLE session;

    KM_TRY(km_library_session_take(library, &session));

    km_keyset_template(library->conf, key->role, key->number, can_leave, &attrs);
    CK_RV rv = km_library_unwrap(library, session, &mechanism, private, input, attrs, &key->handle);
    km_library_session_release(library, session, rv);
    return rv;
}
