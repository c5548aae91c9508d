/* SPDX-License-Identifier: Apache-2.0
 *
 * Limits against strangers. Whoever floods the door must not keep others out: at a limit the
 * newcomer is let in and the one who has stood there longest in silence is shown out, so an honest
 * client, who speaks at once, gets through. Any thread, one lock, no I/O.
 */
#include "server/net/admission.h"

#include "common/wire/sp.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>

#define SLOW_MS 1000 /* a stranger that has spoken may be shown out too after this */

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
    assert(admission->n_open == 0);
    pthread_cond_destroy(&admission->empty);
    pthread_mutex_destroy(&admission->lock);
}

static void watch(struct km_admission *admission, struct km_connection *conn)
{
    if (conn->is_watched || conn->is_gone)
        return;

    conn->is_watched = true;
    conn->watch_next = NULL;
    conn->watch_prev = admission->newest;
    *(admission->newest ? &admission->newest->watch_next : &admission->oldest) = conn;
    admission->newest = conn;
}

static void unwatch(struct km_admission *admission, struct km_connection *conn)
{
    if (!conn->is_watched)
        return;

    conn->is_watched = false;
    *(conn->watch_prev ? &conn->watch_prev->watch_next : &admission->oldest) = conn->watch_next;
    *(conn->watch_next ? &conn->watch_next->watch_prev : &admission->newest) = conn->watch_prev;
}

static void know(struct km_admission *admission, struct km_connection *conn)
{
    if (conn->is_unauthenticated)
        admission->n_unauthenticated--;
    conn->is_unauthenticated = false;
    unwatch(admission, conn);
}

/* Who has to go for a newcomer, from `source` or (NULL) from anywhere. */
static struct km_connection *choose_victim(struct km_admission *admission,
                                           const struct km_source *source, int64_t now)
{
    struct km_connection *slow = NULL;

    for (struct km_connection *conn = admission->oldest; conn; conn = conn->watch_next) {
        if (!conn->is_unauthenticated ||
            (source && memcmp(source, &conn->source, sizeof(*source)) != 0))
            continue;
        if (!conn->has_spoken)
            return conn;
        if (!slow && now - conn->born_ms > SLOW_MS)
            slow = conn;
    }

    return slow;
}

static struct km_connection **find(struct km_admission *admission, uint32_t id)
{
    struct km_connection **at = &admission->table[id % KM_ADMISSION_BUCKETS];
    while (*at && (*at)->id != id)
        at = &(*at)->next;
    return at;
}

bool km_admission_add(struct km_admission *admission, struct km_connection *conn,
                      uint32_t *ret_victim)
{
    bool is_over = false;
    bool is_admitted = true;
    struct km_connection *victim = NULL;

    *ret_victim = 0;
    pthread_mutex_lock(&admission->lock);

    unsigned n_same = 0;
    for (struct km_connection *other = admission->oldest; other; other = other->watch_next)
        n_same += other->is_unauthenticated &&
                  memcmp(&conn->source, &other->source, sizeof(conn->source)) == 0;
    is_over = n_same >= admission->unauthenticated_per_source ||
              admission->n_unauthenticated >= admission->unauthenticated_max;
    if (is_over) {
        victim = choose_victim(
            admission, n_same >= admission->unauthenticated_per_source ? &conn->source : NULL,
            conn->born_ms);
        is_admitted = victim != NULL;
    }

    if (victim) {
        *ret_victim = victim->id;
        know(admission, victim); /* out of the count at once; its pipe goes a moment later */
    }

    if (is_admitted) {
        do
            conn->id = ++admission->last_id;
        while (conn->id == 0 || *find(admission, conn->id));
        struct km_connection **bucket = &admission->table[conn->id % KM_ADMISSION_BUCKETS];
        conn->next = *bucket;
        *bucket = conn;
        conn->is_unauthenticated = true;
        admission->n_unauthenticated++;
        admission->n_open++;
        watch(admission, conn);
    }

    pthread_mutex_unlock(&admission->lock);
    return is_admitted;
}

struct km_connection *km_admission_remove(struct km_admission *admission, uint32_t id)
{
    pthread_mutex_lock(&admission->lock);
    struct km_connection **at = find(admission, id);
    struct km_connection *conn = *at;
    if (conn) {
        *at = conn->next;
        know(admission, conn);
        conn->is_gone =
            true; /* whoever has a message of it in work must not put it back on the list */
        if (--admission->n_open == 0)
            pthread_cond_signal(&admission->empty);
    }

    pthread_mutex_unlock(&admission->lock);
    return conn;
}

void km_admission_mark_active(struct km_admission *admission, struct km_connection *conn)
{
    pthread_mutex_lock(&admission->lock);
    conn->has_spoken = true;
    pthread_mutex_unlock(&admission->lock);
}

void km_admission_mark_idle(struct km_admission *admission, struct km_connection *conn)
{
    pthread_mutex_lock(&admission->lock);
    conn->has_spoken = false;
    pthread_mutex_unlock(&admission->lock);
}

void km_admission_exempt(struct km_admission *admission, struct km_connection *conn)
{
    pthread_mutex_lock(&admission->lock);
    know(admission, conn);
    pthread_mutex_unlock(&admission->lock);
}

void km_admission_set_deadline(struct km_admission *admission, struct km_connection *conn,
                               int64_t deadline)
{
    pthread_mutex_lock(&admission->lock);
    conn->deadline = deadline;
    if (deadline != 0)
        watch(admission, conn);
    else if (!conn->is_unauthenticated)
        unwatch(admission, conn);
    pthread_mutex_unlock(&admission->lock);
}

size_t km_admission_take_expired(struct km_admission *admission, int64_t now, uint32_t *ret,
                                 size_t max, size_t *ret_unauthenticated)
{
    size_t n = 0;

    *ret_unauthenticated = 0;
    pthread_mutex_lock(&admission->lock);

    for (struct km_connection *conn = admission->oldest, *next; conn && n < max; conn = next) {
        next = conn->watch_next;
        if (conn->deadline > now)
            continue;

        *ret_unauthenticated += conn->is_unauthenticated;
        ret[n++] = conn->id;
        know(admission, conn);
    }

    pthread_mutex_unlock(&admission->lock);
    return n;
}

void km_admission_close(struct km_admission *admission, uint32_t id)
{
    pthread_mutex_lock(&admission->lock);
    struct km_connection *conn = *find(admission, id);
    if (conn)
        km_pipe_close(conn->pipe);
    pthread_mutex_unlock(&admission->lock);
}

void km_admission_close_all(struct km_admission *admission)
{
    pthread_mutex_lock(&admission->lock);
    for (size_t i = 0; i < KM_ADMISSION_BUCKETS; i++)
        for (struct km_connection *conn = admission->table[i]; conn; conn = conn->next)
            km_pipe_close(conn->pipe);

    while (admission->n_open > 0)
        pthread_cond_wait(&admission->empty, &admission->lock);
    pthread_mutex_unlock(&admission->lock);
}

unsigned km_admission_count(struct km_admission *admission, unsigned *ret_open)
{
    pthread_mutex_lock(&admission->lock);
    unsigned n = admission->n_unauthenticated;
    *ret_open = admission->n_open;
    pthread_mutex_unlock(&admission->lock);
    return n;
}
