/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot policy init. It copies the policy in force, and writes its sections `approvers` and
 * `custodians` anew from the list of identities. A key that is pinned already stays so until it is
 * revoked, so that a second certificate with an approver's name never takes that approver's place.
 * Main thread.
 */
#include "config.h"

#include "cli/client/identity_list.h"
#include "cli/cluster/custodian.h"
#include "cli/core/diff.h"
#include "cli/governance/policy_base.h"
#include "cli/governance/policy_usage.h"

#include "common/policy/yaml_tree.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/wire/message.h"

#include <stdlib.h>
#include <string.h>

/* The officer that `keymoot cluster create` makes is no person, and its key is on a server. */
#define FOUNDING_OFFICER "officer/admin"

/* Two of them must agree, and one may be lost. */
#define QUORUM 2
#define PEOPLE_MIN 3

/* Takes the place of the starter policy. It is a format, for the cluster's name. */
#define BASE_FORMAT                                                                        \
    "# Written by `keymoot policy init`. docs/reference/policy.md describes the format.\n" \
    "format: 1\n"                                                                          \
    "cluster: %s\n"                                                                        \
    "\n"                                                                                   \
    "rules:\n"                                                                             \
    "  # " FOUNDING_OFFICER " has only founded the cluster, and keeps no rights.\n"        \
    "  - {id: officers, who: officer/*, except: " FOUNDING_OFFICER ", allow: all}\n"       \
    "  - {id: operators, who: operator/*, allow: all}\n"                                   \
    "  - {id: auditors, who: auditor/*, allow: all}\n"                                     \
    "  - {id: monitoring, who: auditor/prometheus*, forbid: [audit]}\n"                    \
    "\n"                                                                                   \
    "  # `keymoot policy draft` narrows this to what each application does.\n"             \
    "  - {id: own-tokens, who: client/*, allow: all, owner_only: true}\n"                  \
    "  - {id: kmip-namespaces, who: kmip/*, allow: all}\n"                                 \
    "\n"                                                                                   \
    "alerts:\n"                                                                            \
    "  - {id: probing, when: denials, rate: 10/m}\n"

static const char approvals[] =
    "\n"
    "approvals:\n"
    "  # Alone, an administrator can only do what can be undone.\n"
    "  - {id: two-officers, who: [officer/*, operator/*], action: all,\n"
    "     by: officer/*, need: 2}\n"
    "  # With the SO PIN, a client could otherwise erase a token or become its user.\n"
    "  - {id: so-pin, who: client/*, action: [delete-token, reset-pin],\n"
    "     by: officer/*, need: 2}\n";

struct job {
    const char *custodian_paths;
    struct km_client_conf conf;
    struct km_policy *policy; /* in force */
    struct identity_list identities;
    json_t *officers;   /* ROLE/NAME: the fingerprint in hexadecimal */
    json_t *custodians; /* likewise */
    struct km_arena arena;
};

static void job_fini(struct job *job)
{
    km_arena_fini(&job->arena);
    json_decref(job->officers);
    json_decref(job->custodians);
    identity_list_fini(&job->identities);
    km_policy_free(job->policy);
    km_client_conf_fini(&job->conf);
}

/* --- the people --- */

static void pin(json_t *people, const char *who, const uint8_t *key)
{
    char hex[KM_HEX_SIZE(KM_TLS_KEY_LEN)];

    km_hex_encode(key, KM_TLS_KEY_LEN, hex, sizeof(hex));
    km_check_allocation(json_object_set_new(people, who, json_string(hex)) == 0);
}

static void keep_pinned(const struct job *job, const struct km_pinned_key *keys, size_t n,
                        json_t *people)
{
    for (const struct km_pinned_key *each = keys; each < keys + n; each++) {
        if (identity_list_is_revoked(&job->identities, each->who, each->key))
            km_print(stderr, "Removed %s, whose key is revoked.\n", each->who);
        else
            pin(people, each->who, each->key);
    }
}

