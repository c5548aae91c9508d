/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot identity list, and what other commands look up in the same list. Main thread.
 */
#include "config.h"

#include "cli/pki/identity.h"

#include "cli/client/identity_list.h"
#include "common/policy/syntax.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <stdlib.h>
#include <string.h>

static const struct cli_column columns[] = {
    {"IDENTITY", "identity"},
    {"STATE", "state"},
    {"ISSUER", "issuer"},
    {"KEY", "key"},
    {"EXPIRES", "expires"},
    {"TOKEN", "token"},
    {"NAMESPACE", "namespace"},
    {"INVITED BY", "invited_by"},
    {"REVOKED BY", "revoked_by"},
    {"REASON", "reason"},
    {NULL, "revoked"},
    {NULL, "serial"},
    {0},
};

static int compare_entries(const void *left, const void *right)
{
    const Kmw__IdentityInfo *a = *(const Kmw__IdentityInfo *const *)left;
    const Kmw__IdentityInfo *b = *(const Kmw__IdentityInfo *const *)right;
    int order = strcmp(a->who, b->who);

    if (order == 0)
        order = strcmp(a->state, b->state);
    return order != 0 ? order : (a->expires_s < b->expires_s) - (a->expires_s > b->expires_s);
}

static const char *issuer_of(const Kmw__IdentityInfo *info)
{
    if (km_is_kmip_client(info->who))
        return "kmip";
    return info->is_enrolled || km_is_issuer(info->who) ? "cluster" : "ca";
}

static bool covers_all_keys(const Kmw__IdentityInfo *info)
{
    return info->key.len == 0 && !info->is_enrolled;
}

static void add_row(struct cli_table *table, const Kmw__IdentityInfo *info, bool is_json)
{
    char key[KM_HEX_SIZE(KM_TLS_KEY_LEN)];

    km_hex_encode(info->key.data, info->key.len, key,
                  is_json ? sizeof(key) : KM_HEX_SIZE(IDENTITY_SHORT_KEY_LEN));

    cli_table_cell(table, "%s", info->who);
    cli_table_cell(table, "%s", info->state);
    cli_table_cell(table, "%s", issuer_of(info));
    cli_table_cell(table, "%s", covers_all_keys(info) ? "all" : key);
    cli_table_time(table, info->expires_s * 1000);
    cli_table_cell(table, "%s", info->token);
    cli_table_cell(table, "%s", info->key_namespace);
    cli_table_cell(table, "%s", info->invited_by);
    cli_table_cell(table, "%s", info->revoked_by);
    cli_table_cell(table, "%s", info->reason);
    cli_table_time(table, info->revoked_s * 1000);
    cli_table_cell(table, "%s", info->serial);
}

/* The servers report a suspension or revocation both for the name and for each of its keys. The
 * rows of a suspended identity's keys remain, because one of them may have to be revoked. */
static bool repeats(const Kmw__IdentityInfo *entry, const Kmw__IdentityInfo *other)
{
    if (strcmp(entry->state, other->state) != 0 || entry->revoked_s != other->revoked_s)
        return false;
    if (strcmp(entry->state, "suspended") == 0)
        return covers_all_keys(entry) && !covers_all_keys(other);
    return strcmp(entry->state, "revoked") == 0 && covers_all_keys(other) &&
           !covers_all_keys(entry);
}

static bool has_entry_of(const struct identity_list *listing, size_t at, const char *who)
{
    return at < listing->n && strcmp(listing->entries[at]->who, who) == 0;
}

/* Returns the position of the first entry of the same identity. The listing must be sorted. */
static size_t first_of(const struct identity_list *listing, size_t at)
{
    while (at > 0 && has_entry_of(listing, at - 1, listing->entries[at]->who))
        at--;
    return at;
}

/* Returns the position of the entry that the one at `at` repeats, or else `at`. */
static size_t find_original(const struct identity_list *listing, size_t at)
{
    const Kmw__IdentityInfo *entry = listing->entries[at];

    for (size_t i = first_of(listing, at); has_entry_of(listing, i, entry->who); i++)
        if (repeats(entry, listing->entries[i]))
            return i;
    return at;
}

/* A repetition has no row, but JSON keeps its fingerprint and serial number in that of `at`. */
static void add_covered(json_t *rows, const struct identity_list *listing, size_t at)
{
    struct cli_table *covered = cli_table_new("", columns, true /* is_json */);
    const Kmw__IdentityInfo *entry = listing->entries[at];

    for (size_t i = first_of(listing, at); has_entry_of(listing, i, entry->who); i++)
        if (i != at && find_original(listing, i) == at)
            add_row(covered, listing->entries[i], true /* is_json */);

    json_t *row = json_array_get(rows, json_array_size(rows) - 1);

    km_check_allocation(json_object_set(row, "covers", cli_table_get_json(covered)) == 0);
    cli_table_free(covered);
}

