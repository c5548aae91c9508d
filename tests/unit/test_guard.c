/* SPDX-License-Identifier: Apache-2.0
 *
 * The attacks of a hostile network process, against the key process's request handler and against
 * a real HSM process in both modes. tests/fuzz/hostile_parent.h explains the notation.
 */
#include "common/wire/message.h"
#include "tests/unit/builtin_fixture.h"
#include "tests/unit/hsm_fixture.h"

#include "server/backend/builtin/key_child.h"
#include "server/backend/pkcs11/parent/supervisor.h"
#include "tests/fuzz/hostile_parent.h"
#include "tests/unit/wait.h"

#include <stdio.h>

static struct hsm hsm;
static struct km_supervisor *supervisor; /* NULL while the key process is tested */

void fuzz_fail(const char *format, ...)
{
    fail_msg("cannot parse a request: %s", format);
    abort();
}

uint8_t *fuzz_copy(const void *data, size_t len)
{
    return memcpy(malloc(len + 1), data, len);
}

/* --- fixture --- */

static Kmh__Request *parse(const char *text, bool is_raw)
{
    scratch_reset();
    return parent_request(message_from_text(&kmh__request__descriptor, text), is_raw);
}

/* Frees `request`. A record that fails authentication yields CKR_DEVICE_ERROR. */
static CK_RV send_request(Kmh__Request *request, struct km_error *error)
{
    struct km_key_reply local;
    Kmh__Reply *reply = &local.message;

    assert_non_null(request);
    if (supervisor)
        reply = km_supervisor_request(supervisor, request, error);
    else
        km_key_child_execute(backend, request, &local);
    assert_non_null(reply);

    CK_RV rv = reply->result == KM_BE_OK ? CKR_OK : reply->rv;
    if (reply->result == KM_BE_BAD_RECORD)
        rv = CKR_DEVICE_ERROR;
    else if (reply->result != KM_BE_OK && rv == CKR_OK)
        rv = CKR_GENERAL_ERROR;
    km_error_set(error, "%s", reply->reason);
    parent_remember(reply);

    if (supervisor)
        km_child_reply_free(reply);
    else
        km_key_reply_fini(&local);
    kmh__request__free_unpacked(request, NULL);
    return rv;
}

static void expect_of(CK_RV expected, Kmh__Request *request, const char *text)
{
    struct km_error error = {0};
    CK_RV rv = send_request(request, &error);

    if (rv != expected)
        fail_msg("%s: %#lx instead of %#lx (%s)", text, rv, expected, KM_ERROR_TEXT(&error));
}

static void expect(CK_RV expected, const char *text)
{
    expect_of(expected, parse(text, false /* is_raw */), text);
}

static void expect_raw(CK_RV expected, const char *text)
{
    expect_of(expected, parse(text, true /* is_raw */), text);
}

static void run(const char *text)
{
    expect(CKR_OK, text);
}

static ProtobufCBinaryData variable(const char *name)
{
    return *variable_get(BYTES(name, strlen(name)));
}

static void define_packed(const char *name, const ProtobufCMessage *message)
{
    uint8_t *data = scratch_alloc(protobuf_c_message_get_packed_size(message));

    variable_define(name, BYTES(data, protobuf_c_message_pack(message, data)));
}

static int open_key_process(void **state)
{
    builtin_set_up(state);
    parent_create_keys(run);
    return 0;
}

static bool is_hsm_up(void)
{
    struct km_hsm_status status;

    km_supervisor_status(supervisor, &status);
    return status.state == KM_HSM_UP;
}

static int open_hsm(enum km_hsm_mode mode, bool clones_by_export)
{
    softhsm_make(&hsm);
    hsm.conf.cluster = "ab"; /* makes the MAC key's CKA_ID as long as an object's id */
    hsm.conf.quirks.mode = mode;
    hsm.conf.quirks.clones_by_export = clones_by_export;
    hsm_init(&hsm);

    assert_int_equal(km_supervisor_new(&hsm.conf, &supervisor), KM_OK);
    WAIT_UNTIL(is_hsm_up());
    parent_create_keys(run);
    return 0;
}

