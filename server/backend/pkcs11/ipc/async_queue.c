/* SPDX-License-Identifier: Apache-2.0
 *
 * A letter's number is its place and how often that was used, so an answer that nobody waits for
 * any more is known as such. What hangs is found once a tick.
 */
#include "server/backend/pkcs11/ipc/async_queue.h"

#include "server/backend/pkcs11/ipc/channel.h"

#include "common/util/clock.h"
#include "common/util/secret.h"

#include "server/util/thread.h"

#include <pthread.h>
#include <stdlib.h>
#include <sys/eventfd.h>
#include <sys/socket.h>
#include <unistd.h>

#define TICK_MS 250
#define PLACES 256u /* a letter's number modulo this is its place */

struct place {
    struct km_letter letter;
    int64_t until_ms;
    uint32_t number; /* of the letter here, or of the next one */
    bool is_taken;
};

struct km_post {
    void (*heard)(void *arg, const struct km_letter *letter, enum km_err err, Kmh__Answer *answer);
    bool (*tick)(void *arg, bool is_late);
    void *arg;
    struct km_talk
        talk; /* its descriptor stays the same number: senders may just be about to use it */
    pthread_t thread;
    pthread_mutex_t lock; /* of everything below */
    pthread_cond_t change;
    struct place places[PLACES];
    uint32_t free[PLACES];
    unsigned n_free, n;
    bool is_open, stops;
};

/* --- letters --- */

static bool put(struct km_post *post, const struct km_letter *letter, unsigned patience_ms,
                uint32_t *ret_number)
{
    int64_t until_ms = km_now_ms() + patience_ms;
    bool is_put;

    pthread_mutex_lock(&post->lock);
    is_put = post->is_open && post->n_free > 0;
    if (is_put) {
        struct place *place = &post->places[post->free[--post->n_free]];
        *ret_number = place->number;
        place->letter = *letter;
        place->until_ms = until_ms;
        place->is_taken = true;
    }

    pthread_mutex_unlock(&post->lock);
    return is_put;
}

static void free_place(struct km_post *post, uint32_t number)
{
    pthread_mutex_lock(&post->lock);
    post->free[post->n_free++] = number % PLACES;
    if (post->n_free == post->n)
        pthread_cond_broadcast(&post->change);
    pthread_mutex_unlock(&post->lock);
}

/* The letter is the caller's, who frees its place when he is done. False: there is none of that
 * number. */
static bool take(struct km_post *post, uint32_t number, struct km_letter *ret)
{
    struct place *place = &post->places[number % PLACES];
    bool is_there;

    pthread_mutex_lock(&post->lock);
    is_there = place->is_taken && place->number == number;
    if (is_there) {
        *ret = place->letter;
        place->is_taken = false;
        place->number += PLACES;
    }

    pthread_mutex_unlock(&post->lock);
    return is_there;
}

static void hear(struct km_post *post, uint32_t number, enum km_err err, Kmh__Answer *answer)
{
    struct km_letter letter;

    if (!take(post, number, &letter)) {
        km_keeper_release(answer);
        return;
    }

    post->heard(post->arg, &letter, err, answer);
    free_place(post, number);
}

static bool is_any_late(struct km_post *post)
{
    int64_t now = km_now_ms();
    bool is_late = false;

    pthread_mutex_lock(&post->lock);
    for (unsigned i = 0; i < post->n && !is_late; i++)
        is_late = post->places[i].is_taken && now > post->places[i].until_ms;
    pthread_mutex_unlock(&post->lock);
    return is_late;
}

/* --- the thread --- */

/* Under the lock, which it leaves meanwhile. */
static void lose_all(struct km_post *post, enum km_err err)
{
    for (unsigned i = 0; i < post->n; i++) {
        uint32_t number = post->places[i].number;
        pthread_mutex_unlock(&post->lock);
        hear(post, number, err, NULL);
        pthread_mutex_lock(&post->lock);
    }
}