enum cli_exit identity_print(const char *only, bool is_json, size_t *ret_n)
{
    KM_CLEANUP(identity_list_fini) struct identity_list listing = {0};

    KM_TRY(identity_list_fetch(only, &listing));
    *ret_n = listing.n;
    if (listing.n == 0 && !is_json)
        return CLI_OK;

    struct cli_table *table = cli_table_new("identities", columns, is_json);

    cli_table_set_optional(table, "TOKEN,INVITED BY,ISSUER,NAMESPACE,REASON,REVOKED BY");
    qsort(listing.entries, listing.n, sizeof(listing.entries[0]), compare_entries);
    for (size_t i = 0; i < listing.n; i++) {
        if (find_original(&listing, i) != i)
            continue;

        add_row(table, listing.entries[i], is_json);
        if (is_json)
            add_covered(cli_table_get_json(table), &listing, i);
    }

    cli_table_print(table);
    cli_table_free(table);
    return CLI_OK;
}

enum cli_exit identity_list_names(json_t *names)
{
    KM_CLEANUP(identity_list_fini) struct identity_list listing = {0};
    enum cli_exit code = identity_list_fetch(NULL /* only */, &listing);
    enum km_role role;

    for (size_t i = 0; i < listing.n; i++) {
        const char *who = listing.entries[i]->who;
        bool is_valid = strcmp(listing.entries[i]->state, "revoked") != 0 ||
                        json_is_true(json_object_get(names, who));

        if (km_parse_who(who, &role) && role != KM_ROLE_SERVER)
            km_check_allocation(json_object_set_new(names, who, json_boolean(is_valid)) == 0);
    }

    return code;
}

static bool has_state(const struct identity_list *listing, const char *state)
{
    for (size_t i = 0; i < listing->n; i++)
        if (strcmp(listing->entries[i]->state, state) == 0)
            return true;
    return false;
}

const char *identity_fetch_state(const char *who)
{
    KM_CLEANUP(identity_list_fini) struct identity_list listing = {0};

    cli_exit_on_failure(identity_list_fetch(who, &listing));

    if (has_state(&listing, "suspended"))
        return "suspended";
    if (has_state(&listing, "active"))
        return "active";
    return has_state(&listing, "revoked") && !has_state(&listing, "workload") ? "revoked" : "";
}

enum cli_exit identity_print_active_keys(const char *who)
{
    KM_CLEANUP(identity_list_fini) struct identity_list listing = {0};
    char key[KM_HEX_SIZE(KM_TLS_KEY_LEN)];
    size_t n = 0;

    KM_TRY(identity_list_fetch(who, &listing));

    for (size_t i = 0; i < listing.n; i++) {
        const Kmw__IdentityInfo *info = listing.entries[i];

        if (strcmp(info->state, "active") == 0) {
            km_hex_encode(info->key.data, info->key.len, key, sizeof(key));
            printf("its key %s remains active\n", key);
            n++;
        }
    }

    if (n == 0)
        puts("the cluster has seen no other active key of it");
    return CLI_OK;
}

enum cli_exit cli_identity_list(void)
{
    const char *only = NULL;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &only, "ROLE/NAME", .help = "list only this identity"},
        {0},
    };
    struct km_identity identity;
    size_t n = 0;

    cli_parse(
        options,
        "Each line is a certificate key, an invitation or a revoked name. A certificate of "
        "the offline CA appears about a second after its first use. KEY is the start of the "
        "key's fingerprint; --json has all of it, and the serial number. `keymoot cluster "
        "status` lists the servers. Workloads and their issuers appear only if they are "
        "revoked or given as ROLE/NAME. `keymoot certificate list --expiring` sorts by expiry.",
        "--context prod-officer");

    if (only && !km_is_issuer(only))
        KM_TRY(identity_parse(only, &identity));

    KM_TRY(identity_print(only, cli_options.is_json, &n));
    if (n == 0 && only)
        return KM_LOG_FAILURE(CLI_NOT_FOUND,
                              "the cluster has not seen %s" KM_REMEDY "see `keymoot identity list`",
                              only);
    if (n == 0 && !cli_options.is_json)
        puts("the cluster has not seen any identity");

    return CLI_OK;
}
