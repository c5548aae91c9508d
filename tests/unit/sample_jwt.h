/* SPDX-License-Identifier: Apache-2.0
 *
 * A JWT that is valid until 2100, and the section of a policy that makes its holder client/owner.
 */
#pragma once

#define SAMPLE_JWT                                                                             \
    "eyJhbGciOiJFUzI1NiIsImtpZCI6ImsiLCJ0eXAiOiJKV1QifQ.eyJpc3MiOiJodHRwczovL2NpIiwiYXVkIjoia" \
    "2V5bW9vdCIsInN1YiI6ImpvYiIsImlhdCI6MSwiZXhwIjo0MTAyNDQ0ODAwfQ.bPWR_rm60zZXW7SpGRDo8fE9zQ" \
    "WnC6IK0ZqpzO1WC_y5o4anEycmzoAPEJ4uU-EGTyvgd9LgLowOR6IcR2QWrQ"

#define SAMPLE_JWT_ISSUERS                                                                         \
    "issuers: {ci: {url: \"https://ci\", audience: keymoot, keys: [{kid: k, kty: EC, crv: P-256, " \
    "x: \"6G8gpi3YrjEx9FXO9Dh85fGX3DRILq92EOpd87qSAAw\", "                                         \
    "y: \"gDunuGX2PfqMj3GYkm4s9UQLW9bUfEvSMUMfiAaAAl4\"}], "                                       \
    "max_age: 47500d, workloads: [{claims: {sub: job}, client: owner, without_pin: [main]}]}}"
