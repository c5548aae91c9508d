/* SPDX-License-Identifier: Apache-2.0
 *
 * A complete server without a network, inside the test's process: disk, replica (a single
 * voter), store, built-in back end, audit log, service and background jobs. Requests go through
 * service_call.
 */
#pragma once

#include "tests/unit/unit.h"

#include <stdatomic.h>

#include "common/client/client.h"
#include "common/pkcs11/attr.h"
#include "server/audit/audit.h"
#include "server/service/service.h"

#include <string.h>

#define SO_PIN "so-pin-1"
#define USER_PIN "user-pin-1"

/* The server; there is one per test program. */
extern struct km_service *fixture_service;
extern struct km_store *fixture_store;
extern char fixture_dir[64];
extern atomic_int fixture_n_evicted;         /* FORGET requests to the back end */
extern atomic_bool fixture_is_out_of_memory; /* makes the back end's imports fail */
extern atomic_bool fixture_fails_macs;       /* makes its MACs fail */
extern atomic_int fixture_n_key_requests;    /* all of its requests but MAC, STATUS and FORGET */

/* A peer link that discards all messages. */
extern struct km_link fixture_link;

/* Starts the server; a cmocka group setup. */
int fixture_setup(void **state);

/* Replaces the starter policy. client/app may then create any token but "reserved", client/holder
 * only that one, and client/friend may work in "shared", "attempts" and "tickets". */
void fixture_apply_test_policy(void);

/* Stops the server and removes its files; a cmocka group teardown. */
int fixture_teardown(void **state);

/* The server's replica, borrowed until fixture_teardown. */
struct km_replica *fixture_replica(void);

/* As service_call. The server loses its lease whenever the process stalls; this then waits for
 * the lease and repeats the request, as a client does. */
void fixture_call(const struct km_identity *identity, const uint8_t *data, size_t len,
                  uint8_t **ret, size_t *ret_len);

/* A client identity, and the state that the PKCS#11 module would keep for it. */
struct caller {
    struct km_identity identity;
    uint64_t session;
    uint64_t number; /* of the last change */
    uint8_t token[16];
    uint8_t ticket[512];
    size_t ticket_len;
    uint64_t user_pin; /* expected generation of the user PIN; 0: any */
};

/* Initializes a caller such as "client/app". Registers a client session if the role may make
 * changes. */
void caller_init(struct caller *caller, const char *role_and_name);

/* Encodes a request with the caller's token and ticket, and returns its length. `is_change`
 * gives it the next change number. */
size_t pack_request(struct caller *caller, Kmw__Request *request, bool is_change, uint8_t *ret,
                    size_t ret_max);

/* Encodes a request as pack_request does, sends it, and saves it for resend_request. Free the
 * reply with rv_of or kmw__reply__free_unpacked. */
Kmw__Reply *send_request(struct caller *caller, Kmw__Request *request, bool is_change);

/* Sends the last request again, as after a lost reply. */
Kmw__Reply *resend_request(struct caller *caller);

/* Sends arbitrary bytes as a request. */
Kmw__Reply *send_bytes(struct caller *caller, const uint8_t *data, size_t len);

/* Frees the reply and returns its CK_RV. Fails the test unless the verdict is ANSWER. */
CK_RV rv_of(Kmw__Reply *reply);
#define EXPECT_RV(caller, request, is_change, rv) \
    assert_int_equal(rv_of(send_request(caller, request, is_change)), rv)

/* Creates a token with SO_PIN and USER_PIN in the free slot. The caller is not logged in. */
void make_token(struct caller *caller, const char *label);

/* Logs in, and saves the ticket on success. */
CK_RV login(struct caller *caller, uint64_t user_type, const char *pin);

/* Discards the caller's ticket. */
void logout(struct caller *caller);

/* Template builders. Templates are static, hold up to 16 attributes, and four can exist at a
 * time. */
Kmw__Template *t_new(void);
void t_bool(Kmw__Template *t, CK_ATTRIBUTE_TYPE type, bool value);
void t_ulong(Kmw__Template *t, CK_ATTRIBUTE_TYPE type, CK_ULONG value);
void t_bytes(Kmw__Template *t, CK_ATTRIBUTE_TYPE type, const void *data, size_t len);

/* Request builders. Each request is static and valid until the next one of its kind.
 * send_request adds the common fields. */
Kmw__Request *req_create(Kmw__Template *t);
Kmw__Request *req_generate(CK_MECHANISM_TYPE mechanism, Kmw__Template *t);
Kmw__Request *req_pair(Kmw__Template *public_template, Kmw__Template *private_template);
Kmw__Request *req_copy(const ProtobufCBinaryData *id, const ProtobufCBinaryData *sealed,
                       Kmw__Template *t);
Kmw__Request *req_set(const ProtobufCBinaryData *id, Kmw__Template *t);
Kmw__Request *req_get(const ProtobufCBinaryData *id, const ProtobufCBinaryData *sealed,
                      bool with_secrets);
Kmw__Request *req_destroy(const ProtobufCBinaryData *id);
Kmw__Request *req_find(Kmw__Template *t);
Kmw__Request *req_sign(const ProtobufCBinaryData *id, CK_MECHANISM_TYPE mechanism,
                       const char *context_pin);
Kmw__Request *req_crypt(Kmw__CryptoRequest__Operation operation, const ProtobufCBinaryData *id,
                        const ProtobufCBinaryData *sealed);
Kmw__Request *req_token_init(uint64_t slot, const char *so_pin, const char *label);
Kmw__Request *req_token_list(void);
Kmw__Request *req_pin_init(const char *pin);
Kmw__Request *req_pin_set(uint64_t user_type, const char *old_pin, const char *new_pin);

/* Generates a P-256 key pair on the token. The reply has the public key first. */
Kmw__Reply *make_pair(struct caller *caller, const char *label);

/* Returns the number of objects that the caller can find. */
size_t count_objects(struct caller *caller);
