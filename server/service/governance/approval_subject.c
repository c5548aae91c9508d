/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds the subject of an approval. Its digest covers the requester's identity and key, the
 * request's fields, the token's instance, the policy's version, the objects, and the description
 * except for its comments. An approval therefore matches only the change that its approvers read.
 * Runs on the call's thread.
 */
#include "server/service/governance/approval_subject.h"

#include "common/util/hex.h"
#include "common/util/sanitize.h"
#include "common/wire/message.h"
#include "server/policy/key_class.h"
#include "server/service/call/memory.h"
#include "server/service/call/result.h"
#include "server/service/state/state_private.h"

#include <endian.h>
#include <inttypes.h>
#include <openssl/rand.h>
#include <stdarg.h>
#include <string.h>
#include <sys/param.h>

/* --- building --- */

void km_subject_bind(struct km_subject *subject, const void *data, size_t len)
{
    uint64_t prefix = htobe64(len);

    if (!EVP_DigestUpdate(subject->hash, &prefix, sizeof(prefix)) ||
        !EVP_DigestUpdate(subject->hash, data, len))
        subject->has_failed = true;
}

void km_subject_say(struct km_subject *subject, const char *format, ...)
{
    size_t n = subject->approval.n_description;
    va_list args;

    if (n == KM_SUBJECT_LINES_MAX) {
        strcpy(subject->lines[n - 1], "(further lines are left out)");
        return;
    }

    char *line = km_call_alloc(subject->call, KM_SUBJECT_LINE_SIZE, 1);
    if (!line) {
        subject->has_failed = true;
        return;
    }

    va_start(args, format);
    int len = vsnprintf(line, KM_SUBJECT_LINE_SIZE, format, args);
    va_end(args);

    static const char mark[] = "... (the rest is left out)";
    if (len >= KM_SUBJECT_LINE_SIZE)
        memcpy(line + KM_SUBJECT_LINE_SIZE - sizeof(mark), mark, sizeof(mark));

    km_sanitize_text(line);
    if (!subject->is_commenting)
        km_subject_bind(subject, line, strlen(line));
    subject->lines[subject->approval.n_description++] = line;
}

void km_subject_allow_repetition(struct km_subject *subject)
{
    subject->attempt.len = 0;
}

void km_subject_allow_repetition_while(struct km_subject *subject, uint64_t generation)
{
    subject->attempt_numbers[0] = htobe64(generation);
    subject->attempt_numbers[1] = 0;
}

void km_subject_describe_arguments(struct km_subject *subject)
{
    const struct km_call *call = subject->call;
    const char *operation = km_operation_name(call->parsed.operation);

    /* Lists show only the first line, so it names the token or else the first argument. */
    if (call->resolved.has_token)
        km_subject_say(subject, "%s in token '%s'", operation, call->resolved.token.label);
    else if (call->audit.n_args > 0 && call->audit.args[0].text)
        km_subject_say(subject, "%s (%s: %s)", operation, call->audit.args[0].name,
                       call->audit.args[0].text);
    else
        km_subject_say(subject, "%s", operation);

    if (call->resolved.keys[KM_KEY_MAIN])
        km_subject_add_object(subject, "", call->resolved.keys[KM_KEY_MAIN]);

    for (size_t i = 0; i < call->audit.n_args; i++) {
        const struct km_audit_arg *arg = &call->audit.args[i];

        if (arg->text)
            km_subject_say(subject, "%s: %s", arg->name, arg->text);
        else
            km_subject_say(subject, "%s: %" PRIu64, arg->name, arg->number);
    }
}

/* --- the digest --- */

static void identify_attempt(struct km_subject *subject)
{
    const struct km_call *call = subject->call;
    uint64_t *numbers = subject->attempt_numbers;

    if (call->row->kind == KM_KIND_CHANGE && call->in->change) {
        numbers[0] = htobe64(call->in->change->session);
        numbers[1] = htobe64(call->in->change->number);
    } else if (call->in->export_id != 0) {
        numbers[0] = htobe64(call->in->export_id);
    } else if (RAND_bytes((uint8_t *)numbers, sizeof(subject->attempt_numbers)) != 1) {
        subject->has_failed = true;
    }

    subject->attempt = km_bytes(numbers, sizeof(subject->attempt_numbers));
}

