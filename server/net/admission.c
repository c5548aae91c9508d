/* SPDX-License-Identifier: Apache-2.0
 *
 * Admission control. A flood of connections must not lock out legitimate clients. At a limit, the
 * oldest idle connection is therefore evicted in favor of the new one; a legitimate client starts
 * its handshake at once and is not idle.
 *
 * Every unauthenticated entry is in the watched list. One lock protects everything; any thread.
 */
#include "server/net/admission.h"

#include <assert.h>
#include <string.h>
#include <utlist.h>

#define SLOW_HANDSHAKE_MS 1000 /* after this, an active connection may be evicted too */

void km_admission_init(struct km_admission *admission, unsigned unauthenticated_max,
                       unsigned unauthenticated_per_source)
{
    memset(admission, 0, sizeof(*admission));
    pthread_mutex_init(&admission->lock, NULL);
    pthread_cond_init(&admission->empty, NULL);
    admission->unauthenticated_max = unauthenticated_max;
    admission->unauthenticated_per_source = unauthenticated_per_source;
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
    if (entry->is_watched || entry->is_removed)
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

static void exempt(struct km_admission *admission, struct km_admission_entry *entry)
{
    if (entry->is_unauthenticated)
        admission->n_unauthenticated--;

    entry->is_unauthenticated = false;
    unwatch(admission, entry);
}

/* A NULL `source` matches any. */
static bool is_unauthenticated_from(const struct km_admission_entry *entry,
                                    const struct km_remote_source *source)
{
    return entry->is_unauthenticated &&
           (!source || memcmp(source, &entry->source, sizeof(*source)) == 0);
}

static bool is_source_full(const struct km_admission *admission,
                           const struct km_remote_source *source)
{
    unsigned n = 0;

    for (const struct km_admission_entry *entry = admission->watched; entry; entry = entry->next)
        n += is_unauthenticated_from(entry, source);
    return n >= admission->unauthenticated_per_source;
}

/* Returns the oldest idle connection from `source`, or else the oldest slow one, or NULL. */
static struct km_admission_entry *
choose_victim(struct km_admission *admission, const struct km_remote_source *source, int64_t now_ms)
{
    struct km_admission_entry *slow = NULL;

    for (struct km_admission_entry *entry = admission->watched; entry; entry = entry->next) {
        if (!is_unauthenticated_from(entry, source))
            continue;
        if (!entry->is_active)
            return entry;
        if (!slow && now_ms - entry->opened_ms > SLOW_HANDSHAKE_MS)
            slow = entry;
    }

    return slow;
}

static bool make_room(struct km_admission *admission, const struct km_admission_entry *entry,
                      uint32_t *ret_victim)
{
    const struct km_remote_source *source = NULL;

    if (is_source_full(admission, &entry->source))
        source = &entry->source;
    else if (admission->n_unauthenticated < admission->unauthenticated_max)
        return true;

    struct km_admission_entry *victim = choose_victim(admission, source, entry->opened_ms);
    if (!victim)
        return false;

    /* The victim stops counting now, although its pipe ends a little later. */
    exempt(admission, victim);
    *ret_victim = victim->id;
    return true;
}

static struct km_admission_entry *find(struct km_admission *admission, uint32_t id)
{
    struct km_admission_entry *entry;

    HASH_FIND(hh, admission->entries, &id, sizeof(id), entry);
    return entry;
}

static bool insert(struct km_admission *admission, struct km_admission_entry *entry)
{
    do
        entry->id = ++admission->last_id;
    while (entry->id == 0 || find(admission, entry->id));

    HASH_ADD(hh, admission->entries, id, sizeof(entry->id), entry);
    if (!KM_HASH_WAS_ADDED(entry))
        return false;

    entry->is_unauthenticated = true;
    admission->n_unauthenticated++;
    watch(admission, entry);
    return true;
}

bool km_admission_add(struct km_admission *admission, struct km_admission_entry *entry,
                      uint32_t *ret_victim)
{
    *ret_victim = 0;

    pthread_mutex_lock(&admission->lock);
    bool is_added = make_room(admission, entry, ret_victim) && insert(admission, entry);
    pthread_mutex_unlock(&admission->lock);
    return is_added;
}

void km_admission_remove(struct km_admission *admission, struct km_admission_entry *entry)
{
    pthread_mutex_lock(&admission->lock);
    if (!entry->is_removed) {
        HASH_DEL(admission->entries, entry);
        exempt(admission, entry);
        entry->is_removed = true;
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
    else if (!entry->is_unauthenticated)
        unwatch(admission, entry);
    pthread_mutex_unlock(&admission->lock);
}

size_t km_admission_take_expired(struct km_admission *admission, int64_t now_ms, uint32_t *ret,
                                 size_t max, size_t *ret_unauthenticated)
{
    struct km_admission_entry *next;
    size_t n = 0;

    *ret_unauthenticated = 0;

    pthread_mutex_lock(&admission->lock);
    for (struct km_admission_entry *entry = admission->watched; entry && n < max; entry = next) {
        next = entry->next;
        if (entry->deadline_ms > now_ms)
            continue;

        *ret_unauthenticated += entry->is_unauthenticated;
        ret[n++] = entry->id;
        exempt(admission, entry);
    }

    pthread_mutex_unlock(&admission->lock);
    return n;
}

void km_admission_close(struct km_admission *admission, uint32_t id)
{
    pthread_mutex_lock(&admission->lock);
    struct km_admission_entry *entry = find(admission, id);
    if (entry)
        km_pipe_close(entry->pipe);
    pthread_mutex_unlock(&admission->lock);
}

void km_admission_close_if(struct km_admission *admission,
                           bool (*matches)(const struct km_admission_entry *entry))
{
    pthread_mutex_lock(&admission->lock);
    for (struct km_admission_entry *entry = admission->entries; entry; entry = entry->hh.next)
        if (matches(entry))
            km_pipe_close(entry->pipe);
    pthread_mutex_unlock(&admission->lock);
}

void km_admission_close_all(struct km_admission *admission)
{
    pthread_mutex_lock(&admission->lock);
    for (struct km_admission_entry *entry = admission->entries; entry; entry = entry->hh.next)
        km_pipe_close(entry->pipe);

    while (admission->entries)
        pthread_cond_wait(&admission->empty, &admission->lock);
    pthread_mutex_unlock(&admission->lock);
}

unsigned km_admission_count(struct km_admission *admission, unsigned *ret_open)
{
    pthread_mutex_lock(&admission->lock);
    unsigned n = admission->n_unauthenticated;
    *ret_open = HASH_COUNT(admission->entries);
    pthread_mutex_unlock(&admission->lock);
    return n;
}