static int open_wrap_hsm(void **state)
{
    (void)state;
    return open_hsm(KM_HSM_WRAP, false /* clones_by_export */);
}

static int open_native_hsm(void **state)
{
    (void)state;
    return open_hsm(KM_HSM_NATIVE, false /* clones_by_export */);
}

static int open_exporting_hsm(void **state)
{
    (void)state;
    return open_hsm(KM_HSM_NATIVE, true /* clones_by_export */);
}

static int close_hsm(void **state)
{
    (void)state;
    km_supervisor_free(supervisor);
    softhsm_remove(&hsm);
    return 0;
}

/* Defines $object.found as the HSM's object of this key type that has `id`. */
static void find_object(CK_KEY_TYPE type, ProtobufCBinaryData id)
{
    uint64_t after = 0;
    bool is_found = false;

    do {
        char text[64];

        snprintf(text, sizeof(text), "op: LIST token_object { handle: %lu }", (unsigned long)after);
        run(text);

        ProtobufCBinaryData data = variable("$data.0");
        Kmw__HsmListReply *page = kmw__hsm_list_reply__unpack(NULL, data.len, data.data);
        for (size_t i = 0; i < page->n_objects && !is_found; i++) {
            is_found =
                page->objects[i]->key_type == type && km_bytes_equal(page->objects[i]->id, id);
            define_packed("$object.found", &page->objects[i]->base);
        }

        after = page->next > after ? page->next : 0;
        kmw__hsm_list_reply__free_unpacked(page, NULL);
    } while (!is_found && after != 0);

    assert_true(is_found);
}

/* Defines $id.found, $object.found and $data.locator for the native key with this metadata. */
static void locate(const char *name)
{
    Kml__Metadata *metadata = metadata_of(&(Kml__Object){.metadata = variable(name)});

    variable_define("$id.found", metadata->id);
    find_object(metadata->key_type, metadata->id);
    run("op: DESCRIBE token_object: $object.found");

    ProtobufCBinaryData data = variable("$data.0");
    Kmh__Description *description = kmh__description__unpack(NULL, data.len, data.data);
    define_packed("$data.locator", &description->locator->base);

    kmh__description__free_unpacked(description, NULL);
    kml__metadata__free_unpacked(metadata, NULL);
}

/* --- both children --- */

#define KWP "mechanism: CKM_AES_KEY_WRAP_KWP param { } "
#define ECB(operation) \
    "mechanism: CKM_AES_ECB use { operation: " #operation " mechanism { } data: 16 } "
#define FROM_DATA "mechanism: CKM_AES_ECB_ENCRYPT_DATA param { shared_data: 32 } "
#define VALUE "secrets { type: CKA_VALUE value: 32 } "

static void an_unextractable_key_is_not_wrapped(void **state)
{
    (void)state;
    run("op: WRAP object: $key.aes other: $key.open " KWP);
    expect(CKR_KEY_UNEXTRACTABLE, "op: WRAP object: $key.aes other: $key.kek " KWP);
    expect(CKR_KEY_UNEXTRACTABLE, "op: WRAP object: $key.aes other: $key.ec " KWP);
    expect(CKR_KEY_UNEXTRACTABLE,
           "op: WRAP object: $key.public other: $key.aes mechanism: CKM_RSA_PKCS param { }");
}

static void a_cached_key_does_not_take_other_metadata(void **state)
{
    (void)state;
    run("op: USE object: $key.aes " ECB(ENCRYPT));
    expect(CKR_DEVICE_ERROR,
           "op: WRAP object: $key.aes other { metadata: $meta.open seal: $seal.aes } " KWP);
    expect(CKR_DEVICE_ERROR,
           "op: RESEAL object { metadata: $meta.open seal: $seal.aes } metadata: $meta.open");
    expect(CKR_DEVICE_ERROR, "op: WRAP object { metadata: $meta.aes } other: $key.open " KWP);
}

