/* SPDX-License-Identifier: Apache-2.0
 *
 * Forwards the HSM management operations to the back end's table, so that callers do not depend on
 * its implementation. No state; any thread.
 */
#include "server/backend/hsm.h"

const char *km_hsm_state_name(enum km_hsm_state state)
{
    static const char *const names[] = {
        [KM_HSM_STARTING] = "starting",       [KM_HSM_UP] = "up",
        [KM_HSM_UNAVAILABLE] = "unavailable", [KM_HSM_REFUSED] = "refused",
        [KM_HSM_STOPPED] = "stopped",
    };

    return names[state];
}

void km_hsm_status(struct km_backend *hsm, struct km_hsm_status *ret)
{
    hsm->hsm_ops->status(hsm, ret);
}

bool km_hsm_is_software(struct km_backend *hsm)
{
    return hsm->hsm_ops->is_software(hsm);
}

void km_hsm_follow_log(struct km_backend *hsm, struct km_store *store)
{
    hsm->hsm_ops->follow_log(hsm, store);
}

void km_hsm_interrupt(struct km_backend *hsm)
{
    hsm->hsm_ops->interrupt(hsm);
}

void km_hsm_rescan(struct km_backend *hsm)
{
    hsm->hsm_ops->rescan(hsm);
}

enum km_backend_result km_hsm_check_key(struct km_backend *hsm, const Kml__Object *object,
                                        struct km_error *error)
{
    return hsm->hsm_ops->check_key(hsm, object, error);
}

enum km_backend_result km_hsm_rewrap(struct km_backend *hsm, const Kml__Object *old,
                                     const Kml__Metadata *metadata, Kml__Object *ret,
                                     struct km_error *error)
{
    return hsm->hsm_ops->rewrap(hsm, old, metadata, ret, error);
}

enum km_backend_result km_hsm_retire(struct km_backend *hsm, const struct km_keyset_list *listed,
                                     struct km_error *error)
{
    return hsm->hsm_ops->retire(hsm, listed, error);
}

enum km_backend_result km_hsm_destroy(struct km_backend *hsm, const Kml__Object *object,
                                      struct km_error *error)
{
    return hsm->hsm_ops->destroy(hsm, object, error);
}

enum km_backend_result km_hsm_list(struct km_backend *hsm, uint64_t after,
                                   ProtobufCAllocator *allocator, Kmw__HsmListReply **ret,
                                   struct km_error *error)
{
    return hsm->hsm_ops->list(hsm, after, allocator, ret, error);
}

enum km_backend_result km_hsm_describe(struct km_backend *hsm, const Kmw__HsmAdopt *request,
                                       ProtobufCAllocator *allocator, Kmh__Description **ret,
                                       struct km_error *error)
{
    return hsm->hsm_ops->describe(hsm, request, allocator, ret, error);
}

enum km_backend_result km_hsm_adopt(struct km_backend *hsm, Kml__Metadata *metadata,
                                    const ProtobufCBinaryData *locator, Kml__Object *ret,
                                    struct km_error *error)
{
    return hsm->hsm_ops->adopt(hsm, metadata, locator, ret, error);
}

enum km_backend_result km_hsm_remove(struct km_backend *hsm, Kmw__HsmObject *object,
                                     struct km_error *error)
{
    return hsm->hsm_ops->remove(hsm, object, error);
}
