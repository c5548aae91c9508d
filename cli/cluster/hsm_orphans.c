/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot hsm orphans: lists the objects that keymoot created in an HSM and has no record of. The
 * server decides which of them may be destroyed; see server/service/ops/cluster/hsm_objects.c.
 */
#include "cli/cluster/hsm_objects.h"
#include "cli/core/daemon.h"
#include "common/util/array.h"
#include "common/util/try.h"

#define MIN_AGE_S 3600 /* far longer than a key generation may take */

static const struct cli_column columns[] = {
    {"ID", "id"},     {"LABEL", "label"},   {"CLASS", "class"},
    {"TYPE", "type"}, {"STATUS", "status"}, {0},
};

static const struct category {
    Kmw__HsmObject__Kind kind;
    const char *status;
    const char *why_kept; /* printed as a note; NULL for an orphan */
} categories[] = {
    {KMW__HSM_OBJECT__KIND__ORPHAN, "orphan: no record", NULL},
    {KMW__HSM_OBJECT__KIND__TRANSPORT, "orphan: unfinished join", NULL},
    {KMW__HSM_OBJECT__KIND__RECENT, "kept: recent",
     "A recent key may belong to an unfinished key generation; see --min-age."},
    {KMW__HSM_OBJECT__KIND__OTHER_HISTORY, "kept: other history",
     "A key of another history was created before a restore or recovery; another backup may "
     "need it.\n"
     "`keymoot hsm adopt --token LABEL --id ID` makes it usable again."},
};
#define N_CATEGORIES KM_COUNT(categories)

static const struct category *category_of(const Kmw__HsmObject *object)
{
    for (size_t i = 0; i < N_CATEGORIES; i++)
        if (categories[i].kind == object->kind)
            return &categories[i];
    return NULL;
}

/* Returns the number of orphans. */
static size_t print_objects(const struct hsm_objects *objects)
{
    struct cli_table *table = cli_table_new("objects", columns, false /* is_json */);
    size_t counts[N_CATEGORIES] = {0};
    size_t n_orphans = 0;
    bool is_empty = true;

    for (size_t i = 0; i < objects->n; i++) {
        const Kmw__HsmObject *object = objects->list[i];
        const struct category *category = category_of(object);
        if (!category)
            continue;

        key_name_cells(table, &object->id, &object->cka_label, object->class_, object->key_type);
        cli_table_cell(table, "%s", category->status);
        counts[category - categories]++;
        is_empty = false;
    }

    if (!is_empty)
        cli_table_print(table);
    km_result_merge(json_pack("{s:O}", "objects", cli_table_get_json(table)));
    cli_table_free(table);

    for (size_t i = 0; i < N_CATEGORIES; i++) {
        if (!categories[i].why_kept)
            n_orphans += counts[i];
        else if (counts[i] > 0)
            puts(categories[i].why_kept);
    }

    return n_orphans;
}

static enum cli_exit remove_orphans(const struct hsm_objects *objects, unsigned min_age_s)
{
    Kmw__HsmRemove body = KMW__HSM_REMOVE__INIT;
    Kmw__Request request = km_request_of(&body.base);
    enum cli_exit result = CLI_OK;
    size_t n_removed = 0;

    body.min_age_s = min_age_s;

    for (size_t i = 0; i < objects->n && result != CLI_UNREACHABLE; i++) {
        const struct category *category = category_of(objects->list[i]);
        struct km_error error = {0};
        if (!category || category->why_kept)
            continue;

        body.object = objects->list[i];
        enum cli_exit code =
            cli_status_of(cluster_try_call(objects->client, &request, NULL, &error));
        if (code == CLI_OK) {
            n_removed++;
        } else {
            hsm_object_log(KM_LOG_ERROR, body.object, KM_ERROR_TEXT(&error));
            result = code;
        }
    }

    printf("Orphans destroyed: %zu\n", n_removed);
    km_result_set("destroyed=%zu", n_removed);
    return result;
}

enum cli_exit cli_hsm_orphans(void)
{
    const char *config = KM_SERVICE_CONFIG;
    unsigned min_age_s = MIN_AGE_S;
    bool removes = false;
    const struct km_option options[] = {
        CLI_DEFAULT_SERVER_CONFIG_OPTION(&config),
        {"destroy", KM_OPT_FLAG, &removes, NULL, .help = "destroy the orphans"},
        {"min-age", KM_OPT_NUMBER, &min_age_s, "SECONDS",
         .help = "keep keys younger than this (default: 3600)", .max = UINT_MAX},
        {0},
    };
    KM_CLEANUP(hsm_objects_close) struct hsm_objects objects = {0};

    cli_parse(options,
              "Orphans are the transport keys of unfinished joins, and keys that keymoot generated "
              "in the HSM but no token refers to. Adopted keys, and keys from before a restore, "
              "are never orphans. The server must be running.",
              "--server-config /etc/keymoot/server.conf");
    KM_TRY(hsm_objects_open(config, min_age_s, &objects));

    size_t n_orphans = print_objects(&objects);
    printf("Orphans: %zu%s\n", n_orphans,
           n_orphans > 0 && !removes ? "; add --destroy to destroy them" : "");
    km_result_set("orphans=%zu destroyed=%u", n_orphans, 0u);
    if (n_orphans == 0 || !removes)
        return CLI_OK;

    cluster_confirm_or_exit("Destroy these orphans in the HSM?");
    return remove_orphans(&objects, min_age_s);
}