static void resealing_only_restricts_a_key(void **state)
{
    static const char *const changes[][2] = {
        {"aes", "CKA_EXTRACTABLE: 1"},
        {"aes", "CKA_SENSITIVE: 0"},
        {"kek", "CKA_DERIVE: 1"},
        {"aes", "lineage { is_unseparated: 1 }"},
        {"aes", "CKA_SIGN: 1"},
        {"aes", "CKA_CLASS: CKO_DATA"},
        {"aes", "CKA_KEY_TYPE: CKK_AES_XTS"},
        {"aes", "CKA_VALUE_LEN: 16"},
        {"aes", "CKA_MODULUS: 16"},
        {"aes", "lineage { was_sensitive: 1 }"},
        {"base", "CKA_ALLOWED_MECHANISMS: ''"},
        {"base", "CKA_DERIVE_TEMPLATE { }"},
        {"ec", "CKA_EC_PARAMS: <06052b8104000a>"},
        {"rsa", "CKA_MODULUS: 256"},
        {"rsa", "CKA_PUBLIC_EXPONENT: <03>"},
    };
    static const char *const ops[] = {"RESEAL", "REWRAP"};
    char text[256];

    (void)state;
    run("op: RESEAL object: $key.aes metadata: $meta.aes metadata { CKA_WRAP: 0 CKA_LABEL: 'a' }");

    for (size_t op = 0; op < ARRAY_LEN(ops); op++) {
        for (size_t i = 0; i < ARRAY_LEN(changes); i++) {
            snprintf(text, sizeof(text),
                     "op: %s object: $key.%s metadata: $meta.%s metadata { %s }", ops[op],
                     changes[i][0], changes[i][0], changes[i][1]);
            expect(CKR_ATTRIBUTE_READ_ONLY, text);
        }
    }

    Kmh__Request *request =
        parse("op: RESEAL object: $key.base metadata: $meta.base", false /* is_raw */);
    km_metadata_remove(request->metadata, CKA_DERIVE_TEMPLATE);
    expect_of(CKR_ATTRIBUTE_READ_ONLY, request, "removing a template");
}

static void a_key_is_used_only_as_its_attributes_allow(void **state)
{
    (void)state;
    expect(CKR_KEY_FUNCTION_NOT_PERMITTED, "op: USE object: $key.kek " ECB(DECRYPT));
    expect(CKR_KEY_FUNCTION_NOT_PERMITTED,
           "op: DERIVE object: $key.kek " FROM_DATA "metadata { " AES_KEY READABLE "}");
    expect(CKR_MECHANISM_INVALID,
           "op: DERIVE object: $key.base mechanism: CKM_AES_CBC_ENCRYPT_DATA "
           "param { iv: 16 shared_data: 32 } metadata { " AES_KEY PROTECTED "}");
    expect(CKR_KEY_FUNCTION_NOT_PERMITTED,
           "op: DERIVE object: $key.open other: $key.kek param { other { } } "
           "mechanism: CKM_CONCATENATE_BASE_AND_KEY metadata { " GENERIC_KEY "}");
    expect(CKR_WRAPPING_KEY_TYPE_INCONSISTENT, "op: WRAP object: $key.ec other: $key.open " KWP);
}

static void a_template_binds_derived_and_unwrapped_keys(void **state)
{
    (void)state;
    run("op: DERIVE object: $key.base " FROM_DATA "metadata { " AES_KEY PROTECTED "}");
    expect(CKR_TEMPLATE_INCONSISTENT,
           "op: DERIVE object: $key.base " FROM_DATA "metadata { " AES_KEY READABLE "}");
    expect(CKR_ATTRIBUTE_TYPE_INVALID,
           "op: DERIVE object: $key.base mechanism: CKM_HKDF_DATA param { " HKDF
           "} metadata { CKA_CLASS: CKO_DATA " PROTECTED "}");
    expect(CKR_TEMPLATE_INCONSISTENT,
           "op: DERIVE object: $key.open other: $key.base mechanism: CKM_HKDF_DERIVE "
           "param { " HKDF "other { } } metadata { " AES_KEY READABLE "}");

    run("op: WRAP object: $key.kek other: $key.open " KWP);
    run("op: UNWRAP object: $key.kek data: $data.0 " KWP "metadata { " AES_KEY PROTECTED "}");
    expect(CKR_TEMPLATE_INCONSISTENT,
           "op: UNWRAP object: $key.kek data: $data.0 " KWP "metadata { " AES_KEY READABLE "}");
    expect(CKR_TEMPLATE_INCONSISTENT, "op: UNWRAP object: $key.kek data: $data.0 " KWP
                                      "metadata { " GENERIC_KEY PROTECTED "CKA_VALUE_LEN: 8 }");
}

