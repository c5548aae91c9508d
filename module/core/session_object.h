/* SPDX-License-Identifier: Apache-2.0
 *
 * Session objects that contain no secret: public keys, certificates and data. They exist only in
 * the module, which applies the rules of attr.def to them as the servers do for other objects.
 * These functions take no locks and send no requests. `is_so` means that the SO is logged in.
 */
#pragma once

#include "module/core/handle.h"

/* True if `template` describes an object that the module keeps itself. */
bool km_session_object_is_local(const Kmw__Template *template);

/* Creates an object as C_CreateObject does. The caller frees `*ret`, here and below, with the
 * free_unpacked function of its type. Errors: CKR_TEMPLATE_*, CKR_ATTRIBUTE_*, CKR_HOST_MEMORY. */
CK_RV km_session_object_new(const Kmw__Template *template, bool is_so, Kmw__Object **ret,
                            struct km_error *error);

/* Copies `source` to a session object with a new id, as C_CopyObject does. Errors: as above, and
 * CKR_ACTION_PROHIBITED. */
CK_RV km_session_object_copy(const Kmw__Object *source, const Kmw__Template *template, bool is_so,
                             Kmw__Object **ret);

/* Returns a changed copy of `old` with the same id, as C_SetAttributeValue does. Errors: as
 * km_session_object_copy. */
CK_RV km_session_object_set(const Kmw__Object *old, const Kmw__Template *template, bool is_so,
                            Kmw__Object **ret);

/* Returns a template from which C_CreateObject would create `source` with `changes` applied.
 * Errors: as km_session_object_copy. */
CK_RV km_session_object_template(const Kmw__Object *source, const Kmw__Template *changes,
                                 Kmw__Template **ret);

/* True if the object has this attribute with this value. */
bool km_session_object_has(const Kmw__Object *object, const Kmw__Attr *attr);

/* True if the object has every attribute of `template` with the same value. */
bool km_session_object_matches(const Kmw__Object *object, const Kmw__Template *template);

/* Adds an attribute to `object`, or replaces its value. Errors: CKR_HOST_MEMORY. */
CK_RV km_session_object_put(Kmw__Object *object, CK_ATTRIBUTE_TYPE type, const void *data,
                            size_t len);

/* The same for a CK_ULONG. */
CK_RV km_session_object_put_ulong(Kmw__Object *object, CK_ATTRIBUTE_TYPE type, CK_ULONG value);

/* Adds an attribute to a malloc'ed list, or replaces its value. Errors: CKR_HOST_MEMORY. */
CK_RV km_attr_put(Kmw__Attr ***attrs, size_t *n, CK_ATTRIBUTE_TYPE type, const void *data,
                  size_t len);
