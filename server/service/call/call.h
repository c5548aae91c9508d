/* SPDX-License-Identifier: Apache-2.0
 *
 * A call is the state of one request, from its receipt to its reply. Only one thread at a time
 * works on a call. Private to server/service.
 */
#pragma once

#include "common/util/arena.h"
#include "common/util/try.h"
#include "common/wire/tls.h"
#include "server/audit/audit.h"
#include "server/auth/login.h"
#include "server/service/call/executor.h"
#include "server/service/call/op_table.h"
#include "server/service/state/policy_cache.h"
#include "server/store/store.h"

#define KM_REPLY_REASON_MAX 240 /* bytes, including the terminating NUL */

/* The most objects that one request creates: the keys of an SP 800-108 derivation. */
#define KM_DRAFTS_MAX 16
#define KM_CALL_ARGS_MAX 12
#define KM_CALL_WAIT_MIN_MS 1000

/* What the thread that runs a call may do. Each context also allows what the earlier ones do. */
enum km_exec_context {
    KM_CONTEXT_NETWORK,  /* only work that takes microseconds */
    KM_CONTEXT_COMPUTE,  /* compute for milliseconds */
    KM_CONTEXT_HSM,      /* wait for the HSM */
    KM_CONTEXT_BLOCKING, /* wait for the log, the disk, other servers or a lock */
};

/* The role of a key in a request. See struct km_policy_request. */
enum km_key_role { KM_KEY_MAIN, KM_KEY_OTHER, KM_KEY_TARGET, KM_KEY_ROLES };

/* An object whose origin has been verified; see resolve.c. Valid as long as the call. */
struct km_resolved_object {
    struct km_policy_object policy_object;
    const struct km_object *stored; /* NULL: a session object */
    Kml__Object record;             /* the form that back ends take */
    bool is_outdated;               /* a session object whose tag is under a replaced master key */
    uint32_t tag_generation;        /* of that key */
};

/* A key that a request names, before it is resolved. */
struct km_named_key {
    const Kmw__Key *key;
    CK_RV invalid; /* the error if there is no such key; CKR_OK: this role is unused */
};

typedef enum km_flow km_step_fn(struct km_call *call);

/* The parts of a call, in the order of the stages in pipeline.c that fill them. */

/* Set by the validate stage and the operation's `parse` function. `prepare` may refine it. */
struct km_call_parsed {
    enum km_operation_type operation;
    const Kmw__Mechanism *param;
    const struct km_mech *mech;
    const Kmw__CryptoRequest *use; /* the data and the PIN of a key use, or NULL */
    const char *label;             /* the new label of a token */
    struct km_named_key named[KM_KEY_ROLES];
    ProtobufCBinaryData *listed_ids; /* instead of `named`: objects to authorize one by one */
    size_t n_listed;
    bool is_audited;
    bool needs_no_master_key;
    bool wants_unused_label;    /* the new object must not share its label */
    bool needs_current_version; /* no other version of a named secret may stand in */
    bool takes_public_key;      /* the main key may be sent as a template */
    bool asks_for_export;       /* even if it is refused before its effects are known */
};

/* Set by the synchronize stage, and by sync.h. */
struct km_call_sync_state {
    uint64_t start_index;    /* of the store, before the first stage */
    uint32_t mac_generation; /* of the outcome's `hash`, and of new PIN verifiers */
    bool is_behind;          /* the store may lack entries that the answer depends on */
    bool may_be_stale;       /* a refusal would rest on state that the leader may have changed */
    bool is_confirming;      /* the refusal in `out` waits for the leader */
};

/* Looked up and verified by the resolve stage. */
struct km_call_resolved {
    bool has_token;
    struct km_token token;
    uint64_t first_token_version; /* when the request began to look at the token */
    bool is_former_token;         /* of objects in the trash; `token` has only an id and a label */
    bool has_ticket;              /* the login is valid */
    struct km_ticket ticket; /* authentic, but perhaps no longer valid; zeroed if there is none */
    const struct km_resolved_object *keys[KM_KEY_ROLES];
    const struct km_resolved_object *listed;
    size_t decoded_bytes; /* see km_call_charge_decoding */

    /* The versions of the main key that remain to be tried, itself first; see version_select.h: */
    const struct km_resolved_object *candidates;
    size_t n_candidates;
    size_t n_tried; /* the candidates before those */
};

/* Set by the operation's `prepare` function, through draft.h. */
struct km_call_prepared {
    Kml__Metadata *drafts[KM_DRAFTS_MAX];
    const Kmw__Template *templates[KM_DRAFTS_MAX]; /* the source of each draft, or NULL */
    size_t n_drafts;
    Kml__Attr **secrets; /* to be sealed with the first draft */
    size_t n_secrets;
    const Kml__ObjectCreate *create_command; /* further fields of the drafts' command, or NULL */
    const Kmw__Template *changes; /* the draft is the main key with these changes, or NULL */
    bool reads_secret; /* it reads or copies the main key's secret, without a mechanism */
    size_t data_len;   /* bytes of a derived data object; 0: the mechanism's default */
    void *extra;       /* whatever else `execute` needs, in the call's memory */
};

