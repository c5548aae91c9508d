/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads mappings by their tables, lists, and plain values. A list or mapping has the text "", which
 * no reader accepts, so the readers of values need not check the kind of a node. Any thread.
 */
#include "common/policy/parser.h"

#include "common/policy/spelling.h"
#include "common/policy/syntax.h"
#include "common/util/duration.h"
#include "common/util/sanitize.h"

#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>

#define TEXT_LEN_MAX 1024
#define PATTERN_LEN_MAX 128
#define PATTERN_STARS_MAX 4
#define WORD_LIST_MAX 512 /* bytes of a list of keys or words in a message */

struct km_seen_id {
    const struct km_node *node;
    struct km_seen_id *next;
};

/* The values of km_read_word that releases after the first have added, such as actions. */
static const struct later_word {
    const char *first; /* of the list that has gained `word`; other lists may have it already */
    const char *word;
    uint32_t level;
} later_words[] = {
    {0},
};

/* --- errors and memory --- */

bool km_parser_fail(struct km_parser *parser, const struct km_node *node, const char *format, ...)
{
    struct km_error cause = {0};
    va_list args;

    va_start(args, format);
    km_error_vset(&cause, format, args);
    va_end(args);
    return km_parser_fail_from(parser, node, &cause);
}

bool km_parser_fail_from(struct km_parser *parser, const struct km_node *node,
                         const struct km_error *cause)
{
    struct km_error error = {0};

    km_fail_at(&error, node->position, "%.64s: %s" KM_REMEDY "%s", node->name, cause->cause,
               cause->remedy);
    parser->err = km_fail_from(parser->error, KM_ERR_CONF, &error);
    return false;
}

bool km_parser_expected(struct km_parser *parser, const struct km_node *node, const char *expected)
{
    if (node->kind == KM_NODE_LIST)
        return km_parser_fail(parser, node, "found a list" KM_REMEDY "expected %s", expected);
    if (node->kind == KM_NODE_MAPPING)
        return km_parser_fail(parser, node, "found a mapping" KM_REMEDY "expected %s", expected);
    if (node->text[0] == '\0')
        return km_parser_fail(parser, node, "found no value" KM_REMEDY "expected %s", expected);
    return km_parser_fail(parser, node, "found \"%.80s\"" KM_REMEDY "expected %s", node->text,
                          expected);
}

void *km_parser_alloc(struct km_parser *parser, size_t n, size_t size)
{
    void *memory = km_arena_array(&parser->policy->private->arena, n, size);

    if (!memory)
        parser->err = KM_ERR_NOMEM;
    return memory;
}

bool km_parser_count_patterns(struct km_parser *parser, const struct km_node *node, size_t n)
{
    parser->n_patterns += n;
    if (parser->n_patterns > KM_PATTERNS_MAX)
        return km_parser_fail(
            parser, node,
            "the policy has more than %d names once its groups are expanded" KM_REMEDY
            "replace long lists with patterns",
            KM_PATTERNS_MAX);
    return true;
}

void km_parser_need_level(struct km_parser *parser, const struct km_node *node, uint32_t level)
{
    struct km_policy_private *private = parser->policy->private;

    if (level > private->level) {
        private->level = level;
        private->level_position = node->position;
    }
}

static void append_word(char list[WORD_LIST_MAX], const char *word)
{
    size_t len = strlen(list);

    snprintf(list + len, WORD_LIST_MAX - len, "%s%s", len > 0 ? ", " : "", word);
}

/* --- mappings and lists --- */

static bool check_key(struct km_parser *parser, const struct km_node *key,
                      const struct km_field *fields)
{
    char keys[WORD_LIST_MAX] = "";

    for (const struct km_field *field = fields; field->key; field++) {
        if (strcmp(field->key, key->text) == 0) {
            km_parser_need_level(parser, key, field->level);
            return true;
        }
    }

    for (const struct km_field *field = fields; field->key; field++)
        append_word(keys, field->key);
    return km_parser_fail(parser, key, "unknown key \"%.64s\"" KM_REMEDY "expected one of %s",
                          key->text, keys);
}

static bool read_field(struct km_parser *parser, const struct km_node *node,
                       const struct km_field *field, char *ret)
{
    if (field->entry_size == 0) /* not a KM_ARRAY */
        return field->read(parser, node, ret + field->offset);

    void *entries = km_read_entries(parser, node, field->kind, field->read, field->entry_size,
                                    (void *)(ret + field->count_offset));

    memcpy(ret + field->offset, &entries, sizeof(entries));
    return entries != NULL;
}

