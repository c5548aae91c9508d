/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds profile and mechanism objects on demand. An object's id consists of its class and
 * number, so it keeps its handle across searches. There are no hardware feature or validation
 * objects. Any thread.
 */
#include "module/core/fixed_object.h"

#include "common/pkcs11/attr.h"
#include "common/pkcs11/mech.h"
#include "common/util/array.h"
#include "module/core/check.h"
#include "module/core/mechanism.h"
#include "module/core/session_object.h"
#include "module/core/supported_mechanisms.h"

#include <stdio.h>
#include <stdlib.h>

static const CK_PROFILE_ID profiles[] = {CKP_BASELINE_PROVIDER, CKP_EXTENDED_PROVIDER};

bool km_is_fixed_object(const struct km_cached_object *cached)
{
    return cached->class == CKO_PROFILE || cached->class == CKO_MECHANISM;
}

static CK_RV add_bool(Kmw__Object *object, CK_ATTRIBUTE_TYPE type, uint8_t value)
{
    return km_session_object_put(object, type, &value, 1);
}

/* Profiles are storage objects and have their attributes; mechanism objects are not. */
static CK_RV add_attributes(Kmw__Object *object, CK_OBJECT_CLASS class, CK_ULONG number)
{
    char unique[64];
    int len = snprintf(unique, sizeof(unique), "keymoot-profile-%lu", number);

    KM_TRY(km_session_object_put_ulong(object, CKA_CLASS, class));
    if (class == CKO_MECHANISM)
        return km_session_object_put_ulong(object, CKA_MECHANISM_TYPE, number);

    KM_TRY(km_session_object_put_ulong(object, CKA_PROFILE_ID, number));
    KM_TRY(add_bool(object, CKA_TOKEN, true));
    KM_TRY(add_bool(object, CKA_PRIVATE, false));
    KM_TRY(km_session_object_put(object, CKA_LABEL, "", 0));
    KM_TRY(km_session_object_put(object, CKA_UNIQUE_ID, unique, (size_t)len));
    KM_TRY(add_bool(object, CKA_MODIFIABLE, false));
    KM_TRY(add_bool(object, CKA_COPYABLE, false));
    return add_bool(object, CKA_DESTROYABLE, false);
}

/* Builds an object, and appends it to the session's search if it matches. */
static CK_RV find_one(struct km_session *session, CK_OBJECT_CLASS class, CK_ULONG number)
{
    KM_CLEANUP(km_message_freep) Kmw__Object *object = malloc(sizeof(*object));
    KM_CLEANUP(km_cached_object_unrefp) struct km_cached_object *cached = NULL;
    uint8_t id[KM_ID_LEN];
    CK_OBJECT_HANDLE handle;

    KM_REQUIRE(object, CKR_HOST_MEMORY);
    kmw__object__init(object);
    object->version = 1;
    km_attr_put_u64(id, class);
    km_attr_put_u64(id + 8, number);
    KM_TRY(km_param_bytes(&object->id, id, sizeof(id)));
    KM_TRY(add_attributes(object, class, number));
    if (!km_session_object_matches(object, session->find.template))
        return CKR_OK;

    cached = km_cached_object_new(KM_TAKE(object), 0 /* token_version */);
    KM_REQUIRE(cached, CKR_HOST_MEMORY);
    KM_TRY(km_object_entry_put(session, KM_SESSION_FIXED, cached, &handle));
    return km_find_add(&session->find, handle);
}

CK_RV km_fixed_objects_find(struct km_session *session)
{
    struct km_find *find = &session->find;
    CK_OBJECT_CLASS class = km_attr_ulong(find->template->attrs, find->template->n_attrs, CKA_CLASS,
                                          CK_UNAVAILABLE_INFORMATION);
    CK_MECHANISM_INFO info;
    size_t n;

    /* No server has such objects, and an empty search would wait for the leader. */
    if (class == CKO_PROFILE || class == CKO_MECHANISM)
        find->has_more_remote = false;

    /* Programs for version 2.40 that list or delete all objects fail on an unknown class. */
    if (class == CKO_PROFILE ||
        km_attr_find(find->template->attrs, find->template->n_attrs, CKA_PROFILE_ID))
        for (size_t i = 0; i < KM_COUNT(profiles); i++)
            KM_TRY(find_one(session, CKO_PROFILE, profiles[i]));
    if (class != CKO_MECHANISM)
        return CKR_OK;

    const struct km_mech *mechs = km_mechs(&n);
    km_supported_mechanisms_fetch(session->token, true /* force_refresh */);

    for (size_t i = 0; i < n; i++)
        if (km_supported_mechanism_info(session->token, &mechs[i], &info) == CKR_OK)
            KM_TRY(find_one(session, CKO_MECHANISM, mechs[i].type));
    return CKR_OK;
}
