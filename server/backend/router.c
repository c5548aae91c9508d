/* SPDX-License-Identifier: Apache-2.0
 *
 * Chooses the back end for each call: by the seal for an existing key, and by Metadata.backend for
 * a new one. If that is the HSM and this server has none, the client is sent to another server.
 * Constant after opening; any thread.
 */
#include "server/backend/router.h"

#include "common/pkcs11/attr.h"
#include "common/object/metadata.h"

#include <stdlib.h>
#include <string.h>

struct router {
    struct km_backend base;
    struct km_backend *builtin;
    struct km_backend *hsm; /* or NULL */
    bool falls_back_to_builtin;
};

static struct router *as_router(struct km_backend *backend)
{
    return (struct router *)backend;
}

/* An unavailable HSM does not stop the server: the built-in keys still work. */
static enum km_backend_result map_result(const struct router *r, const struct km_backend *from,
                                         enum km_backend_result result)
{
    return from == r->hsm && result == KM_BE_UNAVAILABLE ? KM_BE_RETRY_OTHER : result;
}

/* --- choosing a back end --- */

static struct km_backend *backend_of_object(struct router *r, const Kml__Object *object)
{
    return km_seal_is_hsm(&object->seal) ? r->hsm : r->builtin;
}

static struct km_backend *backend_for_new_key(struct router *r, const Kml__Metadata *metadata)
{
    bool wants_hsm = metadata->backend && strcmp(metadata->backend, "hsm") == 0;

    return wants_hsm && km_metadata_is_secret_or_private_key(metadata) ? r->hsm : r->builtin;
}

static bool should_fall_back(const struct router *r, const struct km_backend *target,
                             enum km_backend_result result)
{
    return result == KM_BE_UNSUPPORTED && target != r->builtin && r->falls_back_to_builtin;
}

/* Refuses an operation that no HSM performs. */
static enum km_backend_result refuse_hsm_key(const struct router *r, const char *reason,
                                             struct km_error *error)
{
    if (!r->hsm)
        return KM_BE_RETRY_OTHER;

    km_fail_rv(error, CKR_FUNCTION_FAILED, "%s", reason);
    return KM_BE_UNSUPPORTED;
}

/* --- the interface --- */

static enum km_backend_result router_generate(struct km_backend *backend,
                                              const struct km_mech *mech,
                                              Kml__Metadata *public_metadata,
                                              Kml__Metadata *metadata, Kml__Object *ret_public,
                                              Kml__Object *ret_secret, struct km_error *error)
{
    struct router *r = as_router(backend);
    struct km_backend *target = backend_for_new_key(r, metadata);

    if (!target)
        return KM_BE_RETRY_OTHER;

    enum km_backend_result result =
        map_result(r, target,
                   target->ops->generate(target, mech, public_metadata, metadata, ret_public,
                                         ret_secret, error));
    if (should_fall_back(r, target, result)) {
        *error = (struct km_error){0}; /* the HSM's refusal no longer applies */
        result = r->builtin->ops->generate(r->builtin, mech, public_metadata, metadata, ret_public,
                                           ret_secret, error);
    }

    return result;
}

static enum km_backend_result router_import(struct km_backend *backend, Kml__Metadata *metadata,
                                            Kml__Attr *const *secrets, size_t n, Kml__Object *ret,
                                            struct km_error *error)
{
    struct router *r = as_router(backend);
    struct km_backend *target = backend_for_new_key(r, metadata);

    if (!target)
        return KM_BE_RETRY_OTHER;

    enum km_backend_result result =
        map_result(r, target, target->ops->import(target, metadata, secrets, n, ret, error));
    if (should_fall_back(r, target, result)) {
        *error = (struct km_error){0}; /* the HSM's refusal no longer applies */
        result = r->builtin->ops->import(r->builtin, metadata, secrets, n, ret, error);
    }

    return result;
}

static enum km_backend_result router_reseal(struct km_backend *backend, const Kml__Object *old,
                                            const Kml__Metadata *metadata, Kml__Object *ret,
                                            struct km_error *error)
{
    struct router *r = as_router(backend);
    struct km_backend *target = backend_of_object(r, old);

    return target ? map_result(r, target, target->ops->reseal(target, old, metadata, ret, error))
                  : KM_BE_RETRY_OTHER;
}

static enum km_backend_result router_reveal(struct km_backend *backend, const Kml__Object *object,
                                            struct km_secret *ret, struct km_error *error)
{
    struct router *r = as_router(backend);

