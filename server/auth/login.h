/* SPDX-License-Identifier: Apache-2.0
 *
 * Login: PIN verifiers and tickets. A verifier is an HMAC of the PIN under a key
 * that only back ends hold, so neither log nor snapshot helps to guess it. A ticket says that
 * somebody knew the PIN; no server stores it, each checks it against the store on every use, so it
 * ends with the PIN's generation or the token's instance.
 *
 * Threads: all functions on any thread.
 */
#ifndef KM_AUTH_LOGIN_H
#define KM_AUTH_LOGIN_H

#include "server/backend/backend.h"
#include "server/store/store.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_PIN_LEN_MIN 4
#define KM_PIN_LEN_MAX 255
#define KM_TICKET_MAX 512 /* bytes of a ticket at most */
#define KM_ATTEMPT_LEN 16

/* How far in the future a ticket or session object may be dated. A smaller correction of the
 * cluster's time ends no login; after a larger one, what was issued under the wrong time is
 * refused. */
#define KM_POSTDATED_MAX_MS (15 * 60 * 1000)

/* Whose PIN of which token: what its verifier is bound to. */
struct km_pin_binding {
    const uint8_t *token;
    uint64_t instance, user_type, generation;
};

/* The verifier of `pin`. Errors: KM_ERR_TOO_LARGE (longer than KM_PIN_LEN_MAX: no PIN is),
 * KM_ERR_CLOSED (the back end is away). */
enum km_err km_pin_verifier(struct km_backend *backend, const struct km_pin_binding *of,
                            const uint8_t *pin, size_t pin_len, uint8_t ret[32]) KM_CHECKED;

/* The id under which a failed attempt is counted: of the client's `attempt` and of the wrong PIN,
 * so that a retry of the same request counts once, but the same id with another PIN counts again.
 * Errors: as km_pin_verifier. */
enum km_err km_pin_attempt_id(struct km_backend *backend, const uint8_t *attempt,
                              size_t attempt_len, const uint8_t verifier[32],
                              uint8_t ret[KM_ATTEMPT_LEN]) KM_CHECKED;

struct km_ticket {
    uint8_t token[KM_ID_LEN];
    uint64_t instance, generation, user_type;
    uint64_t issued_ms, expires_ms; /* UTC */
    uint64_t epoch; /* random, names the login; stays the same when the ticket is renewed, not when
                       the PIN changes */
    uint8_t history[KM_HISTORY_LEN];
    char identity[224];
};

/* Packs and signs `ticket` into `ret` (KM_TICKET_MAX bytes). Errors: KM_ERR_CLOSED (the back end is
 * away). */
enum km_err km_ticket_issue(struct km_backend *backend, const struct km_ticket *ticket,
                            uint8_t *ret, size_t *ret_len) KM_CHECKED;

/* Reads a ticket and proves that a server of this cluster minted it. Says nothing of whether it
 * still holds. Errors: KM_ERR_DENIED (not one of ours), KM_ERR_CLOSED. */
enum km_err km_ticket_open(struct km_backend *backend, const uint8_t *data, size_t len,
                           struct km_ticket *ret) KM_CHECKED;

/* Returns true if `ticket` is a valid login of `identity` to `token` at the cluster time `utc_ms`.
 * Otherwise sets `error`. `*ret_is_ahead` is true if the ticket refers to a newer token instance or
 * PIN than `token` has, which means that this server's store is behind. */
bool km_ticket_is_valid(const struct km_ticket *ticket, const struct km_token *token,
                        const char *identity, uint64_t utc_ms, bool *ret_is_ahead,
                        struct km_error *error);

#endif