/* Set by the stages that admit a request: authenticate, authorize, limit and approve. */
struct km_call_access {
    bool has_valid_certificate; /* like is_authenticated, but even if the role is wrong */
    bool is_authenticated;
    char blocking_rule[KM_NAME_MAX + 1]; /* of the alert that blocks the identity, or empty */
    struct km_policy_request *request;   /* the prepared call, as the policy sees it */
    const struct km_effects *effects;    /* also if the request is denied */
    struct km_query *queries;            /* the distinct queries of the effects under `policy` */
    size_t n_queries;
    const char *allowing_rule; /* the policy's rule that allowed the request, or NULL */
    const char *rule;          /* the rule that denied it, at any stage, or NULL */
    const char *would_deny; /* the rule of the policy in report-only mode that denies it, or NULL */
    size_t n_limits_charged;   /* the policy's rate limits that km_rate_limit_charge has passed */
    const char *approval_rule; /* in a dry run: the rule that would demand votes, or NULL */
    bool is_pending;           /* refused until its approval has enough votes */
};

/* Set by the execute stage, or when an earlier result of the request is found. */
struct km_call_outcome {
    uint8_t hash[32];  /* identifies the content of a change */
    bool is_executed;  /* the handler was called */
    bool has_used_key; /* a back end has computed with it, even if the result is withheld */
    CK_RV backend_rv;  /* that result */
    bool is_proposed;  /* the audit log has a "proposed" record */
    bool is_committed; /* the requested change has been made */
    bool is_replay;    /* an earlier request made the change */
    bool is_conflict;  /* the change lost a race and did nothing */
};

/* Noted by any stage for the audit record and the alerts. The reply does not show it. */
struct km_call_audit {
    struct km_audit_arg args[KM_CALL_ARGS_MAX];
    size_t n_args;
    bool is_token_hidden; /* `token` is resolved, but the policy does not let the caller see it */
    const Kml__Metadata *hidden_object; /* likewise, or NULL */
    bool is_denied_by_omission;         /* alerts count this as a denial */

    /* The versions and copies that the record of the proposal has besides the named objects. */
    const struct km_audit_object *changed;
    size_t n_changed;
};

/* See progress.h. */
struct km_call_progress {
    bool is_tracked;
    LIST_ENTRY(km_call) link;
    int64_t polled_ms;
    int64_t retry_until_ms;
};

/* All times are from km_now_ms. */
struct km_call {
    /* These are kept when the stages run again: */
    struct km_work work; /* first, so that the executor's pointer to it is one to the call */
    struct km_service *service;
    const struct km_op_row *row;       /* NULL: the request could not be decoded */
    struct km_client_request *request; /* NULL: from km_service_call_as, or a member of a batch */
    bool is_in_batch;
    bool has_shared_decision;           /* see km_pipeline_share_decision */
    struct km_batch *batch;             /* set while a member of a batch runs on a pool */
    const struct km_identity *peer;     /* the holder of the connection's certificate */
    const struct km_identity *identity; /* the caller: `peer`, or a workload or a KMIP client */
    Kmw__Request *in;
    int64_t received_ms;
    int64_t received_us; /* from km_now_us */
    int64_t deadline_ms;
    enum km_exec_context context;
    km_step_fn *continuation; /* where the next thread resumes; NULL: at the first stage */
    struct km_call_progress progress;
    bool is_time_confirmed; /* see km_call_compare_clocks */
    bool must_catch_up;     /* the lease alone has not sufficed for an answer */
    bool is_confirmed;      /* it has caught up with the leader after a refusal; see sync.h */

    /* km_call_reset clears these: */
    const struct km_policies *policies; /* set before the first stage; see km_call_load_policy */
    const struct km_policy *policy;     /* policies->enforced */
    struct km_call_parsed parsed;
    struct km_call_sync_state sync;
    struct km_call_resolved resolved;
    struct km_call_prepared prepared;
    struct km_call_access access;
    struct km_call_outcome outcome;
    struct km_call_audit audit;
    Kmw__Reply out;

    /* The memory of the call and of its reply: */
    struct km_error error;
    char reason[KM_REPLY_REASON_MAX]; /* the text of `error`, for out.reason and out.remedy */
    struct km_cleanup *cleanups;
    uint8_t *packed; /* `out`, encoded in the arena */
    size_t packed_len;
    struct km_arena arena; /* last; km_call_new zeroes everything before it */
};

/* Returns a new call, or NULL when out of memory. `identity` is borrowed until the reply is sent.
 */
struct km_call *km_call_new(struct km_service *service, const struct km_identity *identity);

