/* SPDX-License-Identifier: Apache-2.0
 *
 * A call: one request from its receipt to its reply, and what the operations share to answer it.
 * Private to server/service. A call is worked on by one thread at a time.
 */
#ifndef KM_SERVICE_CALL_H
#define KM_SERVICE_CALL_H

#include "server/service/service.h"

#include "server/audit/audit.h"
#include "server/auth/pin_lock.h"
#include "server/object/metadata_cache.h"
#include "server/policy/policy.h"
#include "server/service/master_keys.h"
#include "server/service/executor.h"
#include "server/util/arena.h"

#include <stdatomic.h>

#define KM_DRAFTS_MAX \
    16 /* objects that one request creates: the keys of an SP 800-108 derivation */
#define KM_CALL_ARGS_MAX 8
#define KM_SESSION_OBJECT_AGE_MS (7ull * 24 * 3600 * 1000)
#define KM_CALL_WAIT_MIN_MS 1000

/* How a call continues. A function that fails puts the error into call->out and returns
 * KM_FLOW_REPLY. */
enum km_flow {
    KM_FLOW_CONTINUE,       /* continue with the next step */
    KM_FLOW_REPLY,          /* call->out is the answer */
    KM_FLOW_NEEDS_WORKER,   /* too long for this thread: the continuation, or all of it again, on a
                               worker */
    KM_FLOW_NEEDS_BLOCKING, /* has to wait for something: again from the start on a thread that may
                             */
    KM_FLOW_PENDING,        /* km_call_finish will answer, or has: the call may be gone */
};

/* Runs a step, and returns from the calling function unless the call continues. */
#define KM_STEP(step)                  \
    do {                               \
        enum km_flow flow_ = (step);   \
        if (flow_ != KM_FLOW_CONTINUE) \
            return flow_;              \
    } while (0)

/* What a thread may do: network callbacks neither, workers compute, blocking_workers both. */
enum km_exec_context { KM_CONTEXT_NETWORK, KM_CONTEXT_COMPUTE, KM_CONTEXT_BLOCKING };

enum km_op_kind {
    KM_KIND_LOCAL, /* this server's own knowledge; needs no freshness */
    KM_KIND_READ,  /* answers from a store that is as new as the request */
    KM_KIND_USE,   /* uses keys or logins; fresh before and after, in the callback if it is quick */
    KM_KIND_BLOCKING, /* may write to the log, but is not numbered as a change */
    KM_KIND_CHANGE,   /* goes to the log exactly once */
};

enum km_row_flag {
    KM_ROW_TOKEN = 1 << 0,   /* works in the token that the request names */
    KM_ROW_TICKET = 1 << 1,  /* takes the request's login into account */
    KM_ROW_AUDITED = 1 << 2, /* every outcome is audited, not only denials */
    KM_ROW_REVOKES = 1 << 3, /* answers only when no server can still use the old state */
};

/* The place of each operation in dispatch.def. */
enum {
#define KM_OP(op, ...) KM_OP_##op,
#include "server/service/dispatch.def"
#undef KM_OP
    KM_N_OPS
};

struct km_call;

/* The functions of an operation, in the order in which the pipeline calls them. Only `execute` is
 * required. */
struct km_op {
    /* Checks the request's fields, and names its action, mechanism, keys and audit arguments. */
    enum km_flow (*parse)(struct km_call *call);
    /* Drafts the objects to be created or changed. The keys are resolved, but nothing is authorized
     * yet. */
    enum km_flow (*prepare)(struct km_call *call);
    /* The handler: does the authorized work and fills call->out. */
    enum km_flow (*execute)(struct km_call *call);
    /* Answers a committed change, or its retry. NULL: an empty reply. */
    enum km_flow (*reply)(struct km_call *call, const Kml__Result *result);
};

