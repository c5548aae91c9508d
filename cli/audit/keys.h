/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds which objects in audit records are one key: both halves of a pair, copies and versions.
 * Main thread only.
 */
#ifndef KM_CLI_AUDIT_KEYS_H
#define KM_CLI_AUDIT_KEYS_H

#include <jansson.h>

/* The caller creates and releases the two objects. */
struct audit_keys {
    json_t *parents; /* for an object's id, the id of an earlier object of its key */
    json_t *owners;  /* for a token and a fingerprint, series or label, the first object's id */
    unsigned n_lookups;
};

/* Learns from the objects of `record`, and gives versions and copies their key's label. It may
 * ask the cluster. Objects that it cannot relate remain separate keys. */
void audit_keys_learn(struct audit_keys *keys, json_t *record);

/* Replaces the object id `id` with the one that stands for its key, as far as that is known. */
void audit_keys_resolve(const struct audit_keys *keys, char *id);

#endif
