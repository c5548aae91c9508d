/* SPDX-License-Identifier: Apache-2.0
 *
 * Copies this server's audit log, and its copies of former members' logs, to two other members: the
 * holders. They follow from the membership alone, so they stay the same across restarts and
 * outages. A copy only grows at its end, so a new holder must receive all old records before any
 * new one. With two holders, one of them usually stays current meanwhile. Each round asks a holder
 * where each copy ends, unless the cluster is idle.
 */
#include "config.h"

#include "server/jobs/audit_copier.h"

#include "common/audit/page.h"
#include "common/client/client.h"
#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/audit/copy.h"
#include "server/service/state/policy_cache.h"
#include "server/service/state/state_private.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define HOLDERS 2
#define TURN_MS 400         /* after which a holder that is catching up yields to the next */
#define RECHECK_MS 10000    /* after which an idle holder is asked whether it has lost records */
#define WARN_AFTER_MS 10000 /* of failures; a new member is refused until all know it */

enum result { RESULT_FAILED, RESULT_BEHIND, RESULT_CURRENT };

struct round {
    const struct km_job_env *env;
    uint64_t head; /* the last record of this server to copy */
    struct km_members members;
    char lines[KM_AUDIT_PAGE_MAX];

    /* The turn of one holder: */
    const struct km_member *member;
    struct km_client *client;
    struct km_audit_chain copied; /* the end of the copy that it was last asked about */
    int64_t end_ms;
    struct km_error error;
};

/* --- one holder --- */

static bool send_lines(struct round *round, uint64_t server, char *lines, size_t len)
{
    Kmw__AuditCopy body = KMW__AUDIT_COPY__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;

    body.server = server;
    body.lines = km_bytes(lines, len);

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
        km_error_set(&round->error, "its copy has records that this server's log lacks; run "
                                    "`keymoot audit verify`");
        return RESULT_FAILED;
    }

    /* Otherwise a former member's records would be lost when its holders are replaced too. */
    for (size_t i = 0; i < n && result == RESULT_CURRENT; i++)
        if (!km_members_find(&round->members, servers[i]))
            result = copy_log(round, servers[i], km_audit_copy_head(audit, servers[i]).sequence);

    return result;
}

/* Returns the member's entry with a client, or NULL. */
static struct km_copy_holder *holder_of(struct km_audit_copier *copier, const struct round *round,
                                        const struct km_member *member)
{
    struct km_copy_holder *unused = NULL;

    for (size_t i = 0; i < KM_REPLICA_MEMBERS_MAX; i++) {
        struct km_copy_holder *holder = &copier->holders[i];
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
        km_peer_client_new(copier->env->service->peer_checker, member, true /* is_pinned */);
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
               round->error.reason);
        holder->has_warned = true;
    }
}

static enum result copy_to(struct km_audit_copier *copier, struct round *round,
                           const struct km_member *member)
{
    struct km_copy_holder *holder = member->is_up ? holder_of(copier, round, member) : NULL;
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

static bool copy_to_holders(struct km_audit_copier *copier, struct round *round,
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

        enum result result = copy_to(copier, round, &round->members.list[i]);
        n_asked++;
        has_copy |= result != RESULT_FAILED;
        is_current &= result != RESULT_BEHIND;
    }

    return is_current;
}

bool km_audit_copier_run(struct km_audit_copier *copier, uint64_t head)
{
    const struct km_job_env *env = copier->env;

    KM_CLEANUP(km_freep)
    struct round *round = env->service->peer_checker ? malloc(sizeof(*round)) : NULL;
    if (!round)
        return true;

    km_replica_status(env->replica, &round->members.status, round->members.list,
                      KM_REPLICA_MEMBERS_MAX);
    round->env = env;
    round->head = head;

    const struct km_member *self = km_members_find(&round->members, env->server_id);
    return !self || copy_to_holders(copier, round, *self);
}

void km_audit_copier_fini(struct km_audit_copier *copier)
{
    for (size_t i = 0; i < KM_REPLICA_MEMBERS_MAX; i++)
        km_client_free(copier->holders[i].client);
}
