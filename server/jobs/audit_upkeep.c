/* SPDX-License-Identifier: Apache-2.0
 *
 * Passes the audit head up to the replicated log, and the committed head and the policy's limits
 * down to the audit log. These are two jobs, because a proposal can block for seconds.
 *
 * The first also copies this server's audit log, and its copies of former members' logs, to two
 * other members: the holders. They follow from the membership alone, so they stay the same across
 * restarts and outages. A copy only grows at its end, so a new holder must receive all old records
 * before any new one. With two holders, one of them usually stays current meanwhile. Each round
 * asks a holder where each copy ends, unless the cluster is idle. If it lacks many records, it gets
 * them as compressed segments, and otherwise as lines.
 */
#include "config.h"

#include "common/audit/cache.h"
#include "common/audit/page.h"
#include "common/client/client.h"
#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/audit/copy.h"
#include "server/disk/directory.h"
#include "server/jobs/jobs_private.h"
#include "server/service/state/policy_cache.h"

#include <inttypes.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/stat.h>

#define COMMIT_PERIOD_MS 1000
#define MAINTENANCE_PERIOD_MS 250
#define START_PERIOD_MS 10 /* the server serves nothing until the first comparison */
#define TIMEOUT_MS 2000

#define HOLDERS 2
#define PACKED_MAX 4        /* segments that a round keeps for its next holder */
#define TURN_MS 400         /* after which a holder that is catching up yields to the next */
#define RECHECK_MS 10000    /* after which an idle holder is asked whether it has lost records */
#define WARN_AFTER_MS 10000 /* of failures; a new member is refused until all know it */

enum result { RESULT_FAILED, RESULT_BEHIND, RESULT_CURRENT };

struct round {
    const struct km_job_env *env;
    uint64_t head; /* the last record of this server to copy */
    struct km_members members;
    char lines[KM_AUDIT_PAGE_MAX];
    struct km_packed_segment *packed[PACKED_MAX];

    /* The turn of one holder: */
    const struct km_member *member;
    struct km_client *client;
    struct km_audit_chain copied; /* the end of the copy that it was last asked about */
    int64_t end_ms;
    struct km_error error;
};

/* --- one holder --- */

static bool send_request(struct round *round, Kmw__AuditCopy *body)
{
    Kmw__Request request = km_request_of(&body->base);
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;

    enum km_err err = km_client_call(round->client, &request, true /* retryable */, &reply);
    bool is_done = !err && reply->result_case == KMW__REPLY__RESULT_AUDIT_COPY &&
                   reply->audit_copy->hash.len == KM_AUDIT_HASH_LEN;

    if (is_done) {
        round->copied.sequence = reply->audit_copy->sequence;
        memcpy(round->copied.hash, reply->audit_copy->hash.data, KM_AUDIT_HASH_LEN);
    } else {
        km_error_set(&round->error, "%s", err ? km_err_text(err) : reply->reason);
        km_client_disconnect(round->client); /* reconnecting loads a renewed certificate */
    }

    return is_done;
}

static bool send_lines(struct round *round, uint64_t server, char *lines, size_t len)
{
    Kmw__AuditCopy body = KMW__AUDIT_COPY__INIT;

    body.server = server;
    body.lines = km_bytes(lines, len);
    return send_request(round, &body);
}

/* Returns the records after round->copied, or NULL if memory runs out. The holders usually lack the
 * same ones. */
static struct km_packed_segment *pack_after(struct round *round, uint64_t server, uint64_t head)
{
    size_t i = 0;

    for (; i < PACKED_MAX && round->packed[i]; i++)
        if (round->packed[i]->server == server &&
            km_audit_chain_equal(&round->packed[i]->after, &round->copied))
            return round->packed[i];

    struct km_packed_segment **slot = &round->packed[MIN(i, PACKED_MAX - 1)];
    if (!*slot && !(*slot = malloc(sizeof(**slot))))
        return NULL;

    km_audit_pack(round->env->audit, server, round->copied, head, *slot);
    return *slot;
}

/* Returns false if the next records must be sent as lines. That is also the case if the holder does
 * not keep the segment: it ignores it if it is of an earlier release, and refuses all of it if one
 * record is damaged. */
