/* SPDX-License-Identifier: Apache-2.0
 *
 * Asks the other servers about their HSMs: whether they work, which key sets they have, and
 * whether they can use a new key. A key that only one HSM can use would be lost with it, so
 * other servers check a new key before its record is written (docs/reference/hsm.md).
 */
#pragma once

#include "common/wire/hsm_count.h"
#include "common/object/keyset_list.h"
#include "server/raft/replica.h"

struct km_peer_checker;

#define KM_PEER_REQUEST_MS 1500 /* the usual timeout of a request to another server */

/* This server's identity for requests to other servers. The strings are borrowed. */
struct km_server_credentials {
    const char *cluster;
    const char *certificate; /* path */
    const char *key;         /* path */
    const char *ca;          /* path */
    uint64_t self;           /* this server's id */
};

/* Returns a client for the server `name` at `address`, with `timeout_ms` for each request. NULL:
 * the certificate cannot be read, or out of memory. Free it with km_client_free. */
struct km_client *km_server_client_new(const struct km_server_credentials *conf, const char *name,
                                       const char *address, unsigned timeout_ms);

/* Creates a checker, which connects on first use. `conf` is copied; `replica` is borrowed.
 * Errors: KM_ERR_NOMEM. */
enum km_err km_peer_checker_new(const struct km_server_credentials *conf,
                                struct km_replica *replica,
                                struct km_peer_checker **ret) KM_CHECKED;

/* Closes the connections and frees the checker. NULL is allowed. */
void km_peer_checker_free(struct km_peer_checker *checker);

/* Returns a client for `member`. If `is_pinned`, its requests fail at once while that server
 * refuses connections. NULL and ownership: as km_server_client_new. */
struct km_client *km_peer_client_new(const struct km_peer_checker *checker,
                                     const struct km_member *member, bool is_pinned);

struct km_peer_hsm_load {
    /* HSMs that are generating a slow key, or have waited to do so for longer than the caller. */
    unsigned n_generating;
    unsigned n_free; /* the other HSMs that are up */
    unsigned n_busy; /* HSMs that a generation blocks */
};

/* Asks each reachable member once how busy its HSM is. `waited_ms`: how long the caller has been
 * waiting to generate a key. Blocks. */
struct km_peer_hsm_load km_peer_check_load(struct km_peer_checker *checker, int64_t waited_ms);

/* How many HSMs must be able to use a new key. */
struct km_hsm_rule {
    unsigned min_hsms;
    /* If servers share a partition, the cluster may have fewer HSMs than min_hsms. With this, it
     * then creates no keys; without it, all the HSMs that it has are enough. */
    bool refuses_sharing;
    uint64_t partition; /* this server's, from km_hsm_partition */
};

/* Returns the number of HSMs that `rule` demands, by the other servers' last answers. */
unsigned km_peer_hsms_needed(struct km_peer_checker *checker, const struct km_hsm_rule *rule);

/* The result of checking a key on the other servers. */
struct km_key_check {
    bool is_enough;           /* the rule is met */
    unsigned n_needed;        /* as from km_peer_hsms_needed */
    struct km_hsm_count hsms; /* that can use the key, including this server's */
    unsigned able;            /* other servers whose HSMs work and can use the key */

    /* Servers whose HSMs cannot, and servers that did not answer unless they are known to have no
     * HSM. */
    unsigned unable;
    unsigned keyless;      /* of those, working HSMs that lack the key */
    unsigned refusing;     /* of those, working HSMs that refuse it */
    struct km_error error; /* why the last of them failed */
};

/* Asks the other servers in turn whether their HSMs can use `object`, a packed kml.Object, until
 * `rule` is met. Those that cannot are asked again for up to `wait_ms`, because an HSM may still
 * receive a replica of the key, or recover. If they all refuse the key, they are asked only twice.
 * Blocks. */
void km_peer_check_key(struct km_peer_checker *checker, const ProtobufCBinaryData *object,
                       const struct km_hsm_rule *rule, unsigned wait_ms, struct km_key_check *ret);

enum km_holding { KM_HOLDING_UNKNOWN, KM_HOLDING_NO, KM_HOLDING_YES };

/* Asks another member once whether its HSM can use the packed kml.Object. Blocks. */
enum km_holding km_peer_check_holding(struct km_peer_checker *checker,
                                      const struct km_member *member,
                                      const ProtobufCBinaryData *object);

/* The HSM of another member. */
struct km_peer_hsm {
    char server[65];
    char state[16];             /* as in kmw.HsmStatus, or "unreachable" */
    uint64_t partition;         /* from km_hsm_partition */
    struct km_keyset_list sets; /* empty unless the HSM answers */
};

struct km_peer_hsms {
    size_t n;
    struct km_peer_hsm list[];
};

/* Asks every other member for its key sets, and leaves out those known to have no HSM. Blocks. The
 * caller frees the result; NULL: out of memory. */
struct km_peer_hsms *km_peer_check_keysets(struct km_peer_checker *checker);

/* Returns the first HSM that is not known to have `set`, or NULL. */
const struct km_peer_hsm *km_peer_lacking(const struct km_peer_hsms *peers,
                                          const struct km_keyset_info *set);
