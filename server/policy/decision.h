/* SPDX-License-Identifier: Apache-2.0
 *
 * The authorization decision. km_policy_decide authorizes every request; a handler can only refuse
 * more. It is pure: it reads no clock and no store, and changes nothing. Any thread.
 */
#pragma once

#include "common/pkcs11/mech.h"
#include "common/policy/policy.h"
#include "common/util/identity.h"
#include "common/wire/wire.pb-c.h"
#include "common/object/usability.h"
#include "server/store/store_series.h"

enum km_operation_type {
#define KM_OPERATION_TYPE(id, ...) KM_OPERATION_##id,
#include "common/policy/operations.def"
#undef KM_OPERATION_TYPE
};

enum km_login { KM_LOGIN_NONE, KM_LOGIN_USER, KM_LOGIN_SO };

/* The `uri` and `who` of a server's own background jobs. No certificate can have it. */
#define KM_SYSTEM_IDENTITY "system"

/* An existing object whose authenticity has been established. */
struct km_policy_object {
    const Kml__Metadata *metadata;

    /* As in struct km_key_state, or KM_SOURCE_DISABLED. A use needs km_policy_restrictions. */
    unsigned restrictions;

    struct km_version version; /* token objects only; otherwise zeroed */

    uint64_t erase_ms;            /* the cluster time at which the object will be erased, or 0 */
    Kml__KeyStatus stored_status; /* token objects only: its own state entry */
};

/* The inputs of a decision. All pointers are borrowed, and NULL if the operation has no such input.
 */
struct km_policy_request {
    const struct km_identity *identity;
    bool is_self;     /* the identity is the deciding server's own */
    bool is_reviewer; /* it is that, and the cluster awaits its review */
    enum km_operation_type operation;
    bool is_preliminary; /* only identity and operation are known; a full decision must follow */

    const struct km_token *token;
    enum km_login login;
    const char *label; /* the label requested for the token */

    const struct km_mech *mech;
    const Kmw__Mechanism *param; /* validated */
    size_t data_len;             /* bytes to sign, verify, encrypt or decrypt */

    const struct km_policy_object *key;    /* the key that is used, or the object acted on */
    const struct km_policy_object *other;  /* the second key of a derivation */
    const struct km_policy_object *target; /* the key to be wrapped */

    Kml__Metadata *const *drafts; /* the objects as they would be after the request */
    size_t n_drafts;
    const Kmw__Template *changes; /* the validated template of C_SetAttributeValue */

    /* See effect.h. NULL: the request does only what its operation says. */
    const struct km_effects *effects;

    /* For a second decision, once the back end has made a key from one of the drafts: */
    const Kml__Metadata *made;
    const Kml__Metadata *duplicate; /* a key in the token with the same secret */
};

struct km_decision {
    CK_RV rv; /* CKR_OK: allowed; otherwise the error for the application */

    /* The rule that denied, or the policy's rule that allowed (NULL if none was needed). It is
     * static or belongs to the policy. */
    const char *rule;

    const char *reason;  /* denied: cause and remedy (static) */
    const char *subject; /* denied: a name that completes the reason (borrowed), or NULL */
    const char *advice;  /* denied: why the mechanism counts as that action (static), or NULL */
    bool is_by_policy;   /* denied by the policy, and not by a built-in rule */
    bool has_allow_rule; /* hidden only by a forbid rule, or by `from`, `hours` or `until` */
    bool needs_pin;      /* allowed only if the request proves the user PIN */
};

/* Decides `request` under `policy` at the time `now_ms` (UTC, milliseconds). Cannot fail; lack of
 * memory denies with CKR_HOST_MEMORY. PKCS#11 v3.2 section 4 and 5.18; NIST SP 800-57 part 1
 * section 7. */
struct km_decision km_policy_decide(const struct km_policy *policy,
                                    const struct km_policy_request *request, uint64_t now_ms);

/* Returns all that restricts `key` at `now_ms`, for the functions of usability.h. */
unsigned km_policy_restrictions(const struct km_policy_object *key, uint64_t now_ms);

/* True if a suspension keeps clients from changing or destroying the object. */
bool km_policy_is_frozen(const struct km_policy_object *object);

/* True if the rules let `identity` create a token with some label. */
bool km_policy_may_create_token(const struct km_policy *policy, const struct km_identity *identity,
                                uint64_t now_ms);

/* True for the identity of a server's own background jobs. Its role is KM_ROLE_SERVER. */
bool km_identity_is_system(const struct km_identity *identity);

/* Returns the operation's name in the audit log, such as "use.sign" (static). */
const char *km_operation_name(enum km_operation_type operation);

/* Returns the action that the operation needs, or KM_ACTION_NONE. */
enum km_action km_operation_action(enum km_operation_type operation);

/* Returns the CKF_ flag that a mechanism needs for the operation, or 0 if it takes no mechanism. */
CK_FLAGS km_operation_function(enum km_operation_type operation);
