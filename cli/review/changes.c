/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds the changes that a restore has lost, in audit records. The record that proposes a change is
 * on disk before the change is made, but its answer can be lost with the server. So a proposal
 * counts unless an answer refuses it. Main thread.
 */
#include "cli/review/review.h"

#include "common/audit/fields.h"
#include "common/util/array.h"
#include "common/util/clock.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#define OLD_PIN "The earlier PIN works again; run `keymoot token reset-pin`."
#define OLD_POLICY "The earlier policy is in force; run `keymoot policy apply`."
#define OLD_MODE "The token has its earlier consistency mode; an officer sets it again."
#define DESTROYED "What was destroyed or deleted is back; destroy it again."
#define ROTATED "The earlier version is the current one; rotate the key or secret again."
#define CHANGED "The object has its earlier attributes; have its application change them again."
#define RESUMED "What was suspended at the restored time stays so; resume it again."
#define ENROLLED "The identity's new key is unknown; run `keymoot identity invite` again."
#define REMOVED "The removal is forgotten; keep that server stopped, and rotate the master key."
#define OLD_KEYS "The earlier master key or key set is in use; rotate and retire it again."
#define ALERTED "The alert is gone, with any block; run `keymoot identity suspend` if need be."

#define IDENTITY(name) REVIEW_IDENTITY, .kind = KMW__IDENTITY_REVOKE__KIND__##name
#define KEY(name) REVIEW_KEY_STATE, .state = KMW__KEY_STATE__KEY_##name

/* The operations that matter, by their names in the audit log. */
static const struct operation {
    const char *name;
    const char *advice;
    enum review_method method;
    Kmw__IdentityRevoke__Kind kind;
    Kmw__KeyState state;
    bool holds_clients; /* losing the change may give a client access that it had lost */
} operations[] = {
    {"identity.revoke", NULL, IDENTITY(REVOKE)},
    {"identity.revoke-officer", NULL, IDENTITY(REVOKE)},
    {"identity.revoke-jwts", NULL, IDENTITY(JWTS)},
    {"identity.suspend", NULL, IDENTITY(SUSPEND)},
    {"identity.suspend-officer", NULL, IDENTITY(SUSPEND)},
    {"identity.resume", RESUMED, .kind = KMW__IDENTITY_REVOKE__KIND__RESUME},
    {"identity.resume-officer", RESUMED, .kind = KMW__IDENTITY_REVOKE__KIND__RESUME},
    {"identity.enroll", ENROLLED, .method = REVIEW_OTHER_KEYS},
    {"kmip.admit", ENROLLED, .method = REVIEW_OTHER_KEYS},

    {"key.suspend", NULL, KEY(SUSPENDED)},
    {"key.deactivate", NULL, KEY(DEACTIVATED)},
    {"key.revoke", NULL, KEY(COMPROMISED)},
    {"key.retire-version", NULL, KEY(DEACTIVATED)},
    {"key.replace", ROTATED, KEY(COMPROMISED)},
    {"key.resume", .advice = RESUMED},
    {"object.set", .advice = CHANGED},

    {"pin.init", OLD_PIN, .holds_clients = true},
    {"pin.set", OLD_PIN, .holds_clients = true},
    {"pin.reset", OLD_PIN, .holds_clients = true},
    {"policy.apply", OLD_POLICY, .holds_clients = true},
    {"token.set", .advice = OLD_MODE},
    {"key.destroy", .advice = DESTROYED},
    {"object.destroy", .advice = DESTROYED},
    {"secret.delete", .advice = DESTROYED},
    {"token.delete", .advice = DESTROYED},
    {"token.init", .advice = DESTROYED},
    {"key.rotate", .advice = ROTATED},
    {"key.import-version", .advice = ROTATED},
    {"key.promote", .advice = ROTATED},
    {"secret.update", .advice = ROTATED},
    {"cluster.remove", .advice = REMOVED},
    {"master-key.switch", .advice = OLD_KEYS},
    {"master-key.retire", .advice = OLD_KEYS},
    {"hsm.retire", .advice = OLD_KEYS},
    {"alert.raise", .advice = ALERTED},
};

/* --- reading records --- */

const json_t *review_args(const struct review_change *change)
{
    return json_object_get(change->record, "args");
}

uint32_t review_version(const struct review_change *change)
{
    uint64_t compromised = km_audit_field_number(review_args(change), "compromised_version");

    return (uint32_t)(compromised ? compromised
                                  : km_audit_field_number(review_args(change), "key_version"));
}

const char *review_identity(const struct review_change *change, char *ret)
{
    if (json_object_get(review_args(change), "target"))
        return km_audit_field_text(review_args(change), "target", ret, KM_AUDIT_FIELD_MAX);
    return km_audit_field_who(change->record, ret);
}

static bool has_op(const struct review_change *change, const char *name)
{
    return strcmp(km_json_text(change->record, "op"), name) == 0;
}

