/* SPDX-License-Identifier: Apache-2.0
 *
 * Key sets in an HSM: token objects whose label and CKA_ID each contain the cluster's name, the
 * set's number and the key's role. The table `roles` in keyset.c defines what each role may do,
 * for generated keys and for keys imported from another HSM.
 *
 * A twin is a copy of a KEK whose unwrap template lets keys be wrapped again. It is created by a
 * rotation, and is needed to move records to the new set.
 */
#pragma once

#include "server/backend/pkcs11/token/template.h"
#include "common/object/hsm_seal_format.h"

#define KM_KEYSET_KEY_LEN 32 /* bytes */
#define KM_KEYSET_KEYS_MAX (KM_KEYSETS_MAX * KM_KR_COUNT)

/* One token object that belongs to a key set. */
struct km_keyset_key {
    unsigned number;
    enum km_keyset_role role;
    CK_OBJECT_HANDLE handle;
    bool has_check; /* false for twins and for keys that do not work */
    uint8_t check[KM_KEYSET_CHECK_LEN];
};

/* All key sets in an HSM, complete or not. */
struct km_keysets {
    struct km_keyset_list list;
    /* In the order of destruction: twins, MAC key, KEKs. */
    struct km_keyset_key keys[KM_KEYSET_KEYS_MAX];
    size_t n_keys;
};

/* The handles of a complete set. */
struct km_keyset {
    unsigned number;
    uint8_t id[KM_KEYSET_CHECK_LEN];    /* the check value of its MAC key */
    CK_OBJECT_HANDLE keys[KM_KR_COUNT]; /* or KM_NO_OBJECT */
};

/* Finds all sets of the cluster and computes their check values. It reads the label of every key in
 * the token. A key is marked as unusable only if the HSM works. One thread at a time. Errors: the
 * HSM's. */
CK_RV km_keysets_find(struct km_library *library, struct km_keysets *ret);

/* As km_keysets_find, in a time that does not depend on the token's other keys. It finds set 1, the
 * sets with the numbers in `previous` and `expected`, and the sets that follow these. `previous` is
 * the last result for this library, or zeroed; its check values are reused after an error. */
CK_RV km_keysets_update(struct km_library *library, const struct km_keysets *previous,
                        const struct km_keyset_list *expected, struct km_keysets *ret);

#define KM_KEYSET_NEWEST 0 /* in place of a number; sets are numbered from 1 */

/* Fills `ret` with the complete set `number`, or KM_KEYSET_NEWEST. False if there is none. */
bool km_keyset_get(const struct km_keysets *sets, unsigned number, struct km_keyset *ret);

/* Sets `error` to the reason why `sets` has no complete set, and the remedy. */
void km_keysets_explain_none(const struct km_keysets *sets, const struct km_hsm_conf *conf,
                             struct km_error *error);

/* Returns the last word of the role's label. */
const char *km_keyset_role_name(enum km_keyset_role role);

/* Returns the role that a twin is a copy of; any other role is returned unchanged. */
enum km_keyset_role km_keyset_original_role(enum km_keyset_role role);

/* Computes the check value of a key that is not a twin (keyset_check.c). For KEKs, one thread at a
 * time. Errors: the HSM's. */
CK_RV km_keyset_check_value(struct km_library *library, enum km_keyset_role role,
                            CK_OBJECT_HANDLE key, uint8_t ret[KM_KEYSET_CHECK_LEN]);

/* True if the HSM computes a check value with a new, temporary KEK. */
bool km_keyset_can_check_kek(struct km_library *library);

/* Creates the session key for the check values of KEKs, unless it exists. Errors: the HSM's. */
CK_RV km_keyset_prepare_checks(struct km_library *library);

/* Returns RSA-OAEP with `hash` (SHA-1 or SHA-256). The result points to `param`. */
CK_MECHANISM km_keyset_oaep(CK_RSA_PKCS_OAEP_PARAMS *param, CK_MECHANISM_TYPE hash);

/* Appends the attributes of a key of `role` to `ret`, for the calls of template.h. With
 * `can_leave`, the key can be wrapped for another HSM. */
void km_keyset_template(const struct km_hsm_conf *conf, enum km_keyset_role role, unsigned number,
                        bool can_leave, struct km_attrs *ret);

/* Computes the MAC of `text` with the set's MAC key. Errors: the HSM's. */
CK_RV km_keyset_mac(struct km_library *library, CK_SESSION_HANDLE session,
                    const struct km_keyset *set, const void *text, size_t len,
                    uint8_t ret[KM_TAG_LEN]);

/* Generates the keys that set `number` lacks in `sets`, the MAC key last. Destroys nothing, so it
 * can be repeated after a failure. Errors: the HSM's. */
CK_RV km_keyset_generate(struct km_library *library, const struct km_keysets *sets,
                         unsigned number);

/* Destroys the keys whose check values `listed` has as retired, and their twins. Errors: the HSM's.
 */
CK_RV km_keysets_destroy_retired(struct km_library *library, const struct km_keysets *sets,
                                 const struct km_keyset_list *listed);
