/* SPDX-License-Identifier: Apache-2.0
 *
 * Detects a server whose data directory was restored from an older copy. Such a directory passes
 * all local checks, but has lost votes and entries that the server acknowledged.
 *
 * Each server attaches its watermark (struct km_peer_watermark) to every Raft message, so a peer
 * that receives a vote or an acknowledgement also learns that it is durable. If a watermark is
 * older than the one that a peer has recorded, the peer says so and the sender stops with an
 * error. A starting server does not vote, lead or serve until a majority of the voters, counting
 * itself, has replied to its watermark; a member without a vote can break a tie. It needs these
 * servers anyway, and the boot wait gives the others time to object too.
 *
 * Watermarks are also announced and saved to disk once a second. A restored copy escapes this
 * check only if all servers that know better are down, or were killed before they saved the
 * watermark. The local watermark (server/disk/watermark.h) detects most of those cases.
 *
 * The announcements and their replies also measure the round trips between all members. Runs on
 * the event loop.
 */
#include "server/raft/replica_private.h"

#include "common/util/bytes.h"
#include "server/disk/disk_full.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static struct km_peer_watermark *find(struct km_replica *replica, uint64_t id)
{
    for (size_t i = 0; i < replica->n_peer_watermarks; i++)
        if (replica->peer_watermarks[i].id == id)
            return &replica->peer_watermarks[i];
    return NULL;
}

static bool is_older(const struct km_peer_watermark *announced,
                     const struct km_peer_watermark *recorded)
{
    if (announced->term != recorded->term)
        return announced->term < recorded->term;
    return announced->last < recorded->last ||
           (recorded->vote != 0 && announced->vote != recorded->vote);
}

static void send_watermark(struct km_replica *replica, uint64_t id, enum km_peer_kind kind,
                           uint64_t incarnation, uint32_t stamp_us, enum km_err err,
                           const struct km_peer_watermark *watermark)
{
    uint8_t bytes[2 * sizeof(uint64_t)]; /* term and vote */
    struct km_writer w = {bytes, 0};
    struct km_peer_control control = {.id = incarnation,
                                      .err = err,
                                      .code = stamp_us,
                                      .index = watermark->last,
                                      .bytes = bytes,
                                      .len = sizeof(bytes)};

    km_put_uint(&w, watermark->term, 8);
    km_put_uint(&w, watermark->vote, 8);
    km_replica_send_control(replica, id, kind, &control);
}

static struct km_peer_watermark decode_watermark(uint64_t id, const struct km_peer_control *control)
{
    struct km_reader r = {control->bytes, control->len, false};
    struct km_peer_watermark watermark = {.id = id, .last = control->index};

    watermark.term = km_get_uint(&r, 8);
    watermark.vote = km_get_uint(&r, 8);
    return watermark;
}

/* Adds a record for `id`. If the table is full, it replaces that of a former member. */
static struct km_peer_watermark *add(struct km_replica *replica, uint64_t id)
{
    size_t at = 0;

    if (replica->n_peer_watermarks < KM_PEER_WATERMARKS_MAX)
        at = replica->n_peer_watermarks++;
    else
        while (at + 1 < replica->n_peer_watermarks &&
               km_replica_peer(replica, replica->peer_watermarks[at].id))
            at++;

    replica->peer_watermarks[at] = (struct km_peer_watermark){.id = id};
    return &replica->peer_watermarks[at];
}

/* Records a peer's watermark. If it is older than the recorded one, notifies the peer's
 * `incarnation` and returns false. */
static bool record_watermark(struct km_replica *replica, uint64_t incarnation,
                             const struct km_peer_watermark *watermark)
{
    struct km_peer_watermark *known = find(replica, watermark->id);

    if (known && is_older(watermark, known) && !KM_MUTANT(KM_MUTANT_NO_PEER_WATERMARKS)) {
        send_watermark(replica, watermark->id, KM_PEER_WATERMARK_REPLY, incarnation, 0,
                       KM_ERR_CORRUPT, known);
        return false;
    }

    if (!known)
        known = add(replica, watermark->id);
    replica->has_unsaved_watermarks =
        replica->has_unsaved_watermarks || memcmp(known, watermark, sizeof(*watermark)) != 0;
    *known = *watermark;
    return true;
}

uint8_t *km_watermarks_attach(struct km_replica *replica, uint8_t *data, size_t *len)
{
    struct km_peer_watermark own = km_io_watermark(replica->io);
    uint8_t *longer = realloc(data, *len + KM_WATERMARK_LEN);
    struct km_writer w = {longer, *len};

    if (!longer) {
        free(data);
        return NULL;
    }

    km_put_uint(&w, own.term, 8);
    km_put_uint(&w, own.vote, 8);
    km_put_uint(&w, own.last, 8);
    *len = w.len;
    return w.data;
}