static void hear_all(struct km_post *post)
{
    int64_t next_ms = km_now_ms() + TICK_MS;
    enum km_err err;

    km_talk_patience(&post->talk, TICK_MS);
    do {
        ProtobufCMessage *message = NULL;
        err = km_talk_receive(&post->talk, &kmh__answer__descriptor, &message);
        if (err == KM_OK)
            hear(post, post->talk.number, KM_OK, (Kmh__Answer *)message);
        if (km_now_ms() < next_ms)
            continue;

        next_ms = km_now_ms() + TICK_MS;
        if (post->tick(post->arg, is_any_late(post))) {
            pthread_mutex_lock(&post->lock);
            lose_all(post, KM_ERR_BUSY);
            pthread_mutex_unlock(&post->lock);
        }
    } while (err == KM_OK || err == KM_ERR_TIMEOUT);

    shutdown(post->talk.fd, SHUT_RDWR); /* who sends now hears of it */
}

static void *serve(void *arg)
{
    struct km_post *post = arg;

    pthread_mutex_lock(&post->lock);
    while (!post->stops) {
        if (!post->is_open) {
            pthread_cond_wait(&post->change, &post->lock);
            continue;
        }

        pthread_mutex_unlock(&post->lock);
        hear_all(post);
        pthread_mutex_lock(&post->lock);
        post->is_open = false;
        lose_all(post, KM_ERR_CLOSED);
        pthread_cond_broadcast(&post->change);
    }

    pthread_mutex_unlock(&post->lock);
    return NULL;
}

/* --- its life --- */

struct km_post *km_post_new(unsigned max,
                            void (*heard)(void *arg, const struct km_letter *letter,
                                          enum km_err err, Kmh__Answer *answer),
                            bool (*tick)(void *arg, bool is_late), void *arg)
{
    struct km_post *post = calloc(1, sizeof(*post));

    if (!post)
        return NULL;

    post->heard = heard;
    post->tick = tick;
    post->arg = arg;
    post->n = max < PLACES ? max : PLACES;

    for (uint32_t i = 0; i < post->n; i++)
        post->free[post->n_free++] = post->places[i].number = i;
    pthread_mutex_init(&post->lock, NULL);
    pthread_cond_init(&post->change, NULL);
    km_talk_init(&post->talk, eventfd(0, EFD_CLOEXEC)); /* keeps the number */
    if (post->talk.fd >= 0 && km_thread_start(&post->thread, NULL, "km-post", serve, post))
        return post;

    km_talk_fini(&post->talk);
    free(post);
    return NULL;
}

void km_post_free(struct km_post *post)
{
    if (!post)
        return;

    km_post_close(post);
    pthread_mutex_lock(&post->lock);
    post->stops = true;
    pthread_cond_broadcast(&post->change);
    pthread_mutex_unlock(&post->lock);
    pthread_join(post->thread, NULL);
    km_talk_fini(&post->talk);
    pthread_cond_destroy(&post->change);
    pthread_mutex_destroy(&post->lock);
    free(post);
}

void km_post_open(struct km_post *post, int fd)
{
    km_talk_renew(&post->talk, fd);
    pthread_mutex_lock(&post->lock);
    post->is_open = true;
    pthread_cond_broadcast(&post->change);
    pthread_mutex_unlock(&post->lock);
}

void km_post_close(struct km_post *post)
{
    shutdown(post->talk.fd, SHUT_RDWR);
    pthread_mutex_lock(&post->lock);

    while (post->is_open)
        pthread_cond_wait(&post->change, &post->lock);
    pthread_mutex_unlock(&post->lock);
    km_post_settle(post);
}

void km_post_settle(struct km_post *post)
{
    pthread_mutex_lock(&post->lock);
    while (post->n_free < post->n)
        pthread_cond_wait(&post->change, &post->lock);
    pthread_mutex_unlock(&post->lock);
}

/* --- senders --- */

bool km_post_is_busy(struct km_post *post)
{
    bool is_busy;

    pthread_mutex_lock(&post->lock);
    is_busy = post->n_free < post->n;
    pthread_mutex_unlock(&post->lock);
    return is_busy;
}

bool km_post_send(struct km_post *post, const struct km_letter *letter, const Kmh__Call *call,
                  unsigned patience_ms)
{
    struct km_packet packet;
    struct km_letter own;

    /* The letter may be heard, and what `call` points to be gone, as soon as it has its place. */
    if (!km_packet_pack(&packet, &call->base))
        return false;
    if (!put(post, letter, patience_ms, &packet.number)) {
        km_wipe(packet.body, packet.len);
        return false;
    }

    uint32_t number = packet.number;
    if (km_packet_send(&packet, post->talk.fd) || !take(post, number, &own))
        return true;

    free_place(post, number);
    return false;
}
