/* SPDX-License-Identifier: Apache-2.0
 *
 * The store's commands and snapshots. An input is a kmf.Log (fuzz.proto). No command may break an
 * invariant, a malformed one must leave the store unchanged, whatever was accepted must survive a
 * snapshot, and an edited snapshot must not change the state.
 */
#include "tests/fuzz/mutator.h"

#include "common/pkcs11/cryptoki.h"
#include "server/store/store.h"
#include "server/store/store_identity.h"
#include "server/store/store_invariants.h"
#include "tests/fuzz/fuzz.pb-c.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define DIGEST_LEN 32

const ProtobufCMessageDescriptor *const fuzz_input_type = &kmf__log__descriptor;

static void get_digest(struct km_store *store, uint8_t ret[DIGEST_LEN])
{
    uint64_t index;

    km_store_digest(store, ret, &index);
}

static bool has_digest(struct km_store *store, const uint8_t expected[DIGEST_LEN])
{
    uint8_t actual[DIGEST_LEN];

    get_digest(store, actual);
    return !memcmp(actual, expected, DIGEST_LEN);
}

/* Secrets and rotations have no commands of their own; they create a version of a series. */
static void report_success(ProtobufCBinaryData packed)
{
    Kml__Command *command = kml__command__unpack(NULL, packed.len, packed.data);

    fuzz_report_success(
        protobuf_c_message_descriptor_get_field(&kml__command__descriptor, command->body_case)
            ->name);

    if (command->body_case == KML__COMMAND__BODY_OBJECT_CREATE &&
        command->object_create->new_version) {
        ProtobufCBinaryData bytes = command->object_create->objects[0]->metadata;
        Kml__Metadata *metadata = kml__metadata__unpack(NULL, bytes.len, bytes.data);

        fuzz_report_success(metadata->class_ == CKO_DATA ? "secret_version" : "key_version");
        kml__metadata__free_unpacked(metadata, NULL);
    }

    kml__command__free_unpacked(command, NULL);
}

static void check_invariants(struct km_store *store)
{
    const char *broken = km_store_broken_invariant(store);

    if (broken)
        fuzz_fail("the store violates an invariant: %s", broken);
}

/* True if the command was carried out. */
static bool apply(struct km_store *store, ProtobufCBinaryData command)
{
    Kml__Result *result = NULL;
    uint8_t before[DIGEST_LEN];

    get_digest(store, before);
    enum km_err err =
        km_store_apply(store, km_store_index(store) + 1, command.data, command.len, &result);
    assert((err == KM_OK) == (result != NULL));

    /* KM_ERR_VERSION may come after the store's time has advanced; the server stops then. */
    if (err && err != KM_ERR_VERSION && !has_digest(store, before))
        fuzz_fail("a malformed command changed the store");
    check_invariants(store);

    bool is_done = result && (result->rv == CKR_OK || result->rv == CKR_PIN_INCORRECT);
    if (is_done)
        report_success(command);

    kml__result__free_unpacked(result, NULL);
    return is_done;
}

static enum km_err restore_edited(struct km_store *store, const uint8_t *data, size_t len,
                                  const Kmf__Log *log)
{
    size_t before = log->edit_offset % len;
    size_t after = len - before > log->edit_remove ? len - before - log->edit_remove : 0;
    size_t edited_len = before + log->edit_insert.len + after;
    uint8_t *edited = malloc(edited_len);

    memcpy(edited, data, before);
    if (log->edit_insert.len > 0)
        memcpy(edited + before, log->edit_insert.data, log->edit_insert.len);
    memcpy(edited + edited_len - after, data + len - after, after);

    enum km_err err = km_store_restore(store, edited, edited_len);
    free(edited);
    return err;
}

static void check_snapshot(struct km_store *store, const Kmf__Log *log)
{
    uint8_t digest[DIGEST_LEN];
    uint8_t *data;
    size_t len;

    get_digest(store, digest);
    assert(km_store_snapshot(store, &data, &len) == KM_OK);
    if (km_store_restore(store, data, len) || !has_digest(store, digest))
        fuzz_fail("the store cannot restore its own snapshot");
    check_invariants(store);

    enum km_err err = restore_edited(store, data, len, log);
    if (!has_digest(store, digest))
        fuzz_fail("an edited snapshot changed the store (%s)", km_err_text(err));
    free(data);
}

