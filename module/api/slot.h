/* SPDX-License-Identifier: Apache-2.0
 *
 * What slot.c provides for the function lists in general.c. Any thread.
 */
#ifndef KM_MODULE_API_SLOT_H
#define KM_MODULE_API_SLOT_H

#include "common/pkcs11/cryptoki.h"

/* C_GetMechanismList of the 2.40 interface. It omits the mechanisms that are newer than version
 * 3.0, because PyKCS11 fails on values that it does not know. They can still be used. */
CK_RV km_get_mechanism_list_2_40(CK_SLOT_ID slot, CK_MECHANISM_TYPE *list, CK_ULONG *count);

#endif