static bool send_packed(struct round *round, uint64_t server, uint64_t head)
{
    Kmw__AuditCopy body = KMW__AUDIT_COPY__INIT;
    uint64_t before = round->copied.sequence;
    struct km_packed_segment *packed =
        head - before >= KM_PACKED_RECORDS_MIN ? pack_after(round, server, head) : NULL;

    if (!packed || packed->len == 0)
        return false;

    body.server = server;
    body.segment = km_bytes(packed->data, packed->len);
    return send_request(round, &body) && round->copied.sequence > before;
}

/* Reads the records after round->copied. If the log was rewritten, the first does not follow the
 * copy, and the holder would refuse it. The copy then keeps the original records and continues
 * after a gap: at the record that reports the damage, or else one record later. */
static bool read_after(struct round *round, uint64_t server, uint64_t head,
                       struct km_audit_page *page)
{
    const struct km_audit_chain *copied = &round->copied;
    Kmw__AuditRead request = KMW__AUDIT_READ__INIT;
    struct km_audit_status status;
    char dir[KM_AUDIT_DIR_MAX];

    request.server = server;
    request.from = copied->sequence + 1;
    request.to = head;

    km_audit_directory(round->env->audit, server, dir);
    if (km_audit_page_read(dir, &request, page, &round->error) != KM_OK)
        return false;
    if (page->first != request.from || km_audit_chain_equal(&page->previous, copied))
        return true;

    km_audit_status(round->env->audit, &status);
    request.from++;
    if (server == round->env->server_id)
        request.from = MAX(request.from, status.damage_record);

    if (km_audit_page_read(dir, &request, page, &round->error) != KM_OK)
        return false;

    if (page->len > 0)
        km_log(KM_LOG_ERROR,
               "audit: the log of server %" PRIu64 " differs from its copy on %s at record %" PRIu64
               "; run `keymoot audit verify`",
               server, round->member->name, copied->sequence);
    return true;
}

/* A holder keeps records for the whole retention after it has received them. Without this check,
 * two holders could pass a former member's log back and forth forever. */
static bool has_expired(struct round *round, uint64_t server, uint64_t head)
{
    const struct km_policies *policies = km_service_policies(round->env->service);
    struct km_audit_page page = {.lines = round->lines};
    Kmw__AuditFilter filter = KMW__AUDIT_FILTER__INIT;
    Kmw__AuditRead request = KMW__AUDIT_READ__INIT;
    char dir[KM_AUDIT_DIR_MAX];

    if (!policies)
        return false;

    filter.since_ms = km_utc_ms() - MIN(policies->enforced->audit.retention_ms, km_utc_ms());
    km_policies_unref(policies);
    request.server = server;
    request.from = head;
    request.to = head;
    request.filter = &filter;

    km_audit_directory(round->env->audit, server, dir);
    return km_audit_page_read(dir, &request, &page, NULL) == KM_OK && page.first != 0 &&
           page.len == 0;
}

static enum result copy_log(struct round *round, uint64_t server, uint64_t head)
{
    struct km_audit_page page = {.lines = round->lines};

    if (!send_lines(round, server, NULL, 0))
        return RESULT_FAILED;
    if (server != round->env->server_id && round->copied.sequence < head &&
        has_expired(round, server, head))
        return RESULT_CURRENT;

    while (round->copied.sequence < head && send_packed(round, server, head))
        if (round->copied.sequence < head && km_now_ms() >= round->end_ms)
            return RESULT_BEHIND;

    while (round->copied.sequence < head) {
        if (!read_after(round, server, head, &page))
            return RESULT_FAILED;
        if (page.len == 0)
            break;
        if (!send_lines(round, server, page.lines, page.len))
            return RESULT_FAILED;

        if (round->copied.sequence < page.last) {
            km_error_set(&round->error, "it does not keep the records");
            return RESULT_FAILED;
        }

        if (round->copied.sequence < head && km_now_ms() >= round->end_ms)
            return RESULT_BEHIND;
    }

    return RESULT_CURRENT;
}

static enum result copy_logs(struct round *round)
{
    struct km_audit *audit = round->env->audit;
    uint64_t servers[KM_AUDIT_COPIES_MAX];
    size_t n = km_audit_copy_list(audit, servers);

    round->end_ms = km_now_ms() + TURN_MS;

    enum result result = copy_log(round, round->env->server_id, round->head);
    if (result == RESULT_CURRENT && round->head > 0 && round->copied.sequence > round->head) {
        km_error_set(&round->error, "its copy has records that this server's log lacks" KM_REMEDY
                                    "run `keymoot audit verify`");
        return RESULT_FAILED;
    }