int fuzz_input(const uint8_t *data, size_t len)
{
    Kmf__Log *log = kmf__log__unpack(NULL, len, data);

    if (!log)
        return 0;
    if (getenv("FUZZ_TRACE"))
        message_print(message_decode(fuzz_input_type, data, len));

    struct km_store *store = km_store_new();
    for (size_t i = 0; i < log->n_commands; i++)
        apply(store, log->commands[i]);
    check_snapshot(store, log);

    km_store_free(store);
    kmf__log__free_unpacked(log, NULL);
    return 0;
}

/* --- seeds --- */

#define ALICE "'spiffe://fuzz/client/alice' "
#define ANA "who: 'officer/ana' key: 32 "
#define INVITED "'the fingerprint of an invitation' "
#define KEY_ID "'the id of a key.' "
#define TOKEN "id: 16 slot: 1 label: 'main' serial: 'serial' owner: " ALICE "so { verifier: 32 } "
#define IN_TOKEN "token: 16 token_instance: 1 "
#define KEY "class: CKO_SECRET_KEY CKA_LABEL: 'key' CKA_ID: 2 owner: " ALICE "secret_id: 16 "
#define ALERT "who: 'client/alice' rule: 'r' kind: 'rate' blocks: 1 count: 1 source: 16 key: 16 "
#define ATTEMPT                                                                          \
    "token: 16 user_type: CKU_USER attempt: 16 expect_instance: 1 expect_generation: 1 " \
    "identity: " ALICE
#define V1 "'id of version 1.' "
#define V2 "'id of version 2.' "
#define V3 "'id of version 3.' "
#define CREATE "object_create { objects { metadata { id: "
#define AS_KEY IN_TOKEN "version: 1 class: CKO_SECRET_KEY owner: " ALICE "} seal: 32 } "
#define STAGED "new_version { series: " V1 "mode: STAGED "
#define RESTORED(id) "restorations { id: " id "place { series: " V1 "mode: STAGED current: 3 "
#define SECRET "'id of the secret' "
/* The class is CKO_DATA, which is 0 and so must be left out. */
#define AS_SECRET                                                        \
    IN_TOKEN "version: 1 CKA_LABEL: 'a/b' owner: " ALICE "} seal: 32 } " \
             "new_version { series: " SECRET "mode: VERSIONED has_expectation: 1 "
#define S1 "'secret version 1' "
#define S2 "'secret version 2' "
#define SERVER_KEY "5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a"
#define FIRST_LEVEL "feature_level { level: 1 }"
#define NEW_MASTER_KEY "check: 'a new master key' "