static void bind_request(struct km_subject *subject)
{
    const struct km_call *call = subject->call;
    const char *type = subject->request->descriptor->name;
    const uint64_t versions[] = {
        htobe64(call->policies->version),
        htobe64(call->resolved.has_token ? call->resolved.token.instance : 0)};
    size_t len = protobuf_c_message_get_packed_size(subject->request);

    uint8_t *fields = km_call_alloc(subject->call, len + 1, 1);
    if (!fields) {
        subject->has_failed = true;
        return;
    }

    protobuf_c_message_pack(subject->request, fields);
    km_subject_bind(subject, type, strlen(type));
    km_subject_bind(subject, fields, len);
    km_subject_bind(subject, call->identity->uri, strlen(call->identity->uri));
    km_subject_bind(subject, call->identity->tls_key, KM_TLS_KEY_LEN);
    km_subject_bind(subject, call->resolved.token.id, call->resolved.has_token ? KM_ID_LEN : 0);
    km_subject_bind(subject, versions, sizeof(versions));
}

static bool applies_to(const struct km_approval_rule *rule, const struct km_call *call)
{
    for (size_t i = 0; i < call->access.n_queries; i++)
        if (km_approval_rule_matches(rule, &call->access.queries[i]))
            return true;

    return false;
}

bool km_call_needs_approval(const struct km_call *call)
{
    for (size_t i = 0; i < call->policy->n_approvals; i++)
        if (applies_to(&call->policy->approvals[i], call))
            return true;

    return false;
}

unsigned km_call_votes_needed(const struct km_call *call)
{
    unsigned need = 0;

    for (size_t i = 0; i < call->policy->n_approvals; i++)
        if (applies_to(&call->policy->approvals[i], call))
            need = MAX(need, call->policy->approvals[i].need);
    return need;
}

static void list_rules(struct km_subject *subject)
{
    const struct km_policy *policy = subject->call->policy;
    Kml__Approval *approval = &subject->approval;

    for (size_t i = 0; i < policy->n_approvals; i++) {
        const struct km_approval_rule *rule = &policy->approvals[i];

        subject->matches[i] = applies_to(rule, subject->call);
        if (!subject->matches[i])
            continue;

        approval->rules[approval->n_rules++] = (char *)rule->id;
        km_subject_bind(subject, rule->id, strlen(rule->id));
        subject->within_ms = MIN(subject->within_ms, rule->within_ms);
    }
}

static enum km_flow build(struct km_subject *subject)
{
    struct km_call *call = subject->call;

    if (!subject->hash || !EVP_DigestInit(subject->hash, EVP_sha256()))
        return km_call_err(call, KM_ERR_NOMEM, "describing the change");

    identify_attempt(subject);
    if (call->row->functions->describe)
        call->row->functions->describe(subject);
    else
        km_subject_describe_arguments(subject);

    if (subject->refusal)
        return km_call_refuse(call, KM_FAILURE(OTHER), CKR_ARGUMENTS_BAD, subject->refusal);

    list_rules(subject);
    bind_request(subject);

    if (subject->has_failed || !EVP_DigestFinal(subject->hash, subject->unkeyed + 1, NULL))
        return km_call_err(call, KM_ERR_NOMEM, "describing the change");

    subject->unkeyed[0] = 'A'; /* the key has other uses */
    return KM_FLOW_CONTINUE;
}

enum km_flow km_subject_set_digest(struct km_subject *subject, uint32_t generation)
{
    struct km_backend *backend = subject->call->service->backend;
    enum km_backend_result result = km_backend_mac(backend, "pin", generation, subject->unkeyed,
                                                   sizeof(subject->unkeyed), subject->digest);

    subject->approval.digest = km_bytes(subject->digest, sizeof(subject->digest));
    return km_call_backend(subject->call, result, NULL);
}

enum km_flow km_subject_of(struct km_call *call, struct km_subject **ret)
{
    size_t n_rules = call->policy->n_approvals;

    if (!km_call_needs_approval(call))
        return KM_FLOW_CONTINUE;

    struct km_subject *subject = km_call_alloc(call, 1, sizeof(*subject));
    bool *matches = km_call_alloc(call, n_rules, sizeof(*matches));
    char **rules = km_call_alloc(call, n_rules, sizeof(*rules));
    if (!subject || !matches || !rules)
        return km_call_err(call, KM_ERR_NOMEM, "describing the change");

    kml__approval__init(&subject->approval);
    subject->approval.rules = rules;
    subject->approval.description = subject->lines;
    subject->approval.target = subject->target;
    subject->matches = matches;
    subject->within_ms = UINT64_MAX;
    subject->call = call;
    subject->request = (const void *)call->in->token_init; /* any member of the union */