static const json_t *objects_of(const struct review_change *change)
{
    return json_object_get(change->record, "objects");
}

void review_describe_target(const struct review_change *change, struct km_error *ret)
{
    const json_t *args = review_args(change);
    const json_t *object = json_array_get(objects_of(change), 0);
    const char *fingerprint = km_json_text(args, "fingerprint");
    char token[KM_AUDIT_FIELD_MAX];
    char name[KM_AUDIT_FIELD_MAX];

    km_audit_field_text(change->record, "token_label", token, sizeof(token));
    if (!km_audit_field_text(object, "label", name, sizeof(name))[0] &&
        !km_audit_field_text(args, "secret", name, sizeof(name))[0])
        snprintf(name, sizeof(name), "%s", object ? km_json_text(object, "id") : fingerprint);

    if (change->method == REVIEW_IDENTITY && fingerprint[0] != '\0')
        km_error_set(ret, "%s, key %.16s", review_identity(change, name), fingerprint);
    else if (json_object_get(args, "target") || has_op(change, "identity.enroll") ||
             has_op(change, "alert.raise"))
        km_error_set(ret, "%s", review_identity(change, name));
    else if (token[0] == '\0')
        km_error_set(ret, "the cluster");
    else if (name[0] == '\0')
        km_error_set(ret, "token %s", token);
    else if (review_version(change) > 0)
        km_error_set(ret, "%s, version %u, in %s", name, review_version(change), token);
    else
        km_error_set(ret, "%s in %s", name, token);
}

/* --- collecting --- */

static const struct operation *find_operation(const char *line, size_t len)
{
    for (size_t i = 0; i < KM_COUNT(operations); i++)
        if (km_audit_line_has_op(line, len, operations[i].name))
            return &operations[i];
    return NULL;
}

/* A KMIP client revokes its key by setting an attribute, or a date. */
static void classify_attributes(struct review_change *change)
{
    const char *revocation = km_json_text(review_args(change), "revocation");
    const json_t *date_s = json_object_get(review_args(change), "deactivation");
    bool has_date_passed = date_s && json_integer_value(date_s) <= (json_int_t)(km_utc_ms() / 1000);

    if (revocation[0] == '\0' && !has_date_passed)
        return;

    change->method = REVIEW_KEY_STATE;
    change->advice = NULL;
    change->state = strcmp(revocation, "compromised") == 0 ? KMW__KEY_STATE__KEY_COMPROMISED
                                                           : KMW__KEY_STATE__KEY_DEACTIVATED;
}

static void propose(struct review_change *change, const struct operation *operation, json_t *record,
                    const struct km_audit_link *link)
{
    json_decref(change->record);
    *change = (struct review_change){
        .record = json_incref(record),
        .server = link->server,
        .time_ms = link->time_ms,
        .method = operation->method,
        .kind = operation->kind,
        .state = operation->state,
        .advice = operation->advice,
        .holds_clients = operation->holds_clients,
        .has_succeeded = change->has_succeeded,
    };

    if (has_op(change, "object.set"))
        classify_attributes(change);
    if (has_op(change, "kmip.admit") && km_audit_field_number(review_args(change), "replace") == 0)
        change->method = REVIEW_BY_HAND;
}

/* Returns a text that is equal in the records of one request on one server. The caller frees it. */
static char *name_request(const json_t *record)
{
    const json_t *id = json_object_get(record, "request");
    json_t *fields =
        json_pack("[O?, O?, O?, O?, O?, O?]", json_object_get(record, "server"),
                  json_object_get(record, "identity"), json_object_get(record, "op"),
                  json_object_get(record, "session"), json_object_get(record, "number"),
                  id ? id : json_object_get(record, "args"));
    char *text = json_dumps(fields, JSON_COMPACT);

    json_decref(fields);
    km_check_allocation(text != NULL);
    return text;
}

static struct review_change *add_request(struct review_changes *changes, const char *name)
{
    if (!changes->positions)
        changes->positions = json_object();

    changes->list = reallocarray(changes->list, changes->n + 1, sizeof(*changes->list));
    km_check_allocation(
        changes->list &&
        json_object_set_new(changes->positions, name, json_integer((json_int_t)changes->n)) == 0);
    changes->list[changes->n] = (struct review_change){0};
    return &changes->list[changes->n++];
}

void review_changes_add(struct review_changes *changes, const char *line, size_t len,
                        const struct km_audit_link *link)
{
    const struct operation *operation = find_operation(line, len);
    json_auto_t *record = operation ? km_audit_fields_parse(line, len) : NULL;

    if (!record)
        return;

    KM_CLEANUP(km_freep) char *name = name_request(record);
    const json_t *position = json_object_get(changes->positions, name);
    struct review_change *change = position ? &changes->list[json_integer_value(position)] : NULL;
    const char *outcome = km_json_text(record, "outcome");

    /* A request can be proposed again, and two exports can have the same records. */
    if (strcmp(outcome, "proposed") == 0 && (!change || link->time_ms > change->time_ms)) {
        propose(change ? change : add_request(changes, name), operation, record, link);
    } else if (strcmp(outcome, "answer") == 0 && change && link->time_ms >= change->time_ms &&
               change->answer == 0) {
        change->answer = link->self.sequence;
        change->has_succeeded |= km_audit_field_number(record, "rv") == 0;
        change->is_dropped = !change->has_succeeded;
    }
}

