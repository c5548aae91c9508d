/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads audit logs, signs checkpoints and accepts copies from other servers
 * (docs/reference/audit.md). Reading needs a lease, because the reader may have been revoked, but
 * neither a leader nor a writable audit log. Runs on a thread that may block.
 */
#include "common/audit/checkpoint.h"
#include "common/audit/page.h"
#include "common/audit/reader.h"
#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/audit/copy.h"
#include "server/service/ops/operations.h"

#include <inttypes.h>
#include <string.h>
#include <sys/param.h>

#define RECENT_MS (10 * 60 * 1000)

/* The last durable record of this server's own log or of a copy. */
static struct km_audit_chain stored_head(struct km_service *service, uint64_t server)
{
    struct km_audit_chain head;

    if (server != service->conf.server_id)
        return km_audit_copy_head(service->audit, server);

    km_audit_head(service->audit, &head.sequence, head.hash);
    return head;
}

/* NULL: out of memory. */
static Kmw__AuditPosition *new_position(struct km_call *call, uint64_t server,
                                        struct km_audit_chain head)
{
    Kmw__AuditPosition *position = km_call_alloc(call, 1, sizeof(*position));
    uint8_t *hash = km_call_copy(call, head.hash, KM_AUDIT_HASH_LEN);

    if (!position || !hash)
        return NULL;

    kmw__audit_position__init(position);
    position->server = server;
    position->sequence = head.sequence;
    position->hash = km_bytes(hash, KM_AUDIT_HASH_LEN);
    return position;
}

/* --- heads and checkpoints --- */

static bool put_committed(struct km_call *call, Kmw__AuditHeadsReply *out)
{
    uint64_t *servers = km_call_alloc(call, KM_AUDIT_HEADS_MAX, sizeof(*servers));

    out->committed = km_call_alloc(call, KM_AUDIT_HEADS_MAX, sizeof(*out->committed));
    if (!servers || !out->committed)
        return false;

    out->n_committed = km_store_audit_servers(call->service->store, servers);
    for (size_t i = 0; i < out->n_committed; i++) {
        struct km_audit_chain head;

        km_store_audit_head(call->service->store, servers[i], &head.sequence, head.hash);
        out->committed[i] = new_position(call, servers[i], head);
        if (!out->committed[i])
            return false;
    }

    return true;
}

static bool put_copies(struct km_call *call, Kmw__AuditHeadsReply *out)
{
    uint64_t servers[KM_AUDIT_COPIES_MAX];

    out->copies = km_call_alloc(call, KM_AUDIT_COPIES_MAX, sizeof(*out->copies));
    if (!out->copies)
        return false;

    out->n_copies = km_audit_copy_list(call->service->audit, servers);
    for (size_t i = 0; i < out->n_copies; i++) {
        out->copies[i] = new_position(call, servers[i], stored_head(call->service, servers[i]));
        if (!out->copies[i])
            return false;
    }

    return true;
}

static bool put_members(struct km_call *call, struct km_members *members, Kmw__AuditHeadsReply *out)
{
    out->n_members = members->status.n_members;
    out->members = km_call_alloc_messages(call, &kmw__server__descriptor, out->n_members);
    if (!out->members)
        return false;

    for (size_t i = 0; i < out->n_members; i++)
        km_server_init(out->members[i], &members->list[i]);
    return true;
}

/* Returns the first record of a copy, or 0 if it cannot be read. */
static uint64_t first_in_copy(struct km_audit *audit, uint64_t server)
{
    char dir[KM_AUDIT_DIR_MAX];
    struct km_audit_reader *reader = NULL;
    struct km_audit_record record;

    km_audit_directory(audit, server, dir);
    if (km_audit_reader_open(dir, 0, &reader, NULL) || km_audit_reader_next(reader, &record, NULL))
        record.sequence = 0;

    km_audit_reader_close(reader);
    return record.sequence;
}