static const char *const commands[] = {
    "client_register { identity: " ALICE "}",
    FIRST_LEVEL,
    "settings_change { election_ms: 300 lease_ms: 1000 sets_leader_zone: 1 leader_zone: 'a' }",
    "lease_settled { index: 3 }",    /* the position of the previous command */
    "history_begin { history: 16 }", /* waiting periods count only within a history */
    "token_init { " TOKEN "}",
    "pin_change { token: 16 user_type: CKU_USER verifier: 32 expect_instance: 1 }",
    "object_create { objects { metadata { id: " KEY_ID IN_TOKEN "version: 1 " KEY "} seal: 32 } }",
    "object_create { objects { metadata { id: 16 " IN_TOKEN "version: 1 " KEY
    "} seal: 32 } source: " KEY_ID "}",
    "object_replace { object { metadata { id: 16 " IN_TOKEN "version: 2 " KEY
    "} seal: 32 } expect_version: 1 }",
    "objects_used { ids: " KEY_ID "ids: 16 }",
    "key_state { token: 16 names: 'Fan invented key.' status { state: COMPROMISED } }",
    "object_destroy { token: 16 ids: " KEY_ID "wait_ms: 1000 }",
    "destruction_cancel { token: 16 ids: " KEY_ID "}",
    "object_destroy { token: 16 ids: " KEY_ID "wait_ms: 1 is_by_officer: 1 }",
    "destruction_cancel { token: 16 ids: " KEY_ID "is_by_officer: 1 }",
    "object_destroy { token: 16 ids: " KEY_ID "wait_ms: 1 }",
    "destruction_finish { token: 16 ids: " KEY_ID "}",
    "object_destroy { token: 16 ids: 16 }",
    CREATE V1 AS_KEY "}",
    CREATE V2 AS_KEY STAGED "first { ids: " V1 "} replaces_current: 1 } "
                            "revocation { token: 16 names: 'Oid of version 1.' "
                            "status { state: COMPROMISED } } }",
    CREATE V3 AS_KEY STAGED "has_expectation: 1 expect_newest: 2 } }",
    "version_promote { series: " V1 "number: 3 }",
    "key_state { token: 16 names: 'Oid of version 2.' retired_id: " V2
    "status { state: DEACTIVATED } }",
    CREATE S1 AS_SECRET "} }",
    CREATE S2 AS_SECRET "expect_newest: 1 awaits_backup: 1 } }",
    "backup_record { index: 26 has_master_key: 1 }", /* the previous command's position */
    "object_destroy { token: 16 ids: " S1 "}",
    "object_destroy { token: 16 ids: " V1 "ids: " V2 "ids: " V3 "}",
    CREATE V3 AS_KEY RESTORED(
        V3) "number: 3 } needs_unused_label: 1 status { state: SUSPENDED } } }",
    CREATE V1 AS_KEY RESTORED(V1) "number: 1 } } }",
    "pin_attempt { " ATTEMPT "}",
    "pin_attempt { " ATTEMPT "is_good: 1 }",
    "token_set { token: 16 expect_instance: 1 is_strict: 1 }",
    "key_state { token: 16 names: 'Oid of version 3.' series: " V1 "status { state: SUSPENDED } }",
    "audit_head { server: 1 sequence: 7 hash: 32 }",
    "auto_promote { voters: 3 after_s: 600 }",
    "origin { session: 1 number: 1 hash: 32 identity: " ALICE "} tick { }",
    "origin { session: 1 number: 2 acked: 1 hash: 32 identity: " ALICE "} tick { }",
    "approval_request { approval { id: 1 digest: 32 requester: 'client/a' } within_ms: 600000 }",
    "approval_vote { id: 1 voter { who: 'officer/ana' tls_key: 32 } }",
    "approval_use { id: 1 attempt: 16 }",
    "approval_vote { id: 1 voter { who: 'officer/ben' tls_key: 32 } rejects: 1 }",
    "policy_change { policy { text: 'format: 1' author: 'officer/ana' } }",
    "policy_change { policy { text: 'format: 1' } expect_version: 1 is_report_only: 1 }",
    "alert_raise { reports { alert { " ALERT "} networks: 32 } reports { alert { " ALERT "} } }",
    "alert_clear { who: 'client/alice' id: 1 }",
    "identity_seen { sightings { credential { " ANA "} serial: '01' not_after_s: 9 } }",
    "actor { " ANA "} kmip_admit { who: 'kmip/db' key: " INVITED "token: 'a' key_namespace: 'db' }",
    "actor { " ANA "} identity_invite { who: 'client/web' key: " INVITED "valid_s: 60 days: 1 }",
    "actor { who: 'client/web' key: " INVITED "is_enrolled: 1 } "
    "identity_enroll { key: 32 serial: '02' not_after_s: 9 }",
    "actor { " ANA "} identity_revoke { who: 'client/web' key: 32 needed { " ANA "} }",
    "actor { " ANA "} identity_revoke { who: 'client/web' reason: 'stolen' }",
    "token_init { " TOKEN "expect_instance: 1 }",
    "token_unlock { token: 16 identity: " ALICE "}",
    "token_delete { token: 16 expect_instance: 2 }",
    "token_init { id: 16 label: 'main' serial: 'serial' owner: " ALICE
    "so { verifier: 32 } user_verifier: 32 }",
    "creation_fence { index: 1 }",
    "master_key_report { server: 1 check: 16 quorum: 1 }",
    "server_bind { id: 1 name: 'a' address: 'a:1' is_voter: 1 member_key: 32 "
    "tls_key: <" SERVER_KEY "> }",
    "server_move { id: 1 address: 'a:2' }",
    "actor { " ANA "} server_invite { name: 'b' valid_s: 60 key: " INVITED
    "address: 'b:1' nonce: 16 master_key_check: 16 }",
    "actor { who: '" KM_JOINING_WHO "' key: " INVITED "is_enrolled: 1 } "
    "server_claim { claim_hash: 32 }",
    "master_key_report { server: 1 " NEW_MASTER_KEY "}",
    "master_key_update { state { " NEW_MASTER_KEY
    "old_keys { check: 16 sealed: 32 } is_resealing: 1 } members: 1 }",
    "server_revoke { id: 1 has_lease_expired: 1 }",
    "server_notice { id: 1 notice: <0a01611220" SERVER_KEY "> }", /* its name and key */
    "key_set_add { set { number: 1 check_values: 80 } }",
    "key_set_add { set { number: 2 check_values: 80 } expect_current: 1 }",
    "backup_record { index: 69 key_sets: 2 has_master_key: 1 }", /* after the previous command */
    "key_set_spare { set { number: 2 check_values: 80 } }",
    "key_set_retire { current: 2 }",
    "key_set_reset { }",
    "pin_mask { change { token: 16 verifier: 32 expect_instance: 1 expect_generation: 1 } }",
    "feature_level { level: 2 }",
    "review_finish { }",
    "vendor_backup { index: 1 }",
    CREATE V1 AS_KEY "}",
    CREATE V2 AS_KEY STAGED "first { ids: " V1 "} } }",
    "object_destroy { token: 16 ids: " V1 "ids: " V2 "undo_ms: 1000 }",
    CREATE V1 IN_TOKEN "version: 2 class: CKO_SECRET_KEY owner: " ALICE
                       "} seal: 32 } " RESTORED(V1) "number: 1 } is_from_trash: 1 } }",
    "trash_erase { ids: " V2 "is_early: 1 }",
    "token_delete { token: 16 expect_instance: 1 undo_ms: 1 }",
    "trash_erase { ids: " V1 "}",
};

