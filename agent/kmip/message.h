/* SPDX-License-Identifier: Apache-2.0
 *
 * Answers the request messages of KMIP 1.0 to 1.4 (docs/reference/kmip.md). Any thread.
 */
#pragma once

#include "agent/kmip/ttlv.h"
#include "common/util/identity.h"

#define KMIP_REQUEST_MAX (64 * 1024)   /* bytes */
#define KMIP_RESPONSE_MAX (512 * 1024) /* bytes; enough to locate 10,000 keys at once */

/* Result Reason (KMIP 1.4 9.1.3.2.29). */
enum kmip_result {
    KMIP_OK,
    KMIP_ITEM_NOT_FOUND,
    KMIP_RESPONSE_TOO_LARGE,
    KMIP_AUTHENTICATION_FAILED,
    KMIP_INVALID_MESSAGE,
    KMIP_OPERATION_NOT_SUPPORTED,
    KMIP_MISSING_DATA,
    KMIP_INVALID_FIELD,
    KMIP_FEATURE_NOT_SUPPORTED,
    KMIP_CRYPTOGRAPHIC_FAILURE = 0x0A,
    KMIP_ILLEGAL_OPERATION,
    KMIP_PERMISSION_DENIED,
    KMIP_INDEX_OUT_OF_BOUNDS = 0x0E,
    KMIP_KEY_FORMAT_NOT_SUPPORTED = 0x10,
    KMIP_KEY_COMPRESSION_NOT_SUPPORTED,
    KMIP_SENSITIVE = 0x16, /* this and the next are new in 1.4 */
    KMIP_NOT_EXTRACTABLE,
    KMIP_GENERAL_FAILURE = 0x100,
};

/* The sender of a message. Everything is borrowed. */
struct kmip_caller {
    struct login *login;
    const char *name_space; /* a valid name; the caller's keys have the labels NAMESPACE/NAME */

    /* Unless this is KMIP_OK, each operation fails with it and with `refusal_error`. */
    enum kmip_result refusal;
    struct km_error refusal_error;

    /* Called for each operation. `operation` is a static name such as "Locate", or "Other".
     * `reason` is printable, and empty after a success. */
    void (*on_result)(void *arg, const char *operation, enum kmip_result result,
                      const char *reason);
    void *arg;
};

/* Asks the cluster whether the client of login_act_for is admitted, and writes its namespace.
 * Errors: KMIP_AUTHENTICATION_FAILED if it is not; others without a definite answer. */
enum kmip_result kmip_connect(struct login *login, char ret_name_space[KM_NAME_MAX + 1],
                              struct km_error *error);

/* Executes `request`, which is unchecked and has at most KMIP_REQUEST_MAX bytes. Always writes a
 * response to `out`, an empty writer of KMIP_RESPONSE_MAX bytes. Both can contain keys, so the
 * caller wipes them. Blocks while the cluster works. KMIP 1.4 section 7. */
void kmip_answer(const struct kmip_caller *caller, ProtobufCBinaryData request,
                 struct ttlv_writer *out);
