/* SPDX-License-Identifier: Apache-2.0
 *
 * Hostile clients against a whole server. An input is a kmf.Script (fuzz.proto). Each request must
 * get a well-formed reply that contains no sensitive key, and the resulting log must replay.
 * FUZZ_TRACE=1 prints each request and its outcome.
 */
#define _GNU_SOURCE /* memmem */
#include "tests/fuzz/fuzz_service.h"

#include "common/pkcs11/attr.h"
#include "server/store/log.pb-c.h"
#include "tests/fuzz/mutator.h"
#include "tests/fuzz/variables.h"
#include "tests/unit/sample_jwt.h"

#include <inttypes.h>
#include <openssl/sha.h>
#include <openssl/x509.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define MARKER_PART_LEN 8
#define ISSUED_MAX 256
#define SUBSTITUTED_MAX (256 * 1024) /* bytes of variables in one request */

/* PBKDF2 iteration counts in this range may be legal but are too slow to fuzz. */
#define SLOW_ITERATIONS_MIN 64
#define SLOW_ITERATIONS_MAX 10000000

const ProtobufCMessageDescriptor *const fuzz_input_type = &kmf__script__descriptor;

static const char *const uris[] = {
    [KMF__STEP__IDENTITY__OWNER] = "spiffe://fuzz/client/owner",
    [KMF__STEP__IDENTITY__GRANTEE] = "spiffe://fuzz/client/grantee",
    [KMF__STEP__IDENTITY__OUTSIDER] = "spiffe://fuzz/client/outsider",
    [KMF__STEP__IDENTITY__OPERATOR] = "spiffe://fuzz/operator/operator",
    [KMF__STEP__IDENTITY__OFFICER] = "spiffe://fuzz/officer/officer",
    [KMF__STEP__IDENTITY__SERVER] = "spiffe://fuzz/server/a",
    [KMF__STEP__IDENTITY__AUDITOR] = "spiffe://fuzz/auditor/auditor",
    [KMF__STEP__IDENTITY__CUSTODIAN] = "spiffe://fuzz/custodian/custodian",
    [KMF__STEP__IDENTITY__FOREIGN] = "spiffe://foreign/client/owner",
    [KMF__STEP__IDENTITY__EXPIRED] = "spiffe://fuzz/client/owner",
    [KMF__STEP__IDENTITY__ANONYMOUS] = NULL,
    [KMF__STEP__IDENTITY__WORKLOAD] = "spiffe://fuzz/client/outsider",
};

struct client {
    struct km_identity identity;
    uint64_t session;
    uint64_t number; /* of its last change */
    uint64_t acked;
};

static struct client saved_clients[ARRAY_LEN(uris)];

/* Fingerprints of the session objects in all replies. The first belong to the initial state. */
static uint64_t issued[ISSUED_MAX];
static size_t saved_n_issued;

static struct {
    struct client clients[ARRAY_LEN(uris)];
    ProtobufCBinaryData sent[STEPS_MAX]; /* newest first */
    Kmw__Reply *reply;
    size_t n_issued;
    uint64_t listed_approval;
    bool may_export; /* the configuration or the SO has allowed extractable keys to leave */
} run;

/* --- requests --- */

static void substitute(struct node *message, size_t *budget)
{
    for (struct node *child = message->children; child; child = child->next) {
        const ProtobufCBinaryData *value = variable_get(child->bytes);

        if (value && value->len <= *budget) {
            child->bytes = *value;
            *budget -= value->len;
        }

        bool is_slow = child->value > SLOW_ITERATIONS_MIN && child->value <= SLOW_ITERATIONS_MAX;
        if (is_slow && child->field && !strcmp(child->field->name, "iterations"))
            child->value = SLOW_ITERATIONS_MIN;

        if (message->type == &kmw__approval_vote__descriptor && child->value == LISTED_APPROVAL)
            child->value = run.listed_approval;

        substitute(child, budget);
    }
}

static void add_change(struct node *request, struct client *client)
{
    uint32_t tag = protobuf_c_message_descriptor_get_field_by_name(request->type, "change")->id;
    Kmw__Change change = KMW__CHANGE__INIT;
    uint8_t packed[64];

    change.session = client->session;
    change.number = ++client->number;
    change.acked = client->acked;
    message_add(request, tag)->bytes = scratch_copy(packed, kmw__change__pack(&change, packed));
}

static ProtobufCBinaryData build_request(const Kmf__Step *step, struct client *client)
{
    size_t budget = SUBSTITUTED_MAX;

    if (step->resend > 0 && step->resend <= STEPS_MAX && run.sent[step->resend - 1].data)
        return run.sent[step->resend - 1];

    struct node *request =
        message_decode(&kmw__request__descriptor, step->request.data, step->request.len);
    substitute(request, &budget);
    if (step->is_change && request->type)
        add_change(request, client);
    return message_encode(request);
}

