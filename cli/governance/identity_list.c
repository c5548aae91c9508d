/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot identity list, and what other commands look up in the same list. Main thread.
 */
#include "config.h"

#include "cli/pki/identity.h"

#include "common/policy/syntax.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <stdlib.h>
#include <string.h>

#define ENTRIES_MAX 1000000 /* more than a cluster can have */
#define SHORT_KEY_LEN 8     /* bytes of a fingerprint that a text table shows */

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

/* The entries of all pages. They borrow from the replies. */
struct listing {
    Kmw__Reply **pages;
    size_t n_pages;
    const Kmw__IdentityInfo **entries;
    size_t n;
};

static void listing_fini(struct listing *listing)
{
    for (size_t i = 0; i < listing->n_pages; i++)
        kmw__reply__free_unpacked(listing->pages[i], NULL);
    free(listing->pages);
    free(listing->entries);
}

static enum cli_exit fetch(const char *only, struct listing *listing)
{
    Kmw__IdentityList body = KMW__IDENTITY_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);

    body.only = (char *)(only ? only : "");

    for (;;) {
        Kmw__Reply *reply = NULL;
        KM_TRY(cluster_call(cluster_connect(), &request, &reply));

        listing->pages = reallocarray(listing->pages, listing->n_pages + 1, sizeof(reply));
        km_check_allocation(listing->pages != NULL);
        listing->pages[listing->n_pages++] = reply;

        const Kmw__IdentityListReply *page = reply->identity_list;
        if (listing->n > ENTRIES_MAX)
            return KM_LOG_FAILURE(CLI_FAILED, CLUSTER_MALFORMED_REPLY);

        listing->entries =
            reallocarray(listing->entries, listing->n + page->n_entries + 1, sizeof(void *));
        km_check_allocation(listing->entries != NULL);
        for (size_t i = 0; i < page->n_entries; i++)
            listing->entries[listing->n++] = page->entries[i];

        if (!page->has_more || page->n_entries == 0)
            return CLI_OK;
        body.after = page->entries[page->n_entries - 1]->who;
    }
}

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

static void add_row(struct cli_table *table, const Kmw__IdentityInfo *info, bool is_json)
{
    char key[KM_HEX_SIZE(KM_TLS_KEY_LEN)];
    bool covers_all_keys = info->key.len == 0 && !info->is_enrolled;

    km_hex_encode(info->key.data, info->key.len, key,
                  is_json ? sizeof(key) : KM_HEX_SIZE(SHORT_KEY_LEN));

    cli_table_cell(table, "%s", info->who);
    cli_table_cell(table, "%s", info->state);
    cli_table_cell(table, "%s", issuer_of(info));
    cli_table_cell(table, "%s", covers_all_keys ? "all" : key);
    cli_table_time(table, info->expires_s * 1000);
    cli_table_cell(table, "%s", info->token);
    cli_table_cell(table, "%s", info->key_namespace);
    cli_table_cell(table, "%s", info->invited_by);
    cli_table_cell(table, "%s", info->revoked_by);
    cli_table_cell(table, "%s", info->reason);
    cli_table_time(table, info->revoked_s * 1000);
    cli_table_cell(table, "%s", info->serial);
}

enum cli_exit identity_print(const char *only, bool is_json, size_t *ret_n)
{
    KM_CLEANUP(listing_fini) struct listing listing = {0};

    KM_TRY(fetch(only, &listing));
    *ret_n = listing.n;
    if (listing.n == 0 && !is_json)
        return CLI_OK;

    struct cli_table *table = cli_table_new("identities", columns, is_json);

    cli_table_set_optional(table, "TOKEN,INVITED BY,ISSUER,NAMESPACE,REASON,REVOKED BY");
    qsort(listing.entries, listing.n, sizeof(listing.entries[0]), compare_entries);
    for (size_t i = 0; i < listing.n; i++)
        add_row(table, listing.entries[i], is_json);

    cli_table_print(table);
    cli_table_free(table);
    return CLI_OK;
}

enum cli_exit identity_list_names(json_t *names)
{
    KM_CLEANUP(listing_fini) struct listing listing = {0};
    enum cli_exit code = fetch(NULL /* only */, &listing);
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

static bool has_state(const struct listing *listing, const char *state)
{
    for (size_t i = 0; i < listing->n; i++)
        if (strcmp(listing->entries[i]->state, state) == 0)
            return true;
    return false;
}

const char *identity_fetch_state(const char *who)
{
    KM_CLEANUP(listing_fini) struct listing listing = {0};

    cli_exit_on_failure(fetch(who, &listing));

    if (has_state(&listing, "suspended"))
        return "suspended";
    if (has_state(&listing, "active"))
        return "active";
    return has_state(&listing, "revoked") && !has_state(&listing, "workload") ? "revoked" : "";
}

enum cli_exit identity_print_active_keys(const char *who)
{
    KM_CLEANUP(listing_fini) struct listing listing = {0};
    char key[KM_HEX_SIZE(KM_TLS_KEY_LEN)];
    size_t n = 0;

    KM_TRY(fetch(who, &listing));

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

    cli_parse(options,
              "Each line is a certificate key, an invitation or a revoked name. A certificate of "
              "the offline CA appears about a second after its first use. KEY is the start of the "
              "key's fingerprint; --json has all of it, and the serial number. `keymoot cluster "
              "status` lists the servers. Workloads and their issuers appear only if they are "
              "revoked or given as ROLE/NAME.",
              "--context prod-officer");

    if (only && !km_is_issuer(only))
        KM_TRY(identity_parse(only, &identity));

    KM_TRY(identity_print(only, cli_options.is_json, &n));
    if (n == 0 && !cli_options.is_json)
        printf("the cluster has not seen %s\n", only ? only : "any identity");

    return CLI_OK;
}
