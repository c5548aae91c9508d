/* SPDX-License-Identifier: Apache-2.0
 *
 * What simulated clients (client.c) and the service that they ask (service.c) share. Nobody else
 * includes it.
 */
#ifndef KM_SIM_CLIENT_H
#define KM_SIM_CLIENT_H

#include "tests/sim/sim.h"

#define TOKEN 1u

enum key_state { UNUSED, BEING_CREATED, LIVE, BEING_DESTROYED, DESTROYED };
struct key {
    enum key_state state;
    bool is_busy;                      /* a client changes it */
    uint64_t version;                  /* newest that was acknowledged */
    uint64_t created_us, destroyed_us; /* when that was acknowledged */
    uint64_t created_index, destroyed_index;
};
extern struct key keys[KEYS_MAX];

enum op_kind {
    OP_REGISTER,
    OP_TOKEN,
    OP_SET,
    OP_CREATE,
    OP_REPLACE,
    OP_DESTROY,
    OP_GUESS,
    OP_USE,
    OP_READ
};

struct client {
    unsigned id;
    uint64_t session, number, acked;
    enum op_kind kind;
    unsigned key; /* or guesser */
    uint64_t began_us;
    uint64_t version; /* what must be seen at least: as known when the operation began */
    uint32_t guesses;
    enum key_state key_state;
    uint64_t last_server;
    unsigned attempt;            /* of this client, ever: answers of earlier ones are stale */
    bool has_operation, is_sent; /* has an operation; has asked a server and hears nothing yet */
};

/* One attempt of one operation at one server. */
struct attempt {
    struct client *client;
    struct incarnation *incarnation;
    unsigned attempt;
    struct client op; /* as it was sent */
    enum km_err err;
    uint64_t rv, session, index, version, failed;
    bool was_retried, is_found;
};

void id_bytes(uint64_t n, uint8_t id[KM_ID_LEN]);
uint64_t key_id(unsigned key);
void identity_of(const struct client *op, char ret[64]);
void hash_of(const struct client *op, uint8_t hash[32]);
/* malloc'ed, for km_replica_propose. */
Kml__Command *command_of(const struct client *op);
bool does_revoke(enum op_kind kind);
/* For messages; static storage. */
const char *name_of(const struct client *client);

/* A struct attempt arrives at its server, which ends with `answer`. */
void service_handle(void *arg);
/* Takes the attempt. */
void send_reply(struct attempt *a, enum km_err err);

#endif