    if (km_seal_is_hsm(&object->seal))
        return refuse_hsm_key(r, "the value of an HSM key cannot be read", error);
    return r->builtin->ops->reveal(r->builtin, object, ret, error);
}

static enum km_backend_result router_use(struct km_backend *backend, const Kml__Object *object,
                                         const struct km_mech *mech, const Kmw__CryptoRequest *use,
                                         uint8_t **ret, size_t *ret_len, struct km_error *error)
{
    struct router *r = as_router(backend);
    struct km_backend *target = backend_of_object(r, object);

    return target ? map_result(r, target,
                               target->ops->use(target, object, mech, use, ret, ret_len, error))
                  : KM_BE_RETRY_OTHER;
}

/* A derived key belongs to the back end of its base key. */
static enum km_backend_result router_derive(struct km_backend *backend,
                                            const struct km_derivation *derivation,
                                            Kml__Metadata *const *metadata, size_t n,
                                            Kml__Object *ret, struct km_error *error)
{
    struct router *r = as_router(backend);
    struct km_backend *target =
        derivation->base ? backend_of_object(r, derivation->base) : r->builtin;

    if (!target)
        return KM_BE_RETRY_OTHER;
    if (derivation->other && derivation->other->seal.len > 0 &&
        backend_of_object(r, derivation->other) != target) {
        km_fail_rv(error, CKR_KEY_HANDLE_INVALID,
                   "cannot combine a key of the HSM with a key of the built-in back end");
        return KM_BE_UNSUPPORTED;
    }

    return map_result(r, target, target->ops->derive(target, derivation, metadata, n, ret, error));
}

static enum km_backend_result router_wrap(struct km_backend *backend, const Kml__Object *with,
                                          const Kml__Object *key, const struct km_mech *mech,
                                          const Kmw__Mechanism *param, uint8_t **ret,
                                          size_t *ret_len, struct km_error *error)
{
    struct router *r = as_router(backend);
    struct km_backend *target = km_seal_is_hsm(&with->seal) ? r->hsm : backend_of_object(r, key);

    if (!target)
        return KM_BE_RETRY_OTHER;
    if (target == r->hsm && with->seal.len > 0 && !km_seal_is_hsm(&with->seal)) {
        km_fail_rv(error, CKR_KEY_NOT_WRAPPABLE,
                   "cannot wrap a key of the HSM under a key of the built-in back end; use a "
                   "wrapping key that is in the HSM, or a public key");
        return KM_BE_UNSUPPORTED;
    }

    return map_result(r, target,
                      target->ops->wrap(target, with, key, mech, param, ret, ret_len, error));
}

static enum km_backend_result router_unwrap(struct km_backend *backend, const Kml__Object *with,
                                            const struct km_mech *mech, const Kmw__Mechanism *param,
                                            const ProtobufCBinaryData *wrapped,
                                            Kml__Metadata *metadata, Kml__Object *ret,
                                            struct km_error *error)
{
    struct router *r = as_router(backend);
    struct km_backend *target = backend_of_object(r, with);

    return target ? map_result(r, target,
                               target->ops->unwrap(target, with, mech, param, wrapped, metadata,
                                                   ret, error))
                  : KM_BE_RETRY_OTHER;
}

static enum km_backend_result
router_encapsulate(struct km_backend *backend, const Kml__Object *public_key,
                   const struct km_mech *mech, const Kmw__Mechanism *param, Kml__Metadata *metadata,
                   Kml__Object *ret, uint8_t **ret_ciphertext, size_t *ret_len,
                   struct km_error *error)
{
    struct km_backend *builtin = as_router(backend)->builtin;

    return builtin->ops->encapsulate(builtin, public_key, mech, param, metadata, ret,
                                     ret_ciphertext, ret_len, error);
}

static enum km_backend_result
router_decapsulate(struct km_backend *backend, const Kml__Object *private_key,
                   const struct km_mech *mech, const Kmw__Mechanism *param,
                   const ProtobufCBinaryData *ciphertext, Kml__Metadata *metadata, Kml__Object *ret,
                   struct km_error *error)
{
    struct router *r = as_router(backend);

    if (km_seal_is_hsm(&private_key->seal))
        return refuse_hsm_key(r, "HSM keys do not support decapsulation", error);
    return r->builtin->ops->decapsulate(r->builtin, private_key, mech, param, ciphertext, metadata,
                                        ret, error);
}