/* A row of dispatch.def. */
struct km_op_row {
    Kmw__Request__OpCase op;
    const char *name;      /* in metrics */
    enum km_action action; /* `parse` and `prepare` may choose a more specific one */
    enum km_op_kind kind;
    unsigned flags; /* enum km_row_flag */
    const struct km_op *functions;
};

/* What a key is to a request. See struct km_policy_request. */
enum km_key_role { KM_KEY_MAIN, KM_KEY_OTHER, KM_KEY_TARGET, KM_KEY_ROLES };

/* An authentic object; see resolve.c. Valid as long as the call. */
struct km_resolved_object {
    struct km_policy_object facts;
    const struct km_object *stored; /* NULL: a session object */
    Kml__Object record;             /* as back ends take it */
};

struct km_service {
    struct km_service_conf conf;
    struct km_store *store;
    struct km_replica *replica;
    struct km_backend *backend;
    struct km_master_keys *master_keys;
    struct km_audit *audit;
    const struct km_access *access;
    struct km_pin_locks *pin_locks;
    struct km_metadata_cache *metadata_cache;
    struct km_executor *executor;
    struct km_progress *progress;
    struct km_keygen_queue *keygen_queue;
    struct km_fair_share *uncommitted; /* bytes of changes that are being replicated */
    struct km_steward *steward;
    struct km_peer_checker
        *peer_checker;      /* NULL: the service has no certificate to ask other servers with */
    struct km_mover *mover; /* NULL: this server has no HSM */
    unsigned abreast;       /* quick uses at a time, for clients that have more */
    atomic_bool is_backend_ok;
    atomic_ullong request_counts[KM_N_OPS][3]; /* done, refused, asked again */
};

struct km_cleanup;
struct km_batch;
struct km_call {
    struct km_work work; /* first: the executor hands it back */
    struct km_service *service;
    const struct km_op_row *row;       /* NULL: the request could not be decoded */
    struct km_client_request *request; /* NULL: km_service_call, or one of a batch */
    const struct km_identity *identity;
    Kmw__Request *in;
    int64_t received_ms; /* km_now_ms, like all times here */
    int64_t deadline_ms;
    enum km_exec_context context;
    enum km_flow (*continuation)(
        struct km_call *call); /* what is left for a worker; NULL: all of it */
    struct km_batch *batch;    /* its answer is part of that one's; NULL: it is a message */

    /* See progress.h: */
    bool is_tracked;
    LIST_ENTRY(km_call) tracked;
    int64_t polled_ms;
    int64_t retry_until_ms;

    /* km_call_reset clears everything from here to `out`. Set by the operation's `parse` function:
     */
    enum km_action action;
    const Kmw__Mechanism *param;
    const char *label; /* that a token is to get */
    struct {
        const Kmw__Key *key;
        CK_RV invalid; /* CKR_OK: the operation has no key in this role */
    } named[KM_KEY_ROLES];
    ProtobufCBinaryData
        *listed_ids; /* instead of `named`: token objects, each authorized by itself */
    size_t n_listed;
    struct km_audit_arg args[KM_CALL_ARGS_MAX];
    size_t n_args;
    bool is_audited;

    /* Verified by the pipeline: */
    const struct km_mech *mech;
    bool has_token;
    struct km_token token;
    bool has_ticket; /* the login is valid */
    struct km_ticket
        ticket; /* authentic, though perhaps no longer valid; zeroed if there is none */
    const struct km_resolved_object *keys[KM_KEY_ROLES];
    const struct km_resolved_object *listed;

    /* Set by the operation's `prepare` function, through draft.h: */
    Kml__Metadata *drafts[KM_DRAFTS_MAX];
    const Kmw__Template *templates[KM_DRAFTS_MAX]; /* that each draft was made from, or NULL */
    size_t n_drafts;
    Kml__Attr **secrets; /* to be sealed with the first draft */
    size_t n_secrets;
    size_t data_len; /* bytes of a derived data object; 0: the mechanism's default */