static enum km_err add_head(struct km_audit_anchors *heads, const Kmw__AuditPosition *position,
                            uint64_t first)
{
    struct km_audit_anchor anchor = {
        .server = position->server, .head.sequence = position->sequence, .first = first};

    memcpy(anchor.head.hash, position->hash.data, KM_AUDIT_HASH_LEN);
    return km_audit_anchors_add(heads, &anchor);
}

static const Kmw__AuditPosition *find_position(Kmw__AuditPosition *const *list, size_t n,
                                               uint64_t server)
{
    for (size_t i = 0; i < n; i++)
        if (list[i]->server == server)
            return list[i];
    return NULL;
}

/* A former member writes no more records about what is dropped, so the checkpoint says where its
 * copy begins. Once its copy has expired, it is left out. */
static enum km_err collect_heads(struct km_service *service, const struct km_members *members,
                                 const Kmw__AuditHeadsReply *out, struct km_audit_anchors *heads)
{
    KM_TRY(add_head(heads, out->own, 0 /* first */));

    for (size_t i = 0; i < out->n_copies; i++) {
        const Kmw__AuditPosition *copy = out->copies[i];
        const Kmw__AuditPosition *committed =
            find_position(out->committed, out->n_committed, copy->server);
        uint64_t first = 0;

        if (!km_members_find(members, copy->server))
            first = first_in_copy(service->audit, copy->server);

        /* A longer copy may be from before a restore, so keep the committed head too. */
        if (committed)
            KM_TRY(add_head(heads, committed, first));

        /* An export must have each newly signed head, and a lagging copy may end anywhere. */
        if (!committed || copy->sequence > committed->sequence)
            KM_TRY(add_head(heads, copy, first));
    }

    for (size_t i = 0; i < out->n_committed; i++) {
        uint64_t server = out->committed[i]->server;

        if (server != out->own->server && km_members_find(members, server) &&
            !find_position(out->copies, out->n_copies, server))
            KM_TRY(add_head(heads, out->committed[i], 0 /* first */));
    }

    return KM_OK;
}

static enum km_flow put_checkpoint(struct km_call *call, const struct km_members *members,
                                   Kmw__AuditHeadsReply *out)
{
    const struct km_server_credentials *self = &call->service->conf.credentials;
    KM_CLEANUP(km_audit_anchors_fini) struct km_audit_anchors heads = {0};
    KM_CLEANUP(km_tls_unrefp) struct km_tls *tls = NULL;
    char *line = NULL;
    uint8_t id[KM_AUDIT_HISTORY_LEN];
    const uint8_t *history = km_store_history(call->service->store, id) ? id : NULL;

    KM_STEP(km_call_load_tls(call, &tls));

    enum km_err err = collect_heads(call->service, members, out, &heads);
    if (!err)
        err = km_checkpoint_make(tls, self->self, history, km_utc_ms(), &heads, &line);
    if (!err && !km_call_own(call, line, strlen(line)))
        err = KM_ERR_NOMEM;

    if (err)
        return km_call_err(call, err, "signing the checkpoint");

    out->checkpoint = km_text_bytes(line);
    return KM_FLOW_CONTINUE;
}

static enum km_flow execute_heads(struct km_call *call)
{
    struct km_service *service = call->service;
    uint64_t self = service->conf.server_id;
    Kmw__AuditHeadsReply out = KMW__AUDIT_HEADS_REPLY__INIT;
    struct km_members *members = km_call_members(call);
    struct km_audit_chain committed;
    struct km_audit_status status;

    KM_CHECK_MEMORY(call, members);

    km_store_audit_head(service->store, self, &committed.sequence, committed.hash);
    if (stored_head(service, self).sequence < committed.sequence)
        return km_call_verdict(call, KMW__REPLY__VERDICT__RETRY_OTHER,
                               "the audit log has not been compared with the committed head yet");

    if (put_committed(call, &out))
        out.own = new_position(call, self, stored_head(service, self));
    KM_CHECK_MEMORY(call, out.own && put_copies(call, &out) && put_members(call, members, &out));

    km_audit_status(service->audit, &status);
    out.damage_record = status.damage_record;
    out.offers_selection = true;