static void a_derivation_does_not_copy_a_key_into_a_readable_object(void **state)
{
    (void)state;
    run("op: IMPORT " VALUE "metadata { " AES_KEY PROTECTED "CKA_DERIVE: 1 }");
    expect(CKR_KEY_UNEXTRACTABLE, "op: DERIVE object: $key.0 mechanism: CKM_XOR_BASE_AND_DATA "
                                  "param { shared_data: 32 } metadata { " AES_KEY READABLE "}");
    expect(CKR_ARGUMENTS_BAD, "op: DERIVE object: $key.0 mechanism: CKM_XOR_BASE_AND_DATA "
                              "param { shared_data: 32 } metadata { CKA_CLASS: CKO_DATA }");
}

#define FIRST_BYTE "metadata { " GENERIC_KEY PROTECTED "CKA_VALUE_LEN: 1 }"

static void a_key_is_not_cut_into_guessable_pieces(void **state)
{
    (void)state;
    expect(CKR_KEY_FUNCTION_NOT_PERMITTED,
           "op: DERIVE object: $key.aes mechanism: CKM_EXTRACT_KEY_FROM_KEY param { } " FIRST_BYTE);
    expect(CKR_KEY_SIZE_RANGE, "op: DERIVE object: $key.base " FROM_DATA FIRST_BYTE);
    expect(CKR_KEY_FUNCTION_NOT_PERMITTED,
           "op: UNWRAP object: $key.kek mechanism: CKM_AES_ECB param { } data: 16 " FIRST_BYTE);
    expect(CKR_TEMPLATE_INCONSISTENT,
           "op: DERIVE object: $key.base " FROM_DATA
           "metadata { lineage { is_unseparated: 1 } " AES_KEY PROTECTED "}");
}

static void malformed_requests_are_refused(void **state)
{
    (void)state;
    expect_raw(CKR_ARGUMENTS_BAD,
               "op: IMPORT " VALUE "metadata: $meta.aes metadata { CKA_EXTRACTABLE: 1 }");
    expect_raw(CKR_ARGUMENTS_BAD,
               "op: RESEAL object: $key.ec metadata: $meta.ec metadata { class: CKO_SECRET_KEY }");
    expect(CKR_ARGUMENTS_BAD,
           "op: RESEAL object: $key.aes metadata: $meta.aes metadata { CKA_SENSITIVE: '' }");
    expect(CKR_ARGUMENTS_BAD, "op: DERIVE " FROM_DATA "metadata { " AES_KEY "}");
    expect(CKR_ARGUMENTS_BAD,
           "op: DERIVE object: $key.open mechanism: CKM_CONCATENATE_BASE_AND_KEY "
           "param { other { } } metadata { " GENERIC_KEY "}");
    expect(CKR_ARGUMENTS_BAD,
           "op: GENERATE mechanism: CKM_RSA_PKCS_KEY_PAIR_GEN metadata: $meta.rsa "
           "public_metadata { " PUBLIC_KEY(CKK_RSA) "CKA_MODULUS_BITS: 16384 }");
    expect(CKR_MECHANISM_PARAM_INVALID, "op: USE object: $key.aes mechanism: CKM_AES_CBC "
                                        "use { operation: ENCRYPT mechanism { iv: 1 } data: 16 }");
    expect(CKR_MECHANISM_PARAM_INVALID,
           "op: DERIVE object: $key.ec mechanism: CKM_ECDH1_DERIVE "
           "param { kdf: CKD_NULL public_data: 65 } metadata { " AES_KEY READABLE "}");
}

