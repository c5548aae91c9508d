/* SPDX-License-Identifier: Apache-2.0
 *
 * The service v2.KeyManagementService, with which Kubernetes' API server protects the seeds of its
 * data keys (KEP-3299).
 */
#pragma once

#include "agent/kms/grpc.h"
#include "libclient/login.h"

struct kms {
    struct login *login;
    const char *key; /* the label of the AES key that encrypts */
};

/* Returns the service, which borrows `kms`. */
struct grpc_service kms_service(struct kms *kms);
