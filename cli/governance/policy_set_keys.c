/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot policy set-keys. It replaces only the lines of one issuer's `keys`, so that the file
 * keeps its comments and approvers see a short diff. Main thread.
 */
#include "cli/governance/policy_file.h"

#include "cli/core/input.h"
#include "common/policy/key_set.h"
#include "common/policy/yaml_tree.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/text.h"

#include <string.h>
#include <unistd.h>

#define KEY_SET_MAX (1 << 20) /* bytes */

/* The lines of a key and its value in a text. */
struct lines {
    const char *start;
    const char *end;
    size_t indent;
};

static void report_flaw(size_t number, enum km_key_flaw flaw)
{
    if (flaw == KM_KEY_IS_SECRET)
        cli_exit(KM_LOG_FAILURE(
            CLI_CONF, "key %zu of the set is private or symmetric" KM_REMEDY "use the public set",
            number));

    if (flaw == KM_KEY_IS_DUPLICATE)
        km_log(KM_LOG_WARN, "skipped key %zu of the set: an earlier key has its kid", number);
    else
        km_log(KM_LOG_WARN,
               "skipped key %zu of the set: it is unsupported, damaged or lacks a "
               "kid; JWTs that it signs are refused",
               number);
}

/* Returns the JSON in `path` or, if that is NULL, in standard input; or exits. */
static json_t *require_json(const char *path)
{
    const char *source = path ? path : "-";
    const char *name = cli_input_name(source);
    KM_CLEANUP(km_secret_free) struct km_secret text = KM_SECRET_EMPTY;
    struct km_error error = {0};
    json_error_t syntax;

    if (cli_input_read(source, KEY_SET_MAX, &text) != CLI_OK)
        cli_exit(CLI_CONF);

    size_t len = text.len;
    if (km_text_clean(name, text.data, &len, &error) != KM_OK)
        cli_exit(cli_fail(CLI_CONF, &error));

    /* Jansson's message quotes the input, which may be a secret that was named by mistake. */
    json_t *json = json_loadb((const char *)text.data, len, JSON_REJECT_DUPLICATES, &syntax);
    if (!json)
        cli_exit(KM_LOG_FAILURE(CLI_CONF,
                                "%s:%d:%d: not valid JSON" KM_REMEDY
                                "expected the issuer's key set, of the form {\"keys\": [...]}",
                                name, syntax.line, syntax.column));
    return json;
}

/* Returns the signing keys of a JWK set (RFC 7517 5), or exits. `path` may be NULL. */
static json_t *require_keys(const char *path)
{
    json_auto_t *set = require_json(path);
    struct km_error error = {0};
    json_t *keys = NULL;

    enum km_err err = km_key_set_read(set, report_flaw, &keys, &error);
    if (err && err != KM_ERR_PROTO)
        cli_exit(cli_fail(CLI_FAILED, &error));

    /* A failed download must not remove all keys. */
    if (json_array_size(keys) == 0)
        cli_exit(KM_LOG_FAILURE(CLI_CONF,
                                "cannot read signing keys from %s" KM_REMEDY
                                "expected the issuer's key set, of the form {\"keys\": [...]}, "
                                "with a key that the policy supports",
                                path ? path : "standard input"));
    return keys;
}

static enum cli_exit find_keys(const char *path, ProtobufCBinaryData text, const char *issuer,
                               struct km_position *ret)
{
    const char *const names[] = {"issuers", issuer, "keys", NULL};
    const struct km_node *node = NULL;
    struct km_error error = {0};
    KM_CLEANUP(km_arena_fini) struct km_arena arena = {0};

    km_arena_init(&arena);
    if (km_yaml_parse((const char *)text.data, text.len, &arena, &node, &error) != KM_OK)
        return KM_LOG_FAILURE(CLI_CONF, "%s:%s", path, KM_ERROR_TEXT(&error));

    for (size_t i = 0; node && names[i]; i++)
        node = node->kind == KM_NODE_MAPPING ? km_node_get(node, names[i]) : NULL;
    if (!node)
        return KM_LOG_FAILURE(CLI_CONF,
                              "%s has no issuer %s with \"keys\"" KM_REMEDY
                              "check the name, or add the issuer with \"keys: []\", unless the "
                              "servers fetch its keys_url",
                              path, issuer);

    *ret = node->key->position;
    return CLI_OK;
}

