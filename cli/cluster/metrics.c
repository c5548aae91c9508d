/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster metrics: prints the samples of every server's /metrics page, without needing
 * http_address. Main thread.
 */
#include "cli/client/cluster.h"

#include "common/util/log.h"

#include <stdlib.h>
#include <string.h>

static const struct cli_column columns[] = {
    {"SERVER", "server"}, {"NAME", "name"}, {"VALUE", "value"}, {"LABELS", "labels"}, {0},
};

struct metrics_listing {
    struct km_option_list names;

    struct cli_table *table; /* for text */
    json_t *servers;         /* for JSON */
    json_t *found;           /* its keys are the names of the metrics that some server has */
};

static bool is_wanted(const struct km_option_list *names, const Kmw__MetricFamily *family)
{
    for (size_t i = 0; i < names->n; i++)
        if (strcmp(names->items[i], family->name) == 0)
            return true;
    return names->n == 0;
}

static void add_sample(const struct metrics_listing *listing, const char *server,
                       const Kmw__MetricSample *sample, json_t *samples)
{
    json_t *labels = json_object();

    for (size_t i = 0; i < sample->n_labels; i++)
        json_object_set_new(labels, sample->labels[i]->name, json_string(sample->labels[i]->value));

    /* JSON has no infinity, which becomes null. */
    if (cli_options.is_json) {
        json_array_append_new(samples, json_pack("{s:s, s:o, s:o?}", "name", sample->name, "labels",
                                                 labels, "value", json_real(sample->value)));
        return;
    }

    KM_CLEANUP(km_freep) char *text = json_dumps(labels, JSON_COMPACT);

    km_check_allocation(text != NULL);
    cli_table_cell(listing->table, "%s", server);
    cli_table_cell(listing->table, "%s", sample->name);
    cli_table_cell(listing->table, "%.15g", sample->value);
    cli_table_cell(listing->table, "%s", sample->n_labels > 0 ? text : "");
    json_decref(labels);
}

static enum cli_exit add_server(const struct metrics_listing *listing, const Kmw__Server *server)
{
    struct km_error error = {.cause = "it is down", .remedy = "see `keymoot cluster status`"};
    Kmw__Metrics body = KMW__METRICS__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    enum cli_exit code =
        server->is_up ? cluster_try_call_server(server, &request, &reply, &error) : CLI_UNREACHABLE;
    if (code != CLI_OK)
        return cli_fail_in(code, &error, "no metrics from server %s", server->name);

    json_t *samples = json_array();

    for (size_t i = 0; i < reply->metrics->n_families; i++) {
        const Kmw__MetricFamily *family = reply->metrics->families[i];

        km_check_allocation(json_object_set(listing->found, family->name, json_true()) == 0);
        for (size_t k = 0; k < family->n_samples && is_wanted(&listing->names, family); k++)
            add_sample(listing, server->name, family->samples[k], samples);
    }

    KM_CLEANUP(cluster_free_reply) Kmw__Reply *status = cluster_fetch_server_status(server);
    bool has_lease = status && status->cluster_status->lease_valid;

    if (!has_lease)
        km_log(KM_LOG_WARN, "server %s has no lease, so its view of the cluster may be out of date",
               server->name);

    json_t *entry = json_pack("{s:s, s:b, s:o}", "name", server->name, "lease_valid", has_lease,
                              "samples", samples);
    km_check_allocation(json_array_append_new(listing->servers, entry) == 0);
    return CLI_OK;
}

/* A server that does not answer does not keep the others from being listed. */
static enum cli_exit print_all(struct metrics_listing *listing,
                               const Kmw__ClusterStatusReply *status)
{
    enum cli_exit result = CLI_OK;

    if (status->n_servers == 0)
        return KM_LOG_FAILURE(
            CLI_UNREACHABLE,
            "the servers are unknown, because the one that answered has no lease" KM_REMEDY
            "see `keymoot cluster status`");

    listing->table = cli_table_new("", columns, false /* is_json */);
    listing->servers = json_array();
    listing->found = json_object();

    for (size_t i = 0; i < status->n_servers; i++) {
        enum cli_exit code = add_server(listing, status->servers[i]);

        if (code != CLI_OK)
            result = code;
    }

    for (size_t i = 0; result == CLI_OK && i < listing->names.n; i++)
        if (!json_object_get(listing->found, listing->names.items[i]))
            result = KM_LOG_FAILURE(CLI_NOT_FOUND,
                                    "no server has the metric %s" KM_REMEDY
                                    "see `keymoot cluster metrics`",
                                    listing->names.items[i]);

    if (cli_options.is_json)
        cli_json_print(json_pack("{s:O}", "servers", listing->servers));
    else
        cli_table_print(listing->table);

    json_decref(listing->found);
    json_decref(listing->servers);
    cli_table_free(listing->table);
    return result;
}

enum cli_exit cli_cluster_metrics(void)
{
    struct metrics_listing listing = {0};
    const struct km_option options[] = {
        {NULL, KM_OPT_LIST, &listing.names, "METRIC...",
         .help = "print only this metric; may be repeated"},
        {0},
    };

    cli_parse(options,
              "The samples are those of each server's /metrics page. The command requires an "
              "operator, officer or auditor certificate. The exit status is 3 if a server does not "
              "answer.",
              "keymoot_decryptions_total --context prod-operator");

    enum cli_exit code = print_all(&listing, cluster_require_status());

    free(listing.names.items);
    return code;
}