static void a_short_wrapped_key_is_not_read_past_its_end(void **state)
{
    (void)state;
    expect(CKR_WRAPPED_KEY_LEN_RANGE,
           "op: UNWRAP object: $key.rsa mechanism: CKM_RSA_AES_KEY_WRAP data: 1 "
           "param { " OAEP "bits: 256 } metadata { " AES_KEY READABLE "}");
}

static void no_missing_field_crashes_a_child(void **state)
{
    static const char *const fields[] = {"object: $key.aes use { mechanism { } } ",
                                         "mechanism: CKM_AES_KEY_WRAP_KWP ", "param { } ",
                                         "metadata { " AES_KEY READABLE "} "};
    const ProtobufCEnumDescriptor *ops = &kmh__request__op__descriptor;

    (void)state;
    for (unsigned op = 0; op < ops->n_values; op++) {
        for (unsigned present = 0; present < 1u << ARRAY_LEN(fields); present++) {
            char text[512];

            snprintf(text, sizeof(text), "op: %s ", ops->values[op].name);
            for (size_t i = 0; i < ARRAY_LEN(fields); i++)
                if (present & (1u << i))
                    strcat(text, fields[i]);
            send_request(parse(text, false /* is_raw */), &(struct km_error){0});
        }
    }

    run("op: USE object: $key.aes " ECB(ENCRYPT));
}

/* --- the key process --- */

static void an_unextractable_key_is_not_revealed(void **state)
{
    (void)state;
    run("op: REVEAL object: $key.open");
    expect(CKR_KEY_UNEXTRACTABLE, "op: REVEAL object: $key.aes");
    expect(CKR_KEY_UNEXTRACTABLE, "op: REVEAL object: $key.rsa");
}

static void the_seals_of_the_keyring_are_not_records(void **state)
{
    static uint8_t next[KM_MASTER_KEY_LEN] = {1};

    (void)state;
    parent_rotate(backend->keyring, &(struct km_secret){.data = next, .len = sizeof(next)});
    expect(CKR_DEVICE_ERROR, "op: REVEAL object: $key.master");
    expect(CKR_DEVICE_ERROR, "op: REVEAL object: $key.root");
    expect(CKR_DEVICE_ERROR, "op: RESEAL object: $key.master metadata { }");
}

static void a_long_mac_purpose_is_refused(void **state)
{
    (void)state;
    run("op: MAC purpose: 'session'");
    expect(CKR_ARGUMENTS_BAD, "op: MAC purpose: 200");
}

/* --- the HSM process --- */

static void wrap_builtin_key(CK_RV expected, const char *secrets)
{
    variable_define("$data.secrets",
                    message_encode(message_from_text(&kmw__template__descriptor, secrets)));
    expect(expected, "op: WRAP object: $key.aes metadata: $meta.open data: $data.secrets " KWP);
}

static void a_key_to_wrap_cannot_pose_as_part_of_a_key_set(void **state)
{
    (void)state;
    wrap_builtin_key(CKR_OK, "CKA_VALUE: 32");
    wrap_builtin_key(CKR_ARGUMENTS_BAD, "CKA_VALUE: 32 CKA_TOKEN: 1 CKA_ID: 'keymoot:ab:1:mac'");
}

static void a_key_set_is_not_described_or_removed(void **state)
{
    (void)state;
    find_object(CKK_GENERIC_SECRET, TEXT("keymoot:ab:1:mac"));
    expect(CKR_ACTION_PROHIBITED, "op: DESCRIBE token_object: $object.found");
    expect(CKR_ACTION_PROHIBITED, "op: REMOVE token_object: $object.found");
}

static void a_new_native_key_cannot_take_the_id_of_another(void **state)
{
    (void)state;
    locate("$meta.aes");
    expect(CKR_ACTION_PROHIBITED,
           "op: IMPORT " VALUE "metadata { id: $id.found " AES_KEY "CKA_EXTRACTABLE: 1 }");
    expect(CKR_ACTION_PROHIBITED,
           "op: GENERATE mechanism: CKM_AES_KEY_GEN "
           "metadata { id: 'keymoot:ab:1:mac' " AES_KEY "CKA_VALUE_LEN: 32 CKA_EXTRACTABLE: 1 }");
}