void review_changes_drop_answered(struct review_changes *changes, const struct km_audit_link *head)
{
    for (struct review_change *each = changes->list; each < changes->list + changes->n; each++)
        if (each->server == head->server && each->answer != 0 &&
            each->answer <= head->self.sequence && each->time_ms <= head->time_ms)
            each->is_dropped = true;
}

/* --- changes that undo others --- */

static bool has_object(const struct review_change *change, const char *id)
{
    for (size_t i = 0; i < json_array_size(objects_of(change)); i++)
        if (strcmp(km_json_text(json_array_get(objects_of(change), i), "id"), id) == 0)
            return true;
    return false;
}

/* True if `later` is for all the keys and versions that `earlier` is for. */
static bool covers_keys(const struct review_change *later, const struct review_change *earlier)
{
    const json_t *objects = objects_of(earlier);

    if (strcmp(km_json_text(later->record, "token"), km_json_text(earlier->record, "token")) != 0)
        return false;
    if (json_array_size(objects) == 0)
        return json_equal(json_object_get(review_args(later), "fingerprint"),
                          json_object_get(review_args(earlier), "fingerprint"));

    for (size_t i = 0; i < json_array_size(objects); i++)
        if (!has_object(later, km_json_text(json_array_get(objects, i), "id")))
            return false;
    return true;
}

static bool have_same_identity(const struct review_change *a, const struct review_change *b)
{
    char first[KM_AUDIT_FIELD_MAX];
    char second[KM_AUDIT_FIELD_MAX];

    return strcmp(review_identity(a, first), review_identity(b, second)) == 0;
}

static bool is_suspension(const struct review_change *change)
{
    return change->kind == KMW__IDENTITY_REVOKE__KIND__SUSPEND ||
           change->state == KMW__KEY_STATE__KEY_SUSPENDED;
}

/* True if `change` may be undone by a later one. Revocations are permanent. */
static bool is_reversible(const struct review_change *change)
{
    return is_suspension(change) || change->method == REVIEW_OTHER_KEYS ||
           (json_object_get(review_args(change), "deactivation") &&
            !json_object_get(review_args(change), "revocation"));
}

/* A change that was never answered may not have been made, and so undoes nothing. */
static bool undoes(const struct review_change *later, const struct review_change *earlier)
{
    if (!later->has_succeeded)
        return false;

    if (earlier->kind == KMW__IDENTITY_REVOKE__KIND__SUSPEND)
        return later->kind == KMW__IDENTITY_REVOKE__KIND__RESUME &&
               have_same_identity(later, earlier);
    if (earlier->method == REVIEW_OTHER_KEYS)
        return later->method == REVIEW_OTHER_KEYS && have_same_identity(later, earlier);
    if (earlier->state == KMW__KEY_STATE__KEY_SUSPENDED)
        return has_op(later, "key.resume") &&
               km_audit_field_number(review_args(later), "may_process") == 0 &&
               covers_keys(later, earlier);
    return json_object_get(review_args(later), "deactivation") && covers_keys(later, earlier);
}

static int compare_changes(const void *left, const void *right)
{
    const struct review_change *a = left;
    const struct review_change *b = right;
    uint64_t a_number = km_audit_field_number(a->record, "seq");
    uint64_t b_number = km_audit_field_number(b->record, "seq");

    if (a->time_ms != b->time_ms)
        return a->time_ms < b->time_ms ? -1 : 1;
    return (a_number > b_number) - (a_number < b_number);
}

void review_changes_settle(struct review_changes *changes)
{
    struct review_change *end = changes->list + changes->n;
    size_t n = 0;

    if (changes->n > 0)
        qsort(changes->list, changes->n, sizeof(*changes->list), compare_changes);

    for (struct review_change *each = changes->list; each < end; each++) {
        const bool may_be_undone = is_reversible(each);

        for (struct review_change *later = each + 1;
             may_be_undone && !each->is_dropped && later < end; later++) {
            each->is_dropped = undoes(later, each);
            if (each->is_dropped && is_suspension(each))
                later->advice = NULL;
        }

        if (each->is_dropped || (each->method == REVIEW_BY_HAND && !each->advice))
            json_decref(each->record);
        else
            changes->list[n++] = *each;
    }

    changes->n = n;
}

void review_changes_fini(struct review_changes *changes)
{
    for (size_t i = 0; i < changes->n; i++)
        json_decref(changes->list[i].record);
    free(changes->list);
    json_decref(changes->positions);
}