static void remember_request(ProtobufCBinaryData request)
{
    request.data = fuzz_copy(request.data, request.len);
    free(run.sent[STEPS_MAX - 1].data);
    memmove(run.sent + 1, run.sent, (STEPS_MAX - 1) * sizeof(run.sent[0]));
    run.sent[0] = request;
}

/* --- replies --- */

/* Avoids memmem and memcmp: libFuzzer would copy their arguments into its inputs. */
static void check_absent(ProtobufCBinaryData reply, const char *marker, const char *name)
{
    for (const char *part = marker; *part; part += MARKER_PART_LEN) {
        for (size_t at = 0; at + MARKER_PART_LEN <= reply.len; at++) {
            size_t n = 0;

            while (n < MARKER_PART_LEN && reply.data[at + n] == (uint8_t)part[n])
                n++;
            if (n == MARKER_PART_LEN)
                fuzz_fail("a reply discloses %s", name);
        }
    }
}

/* Identifies a session object by its content, because several encodings of it are valid. */
static uint64_t fingerprint(ProtobufCBinaryData blob)
{
    Kml__Object *object = kml__object__unpack(NULL, blob.len, blob.data);
    uint8_t hash[SHA256_DIGEST_LENGTH];

    if (!object)
        return 0;

    uint64_t metadata = km_attr_get_u64(SHA256(object->metadata.data, object->metadata.len, hash));
    uint64_t seal = km_attr_get_u64(SHA256(object->seal.data, object->seal.len, hash));
    kml__object__free_unpacked(object, NULL);
    return metadata - seal;
}

static bool was_issued(ProtobufCBinaryData blob)
{
    uint64_t wanted = fingerprint(blob);

    for (size_t i = 0; i < run.n_issued; i++)
        if (issued[i] == wanted)
            return true;

    return false;
}

/* `message` is part of a request that succeeded. A batch succeeds even if its members fail. */
static void check_not_forged(const struct node *message)
{
    if (message->type == &kmw__batch__descriptor)
        return;

    for (const struct node *child = message->children; child; child = child->next) {
        bool is_blob = child->field && !strcmp(child->field->name, "sealed");

        if (is_blob && child->bytes.len > 0 && !was_issued(child->bytes))
            fuzz_fail("the server accepted a forged session object");
        check_not_forged(child);
    }
}

static void learn_objects(const Kmw__ObjectsReply *reply)
{
    for (size_t i = 0; i < reply->n_objects; i++) {
        const Kmw__Object *object = reply->objects[i];

        assert(run.n_issued < ISSUED_MAX);
        if (object->sealed.len > 0)
            issued[run.n_issued++] = fingerprint(object->sealed);

        variable_push("id", object->id);
        variable_push("blob", object->sealed);
        run.may_export |= km_attr_bool(object->attrs, object->n_attrs, CKA_TRUSTED, false);
    }

    variable_push("data", reply->ciphertext);
}

/* The fuzzer cannot sign, so only the sample's header and claims may earn a certificate. */
static void check_workload(const struct km_identity *identity)
{
    static const char jwt[] = SAMPLE_JWT;

    if (!memmem(run.sent[0].data, run.sent[0].len, jwt, strrchr(jwt, '.') + 1 - jwt) ||
        strcmp(identity->workload.description, "job") != 0)
        fuzz_fail("the server certified claims that no issuer has signed");
}

static void learn_certificate(ProtobufCBinaryData der)
{
    const uint8_t *data = der.data;
    X509 *cert = d2i_X509(NULL, &data, (long)der.len);
    struct km_identity identity;

    if (!cert || km_identity_of(cert, &identity) != KM_OK || identity.role != KM_ROLE_CLIENT)
        fuzz_fail("the server issued a certificate that is not a client's");
    if (identity.is_workload) {
        check_workload(&identity);
        run.clients[KMF__STEP__IDENTITY__WORKLOAD].identity = identity;
    }

    X509_free(cert);
}