static bool has_seed(const struct node *log, const char *name)
{
    for (const struct node *child = log->children; child; child = child->next)
        if (child->type && !strcmp(message_choice(child), name))
            return true;
    return false;
}

static void check_seeds(ProtobufCBinaryData longest)
{
    const struct node *log = message_decode(fuzz_input_type, longest.data, longest.len);

    for (unsigned i = 0; i < kml__command__descriptor.n_fields; i++) {
        const ProtobufCFieldDescriptor *field = &kml__command__descriptor.fields[i];

        if ((field->flags & PROTOBUF_C_FIELD_FLAG_ONEOF) && !has_seed(log, field->name))
            fuzz_fail("command %s has no seed; add one to fuzz_store.c", field->name);
    }
}

/* Each prefix of the commands above is a seed. Each command must succeed. */
static void add_seeds(const char *first_level, void (*add)(const void *data, size_t len))
{
    struct node *log =
        message_from_text(fuzz_input_type, "edit_offset: 100 edit_remove: 1 edit_insert: 1");
    struct km_store *store = km_store_new();

    for (size_t i = 0; i < ARRAY_LEN(commands); i++) {
        struct node *command = message_add(log, 1 /* commands */);
        const char *body = strcmp(commands[i], FIRST_LEVEL) == 0 ? first_level : commands[i];
        char text[1024];

        snprintf(text, sizeof(text), "version: %d time_ms: %zu %s", KM_LOG_VERSION, 1000 + i, body);
        command->bytes = message_encode(message_from_text(&kml__command__descriptor, text));
        if (!apply(store, command->bytes))
            fuzz_fail("the store refused the seed %s", body);

        ProtobufCBinaryData seed = message_encode(log);
        add(seed.data, seed.len);
    }

    check_seeds(message_encode(log));
    km_store_free(store);
}

/* Most commands run at level 1 in an upgraded cluster, and at level 2 in a new one. */
void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    add_seeds(FIRST_LEVEL, add);
    add_seeds("feature_level { level: 2 }", add);
}
