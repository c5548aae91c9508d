/* SPDX-License-Identifier: Apache-2.0
 *
 * Holds detected alerts, as one report for each identity and rule. A report stays until this server
 * has applied it from the log, so a block has no gap between queue and store. Any thread.
 */
#include "server/service/state/alert_queue.h"

#include "common/util/hash_table.h"
#include "common/util/log_limiter.h"

#include <assert.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/queue.h>

#define KEY_MAX (KM_WHO_MAX + KM_NAME_MAX + 1)

struct entry {
    UT_hash_handle hh;
    TAILQ_ENTRY(entry) link;
    char key[KEY_MAX]; /* identity and rule */
    struct km_alert_report report;
};

struct km_alert_queue {
    pthread_mutex_t lock;
    struct entry *by_key;
    TAILQ_HEAD(, entry) entries; /* oldest first */
    atomic_size_t n_blocking;    /* entries for which is_blocking holds; read without the lock */
    uint64_t totals[KM_N_ALERT_KINDS];
};

struct km_alert_queue *km_alert_queue_new(void)
{
    struct km_alert_queue *queue = calloc(1, sizeof(*queue));

    if (!queue)
        return NULL;

    pthread_mutex_init(&queue->lock, NULL);
    TAILQ_INIT(&queue->entries);
    return queue;
}

static bool is_blocking(const struct km_alert_report *report)
{
    return report->count > 0 && report->last.blocks;
}

static void remove_entry(struct km_alert_queue *queue, struct entry *entry)
{
    HASH_DEL(queue->by_key, entry);
    TAILQ_REMOVE(&queue->entries, entry, link);
    free(entry);
}

void km_alert_queue_free(struct km_alert_queue *queue)
{
    if (!queue)
        return;

    /* NOLINTBEGIN(clang-analyzer-unix.Malloc): it misses that HASH_DEL moves the head */
    while (queue->by_key)
        remove_entry(queue, queue->by_key);
    /* NOLINTEND(clang-analyzer-unix.Malloc) */
    pthread_mutex_destroy(&queue->lock);
    free(queue);
}

static void make_key(const struct km_alert_event *event, char ret[KEY_MAX])
{
    snprintf(ret, KEY_MAX, "%s %s", event->identity.who, event->rule);
}

static struct entry *find_entry(struct km_alert_queue *queue, const struct km_alert_event *event)
{
    struct entry *entry;
    char key[KEY_MAX];

    make_key(event, key);
    HASH_FIND_STR(queue->by_key, key, entry);
    return entry;
}

static struct entry *add_entry(struct km_alert_queue *queue, const struct km_alert_event *event)
{
    struct entry *entry = calloc(1, sizeof(*entry));

    if (!entry)
        return NULL;

    make_key(event, entry->key);
    HASH_ADD_STR(queue->by_key, key, entry);
    if (!KM_HASH_WAS_ADDED(entry)) {
        free(entry);
        return NULL;
    }

    entry->report.last = *event;
    TAILQ_INSERT_TAIL(&queue->entries, entry, link);
    return entry;
}

/* Returns the report that `event` belongs to, or NULL when out of memory. */
static struct km_alert_report *report_of(struct km_alert_queue *queue,
                                         const struct km_alert_event *event)
{
    struct entry *entry = find_entry(queue, event);

    if (!entry)
        entry = add_entry(queue, event);
    if (entry)
        return &entry->report;

    KM_LOG_LIMITED(KM_LOG_ERROR, "alert rule %s: an event of %s is lost: out of memory",
                   event->rule, event->identity.who);
    return NULL;
}

static void count_event(struct km_alert_queue *queue, struct km_alert_report *report,
                        const struct km_alert_event *event)
{
    bool was_blocking = is_blocking(report);

    if (report->count++ == 0)
        report->first_ms = event->time_ms;
    report->last = *event;
    report->last.blocks |= was_blocking;

    queue->n_blocking += !was_blocking && event->blocks;
    queue->totals[event->kind]++;
}

void km_alert_queue_add(struct km_alert_queue *queue, const struct km_alert_event *event)
{
    pthread_mutex_lock(&queue->lock);
    struct km_alert_report *report = report_of(queue, event);
    if (report)
        count_event(queue, report, event);
    pthread_mutex_unlock(&queue->lock);
}

static bool has_network(const struct km_alert_report *report, const uint8_t *network)
{
    for (size_t i = 0; i < report->n_networks; i++)
        if (memcmp(report->networks[i], network, KM_ADDRESS_LEN) == 0)
            return true;
    return false;
}

void km_alert_queue_add_network(struct km_alert_queue *queue, const struct km_alert_event *event,
                                const uint8_t network[KM_ADDRESS_LEN], bool is_first)
{
    pthread_mutex_lock(&queue->lock);
    struct km_alert_report *report = report_of(queue, event);

    if (report && !has_network(report, network)) {
        if (!is_first || report->n_networks > 0)
            count_event(queue, report, event);

        /* A network that does not fit stays new. */
        if (report->n_networks < KM_REPORT_NETWORKS_MAX)
            memcpy(report->networks[report->n_networks++], network, KM_ADDRESS_LEN);
    }

    pthread_mutex_unlock(&queue->lock);
}

bool km_alert_queue_is_blocked(struct km_alert_queue *queue, const char *who,
                               char ret_rule[KM_NAME_MAX + 1])
{
    const struct entry *entry;

    if (queue->n_blocking == 0)
        return false;

    pthread_mutex_lock(&queue->lock);
    TAILQ_FOREACH (entry, &queue->entries, link) {
        if (is_blocking(&entry->report) && strcmp(entry->report.last.identity.who, who) == 0) {
            strcpy(ret_rule, entry->report.last.rule);
            break;
        }
    }
    pthread_mutex_unlock(&queue->lock);

    return entry != NULL;
}

size_t km_alert_queue_peek(struct km_alert_queue *queue, struct km_alert_report *ret, size_t max)
{
    struct entry *entry;
    size_t n = 0;

    pthread_mutex_lock(&queue->lock);
    TAILQ_FOREACH (entry, &queue->entries, link) {
        if (n == max)
            break;

        ret[n++] = entry->report;
        entry->report.is_repeated = entry->report.count > 0;
    }
    pthread_mutex_unlock(&queue->lock);

    return n;
}

void km_alert_queue_remove(struct km_alert_queue *queue, const struct km_alert_report *committed)
{
    pthread_mutex_lock(&queue->lock);
    struct entry *entry = find_entry(queue, &committed->last);
    assert(entry);

    struct km_alert_report *report = &entry->report;
    if (is_blocking(report) && report->count == committed->count)
        queue->n_blocking--;

    report->count -= committed->count;
    report->first_ms = report->last.time_ms;
    report->is_repeated = false;
    report->n_networks -= committed->n_networks;
    memmove(report->networks, report->networks + committed->n_networks,
            report->n_networks * KM_ADDRESS_LEN);

    if (report->count == 0 && report->n_networks == 0) {
        remove_entry(queue, entry);
    } else {
        TAILQ_REMOVE(&queue->entries, entry, link);
        TAILQ_INSERT_TAIL(&queue->entries, entry, link);
    }

    pthread_mutex_unlock(&queue->lock);
}

uint64_t km_alert_queue_total(struct km_alert_queue *queue, enum km_alert_kind kind)
{
    pthread_mutex_lock(&queue->lock);
    uint64_t total = queue->totals[kind];
    pthread_mutex_unlock(&queue->lock);

    return total;
}