static void router_evict(struct km_backend *backend, const Kml__Object *object)
{
    struct router *r = as_router(backend);
    struct km_backend *target = backend_of_object(r, object);

    if (target)
        target->ops->evict(target, object);
}

/* PIN verifiers, tickets and request hashes must be equal on servers with and without an HSM. */
static enum km_backend_result router_mac(struct km_backend *backend, const char *purpose,
                                         uint32_t generation, const uint8_t *data, size_t len,
                                         uint8_t ret[32])
{
    struct km_backend *builtin = as_router(backend)->builtin;

    return builtin->ops->mac(builtin, purpose, generation, data, len, ret);
}

static enum km_backend_result router_probe(struct km_backend *backend)
{
    struct km_backend *builtin = as_router(backend)->builtin;

    return builtin->ops->probe(builtin);
}

static void router_close(struct km_backend *backend)
{
    struct router *r = as_router(backend);

    if (r->hsm)
        r->hsm->ops->close(r->hsm);
    r->builtin->ops->close(r->builtin);
    free(r);
}

static const struct km_backend_ops router_ops = {
    .close = router_close,
    /* The built-in mechanisms apply to every token, because readable keys belong to the built-in
     * back end even on a token that uses an HSM. */
    .mechanism_info = km_software_mechanism_info,
    .generate = router_generate,
    .import = router_import,
    .reseal = router_reseal,
    .reveal = router_reveal,
    .use = router_use,
    .derive = router_derive,
    .wrap = router_wrap,
    .unwrap = router_unwrap,
    .encapsulate = router_encapsulate,
    .decapsulate = router_decapsulate,
    .evict = router_evict,
    .mac = router_mac,
    .random = km_software_random,
    .probe = router_probe,
};

enum km_err km_router_open(struct km_backend *builtin, struct km_backend *hsm,
                           bool falls_back_to_builtin, struct km_backend **ret)
{
    struct router *r = calloc(1, sizeof(*r));

    if (!r) {
        if (hsm)
            hsm->ops->close(hsm);
        builtin->ops->close(builtin);
        return KM_ERR_NOMEM;
    }

    r->base.ops = &router_ops;
    r->builtin = builtin;
    r->hsm = hsm;
    r->falls_back_to_builtin = falls_back_to_builtin;
    *ret = &r->base;
    return KM_OK;
}

bool km_router_has_hsm(struct km_backend *router)
{
    struct km_backend *hsm = km_router_hsm(router);

    return hsm && hsm->ops->probe(hsm) == KM_BE_OK;
}

struct km_backend *km_router_hsm(struct km_backend *router)
{
    return router->ops->close == router_close ? as_router(router)->hsm : NULL;
}

struct km_backend *km_router_builtin(struct km_backend *router)
{
    return router->ops->close == router_close ? as_router(router)->builtin : router;
}

/* Returns the type of the keys that `mech` usually works with. */
static CK_KEY_TYPE usual_key_type(const struct km_mech *mech)
{
    if (mech->scheme == KM_MS_ECDH)
        return CKK_EC;
    if (mech->scheme == KM_MS_HMAC || mech->key_type == KM_KEY_TYPE_ANY)
        return CKK_GENERIC_SECRET;

    return mech->key_type;
}

static bool is_generator(const struct km_mech *mech)
{
    return (mech->flags & (CKF_GENERATE | CKF_GENERATE_KEY_PAIR)) != 0;
}

static bool hsm_generates(struct router *r, CK_KEY_TYPE type)
{
    CK_MECHANISM_INFO info;
    size_t n;
    const struct km_mech *mechs = km_mechs(&n);

    for (size_t i = 0; i < n; i++)
        if (is_generator(&mechs[i]) && mechs[i].key_type == type &&
            r->hsm->ops->mechanism_info(r->hsm, &mechs[i], &info))
            return true;
    return false;
}

bool km_router_hsm_mechanism_info(struct km_backend *router, const struct km_mech *mech,
                                  CK_MECHANISM_INFO *ret)
{
    struct router *r = as_router(router);

    if (r->hsm->ops->mechanism_info(r->hsm, mech, ret))
        return true;

    /* Only new keys fall back. A key that is in the HSM has only the HSM's mechanisms. */
    return r->falls_back_to_builtin &&
           (is_generator(mech) || !hsm_generates(r, usual_key_type(mech))) &&
           r->builtin->ops->mechanism_info(r->builtin, mech, ret);
}
