/* SPDX-License-Identifier: Apache-2.0
 *
 * The subset of YAML that a policy may use, as a tree: one document of mappings, lists and
 * printable text. It has no anchors, aliases, tags or directives, so the text that an approver
 * reads is what the servers enforce. Scalars have no type. Any thread.
 */
#pragma once

#include "common/policy/policy.h"
#include "common/util/arena.h"

#define KM_YAML_DEPTH_MAX 9    /* nested lists and mappings */
#define KM_YAML_KEYS_MAX 512   /* keys of a mapping */
#define KM_YAML_ITEMS_MAX 4096 /* items of a list */

enum km_node_kind { KM_NODE_SCALAR, KM_NODE_LIST, KM_NODE_MAPPING };

struct km_node {
    enum km_node_kind kind;
    struct km_position position;
    const char *name;          /* for messages: the nearest key at or above this node */
    const char *text;          /* of a scalar; otherwise "" */
    bool is_quoted;            /* of a scalar */
    const struct km_node *key; /* of a value in a mapping; otherwise NULL */
    struct km_node *children;  /* the items of a list, or the values of a mapping */
    size_t n_children;
    struct km_node *next;
};

/* Parses `len` bytes into a tree that lives in `arena`. Errors: KM_ERR_NOMEM; KM_ERR_CONF, with a
 * reason of the form "LINE:COLUMN: cause". */
enum km_err km_yaml_parse(const char *text, size_t len, struct km_arena *arena,
                          const struct km_node **ret, struct km_error *error) KM_CHECKED;

/* Returns the value of `key` in `mapping` (borrowed), or NULL. */
const struct km_node *km_node_get(const struct km_node *mapping, const char *key);

/* Sets the reason to "LINE:COLUMN: " and the formatted text, and returns KM_ERR_CONF. */
enum km_err km_fail_at(struct km_error *error, struct km_position position, const char *format, ...)
    __attribute__((format(printf, 3, 4)));
