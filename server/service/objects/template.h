/* SPDX-License-Identifier: Apache-2.0
 *
 * Checks an application's template against attr.def and turns it into an object's metadata
 * (PKCS#11 v3.2, section 4). These functions and that table hold all rules on which attributes
 * may be set, and when.
 *
 * The caller frees the resulting metadata with kml__metadata__free_unpacked(metadata, NULL). A
 * function that fails fills `error`, including error->rv. No state; any thread.
 */
#pragma once

#include "common/pkcs11/attr.h"
#include "common/pkcs11/mech.h"
#include "common/util/error.h"
#include "common/wire/wire.pb-c.h"
#include "server/store/log.pb-c.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* How a new object comes into being. */
enum km_template_phase {
    KM_PHASE_CREATE,
    KM_PHASE_GENERATE,
    KM_PHASE_UNWRAP,
    KM_PHASE_DERIVE,
    KM_PHASE_ADOPT
};

/* Builds the metadata of a new object: the template's attributes, defaults, a random id and
 * CKA_UNIQUE_ID, and version 1.
 *
 * Secret attributes go to `*ret_secrets`, for the back end to import; free them with
 * km_secret_attrs_free. An object without any (NULL and 0) needs no seal. `mech` and `class`
 * apply to KM_PHASE_GENERATE and KM_PHASE_DERIVE; the other phases take the class from the
 * template. The back end adds the attributes that follow from the key, except for an imported
 * public key, whose attributes are added here. The caller sets token, token_instance, owner,
 * created_ms and backend, and for a session object also login_epoch and ancestors.
 *
 * Errors: CKR_TEMPLATE_INCOMPLETE, CKR_TEMPLATE_INCONSISTENT, CKR_ATTRIBUTE_TYPE_INVALID,
 * CKR_ATTRIBUTE_VALUE_INVALID, CKR_ATTRIBUTE_READ_ONLY, CKR_CURVE_NOT_SUPPORTED,
 * CKR_KEY_SIZE_RANGE, CKR_MECHANISM_INVALID, CKR_ARGUMENTS_BAD, CKR_HOST_MEMORY. */
CK_RV km_template_new(const Kmw__Template *template, enum km_template_phase phase,
                      const struct km_mech *mech, CK_OBJECT_CLASS class, bool is_so,
                      Kml__Metadata **ret_metadata, Kml__Attr ***ret_secrets, size_t *ret_n_secrets,
                      struct km_error *error);

/* Moves the value of a private data object out of `metadata`, for the back end to seal. Returns
 * NULL and 0 if there is none. The old seal then stays valid, unless the value was set to empty,
 * which stays in the metadata. Errors: CKR_HOST_MEMORY. */
CK_RV km_template_take_secrets(Kml__Metadata *metadata, Kml__Attr ***ret, size_t *ret_n);

/* Builds the metadata of a copy: a new id, version 1, and the changes in `template`, which may
 * be empty (PKCS#11 v3.2 5.7.2). The caller has the back end reseal the key, and adds the
 * ancestors. Errors: as km_template_new. */
CK_RV km_template_copy(const Kml__Metadata *old, const Kmw__Template *template, bool is_so,
                       Kml__Metadata **ret_metadata, struct km_error *error);

/* Builds the metadata after C_SetAttributeValue: the same id and the next version. The caller
 * has the back end reseal the key. Errors: as km_template_new. */
CK_RV km_template_set(const Kml__Metadata *old, const Kmw__Template *template, bool is_so,
                      Kml__Metadata **ret_metadata, struct km_error *error);