bool km_read_fields(struct km_parser *parser, const struct km_node *node,
                    const struct km_field *fields, void *ret)
{
    if (node->kind != KM_NODE_MAPPING)
        return km_parser_expected(parser, node, "a mapping of the form {KEY: VALUE, ...}");

    for (const struct km_node *value = node->children; value; value = value->next)
        if (!check_key(parser, value->key, fields))
            return false;

    for (const struct km_field *field = fields; field->key; field++) {
        const struct km_node *value = km_node_get(node, field->key);

        if (!value && field->is_required)
            return km_parser_fail(parser, node, "the key \"%s\" is missing" KM_REMEDY "add it",
                                  field->key);
        if (value && !read_field(parser, value, field, ret))
            return false;
    }

    return true;
}

void *km_read_entries(struct km_parser *parser, const struct km_node *node, enum km_node_kind kind,
                      km_read_fn *read, size_t size, size_t *ret_n)
{
    if (node->kind != kind) {
        km_parser_expected(parser, node,
                           kind == KM_NODE_LIST ? "a list, with - before each entry"
                                                : "a mapping of the form {NAME: VALUE, ...}");
        return NULL;
    }

    char *entries = km_parser_alloc(parser, node->n_children, size);
    if (!entries)
        return NULL;

    size_t n = 0;
    for (const struct km_node *child = node->children; child; child = child->next)
        if (!read(parser, child, entries + size * n++))
            return NULL;

    *ret_n = n;
    return entries;
}

static bool check_not_empty(struct km_parser *parser, const struct km_node *list)
{
    return list->n_children > 0 ||
           km_parser_fail(parser, list,
                          "the list is empty" KM_REMEDY "add a value, or remove the entry");
}

bool km_read_each(struct km_parser *parser, const struct km_node *node, km_read_fn *read, void *ret)
{
    if (node->kind != KM_NODE_LIST)
        return read(parser, node, ret);

    for (const struct km_node *item = node->children; item; item = item->next)
        if (!read(parser, item, ret))
            return false;
    return check_not_empty(parser, node);
}

bool km_read_patterns(struct km_parser *parser, const struct km_node *node, km_read_fn *read_item,
                      struct km_patterns *ret)
{
    if (node->kind == KM_NODE_LIST) {
        ret->items =
            km_read_entries(parser, node, KM_NODE_LIST, read_item, sizeof(char *), &ret->n);
        if (!ret->items || !check_not_empty(parser, node))
            return false;
    } else {
        ret->n = 1;
        ret->items = km_parser_alloc(parser, 1, sizeof(char *));
        if (!ret->items || !read_item(parser, node, ret->items))
            return false;
    }

    return km_parser_count_patterns(parser, node, ret->n);
}

/* --- text --- */

bool km_read_word(struct km_parser *parser, const struct km_node *node, const char *const *words,
                  unsigned *ret)
{
    char list[WORD_LIST_MAX] = "";
    char expected[sizeof("one of ") + WORD_LIST_MAX];

    for (const struct later_word *later = later_words; later->word; later++)
        if (strcmp(words[0], later->first) == 0 && strcmp(node->text, later->word) == 0)
            km_parser_need_level(parser, node, later->level);

    for (unsigned i = 0; words[i]; i++) {
        if (strcmp(node->text, words[i]) == 0) {
            *ret = i;
            return true;
        }

        append_word(list, words[i]);
    }

    snprintf(expected, sizeof(expected), "one of %s", list);
    return km_parser_expected(parser, node, expected);
}

bool km_read_text(struct km_parser *parser, const struct km_node *node, void *ret)
{
    size_t len = strlen(node->text);

    if (len == 0 || len > TEXT_LEN_MAX)
        return km_parser_expected(parser, node, "a text of 1 to 1024 bytes");

    char *copy = km_parser_alloc(parser, len + 1, 1);
    if (!copy)
        return false;

    *(const char **)ret = memcpy(copy, node->text, len);
    return true;
}

bool km_read_name(struct km_parser *parser, const struct km_node *node, void *ret)
{
    if (!km_is_name(node->text))
        return km_parser_expected(parser, node, "a name of " KM_NAME_SYNTAX);
    return km_read_text(parser, node, ret);
}