    /* Progress: */
    uint8_t hash[32]; /* identifies the content of a change */
    const char *rule; /* the policy rule that denied the request */
    bool is_authenticated;
    bool is_degraded;  /* the server had no lease when the request began */
    bool is_executed;  /* the handler was called */
    bool is_proposed;  /* the audit log has a "proposed" record */
    bool is_committed; /* the requested change has been made */
    bool is_replay;    /* by an earlier request */
    bool is_conflict;  /* the change lost a race and did nothing */

    Kmw__Reply out;
    char reason[KM_SERVICE_REASON_MAX];
    struct km_cleanup *cleanups;
    uint8_t *packed; /* km_service_call's */
    size_t packed_len;
    struct km_arena arena;
};

/* Sets the deadline to request_deadline_ms from now, or to the shorter time that the request names.
 */
void km_call_renew_deadline(struct km_call *call);

/* Returns how many milliseconds the call may wait for other servers: until its deadline, but at
 * least KM_CALL_WAIT_MIN_MS. An abandoned wait stays queued in the replica, so short deadlines
 * would otherwise let an identity queue more than its share of threads. */
unsigned km_call_left_ms(const struct km_call *call);

/* The answer `rv`, with a line for the client's log (NULL: none; copied). Returns KM_FLOW_REPLY.
 */
enum km_flow km_call_rv(struct km_call *call, CK_RV rv, const char *reason);
/* No answer: the client asks again, here or elsewhere. */
enum km_flow km_call_verdict(struct km_call *call, Kmw__Reply__Verdict verdict, const char *reason);
/* What `err` of the replica, or of memory, means to the client. */
enum km_flow km_call_err(struct km_call *call, enum km_err err, const char *what);
/* Answers with the policy's denial, and notes its rule for the audit log. */
enum km_flow km_call_deny(struct km_call *call, const struct km_decision *decision);
/* KM_FLOW_CONTINUE for KM_BE_OK; otherwise answers with what the back end's `result` and `error` (which
 * may be NULL) mean
 * to the client. */
enum km_flow km_call_backend(struct km_call *call, enum km_backend_result result,
                             const struct km_error *error);
/* As km_call_backend. On success the call takes the memory of `records`, one for each draft. */
enum km_flow km_call_take_records(struct km_call *call, enum km_backend_result result,
                                  const Kml__Object *records, const struct km_error *error);
/* Returns why the master key, the audit log or the back end prevents key use (static), or NULL. Any
 * thread. */
const char *km_service_fault(struct km_service *service);
/* Why this server is not fresh; true: it lacks the majority. Any thread. */
bool km_service_lacks_majority(struct km_service *service, char ret_reason[KM_SERVICE_REASON_MAX]);
/* Sends the client elsewhere: this server is not fresh. Says who is missing if the majority is
 * lost. */
enum km_flow km_call_no_lease(struct km_call *call);
/* An empty success. */
enum km_flow km_call_done(struct km_call *call);
/* A UseReply; `data` is malloc'ed and becomes the call's. */
enum km_flow km_reply_bytes(struct km_call *call, uint8_t *data, size_t len);

/* Brings the store up to the leader's state of now, so that what is not there does not exist. */
enum km_flow km_call_sync(struct km_call *call);

/* Strict tokens: has a majority confirm that this server's store is up to date now. Others:
 * KM_FLOW_CONTINUE at once. */
enum km_flow km_call_confirm(struct km_call *call);
/* Whether the request may use keys although this server has lost the majority: the token's grace.
 */
bool km_call_is_in_grace(const struct km_call *call);

/* Zeroed memory that lives as long as the call. */
void *km_call_alloc(struct km_call *call, size_t n, size_t size);
/* The call wipes and frees malloc'ed memory, frees an unpacked metadata or secret, or lets go of an
 * object, at its end. False: out of memory, and it was done at once. */