    subject->hash = EVP_MD_CTX_new();
    enum km_flow flow = build(subject);
    EVP_MD_CTX_free(subject->hash);

    *ret = subject;
    return flow;
}

/* --- objects --- */

static const char *kind_of(const Kml__Metadata *object)
{
    switch (object->class_) {
    case CKO_SECRET_KEY:
        return "secret key";
    case CKO_PRIVATE_KEY:
        return "private key";
    case CKO_PUBLIC_KEY:
        return "public key";
    case CKO_CERTIFICATE:
        return "certificate";
    default:
        return km_metadata_is_named_secret(object) ? "secret" : "data object";
    }
}

/* A client chooses the label, so it must not be able to close the quotation. */
static const char *name_with(const Kml__Metadata *object, const ProtobufCBinaryData *label,
                             char ret[KM_SUBJECT_NAME_SIZE])
{
    size_t len = label ? label->len : 0;
    char shown[KM_SUBJECT_LABEL_MAX + 1] = "";

    for (size_t i = 0; i < len && i < KM_SUBJECT_LABEL_MAX; i++)
        shown[i] = label->data[i] == '\0' || label->data[i] == '\'' ? '?' : (char)label->data[i];

    snprintf(ret, KM_SUBJECT_NAME_SIZE, "%s '%s%s'", kind_of(object), shown,
             len > KM_SUBJECT_LABEL_MAX ? "..." : "");
    return ret;
}

const char *km_subject_object_name(const Kml__Metadata *object, char ret[KM_SUBJECT_NAME_SIZE])
{
    return name_with(object, km_metadata_value(object, CKA_LABEL), ret);
}

const char *km_subject_object_alias(const Kml__Metadata *object, char ret[KM_SUBJECT_NAME_SIZE])
{
    const ProtobufCBinaryData *label = km_metadata_value(object, CKA_LABEL);
    const ProtobufCBinaryData *id = km_metadata_value(object, CKA_ID);
    char hex[KM_SUBJECT_LABEL_MAX + 1];
    bool is_text = true;

    if (label && label->len > 0)
        return name_with(object, label, ret);

    if (!id || id->len == 0) {
        snprintf(ret, KM_SUBJECT_NAME_SIZE, "%s %s", kind_of(object),
                 km_hex_encode(object->id.data, object->id.len, hex, sizeof(hex)));
        return ret;
    }

    for (size_t i = 0; i < id->len; i++)
        is_text &= id->data[i] >= ' ' && id->data[i] <= '~';
    if (is_text)
        return name_with(object, id, ret);

    snprintf(ret, KM_SUBJECT_NAME_SIZE, "%s with the id %s", kind_of(object),
             km_hex_encode(id->data, id->len, hex, sizeof(hex)));
    return ret;
}

void km_subject_bind_object(struct km_subject *subject, const struct km_resolved_object *object)
{
    const Kml__KeyStatus *status = &object->policy_object.stored_status;
    const uint64_t numbers[] = {htobe64(object->stored->version), htobe64(status->state),
                                htobe64(status->may_process != 0), htobe64(status->since_ms)};

    km_subject_bind(subject, object->stored->id, KM_ID_LEN);
    km_subject_bind(subject, numbers, sizeof(numbers));
}

/* A session object's id is left out, because a public key gets a new one in each request. */
void km_subject_say_object(struct km_subject *subject, const char *role,
                           const Kml__Metadata *object, struct km_fingerprint fingerprint)
{
    const char *class =
        km_class_name_of(subject->call->policy, &subject->call->resolved.token, object);
    char name[KM_SUBJECT_NAME_SIZE];
    char id[KM_HEX_SIZE(KM_ID_LEN)];
    char hex[KM_HEX_SIZE(KM_FINGERPRINT_LEN)];

    km_hex_encode(object->id.data, object->id.len, id, sizeof(id));
    km_hex_encode(fingerprint.data, fingerprint.len, hex, sizeof(hex));

    km_subject_say(subject, "%s%s%s%s", role, km_subject_object_name(object, name),
                   *class ? ", class " : "", class);
    km_subject_say(subject, "  object %s%s%s", object->is_session ? "in a session" : id,
                   *hex ? ", fingerprint " : "", hex);
}

