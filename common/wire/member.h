/* SPDX-License-Identifier: Apache-2.0
 *
 * The description of a member, as server.conf lists it and as a running server sees it.
 */
#pragma once

#include "common/util/identity.h"

#include <stdint.h>

#define KM_LINK_REASON_MAX 224 /* bytes, including the terminating NUL */

/* A cluster member. libraft stores its name, zone and addresses in one string: "name;zone;client
 * host:port;peer host:port", followed by ";" and the first key in hexadecimal if it has one. */
struct km_member {
    uint64_t id;
    char name[65];
    char zone[65];
    char address[256];
    char peer_address[256];

    /* The only TLS key that is admitted until the member key is recorded. As part of the address
     * string, it reaches each server together with the membership itself. */
    bool has_first_key;
    uint8_t first_key[KM_TLS_KEY_LEN];

    int role; /* RAFT_VOTER, RAFT_STANDBY, RAFT_SPARE */
    bool is_leader;
    bool is_up;
    uint64_t heard_us; /* when its last message arrived, in CLOCK_BOOTTIME; 0 if none has */
    uint64_t applied;
    uint32_t round_trip_us;               /* from this server; 0 if it is down or not measured */
    uint32_t feature_level;               /* the highest that it supports; 0 if unknown */
    char down_reason[KM_LINK_REASON_MAX]; /* empty if it is up or the reason is unknown */
    uint8_t tls_key[KM_TLS_KEY_LEN];      /* the fingerprint of its TLS key; zero if unknown */
};
