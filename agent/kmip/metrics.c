/* SPDX-License-Identifier: Apache-2.0
 *
 * Counts the gateway's operations. Only the KMIP CA chooses the names of clients, so no peer can
 * make the list grow without bound. Any thread.
 */
#include "agent/kmip/metrics.h"

#include "common/net/samples.h"
#include "common/program/values.h"

#include <stdlib.h>
#include <string.h>

struct kmip_counter {
    struct kmip_counter *next;
    const char *client;
    const char *operation;
    const char *result;
    uint64_t n;
};

static const char *label_of(enum kmip_result result)
{
    switch (result) {
    case KMIP_OK:
        return "ok";
    case KMIP_ITEM_NOT_FOUND:
        return "not_found";
    case KMIP_AUTHENTICATION_FAILED:
    case KMIP_PERMISSION_DENIED:
    case KMIP_SENSITIVE:
    case KMIP_NOT_EXTRACTABLE:
        return "denied";
    case KMIP_GENERAL_FAILURE:
        return "unavailable";
    default:
        return "invalid";
    }
}

void kmip_metrics_count(struct kmip_metrics *metrics, const char *client, const char *operation,
                        enum kmip_result result)
{
    pthread_mutex_lock(&metrics->lock);

    struct kmip_counter *at = metrics->counters;
    while (at && (strcmp(at->client, client) != 0 || strcmp(at->operation, operation) != 0 ||
                  strcmp(at->result, label_of(result)) != 0))
        at = at->next;

    if (!at) {
        at = km_calloc(1, sizeof(*at));
        *at = (struct kmip_counter){metrics->counters, client, operation, label_of(result), 0};
        metrics->counters = at;
    }

    at->n++;
    pthread_mutex_unlock(&metrics->lock);
}

static enum km_http_status write_page(void *arg, const struct km_http_caller *caller, FILE *out)
{
    struct kmip_metrics *metrics = arg;
    struct km_samples samples;
    struct km_arena arena;

    (void)caller;
    km_arena_init(&arena);
    km_samples_init(&samples, &arena);

    km_samples_gauge(&samples, "kmip_cluster_available", "1 if the gateway can use its token.",
                     metrics->is_cluster_available);
    km_samples_gauge(&samples, "kmip_certificate_expiry_timestamp_seconds",
                     "When the gateway's certificate expires.", (double)metrics->certificate_end_s);
    km_samples_gauge(&samples, "kmip_connections", "Open connections.", metrics->n_connections);
    km_samples_counter(&samples, "kmip_connections_dropped_total",
                       "Connections that were closed at a limit.", (double)metrics->n_dropped);
    km_samples_counter(&samples, "kmip_handshakes_failed_total", "Failed TLS handshakes.",
                       (double)metrics->n_failed_handshakes);

    km_samples_begin(&samples, "kmip_operations_total", "counter", "KMIP operations.");
    pthread_mutex_lock(&metrics->lock);
    for (const struct kmip_counter *at = metrics->counters; at; at = at->next)
        km_samples_add(
            &samples,
            KM_LABELS("client", at->client, "operation", at->operation, "result", at->result),
            (double)at->n);
    pthread_mutex_unlock(&metrics->lock);

    if (!samples.has_failed)
        km_samples_print(&samples.reply, out);
    km_arena_fini(&arena);
    return samples.has_failed ? KM_HTTP_UNAVAILABLE : KM_HTTP_OK;
}

const struct km_http_page kmip_metrics_pages[] = {
    {"/metrics", "text/plain; version=0.0.4", write_page},
    {0},
};

void kmip_metrics_fini(struct kmip_metrics *metrics)
{
    for (struct kmip_counter *next; metrics->counters; metrics->counters = next) {
        next = metrics->counters->next;
        free(metrics->counters);
    }

    pthread_mutex_destroy(&metrics->lock);
}
