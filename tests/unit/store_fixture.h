/* SPDX-License-Identifier: Apache-2.0
 *
 * A store and the commands that tests give it. Every helper packs a real command and applies it at
 * the next index.
 */
#ifndef KM_TESTS_STORE_FIXTURE_H
#define KM_TESTS_STORE_FIXTURE_H

#include "tests/unit/unit.h"
#include "common/pkcs11/cryptoki.h"
#include "server/store/store.h"

#define ALICE "spiffe://test/client/alice"
#define BOB "spiffe://test/client/bob"

struct fixture {
    struct km_store *store;
    uint64_t index, time_ms;
    Kml__Quota *quota; /* put into every command; may be NULL */
    const char *label; /* for token_init; NULL: one made from the id */
};

/* Who asks: all zero for no_client. `hash` is what the SHA-256 is filled with. */
struct requester {
    uint64_t session, number, acked;
    uint8_t hash;
    const char *identity;
};

void fixture_init(struct fixture *f);
void fixture_fini(struct fixture *f);
/* One for each test, in *state. cmocka's setup and teardown. */
int fixture_setup(void **state);
int fixture_teardown(void **state);

/* A 16-byte id or 32-byte hash made of `n`; static storage of the thread, eight at a time. */
uint8_t *id_of(uint64_t n);
ProtobufCBinaryData id_data(uint64_t n);
ProtobufCBinaryData hash_data(uint8_t fill);

/* Applies `command` (version and time are filled in) and returns the result, which must be there.
 */
Kml__Result *apply(struct fixture *f, Kml__Command *command, struct requester requester);
/* The same, expecting an error. */
enum km_err apply_error(struct fixture *f, Kml__Command *command);
/* Frees the result and returns its CK_RV. */
uint64_t rv_of(Kml__Result *result);

/* Applies a FeatureLevel command, which must succeed. */
void raise_feature_level(struct fixture *f, uint32_t level);
/* Restores the store from its own snapshot, which must succeed. */
void reload_from_snapshot(struct fixture *f);

uint64_t client_register(struct fixture *f, const char *identity);
Kml__Result *token_init(struct fixture *f, uint64_t id, uint64_t slot, uint64_t expect_instance,
                        struct requester requester);
Kml__Result *pin_change(struct fixture *f, uint64_t token, uint64_t user_type, uint64_t instance,
                        uint64_t generation);
Kml__Result *pin_attempt(struct fixture *f, uint64_t token, const char *identity, uint64_t attempt,
                         bool is_good, uint64_t generation);
Kml__Result *tick(struct fixture *f);

/* An object to be created. Attributes in wire form. */
struct test_object {
    uint64_t id, token, instance, version;
    uint64_t class, key_type;
    bool is_private;
    const char *cka_id, *label; /* NULL: without */
    const char *seal;           /* NULL: none */
    const char *secret_id;      /* 16 bytes; NULL: none */
    const char *owner;          /* NULL: ALICE */
};
/* Packs the head; freed with free. */
ProtobufCBinaryData metadata_of(const struct test_object *test_object);
Kml__Result *object_create(struct fixture *f, const struct test_object *test_objects, size_t n,
                           struct requester requester);
Kml__Result *object_replace(struct fixture *f, const struct test_object *test_object,
                            uint64_t expect_version);
/* Replaces the version before that of `test_object` on behalf of a client. */
Kml__Result *object_replace_as(struct fixture *f, const struct test_object *test_object,
                               struct requester requester);
Kml__Result *object_destroy(struct fixture *f, uint64_t token, uint64_t id);

/* The digest of the store; static storage. */
const uint8_t *digest_of(const struct fixture *f);

#endif
