/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the application's templates, above all those of new objects. No state; any thread.
 */
#pragma once

#include "common/pkcs11/attr.h"

/* Like km_template_from_ck, but logs a malformed attribute. */
CK_RV km_template_read(const CK_ATTRIBUTE *attrs, CK_ULONG n, Kmw__Template **ret);

/* km_template_read for a new object. It removes attributes that ask for nothing, and calls
 * km_template_translate_curve. */
CK_RV km_new_template_read(const CK_ATTRIBUTE *attrs, CK_ULONG n, Kmw__Template **ret);

/* Removes and frees the matching attributes of a template from km_template_read. */
void km_template_remove_if(Kmw__Template *template, bool (*matches)(const Kmw__Attr *attr));

/* Logs why the module itself refuses a template, if `error` has a reason. */
void km_template_log(const struct km_error *error);