bool km_watermarks_detach(struct km_replica *replica, uint64_t from, uint64_t incarnation,
                          const uint8_t *data, size_t *len)
{
    struct km_peer_watermark watermark = {.id = from};
    struct km_reader r = {data, *len, false};

    if (*len < KM_PEER_HEADER_LEN + KM_WATERMARK_LEN)
        return false;

    *len -= KM_WATERMARK_LEN;
    (void)km_get(&r, *len);
    watermark.term = km_get_uint(&r, 8);
    watermark.vote = km_get_uint(&r, 8);
    watermark.last = km_get_uint(&r, 8);
    return KM_MUTANT(KM_MUTANT_SLOW_PEER_WATERMARKS) ||
           record_watermark(replica, incarnation, &watermark);
}

void km_watermarks_on_announcement(struct km_replica *replica, uint64_t from,
                                   const struct km_peer_control *control)
{
    struct km_peer_watermark watermark = decode_watermark(from, control);
    struct km_replica_peer *peer = km_replica_peer(replica, from);

    if (peer)
        peer->has_no_space = control->err == KM_ERR_FULL;

    if (record_watermark(replica, control->id, &watermark))
        send_watermark(replica, from, KM_PEER_WATERMARK_REPLY, control->id, control->code, KM_OK,
                       &watermark);
}

void km_watermarks_on_reply(struct km_replica *replica, uint64_t from,
                            const struct km_peer_control *control)
{
    struct km_replica_peer *peer = km_replica_peer(replica, from);
    struct km_peer_watermark known = decode_watermark(from, control);
    struct km_peer_watermark own = km_io_watermark(replica->io);
    char reason[400];

    if (control->id != replica->incarnation) /* the reply is for an earlier incarnation */
        return;
    if (peer)
        peer->has_replied = true;

    if (control->err == KM_OK) {
        if (peer)
            peer->round_trips_us[peer->n_round_trips++ % KM_REPLICA_ROUND_TRIPS] =
                (uint32_t)km_replica_now_us(replica) - control->code;
        return;
    }

    snprintf(reason, sizeof(reason),
             "this server's data directory is older than server %llu has seen it (now term %llu, "
             "entry %llu; previously term %llu, entry %llu): an old copy was restored; rebuild "
             "this server under a new id with `keymoot cluster remove`, `invite` and `join`",
             (unsigned long long)from, own.term, own.last, known.term, known.last);
    km_replica_fatal(replica, reason);
}

/* Sends this server's watermark to `id`. */
static void announce_to(struct km_replica *replica, uint64_t id)
{
    struct km_peer_watermark own = km_io_watermark(replica->io);

    send_watermark(replica, id, KM_PEER_WATERMARK, replica->incarnation,
                   (uint32_t)km_replica_now_us(replica), km_disk_is_full() ? KM_ERR_FULL : KM_OK,
                   &own);
}

void km_watermarks_tick(struct km_replica *replica)
{
    uint64_t now_us = km_replica_now_us(replica);

    /* Before libraft has started, announce on every tick to each peer that has not replied. */
    if (replica->is_started && now_us < replica->watermark_sent_us + KM_WATERMARK_INTERVAL_US)
        return;

    replica->watermark_sent_us = now_us;
    for (size_t i = 0; i < replica->n_peers; i++)
        if (replica->is_started || !replica->peers[i].has_replied)
            announce_to(replica, replica->peers[i].id);
    if (replica->has_unsaved_watermarks)
        replica->disk->ops->save_peer_watermarks(replica->disk, replica->peer_watermarks,
                                                 replica->n_peer_watermarks);
    replica->has_unsaved_watermarks = false;
}

bool km_watermarks_have_quorum(struct km_replica *replica)
{
    const struct raft_configuration *configuration = &replica->learned;
    unsigned n_voters = 0;
    unsigned n_replied = 0;
    bool has_tie_breaker = false;

    for (unsigned i = 0; i < configuration->n; i++) {
        const struct raft_server *server = &configuration->servers[i];
        const struct km_replica_peer *peer = km_replica_peer(replica, server->id);
        bool has_replied = server->id == replica->conf.id || (peer && peer->has_replied) ||
                           KM_MUTANT(KM_MUTANT_NO_PEER_WATERMARKS);

        if (server->role == RAFT_VOTER) {
            n_voters++;
            n_replied += has_replied;
        } else if (has_replied && !KM_MUTANT(KM_MUTANT_NO_TIE_BREAKER)) {
            has_tie_breaker = true;
        }
    }

    /* This server may have missed a promotion, and the others may need it for their quorum. So
     * any member without a vote, including this server, breaks a tie. */
    return 2 * n_replied + has_tie_breaker > n_voters || n_voters == 0;
}
