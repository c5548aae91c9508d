/* SPDX-License-Identifier: Apache-2.0
 *
 * Chooses the back end for each call. The HSM's own watches its health and answers
 * KM_BE_UNAVAILABLE at once while it is away.
 */
#include "server/backend/router.h"

#include "server/object/metadata.h"

#include <stdlib.h>
#include <string.h>

struct router {
    struct km_backend base;
    struct km_backend *builtin, *hsm;
    bool falls_back_to_builtin;
};

static struct router *of(struct km_backend *backend)
{
    return (struct router *)backend;
}

/* What a back end answered, for the service: while the HSM is away, the server does without it. */
static enum km_backend_result heard(const struct router *r, const struct km_backend *from,
                                    enum km_backend_result result)
{
    return from == r->hsm && result == KM_BE_UNAVAILABLE ? KM_BE_RETRY_OTHER : result;
}

/* --- choosing --- */

static struct km_backend *home_of(struct router *r, const Kml__Object *object)
{
    return km_seal_is_hsm(&object->seal) ? r->hsm : r->builtin;
}

static struct km_backend *home_for(struct router *r, const Kml__Metadata *metadata)
{
    return km_metadata_has_secret(metadata) && metadata->backend &&
                   strcmp(metadata->backend, "hsm") == 0
               ? r->hsm
               : r->builtin;
}

static bool is_kept_here(const struct router *r, const struct km_backend *home,
                         enum km_backend_result result)
{
    return result == KM_BE_UNSUPPORTED && home != r->builtin && r->falls_back_to_builtin;
}

/* --- the interface --- */

