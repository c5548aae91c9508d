/* SPDX-License-Identifier: Apache-2.0
 *
 * No operation bypasses the policy. The linker routes km_policy_decide through this file, which
 * denies a valid request for every operation of the wire protocol, or suspends the key right
 * after a decision.
 */
#include "tests/unit/server_fixture.h"

#include "common/audit/reader.h"
#include "common/wire/message.h"
#include "server/audit/refusals.h"
#include "server/policy/decision.h"
#include "server/recovery/backup_object.h"
#include "server/service/state/state_private.h"
#include "tests/unit/sample_jwt.h"
#include "tests/unit/wait.h"

#include <stdlib.h>

#define DENIED CKR_VENDOR_DEFINED /* nothing else returns this */

static enum {
    DENY_NOTHING,
    DENY_EVERYTHING,
    DENY_AFTER_RESOLVING, /* the role check and the lookups pass; the last decision denies */
    DENY_VISIBILITY,
    SUSPEND_AFTER_DECIDING,
    CHANGE_POLICY_AFTER_DECIDING,
} mode;

static struct caller app;
static struct caller admin;
static struct caller officer;
static struct caller server;
static Kmw__Reply *created; /* an AES key that permits every operation */

static void set_key_state(Kmw__KeyState state)
{
    Kmw__KeySetState body = KMW__KEY_SET_STATE__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;

    body.ids = &created->objects->objects[0]->id;
    body.n_ids = 1;
    body.state = state;
    request.op_case = KMW__REQUEST__OP_KEY_STATE;
    request.key_state = &body;
    EXPECT_RV(&officer, &request, true /* is_change */, CKR_OK);
}

/* Returns the key in `created` as a packed kml.BackupObject (static). */
static ProtobufCBinaryData *key_from_backup(void)
{
    static uint8_t data[8192];
    static ProtobufCBinaryData packed = {0, data};
    const struct km_object *stored =
        km_store_object(fixture_store, created->objects->objects[0]->id.data);
    Kml__Object record = km_object_record(stored);
    Kml__VersionPlace place = KML__VERSION_PLACE__INIT;
    Kml__BackupDescription description = KML__BACKUP_DESCRIPTION__INIT;
    Kml__BackupObject object = KML__BACKUP_OBJECT__INIT;
    struct km_token token;
    uint8_t key[KM_BACKUP_TAG_KEY_LEN];
    uint8_t tag[KM_BACKUP_TAG_LEN];

    assert_true(km_store_token(fixture_store, app.token, &token));
    place.series = created->objects->objects[0]->id;
    object.record = &record;
    description.token = token.label;
    description.place = &place;
    assert_int_equal(km_message_pack(&description.base, &object.description), KM_OK);
    object.tag = (ProtobufCBinaryData){sizeof(tag), tag};

    assert_int_equal(km_backup_tag_key(fixture_service->backend, KM_MAC_CURRENT, key), KM_BE_OK);
    assert_int_equal(km_backup_object_tag(&object, key, tag), KM_OK);
    assert_true(kml__backup_object__get_packed_size(&object) <= sizeof(data));
    packed.len = kml__backup_object__pack(&object, data);
    free(object.description.data);
    km_object_unref(stored);
    return &packed;
}

struct km_decision __real_km_policy_decide(const struct km_policy *policy,
                                           const struct km_policy_request *request,
                                           uint64_t now_ms);
struct km_decision __wrap_km_policy_decide(const struct km_policy *policy,
                                           const struct km_policy_request *request,
                                           uint64_t now_ms);

struct km_decision __wrap_km_policy_decide(const struct km_policy *policy,
                                           const struct km_policy_request *request, uint64_t now_ms)
{
    bool is_lookup = request->operation == KM_OPERATION_TOKEN_SEE ||
                     request->operation == KM_OPERATION_OBJECT_SEE;

    if (mode == SUSPEND_AFTER_DECIDING && !is_lookup && !request->is_preliminary) {
        mode = DENY_NOTHING;
        set_key_state(KMW__KEY_STATE__KEY_SUSPENDED); /* `request` still has the old state */
    }

    if (mode == CHANGE_POLICY_AFTER_DECIDING && !is_lookup && !request->is_preliminary) {
        mode = DENY_NOTHING;
        fixture_apply_test_policy();
    }

    if (mode == DENY_EVERYTHING ||
        (mode == DENY_AFTER_RESOLVING && !is_lookup && !request->is_preliminary) ||
        (mode == DENY_VISIBILITY && request->operation == KM_OPERATION_OBJECT_SEE))
        return (struct km_decision){
            .rv = DENIED, .rule = "deny-all", .reason = "denied by the test"};
    return __real_km_policy_decide(policy, request, now_ms);
}