static void learn(const Kmw__Reply *reply, struct client *client)
{
    switch (reply->result_case) {
    case KMW__REPLY__RESULT_CLIENT_REGISTER:
        client->session = reply->client_register->session;
        client->number = 0;
        client->acked = 0;
        break;
    case KMW__REPLY__RESULT_TOKEN_INIT:
        variable_push("token", reply->token_init->token->id);
        break;
    case KMW__REPLY__RESULT_LOGIN:
        variable_push("ticket", reply->login->ticket);
        break;
    case KMW__REPLY__RESULT_USE:
        variable_push("data", reply->use->data);
        break;
    case KMW__REPLY__RESULT_KEY_LIST:
        if (reply->key_list->n_keys > 0)
            variable_push("data", reply->key_list->keys[0]->fingerprint);
        break;
    case KMW__REPLY__RESULT_OBJECTS:
        learn_objects(reply->objects);
        break;
    case KMW__REPLY__RESULT_CERTIFICATE:
        learn_certificate(reply->certificate->certificate);
        break;
    case KMW__REPLY__RESULT_APPROVALS:
        if (reply->approvals->n_approvals > 0)
            run.listed_approval = reply->approvals->approvals[0]->id;
        break;
    default:
        break;
    }
}

bool reply_is_success(const Kmw__Reply *reply)
{
    return reply && reply->verdict == KMW__REPLY__VERDICT__ANSWER && reply->rv == CKR_OK;
}

/* --- scripts --- */

void script_begin(const Kmf__Script *script)
{
    memcpy(run.clients, saved_clients, sizeof(run.clients));
    for (size_t i = 0; i < ARRAY_LEN(uris); i++)
        assert(!uris[i] || km_identity_parse(uris[i], &run.clients[i].identity) == KM_OK);
    run.clients[KMF__STEP__IDENTITY__ANONYMOUS].identity = km_identity_anonymous("fuzz");
    run.clients[KMF__STEP__IDENTITY__EXPIRED].identity.not_after = 1;
    run.n_issued = saved_n_issued;
    run.may_export = script->separation == KMF__SCRIPT__SEPARATION__OFF;

    server_start(script);
}

const Kmw__Reply *script_step(const Kmf__Step *step)
{
    struct client *client = &run.clients[(unsigned)step->identity % ARRAY_LEN(uris)];

    scratch_reset();
    remember_request(build_request(step, client));

    ProtobufCBinaryData reply = server_call(&client->identity, run.sent[0], step);

    check_absent(reply, MASTER_KEY, "the master key");
    check_absent(reply, UNEXTRACTABLE_MARKER, "a sensitive, unextractable key");
    if (!run.may_export)
        check_absent(reply, EXTRACTABLE_MARKER, "a sensitive, extractable key");

    kmw__reply__free_unpacked(run.reply, NULL);
    run.reply = reply.len > 0 ? kmw__reply__unpack(NULL, reply.len, reply.data) : NULL;
    free(reply.data);

    if (!run.reply && step->fault == KMF__STEP__FAULT__NO_MEMORY)
        return NULL;
    if (!run.reply)
        fuzz_fail("the reply is missing or malformed");

    if (reply_is_success(run.reply)) {
        const struct node *request =
            message_decode(&kmw__request__descriptor, run.sent[0].data, run.sent[0].len);

        if (client->identity.is_anonymous &&
            run.reply->result_case != KMW__REPLY__RESULT_SERVER_LIST &&
            run.reply->result_case != KMW__REPLY__RESULT_CERTIFICATE)
            fuzz_fail("the server served a caller without a certificate");

        check_not_forged(request);
        fuzz_report_success(message_choice(request));
    }

    learn(run.reply, client);
    return run.reply;
}

void script_save(void)
{
    for (size_t i = 0; i < ARRAY_LEN(uris); i++) {
        saved_clients[i] = run.clients[i];
        saved_clients[i].acked = run.clients[i].number;
    }

    saved_n_issued = run.n_issued;
    server_save();
}

void script_end(void)
{
    server_stop();
    variables_reset();

    for (size_t i = 0; i < STEPS_MAX; i++)
        free(run.sent[i].data);
    kmw__reply__free_unpacked(run.reply, NULL);
    memset(&run, 0, sizeof(run));
}

static void trace_step(const Kmf__Step *step)
{
    uint8_t *packed = scratch_alloc(kmf__step__get_packed_size(step));

    message_print(message_decode(&kmf__step__descriptor, packed, kmf__step__pack(step, packed)));
    fputs("\n", stderr);

    const Kmw__Reply *reply = script_step(step);
    if (reply)
        fprintf(stderr, "  -> verdict %d, rv %#" PRIx64 " %s\n", reply->verdict, reply->rv,
                reply->reason);
}

int fuzz_input(const uint8_t *data, size_t len)
{
    Kmf__Script *script = kmf__script__unpack(NULL, len, data);
    bool is_traced = getenv("FUZZ_TRACE") != NULL;

    if (!script)
        return 0;

    script_begin(script);
    for (size_t i = 0; i < script->n_steps && i < STEPS_MAX; i++) {
        if (is_traced)
            trace_step(script->steps[i]);
        else
            script_step(script->steps[i]);
    }

    script_end();

    kmf__script__free_unpacked(script, NULL);
    return 0;
}
