/* SPDX-License-Identifier: Apache-2.0
 *
 * Chooses the back end for each request, by the route of its operation. If that is the HSM and this
 * server has none, the client is sent to another server. Constant after opening; any thread.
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

static bool is_in_hsm(const Kml__Object *object)
{
    return object && km_seal_is_hsm(&object->seal);
}

static bool is_sealed_elsewhere(const Kml__Object *object, bool is_for_hsm)
{
    return object && object->seal.len > 0 && is_in_hsm(object) != is_for_hsm;
}

static bool needs_hsm(const Kmh__Request *request)
{
    const Kml__Metadata *draft = request->metadata;

    switch (km_request_row(request)->route) {
    case KM_ROUTE_BY_KEY:
        return is_in_hsm(request->object);
    case KM_ROUTE_BY_ANY_KEY:
        return is_in_hsm(request->object) || is_in_hsm(request->other);
    case KM_ROUTE_BY_DRAFT:
        return draft->backend && strcmp(draft->backend, "hsm") == 0 &&
               km_metadata_is_secret_or_private_key(draft);
    default:
        return false;
    }
}

/* Of the keys of two back ends, only a built-in key that an HSM wraps can reach the other one. */
static CK_RV check_both_keys(const Kmh__Request *request, bool is_for_hsm, struct km_error *error)
{
    if (request->op == KMH__REQUEST__OP__WRAP && is_sealed_elsewhere(request->object, is_for_hsm))
        return km_fail_rv(
            error, CKR_KEY_NOT_WRAPPABLE,
            "cannot wrap a key of the HSM under a key of the built-in back end" KM_REMEDY
            "use a wrapping key that is in the HSM, or a public key");
    if (request->op != KMH__REQUEST__OP__WRAP && is_sealed_elsewhere(request->other, is_for_hsm))
        return km_fail_rv(error, CKR_KEY_HANDLE_INVALID,
                          "cannot combine a key of the HSM with a key of the built-in back end");
    return CKR_OK;
}

static enum km_backend_result router_call(struct km_backend *backend, const Kmh__Request *request,
                                          Kml__Object *ret_objects, ProtobufCBinaryData *ret_data,
                                          struct km_error *error)
{
    struct router *r = as_router(backend);
    bool is_for_hsm = needs_hsm(request);

    if (is_for_hsm && !r->hsm)
        return KM_BE_RETRY_OTHER;
    if (check_both_keys(request, is_for_hsm, error) != CKR_OK)
        return KM_BE_UNSUPPORTED;

    if (is_for_hsm) {
        enum km_backend_result result =
            km_backend_call(r->hsm, request, ret_objects, ret_data, error);
        bool may_fall_back =
            r->falls_back_to_builtin && km_request_row(request)->route == KM_ROUTE_BY_DRAFT;

        /* An unavailable HSM does not stop the server: the built-in keys still work. */
        if (result == KM_BE_UNAVAILABLE)
            return KM_BE_RETRY_OTHER;
        if (result != KM_BE_UNSUPPORTED || !may_fall_back)
            return result;

        *error = (struct km_error){0}; /* the HSM's refusal no longer applies */
    }

    return km_backend_call(r->builtin, request, ret_objects, ret_data, error);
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
    .call = router_call,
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

    return hsm && km_backend_probe(hsm) == KM_BE_OK;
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