/* The tests count denial records, so the audit log's rate limit is disabled. */
bool __wrap_km_audit_refusals_note(struct km_audit_refusals *refusals,
                                   const struct km_audit_event *event, bool may_record);
bool __wrap_km_audit_refusals_note(struct km_audit_refusals *refusals,
                                   const struct km_audit_event *event, bool may_record)
{
    (void)refusals, (void)event;
    return may_record;
}

static Kmw__Template *aes_template(void)
{
    static const CK_ATTRIBUTE_TYPE flags[] = {CKA_TOKEN, CKA_EXTRACTABLE, CKA_ENCRYPT, CKA_DECRYPT,
                                              CKA_WRAP,  CKA_UNWRAP,      CKA_DERIVE};
    Kmw__Template *template = t_new();

    t_ulong(template, CKA_CLASS, CKO_SECRET_KEY);
    t_ulong(template, CKA_KEY_TYPE, CKK_AES);
    t_ulong(template, CKA_VALUE_LEN, 32);
    t_bool(template, CKA_SENSITIVE, false);

    for (size_t i = 0; i < sizeof(flags) / sizeof(flags[0]); i++)
        t_bool(template, flags[i], true);
    return template;
}

static int setup(void **state)
{
    fixture_setup(state);
    caller_init(&app, "client/app");
    caller_init(&admin, "operator/ops");
    caller_init(&officer, "officer/eve");
    caller_init(&server, "server/a");

    make_token(&app, "shared");
    memcpy(admin.token, app.token, KM_ID_LEN);
    memcpy(officer.token, app.token, KM_ID_LEN);
    memcpy(server.token, app.token, KM_ID_LEN);
    assert_int_equal(login(&app, CKU_USER, USER_PIN), CKR_OK);

    created = send_request(&app, req_generate(CKM_AES_KEY_GEN, aes_template()), true);
    assert_int_equal(created->rv, CKR_OK);
    fixture_apply_test_policy(); /* it has the issuer of SAMPLE_JWT */
    return 0;
}

static int teardown(void **state)
{
    kmw__reply__free_unpacked(created, NULL);
    return fixture_teardown(state);
}

/* Returns a valid request for the operation in `request`, whose body is empty. NULL: not in this
 * build. */
