/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds the tree from libyaml's events. libyaml's own loader is not used, because it resolves
 * aliases and does not limit the depth. Any thread.
 */
#include "common/policy/yaml_tree.h"

#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <stdarg.h>
#include <stdio.h>
#include <string.h>
#include <yaml.h>

#define QUOTING_REMEDY "quote a value that starts with * & ! or :, or contains a comma"

struct reader {
    yaml_parser_t yaml;
    yaml_event_t event; /* the current one */
    struct km_arena *arena;
    struct km_error *error;
};

enum km_err km_fail_at(struct km_error *error, struct km_position position, const char *format, ...)
{
    va_list args;

    if (!error)
        return KM_ERR_CONF;

    va_start(args, format);
    km_error_vset(error, format, args);
    va_end(args);

    km_error_amend(error, "%u:%u: %s", position.line, position.column, error->cause);

    /* Sanitize the reason, because truncation can split a character. */
    km_error_sanitize(error);
    return KM_ERR_CONF;
}

const struct km_node *km_node_get(const struct km_node *mapping, const char *key)
{
    for (const struct km_node *value = mapping->children; value; value = value->next)
        if (strcmp(value->key->text, key) == 0)
            return value;
    return NULL;
}

/* --- characters --- */

static struct km_position position_of_offset(const char *text, size_t offset)
{
    struct km_position position = {1, 1};

    for (size_t i = 0; i < offset; i++) {
        bool continues_character = (text[i] & 0xc0) == 0x80;

        if (text[i] == '\n')
            position = (struct km_position){position.line + 1, 1};
        else if (!continues_character)
            position.column++;
    }

    return position;
}

static const char *refusal_of_byte(char byte)
{
    switch (byte) {
    case '\t':
        return "tabs are not allowed; use spaces";
    case '\r':
        return "carriage returns are not allowed; convert the file with dos2unix";
    case '%':
        return "YAML directives are not allowed; remove this line";
    default:
        return "control character, bidirectional control or invalid UTF-8; remove it";
    }
}

/* Covers comments too, which libyaml does not report. */
static enum km_err check_characters(struct reader *reader, const char *text, size_t len)
{
    char *sanitized = km_arena_alloc(reader->arena, len + 1);
    if (!sanitized)
        return KM_ERR_NOMEM;

    memcpy(sanitized, text, len);
    km_sanitize_bytes(sanitized, len);

    for (size_t i = 0; i < len; i++) {
        bool is_directive = text[i] == '%' && (i == 0 || text[i - 1] == '\n');

        if (is_directive || (sanitized[i] != text[i] && text[i] != '\n'))
            return km_fail_at(reader->error, position_of_offset(text, i), "%s",
                              refusal_of_byte(text[i]));
    }

    return KM_OK;
}

/* --- events --- */

static struct km_position position_of_mark(yaml_mark_t mark)
{
    return (struct km_position){(unsigned)mark.line + 1, (unsigned)mark.column + 1};
}

static enum km_err next_event(struct reader *reader)
{
    const yaml_parser_t *yaml = &reader->yaml;

    yaml_event_delete(&reader->event);
    if (yaml_parser_parse(&reader->yaml, &reader->event))
        return KM_OK;
    if (yaml->error == YAML_MEMORY_ERROR || !yaml->problem)
        return KM_ERR_NOMEM;

    char context[128] = "";
    if (yaml->context)
        snprintf(context, sizeof(context), " %s from line %zu", yaml->context,
                 yaml->context_mark.line + 1);

    return km_fail_at(reader->error, position_of_mark(yaml->problem_mark),
                      "invalid YAML: %s%s" KM_REMEDY
                      "check indentation and brackets, and " QUOTING_REMEDY,
                      yaml->problem, context);
}

static bool has_anchor_or_tag(const yaml_event_t *event)
{
    switch (event->type) {
    case YAML_SCALAR_EVENT:
        return event->data.scalar.anchor || event->data.scalar.tag;
    case YAML_SEQUENCE_START_EVENT:
        return event->data.sequence_start.anchor || event->data.sequence_start.tag;
    case YAML_MAPPING_START_EVENT:
        return event->data.mapping_start.anchor || event->data.mapping_start.tag;
    default:
        return true; /* an alias */
    }
}

/* --- nodes --- */

static enum km_err read_node(struct reader *reader, const char *name, unsigned depth,
                             struct km_node **ret);

static enum km_err read_scalar(struct reader *reader, struct km_node *node)
{
    const yaml_char_t *value = reader->event.data.scalar.value;
    size_t len = reader->event.data.scalar.length;

    node->is_quoted = reader->event.data.scalar.style == YAML_SINGLE_QUOTED_SCALAR_STYLE ||
                      reader->event.data.scalar.style == YAML_DOUBLE_QUOTED_SCALAR_STYLE;

    /* Drop the newline with which a folded block (>) ends. */
    if (len > 0 && value[len - 1] == '\n')
        len--;

