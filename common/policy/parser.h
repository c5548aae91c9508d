/* SPDX-License-Identifier: Apache-2.0
 *
 * Turns the YAML tree into a policy. Each kind of mapping is a table of struct km_field.
 *
 *   parser.c            mappings, lists and plain values
 *   parser_selector.c   groups, and the keys of a selector
 *   parser_sections.c   the sections, and km_policy_parse
 *   parser_issuers.c    the section `issuers`
 *   parser_tests.c      the section `tests`
 *
 * Every server must be able to load the stored policy. So a new word, or a value that an earlier
 * release refuses, needs a feature level; and a new restriction must spare a stored policy.
 *
 * Every function that returns bool returns false after it has recorded an error in the parser.
 */
#pragma once

#include "common/policy/policy_private.h"
#include "common/policy/yaml_tree.h"

/* Patterns and networks in a policy, after groups are expanded. Bounds the work of a lookup. */
#define KM_PATTERNS_MAX 100000

struct km_group {
    const char *name;
    struct km_patterns members;
};

struct km_parser {
    struct km_policy *policy;
    struct km_arena scratch; /* the tree, and whatever else the policy does not keep */
    struct km_group *groups;
    size_t n_groups;
    struct km_seen_id *ids;
    size_t n_patterns;
    bool is_stored; /* the cluster has accepted this text, perhaps under an earlier release */
    enum km_err err;
    struct km_error *error;
};

/* Reads `node` into `ret`, which starts zeroed or with its default. */
typedef bool km_read_fn(struct km_parser *parser, const struct km_node *node, void *ret);

/* A key of a mapping. A table ends with a zeroed row. */
struct km_field {
    const char *key;
    km_read_fn *read;
    size_t offset; /* of the result in the mapping's struct */
    bool is_required;
    uint32_t level; /* the feature level that introduced the key; 0 for the first release */

    /* Only for an array, whose entries `read` reads: */
    size_t entry_size;
    size_t count_offset;
    enum km_node_kind kind;
};

/* Further members, such as `.level = 2`, may follow `member`. */
#define KM_OPTIONAL(name, reader, type, member, ...) \
    {name, reader, .offset = offsetof(type, member), __VA_ARGS__}
#define KM_REQUIRED(name, reader, type, member) \
    {name, reader, offsetof(type, member), .is_required = true}

/* The members of a row for a list or mapping that fills the array `member`, and `n_member`. */
#define KM_ARRAY(name, node_kind, reader, type, member)                               \
    .key = name, .kind = node_kind, .read = reader, .offset = offsetof(type, member), \
    .entry_size = sizeof(*((type *)NULL)->member), .count_offset = offsetof(type, n_##member)

/* The rows for the member `selector` of `type`, except for its actions. */
#define KM_SELECTOR_FIELDS(type)                                               \
    KM_OPTIONAL("who", km_read_who, type, selector.who),                       \
        KM_OPTIONAL("except", km_read_who, type, selector.except),             \
        KM_OPTIONAL("token", km_read_tokens, type, selector.tokens),           \
        KM_OPTIONAL("owner_only", km_read_bool, type, selector.is_owner_only), \
        KM_OPTIONAL("class", km_read_classes, type, selector.classes),         \
        KM_OPTIONAL("from", km_read_networks, type, selector),                 \
        KM_OPTIONAL("hours", km_read_hours, type, selector.hours),             \
        KM_OPTIONAL("until", km_read_until, type, selector.until_ms)

/* --- parser.c --- */

/* Records an error at `node`, and returns false. */
bool km_parser_fail(struct km_parser *parser, const struct km_node *node, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* As km_parser_fail, with the reason and the remedy of `cause`. */
bool km_parser_fail_from(struct km_parser *parser, const struct km_node *node,
                         const struct km_error *cause);

/* Records that `node` is not `expected`, such as "true or false", and returns false. */
bool km_parser_expected(struct km_parser *parser, const struct km_node *node, const char *expected);

/* Returns `n` zeroed elements that the policy owns, or NULL after recording the error. */
void *km_parser_alloc(struct km_parser *parser, size_t n, size_t size);

/* Counts `n` more patterns or networks against KM_PATTERNS_MAX. */
bool km_parser_count_patterns(struct km_parser *parser, const struct km_node *node, size_t n);

/* Records that `node` may be used only from feature level `level` on. */
void km_parser_need_level(struct km_parser *parser, const struct km_node *node, uint32_t level);

/* Records the feature level that the unit of the duration or rate in `node` needs. */
void km_parser_note_unit(struct km_parser *parser, const struct km_node *node);

/* Reads a mapping into the struct `ret`, in the order of `fields`. Refuses other keys. */
bool km_read_fields(struct km_parser *parser, const struct km_node *node,
                    const struct km_field *fields, void *ret);

/* Reads the children of `node`, which must be of `kind`, into a new array with elements of `size`
 * bytes. Returns the array, or NULL after recording the error. */
void *km_read_entries(struct km_parser *parser, const struct km_node *node, enum km_node_kind kind,
                      km_read_fn *read, size_t size, size_t *ret_n);

/* Calls `read` with the same `ret` for each item of a list that is not empty, or for a scalar. */
bool km_read_each(struct km_parser *parser, const struct km_node *node, km_read_fn *read,
                  void *ret);

/* Reads one value or a list. `read_item` reads each into a const char *. */
bool km_read_patterns(struct km_parser *parser, const struct km_node *node, km_read_fn *read_item,
                      struct km_patterns *ret);

/* Reads one of `words`, which ends with NULL, and returns its index. `ret` may point to an enum. */
bool km_read_word(struct km_parser *parser, const struct km_node *node, const char *const *words,
                  unsigned *ret);

/* Readers of plain values, with the type of their result. */
km_read_fn km_read_text;     /* const char *: any text that is not empty */
km_read_fn km_read_name;     /* const char *: see km_is_name */
km_read_fn km_read_id;       /* const char *: a name that no other entry has */
km_read_fn km_read_pattern;  /* const char * */
km_read_fn km_read_bool;     /* bool */
km_read_fn km_read_count;    /* uint32_t, at least 1 */
km_read_fn km_read_duration; /* uint64_t milliseconds, at least 1 */
km_read_fn km_read_size;     /* uint64_t bytes, at least 1 */
km_read_fn km_read_until;    /* uint64_t: the first millisecond that is not included */

/* As km_read_duration, for a time that people count in days or months. It refuses the unit m. */
km_read_fn km_read_long_duration;

/* --- parser_selector.c --- */

km_read_fn km_read_allowed_actions; /* as km_read_actions, but `all` omits `relay` */

km_read_fn km_read_groups;   /* none: fills parser->groups */
km_read_fn km_read_who;      /* struct km_patterns, with groups expanded */
km_read_fn km_read_actions;  /* uint64_t: KM_ACTION_BIT values */
km_read_fn km_read_tokens;   /* struct km_patterns */
km_read_fn km_read_class;    /* const char *: a pattern that matches a class of the policy */
km_read_fn km_read_classes;  /* struct km_patterns */
km_read_fn km_read_networks; /* struct km_selector */
km_read_fn km_read_hours;    /* struct km_hours */

/* --- parser_issuers.c --- */

km_read_fn km_read_issuers; /* struct km_policy */

/* --- parser_tests.c --- */

km_read_fn km_read_tests; /* struct km_policy */
