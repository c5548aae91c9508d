/* SPDX-License-Identifier: Apache-2.0
 *
 * Writes and reads the comment that names a file's base, and refuses a stale file. The comment is
 * stored with the file, so that hashes agree. It replaces an earlier one or follows the last line,
 * so that line numbers agree too. Main thread.
 */
#include "config.h"

#include "cli/governance/policy_base.h"

#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/sha256.h"

#include <inttypes.h>
#include <string.h>

#define COMMENT_START "# Keep this line: based on version "
#define COMMENT_SIZE 96
#define HASH_LEN 6 /* bytes, as in `keymoot policy history` */

/* Numbers repeat in other clusters and after a restore, so the comment has a hash as well. */
static void format_comment(uint64_t version, const uint8_t *sha256, char ret[COMMENT_SIZE])
{
    char hex[KM_HEX_SIZE(HASH_LEN)];

    snprintf(ret, COMMENT_SIZE, COMMENT_START "%" PRIu64 ", sha256:%s", version,
             km_hex_encode(sha256, HASH_LEN, hex, sizeof(hex)));
}

/* Returns the line with the comment, or the end of `text`. */
static const char *find_comment(const char *text)
{
    const char *line = strstr(text, "\n" COMMENT_START);

    return line ? line + 1 : text + strlen(text);
}

char *policy_text_with_base(const Kmw__PolicyReply *in_force)
{
    KM_CLEANUP(km_freep) char *text = km_calloc(in_force->text.len + 1, 1);
    uint8_t hash[KM_SHA256_LEN];
    char comment[COMMENT_SIZE];
    char *result = NULL;

    if (in_force->text.len > 0)
        memcpy(text, in_force->text.data, in_force->text.len);
    km_sha256(in_force->text.data, in_force->text.len, hash);
    format_comment(in_force->version, hash, comment);

    const char *line = find_comment(text);
    const char *rest = line + strcspn(line, "\n");
    bool lacks_break = line > text && line[-1] != '\n';

    km_check_allocation(asprintf(&result, "%.*s%s%s%s", (int)(line - text), text,
                                 lacks_break ? "\n" : "", comment, *rest ? rest : "\n") >= 0);
    return result;
}

unsigned policy_find_base(const char *text, const Kmw__PolicyReply *in_force)
{
    const char *line = find_comment(text);
    char comment[COMMENT_SIZE];

    for (size_t i = 0; i < in_force->n_history; i++) {
        const Kmw__PolicyVersion *version = in_force->history[i];

        if (version->sha256.len < HASH_LEN || version->version > POLICY_VERSION_MAX)
            continue;

        format_comment(version->version, version->sha256.data, comment);
        if (strncmp(line, comment, strlen(comment)) == 0)
            return (unsigned)version->version;
    }

    return 0;
}

/* `heading` points to what to print before the first phrase. */
static void print_phrase(void *heading, const char *phrase)
{
    const char **text = heading;

    if (*text)
        km_print(stderr, "%s\n", *text);
    *text = NULL;

    km_result_append("weakened", "change=%s", phrase);
    km_print_hanging(stderr, 4, "  it %s\n", phrase);
}

static bool print_phrases(struct km_policy_change change, const char *heading)
{
    change.report = print_phrase;
    change.arg = &heading;
    return km_policy_report_weakening(&change) > 0;
}

bool policy_print_weakening(struct km_policy_change change)
{
    return print_phrases(change, "Warning: this policy protects less than the one in force:");
}

enum cli_exit policy_check_base(const char *path, struct km_policy_change change, unsigned base,
                                uint64_t version)
{
    KM_CLEANUP(policy_freep) struct km_policy *policy = NULL;

    if (base == version)
        return CLI_OK;

    KM_TRY(policy_load("an earlier policy", policy_fetch(base)->text, &policy));
    change.base = policy;
    if (!print_phrases(change, "This policy would undo earlier changes:"))
        return CLI_OK;

    return KM_LOG_FAILURE(
        CLI_CONFLICT,
        "%s is not based on version %" PRIu64 ", which is in force" KM_REMEDY
        "make your change again in the output of `keymoot policy show`, or add --replaces %" PRIu64
        " if you mean to undo these changes",
        path, version, version);
}
