/* SPDX-License-Identifier: Apache-2.0
 *
 * A whole server without a network in the test's process: disk, replica (a single voter), store,
 * built-in back end, audit, service. Requests go in through km_service_call and come out as
 * replies.
 */
#ifndef KM_TESTS_LOOP_SERVER_FIXTURE_H
#define KM_TESTS_LOOP_SERVER_FIXTURE_H

#include "tests/unit/unit.h"

#include <stdatomic.h>

#include "common/client/client.h"
#include "common/pkcs11/attr.h"
#include "server/audit/audit.h"
#include "server/policy/access.h"
#include "server/service/service.h"

#include <string.h>

#define SO_PIN "so-pin-1"
#define USER_PIN "user-pin-1"

/* One for the program. Group setup and teardown of cmocka. */
extern struct km_service *fixture_service;
extern struct km_store *fixture_store;
extern char fixture_dir[64];
extern atomic_int fixture_n_evicted;         /* keys that the back end was told to forget */
extern atomic_bool fixture_is_out_of_memory; /* the back end has no memory for new objects */
int fixture_setup(void **state);
int fixture_teardown(void **state);
/* The server's replica, borrowed until fixture_teardown. */
struct km_replica *fixture_replica(void);
/* As km_service_call. The server loses its lease whenever the process stalls; this then waits for
 * the lease and repeats the request, as a client does. */
void fixture_call(const struct km_identity *identity, const uint8_t *data, size_t len,
                  uint8_t **ret, size_t *ret_len);

/* Who asks, and what a module would remember. */
struct caller {
    struct km_identity identity;
    uint64_t session, number;
    uint8_t token[16];
    uint8_t ticket[512];
    size_t ticket_len;
    uint64_t user_pin; /* generation of the user's PIN that it knows; 0: it does not say */
};

/* `uri`: "client/app" ... of the fixture's cluster. Registers those who change things. */
void caller_init(struct caller *a, const char *role_and_name);

/* Packs a request with the caller's token and ticket; `is_change`: under the next number. */
size_t pack_request(struct caller *a, Kmw__Request *request, bool is_change, uint8_t *ret,
                    size_t ret_max);
/* Asks with the caller's token and ticket; `is_change`: under the next number. The reply is the
 * caller's; the packed request stays for resend_request. */
Kmw__Reply *send_request(struct caller *a, Kmw__Request *request, bool is_change);
/* The same bytes once more, as after a lost reply. */
Kmw__Reply *resend_request(struct caller *a);
/* Any bytes. */
Kmw__Reply *send_bytes(struct caller *a, const uint8_t *data, size_t len);
/* Frees the reply and returns its CK_RV; it must be an answer. */
CK_RV rv_of(Kmw__Reply *reply);
#define EXPECT_RV(a, request, is_change, rv) \
    assert_int_equal(rv_of(send_request(a, request, is_change)), rv)

/* A new token in the free slot, with SO and user PIN; the caller is not logged in. */
void make_token(struct caller *a, const char *label);
/* CKR of a login; keeps the ticket. */
CK_RV login(struct caller *a, uint64_t user_type, const char *pin);
CK_RV login_attempt(struct caller *a, uint64_t user_type, const char *pin, uint8_t attempt);
void logout(struct caller *a);

/* Templates, up to 16 attributes; memory of the thread, four at a time. */
Kmw__Template *t_new(void);
void t_bool(Kmw__Template *t, CK_ATTRIBUTE_TYPE type, bool value);
void t_ulong(Kmw__Template *t, CK_ATTRIBUTE_TYPE type, CK_ULONG value);
void t_bytes(Kmw__Template *t, CK_ATTRIBUTE_TYPE type, const void *data, size_t len);

/* Requests, complete but for what ask fills in; static, valid until the next of its kind. */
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
Kmw__Request *req_crypt(Kmw__Use__Operation operation, const ProtobufCBinaryData *id,
                        const ProtobufCBinaryData *sealed);
Kmw__Request *req_token_init(uint64_t slot, const char *so_pin, const char *label);
Kmw__Request *req_token_list(void);
Kmw__Request *req_pin_init(const char *pin);
Kmw__Request *req_pin_set(uint64_t user_type, const char *old_pin, const char *new_pin,
                          uint8_t attempt);

/* A P-256 pair on the token; the reply has the public key first. */
Kmw__Reply *make_pair(struct caller *a, const char *label);
/* How many objects this caller finds. */
size_t count_objects(struct caller *a);

#endif
