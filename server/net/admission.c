/* SPDX-License-Identifier: Apache-2.0
 *
 * Admission control. A flood of connections must not lock out legitimate clients. At a limit, an
 * old connection is therefore evicted in favor of the new one. It is taken from the source that has
 * the most, so a flood from one address displaces only that address's connections.
 *
 * Every entry that counts is in the watched list. One lock protects everything; any thread.
 */
#include "server/net/admission.h"

#include <assert.h>
#include <string.h>
#include <utlist.h>

#define SLOW_HANDSHAKE_MS 1000 /* after this, an active connection may be evicted too */

void km_admission_init(struct km_admission *admission, unsigned total_max, unsigned per_source_max,
                       km_admission_closer close)
{
    memset(admission, 0, sizeof(*admission));
    pthread_mutex_init(&admission->lock, NULL);
    pthread_cond_init(&admission->empty, NULL);
    admission->total_max = total_max;
    admission->per_source_max = per_source_max;
    admission->close = close;
}

void km_admission_fini(struct km_admission *admission)
{
    assert(!admission->entries);
    pthread_cond_destroy(&admission->empty);
    pthread_mutex_destroy(&admission->lock);
}

static void watch(struct km_admission *admission, struct km_admission_entry *entry)
{
    /* A request can still be in progress after its pipe has ended. */
    if (entry->is_watched || !entry->is_open)
        return;

    entry->is_watched = true;
    DL_APPEND(admission->watched, entry);
}

static void unwatch(struct km_admission *admission, struct km_admission_entry *entry)
{
    if (!entry->is_watched)
        return;

    entry->is_watched = false;
    DL_DELETE(admission->watched, entry);
}

/* Whether `other` counts towards the limit of the source of `entry`. */
static bool shares_source(const struct km_admission_entry *entry,
                          const struct km_admission_entry *other)
{
    return other->n_from_source > 0 &&
           memcmp(&entry->source, &other->source, sizeof(entry->source)) == 0;
}

static void exempt(struct km_admission *admission, struct km_admission_entry *entry)
{
    unwatch(admission, entry);
    if (entry->n_from_source == 0)
        return;

    entry->n_from_source = 0;
    admission->n_counted--;
    for (struct km_admission_entry *other = admission->watched; other; other = other->next)
        if (shares_source(entry, other))
            other->n_from_source--;
}

static void start_counting(struct km_admission *admission, struct km_admission_entry *entry)
{
    entry->n_from_source = 1;
    admission->n_counted++;
    for (struct km_admission_entry *other = admission->watched; other; other = other->next)
        if (shares_source(entry, other))
            entry->n_from_source = ++other->n_from_source;
}

static bool is_better_victim(const struct km_admission_entry *entry,
                             const struct km_admission_entry *older)
{
    if (entry->is_preferred != older->is_preferred)
        return older->is_preferred;
    if (entry->is_active != older->is_active)
        return older->is_active;
    return entry->n_from_source > older->n_from_source;
}

/* Evicts a connection if `entry`, which is the last in the watched list, exceeds a limit. */
static bool make_room(struct km_admission *admission, struct km_admission_entry *entry)
{
    bool is_source_full = entry->n_from_source > admission->per_source_max;
    struct km_admission_entry *victim = NULL;

    if (!is_source_full && admission->n_counted <= admission->total_max)
        return true;

    for (struct km_admission_entry *other = admission->watched; other != entry;
         other = other->next) {
        if (other->n_from_source == 0 || (is_source_full && !shares_source(entry, other)))
            continue;
        if (other->is_active && entry->opened_ms - other->opened_ms <= SLOW_HANDSHAKE_MS)
            continue;
        if (!victim || is_better_victim(other, victim))
            victim = other;
    }

    if (!victim)
        return false;

    /* The victim stops counting now, although it ends a little later. */
    exempt(admission, victim);
    admission->close(victim, KM_CLOSE_EVICTED);
    return true;
}