static void a_stale_record_does_not_export_the_next_key_with_its_id(void **state)
{
    (void)state;
    run("op: IMPORT " VALUE "metadata { " AES_KEY PROTECTED "CKA_WRAP: 1 }");
    variable_define("$key.known", variable("$key.0"));
    run("op: IMPORT " VALUE "metadata { id: '0123456789abcdef' " AES_KEY
        "CKA_SENSITIVE: 1 CKA_EXTRACTABLE: 1 }");
    variable_define("$key.stale", variable("$key.0"));
    run("op: DESTROY object: $key.stale");

    /* This stands for the arrival of a clone. */
    run("op: IMPORT " VALUE "metadata { id: '0123456789abcdef' " AES_KEY PROTECTED "}");
    expect(CKR_KEY_NOT_WRAPPABLE, "op: WRAP object: $key.known other: $key.stale " KWP);
}

static void adoption_does_not_make_a_key_extractable(void **state)
{
    (void)state;
    locate("$meta.aes");
    run("op: ADOPT data: $data.locator metadata { " AES_KEY PROTECTED "}");
    expect(CKR_TEMPLATE_INCONSISTENT,
           "op: ADOPT data: $data.locator metadata { " AES_KEY "CKA_EXTRACTABLE: 1 }");
}

static void adoption_checks_the_public_key(void **state)
{
    (void)state;
    locate("$meta.rsa");
    run("op: ADOPT data: $data.locator metadata: $meta.rsa");
    expect(CKR_KEY_TYPE_INCONSISTENT,
           "op: ADOPT data: $data.locator metadata: $meta.rsa metadata { CKA_MODULUS: 2001 }");
}

#define OF_BOTH                                                                    \
    cmocka_unit_test(an_unextractable_key_is_not_wrapped),                         \
        cmocka_unit_test(a_cached_key_does_not_take_other_metadata),               \
        cmocka_unit_test(resealing_only_restricts_a_key),                          \
        cmocka_unit_test(a_key_is_used_only_as_its_attributes_allow),              \
        cmocka_unit_test(a_template_binds_derived_and_unwrapped_keys),             \
        cmocka_unit_test(a_derivation_does_not_copy_a_key_into_a_readable_object), \
        cmocka_unit_test(a_key_is_not_cut_into_guessable_pieces),                  \
        cmocka_unit_test(malformed_requests_are_refused),                          \
        cmocka_unit_test(a_short_wrapped_key_is_not_read_past_its_end)

int main(int argc, char **argv)
{
    const struct CMUnitTest key_process[] = {
        OF_BOTH,
        cmocka_unit_test(an_unextractable_key_is_not_revealed),
        cmocka_unit_test(the_seals_of_the_keyring_are_not_records),
        cmocka_unit_test(no_missing_field_crashes_a_child),
        cmocka_unit_test(a_long_mac_purpose_is_refused),
    };
    const struct CMUnitTest wrap_hsm[] = {
        OF_BOTH,
        cmocka_unit_test(a_key_to_wrap_cannot_pose_as_part_of_a_key_set),
        cmocka_unit_test(no_missing_field_crashes_a_child),
        cmocka_unit_test(a_key_set_is_not_described_or_removed),
    };
    const struct CMUnitTest native_hsm[] = {
        OF_BOTH,
        cmocka_unit_test(adoption_does_not_make_a_key_extractable),
        cmocka_unit_test(adoption_checks_the_public_key),
        cmocka_unit_test(a_new_native_key_cannot_take_the_id_of_another),
    };
    const struct CMUnitTest exporting_hsm[] = {
        cmocka_unit_test(a_stale_record_does_not_export_the_next_key_with_its_id),
    };
    int code = hsm_begin(argv);

    (void)argc;
    if (code >= 0)
        return code;

    int failed = cmocka_run_group_tests(wrap_hsm, open_wrap_hsm, close_hsm);
    failed += cmocka_run_group_tests(native_hsm, open_native_hsm, close_hsm);
    failed += cmocka_run_group_tests(exporting_hsm, open_exporting_hsm, close_hsm);

    supervisor = NULL;
    return failed + cmocka_run_group_tests(key_process, open_key_process, builtin_tear_down);
}
