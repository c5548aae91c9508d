/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot policy set-keys. It replaces only the lines of one issuer's `keys`, so that the file
 * keeps its comments and approvers see a short diff. The policy's parser judges the keys. Main
 * thread.
 */
#include "cli/governance/policy_file.h"

#include "common/policy/yaml_tree.h"
#include "common/util/array.h"
#include "common/util/file.h"
#include "common/util/log.h"

#include <sodium.h>
#include <string.h>

#define NUMBER_MAX 1024 /* bytes of a number in a JWK */

/* The lines of a key and its value in a text. */
struct lines {
    const char *start;
    const char *end;
    size_t indent;
};

/* Some issuers use padding, plain base64 or leading zeros, contrary to RFC 7518 2. */
static void normalize_number(json_t *value, bool strips_zeros)
{
    const int url_safe = sodium_base64_VARIANT_URLSAFE_NO_PADDING;
    const char *old = json_string_value(value);
    uint8_t bytes[NUMBER_MAX];
    char text[2 * NUMBER_MAX];
    size_t start = 0;
    size_t len = 0;

    int variant = strpbrk(old, "+/") ? sodium_base64_VARIANT_ORIGINAL_NO_PADDING : url_safe;
    if (sodium_base642bin(bytes, sizeof(bytes), old, strlen(old), "=\r\n", &len, NULL, variant))
        return;

    while (strips_zeros && start < len && bytes[start] == 0)
        start++;

    sodium_bin2base64(text, sizeof(text), bytes + start, len - start, url_safe);
    km_check_allocation(json_string_set(value, text) == 0);
}

/* Returns a new JWK with only the members that the servers read. */
static json_t *reduce(json_t *published)
{
    static const char *const names[] = {"kid", "kty", "use", "alg", "crv", "n", "e", "x", "y"};
    json_t *key = json_object();

    for (size_t i = 0; i < KM_COUNT(names); i++) {
        json_t *value = json_object_get(published, names[i]);

        if (json_string_length(value) == 0)
            continue;
        if (strlen(names[i]) == 1) /* the numbers */
            normalize_number(value, strcmp(km_json_text(published, "kty"), "RSA") == 0);
        km_check_allocation(json_object_set(key, names[i], value) == 0);
    }

    return key;
}

/* RFC 7517 4.2 and 4.3. SPIFFE has its own word for "sig". */
static bool is_for_signatures(const json_t *key)
{
    const json_t *operations = json_object_get(key, "key_ops");
    const char *use = km_json_text(key, "use");
    json_auto_t *verify = json_string("verify");
    bool may_verify = json_array_size(operations) == 0;

    for (size_t i = 0; i < json_array_size(operations); i++)
        may_verify |= json_equal(json_array_get(operations, i), verify);

    return may_verify && (!*use || strcmp(use, "sig") == 0 || strcmp(use, "jwt-svid") == 0);
}

/* True if a policy can contain `key`. */
static bool is_supported(json_t *key)
{
    json_auto_t *trial = json_pack("{si s[] s{s{ss ss s[O] s[]}}}", "format", 1, "rules", "issuers",
                                   "trial", "url", "u", "audience", "a", "keys", key, "workloads");
    KM_CLEANUP(km_freep) char *text = json_dumps(trial, 0);
    KM_CLEANUP(policy_freep) struct km_policy *policy = NULL;

    km_check_allocation(text != NULL);
    return km_policy_parse(text, strlen(text), &policy, NULL) == KM_OK;
}

/* Adds a key unless it is of no use (RFC 7517 5). `keys` is sorted by id, because some issuers
 * change the order in each reply. */
static void add_key(json_t *keys, json_t *published, size_t number)
{
    json_auto_t *key = reduce(published);
    const char *id = km_json_text(key, "kid");
    size_t at = 0;

    if (*km_json_text(published, "d") || *km_json_text(published, "k"))
        cli_exit(KM_LOG_FAILURE(
            CLI_CONF, "key %zu of the set is private or symmetric; use the public set", number));
    if (!is_for_signatures(published))
        return;

    while (at < json_array_size(keys) &&
           strcmp(km_json_text(json_array_get(keys, at), "kid"), id) < 0)
        at++;

    if (!is_supported(key))
        km_log(KM_LOG_WARN,
               "skipped key %zu of the set: it is unsupported, damaged or lacks a "
               "kid; JWTs that it signs are refused",
               number);
    else if (strcmp(km_json_text(json_array_get(keys, at), "kid"), id) != 0)
        km_check_allocation(json_array_insert(keys, at, key) == 0);
    else if (!json_equal(json_array_get(keys, at), key))
        km_log(KM_LOG_WARN, "skipped key %zu of the set: an earlier key has its kid", number);
}

/* Returns the signing keys of a JWK set (RFC 7517 5), or exits. `path` may be NULL. */
static json_t *require_keys(const char *path)
{
    json_auto_t *set = NULL;

    if (path)
        set = json_load_file(path, JSON_REJECT_DUPLICATES, NULL);
    else
        set = json_loadf(stdin, JSON_REJECT_DUPLICATES, NULL);

    const json_t *published = json_object_get(set, "keys");
    json_t *keys = json_array();

    for (size_t i = 0; i < json_array_size(published); i++)
        add_key(keys, json_array_get(published, i), i + 1);

    /* A failed download must not remove all keys. */
    if (json_array_size(keys) == 0)
        cli_exit(
            KM_LOG_FAILURE(CLI_CONF,
                           "cannot read signing keys from %s; expected the issuer's key set, "
                           "of the form {\"keys\": [...]}, with a key that the policy supports",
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
        return KM_LOG_FAILURE(CLI_CONF, "%s:%s", path, error.reason);

    for (size_t i = 0; node && names[i]; i++)
        node = node->kind == KM_NODE_MAPPING ? km_node_get(node, names[i]) : NULL;
    if (!node)
        return KM_LOG_FAILURE(CLI_CONF,
                              "%s has no issuer %s with \"keys\"; check the name, or add the "
                              "issuer with \"keys: []\"",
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

    if (km_file_edit_begin(&edit, path, KM_POLICY_TEXT_MAX, &old, &len, &error) != KM_OK)
        return cli_fail(CLI_CONF, &error);
    KM_TRY(find_keys(path, km_bytes(old, len), issuer, &position));

    struct lines lines = find_lines((const char *)old, position.line);
    if (lines.indent + 1 != position.column)
        return KM_LOG_FAILURE(CLI_CONF,
                              "%s:%u: \"keys\" does not begin its line; write the issuer without "
                              "braces, with one setting on each line",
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
              "The command changes only the file, and needs no cluster. Once the file is applied, "
              "workloads whose JWT was signed by a removed key need a new one.",
              "policy.yaml --issuer k8s --jwks jwks.json");

    json_auto_t *keys = require_keys(jwks);
    return set_keys(path, issuer, keys);
}