    /* Otherwise a former member's records would be lost when its holders are replaced too. */
    for (size_t i = 0; i < n && result == RESULT_CURRENT; i++)
        if (!km_members_find(&round->members, servers[i]))
            result = copy_log(round, servers[i], km_audit_copy_head(audit, servers[i]).sequence);

    return result;
}

/* Returns the member's entry with a client, or NULL. */
static struct km_copy_holder *holder_of(struct km_audit_upkeep *upkeep, const struct round *round,
                                        const struct km_member *member)
{
    struct km_copy_holder *unused = NULL;

    for (size_t i = 0; i < KM_REPLICA_MEMBERS_MAX; i++) {
        struct km_copy_holder *holder = &upkeep->holders[i];
        const struct km_member *owner = km_members_find(&round->members, holder->id);

        if (!owner || strcmp(owner->address, holder->address) != 0) {
            km_client_free(holder->client);
            *holder = (struct km_copy_holder){0};
            unused = holder;
        } else if (owner == member) {
            return holder;
        }
    }

    if (!unused)
        return NULL;

    unused->client =
        km_peer_client_new(upkeep->env->service->peer_checker, member, true /* is_pinned */);
    if (!unused->client)
        return NULL;

    unused->id = member->id;
    strcpy(unused->address, member->address);
    return unused;
}

static void log_result(struct km_copy_holder *holder, const struct round *round, enum result result)
{
    if (result != RESULT_FAILED) {
        if (holder->has_warned)
            km_log(KM_LOG_WARN, "audit: copying the log to %s again", round->member->name);
        holder->failing_since_ms = 0;
        holder->has_warned = false;
    } else if (holder->failing_since_ms == 0) {
        holder->failing_since_ms = km_now_ms();
    } else if (!holder->has_warned && km_now_ms() > holder->failing_since_ms + WARN_AFTER_MS) {
        km_log(KM_LOG_WARN, "audit: cannot copy the log to %s: %s", round->member->name,
               KM_ERROR_TEXT(&round->error));
        holder->has_warned = true;
    }
}

static enum result copy_to(struct km_audit_upkeep *upkeep, struct round *round,
                           const struct km_member *member)
{
    struct km_copy_holder *holder = member->is_up ? holder_of(upkeep, round, member) : NULL;
    if (!holder)
        return RESULT_FAILED;

    if (holder->head == round->head && holder->applied == round->members.status.applied &&
        km_now_ms() < holder->recheck_ms)
        return RESULT_CURRENT;

    round->member = member;
    round->client = holder->client;

    enum result result = copy_logs(round);
    log_result(holder, round, result);

    holder->head = round->head;
    holder->applied = round->members.status.applied;
    holder->recheck_ms = result == RESULT_CURRENT ? km_now_ms() + RECHECK_MS : 0;
    return result;
}

/* --- all holders --- */

/* Members of other zones come first. Within each group, the order starts at the id after this
 * server's and wraps around, which spreads the copies. */
static int by_preference(const void *left, const void *right, void *arg)
{
    const struct km_member *a = left;
    const struct km_member *b = right;
    const struct km_member *self = arg;
    int is_a_near = strcmp(a->zone, self->zone) == 0;
    int is_b_near = strcmp(b->zone, self->zone) == 0;

    if (is_a_near != is_b_near)
        return is_a_near - is_b_near;
    return (a->id - self->id > b->id - self->id) - (a->id - self->id < b->id - self->id);
}

static bool copy_to_holders(struct km_audit_upkeep *upkeep, struct round *round,
                            struct km_member self)
{
    size_t n_members = round->members.status.n_members;
    size_t n_asked = 0;
    bool has_copy = false;
    bool is_current = true;

    qsort_r(round->members.list, n_members, sizeof(self), by_preference, &self);

    /* Further members stand in only while both holders fail. */
    for (size_t i = 0; i < n_members && (n_asked < HOLDERS || !has_copy); i++) {
        if (round->members.list[i].id == self.id)
            continue;

        enum result result = copy_to(upkeep, round, &round->members.list[i]);
        n_asked++;
        has_copy |= result != RESULT_FAILED;
        is_current &= result != RESULT_BEHIND;
    }

