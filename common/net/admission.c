/* SPDX-License-Identifier: Apache-2.0
 *
 * Admission control. A flood of connections must not lock out legitimate clients. At a limit, an
 * old connection is therefore evicted in favor of the new one. It is taken from the source that has
 * the most, so a flood from one address displaces only that address's connections.
 *
 * Every entry that counts is in the watched list. One lock protects everything; any thread.
 */
#include "common/net/admission.h"

#include "common/util/hash_table.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>
#include <utlist.h>

#define SLOW_HANDSHAKE_MS 1000 /* after this, an active connection may be evicted too */
#define POSTPONEMENT_MS 2000   /* see may_stay */
#define CANDIDATES_MAX 256     /* per list, so that an eviction stays cheap with a high limit */

struct km_admission_source {
    struct km_remote_source key;
    struct km_admission_entry *entries; /* those that count, oldest first */
    unsigned n_entries;
    UT_hash_handle hh;
};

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
    /* NOLINTNEXTLINE(clang-analyzer-core.NullDereference): a head without `next` is alone */
    DL_DELETE(admission->watched, entry);
}

static void exempt(struct km_admission *admission, struct km_admission_entry *entry)
{
    struct km_admission_source *source = entry->counted_in;

    unwatch(admission, entry);
    if (!source)
        return;

    entry->counted_in = NULL;
    admission->n_counted--;
    /* NOLINTNEXTLINE(clang-analyzer-core.NullDereference): a head without `next` is alone */
    DL_DELETE2(source->entries, entry, prev_in_source, next_in_source);
    if (--source->n_entries == 0) {
        HASH_DEL(admission->sources, source);
        free(source);
    }
}

/* Returns false if out of memory. */
static bool start_counting(struct km_admission *admission, struct km_admission_entry *entry)
{
    struct km_admission_source *source;

    HASH_FIND(hh, admission->sources, &entry->source, sizeof(entry->source), source);
    if (!source) {
        source = calloc(1, sizeof(*source));
        if (!source)
            return false;

        source->key = entry->source;
        HASH_ADD(hh, admission->sources, key, sizeof(source->key), source);
        if (!KM_HASH_WAS_ADDED(source)) {
            free(source);
            return false;
        }
    }

    entry->counted_in = source;
    admission->n_counted++;
    DL_APPEND2(source->entries, entry, prev_in_source, next_in_source);
    source->n_entries++;
    return true;
}

/* True if `other` should make room for `entry`, rather than `victim`, which may be NULL. */
static bool is_better_victim(const struct km_admission_entry *other,
                             const struct km_admission_entry *victim,
                             const struct km_admission_entry *entry)
{
    if (other == entry || !other->counted_in)
        return false;

    unsigned n_from_source = other->counted_in->n_entries;
    bool is_slow = entry->opened_ms - other->opened_ms > SLOW_HANDSHAKE_MS;
    bool has_larger_source = n_from_source > entry->counted_in->n_entries;

    /* Let a handshake finish, unless it is slow or its source has more places than the new one. */
    if (other->is_active && !is_slow && !has_larger_source)
        return false;

    if (!victim)
        return true;
    if (other->is_preferred != victim->is_preferred)
        return victim->is_preferred;
    if (other->is_active != victim->is_active)
        return victim->is_active;
    return n_from_source > victim->counted_in->n_entries;
}

/* Evicts a connection if the new `entry` exceeds a limit. Returns false if it cannot. */
static bool make_room(struct km_admission *admission, struct km_admission_entry *entry)
{
    bool is_source_full = entry->counted_in->n_entries > admission->per_source_max;
    struct km_admission_entry *victim = NULL;

    if (!is_source_full && admission->n_counted <= admission->total_max)
        return true;

    /* A source that has most of the places must not take even the idle ones of another. */
    is_source_full |= entry->counted_in->n_entries > admission->total_max / 2 + 1;

    struct km_admission_entry *other = is_source_full ? NULL : admission->watched;
    for (unsigned n = 0; other && n < CANDIDATES_MAX; n++, other = other->next)
        if (is_better_victim(other, victim, entry))
            victim = other;

    /* The oldest connections may all predate a flood, so consider the new one's source too. */
    other = entry->counted_in->entries;
    for (unsigned n = 0; other && n < CANDIDATES_MAX; n++, other = other->next_in_source)
        if (is_better_victim(other, victim, entry))
            victim = other;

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
    watch(admission, entry);

    bool is_added = start_counting(admission, entry) && make_room(admission, entry);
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

void km_admission_set_active(struct km_admission *admission, struct km_admission_entry *entry,
                             bool is_active)
{
    pthread_mutex_lock(&admission->lock);
    entry->is_active = is_active;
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
    else if (!entry->counted_in)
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

        if (admission->may_stay && admission->may_stay(entry)) {
            entry->deadline_ms = now_ms + POSTPONEMENT_MS;
            continue;
        }

        admission->close(entry, entry->counted_in ? KM_CLOSE_TIMED_OUT : KM_CLOSE_OTHER);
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
