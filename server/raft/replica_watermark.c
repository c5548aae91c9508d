/* SPDX-License-Identifier: Apache-2.0
 *
 * Servers remember each other. A data folder that was put back from an older copy is whole, passes
 * every check of its own, and has forgotten votes and entries that it answered for. So each server
 * says with every raft message what it has on its disk (struct km_claim): whoever it promised a
 * vote or an entry knows by the same message that it has it. One that claims less than another one
 * remembers is told so and stops by name. A server that starts asks before it takes part: it
 * neither votes nor leads nor serves until as many voters have answered as make a majority with it,
 * which it needs for anything else too; the boot wait gives the others time as well.
 *
 * Once a second it is said in any case, and what was heard is kept on the disk. So what this does
 * not see is a promise of which only servers knew that are away, or that were killed within that
 * second. Of most such copies the server's own mark knows (server/disk/watermark.h). Loop thread.
 */
#include "server/raft/replica_private.h"

#include "common/util/log.h"
#include "server/disk/disk_full.h"
#include "server/util/bytes.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define CLAIM_US 1000000
#define CLAIM_LEN 24      /* behind a raft message */
#define SILENT_US 2000000 /* a server of an earlier release talks, but does not answer */

static struct km_claim *find(struct km_replica *replica, uint64_t id)
{
    for (size_t i = 0; i < replica->n_claims; i++)
        if (replica->claims[i].id == id)
            return &replica->claims[i];
    return NULL;
}

static bool is_older(const struct km_claim *now, const struct km_claim *then)
{
    if (now->term != then->term)
        return now->term < then->term;
    return now->last < then->last || (then->vote != 0 && now->vote != then->vote);
}

static void send(struct km_replica *replica, uint64_t id, enum km_peer_kind kind, uint64_t epoch,
                 enum km_err err, const struct km_claim *claim)
{
    uint8_t bytes[16];
    struct km_writer w = {bytes, 0};
    struct km_peer_note note = {.id = epoch,
                                .err = err,
                                .code = 1,
                                .index = claim->last,
                                .bytes = bytes,
                                .len = sizeof(bytes)};

    km_put_uint(&w, claim->term, 8);
    km_put_uint(&w, claim->vote, 8);
    km_replica_note(replica, id, kind, &note);
}

static struct km_claim claim_of(uint64_t id, const struct km_peer_note *note)
{
    struct km_reader r = {note->bytes, note->len, false};
    struct km_claim claim = {.id = id, .last = note->index};

    claim.term = km_get_uint(&r, 8);
    claim.vote = km_get_uint(&r, 8);
    return claim;
}

/* When there is no room, someone who is no member any more makes it. */
static struct km_claim *add(struct km_replica *replica, uint64_t id)
{
    size_t at = 0;

    if (replica->n_claims < KM_CLAIMS_MAX)
        at = replica->n_claims++;
    else
        while (at + 1 < replica->n_claims &&
               km_replica_peer(replica, replica->claims[at].id, false))
            at++;

    replica->claims[at] = (struct km_claim){.id = id};
    return &replica->claims[at];
}

/* False if it is less than `claim->id` had before; it is told so, in the life that it said it in.
 */
static bool learn(struct km_replica *replica, uint64_t epoch, const struct km_claim *claim)
{
    struct km_claim *known = find(replica, claim->id);

    if (known && is_older(claim, known) && !KM_PLANTED(KM_REPLICA_PLANT_NO_MEMORY)) {
        send(replica, claim->id, KM_PEER_CLAIM_ANSWER, epoch, KM_ERR_CORRUPT, known);
        return false;
    }

    if (!known)
        known = add(replica, claim->id);
    replica->has_new_claims = replica->has_new_claims || memcmp(known, claim, sizeof(*claim)) != 0;
    *known = *claim;
    return true;
}