bool km_admission_add(struct km_admission *admission, struct km_admission_entry *entry)
{
    pthread_mutex_lock(&admission->lock);
    assert(!entry->is_open);
    entry->is_open = true;
    start_counting(admission, entry);
    watch(admission, entry);

    bool is_added = make_room(admission, entry);
    if (is_added) {
        DL_APPEND2(admission->entries, entry, prev_open, next_open);
        admission->n_open++;
    } else {
        exempt(admission, entry);
        entry->is_open = false;
    }

    pthread_mutex_unlock(&admission->lock);
    return is_added;
}

void km_admission_remove(struct km_admission *admission, struct km_admission_entry *entry)
{
    pthread_mutex_lock(&admission->lock);
    if (entry->is_open) {
        DL_DELETE2(admission->entries, entry, prev_open, next_open);
        admission->n_open--;
        exempt(admission, entry);
        entry->is_open = false;
    }

    if (!admission->entries)
        pthread_cond_signal(&admission->empty);
    pthread_mutex_unlock(&admission->lock);
}

void km_admission_mark_active(struct km_admission *admission, struct km_admission_entry *entry)
{
    pthread_mutex_lock(&admission->lock);
    entry->is_active = true;
    pthread_mutex_unlock(&admission->lock);
}

void km_admission_mark_idle(struct km_admission *admission, struct km_admission_entry *entry)
{
    pthread_mutex_lock(&admission->lock);
    entry->is_active = false;
    pthread_mutex_unlock(&admission->lock);
}

void km_admission_exempt(struct km_admission *admission, struct km_admission_entry *entry)
{
    pthread_mutex_lock(&admission->lock);
    exempt(admission, entry);
    pthread_mutex_unlock(&admission->lock);
}

void km_admission_set_deadline(struct km_admission *admission, struct km_admission_entry *entry,
                               int64_t deadline_ms)
{
    pthread_mutex_lock(&admission->lock);
    entry->deadline_ms = deadline_ms;
    if (deadline_ms != 0)
        watch(admission, entry);
    else if (entry->n_from_source == 0)
        unwatch(admission, entry);
    pthread_mutex_unlock(&admission->lock);
}

void km_admission_close_expired(struct km_admission *admission, int64_t now_ms)
{
    struct km_admission_entry *next;

    pthread_mutex_lock(&admission->lock);
    for (struct km_admission_entry *entry = admission->watched; entry; entry = next) {
        next = entry->next;
        if (entry->deadline_ms > now_ms)
            continue;

        admission->close(entry, entry->n_from_source > 0 ? KM_CLOSE_TIMED_OUT : KM_CLOSE_OTHER);
        exempt(admission, entry);
    }

    pthread_mutex_unlock(&admission->lock);
}

void km_admission_close_if(struct km_admission *admission,
                           bool (*matches)(const struct km_admission_entry *entry))
{
    pthread_mutex_lock(&admission->lock);
    for (struct km_admission_entry *entry = admission->entries; entry; entry = entry->next_open)
        if (matches(entry))
            admission->close(entry, KM_CLOSE_OTHER);
    pthread_mutex_unlock(&admission->lock);
}

void km_admission_close_all(struct km_admission *admission)
{
    pthread_mutex_lock(&admission->lock);
    for (struct km_admission_entry *entry = admission->entries; entry; entry = entry->next_open)
        admission->close(entry, KM_CLOSE_OTHER);

    while (admission->entries)
        pthread_cond_wait(&admission->empty, &admission->lock);
    pthread_mutex_unlock(&admission->lock);
}

unsigned km_admission_count(struct km_admission *admission, unsigned *ret_open)
{
    pthread_mutex_lock(&admission->lock);
    unsigned n = admission->n_counted;
    *ret_open = admission->n_open;
    pthread_mutex_unlock(&admission->lock);
    return n;
}