    if (call->in->audit_heads->wants_checkpoint)
        KM_STEP(put_checkpoint(call, members, &out));

    return km_call_reply(call, &out.base);
}

KM_DEFINE_OP(km_op_audit_heads, km_effects_of_operation, .execute = execute_heads);

/* --- reading --- */

static enum km_flow parse_read(struct km_call *call)
{
    const Kmw__AuditRead *in = call->in->audit_read;
    const Kmw__AuditFilter *filter = in->filter;

    km_call_audit_number(call, "log", in->server);
    km_call_audit_number(call, "from", in->from);
    if (!filter)
        return KM_FLOW_CONTINUE;

    if (filter->n_identities > KM_AUDIT_FILTER_VALUES_MAX ||
        filter->n_keys > KM_AUDIT_FILTER_VALUES_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "the filter names too many identities or keys");
    if (strlen(filter->operations) > KM_AUDIT_FILTER_LIST_MAX ||
        strlen(filter->roles) > KM_AUDIT_FILTER_LIST_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "the filter names too many operations or roles");

    km_call_audit_text(call, "for_identity", filter->n_identities ? filter->identities[0] : "");
    km_call_audit_text(call, "for_key", filter->n_keys ? filter->keys[0] : "");
    km_call_audit_text(call, "for_token", filter->token);
    km_call_audit_text(call, "for_request", filter->request);
    km_call_audit_text(call, "for_workload", filter->workload);
    return KM_FLOW_CONTINUE;
}

/* Reads are the same if they have the same certificate, source address, log and filter. */
static bool hash_read(const struct km_call *call, uint8_t ret[KM_SHA256_LEN])
{
    const struct km_identity *identity = call->identity;
    Kmw__AuditRead any_page = *call->in->audit_read;

    any_page.from = 0;
    any_page.to = 0;

    KM_CLEANUP(km_freep) uint8_t *packed = malloc(kmw__audit_read__get_packed_size(&any_page) + 1);
    KM_CLEANUP(km_md_ctx_freep) EVP_MD_CTX *md = EVP_MD_CTX_new();
    return packed && md && EVP_DigestInit(md, EVP_sha256()) &&
           EVP_DigestUpdate(md, identity->who, strlen(identity->who) + 1) &&
           EVP_DigestUpdate(md, identity->serial, strlen(identity->serial) + 1) &&
           EVP_DigestUpdate(md, identity->address, sizeof(identity->address)) &&
           EVP_DigestUpdate(md, packed, kmw__audit_read__pack(&any_page, packed)) &&
           EVP_DigestFinal(md, ret, NULL);
}

static bool is_recent(struct km_service *service, const uint8_t hash[KM_SHA256_LEN])
{
    int64_t now_ms = km_now_ms();
    bool is_found = false;

    pthread_mutex_lock(&service->lock);
    for (size_t i = 0; i < KM_RECENT_READS_MAX && !is_found; i++)
        is_found = now_ms < service->recent_reads[i].until_ms &&
                   memcmp(service->recent_reads[i].hash, hash, KM_SHA256_LEN) == 0;
    pthread_mutex_unlock(&service->lock);
    return is_found;
}

/* Further pages of a recent read are not recorded, or else following the log would make it grow.
 * The log is read most urgently when it is full, so a failure to record a read does not stop it. */
static void record_read(struct km_call *call)
{
    struct km_service *service = call->service;
    struct km_recent_read read = {0};
    bool has_hash = hash_read(call, read.hash);

    if (has_hash && is_recent(service, read.hash))
        return;

    call->parsed.is_audited = true;
    enum km_err err = km_call_audit_outcome(call, false /* is_mandatory */);
    call->parsed.is_audited = false;

    if (err)
        km_log(KM_LOG_WARN,
               "audit: %s reads the log, which cannot be recorded in it now (request %016" PRIx64
               ")",
               call->identity->who, call->in->id);
    if (err || !has_hash)
        return;

    read.until_ms = km_now_ms() + RECENT_MS;
    pthread_mutex_lock(&service->lock);
    service->recent_reads[service->next_recent_read++ % KM_RECENT_READS_MAX] = read;
    pthread_mutex_unlock(&service->lock);
}