uint8_t *km_claims_attach(struct km_replica *replica, uint8_t *data, size_t *len)
{
    struct km_claim own = km_io_claim(replica->io);
    uint8_t *longer = realloc(data, *len + CLAIM_LEN);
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

bool km_claims_detach(struct km_replica *replica, uint64_t from, uint64_t epoch,
                      const uint8_t *data, size_t *len)
{
    struct km_claim claim = {.id = from};
    struct km_reader r = {data, *len, false};

    if (*len < KM_PEER_HEAD_LEN + CLAIM_LEN)
        return false;

    *len -= CLAIM_LEN;
    (void)km_get(&r, *len);
    claim.term = km_get_uint(&r, 8);
    claim.vote = km_get_uint(&r, 8);
    claim.last = km_get_uint(&r, 8);
    return KM_PLANTED(KM_REPLICA_PLANT_SLOW_MEMORY) || learn(replica, epoch, &claim);
}

void km_claims_on_claim(struct km_replica *replica, uint64_t from, const struct km_peer_note *note)
{
    struct km_claim claim = claim_of(from, note);
    struct km_replica_peer *peer = km_replica_peer(replica, from, false);

    if (peer) {
        peer->has_no_space = note->err == KM_ERR_FULL;
        peer->takes_claims = note->code >= 1;
    }

    if (learn(replica, note->id, &claim))
        send(replica, from, KM_PEER_CLAIM_ANSWER, note->id, KM_OK, &claim);
}

void km_claims_on_answer(struct km_replica *replica, uint64_t from, const struct km_peer_note *note)
{
    struct km_replica_peer *peer = km_replica_peer(replica, from, false);
    struct km_claim known = claim_of(from, note);
    struct km_claim own = km_io_claim(replica->io);
    char why[300];

    if (note->id != replica->epoch) /* for an earlier life of this server */
        return;
    if (peer) {
        peer->has_answered = true;
        peer->takes_claims = note->code >= 1;
    }

    if (note->err == KM_OK)
        return;

    snprintf(why, sizeof(why),
             "this server's data are older than what server %llu remembers of them (term %llu and "
             "entry %llu; there "
             "were term %llu and entry %llu): an old copy "
             "was put back. It may not vote, lead or serve; rebuild it under a new id (keymoot "
             "cluster replace)",
             (unsigned long long)from, own.term, own.last, known.term, known.last);
    km_replica_fatal(replica, why);
}

void km_claims_say(struct km_replica *replica, uint64_t id)
{
    struct km_claim own = km_io_claim(replica->io);

    send(replica, id, KM_PEER_CLAIM, replica->epoch, km_disk_is_full() ? KM_ERR_FULL : KM_OK, &own);
}

void km_claims_tick(struct km_replica *replica)
{
    uint64_t now_us = km_replica_now_us(replica);

    /* Until it has started, to everyone who has not answered, at each tick: there is a boot wait to
     * make use of. */
    if (replica->is_started && now_us < replica->claimed_us + CLAIM_US)
        return;

    replica->claimed_us = now_us;
    for (size_t i = 0; i < replica->n_peers; i++)
        if (replica->is_started || !replica->peers[i].has_answered)
            km_claims_say(replica, replica->peers[i].id);
    if (replica->has_new_claims)
        replica->disk->ops->remember(replica->disk, replica->claims, replica->n_claims);
    replica->has_new_claims = false;
}

bool km_claims_are_answered(struct km_replica *replica)
{
    const struct raft_configuration *configuration = &replica->learned;
    uint64_t now_us = km_replica_now_us(replica);
    unsigned n_voters = 0;
    unsigned n_answered = 0;

    for (unsigned i = 0; i < configuration->n; i++) {
        const struct km_replica_peer *peer =
            km_replica_peer(replica, configuration->servers[i].id, false);

        if (configuration->servers[i].role != RAFT_VOTER)
            continue;

        n_voters++;
        n_answered += configuration->servers[i].id == replica->conf.id ||
                      KM_PLANTED(KM_REPLICA_PLANT_NO_MEMORY) ||
                      (peer && (peer->has_answered || (peer->first_heard_us != 0 &&
                                                       now_us > peer->first_heard_us + SILENT_US)));
    }

    return n_answered > n_voters / 2 || n_voters == 0;
}
