/* SPDX-License-Identifier: Apache-2.0
 *
 * Templates: what a program asks an object to be, checked against attr.def and turned into the
 * object's metadata (PKCS#11 v3.2, section 4). All rules about who may set which attribute when are
 * here and in the table.
 *
 * Heads made here are malloc'ed throughout; the caller frees them with
 * kml__metadata__free_unpacked(metadata, NULL).
 * `error` is set to a static line for the client's log when the answer is not CKR_OK. No
 * state; any thread.
 */
#ifndef KM_SERVICE_TEMPLATE_H
#define KM_SERVICE_TEMPLATE_H

#include "common/pkcs11/attr.h"
#include "common/pkcs11/mech.h"
#include "common/util/error.h"
#include "common/wire/wire.pb-c.h"
#include "server/store/log.pb-c.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

enum km_template_phase {
    KM_PHASE_CREATE,
    KM_PHASE_GENERATE,
    KM_PHASE_UNWRAP,
    KM_PHASE_DERIVE,
    KM_PHASE_ADOPT
};

/* Makes the metadata of a new object: attributes of the template, defaults, CKA_UNIQUE_ID and a
 * random id, version 1. Secret attributes go to
 * `*ret_secrets` (for backend import; free with km_template_secrets_free; NULL and 0 when there are
 * none: such an object needs no seal). `mech` and `class` are for KM_PHASE_GENERATE and
 * KM_PHASE_DERIVE (what is derived if `t` does not say otherwise); others take the class from `t`.
 * Attributes that follow from the key are added by the back end; those of a public key that is
 * created are added here. The caller fills token, token_instance, owner, created_ms, backend, and
 * for sessions login_epoch, expires_ms, ancestors. Errors: CKR_TEMPLATE_INCOMPLETE,
 * CKR_TEMPLATE_INCONSISTENT, CKR_ATTRIBUTE_TYPE_INVALID, CKR_ATTRIBUTE_VALUE_INVALID,
 * CKR_ATTRIBUTE_READ_ONLY, CKR_CURVE_NOT_SUPPORTED, CKR_KEY_SIZE_RANGE, CKR_HOST_MEMORY. */
CK_RV km_template_new(const Kmw__Template *t, enum km_template_phase phase,
                      const struct km_mech *mech, CK_OBJECT_CLASS class, bool is_so,
                      Kml__Metadata **ret_metadata, Kml__Attr ***ret_secrets, size_t *ret_n_secrets,
                      struct km_error *error);
/* Wipes and frees; NULL is fine. */
void km_template_secrets_free(Kml__Attr **secrets, size_t n);

/* Moves the value of private data that a change or a copy put into the metadata out of it, for
 * backend import under that metadata; NULL and 0 when there is none: the old seal stays good,
 * unless the value was set empty (then it stands in the metadata). CKR_HOST_MEMORY. */
CK_RV km_template_take_secrets(Kml__Metadata *metadata, Kml__Attr ***ret, size_t *ret_n);

/* The metadata of a copy: fresh id, version 1, changed as `t` says (PKCS#11 v3.2 5.7.2); an empty
 * template is fine. The seal is made by backend reseal. Ancestors: the caller. */
CK_RV km_template_copy(const Kml__Metadata *old, const Kmw__Template *t, bool is_so,
                       Kml__Metadata **ret_metadata, struct km_error *error);
/* The metadata after C_SetAttributeValue: same id, version + 1. An object with a seal must be
 * resealed. */
CK_RV km_template_set(const Kml__Metadata *old, const Kmw__Template *t, bool is_so,
                      Kml__Metadata **ret_metadata, struct km_error *error);

#endif
