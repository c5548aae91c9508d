/* SPDX-License-Identifier: Apache-2.0
 *
 * The string in which libraft stores a member (common/wire/member.h).
 */
#pragma once

#include "server/raft/link.h"

#define KM_REPLICA_MEMBERS_MAX 32
#define KM_MEMBER_PACKED_MAX 768

/* Writes the address string of `member` to `ret`, which holds KM_MEMBER_PACKED_MAX bytes.
 * Errors: KM_ERR_ARG (invalid name, zone or address). */
enum km_err km_member_pack(const struct km_member *member, char *ret) KM_CHECKED;

/* Parses an address string. The other fields of `*ret` are zeroed. Errors: KM_ERR_ARG. */
enum km_err km_member_unpack(const char *packed, struct km_member *ret) KM_CHECKED;