static void add_person(json_t *people, const char *who, const uint8_t *key, const char *inviter)
{
    pin(people, who, key);
    km_result_append("added", "identity=%s invited_by=%s", who, inviter);
    if (inviter[0] != '\0')
        km_print(stderr, "Added %s, whom %s invited.\n", who, inviter);
    else
        km_print(stderr, "Added %s, whom the offline CA certified.\n", who);
}

static enum cli_exit add_active(const struct job *job, enum km_role role, json_t *people)
{
    json_auto_t *pinned = json_copy(people);

    for (size_t i = 0; i < job->identities.n; i++) {
        const Kmw__IdentityInfo *entry = job->identities.entries[i];
        struct km_identity id;

        if (km_identity_parse_who(job->conf.cluster, entry->who, &id) != KM_OK || id.role != role ||
            strcmp(entry->who, FOUNDING_OFFICER) == 0 || json_object_get(pinned, entry->who))
            continue;

        if (strcmp(entry->state, "invited") == 0)
            km_log(KM_LOG_WARN, "%s is left out, and has yet to enroll", entry->who);
        if (strcmp(entry->state, "active") != 0 || entry->key.len != KM_TLS_KEY_LEN)
            continue;

        if (json_object_get(people, entry->who))
            return KM_LOG_FAILURE(CLI_CONFLICT,
                                  "%s has several keys" KM_REMEDY
                                  "keep one, with `keymoot identity revoke %s --fingerprint HEX`",
                                  entry->who, entry->who);
        add_person(people, entry->who, entry->key.data, entry->invited_by);
    }

    return CLI_OK;
}

/* Custodians of the offline CA never connect, so the cluster does not know them. */
static enum cli_exit add_custodian_files(const struct job *job)
{
    struct custodian list[KM_SHARES_MAX] = {0};
    struct km_error error = {0};
    unsigned n = 0;

    enum km_err err = custodians_read(job->custodian_paths, &job->conf, list, &n, &error);
    for (unsigned i = 0; i < n; i++) {
        const struct km_identity *id = &list[i].identity;

        if (!id->is_enrolled && !json_object_get(job->custodians, id->who) &&
            !identity_list_is_revoked(&job->identities, id->who, id->tls_key))
            add_person(job->custodians, id->who, id->tls_key, "");
    }

    custodians_fini(list);
    return err ? cli_fail(CLI_USAGE, &error) : CLI_OK;
}

static enum cli_exit check_number(const json_t *people, const char *role)
{
    if (json_object_size(people) >= PEOPLE_MIN)
        return CLI_OK;

    return KM_LOG_FAILURE(
        CLI_FAILED,
        "the policy needs %d %ss, so that one can be lost, but would have %zu" KM_REMEDY
        "invite more with `keymoot identity invite %s/NAME`, and let them enroll",
        PEOPLE_MIN, role, json_object_size(people), role);
}

static enum cli_exit find_people(struct job *job)
{
    const struct km_policy *policy = job->policy;

    KM_TRY(identity_list_fetch(NULL /* all */, &job->identities));
    keep_pinned(job, policy->approvers, policy->n_approvers, job->officers);
    keep_pinned(job, policy->custodians.keys, policy->custodians.n, job->custodians);

    KM_TRY(add_active(job, KM_ROLE_OFFICER, job->officers));
    KM_TRY(add_active(job, KM_ROLE_CUSTODIAN, job->custodians));
    if (job->custodian_paths)
        KM_TRY(add_custodian_files(job));

    KM_TRY(check_number(job->officers, "officer"));
    return check_number(job->custodians, "custodian");
}

/* --- the text --- */

static void write_keys(FILE *out, json_t *people, int indent)
{
    json_auto_t *sorted = usage_sorted(people);
    const char *who;
    json_t *key;

    json_object_foreach(sorted, who, key)
    {
        fprintf(out, "%*s%s: sha256:%s\n", indent, "", who, json_string_value(key));
    }
}

static void write_approvers(const struct job *job, FILE *out)
{
    fputs("approvers:\n", out);
    write_keys(out, job->officers, 2);
}