static enum km_backend_result router_generate(struct km_backend *backend,
                                              const struct km_mech *mech,
                                              Kml__Metadata *public_metadata,
                                              Kml__Metadata *metadata, Kml__Object *ret_public,
                                              Kml__Object *ret_secret, struct km_error *error)
{
    struct router *r = of(backend);
    struct km_backend *home = home_for(r, metadata);
    enum km_backend_result result = KM_BE_OK;

    if (!home)
        return KM_BE_RETRY_OTHER;

    result = heard(
        r, home,
        home->ops->generate(home, mech, public_metadata, metadata, ret_public, ret_secret, error));
    if (is_kept_here(r, home, result)) {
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
    struct router *r = of(backend);
    struct km_backend *home = home_for(r, metadata);

    if (!home)
        return KM_BE_RETRY_OTHER;

    enum km_backend_result result =
        heard(r, home, home->ops->import(home, metadata, secrets, n, ret, error));
    if (is_kept_here(r, home, result)) {
        *error = (struct km_error){0}; /* the HSM's refusal no longer applies */
        result = r->builtin->ops->import(r->builtin, metadata, secrets, n, ret, error);
    }

    return result;
}

static enum km_backend_result router_reseal(struct km_backend *backend, const Kml__Object *old,
                                            const Kml__Metadata *metadata, Kml__Object *ret,
                                            struct km_error *error)
{
    struct router *r = of(backend);
    struct km_backend *home = home_of(r, old);

    return home ? heard(r, home, home->ops->reseal(home, old, metadata, ret, error))
                : KM_BE_RETRY_OTHER;
}

static enum km_backend_result router_reveal(struct km_backend *backend, const Kml__Object *object,
                                            struct km_secret *ret, struct km_error *error)
{
    struct router *r = of(backend);
    struct km_backend *home = home_of(r, object);

    return home ? heard(r, home, home->ops->reveal(home, object, ret, error)) : KM_BE_RETRY_OTHER;
}

/* What every server does with some key: also on a token of an HSM, keys that programs may read are
 * the built-in back end's. */
static bool router_mechanism_info(struct km_backend *backend, const struct km_mech *mech,
                                  CK_MECHANISM_INFO *ret)
{
    struct router *r = of(backend);

    return r->builtin->ops->mechanism_info(r->builtin, mech, ret);
}

static enum km_backend_result router_use(struct km_backend *backend, const Kml__Object *object,
                                         const struct km_mech *mech, const Kmw__Use *use,
                                         uint8_t **ret, size_t *ret_len, struct km_error *error)
{
    struct router *r = of(backend);
    struct km_backend *home = home_of(r, object);

    return home ? heard(r, home, home->ops->use(home, object, mech, use, ret, ret_len, error))
                : KM_BE_RETRY_OTHER;
}

/* What is made from a key stays where that key is. */
static enum km_backend_result router_derive(struct km_backend *backend,
                                            const struct km_derivation *derivation,
                                            Kml__Metadata *const *heads, size_t n, Kml__Object *ret,
                                            struct km_error *error)
{
    struct router *r = of(backend);
    struct km_backend *home = derivation->base ? home_of(r, derivation->base) : r->builtin;

    if (!home)
        return KM_BE_RETRY_OTHER;
    if (derivation->other && derivation->other->seal.len > 0 &&
        home_of(r, derivation->other) != home) {
        km_error_set(error,
                     "one of the two keys is an HSM's, the other one the built-in back end's");
        error->rv = CKR_KEY_HANDLE_INVALID;
        return KM_BE_UNSUPPORTED;
    }

    return heard(r, home, home->ops->derive(home, derivation, heads, n, ret, error));
}

static enum km_backend_result router_wrap(struct km_backend *backend, const Kml__Object *with,
                                          const Kml__Object *key, const struct km_mech *mech,
                                          const Kmw__Mechanism *param, uint8_t **ret,
                                          size_t *ret_len, struct km_error *error)
{
    struct router *r = of(backend);
    struct km_backend *home = km_seal_is_hsm(&with->seal) ? r->hsm : home_of(r, key);

    if (!home)
        return KM_BE_RETRY_OTHER;
    if (home == r->hsm && with->seal.len > 0 && !km_seal_is_hsm(&with->seal)) {
        km_error_set(
            error,
            "a key of an HSM is wrapped there, and the wrapping key is the built-in back end's");
        error->rv = CKR_KEY_NOT_WRAPPABLE;
        return KM_BE_UNSUPPORTED;
    }

    return heard(r, home, home->ops->wrap(home, with, key, mech, param, ret, ret_len, error));
}

static enum km_backend_result router_unwrap(struct km_backend *backend, const Kml__Object *with,
                                            const struct km_mech *mech, const Kmw__Mechanism *param,
                                            const ProtobufCBinaryData *wrapped,
                                            Kml__Metadata *metadata, Kml__Object *ret,
                                            struct km_error *error)
{
    struct router *r = of(backend);
    struct km_backend *home = home_of(r, with);

    return home ? heard(r, home,
                        home->ops->unwrap(home, with, mech, param, wrapped, metadata, ret, error))
                : KM_BE_RETRY_OTHER;
}

static enum km_backend_result
router_encapsulate(struct km_backend *backend, const Kml__Object *public_key,
                   const struct km_mech *mech, const Kmw__Mechanism *param, Kml__Metadata *metadata,
                   Kml__Object *ret, uint8_t **ret_ciphertext, size_t *ret_len,
                   struct km_error *error)
{
    struct km_backend *builtin = of(backend)->builtin;

    return builtin->ops->encapsulate(builtin, public_key, mech, param, metadata, ret,
                                     ret_ciphertext, ret_len, error);
}

static enum km_backend_result
router_decapsulate(struct km_backend *backend, const Kml__Object *private_key,
                   const struct km_mech *mech, const Kmw__Mechanism *param,
                   const ProtobufCBinaryData *ciphertext, Kml__Metadata *metadata, Kml__Object *ret,
                   struct km_error *error)
{
    struct router *r = of(backend);
    struct km_backend *home = home_of(r, private_key);

    return home ? heard(r, home,
                        home->ops->decapsulate(home, private_key, mech, param, ciphertext, metadata,
                                               ret, error))
                : KM_BE_RETRY_OTHER;
}

static void router_evict(struct km_backend *backend, const Kml__Object *object)
{
    struct router *r = of(backend);
    struct km_backend *home = home_of(r, object);

    if (home)
        home->ops->evict(home, object);
}

/* PIN verifiers, tickets and names of changes are the same on all servers, with and without an HSM.
 */
static enum km_backend_result router_mac(struct km_backend *backend, const char *purpose,
                                         const uint8_t *data, size_t len, uint8_t ret[32])
{
    struct km_backend *builtin = of(backend)->builtin;

    return builtin->ops->mac(builtin, purpose, data, len, ret);
}

static enum km_backend_result router_random(struct km_backend *backend, uint8_t *ret, size_t len)
{
    struct km_backend *builtin = of(backend)->builtin;

    return builtin->ops->random(builtin, ret, len);
}

static enum km_backend_result router_probe(struct km_backend *backend)
{
    struct km_backend *builtin = of(backend)->builtin;

    return builtin->ops->probe(builtin);
}

static void router_close(struct km_backend *backend)
{
    struct router *r = of(backend);

    if (r->hsm)
        r->hsm->ops->close(r->hsm);
    r->builtin->ops->close(r->builtin);
    free(r);
}

static const struct km_backend_ops router_ops = {
    .class = "builtin",
    .close = router_close,
    .mechanism_info = router_mechanism_info,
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
    .random = router_random,
    .probe = router_probe,
};

enum km_err km_router_open(struct km_backend *builtin, const struct km_router_conf *conf,
                           struct km_backend **ret)
{
    struct router *r = calloc(1, sizeof(*r));

    if (!r) {
        if (conf->hsm)
            conf->hsm->ops->close(conf->hsm);
        builtin->ops->close(builtin);
        return KM_ERR_NOMEM;
    }

    r->base.ops = &router_ops;
    r->base.keyring = builtin->keyring;
    r->builtin = builtin;
    r->hsm = conf->hsm;
    r->falls_back_to_builtin = conf->falls_back_to_builtin;
    *ret = &r->base;
    return KM_OK;
}

bool km_router_has_hsm(struct km_backend *router)
{
    return km_router_hsm(router) && of(router)->hsm->ops->probe(of(router)->hsm) == KM_BE_OK;
}

struct km_backend *km_router_hsm(struct km_backend *router)
{
    return router->ops->close == router_close ? of(router)->hsm : NULL;
}

bool km_router_hsm_mechanism_info(struct km_backend *router, const struct km_mech *mech,
                                  CK_MECHANISM_INFO *ret)
{
    struct router *r = of(router);

    return r->hsm->ops->mechanism_info(r->hsm, mech, ret) ||
           (r->falls_back_to_builtin && r->builtin->ops->mechanism_info(r->builtin, mech, ret));
}
