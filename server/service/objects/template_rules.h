/* SPDX-License-Identifier: Apache-2.0
 *
 * Functions shared by template.c and template_change.c only.
 */
#ifndef KM_SERVICE_OBJECTS_TEMPLATE_RULES_H
#define KM_SERVICE_OBJECTS_TEMPLATE_RULES_H

#include "server/service/objects/template.h"

/* True if the value has the format that its row of attr.def requires. */
bool km_template_is_valid(const struct km_attr_row *row, const ProtobufCBinaryData *value);

/* Checks the rules that involve several attributes, for new or changed metadata. Errors:
 * CKR_TEMPLATE_INCONSISTENT. */
CK_RV km_template_check(const Kml__Metadata *metadata, struct km_error *error);

/* Sets is_session and is_private from the attributes. */
void km_template_read_flags(Kml__Metadata *metadata);

#endif