bool km_read_id(struct km_parser *parser, const struct km_node *node, void *ret)
{
    if (!km_read_name(parser, node, ret))
        return false;
    if (strcmp(node->text, KM_RULE_DEFAULT) == 0 || strcmp(node->text, KM_RULE_ROLE) == 0 ||
        strcmp(node->text, KM_RULE_DESTRUCTION) == 0)
        return km_parser_fail(
            parser, node, "\"%s\" is a built-in rule" KM_REMEDY "choose another id", node->text);

    for (const struct km_seen_id *seen = parser->ids; seen; seen = seen->next)
        if (strcmp(seen->node->text, node->text) == 0)
            return km_parser_fail(parser, node,
                                  "\"%s\" is also used in line %u" KM_REMEDY "choose another id",
                                  node->text, seen->node->position.line);

    struct km_seen_id *seen = km_arena_alloc(&parser->scratch, sizeof(*seen));
    if (!seen) {
        parser->err = KM_ERR_NOMEM;
        return false;
    }

    *seen = (struct km_seen_id){node, parser->ids};
    parser->ids = seen;
    return true;
}

bool km_read_pattern(struct km_parser *parser, const struct km_node *node, void *ret)
{
    size_t len = strlen(node->text);
    size_t n_stars = 0;

    for (size_t i = 0; i < len; i++)
        n_stars += node->text[i] == '*';

    if (len == 0 || len > PATTERN_LEN_MAX || n_stars > PATTERN_STARS_MAX)
        return km_parser_expected(parser, node, "a pattern of 1 to 128 bytes with at most four *");

    /* Refuse characters that suggest a list without brackets, or another pattern language. */
    if (!node->is_quoted && strpbrk(node->text, " ,?[{|"))
        return km_parser_expected(
            parser, node,
            "one pattern, in which only * is special; write a list as [a, b], "
            "and quote a label that contains a space or one of , ? [ { |");

    if (!node->is_quoted && !parser->is_stored && km_has_typographic_character(node->text))
        return km_parser_expected(parser, node,
                                  "a pattern without invisible characters or typographic quotes, "
                                  "dashes or spaces; type it again, or put it in plain quotes if "
                                  "the label has them");

    return km_read_text(parser, node, ret);
}

/* --- numbers and times --- */

bool km_read_bool(struct km_parser *parser, const struct km_node *node, void *ret)
{
    bool is_true = strcmp(node->text, "true") == 0;

    if (!is_true && strcmp(node->text, "false") != 0)
        return km_parser_expected(parser, node, "true or false");

    *(bool *)ret = is_true;
    return true;
}

bool km_read_count(struct km_parser *parser, const struct km_node *node, void *ret)
{
    uint64_t count = 0;

    if (!km_parse_count(node->text, &count) || count == 0)
        return km_parser_expected(parser, node,
                                  "a number from 1 to 999999999, without leading zeros");

    *(uint32_t *)ret = (uint32_t)count;
    return true;
}

void km_parser_note_unit(struct km_parser *parser, const struct km_node *node)
{
    if (strstr(node->text, "min"))
        km_parser_need_level(parser, node, 2);
}

static bool read_duration(struct km_parser *parser, const struct km_node *node,
                          const char *expected, uint64_t *ret)
{
    km_parser_note_unit(parser, node);
    if (node->text[0] == '0' || !km_duration_parse(node->text, ret))
        return km_parser_expected(parser, node, expected);
    return true;
}

bool km_read_duration(struct km_parser *parser, const struct km_node *node, void *ret)
{
    return read_duration(parser, node, "a duration such as 30s, 15m, 12h or 400d", ret);
}

bool km_read_long_duration(struct km_parser *parser, const struct km_node *node, void *ret)
{
    struct km_error cause = {0};

    if (!parser->is_stored && km_duration_check_unit(node->text, UINT_MAX, &cause) != KM_OK)
        return km_parser_fail_from(parser, node, &cause);
    return read_duration(parser, node, "a duration such as 12h, 30d or 400d", ret);
}

bool km_read_size(struct km_parser *parser, const struct km_node *node, void *ret)
{
    if (node->text[0] == '0' || !km_parse_size(node->text, ret))
        return km_parser_expected(parser, node, "a size in KiB, MiB, GiB or TiB, such as 10GiB");
    return true;
}

bool km_read_until(struct km_parser *parser, const struct km_node *node, void *ret)
{
    return km_parse_end_time(node->text, ret) || km_parser_expected(parser, node, KM_TIME_SYNTAX);
}
