/* SPDX-License-Identifier: Apache-2.0
 *
 * Descriptions of HSM key sets, and the rules for comparing them. A key set is the numbered group
 * of keys that all HSMs of a cluster share to wrap and authenticate records; each key is identified
 * by a check value. A list describes the sets in the log, in an HSM, or in a transfer between HSMs.
 * Nothing here is secret or calls an HSM. Any thread.
 */
#pragma once

#include "common/util/error.h"
#include "common/wire/wire.pb-c.h"

#include <stdbool.h>

#define KM_KEYSETS_MAX 32
#define KM_KEYSET_CHECK_LEN 16
#define KM_KEYSET_FINGERPRINT_SIZE 17

/* The remedy if no spare HSM is known to have a key set. */
#define KM_SPARE_REMEDY                                                                   \
    "pass the set to a spare HSM and run `keymoot backup verify` there, which names the " \
    "next step (docs/guides/hsm-upkeep.md)"

enum km_hsm_mode { KM_HSM_WRAP, KM_HSM_NATIVE };

enum km_keyset_role {
    KM_KR_PRIVATE,      /* wraps private keys; a key that it unwraps cannot be wrapped again */
    KM_KR_SECRET,       /* the same for secret keys */
    KM_KR_PRIVATE_OPEN, /* wraps and unwraps private keys that are CKA_EXTRACTABLE */
    KM_KR_SECRET_OPEN,  /* the same for secret keys */
    KM_KR_MAC,          /* authenticates records; created last and destroyed first */

    /* Copies of KM_KR_PRIVATE and KM_KR_SECRET whose unwrapped keys can be wrapped again. They are
     * used to move records to a newer set. */
    KM_KR_PRIVATE_TWIN,
    KM_KR_SECRET_TWIN,

    KM_KR_COUNT
};
#define KM_KR_OF_SET KM_KR_PRIVATE_TWIN /* the number of roles in a set, without the copies */

struct km_keyset_info {
    unsigned number;
    uint8_t checks[KM_KR_OF_SET][KM_KEYSET_CHECK_LEN]; /* zeros: no usable key in this role */
    bool is_damaged;  /* in an HSM: a label occurs twice, or a key does not work */
    bool is_retired;  /* in the log */
    bool has_spare;   /* in the log, and not in messages */
    uint64_t records; /* in the log, if counted: stored keys under this set */
};

struct km_keyset_list {
    int mode; /* enum km_hsm_mode */
    size_t n;
    struct km_keyset_info sets[KM_KEYSETS_MAX]; /* ascending */
};

/* True if `set` (may be NULL) has a check value for `role`. */
bool km_keyset_has_role(const struct km_keyset_info *set, int role);

/* True if `set` (may be NULL) has this check value for `role`. */
bool km_keyset_has_key(const struct km_keyset_info *set, int role,
                       const uint8_t check[KM_KEYSET_CHECK_LEN]);

/* True if `set` (may be NULL) is undamaged and has exactly the keys that `mode` needs. */
bool km_keyset_is_complete(const struct km_keyset_info *set, int mode);

/* True if the sets (may be NULL) have different keys in a role that both have. */
bool km_keyset_conflicts(const struct km_keyset_info *a, const struct km_keyset_info *b);

/* Writes a short hash of all check values for display, and returns `ret`. */
char *km_keyset_fingerprint(const struct km_keyset_info *set, char ret[KM_KEYSET_FINGERPRINT_SIZE]);

/* Returns the set with this number, or NULL. */
const struct km_keyset_info *km_keyset_list_find(const struct km_keyset_list *list,
                                                 unsigned number);

/* Returns the number of the newest complete set, or 0. In the log, this is the current set. */
unsigned km_keyset_list_newest(const struct km_keyset_list *list);

/* True if `list` has an undamaged and identical copy of `set`. False if `set` is NULL. */
bool km_keyset_list_has(const struct km_keyset_list *list, const struct km_keyset_info *set);

/* True if `listed` has sets that were not made in `mode`. If true, `error` has the remedy. */
bool km_keyset_mode_conflicts(int mode, const struct km_keyset_list *listed,
                              struct km_error *error);

/* True if `held` has a different mode from `listed`, or a damaged or different version of a set
 * that is not retired. Missing keys are not a conflict. If true, `error` has the cause and the
 * remedy. */
bool km_keyset_list_conflicts(const struct km_keyset_list *held,
                              const struct km_keyset_list *listed, struct km_error *error);

/* True if an HSM with the sets `held` may serve a cluster whose log has `listed`, which is not
 * empty. Otherwise `error` has the cause and the remedy. */
bool km_keyset_list_admits(const struct km_keyset_list *held, const struct km_keyset_list *listed,
                           struct km_error *error);

/* Storage for an encoded list. */
struct km_keyset_message {
    Kmw__HsmKeySets message;
    Kmw__HsmKeySet sets[KM_KEYSETS_MAX];
    Kmw__HsmKeySet *pointers[KM_KEYSETS_MAX];
    struct km_keyset_list list;
};

/* Returns `list` as a message that lives entirely in `storage`. */
Kmw__HsmKeySets *km_keyset_list_encode(const struct km_keyset_list *list,
                                       struct km_keyset_message *storage);

/* Reads an untrusted message. `ret` is empty if the message is NULL or malformed. */
void km_keyset_list_decode(const Kmw__HsmKeySets *message, struct km_keyset_list *ret);
