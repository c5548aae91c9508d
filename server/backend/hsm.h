/* SPDX-License-Identifier: Apache-2.0
 *
 * The operations that only an HSM back end has: status and key sets. The back end
 * comes from km_hsm_open or km_router_hsm, and is implemented in pkcs11/. Any thread may call these
 * functions. They block until the HSM replies, unless stated otherwise.
 *
 * An HSM holds key sets, numbered from 1, and all HSMs of a cluster hold the same sets. In wrap
 * mode a set consists of key encryption keys (KEKs) and a MAC key that authenticates records; each
 * record contains its key, wrapped under a KEK. In native mode keys are token objects that the HSMs
 * clone among themselves, and a set is only the MAC key.
 */
#pragma once

#include "server/backend/backend.h"
#include "common/config/hsm_conf.h"
#include "server/backend/hsm_record.h"

struct km_store;

enum km_hsm_state {
    KM_HSM_STARTING, /* not reached yet */
    KM_HSM_UP,
    KM_HSM_UNAVAILABLE, /* retried until it works */
    KM_HSM_REFUSED,     /* it works, but its key sets do not match the log */
    KM_HSM_STOPPED,     /* the PIN is wrong; not retried until its file changes */
};

struct km_hsm_status {
    enum km_hsm_state state;
    bool is_busy;            /* up, but a key generation blocks all other requests */
    struct km_error problem; /* why it is not up, or empty */

    /* From CK_TOKEN_INFO, without padding. */
    char label[33];
    char serial[17];
    char model[17];
    char manufacturer[33];
    char firmware[16];

    struct km_keyset_list sets; /* the key sets in this HSM */
    unsigned restarts;          /* of the child process */
    unsigned check_ms;          /* of the last health check; 0 if it met a key generation */
    uint64_t loaded;            /* keys in the child's cache */
};

/* Opens an HSM back end. Returns without waiting for the HSM, which is used as soon as it is
 * available. `builtin` is borrowed; it handles public keys and the derived or unwrapped keys that
 * applications may read. `conf` is copied. Close the back end with ops->close. Errors:
 * KM_ERR_NOMEM, KM_ERR_IO. */
enum km_err km_hsm_open(const struct km_hsm_conf *conf, struct km_backend *builtin,
                        struct km_backend **ret, struct km_error *error) KM_CHECKED;

/* Returns the name of `state` in kmw.HsmStatus. */
const char *km_hsm_state_name(enum km_hsm_state state);

/* Returns the last known status. Does not block. */
void km_hsm_status(struct km_backend *hsm, struct km_hsm_status *ret);

/* True if the library computes on this machine (km_hsm_quirks.is_software). Does not block. */
bool km_hsm_is_software(struct km_backend *hsm);

/* Returns km_hsm_failover_s in milliseconds. Does not block. */
unsigned km_hsm_failover_ms(struct km_backend *hsm);

/* Notes that an operator wants the status. An idle HSM with a limited log is checked only then, so
 * the result shows in a later status. Does not block. */
void km_hsm_watch(struct km_backend *hsm);

/* From now on, compares the HSM with the key sets in `store` before each request and in
 * km_hsm_status, and creates records under the store's current set. With NULL, the default,
 * nothing is compared and the HSM's newest set is used. `store` is borrowed. Does not block. */
void km_hsm_follow_log(struct km_backend *hsm, struct km_store *store);

/* For shutdown: from now on, no request waits for the HSM longer than about two seconds. Does
 * not block. */
void km_hsm_interrupt(struct km_backend *hsm);

/* Scans the HSM for changed key sets now, instead of within a few seconds. Ignores errors. */
void km_hsm_rescan(struct km_backend *hsm);

/* Checks that the record is authentic and that this HSM can use its key, by loading the key and
 * signing with it if it may sign. KM_BE_RETRY_OTHER: this HSM lacks the key set or, in native
 * mode, the key. */
enum km_backend_result km_hsm_check_key(struct km_backend *hsm, const Kml__Object *object,
                                        struct km_error *error);

/* Builds a record of the same key under the current key set. `metadata` is the old record's,
 * with a new version. The caller frees both fields of `ret`. KM_BE_RETRY_OTHER: this is not the
 * HSM on which `keymoot hsm rotate` ran. */
enum km_backend_result km_hsm_rewrap(struct km_backend *hsm, const Kml__Object *old,
                                     const Kml__Metadata *metadata, Kml__Object *ret,
                                     struct km_error *error);

/* Destroys the key sets that `listed`, the log's list, marks as retired. KM_BE_ARG: the HSM
 * lacks the current set. */
enum km_backend_result km_hsm_retire(struct km_backend *hsm, const struct km_keyset_list *listed,
                                     struct km_error *error);

/* Destroys the token object of a native key whose record was deleted or never stored. If the HSM
 * is unavailable, the object remains as an orphan. KM_BE_OK also if there is nothing to destroy. */
enum km_backend_result km_hsm_destroy(struct km_backend *hsm, const Kml__Object *object,
                                      struct km_error *error);