static const char *next_line(const char *line)
{
    const char *end = line + strcspn(line, "\n");

    return *end ? end + 1 : end;
}

/* The value continues on deeper lines. A list's dashes and last bracket may be level with its key.
 * Comments after the value belong to what follows. */
static struct lines find_lines(const char *text, unsigned line_number)
{
    for (unsigned i = 1; i < line_number; i++)
        text = next_line(text);

    struct lines lines = {text, next_line(text), strspn(text, " ")};

    for (const char *line = lines.end; *line; line = next_line(line)) {
        size_t indent = strspn(line, " ");
        char first = line[indent];

        if (first == '#' || first == '\n')
            continue;
        if (indent <= lines.indent && first != '-' && first != ']')
            break;

        lines.end = next_line(line);
    }

    return lines;
}

/* Returns the new text, which the caller frees. */
static char *replace_lines(const char *text, struct lines lines, const json_t *keys)
{
    char *replaced = NULL;
    size_t len = 0;
    FILE *out = open_memstream(&replaced, &len);

    km_check_allocation(out != NULL);

    fprintf(out, "%.*skeys:\n", (int)(lines.start + lines.indent - text), text);
    for (size_t i = 0; i < json_array_size(keys); i++) {
        fprintf(out, "%*s  - ", (int)lines.indent, "");
        json_dumpf(json_array_get(keys, i), out, JSON_SORT_KEYS);
        fputc('\n', out);
    }

    fputs(lines.end, out);
    km_check_allocation(!ferror(out) && fclose(out) == 0);
    return replaced;
}

static enum cli_exit save(const struct km_file_edit *edit, const char *old, const char *new)
{
    KM_CLEANUP(policy_freep) struct km_policy *policy = NULL;
    bool differs = strcmp(old, new) != 0;
    struct km_error error = {0};

    if (policy_parse("the new text", (const uint8_t *)new, strlen(new), &policy) != CLI_OK)
        return KM_LOG_FAILURE(CLI_CONF, "%s was not changed", edit->path);
    if (differs && km_file_edit_commit(edit, new, strlen(new), &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    km_result_set("file=%s changed=%d", edit->path, differs);
    if (differs)
        km_print(stdout, "Changed %s. The keys take effect when it is applied.\n", edit->path);
    else
        km_print(stdout, "%s already has these keys.\n", edit->path);
    return CLI_OK;
}

static enum cli_exit set_keys(const char *path, const char *issuer, const json_t *keys)
{
    KM_CLEANUP(km_file_edit_end) struct km_file_edit edit = {0};
    KM_CLEANUP(km_freep) uint8_t *old = NULL;
    struct km_position position = {0};
    struct km_error error = {0};
    size_t len = 0;

    if (km_file_edit_begin(&edit, path, KM_POLICY_TEXT_MAX, &old, &len, &error) != KM_OK ||
        km_text_clean(path, old, &len, &error) != KM_OK)
        return cli_fail(CLI_CONF, &error);
    KM_TRY(find_keys(path, km_bytes(old, len), issuer, &position));

    struct lines lines = find_lines((const char *)old, position.line);
    if (lines.indent + 1 != position.column)
        return KM_LOG_FAILURE(CLI_CONF,
                              "%s:%u: \"keys\" does not begin its line" KM_REMEDY
                              "write the issuer without braces, with one setting on each line",
                              path, position.line);

    KM_CLEANUP(km_freep) char *new = replace_lines((const char *)old, lines, keys);
    return save(&edit, (const char *)old, new);
}

enum cli_exit cli_policy_set_keys(void)
{
    const char *path = NULL;
    const char *issuer = NULL;
    const char *jwks = NULL;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &path, "FILE", .help = "policy file", .is_required = true},
        {"issuer", KM_OPT_TEXT, &issuer, "NAME", .help = "name of the issuer in the policy",
         .is_required = true},
        {"jwks", KM_OPT_TEXT, &jwks, "FILE",
         .help = "the key set that the issuer publishes (default: standard input)"},
        {0},
    };

    cli_parse(options,
              "This is for an issuer that the servers cannot reach; give any other a keys_url. "
              "The command changes only the file, and needs no cluster. Once the file is applied, "
              "workloads whose JWT was signed by a removed key need a new one.",
              "policy.yaml --issuer k8s --jwks jwks.json");

    json_auto_t *keys = require_keys(jwks);
    return set_keys(path, issuer, keys);
}