static Kmw__Request *make_valid(Kmw__Request *request)
{
    static Kmw__Key key = KMW__KEY__INIT;
    static Kmw__Mechanism mechanism = KMW__MECHANISM__INIT;
    static Kmw__Server member = KMW__SERVER__INIT;
    static uint8_t claim[32];
    static Kmw__HsmObject hsm_object = KMW__HSM_OBJECT__INIT;
    static Kmw__Template *template;

    key.id = created->objects->objects[0]->id;
    template = aes_template();

    switch (request->op_case) {
    case KMW__REQUEST__OP_TOKEN_INIT:
        return req_token_init(km_store_free_slot(fixture_store) - 1, SO_PIN, "shared");
    case KMW__REQUEST__OP_PIN_INIT:
        return req_pin_init("another pin");
    case KMW__REQUEST__OP_PIN_SET:
        return req_pin_set(CKU_USER, USER_PIN, "another pin");
    case KMW__REQUEST__OP_OBJECT_CREATE:
        t_bytes(template, CKA_VALUE, (uint8_t[32]){1}, 32);
        return req_create(template);
    case KMW__REQUEST__OP_OBJECT_COPY:
        return req_copy(&key.id, NULL, t_new());
    case KMW__REQUEST__OP_OBJECT_DESTROY:
        return req_destroy(&key.id);
    case KMW__REQUEST__OP_OBJECT_SET:
        return req_set(&key.id, t_new());
    case KMW__REQUEST__OP_OBJECT_GET:
        return req_get(&key.id, NULL, true /* with_secrets */);
    case KMW__REQUEST__OP_KEY_GENERATE:
        return req_generate(CKM_AES_KEY_GEN, template);
    case KMW__REQUEST__OP_USE:
        return req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, &key.id, NULL);

    case KMW__REQUEST__OP_MASTER_KEY_CHANGE:
        request->master_key_change->check = key.id; /* any 16 bytes */
        return request;

    case KMW__REQUEST__OP_KEY_PAIR_GENERATE:
        template = t_new();
        t_bytes(template, CKA_EC_PARAMS, "\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07", 10);
        return req_pair(template, t_new());

    case KMW__REQUEST__OP_KEY_DERIVE:
        mechanism.type = CKM_SHA256_KEY_DERIVATION;
        request->key_derive->base_key = &key;
        request->key_derive->mechanism = &mechanism;
        request->key_derive->templates = &template;
        request->key_derive->n_templates = 1;
        return request;

    case KMW__REQUEST__OP_KEY_WRAP:
        mechanism.type = CKM_AES_ECB;
        request->key_wrap->wrapping_key = &key;
        request->key_wrap->key = &key;
        request->key_wrap->mechanism = &mechanism;
        return request;

    case KMW__REQUEST__OP_KEY_UNWRAP:
        mechanism.type = CKM_AES_ECB;
        request->key_unwrap->unwrapping_key = &key;
        request->key_unwrap->mechanism = &mechanism;
        request->key_unwrap->template_ = template;
        return request;

    case KMW__REQUEST__OP_KEY_ENCAPSULATE:
        mechanism.type = CKM_ML_KEM;
        request->key_encapsulate->public_key = &key;
        request->key_encapsulate->mechanism = &mechanism;
        return km_mech(CKM_ML_KEM) ? request : NULL;

    case KMW__REQUEST__OP_KEY_DECAPSULATE:
        mechanism.type = CKM_ML_KEM;
        request->key_decapsulate->private_key = &key;
        request->key_decapsulate->mechanism = &mechanism;
        return km_mech(CKM_ML_KEM) ? request : NULL;

    case KMW__REQUEST__OP_KEY_SHOW:
        request->key_show->key = &key;
        return request;

    case KMW__REQUEST__OP_KEY_STATE:
        request->key_state->ids = &key.id;
        request->key_state->n_ids = 1;
        request->key_state->state = KMW__KEY_STATE__KEY_COMPROMISED;
        return request;

    case KMW__REQUEST__OP_KEY_DESTROY:
        request->key_destroy->key = &key;
        return request;

    case KMW__REQUEST__OP_KEY_RESTORE:
        request->key_restore->objects = key_from_backup();
        request->key_restore->n_objects = 1;
        return request;

    case KMW__REQUEST__OP_TRASH_ERASE:
        request->trash_erase->ids = &key.id;
        request->trash_erase->n_ids = 1;
        return request;

    case KMW__REQUEST__OP_KEY_ROTATE:
        request->key_rotate->key = &key;
        return request;

    case KMW__REQUEST__OP_KEY_PROMOTE:
        request->key_promote->key = &key;
        return request;

    case KMW__REQUEST__OP_KEY_RETIRE:
        request->key_retire->key = &key;
        return request;

    case KMW__REQUEST__OP_SECRET_PUT:
        request->secret_put->name = (char *)(uintptr_t)"password";
        request->secret_put->value = key.id;
        return request;

    case KMW__REQUEST__OP_SECRET_DELETE:
        request->secret_delete->key = &key;
        return request;

    case KMW__REQUEST__OP_SECRET_ANNOTATE:
        request->secret_annotate->name = (char *)(uintptr_t)"password";
        return request;

    case KMW__REQUEST__OP_POLICY_APPLY:
        request->policy_apply->is_report_only = true; /* without a text, this ends a trial */
        return request;

    case KMW__REQUEST__OP_TOKEN_CREATE:
        request->token_create->label = (char *)(uintptr_t)"new";
        request->token_create->owner = (char *)(uintptr_t)"client/app";
        request->token_create->so_pin = key.id;
        request->token_create->user_pin = key.id;
        return request;

    case KMW__REQUEST__OP_TOKEN_DELETE:
        request->token_delete->token = (ProtobufCBinaryData){KM_ID_LEN, app.token};
        request->token_delete->instance = 1;
        return request;

    case KMW__REQUEST__OP_PIN_RESET:
        request->pin_reset->pin = key.id;
        request->pin_reset->instance = 1;
        return request;

    case KMW__REQUEST__OP_IDENTITY_REVOKE:
        request->identity_revoke->who = (char *)"client/app";
        return request;

    case KMW__REQUEST__OP_IDENTITY_INVITE:
        request->identity_invite->who = (char *)"client/app";
        request->identity_invite->valid_s = 60;
        request->identity_invite->days = 1;
        return request;

    case KMW__REQUEST__OP_KMIP_ADMIT: {
        static Kmw__KmipClient client = KMW__KMIP_CLIENT__INIT;
        static const uint8_t fingerprint[KM_TLS_KEY_LEN];

        client.name = request->kmip_admit->token = request->kmip_admit->key_namespace =
            (char *)"db";
        client.key = km_bytes(fingerprint, sizeof(fingerprint));
        request->kmip_admit->client = &client;
        request->kmip_admit->not_after_s = UINT32_MAX;
        return request;
    }

    case KMW__REQUEST__OP_IDENTITY_EXCHANGE:
        request->identity_exchange->jwt = km_text_bytes(SAMPLE_JWT);
        return request;

    case KMW__REQUEST__OP_HSM_ADOPT:
        request->hsm_adopt->object = &hsm_object;
        return request;

    case KMW__REQUEST__OP_HSM_REMOVE:
        request->hsm_remove->object = &hsm_object;
        return request;

    case KMW__REQUEST__OP_CLUSTER_ADD:
        request->cluster_add->server = &member;
        return request;

    case KMW__REQUEST__OP_CLUSTER_INVITE:
        member.name = (char *)"b";
        request->cluster_invite->server = &member;
        return request;

    case KMW__REQUEST__OP_CLUSTER_JOIN:
        request->cluster_join->claim = (ProtobufCBinaryData){sizeof(claim), claim};
        return request;

    default:
        return request;
    }
}

