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
#include "module/core/session_object.h"
#include "module/core/supported_mechanisms.h"

#include <stdio.h>
#include <stdlib.h>

static const CK_PROFILE_ID profiles[] = {CKP_BASELINE_PROVIDER, CKP_EXTENDED_PROVIDER};

bool km_is_fixed_object(const struct km_cached_object *cached)
{
    return cached->class == CKO_PROFILE || cached->class == CKO_MECHANISM;
}

static bool add(Kmw__Object *object, CK_ATTRIBUTE_TYPE type, const void *data, size_t len)
{
    Kmw__Attr *attr = malloc(sizeof(*attr));

    if (!attr)
        return false;

    kmw__attr__init(attr);
    attr->type = type;
    attr->value.data = malloc(len > 0 ? len : 1);
    if (!attr->value.data) {
        free(attr);
        return false;
    }

    memcpy(attr->value.data, data, len);
    attr->value.len = len;
    object->attrs[object->n_attrs++] = attr; /* new_object allocates enough entries */
    return true;
}

static bool add_ulong(Kmw__Object *object, CK_ATTRIBUTE_TYPE type, CK_ULONG value)
{
    uint8_t bytes[8];

    km_attr_put_u64(bytes, value);
    return add(object, type, bytes, sizeof(bytes));
}

static bool add_bool(Kmw__Object *object, CK_ATTRIBUTE_TYPE type, bool value)
{
    return add(object, type, &(uint8_t){value}, 1);
}

/* Profiles are storage objects and have their attributes; mechanism objects are not. */
static bool add_attributes(Kmw__Object *object, CK_OBJECT_CLASS class, CK_ULONG number)
{
    char unique[64];
    int len = snprintf(unique, sizeof(unique), "keymoot-profile-%lu", number);

    if (!add_ulong(object, CKA_CLASS, class))
        return false;
    if (class == CKO_MECHANISM)
        return add_ulong(object, CKA_MECHANISM_TYPE, number);

    return add_ulong(object, CKA_PROFILE_ID, number) && add_bool(object, CKA_TOKEN, true) &&
           add_bool(object, CKA_PRIVATE, false) && add(object, CKA_LABEL, "", 0) &&
           add(object, CKA_UNIQUE_ID, unique, (size_t)len) &&
           add_bool(object, CKA_MODIFIABLE, false) && add_bool(object, CKA_COPYABLE, false) &&
           add_bool(object, CKA_DESTROYABLE, false);
}

static Kmw__Object *new_object(CK_OBJECT_CLASS class, CK_ULONG number)
{
    Kmw__Object *object = malloc(sizeof(*object));

    if (!object)
        return NULL;

    kmw__object__init(object);
    object->version = 1;
    object->attrs = calloc(16, sizeof(Kmw__Attr *));
    object->id.data = calloc(1, KM_ID_LEN);
    object->id.len = KM_ID_LEN;
    if (!object->attrs || !object->id.data || !add_attributes(object, class, number)) {
        kmw__object__free_unpacked(object, NULL);
        return NULL;
    }

    km_attr_put_u64(object->id.data, class);
    km_attr_put_u64(object->id.data + 8, number);
    return object;
}

static CK_RV find_one(struct km_token_entry *token, struct km_find *find, CK_OBJECT_CLASS class,
                      CK_ULONG number)
{
    Kmw__Object *object = new_object(class, number);
    CK_OBJECT_HANDLE handle;
    struct km_cached_object *cached;

    KM_REQUIRE(object, CKR_HOST_MEMORY);
    if (!km_session_object_matches(object, find->template)) {
        kmw__object__free_unpacked(object, NULL);
        return CKR_OK;
    }

    cached = km_cached_object_new(object, 0);
    KM_REQUIRE(cached, CKR_HOST_MEMORY);
    km_module_lock();
    handle = km_object_entry_put(token, KM_SESSION_FIXED, cached);
    km_module_unlock();
    km_cached_object_unref(cached);
    KM_REQUIRE(handle != CK_INVALID_HANDLE, CKR_HOST_MEMORY);
    return km_find_add(find, handle);
}

CK_RV km_fixed_objects_find(struct km_token_entry *token, struct km_find *find)
{
    CK_OBJECT_CLASS class = km_attr_ulong(find->template->attrs, find->template->n_attrs, CKA_CLASS,
                                          CK_UNAVAILABLE_INFORMATION);
    CK_MECHANISM_INFO info;
    const struct km_mech *mechs;
    size_t n;

    /* No server has such objects, and an empty search would wait for the leader. */
    if (class == CKO_PROFILE || class == CKO_MECHANISM)
        find->has_more_remote = false;

    /* Programs for version 2.40 that list or delete all objects fail on an unknown class. */
    if (class == CKO_PROFILE ||
        km_attr_find(find->template->attrs, find->template->n_attrs, CKA_PROFILE_ID))
        for (size_t i = 0; i < KM_COUNT(profiles); i++)
            KM_TRY(find_one(token, find, CKO_PROFILE, profiles[i]));
    if (class != CKO_MECHANISM)
        return CKR_OK;

    mechs = km_mechs(&n);
    km_supported_mechanisms_fetch(token, true);

    for (size_t i = 0; i < n; i++)
        if (km_supported_mechanism_info(token, &mechs[i], &info) == CKR_OK)
            KM_TRY(find_one(token, find, CKO_MECHANISM, mechs[i].type));
    return CKR_OK;
}