static enum km_flow execute_read(struct km_call *call)
{
    Kmw__AuditRead request = *call->in->audit_read;
    Kmw__AuditReadReply out = KMW__AUDIT_READ_REPLY__INIT;
    struct km_audit_page page = {.lines = km_call_alloc(call, KM_AUDIT_PAGE_MAX, 1)};
    struct km_error error = {0};
    char dir[KM_AUDIT_DIR_MAX];

    KM_CHECK_MEMORY(call, page.lines);
    if (request.filter && request.filter->skips_repeats) {
        page.skipped = km_call_alloc(call, KM_AUDIT_PAGE_LINES_MAX, sizeof(uint64_t));
        page.skipped_since_ms = km_call_alloc(call, KM_AUDIT_PAGE_LINES_MAX, sizeof(uint64_t));
        KM_CHECK_MEMORY(call, page.skipped && page.skipped_since_ms);
    }

    request.to = MIN(request.to, stored_head(call->service, request.server).sequence);
    record_read(call);

    km_audit_directory(call->service->audit, request.server, dir);
    if (request.from <= request.to && km_audit_page_read(dir, &request, &page, &error) != KM_OK)
        return km_call_error(call, CKR_FUNCTION_FAILED, &error);

    out.first = page.first;
    out.last = page.last;
    out.predecessor = MIN(page.predecessor, page.first - 1);
    out.lines = km_bytes(page.lines, page.len);
    out.skipped = page.skipped;
    out.skipped_since_ms = page.skipped_since_ms;
    out.n_skipped = page.n_skipped;
    out.n_skipped_since_ms = page.n_skipped;

    return km_call_reply(call, &out.base);
}

KM_DEFINE_OP(km_op_audit_read, km_effects_of_operation, .parse = parse_read,
             .execute = execute_read);

/* --- copying --- */

/* A member's log is accepted only from that member. Any member passes on a former member's. */
static bool may_append(struct km_call *call, const struct km_members *members, uint64_t server)
{
    const struct km_member *owner = km_members_find(members, server);
    struct km_audit_chain committed;

    if (owner)
        return strcmp(owner->name, call->identity->name) == 0;

    km_store_audit_head(call->service->store, server, &committed.sequence, committed.hash);
    return members->status.n_members > 0 && committed.sequence > 0;
}

static enum km_flow execute_copy(struct km_call *call)
{
    const Kmw__AuditCopy *in = call->in->audit_copy;
    struct km_error error = {0};

    if (call->context < KM_CONTEXT_BLOCKING)
        return KM_FLOW_NEEDS_BLOCKING;

    struct km_members *members = km_call_members(call);
    KM_CHECK_MEMORY(call, members);

    if (in->lines.len > KM_AUDIT_PAGE_MAX || in->segment.len > KM_PACKED_BYTES_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "too many records in one request");
    if (in->lines.len + in->segment.len > 0 && !may_append(call, members, in->server))
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "a server may copy only its own audit log and those of former members");
    if (in->segment.len > 0 &&
        km_audit_copy_append_packed(call->service->audit, in->server, in->segment.data,
                                    in->segment.len, &error))
        return km_call_error(call, CKR_FUNCTION_FAILED, &error);
    if (in->lines.len > 0 &&
        km_audit_copy_append(call->service->audit, in->server, (const char *)in->lines.data,
                             in->lines.len, &error))
        return km_call_error(call, CKR_FUNCTION_FAILED, &error);

    Kmw__AuditPosition *out =
        new_position(call, in->server, km_audit_copy_head(call->service->audit, in->server));
    KM_CHECK_MEMORY(call, out);

    return km_call_reply(call, &out->base);
}

KM_DEFINE_OP(km_op_audit_copy, km_effects_of_operation, .execute = execute_copy);