    char *text = km_arena_alloc(reader->arena, len + 1);
    if (!text)
        return KM_ERR_NOMEM;

    memcpy(text, value, len);
    if (strlen(text) != len || !km_is_printable(text))
        return km_fail_at(
            reader->error, node->position,
            "the value contains a line break or an escaped control character" KM_REMEDY
            "remove it");

    node->text = text;
    return KM_OK;
}

/* Reads the key at the current event, and its value. */
static enum km_err read_pair(struct reader *reader, const struct km_node *mapping, unsigned depth,
                             struct km_node **ret)
{
    struct km_node *key = NULL;

    KM_TRY(read_node(reader, mapping->name, depth, &key));
    if (key->text[0] == '\0')
        return km_fail_at(reader->error, key->position,
                          "expected a key" KM_REMEDY "write KEY: VALUE");

    const struct km_node *earlier = km_node_get(mapping, key->text);
    if (earlier)
        return km_fail_at(reader->error, key->position,
                          "duplicate key \"%.64s\"" KM_REMEDY "merge it with the one in line %u",
                          key->text, earlier->key->position.line);

    KM_TRY(next_event(reader));
    KM_TRY(read_node(reader, key->text, depth, ret));
    (*ret)->key = key;
    return KM_OK;
}

static enum km_err read_children(struct reader *reader, struct km_node *node, unsigned depth)
{
    size_t n_max = node->kind == KM_NODE_LIST ? KM_YAML_ITEMS_MAX : KM_YAML_KEYS_MAX;

    if (depth > KM_YAML_DEPTH_MAX)
        return km_fail_at(reader->error, node->position,
                          "nested more than %d levels deep" KM_REMEDY
                          "check indentation and brackets",
                          KM_YAML_DEPTH_MAX);

    for (struct km_node **link = &node->children;; link = &(*link)->next) {
        KM_TRY(next_event(reader));

        yaml_event_type_t type = reader->event.type;
        if (type == YAML_SEQUENCE_END_EVENT || type == YAML_MAPPING_END_EVENT)
            return KM_OK;
        if (node->n_children == n_max)
            return km_fail_at(reader->error, position_of_mark(reader->event.start_mark),
                              "%.64s: more than %zu entries" KM_REMEDY "combine them with patterns",
                              node->name, n_max);

        if (node->kind == KM_NODE_LIST)
            KM_TRY(read_node(reader, node->name, depth, link));
        else
            KM_TRY(read_pair(reader, node, depth, link));

        node->n_children++;
    }
}

/* Reads the node that starts at the current event. */
static enum km_err read_node(struct reader *reader, const char *name, unsigned depth,
                             struct km_node **ret)
{
    struct km_node *node = km_arena_alloc(reader->arena, sizeof(*node));
    if (!node)
        return KM_ERR_NOMEM;

    node->position = position_of_mark(reader->event.start_mark);
    node->name = name;
    node->text = "";
    *ret = node;

    if (has_anchor_or_tag(&reader->event))
        return km_fail_at(
            reader->error, node->position,
            "YAML anchors, aliases and tags are not allowed" KM_REMEDY QUOTING_REMEDY);
    if (reader->event.type == YAML_SCALAR_EVENT)
        return read_scalar(reader, node);

    node->kind = reader->event.type == YAML_SEQUENCE_START_EVENT ? KM_NODE_LIST : KM_NODE_MAPPING;
    return read_children(reader, node, depth + 1);
}

static enum km_err read_stream(struct reader *reader, struct km_node **ret)
{
    KM_TRY(next_event(reader)); /* the start of the stream */
    KM_TRY(next_event(reader));
    if (reader->event.type != YAML_DOCUMENT_START_EVENT)
        return km_fail_at(reader->error, (struct km_position){1, 1},
                          "the policy is empty" KM_REMEDY
                          "start from the output of keymoot policy show");

    KM_TRY(next_event(reader));
    KM_TRY(read_node(reader, "policy", 0, ret));
    KM_TRY(next_event(reader)); /* the end of the document */
    KM_TRY(next_event(reader));

    if (reader->event.type != YAML_STREAM_END_EVENT)
        return km_fail_at(reader->error, position_of_mark(reader->event.start_mark),
                          "a second YAML document is not allowed" KM_REMEDY
                          "merge it with the first");
    return KM_OK;
}

enum km_err km_yaml_parse(const char *text, size_t len, struct km_arena *arena,
                          const struct km_node **ret, struct km_error *error)
{
    struct reader reader = {.arena = arena, .error = error};
    struct km_node *root = NULL;

    if (len == 0)
        text = "";

    KM_TRY(check_characters(&reader, text, len));
    if (!yaml_parser_initialize(&reader.yaml))
        return KM_ERR_NOMEM;

    yaml_parser_set_input_string(&reader.yaml, (const unsigned char *)text, len);
    enum km_err err = read_stream(&reader, &root);
    if (err == KM_OK)
        *ret = root;

    yaml_event_delete(&reader.event);
    yaml_parser_delete(&reader.yaml);
    return err;
}
