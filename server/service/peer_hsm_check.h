/* SPDX-License-Identifier: Apache-2.0
 *
 * The HSMs of the other servers: whether they work, which key sets they have, and whether they can
 * use a new key. A key that only one HSM could ever use would die with it, so a new one is shown to
 * others before it exists (docs/hsm.md).
 */
#ifndef KM_SERVICE_PEER_HSM_CHECK_H
#define KM_SERVICE_PEER_HSM_CHECK_H

#include "common/wire/wire.pb-c.h"
#include "server/object/keyset_list.h"
#include "server/raft/replica.h"

struct km_peer_checker;

struct km_server_credentials {
    const char *cluster, *certificate, *key, *ca; /* this server's, borrowed */
    uint64_t self;
};

/* A courier to one server, as this one; NULL when its certificate cannot be read or memory is
 * short. Freed by km_client_free. */
struct km_client *km_witness_courier(const struct km_server_credentials *conf, const char *name,
                                     const char *address);

/* The same with a timeout of the caller's choice for each request. */
struct km_client *km_server_client_new(const struct km_server_credentials *conf, const char *name,
                                       const char *address, unsigned timeout_ms);

/* Errors: KM_ERR_NOMEM. */
enum km_err km_peer_checker_new(const struct km_server_credentials *conf,
                                struct km_replica *replica,
                                struct km_peer_checker **ret) KM_CHECKED;
void km_peer_checker_free(struct km_peer_checker *witnesses);

struct km_peer_hsm_load {
    unsigned n_generating; /* HSMs that generate a slow key, or have waited to do so for longer than
                              the caller */
    unsigned n_free;       /* the other HSMs that are up */
    unsigned n_busy;       /* HSMs that a generation blocks */
};
/* Asks each reachable member once. `waited_ms`: for how long the caller has been waiting to
 * generate. Blocks. */
struct km_peer_hsm_load km_peer_check_load(struct km_peer_checker *witnesses, int64_t waited_ms);

/* What all the others say. Waits for their answers; any thread that may. */
struct km_key_check {
    unsigned able;    /* HSMs that work, and can use the key if there is one */
    unsigned unable;  /* HSMs that do not, and servers that did not answer; not those that are known
                         to have none */
    unsigned keyless; /* of those, working HSMs that lack the key */
    struct km_error error; /* why the last of them failed */
};
/* `object`: packed kml.Object. Asks one after another until `enough` are able; those that are not
 * are asked again for `wait_ms`, since HSMs may yet clone the key to them, or come back. */
void km_peer_check_key(struct km_peer_checker *witnesses, const ProtobufCBinaryData *object,
                       unsigned enough, unsigned wait_ms, struct km_key_check *ret);

enum km_holding { KM_HOLDING_UNKNOWN, KM_HOLDING_NO, KM_HOLDING_YES };
/* Asks another member once whether its HSM can use the packed kml.Object. Blocks. */
enum km_holding km_peer_check_holding(struct km_peer_checker *witnesses,
                                      const struct km_member *member,
                                      const ProtobufCBinaryData *object);

/* The HSM of another member. */
struct km_peer_hsm {
    char server[65];
    char state[16];             /* as in kmw.HsmStatus, or "unreachable" */
    struct km_keyset_list sets; /* empty unless the HSM answers */
};
struct km_peer_hsms {
    size_t n;
    struct km_peer_hsm list[];
};
/* Asks every other member for its key sets, and leaves out those known to have no HSM. Blocks. The
 * caller frees the result; NULL: out of memory. */
struct km_peer_hsms *km_peer_check_keysets(struct km_peer_checker *witnesses);
/* Returns the first HSM that is not known to have `set`, or NULL. */
const struct km_peer_hsm *km_peer_lacking(const struct km_peer_hsms *peers,
                                          const struct km_keyset_info *set);

#endif
