/* SPDX-License-Identifier: Apache-2.0
 *
 * Intrusive ordered sets. The links are embedded in the members, so an index costs 16 bytes per
 * member and no operation allocates or fails. Private to the store.
 *
 * Trees have no lock of their own; the store's lock protects them.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>

struct km_tree_node {
    struct km_tree_node *left;
    struct km_tree_node *right;
};

/* Returns the `type` that contains the node `ptr` as `member`, or NULL if `ptr` is NULL. */
#define KM_TREE_OF(ptr, type, member) ((type *)km_tree_outer((ptr), offsetof(type, member)))
static inline void *km_tree_outer(const struct km_tree_node *node, size_t offset)
{
    return node ? (char *)(size_t)node - offset : NULL;
}

typedef int (*km_tree_cmp)(const struct km_tree_node *a, const struct km_tree_node *b);

/* Inserts `node`, which must not compare equal to a member. */
void km_tree_insert(struct km_tree_node **root, struct km_tree_node *node, km_tree_cmp cmp);

/* Removes `node`, which must be a member. */
void km_tree_remove(struct km_tree_node **root, struct km_tree_node *node, km_tree_cmp cmp);

/* Returns the member that compares equal to `probe`, or NULL. */
struct km_tree_node *km_tree_find(struct km_tree_node *root, const struct km_tree_node *probe,
                                  km_tree_cmp cmp);

/* Returns the smallest member greater than `probe` (or equal, if `is_inclusive`), or NULL. */
struct km_tree_node *km_tree_above(struct km_tree_node *root, const struct km_tree_node *probe,
                                   bool is_inclusive, km_tree_cmp cmp);

/* Returns the smallest member, or NULL. */
struct km_tree_node *km_tree_first(struct km_tree_node *root);

/* Calls `each` for every member in order. `each` must not change the tree. */
void km_tree_each(struct km_tree_node *root, void (*each)(void *arg, struct km_tree_node *node),
                  void *arg);

/* Empties the tree, calling `each` for every former member in order; `each` may free it. */
void km_tree_drain(struct km_tree_node **root, void (*each)(void *arg, struct km_tree_node *node),
                   void *arg);