static void write_custodians(const struct job *job, FILE *out)
{
    const struct km_pinned_custodians *pinned = &job->policy->custodians;

    fprintf(out, "custodians:\n  quorum: %u\n  keys:\n", pinned->n > 0 ? pinned->quorum : QUORUM);
    write_keys(out, job->custodians, 4);
}

static const struct section {
    const char *name;
    void (*write)(const struct job *job, FILE *out);
} sections[] = {
    {"approvers", write_approvers},
    {"custodians", write_custodians},
    {0},
};

/* Returns the row for the section that begins in line `number`, or NULL. */
static const struct section *find_section(const struct km_node *root, unsigned number)
{
    for (const struct section *section = sections; section->name; section++) {
        const struct km_node *node = km_node_get(root, section->name);

        if (node && node->key->position.line == number)
            return section;
    }

    return NULL;
}

/* Copies `base` line by line. A section has the indented lines after its first. */
static void write_policy(const struct job *job, const char *base, const struct km_node *root,
                         FILE *out)
{
    bool is_replaced = false;
    unsigned number = 1;

    for (const char *line = base; *line; number++) {
        const struct section *section = find_section(root, number);
        int len = (int)strcspn(line, "\n");
        bool has_content = len > 0 && line[0] != '#' && line[0] != '\r';

        if (has_content && line[0] != ' ')
            is_replaced = section != NULL;
        if (section)
            section->write(job, out);
        else if (!is_replaced || !has_content)
            fprintf(out, "%.*s\n", len, line);
        line += len + (line[len] == '\n');
    }

    for (const struct section *section = sections; section->name; section++) {
        if (!km_node_get(root, section->name)) {
            fputc('\n', out);
            section->write(job, out);
        }
    }

    if (!km_node_get(root, "approvals"))
        fputs(approvals, out);
}

static enum cli_exit print_policy(struct job *job, const Kmw__PolicyReply *in_force)
{
    KM_CLEANUP(km_freep) char *base = NULL;
    KM_CLEANUP(km_freep) char *text = NULL;
    const struct km_node *root = NULL;
    size_t len = 0;

    if (km_bytes_equal(in_force->text, km_text_bytes(km_starter_policy)))
        km_check_allocation(asprintf(&base, BASE_FORMAT, job->conf.cluster) >= 0);
    else
        base = policy_text_with_base(in_force);

    FILE *out = open_memstream(&text, &len);
    km_check_allocation(out &&
                        km_yaml_parse(base, strlen(base), &job->arena, &root, NULL) == KM_OK);
    write_policy(job, base, root, out);
    km_check_allocation(fclose(out) == 0);

    cli_print_document("policy", km_bytes(text, len));
    return policy_check_text("the new policy", (uint8_t *)text, len);
}

enum cli_exit cli_policy_init(void)
{
    KM_CLEANUP(job_fini) struct job job = {.officers = json_object(), .custodians = json_object()};
    const struct km_option options[] = {
        {"custodians", KM_OPT_TEXT, &job.custodian_paths, "CRT,CRT...",
         .help = "also pin these custodians, who have certificates of the offline CA"},
        {0},
    };

    km_arena_init(&job.arena);
    cli_parse(options,
              "The command prints a policy under which dangerous changes need the votes of two "
              "officers, and nightly backups for the custodians need none. Applications keep their "
              "rights. It needs three officers and three custodians, and changes nothing.\n"
              "Repeat it when people have come or gone. It then prints the policy in force, with "
              "every active officer as an approver and every active custodian, and without those "
              "who are revoked.",
              ">policy.yaml");

    const Kmw__PolicyReply *in_force = policy_fetch(POLICY_IN_FORCE);

    KM_TRY(cluster_read_conf(cli_options.config, &job.conf));
    KM_TRY(policy_load("the policy in force", in_force->text, &job.policy));
    KM_TRY(find_people(&job));
    return print_policy(&job, in_force);
}
