/* SPDX-License-Identifier: Apache-2.0
 *
 * A JWT that is valid until 2100, and the section of a policy that makes its holder client/owner.
 */
#ifndef KM_TESTS_UNIT_SAMPLE_JWT_H
#define KM_TESTS_UNIT_SAMPLE_JWT_H

#define SAMPLE_JWT                                                                             \
    "eyJhbGciOiJFUzI1NiIsImtpZCI6ImsifQ.eyJpc3MiOiJodHRwczovL2NpIiwiYXVkIjoia2V5bW9vdCIsInN1Y" \
    "iI6ImpvYiIsImV4cCI6NDEwMjQ0NDgwMH0.C5e73thQpmWKycYDYqQCJ7ykgDu0e84l3diAnhRv2jABBRyvQm24L" \
    "Qwi6eNC8ZfRTW8cZZUfrfjctlOy9ECWzw"

#define SAMPLE_JWT_ISSUERS                                                                         \
    "issuers: {ci: {url: \"https://ci\", audience: keymoot, keys: [{kid: k, kty: EC, crv: P-256, " \
    "x: \"dlpcXMPG0YwOH6xHv4js_h-Q5y0g9yvOIwhLisGNCsA\", "                                         \
    "y: \"ruLkWdkfVVSmDog7pQvpYtx2bCwoFHcN022Qf9X9J3k\"}], "                                       \
    "workloads: [{claims: {sub: job}, client: owner, without_pin: [main]}]}}"

#endif
