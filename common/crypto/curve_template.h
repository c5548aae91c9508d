/* SPDX-License-Identifier: Apache-2.0
 *
 * Translates descriptions of curves that SoftHSMv2 accepts and the servers do not. Any thread.
 */
#pragma once

#include "common/wire/wire.pb-c.h"

/* Changes values in place: explicit parameters of a supported curve become its OID, and an X25519
 * or X448 key of type CKK_EC_EDWARDS becomes CKK_EC_MONTGOMERY. All values must have passed
 * km_attr_is_valid. */
void km_template_translate_curve(Kmw__Template *template);