    return is_current;
}

static void round_free(struct round *round)
{
    for (size_t i = 0; i < PACKED_MAX; i++)
        free(round->packed[i]);
    free(round);
}
KM_DEFINE_CLEANUP(round_freep, struct round, round_free)

/* Sends what the holders lack, up to the durable record `head` of this server's own log. Returns
 * false if one of them needs more rounds to catch up. Blocks, usually for less than a second. */
static bool copy_round(struct km_audit_upkeep *upkeep, uint64_t head)
{
    const struct km_job_env *env = upkeep->env;

    KM_CLEANUP(round_freep)
    struct round *round = env->service->peer_checker ? malloc(sizeof(*round)) : NULL;
    if (!round)
        return true;

    km_replica_status(env->replica, &round->members.status, round->members.list,
                      KM_REPLICA_MEMBERS_MAX);
    memset(round->packed, 0, sizeof(round->packed));
    round->env = env;
    round->head = head;

    const struct km_member *self = km_members_find(&round->members, env->server_id);
    return !self || copy_to_holders(upkeep, round, *self);
}

/* --- the jobs --- */

static struct km_audit_chain committed_head(const struct km_job_env *env)
{
    struct km_audit_chain head;

    km_store_audit_head(env->store, env->server_id, &head.sequence, head.hash);
    return head;
}

unsigned km_job_commit_audit_head(void *arg)
{
    struct km_audit_upkeep *upkeep = arg;
    const struct km_job_env *env = upkeep->env;
    Kml__AuditHead body = KML__AUDIT_HEAD__INIT;
    Kml__Command command = km_command_of(&body.base);
    uint8_t hash[KM_AUDIT_HASH_LEN];

    km_audit_head(env->audit, &body.sequence, hash);

    /* Copying comes first, so that the loss of this disk normally leaves no committed record
     * missing. */
    bool is_copied = copy_round(upkeep, body.sequence);
    unsigned period_ms = is_copied ? COMMIT_PERIOD_MS : 0;

    if (body.sequence <= committed_head(env).sequence)
        return period_ms;

    body.server = env->server_id;
    body.hash = km_bytes(hash, sizeof(hash));

    enum km_err err = km_service_propose(env->service, &command, TIMEOUT_MS, NULL);
    (void)err; /* the next round proposes a head again */
    return period_ms;
}

/* Raft may need this much space once more, for a new snapshot. */
static uint64_t raft_bytes(const struct km_job_env *env)
{
    char path[PATH_MAX];
    struct stat st;

    if (!env->data_dir)
        return 0;

    snprintf(path, sizeof(path), "%s/raft/" KM_DISK_DATABASE_FILE, env->data_dir);
    return stat(path, &st) == 0 ? (uint64_t)st.st_size : 0;
}

static void maintain(const struct km_job_env *env)
{
    const struct km_policies *policies = km_service_policies(env->service);

    if (!policies)
        return;

    const struct km_audit_limits limits = {
        .retention_ms = policies->enforced->audit.retention_ms,
        .quota_bytes = policies->enforced->audit.quota_bytes,
        .protect_ms = policies->enforced->audit.protect_ms,
        .stops_when_full = policies->enforced->audit.stops_when_full,
    };
    km_policies_unref(policies);

    /* Neither one wrong clock nor an outdated policy may expire records. */
    bool is_current =
        km_replica_has_lease(env->replica) && km_replica_check_clock(env->replica, NULL);
    km_audit_maintain(env->audit, &limits, is_current ? km_replica_time_ms(env->replica) : 0);
}

unsigned km_job_maintain_audit(void *arg)
{
    struct km_audit_upkeep *upkeep = arg;
    const struct km_job_env *env = upkeep->env;

    km_audit_watch_disk(env->audit, raft_bytes(env));
    km_audit_cache_expire_readers();

    /* Until the store has caught up, it has an older head and an older policy. */
    if (!upkeep->is_compared &&
        (!km_replica_has_lease(env->replica) || km_replica_sync(env->replica, TIMEOUT_MS) != KM_OK))
        return START_PERIOD_MS;

    struct km_audit_chain committed = committed_head(env);
    if (!km_audit_compare(env->audit, &committed))
        return TIMEOUT_MS;

    upkeep->is_compared = true;
    maintain(env);
    return MAINTENANCE_PERIOD_MS;
}
