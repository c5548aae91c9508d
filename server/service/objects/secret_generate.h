/* SPDX-License-Identifier: Apache-2.0
 *
 * Generates the values of secrets.
 */
#ifndef KM_SERVICE_OBJECTS_SECRET_GENERATE_H
#define KM_SERVICE_OBJECTS_SECRET_GENERATE_H

#include "server/service/call/call.h"

/* Generates text in `format`, whose length has been checked, with the back end's random generator.
 * The call owns `*ret` and wipes it. Errors: as km_call_backend; out of memory. */
enum km_flow km_named_secret_generate(struct km_call *call, const Kmw__SecretFormat *format,
                                      ProtobufCBinaryData *ret);

#endif
