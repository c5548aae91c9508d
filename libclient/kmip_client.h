/* SPDX-License-Identifier: Apache-2.0
 *
 * Describes a KMIP client to the servers, which decide whether it is admitted. Any thread.
 */
#pragma once

#include "common/util/identity.h"
#include "common/wire/message.h"

/* It must not be copied, because `message` points into it. */
struct kmip_client {
    Kmw__KmipClient message;
    char name[KM_NAME_MAX + 1]; /* the subject's CN */
    uint8_t key[KM_TLS_KEY_LEN];
    char serial[KM_SERIAL_MAX];
};

/* Fills `ret`, except for the message's address. Returns false unless the CN is a valid name. */
bool kmip_client_of(const X509 *cert, struct kmip_client *ret);