/* Sends the operation in `field` under the first role that may ask for it. Returns how many were
 * denied. */
static size_t expect_denial(const ProtobufCFieldDescriptor *field)
{
    const ProtobufCMessageDescriptor *descriptor = field->descriptor;
    struct caller *callers[] = {&app, &admin, &officer, &server};
    Kmw__Request empty = KMW__REQUEST__INIT;
    void *body = malloc(descriptor->sizeof_message);
    CK_RV rv = CKR_FUNCTION_REJECTED;

    protobuf_c_message_init(descriptor, body);
    empty.op_case = (Kmw__Request__OpCase)field->id;
    empty.token_list = body; /* any member of the union */

    Kmw__Request *request = make_valid(&empty);
    for (size_t i = 0; request && i < 4 && rv == CKR_FUNCTION_REJECTED; i++)
        rv = rv_of(send_request(callers[i], request, true /* is_change */));
    free(body);

    if (request && rv != DENIED)
        fail_msg("%s returned 0x%lx", field->name, rv);
    return request != NULL;
}

static size_t count_records(const char *text)
{
    char dir[128];
    struct km_audit_reader *reader = NULL;
    struct km_audit_record record;
    size_t n = 0;

    snprintf(dir, sizeof(dir), "%s/audit", fixture_dir);
    assert_int_equal(km_audit_reader_open(dir, 0, &reader, NULL), KM_OK);

    while (km_audit_reader_next(reader, &record, NULL) == KM_OK)
        n += strstr(record.line, text) != NULL;
    km_audit_reader_close(reader);
    return n;
}

static uint64_t token_version(void)
{
    struct km_token token;

    assert_true(km_store_token(fixture_store, app.token, &token));
    return token.version;
}