bool km_call_own(struct km_call *call, void *data, size_t len);
bool km_call_own_metadata(struct km_call *call, Kml__Metadata *metadata);
bool km_call_own_result(struct km_call *call, Kml__Result *result);
bool km_call_own_call(struct km_call *call, struct km_call *other);
bool km_call_own_shared_metadata(struct km_call *call, struct km_shared_metadata *shared);
bool km_call_own_object(struct km_call *call, const struct km_object *object);
/* Encodes `message` into the call's memory. Errors: out of memory. */
enum km_flow km_call_encode(struct km_call *call, const ProtobufCMessage *message,
                            ProtobufCBinaryData *ret);
/* Decodes a kml.Object that a server is known to have encoded into the call's memory. Errors: out
 * of memory. */
enum km_flow km_call_decode_object(struct km_call *call, const ProtobufCBinaryData *packed,
                                   Kml__Object *ret_record, const Kml__Metadata **ret_metadata);
/* Has the back end wipe the key of an object that has left the store. */
void km_service_evict_key(struct km_service *service, const struct km_object *object);

/* A call for one request; NULL: out of memory. `identity` is borrowed. */
struct km_call *km_call_new(struct km_service *service, const struct km_identity *identity);
/* Frees it with everything in it wiped. */
void km_call_free(struct km_call *call);
/* The reply as `packed`, which is the call's. */
/* Continues the call on a pool thread, where it may do what `context` allows. If the identity is
 * over a limit, it finishes the call with BUSY instead. The caller must not use the call again. */
void km_call_submit(struct km_call *call, enum km_exec_context context);
void km_call_pack(struct km_call *call);
/* Sends what the call has come to, and frees it; for who was left with it. */
void km_call_finish(struct km_call *call);
/* A call of this batch is finished, or was not begun. With the last one the batch is, too. */
void km_batch_gather(struct km_batch *batch);

/* Runs and forgets all of these; for the end of the call and before it is tried again. */
void km_call_clean(struct km_call *call);
/* Returns the call to the state in which it was decoded. */
void km_call_reset(struct km_call *call);

/* Whether a user is logged in, as the ticket says. */

/* True if one of the call's resolved keys is held by an HSM. */
bool km_call_has_hsm_key(const struct km_call *call);
bool km_call_is_user(const struct km_call *call);
bool km_call_is_so(const struct km_call *call);

/* Names a key for the pipeline to resolve. `invalid` is the error if there is no such key. */
void km_call_name_key(struct km_call *call, enum km_key_role role, const Kmw__Key *key,
                      CK_RV invalid);

/* Completes `request` with the call's identity, login and (unless it has one) token, and asks the
 * policy. */
struct km_decision km_call_decide(const struct km_call *call, struct km_policy_request *request);
/* True if the policy allows `action` on `object` (NULL: none). For filtering lists. */
bool km_call_may(const struct km_call *call, enum km_action action,
                 const struct km_policy_object *object);

/* --- hsm_keys.c: what a change does in HSMs --- */

/* KM_FLOW_CONTINUE when enough HSMs can use the new keys among these objects; others than an HSM's
 * pass.
 */
enum km_flow km_hsm_check_new(struct km_call *call, const Kml__ObjectCreate *body);
/* For an HSM in native mode, which keeps an object for each key: destroys those that were made for
 * `body` and are none of `ids`, which the log took. */
void km_hsm_discard_uncommitted(struct km_service *service, const Kml__ObjectCreate *body,
                                const ProtobufCBinaryData *ids, size_t n_ids);
/* The same for an object that has left the store, unless a newer version of it is there. */
void km_hsm_destroy_removed(struct km_service *service, const struct km_object *object);

/* --- steward.c: what a server does by itself each second --- */

struct km_steward;
/* Starts a thread that probes the back end, commits the audit log's head, and as leader moves the
 * cluster's time on in idle times. Errors: KM_ERR_NOMEM. */
enum km_err km_steward_start(struct km_service *service, struct km_steward **ret) KM_CHECKED;
/* Ends it. NULL is fine. */
void km_steward_stop(struct km_steward *steward);

#endif