/* Wipes and frees the call and everything that it owns. */
void km_call_free(struct km_call *call);

/* Returns the call to the state that it had after decoding. */
void km_call_reset(struct km_call *call);

/* Runs `step`, which performs a slow operation with the call's resolved keys, if this thread may.
 * Otherwise returns KM_FLOW_NEEDS_WORKER, and `step` runs later on the compute or HSM pool. */
enum km_flow km_call_run_on_worker(struct km_call *call, km_step_fn *step);

/* The context that a slow operation with the call's resolved keys needs. */
enum km_exec_context km_call_worker_context(const struct km_call *call);

/* Sets the deadline to request_timeout_ms from now, or to the shorter time that the request names.
 */
void km_call_renew_deadline(struct km_call *call);

/* Returns how many milliseconds the call may wait for other servers: until shortly before its
 * deadline, but at least KM_CALL_WAIT_MIN_MS. An abandoned wait stays queued in the replica, so
 * short deadlines would otherwise let an identity queue more than its share of threads. */
unsigned km_call_left_ms(const struct km_call *call);

/* Returns the cluster's time (UTC), by which the policy decides. */
uint64_t km_call_time_ms(const struct km_call *call);

/* Returns the call's token, even if the policy hides it from the caller, or NULL. */
const struct km_token *km_call_named_token(const struct km_call *call);

/* Returns the metadata of the resolved key in `role`, or NULL if there is none. */
const Kml__Metadata *km_call_key(const struct km_call *call, enum km_key_role role);

/* As km_class_of, under the call's policy and in its token. */
const struct km_key_class *km_call_class_of(const struct km_call *call,
                                            const Kml__Metadata *object);

/* True if the request has a valid login of the normal user. */
bool km_call_is_user(const struct km_call *call);

/* True if the request has a valid login of the security officer. */
bool km_call_is_so(const struct km_call *call);

/* True if the caller has an officer's certificate. */
bool km_call_is_officer(const struct km_call *call);

/* Returns the gateway that speaks for the caller, or NULL unless that is a KMIP client. */
const struct km_identity *km_call_gateway(const struct km_call *call);

/* True if the request only asks whether its change would be made. */
bool km_call_is_dry_run(const struct km_call *call);

/* Asks the store whether it would apply `command` for the caller now; see km_store_try. Errors:
 * the store's refusal, or BUSY for a conflict with another change. */
enum km_flow km_call_try(struct km_call *call, const Kml__Command *command, struct km_trial *ret);

/* Returns the quotas of the call's policy, for a command. */
Kml__Quota km_call_quota(const struct km_call *call);

/* Returns how long `object` (NULL: the whole token) would stay in the trash if the call destroyed
 * it now, or 0 if it would not go there. */
uint64_t km_call_undo_ms(const struct km_call *call, const Kml__Metadata *object);

/* True if the result depends on the secret of an existing object. */
bool km_call_uses_secrets(const struct km_call *call);

/* True if one of the call's resolved keys is held by an HSM. */
bool km_call_has_hsm_key(const struct km_call *call);

/* Names a key for the pipeline to resolve. `invalid` is the error if there is no such key. */
void km_call_name_key(struct km_call *call, enum km_key_role role, const Kmw__Key *key,
                      CK_RV invalid);

/* Sets call->policies and call->policy to the policy that the store has now. Pointers into the
 * previous one stay valid as long as the call. Errors: RETRY_OTHER. */
enum km_flow km_call_load_policy(struct km_call *call);

/* Returns the query for the caller's use of `action` in the call's token, if it has one.
 * `class` is as in struct km_query. The result borrows from the call. */
struct km_query km_call_query(const struct km_call *call, enum km_action action, const char *class);

/* Completes `request` with the call's identity, login and (unless it has one) token. */
void km_call_complete_request(const struct km_call *call, struct km_policy_request *request);

/* True if the policy allows `operation` on `token`, which need not be the call's. */
bool km_call_may_in_token(const struct km_call *call, enum km_operation_type operation,
                          const struct km_token *token);

/* Completes `request` and asks the policy in force. */
struct km_decision km_call_decide(const struct km_call *call, struct km_policy_request *request);

/* Sets call->access.would_deny if the policy in report-only mode denies `request`, which is
 * completed as by km_call_decide. */
void km_call_consult_report_only(struct km_call *call, struct km_policy_request *request);

/* True if the policy allows `operation` on `object` (NULL: none). For filtering lists. */
bool km_call_may(const struct km_call *call, enum km_operation_type operation,
                 const struct km_policy_object *object);

/* Reads this server's certificate, key and CA, which may have been renewed. May block. Release
 * `*ret` with km_tls_unref. Errors: CKR_FUNCTION_FAILED. */
enum km_flow km_call_load_tls(struct km_call *call, struct km_tls **ret);
KM_DEFINE_CLEANUP(km_tls_unrefp, struct km_tls, km_tls_unref)