void km_subject_add_object(struct km_subject *subject, const char *role,
                           const struct km_resolved_object *object)
{
    const Kml__Metadata *metadata = object->policy_object.metadata;
    const ProtobufCBinaryData *packed = &object->record.metadata;

    if (object->stored)
        km_subject_bind_object(subject, object);
    km_subject_say_object(subject, role, metadata,
                          km_fingerprint_of(metadata->class_, packed->data, packed->len));
}

void km_subject_summarize(struct km_subject *subject, const char *verb,
                          const struct km_resolved_object *object)
{
    char name[KM_SUBJECT_NAME_SIZE];

    km_subject_say(subject, "%s %s in token '%s'", verb,
                   km_subject_object_name(object->policy_object.metadata, name),
                   subject->call->resolved.token.label);
    km_subject_add_object(subject, "", object);
}

static bool list_object(struct km_subject *subject, const char *role,
                        const struct km_object *object, bool must_show)
{
    if (!must_show && subject->n_listed++ >= KM_SUBJECT_LISTED_MAX)
        return false;

    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_stored_metadata(object);
    if (!metadata) {
        subject->has_failed = true;
        return false;
    }

    km_subject_say_object(subject, role, metadata, object->fingerprint);
    return true;
}

bool km_subject_list_object(struct km_subject *subject, const struct km_object *object,
                            bool must_show)
{
    return list_object(subject, "", object, must_show);
}

/* Returns the oldest secret copy, which the caller releases, or NULL. */
static const struct km_object *find_original(const struct km_call *call,
                                             struct km_fingerprint fingerprint)
{
    struct km_copy_cursor cursor = {.skips_public_keys = true};
    const struct km_object *original = NULL;
    const struct km_object *copy;

    while ((copy = km_store_next_copy(call->service->store, call->resolved.token.id, fingerprint,
                                      &cursor))) {
        if (original && km_object_created_index(original) <= km_object_created_index(copy)) {
            km_object_unref(copy);
            continue;
        }

        km_object_unref(original);
        original = copy;
    }

    return original;
}

const char *km_subject_key_name(struct km_subject *subject, struct km_fingerprint fingerprint,
                                const struct km_object *object, char ret[KM_SUBJECT_NAME_SIZE])
{
    KM_CLEANUP(km_object_unrefp)
    const struct km_object *original =
        fingerprint.len > 0 ? find_original(subject->call, fingerprint) : NULL;
    char hex[KM_HEX_SIZE(KM_FINGERPRINT_LEN)];

    snprintf(ret, KM_SUBJECT_NAME_SIZE, "key %s",
             km_hex_encode(fingerprint.data, fingerprint.len, hex, sizeof(hex)));
    if (!original && !object)
        return ret;

    KM_CLEANUP(km_message_freep)
    Kml__Metadata *metadata = km_stored_metadata(original ? original : object);

    subject->has_failed |= !metadata;
    return metadata ? km_subject_object_alias(metadata, ret) : ret;
}

bool km_subject_list_copies(struct km_subject *subject, struct km_fingerprint fingerprint,
                            const uint8_t *shown_id)
{
    const struct km_call *call = subject->call;
    KM_CLEANUP(km_object_unrefp)
    const struct km_object *original = find_original(call, fingerprint);
    struct km_copy_cursor cursor = {.skips_public_keys = original != NULL};
    const char *role = shown_id ? "this also affects " : "";
    const struct km_object *copy;
    bool has_shown = false;

    while ((copy = km_store_next_copy(call->service->store, call->resolved.token.id, fingerprint,
                                      &cursor))) {
        /* Always show the original, so that a client cannot hide it among harmless labels. */
        bool is_original = original && memcmp(copy->id, original->id, KM_ID_LEN) == 0;

        if (!shown_id || memcmp(copy->id, shown_id, KM_ID_LEN) != 0)
            has_shown |= list_object(subject, role, copy, is_original);
        km_object_unref(copy);
    }

    return has_shown;
}

void km_subject_end_list(struct km_subject *subject, const char *what)
{
    if (subject->n_listed > KM_SUBJECT_LISTED_MAX)
        km_subject_say(subject, "and %zu more %s; see `keymoot key list`",
                       subject->n_listed - KM_SUBJECT_LISTED_MAX, what);
}

const char *km_subject_remaining_uses(Kml__KeyStatus status)
{
    if (!status.may_process)
        return "not be used at all";
    if (status.state != KML__KEY_STATUS__STATE__COMPROMISED)
        return "only verify, decrypt and unwrap";
    return "only decrypt and unwrap";
}
