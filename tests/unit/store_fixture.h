/* SPDX-License-Identifier: Apache-2.0
 *
 * The fixture for the store tests. Each helper packs a real command and applies it at the next
 * index. Tokens, objects and attempts are identified by small numbers; see id_of.
 */
#pragma once

#include "tests/unit/unit.h"
#include "common/pkcs11/cryptoki.h"
#include "server/store/store.h"

#define ALICE "spiffe://test/client/alice"
#define BOB "spiffe://test/client/bob"

struct fixture {
    struct km_store *store;
    uint64_t index;
    uint64_t time_ms;
    Kml__Quota *quota; /* put into every command; may be NULL */
    const char *label; /* for token_init; NULL: derived from the id */
};

/* The kml.Origin of a command; all zeros for none. `hash` is the byte that fills the request
 * hash. */
struct requester {
    uint64_t session;
    uint64_t number;
    uint64_t acked;
    uint8_t hash;
    const char *identity;
};

/* Create an empty store in `f`, and free it. */
void fixture_init(struct fixture *f);
void fixture_fini(struct fixture *f);

/* cmocka setup and teardown functions that put a new fixture in *state. */
int fixture_setup(void **state);
int fixture_teardown(void **state);

/* Runs `n` tests at each feature level, which fixture_setup gives their stores. Returns the number
 * of failures. */
int run_at_each_level(const struct CMUnitTest *tests, size_t n);

/* Return a 16-byte id derived from `n`, or a 32-byte hash filled with `fill`. The result is in a
 * static buffer that is reused after eight calls. */
uint8_t *id_of(uint64_t n);
ProtobufCBinaryData id_data(uint64_t n);
ProtobufCBinaryData hash_data(uint8_t fill);

/* Fills in the version and time, applies `command`, and returns the result, which the caller
 * frees. */
Kml__Result *apply(struct fixture *f, Kml__Command *command, struct requester requester);

/* Like apply, but expects km_store_apply to fail, and returns its error. */
enum km_err apply_error(struct fixture *f, Kml__Command *command);

/* Frees the result and returns its CK_RV. */
uint64_t rv_of(Kml__Result *result);

/* Restores the store from its own snapshot, which must succeed. */
void reload_from_snapshot(struct fixture *f);

/* Registers a client and returns its session number. */
uint64_t client_register(struct fixture *f, const char *identity);

/* Each of these applies the command of the same name and returns its result. */
Kml__Result *token_init(struct fixture *f, uint64_t id, uint64_t slot, uint64_t expect_instance,
                        struct requester requester);
Kml__Result *pin_change(struct fixture *f, uint64_t token, uint64_t user_type, uint64_t instance,
                        uint64_t generation);
Kml__Result *pin_attempt(struct fixture *f, uint64_t token, const char *identity, uint64_t attempt,
                         bool is_good, uint64_t generation);
Kml__Result *tick(struct fixture *f);

/* The description of an object to create or replace. */
struct test_object {
    uint64_t id;
    uint64_t token;
    uint64_t instance;
    uint64_t version;
    uint64_t class;
    uint64_t key_type;
    bool is_private;
    const char *cka_id;    /* NULL: absent */
    const char *label;     /* NULL: absent */
    const char *seal;      /* NULL: none */
    const char *secret_id; /* 16 bytes; NULL: none */
    const char *owner;     /* NULL: ALICE */
};

/* Returns the packed metadata. The caller frees its data. */
ProtobufCBinaryData metadata_of(const struct test_object *test_object);

/* Each of these applies the command of the same name and returns its result. */
Kml__Result *object_create(struct fixture *f, const struct test_object *test_objects, size_t n,
                           struct requester requester);
Kml__Result *object_replace(struct fixture *f, const struct test_object *test_object,
                            uint64_t expect_version);

/* Replaces the previous version of `test_object` on behalf of a client. */
Kml__Result *object_replace_as(struct fixture *f, const struct test_object *test_object,
                               struct requester requester);
Kml__Result *object_destroy(struct fixture *f, uint64_t token, uint64_t id);

/* Returns the state name of the object `id`, which need not exist. */
struct km_state_name state_name_of(struct fixture *f, uint64_t id);

/* Returns the store's digest in a static buffer that is reused after four calls. */
const uint8_t *digest_of(const struct fixture *f);
