/* SPDX-License-Identifier: Apache-2.0
 *
 * Whether a version of a key or secret may be used, and why not. Whatever limits a version is a
 * *restriction*, and a use is allowed if each of its restrictions leaves that use. Requests and
 * listings both ask here, so they cannot disagree. See docs/internals/key-state.md. No state; any
 * thread.
 */
#pragma once

#include "common/wire/wire.pb-c.h"
#include "common/object/object.pb-c.h"

#include <stdbool.h>

enum km_use {
    KM_USE_PROTECT = 1 << 0, /* sign, encrypt, wrap with it, or derive */
    KM_USE_PROCESS = 1 << 1, /* decrypt, or unwrap with it */
    KM_USE_VERIFY = 1 << 2,
    KM_USE_READ = 1 << 3,       /* read its value */
    KM_USE_BE_WRAPPED = 1 << 4, /* export it under another key */
    KM_USE_COPY = 1 << 5,
};

/* The members of a set of restrictions. An active version has none. The first that a version has
 * gives the state in which it is listed. */
enum km_restriction {
    KM_COMPROMISED = 1 << 0,
    KM_COMPROMISED_MAY_PROCESS = 1 << 1,
    KM_DEACTIVATED = 1 << 2,
    KM_DEACTIVATED_MAY_PROCESS = 1 << 3,
    KM_REVOKED_BY_CLIENT = 1 << 4, /* by KMIP's Revoke or Deactivation Date */
    KM_SUSPENDED = 1 << 5,
    KM_SUSPENDED_MAY_PROCESS = 1 << 6,
    KM_SOURCE_DISABLED = 1 << 7, /* a session key, because of a token key */
    KM_DELETED = 1 << 8,         /* a version of a secret, by Vault's delete */
    KM_AWAITS_ERASURE = 1 << 9,
    KM_AWAITS_BACKUP = 1 << 10,
    KM_AWAITS_ACTIVATION = 1 << 11, /* KMIP's */
    KM_BEFORE_START_DATE = 1 << 12,
    KM_AFTER_END_DATE = 1 << 13,
};

#define KM_REVOKED                                                                               \
    (KM_COMPROMISED | KM_COMPROMISED_MAY_PROCESS | KM_DEACTIVATED | KM_DEACTIVATED_MAY_PROCESS | \
     KM_REVOKED_BY_CLIENT)

/* Somebody has ended the use of the version for new data. A suspension only interrupts it. */
#define KM_OUT_OF_USE (KM_REVOKED | KM_DELETED | KM_AWAITS_ERASURE)

/* These limit only the object that has the attributes, and its application can change them. */
#define KM_OUTSIDE_DATES (KM_BEFORE_START_DATE | KM_AFTER_END_DATE)

/* Returns the restriction of a state entry, or 0. */
unsigned km_restrictions_of_status(Kml__KeyStatus status);

/* Returns `restrictions` and those that the dates in `metadata` impose at `now_ms` (UTC). */
unsigned km_restrictions_at(unsigned restrictions, const Kml__Metadata *metadata, uint64_t now_ms);

/* Why a version may not be used. The texts are static. */
struct km_use_refusal {
    enum km_restriction restriction; /* 0: the use is allowed */
    const char *rule;                /* for the audit log */
    const char *reason;              /* cause and remedy */
};

/* Decides whether a version with these restrictions may be used for `use`. */
struct km_use_refusal km_use_refusal(unsigned restrictions, enum km_use use);

/* True if km_use_refusal allows the use. */
bool km_use_is_allowed(unsigned restrictions, enum km_use use);

/* Returns the state in which a version with these restrictions is listed. */
Kmw__KeyState km_listed_state(unsigned restrictions);