static void expect_all_denied(void)
{
    int key_requests = fixture_n_key_requests;
    size_t denials = count_records("deny-all");
    size_t proposals = count_records("proposed");
    uint64_t version = token_version();

    for (unsigned i = 0; i < kmw__request__descriptor.n_fields; i++)
        if (kmw__request__descriptor.fields[i].flags & PROTOBUF_C_FIELD_FLAG_ONEOF)
            denials += expect_denial(&kmw__request__descriptor.fields[i]);
    assert_int_equal(fixture_n_key_requests, key_requests);

    WAIT_UNTIL(count_records("deny-all") == denials);
    assert_int_equal(count_records("proposed"), proposals);
    assert_int_equal(token_version(), version);

    mode = DENY_NOTHING;
    EXPECT_RV(
        &app,
        req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, &created->objects->objects[0]->id, NULL),
        false, CKR_OK);
}

static void under_deny_all_no_operation_uses_a_key_or_changes_an_object(void **state)
{
    (void)state;

    mode = DENY_EVERYTHING;
    expect_all_denied();
}

static void the_last_decision_alone_stops_every_operation(void **state)
{
    (void)state;

    mode = DENY_AFTER_RESOLVING;
    expect_all_denied();
}

static void searches_show_only_what_the_policy_allows(void **state)
{
    (void)state;

    mode = DENY_NOTHING;
    assert_int_equal(count_objects(&app), 1);

    mode = DENY_VISIBILITY;
    assert_int_equal(count_objects(&app), 0);
}

static void expect_withheld(Kmw__Request *request)
{
    size_t records = count_records("revoked during the request");

    mode = SUSPEND_AFTER_DECIDING;
    Kmw__Reply *reply = send_request(&app, request, true /* is_change, needed or not */);
    assert_int_equal(reply->verdict, KMW__REPLY__VERDICT__BUSY);
    assert_int_equal(reply->result_case, KMW__REPLY__RESULT__NOT_SET);
    kmw__reply__free_unpacked(reply, NULL);

    WAIT_UNTIL(count_records("revoked during the request") == records + 1);
    assert_int_equal(count_objects(&app), 1);
    set_key_state(KMW__KEY_STATE__KEY_ACTIVE);
}

static void a_result_is_withheld_if_its_key_is_suspended_after_the_decision(void **state)
{
    const ProtobufCBinaryData *id = &created->objects->objects[0]->id;
    Kmw__KeyDerive derive = KMW__KEY_DERIVE__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;

    (void)state;

    expect_withheld(req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, id, NULL));

    /* A padding error is a result too. */
    expect_withheld(req_crypt(KMW__CRYPTO_REQUEST__OPERATION__DECRYPT, id, NULL));
    expect_withheld(req_get(id, NULL, true /* with_secrets */));
    expect_withheld(req_copy(id, NULL, t_new()));

    request.op_case = KMW__REQUEST__OP_KEY_DERIVE;
    request.key_derive = &derive;
    expect_withheld(make_valid(&request));

    derive.templates[0] = t_new(); /* a session key */
    expect_withheld(&request);
}

static void a_result_is_withheld_if_the_policy_changes_after_the_decision(void **state)
{
    const ProtobufCBinaryData *id = &created->objects->objects[0]->id;

    (void)state;

    mode = CHANGE_POLICY_AFTER_DECIDING;
    Kmw__Reply *reply =
        send_request(&app, req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, id, NULL), false);
    assert_int_equal(reply->verdict, KMW__REPLY__VERDICT__BUSY);
    assert_int_equal(reply->result_case, KMW__REPLY__RESULT__NOT_SET);
    kmw__reply__free_unpacked(reply, NULL);

    EXPECT_RV(&app, req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, id, NULL), false, CKR_OK);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(under_deny_all_no_operation_uses_a_key_or_changes_an_object),
        cmocka_unit_test(the_last_decision_alone_stops_every_operation),
        cmocka_unit_test(searches_show_only_what_the_policy_allows),
        cmocka_unit_test(a_result_is_withheld_if_its_key_is_suspended_after_the_decision),
        cmocka_unit_test(a_result_is_withheld_if_the_policy_changes_after_the_decision),
    };

    return cmocka_run_group_tests(tests, setup, teardown);
}
