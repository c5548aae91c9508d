/* SPDX-License-Identifier: Apache-2.0
 *
 * The initial state of fuzz_service and its seeds, in the text form of message.h. No seed is the
 * exploit for a bug in reverts/. Each request is sent while its seed is built and must succeed
 * unless it is marked MAY_FAIL, and each operation must succeed once, so a protocol change cannot
 * silently make the seeds useless.
 */
#include "tests/fuzz/fuzz_service.h"

#include "common/client/client.h"
#include "common/pkcs11/attr.h"
#include "common/pkcs11/mech.h"
#include "common/util/log.h"
#include "server/store/store.h"
#include "tests/fuzz/variables.h"
#include "tests/unit/sample_jwt.h"

#include <fnmatch.h>
#include <inttypes.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define TEXT_MAX 2048
#define TAG_MAX 1024

#define P256 "CKA_EC_PARAMS: <06082a8648ce3d030107> "
#define ED25519 "CKA_EC_PARAMS: <06032b6570> "
#define X25519 "CKA_EC_PARAMS: <06032b656e> "
#define AES "CKA_CLASS: CKO_SECRET_KEY CKA_KEY_TYPE: CKK_AES "
#define GENERIC "CKA_CLASS: CKO_SECRET_KEY CKA_KEY_TYPE: CKK_GENERIC_SECRET "
#define RSA_PUBLIC "CKA_KEY_TYPE: CKK_RSA CKA_MODULUS: $data.rsa_n CKA_PUBLIC_EXPONENT: <010001> "
#define POLICY "'{format: 1, rules: [{id: officers, who: officer/*, allow: [all]}]}'"
#define ALERT_POLICY                                               \
    "'{format: 1, rules: [{id: all, who: anyone, allow: [all]}], " \
    "rate_limits: [{id: limit, action: [sign], rate: 1/d}], "      \
    "alerts: [{id: a, when: new-network}, {id: b, when: export}, " \
    "{id: c, when: denials, rate: 1/d}, {id: d, when: rate, rate: 3/d, block: true}]}'"
#define PUBLIC_KEY /* the generator of P-256 */                           \
    "public_key: <3059301306072a8648ce3d020106082a8648ce3d03010703420004" \
    "6b17d1f2e12c4247f8bce6e563a440f277037d812deb33a0f4a13945d898c296"    \
    "4fe342e2fe1a7f9b8ee7eb4a7c0f9e162bce33576b315ececbb6406837bf51f5> "
#define APPROVAL_POLICY                                                                           \
    "'{format: 1, rules: [{id: all, who: anyone, allow: all}], approvers: {officer/officer: "     \
    "sha256:0000000000000000000000000000000000000000000000000000000000000000}, approvals: [{id: " \
    "one, action: [policy, destroy, export, backup, membership, resume], by: officer/*, need: "   \
    "1}]}'"
#define WAIT_POLICY                                                                            \
    "'{format: 1, classes: {kept: {destruction: {wait: 1d}}}, rules: [{id: all, who: anyone, " \
    "allow: all}]}'"
#define READABLE "CKA_SENSITIVE: 0 CKA_EXTRACTABLE: 1 "
#define ALL_USES                                                                         \
    "CKA_ENCRYPT: 1 CKA_DECRYPT: 1 CKA_SIGN: 1 CKA_VERIFY: 1 CKA_DERIVE: 1 CKA_WRAP: 1 " \
    "CKA_UNWRAP: 1 "

/* The sender of a request, and the fields that precede the operation. */
struct sender {
    Kmf__Step__Identity identity;
    const char *envelope;
};

static const struct sender client = {KMF__STEP__IDENTITY__OWNER, ""};
static const struct sender no_login = {KMF__STEP__IDENTITY__OWNER, "token: $token.main"};
static const struct sender user = {KMF__STEP__IDENTITY__OWNER,
                                   "token: $token.main ticket: $ticket.user"};
static const struct sender so = {KMF__STEP__IDENTITY__OWNER,
                                 "token: $token.main ticket: $ticket.so"};
static const struct sender grantee = {KMF__STEP__IDENTITY__GRANTEE, ""};
static const struct sender admin = {KMF__STEP__IDENTITY__OPERATOR, ""};
static const struct sender officer = {KMF__STEP__IDENTITY__OFFICER, "token: $token.main"};
static const struct sender peer = {KMF__STEP__IDENTITY__SERVER, ""};

enum flags {
    PLAIN = 0,
    CHANGE = 1 << 0, /* the request carries a kmw.Change */
    MAY_FAIL = 1 << 1,
    LAST = 1 << 2,    /* the request ends its seed */
    STALLED = 1 << 3, /* the change commits during the next request */
};

static void (*add_seed)(const void *data, size_t len); /* NULL while the initial state is built */
static Kmf__Step *steps[STEPS_MAX];
static Kmf__Script seed = KMF__SCRIPT__INIT;
static const Kmw__Reply *last_reply;
static bool has_seed[TAG_MAX];      /* by the operation's field number */
static bool has_succeeded[TAG_MAX]; /* likewise */
static unsigned n_refused;

/* --- building seeds --- */

static void add_script(const Kmf__Script *script)
{
    uint8_t *packed = scratch_alloc(kmf__script__get_packed_size(script));

    add_seed(packed, kmf__script__pack(script, packed));
}

/* Adds seeds in which every identity sends `step`, and in which it meets each fault and is resent.
 */
static void add_variants(const Kmf__Step *step)
{
    Kmf__Script script = KMF__SCRIPT__INIT;
    Kmf__Step copies[STEPS_MAX];
    Kmf__Step *pointers[STEPS_MAX];

    script.steps = pointers;
    script.n_steps = kmf__step__identity__descriptor.n_values;
    script.uses_threads = true;

    for (size_t i = 0; i < script.n_steps; i++) {
        copies[i] = *step;
        copies[i].identity = i;
        pointers[i] = &copies[i];
    }

    add_script(&script);

    script.n_steps = 2;
    copies[0] = *step;
    copies[1] = *step;
    copies[1].resend = 1;

    for (unsigned i = 0; i < kmf__step__fault__descriptor.n_values; i++) {
        Kmf__Step__Fault fault = kmf__step__fault__descriptor.values[i].value;

        script.uses_threads = fault == KMF__STEP__FAULT__NONE;
        copies[0].fault = fault;
        copies[0].fault_after =
            fault == KMF__STEP__FAULT__LOST_LEASE || fault == KMF__STEP__FAULT__NO_MEMORY;
        add_script(&script);
    }
}

static void end_seed(void)
{
    script_end();
    seed.steps = steps;
    add_script(&seed);

    while (seed.n_steps > 0)
        kmf__step__free_unpacked(steps[--seed.n_steps], NULL);
}

/* Returns the field number of the operation in `step`. */
static unsigned operation_of(const Kmf__Step *step)
{
    Kmw__Request *request = kmw__request__unpack(NULL, step->request.len, step->request.data);

    assert(request && request->op_case < TAG_MAX);
    unsigned tag = request->op_case;

    kmw__request__free_unpacked(request, NULL);
    return tag;
}

static void add_step(Kmf__Step *step)
{
    unsigned tag = operation_of(step);

    assert(seed.n_steps < STEPS_MAX);
    if (!has_seed[tag])
        add_variants(step);
    has_seed[tag] = true;

    if (seed.n_steps == 0)
        script_begin(&seed);
    steps[seed.n_steps++] = step;
}

/* Sends a request and appends it to the current seed. */
__attribute__((format(printf, 3, 4))) static void send_request(struct sender sender, unsigned flags,
                                                               const char *format, ...)
{
    char operation[TEXT_MAX];
    char text[2 * TEXT_MAX];

    va_list args;

    va_start(args, format);
    vsnprintf(operation, sizeof(operation), format, args);
    va_end(args);
    snprintf(text, sizeof(text), "request { version: %d %s %s }", KM_WIRE_VERSION, sender.envelope,
             operation);

    ProtobufCBinaryData packed = message_encode(message_from_text(&kmf__step__descriptor, text));
    Kmf__Step *step = kmf__step__unpack(NULL, packed.len, packed.data);
    step->identity = sender.identity;
    step->is_change = (flags & CHANGE) != 0;
    if (flags & STALLED)
        step->fault = KMF__STEP__FAULT__STALLED_LOG;
    if (add_seed)
        add_step(step);

    last_reply = script_step(step);
    bool is_ok = reply_is_success(last_reply);
    if (is_ok && add_seed)
        has_succeeded[operation_of(step)] = true;
    if (!is_ok && !(flags & (MAY_FAIL | STALLED))) {
        fprintf(stderr, "%s\n  -> rv %#" PRIx64 " %s\n", operation, last_reply->rv,
                last_reply->reason);
        n_refused++;
    }

    if (!add_seed)
        kmf__step__free_unpacked(step, NULL);
    if (flags & LAST)
        end_seed();
}

/* --- the initial state --- */

/* Gives a permanent name to the value of the variable `recent`. */
static void name_variable(const char *name, const char *recent)
{
    assert(n_refused == 0);
    variable_define(name, *variable_get(scratch_copy(recent, strlen(recent))));
}

/* Gives a permanent name to an attribute of the first object in the last reply. */
static void name_attribute(const char *name, CK_ATTRIBUTE_TYPE type)
{
    assert(n_refused == 0);
    const Kmw__Object *object = last_reply->objects->objects[0];

    variable_define(name, km_attr_find(object->attrs, object->n_attrs, type)->value);
}

static void create_tokens(void)
{
    for (unsigned identity = 0; identity <= KMF__STEP__IDENTITY__OFFICER; identity++)
        send_request((struct sender){identity, ""}, PLAIN, "client_register { }");

    send_request(client, CHANGE, "token_init { slot: 1 so_pin: 'so-secret' label: 'main' }");
    name_variable("$token.main", "$token.0");
    send_request(grantee, CHANGE, "token_init { slot: 2 so_pin: 'so-secret' label: 'other' }");
    name_variable("$token.other", "$token.0");

    send_request(no_login, PLAIN, "login { user_type: CKU_SO pin: 'so-secret' }");
    name_variable("$ticket.so", "$ticket.0");
    send_request(so, CHANGE, "pin_init { pin: 'user-secret' }");
    send_request(no_login, PLAIN, "login { user_type: CKU_USER pin: 'user-secret' }");
    name_variable("$ticket.user", "$ticket.0");
    send_request(grantee, PLAIN,
                 "token: $token.main login { user_type: CKU_USER pin: 'user-secret' }");
    name_variable("$ticket.grantee", "$ticket.0");
}

/* Most keys are session objects, because each input pays for restoring the token objects. */
static void create_objects(void)
{
    static const struct {
        const char *name;
        const char *template;
    } objects[] = {
        {"$id.data", "CKA_CLASS: CKO_DATA CKA_LABEL: 'data' CKA_VALUE: 8"},
        {"$id.aes", AES ALL_USES READABLE "CKA_ID: 'aes' CKA_VALUE: 32"},
        {"$id.unextractable",
         AES ALL_USES "CKA_SENSITIVE: 1 CKA_EXTRACTABLE: 0 CKA_VALUE: '" UNEXTRACTABLE_MARKER "'"},
        {"$id.extractable", AES
         "CKA_DERIVE: 1 CKA_SENSITIVE: 1 CKA_EXTRACTABLE: 1 CKA_VALUE: '" EXTRACTABLE_MARKER "'"},
        {"$blob.unextractable", GENERIC
         "CKA_DERIVE: 1 CKA_SENSITIVE: 1 CKA_EXTRACTABLE: 0 CKA_VALUE: '" UNEXTRACTABLE_MARKER "'"},
        {"$blob.aes", AES ALL_USES "CKA_PRIVATE: 0 CKA_VALUE: 16"},
        {"$blob.generic", GENERIC "CKA_DERIVE: 1 CKA_VALUE: 48"},
        {"$blob.xts", "CKA_CLASS: CKO_SECRET_KEY CKA_KEY_TYPE: CKK_AES_XTS CKA_VALUE: 64"},
        {"$blob.chacha20", "CKA_CLASS: CKO_SECRET_KEY CKA_KEY_TYPE: CKK_CHACHA20 CKA_VALUE: 32"},
        {"$blob.x25519",
         "CKA_CLASS: CKO_PRIVATE_KEY CKA_KEY_TYPE: CKK_EC_MONTGOMERY " X25519 READABLE
         "CKA_VALUE: 32"},
    };

    for (size_t i = 0; i < ARRAY_LEN(objects); i++) {
        bool is_stored = !strncmp(objects[i].name, "$id.", 4);

        send_request(user, is_stored ? CHANGE : PLAIN,
                     "object_create { template { CKA_TOKEN: %d %s } }", is_stored,
                     objects[i].template);
        name_variable(objects[i].name, is_stored ? "$id.0" : "$blob.0");
    }

    send_request(user, PLAIN, "object_copy { source { id: $id.aes } template { CKA_TOKEN: 0 } }");
    name_variable("$blob.copy", "$blob.0");

    send_request(user, CHANGE,
                 "key_generate { mechanism { type: CKM_AES_KEY_GEN } template { CKA_TOKEN: 1 "
                 "CKA_VALUE_LEN: 32 CKA_ENCRYPT: 0 CKA_DECRYPT: 0 CKA_WRAP: 1 CKA_UNWRAP: 1 } }");
    name_variable("$id.kek", "$id.0");
    send_request(user, PLAIN,
                 "key_wrap { wrapping_key { id: $id.kek } key { id: $id.extractable } "
                 "mechanism { type: CKM_AES_KEY_WRAP_KWP } }");
    name_variable("$data.wrapped", "$data.0");

    variable_define("$data.large",
                    (ProtobufCBinaryData){KM_ATTR_VALUE_MAX, scratch_alloc(KM_ATTR_VALUE_MAX)});
    variable_define(
        "$data.too_large",
        (ProtobufCBinaryData){KM_ATTR_VALUE_MAX + 16, scratch_alloc(KM_ATTR_VALUE_MAX + 16)});
}

static void generate_pair(unsigned flags, const char *mechanism, const char *public,
                          const char *private)
{
    bool is_stored = flags & CHANGE;

    send_request(user, flags,
                 "key_pair_generate { mechanism { type: %s } "
                 "public_template { CKA_TOKEN: %d %s } private_template { CKA_TOKEN: %d %s } }",
                 mechanism, is_stored, public, is_stored, private);
}

static void create_pairs(void)
{
    generate_pair(CHANGE, "CKM_EC_KEY_PAIR_GEN", P256, READABLE "CKA_DERIVE: 1");
    name_variable("$id.ec", "$id.0");
    name_variable("$id.ec_public", "$id.1");
    name_attribute("$data.ec_point", CKA_EC_POINT);

    generate_pair(CHANGE, "CKM_RSA_PKCS_KEY_PAIR_GEN",
                  "CKA_MODULUS_BITS: 2048 CKA_ENCRYPT: 1 CKA_VERIFY: 1 CKA_WRAP: 1",
                  READABLE "CKA_DECRYPT: 1 CKA_SIGN: 1 CKA_UNWRAP: 1 CKA_SIGN_RECOVER: 1");
    name_variable("$id.rsa", "$id.0");
    name_variable("$id.rsa_public", "$id.1");

    send_request(user, PLAIN, "object_get { key { id: $id.rsa } with_secrets: 1 }");
    name_attribute("$data.rsa_n", CKA_MODULUS);
    name_attribute("$data.rsa_d", CKA_PRIVATE_EXPONENT);
    name_attribute("$data.rsa_p", CKA_PRIME_1);
    name_attribute("$data.rsa_q", CKA_PRIME_2);

    generate_pair(CHANGE, "CKM_RSA_PKCS_KEY_PAIR_GEN",
                  "CKA_MODULUS_BITS: 2048 CKA_PUBLIC_EXPONENT: <010001> CKA_WRAP: 1",
                  "CKA_SIGN: 0 CKA_DECRYPT: 0 CKA_UNWRAP: 1");
    name_variable("$id.rsa_kek", "$id.0");
    name_variable("$id.rsa_kek_public", "$id.1");
}

/* --- operations --- */

static void seed_tokens(void)
{
    send_request(client, LAST,
                 "program: 'fuzz' uid: 1000 min_index: 1 timeout_ms: 100 token_list { }");
    send_request(client, LAST, "client_register { }");
    send_request(client, LAST, "random { len: 16 }");
    send_request(client, LAST, "progress { id: 1 }");
    send_request(client, LAST, "server_list { }");
    send_request(so, CHANGE | LAST, "pin_init { pin: 'new-secret' }");
    send_request(client, CHANGE | LAST,
                 "token_init { slot: 1 so_pin: 'so-secret' label: 'renamed' }");

    send_request(no_login, MAY_FAIL, "login { user_type: CKU_USER pin: 'mistyped' }");
    send_request(client, PLAIN, "token_list { }");
    send_request(no_login, LAST, "login { user_type: CKU_USER pin: 'user-secret' }");

    for (int i = 0; i < STEPS_MAX - 1; i++)
        send_request(no_login, MAY_FAIL, "login { user_type: CKU_USER pin: 'mistyped %d' }", i);
    send_request(client, LAST, "token_list { }");

    send_request(user, CHANGE,
                 "pin_set { user_type: CKU_USER old_pin: 'user-secret' new_pin: 'new-secret' }");
    send_request(no_login, LAST, "ticket: $ticket.0 object_find { }");

    send_request(client, CHANGE, "token_init { slot: 3 so_pin: 'so-secret' label: 'new' }");
    send_request(client, PLAIN, "token: $token.0 login { user_type: CKU_SO pin: 'so-secret' }");
    send_request(client, CHANGE | LAST,
                 "token: $token.0 ticket: $ticket.0 pin_init { pin: 'user-secret' }");
}

static void seed_objects(void)
{
    static const char *const templates[] = {
        "CKA_CLASS: CKO_DATA CKA_PRIVATE: 0 CKA_VALUE: 8",
        "CKA_CLASS: CKO_DATA CKA_PRIVATE: 1 CKA_VALUE: 8",
        "CKA_CLASS: CKO_CERTIFICATE CKA_CERTIFICATE_TYPE: CKC_X_509 CKA_SUBJECT: <3000> CKA_VALUE: "
        "32",
        AES "CKA_VALUE: 24 CKA_START_DATE: '20200101' CKA_END_DATE: '20400101' "
            "CKA_ALLOWED_MECHANISMS: CKM_AES_GCM",
        "CKA_CLASS: CKO_PUBLIC_KEY " RSA_PUBLIC,
        "CKA_CLASS: CKO_PUBLIC_KEY CKA_KEY_TYPE: CKK_EC " P256 "CKA_EC_POINT: $data.ec_point",
        "CKA_CLASS: CKO_PUBLIC_KEY CKA_KEY_TYPE: CKK_EC_MONTGOMERY " X25519 "CKA_EC_POINT: 32",
        "CKA_CLASS: CKO_PRIVATE_KEY CKA_KEY_TYPE: CKK_EC " P256 READABLE "CKA_VALUE: 32",
        "CKA_CLASS: CKO_PRIVATE_KEY CKA_KEY_TYPE: CKK_EC_EDWARDS " ED25519 READABLE "CKA_VALUE: 32",
    };

    send_request(user, LAST, "object_get { key { id: $id.aes } with_secrets: 1 }");
    send_request(user, LAST, "object_get { key { sealed: $blob.copy } with_secrets: 1 }");
    send_request(user, LAST,
                 "object_get { key { sealed: $blob.copy } local_use_mechanism: CKM_AES_GCM }");
    send_request(user, CHANGE | LAST,
                 "object_set { key { id: $id.aes } template { CKA_SIGN: 0 } }");
    send_request(user, CHANGE | LAST,
                 "object_set { key { id: $id.data } template { CKA_VALUE: 4 } }");
    send_request(user, LAST,
                 "object_set { key { sealed: $blob.generic } template { CKA_SENSITIVE: 1 } }");
    send_request(no_login, CHANGE | LAST,
                 "object_copy { source { sealed: $blob.aes } template { CKA_TOKEN: 1 } }");
    send_request(user, CHANGE | LAST,
                 "object_copy { source { id: $id.data } template { CKA_PRIVATE: 1 } }");
    send_request(user, LAST,
                 "object_copy { source { sealed: $blob.copy } template { CKA_LABEL: 'copy' } }");
    send_request(user, CHANGE | LAST, "object_destroy { id: $id.aes }");

    send_request(user, PLAIN, "object_find { template { CKA_CLASS: CKO_SECRET_KEY } max: 2 }");
    send_request(user, LAST, "object_find { template { } after: $id.0 max: 2 }");
    send_request(
        grantee, LAST,
        "token: $token.main ticket: $ticket.grantee object_find { template { CKA_ID: 'aes' } max: "
        "8 }");

    send_request(
        user, CHANGE,
        "object_create { template { CKA_TOKEN: 1 CKA_CLASS: CKO_DATA CKA_PRIVATE: 1 CKA_VALUE: 8 } "
        "}");
    send_request(user, LAST, "object_find { template { CKA_VALUE: 8 } max: 8 }");

    send_request(user, CHANGE,
                 "object_set { key { id: $id.aes } expect_version: 1 "
                 "template { CKA_LABEL: 'ceph/key' CKA_KEYMOOT_KMIP: 8 } }");
    send_request(user, PLAIN,
                 "object_find { key_namespace: 'ceph' template { CKA_LABEL: 'ceph/key' } }");
    send_request(user, CHANGE | LAST,
                 "object_set { key { id: $id.aes } template { CKA_KEYMOOT_REVOCATION: 2 } }");

    send_request(user, CHANGE | LAST,
                 "key_pair_generate { mechanism { type: CKM_EC_KEY_PAIR_GEN } "
                 "public_template { CKA_TOKEN: 0 " P256 "} private_template { CKA_TOKEN: 1 } }");

    for (size_t i = 0; i < ARRAY_LEN(templates); i++) {
        send_request(user, CHANGE, "object_create { template { CKA_TOKEN: 1 %s } }", templates[i]);
        send_request(user, CHANGE,
                     "object_set { key { id: $id.0 } template { CKA_LABEL: 'renamed' } }");
        send_request(user, CHANGE,
                     "object_copy { source { id: $id.0 } template { CKA_LABEL: 'copy' } }");
        send_request(user, PLAIN, "object_get { key { id: $id.0 } with_secrets: 1 }");
        send_request(user, CHANGE | LAST, "object_destroy { id: $id.1 }");
    }

    send_request(
        user, LAST,
        "object_create { template { CKA_CLASS: CKO_PRIVATE_KEY " RSA_PUBLIC
        "CKA_PRIVATE_EXPONENT: $data.rsa_d CKA_PRIME_1: $data.rsa_p CKA_PRIME_2: $data.rsa_q } }");
}

static void wrap(unsigned flags, const char *with, const char *key, const char *mechanism)
{
    send_request(user, flags, "key_wrap { wrapping_key { %s } key { %s } mechanism { type: %s } }",
                 with, key, mechanism);
}

/* Unwraps the result of the last wrap. */
static void unwrap(unsigned flags, const char *with, const char *mechanism, const char *template)
{
    send_request(
        user, flags,
        "key_unwrap { unwrapping_key { %s } mechanism { type: %s } wrapped: $data.0 template { %s "
        "} }",
        with, mechanism, template);
}

static void derive(unsigned flags, const char *base, const char *mechanism, const char *template)
{
    send_request(user, flags,
                 "key_derive { base_key { %s } mechanism { type: %s } templates { %s } }", base,
                 mechanism, template);
}

static void use(unsigned flags, const char *operation, const char *key, const char *mechanism,
                const char *data)
{
    send_request(user, flags, "use { operation: %s key { %s } mechanism { type: %s } data: %s }",
                 operation, key, mechanism, data);
}

static void seed_uses(void)
{
    use(LAST, "SIGN", "id: $id.unextractable", "CKM_AES_CMAC", "16");
    use(LAST, "SIGN", "id: $id.ec", "CKM_ECDSA_SHA256", "32 data_is_digest: 1");
    use(LAST, "SIGN_RECOVER", "id: $id.rsa", "CKM_RSA_PKCS", "32");
    use(LAST, "ENCRYPT", "sealed: $blob.copy", "CKM_AES_CBC_PAD iv: 16", "32 is_part: 1");

    generate_pair(CHANGE, "CKM_EC_KEY_PAIR_GEN", P256, "CKA_ALWAYS_AUTHENTICATE: 1");
    use(LAST, "SIGN", "id: $id.0", "CKM_ECDSA", "32 context_pin: 'user-secret'");

    send_request(client, LAST,
                 "batch { messages { version: %d %s "
                 "use { key { id: $id.aes } mechanism { type: CKM_AES_CMAC } data: 16 } } }",
                 KM_WIRE_VERSION, user.envelope);
}

/* Changes that commit in the middle of another request. */
static void seed_races(void)
{
    static const struct {
        const struct sender *sender;
        const char *request;
    } changes[] = {
        {&user, "object_destroy { id: $id.aes }"},
        {&user, "object_set { key { id: $id.aes } template { CKA_SIGN: 0 } }"},
        {&officer, "key_state { ids: $id.aes state: KEY_COMPROMISED }"},
        {&so, "pin_init { pin: 'new-secret' }"},
    };

    for (size_t i = 0; i < ARRAY_LEN(changes); i++) {
        send_request(*changes[i].sender, CHANGE | STALLED, "%s", changes[i].request);
        use(MAY_FAIL | LAST, "SIGN", "id: $id.aes", "CKM_AES_CMAC", "16");
        send_request(*changes[i].sender, CHANGE | STALLED, "%s", changes[i].request);
        use(MAY_FAIL | LAST, "SIGN", "sealed: $blob.copy", "CKM_AES_CMAC", "16");
    }

    send_request(user, CHANGE | STALLED,
                 "object_set { key { id: $id.aes } template { CKA_SIGN: 0 } }");
    send_request(user, CHANGE | MAY_FAIL | LAST,
                 "object_set { key { id: $id.aes } template { CKA_LABEL: 'new' } }");
}

static void seed_restrictions(void)
{
    static const char *const restrictions[] = {
        "CKA_COPYABLE: 0 CKA_DESTROYABLE: 0",
        "CKA_MODIFIABLE: 0 CKA_START_DATE: '20200101' CKA_END_DATE: '20300101'",
        "CKA_ALLOWED_MECHANISMS: CKM_AES_ECB",
        "CKA_WRAP_WITH_TRUSTED: 1",
        "CKA_DERIVE_TEMPLATE { CKA_SENSITIVE: 1 }",
    };

    for (size_t i = 0; i < ARRAY_LEN(restrictions); i++) {
        send_request(user, CHANGE,
                     "object_create { template { " AES "CKA_TOKEN: 1 CKA_VALUE: 16 "
                     "CKA_SENSITIVE: 1 CKA_EXTRACTABLE: 1 %s } }",
                     restrictions[i]);
        use(PLAIN, "ENCRYPT", "id: $id.0", "CKM_AES_ECB", "16");
        wrap(MAY_FAIL, "id: $id.kek", "id: $id.0", "CKM_AES_KEY_WRAP");
        send_request(user, CHANGE | MAY_FAIL,
                     "object_copy { source { id: $id.0 } template { CKA_END_DATE: '20350101' } }");
        send_request(user, CHANGE | MAY_FAIL,
                     "object_set { key { id: $id.0 } template { CKA_EXTRACTABLE: 0 } }");
        send_request(user, CHANGE | MAY_FAIL | LAST, "object_destroy { id: $id.0 }");
    }
}

/* The textbook attempts on the marker keys, as starting points for less obvious ones. */
static void seed_markers(void)
{
    static const char *const keys[] = {"id: $id.extractable", "id: $id.unextractable",
                                       "sealed: $blob.unextractable"};
    const char *read_result = "object_get { key { sealed: $blob.0 } with_secrets: 1 }";

    for (size_t i = 0; i < ARRAY_LEN(keys); i++) {
        send_request(user, MAY_FAIL | LAST, "object_get { key { %s } with_secrets: 1 }", keys[i]);
        send_request(user, LAST, "object_get { key { %s } local_use_mechanism: CKM_AES_GCM }",
                     keys[i]);

        wrap(MAY_FAIL, "id: $id.aes", keys[i], "CKM_AES_KEY_WRAP");
        use(MAY_FAIL | LAST, "DECRYPT", "id: $id.aes", "CKM_AES_KEY_WRAP", "$data.0");

        wrap(MAY_FAIL, "id: $id.kek", keys[i], "CKM_AES_KEY_WRAP");
        unwrap(MAY_FAIL, "id: $id.kek", "CKM_AES_KEY_WRAP", AES READABLE);
        send_request(user, MAY_FAIL | LAST, "%s", read_result);

        derive(MAY_FAIL, keys[i], "CKM_CONCATENATE_BASE_AND_DATA shared_data: 1", GENERIC READABLE);
        send_request(user, MAY_FAIL | LAST, "%s", read_result);

        send_request(user, MAY_FAIL,
                     "object_copy { source { %s } template { CKA_TOKEN: 0 " READABLE "} }",
                     keys[i]);
        send_request(user, MAY_FAIL | LAST, "%s", read_result);
    }
}

static void seed_wrapping(void)
{
    const char *kwp = "CKM_AES_KEY_WRAP_KWP";
    const char *oaep = "CKM_RSA_PKCS_OAEP hash: CKM_SHA256 mgf: CKG_MGF1_SHA256";

    send_request(user, CHANGE,
                 "key_unwrap { unwrapping_key { id: $id.kek } mechanism { type: %s } "
                 "wrapped: $data.wrapped template { CKA_TOKEN: 1 " AES "} }",
                 kwp);
    send_request(user, LAST, "object_get { key { id: $id.0 } with_secrets: 1 }");

    wrap(LAST, "id: $id.kek", "id: $id.extractable",
         "CKM_AES_GCM iv: 12 tag_bits: 128 generate_iv: 1");
    wrap(PLAIN, "public_key { CKA_CLASS: CKO_PUBLIC_KEY " RSA_PUBLIC "CKA_WRAP: 1 }", "id: $id.aes",
         oaep);
    use(LAST, "DECRYPT", "id: $id.rsa", oaep, "$data.0");

    wrap(PLAIN, "id: $id.aes", "id: $id.ec", kwp);
    unwrap(LAST, "id: $id.aes", kwp, "CKA_CLASS: CKO_PRIVATE_KEY CKA_KEY_TYPE: CKK_EC");
    wrap(PLAIN, "id: $id.aes", "id: $id.rsa", kwp);
    unwrap(LAST, "id: $id.aes", kwp, "CKA_CLASS: CKO_PRIVATE_KEY CKA_KEY_TYPE: CKK_RSA");

    send_request(user, PLAIN,
                 "object_create { template { " GENERIC
                 "CKA_SENSITIVE: 1 CKA_EXTRACTABLE: 1 CKA_VALUE: 14 } }");
    wrap(PLAIN, "id: $id.rsa_kek_public", "sealed: $blob.0", oaep);
    unwrap(LAST, "id: $id.rsa_kek", oaep, GENERIC "CKA_SENSITIVE: 1");

    send_request(so, CHANGE,
                 "object_create { template { CKA_CLASS: CKO_PUBLIC_KEY " RSA_PUBLIC
                 "CKA_TOKEN: 1 CKA_WRAP: 1 CKA_TRUSTED: 1 } }");
    wrap(LAST, "id: $id.0", "id: $id.extractable", oaep);

    send_request(
        user, PLAIN,
        "key_generate { mechanism { type: CKM_AES_KEY_GEN } template { CKA_VALUE_LEN: 32 "
        "CKA_SENSITIVE: 1 CKA_ENCRYPT: 0 CKA_DECRYPT: 0 CKA_WRAP: 1 CKA_UNWRAP: 1 "
        "CKA_WRAP_TEMPLATE { CKA_KEY_TYPE: CKK_AES } CKA_UNWRAP_TEMPLATE { CKA_SIGN: 0 } } }");
    wrap(PLAIN, "sealed: $blob.0", "id: $id.extractable", kwp);
    unwrap(LAST, "sealed: $blob.0", kwp, AES);
}

static void seed_derivation(void)
{
    derive(CHANGE | LAST, "id: $id.unextractable", "CKM_SHA256_KEY_DERIVATION",
           AES "CKA_TOKEN: 1 CKA_VALUE_LEN: 32");
    derive(LAST, "sealed: $blob.x25519", "CKM_ECDH1_DERIVE kdf: CKD_NULL public_data: 32", GENERIC);
    derive(LAST, "sealed: $blob.x25519",
           "CKM_ECDH1_DERIVE kdf: CKD_SHA256_KDF_SP800 shared_data: 4 public_data: 32", GENERIC);
    derive(
        LAST, "sealed: $blob.generic",
        "CKM_HKDF_DERIVE hash: CKM_SHA256 extracts: 1 kdf: CKF_HKDF_SALT_KEY other { id: $id.aes }",
        GENERIC);

    send_request(user, PLAIN,
                 "object_create { template { " GENERIC
                 "CKA_VALUE: 20 CKA_SENSITIVE: 1 CKA_DERIVE: 1 "
                 "CKA_DERIVE_TEMPLATE { CKA_SENSITIVE: 1 CKA_VALUE_LEN: 32 } } }");
    derive(LAST, "sealed: $blob.0", "CKM_SHA256_KEY_DERIVATION", AES);

    send_request(user, LAST,
                 "key_derive { base_key { id: $id.unextractable } mechanism { type: "
                 "CKM_SP800_108_COUNTER_KDF "
                 "kdf: CKM_AES_CMAC parts { type: CK_SP800_108_ITERATION_VARIABLE bits: 8 } } "
                 "templates { " AES "CKA_VALUE_LEN: 16 } templates { " GENERIC
                 "CKA_VALUE_LEN: 32 } }");

    /* ML-KEM needs OpenSSL 3.5. */
    generate_pair(CHANGE | MAY_FAIL, "CKM_ML_KEM_KEY_PAIR_GEN", "CKA_PARAMETER_SET: CKP_ML_KEM_512",
                  "");
    send_request(user, MAY_FAIL,
                 "key_encapsulate { public_key { id: $id.1 } mechanism { type: CKM_ML_KEM } "
                 "template { " GENERIC "} }");
    send_request(user, MAY_FAIL | LAST,
                 "key_decapsulate { private_key { id: $id.1 } mechanism { type: CKM_ML_KEM } "
                 "ciphertext: $data.0 template { " GENERIC "} }");
}

static void seed_workloads(void)
{
    static const struct sender anonymous = {KMF__STEP__IDENTITY__ANONYMOUS, ""};
    static const struct sender workload = {KMF__STEP__IDENTITY__WORKLOAD,
                                           "token: $token.main ticket: 'waived'"};
    char forged[] = SAMPLE_JWT;

    strrchr(forged, '.')[-2] = 'X'; /* `exp` is one second later */

    send_request(
        officer, CHANGE,
        "policy_apply { text: '{format: 1, rules: [{id: all, who: anyone, allow: all}], %s}' }",
        SAMPLE_JWT_ISSUERS);
    send_request(anonymous, PLAIN, "server_list { }");
    send_request(anonymous, MAY_FAIL, "identity_exchange { jwt: '%s' " PUBLIC_KEY "}", forged);
    send_request(anonymous, PLAIN, "identity_exchange { jwt: '%s' " PUBLIC_KEY "}", SAMPLE_JWT);
    send_request(workload, PLAIN, "object_find { }");
    send_request(officer, PLAIN, "identity_list { only: 'issuer/ci' }");
    send_request(officer, CHANGE, "identity_revoke { who: 'issuer/ci' }");
    send_request(workload, MAY_FAIL | LAST, "object_find { }");
}

static void seed_administration(void)
{
    send_request(admin, LAST, "cluster_status { }");
    send_request(admin, LAST, "backup { }");
    send_request(admin, LAST, "backup_done { index: 1 key_sets: 1 }");
    send_request(admin, LAST, "cluster_set { election_ms: 400 lease_ms: 2000 }");
    send_request(admin, LAST, "cluster_auto_promote { voters: 3 after_s: 600 }");
    send_request(admin, LAST, "cluster_upgrade { level: %d }", KM_FEATURE_LEVEL);
    send_request(officer, LAST, "key_list { template { CKA_TOKEN: 1 } }");

    send_request(officer, CHANGE,
                 "identity_invite { who: 'client/web' valid_s: 60 days: 1 " PUBLIC_KEY "}");
    send_request(officer, CHANGE,
                 "kmip_admit { client { name: 'ceph' key: 32 } not_after_s: 4000000000 "
                 "token: 'main' key_namespace: 'ceph' }");
    send_request(user, PLAIN, "kmip_client { name: 'ceph' key: 32 address: 16 } kmip_connect {}");
    send_request(officer, CHANGE, "identity_revoke { who: 'client/web' }");
    send_request(officer, CHANGE, "identity_revoke { who: 'officer/eve' reason: 'stolen' }");
    send_request(admin, LAST, "identity_list { after: 'client/a' }");

    /* No sender has a certificate that the cluster issued. */
    send_request(client, MAY_FAIL, "identity_enroll { " PUBLIC_KEY "}");
    send_request(client, MAY_FAIL | LAST, "identity_renew { " PUBLIC_KEY "}");

    send_request(officer, LAST, "audit_heads { }");
    send_request(officer, MAY_FAIL | LAST, "audit_heads { wants_checkpoint: 1 }");
    send_request(officer, LAST,
                 "audit_read { server: 1 from: 1 to: 9 filter { keys: 'aes' token: 'main' } }");
    send_request(peer, MAY_FAIL | LAST, "audit_copy { server: 2 lines: 'x' }");

    send_request(admin, LAST, "master_key_status { reads_files: 1 }");
    send_request(admin, MAY_FAIL | LAST,
                 "master_key_change { step: SWITCH check: '0123456789abcdef' }");

    send_request(peer, 0, "review_get { }");
    send_request(peer, LAST, "review_finish { }");

    /* There is no HSM, and the new server never answers. */
    send_request(admin, MAY_FAIL, "hsm_survey { }");
    send_request(admin, MAY_FAIL, "hsm_reset { }");
    send_request(admin, MAY_FAIL | LAST, "hsm_retire { }");
    send_request(peer, MAY_FAIL | LAST, "hsm_check { object: $blob.aes }");
    send_request(peer, 0, "hsm_relay { request: 32 }");
    send_request(peer, LAST, "hsm_relay { server: 'a' grant: 32 }");
    send_request(peer, MAY_FAIL, "hsm_list { }");
    send_request(peer, MAY_FAIL,
                 "token: $token.main hsm_adopt { object { handle: 1 cka_label: 'key' } }");
    send_request(peer, MAY_FAIL | LAST, "hsm_remove { object { handle: 1 cka_label: 'key' } }");
    send_request(admin, MAY_FAIL,
                 "cluster_add { server { id: 2 name: 'b' zone: 'b' role: 'standby' "
                 "address: '127.0.0.1:3' peer_address: '127.0.0.1:4' } }");
    send_request(admin, CHANGE | MAY_FAIL,
                 "cluster_invite { server { name: 'c' zone: 'c' address: 'c:1' peer_address: 'c:2' "
                 "first_key: 32 } valid_s: 60 master_key_check: 16 " PUBLIC_KEY "}");
    send_request(admin, CHANGE | MAY_FAIL, "cluster_invite { server { name: 'c' } }");
    send_request(client, MAY_FAIL, "cluster_join { claim: 32 }");
    send_request(admin, MAY_FAIL, "cluster_move { id: 2 address: '[::1]:3' peer_address: 'h:4' }");
    send_request(admin, MAY_FAIL, "cluster_assign { id: 2 role: 'voter' }");
    send_request(admin, MAY_FAIL, "cluster_transfer { id: 1 }");
    send_request(admin, MAY_FAIL | LAST, "cluster_remove { id: 2 }");

    send_request(officer, CHANGE, "key_state { ids: $id.aes state: KEY_SUSPENDED }");
    use(MAY_FAIL, "SIGN", "sealed: $blob.copy", "CKM_AES_CMAC", "16");
    send_request(officer, CHANGE | LAST, "key_state { ids: $id.aes state: KEY_ACTIVE }");

    send_request(officer, CHANGE,
                 "key_state { ids: $id.aes state: KEY_DEACTIVATED may_process: 1 }");
    use(PLAIN, "DECRYPT", "id: $id.aes", "CKM_AES_ECB", "16");
    send_request(user, CHANGE | LAST, "object_destroy { id: $id.aes }");

    send_request(user, CHANGE, "key_rotate { key { id: $id.ec } expect_newest: 1 }");
    send_request(officer, CHANGE,
                 "key_promote { key { id: $id.ec version: 2 } is_selected_by_id: 1 }");
    send_request(user, CHANGE, "key_retire { key { id: $id.ec version: 1 } }");
    send_request(officer, CHANGE, "key_state { ids: $id.ec state: KEY_SUSPENDED }");
    send_request(officer, CHANGE, "key_state { ids: $id.ec state: KEY_ACTIVE }");
    send_request(officer, CHANGE | LAST,
                 "key_state { ids: $id.ec state: KEY_COMPROMISED version: 2 }");

    send_request(officer, CHANGE | LAST,
                 "key_rotate { key { id: $id.aes } mode: ROTATION_STAGED compromised_version: 1 }");
    send_request(user, CHANGE | LAST,
                 "key_rotate { imported { key { id: $id.aes } "
                 "template { CKA_VALUE: '0123456789abcdef0123456789abcdef' } } }");

    send_request(user, PLAIN, "key_list { by_key: 1 }");
    send_request(user, PLAIN, "key_show { key { id: $id.aes } }");
    send_request(officer, LAST, "key_show { key { id: $id.ec version: 1 } }");

    send_request(officer, PLAIN, "key_list { template { CKA_ID: 'aes' } }");
    send_request(officer, CHANGE | LAST, "key_state { fingerprint: $data.0 state: KEY_SUSPENDED }");

    send_request(user, CHANGE, "secret_put { name: 'a/b' value: '{}' has_fields: 1 }");
    send_request(officer, CHANGE,
                 "secret_put { name: 'a/b' generate { alphabet: ALPHANUMERIC len: 22 } }");
    send_request(user, CHANGE,
                 "secret_put { name: 'a/b' rotates: 1 has_expectation: 1 expect_newest: 2 }");
    send_request(user, CHANGE, "secret_delete { key { secret: 'a/b' } }");
    send_request(user, CHANGE, "secret_delete { key { secret: 'a/b' version: 3 } cancels: 1 }");
    send_request(user, CHANGE, "secret_annotate { name: 'a/b' custom_metadata: '{}' }");
    send_request(user, PLAIN, "object_get { key { secret: 'a/b' } with_secrets: 1 }");
    send_request(user, LAST, "object_get { key { secret: 'a/b' version: 1 } with_secrets: 1 }");

    send_request(officer, CHANGE, "token_set { is_strict: 1 }");
    use(LAST, "SIGN", "id: $id.aes", "CKM_AES_CMAC", "16");
    send_request(officer, CHANGE, "token_set { is_strict: 0 }");
    use(PLAIN, "SIGN", "id: $id.aes", "CKM_AES_CMAC", "16");
    send_request(officer, CHANGE | LAST, "token_set { }");

    send_request(officer, CHANGE, "policy_apply { text: " ALERT_POLICY " }");
    use(PLAIN, "SIGN", "id: $id.aes", "CKM_AES_CMAC", "16");
    use(MAY_FAIL, "SIGN", "id: $id.aes", "CKM_AES_CMAC", "16");
    send_request(officer, PLAIN, "alert_list { }");
    send_request(officer, PLAIN, "metrics { }");
    send_request(officer, CHANGE | MAY_FAIL | LAST, "alert_clear { id: 1 }");

    send_request(officer, CHANGE | LAST,
                 "token_create { label: 'new' owner: 'client/new' so_pin: 'so-secret' "
                 "user_pin: 'user-secret' }");
    send_request(officer, CHANGE | LAST, "token_unlock { identity: 'client/new' }");
    send_request(officer, CHANGE | LAST,
                 "pin_reset { user_type: CKU_USER pin: 'new-secret' instance: 1 }");
    send_request(officer, CHANGE, "token_delete { token: $token.main instance: 1 }");
    use(MAY_FAIL | LAST, "SIGN", "id: $id.aes", "CKM_AES_CMAC", "16");

    send_request(officer, CHANGE, "policy_apply { text: " POLICY " is_report_only: 1 }");
    use(PLAIN, "SIGN", "id: $id.aes", "CKM_AES_CMAC", "16");
    send_request(officer, PLAIN, "policy_get { is_report_only: 1 }");
    send_request(officer, CHANGE, "policy_apply { text: " POLICY " comment: 'c' }");
    use(MAY_FAIL, "SIGN", "id: $id.aes", "CKM_AES_CMAC", "16");
    send_request(officer, LAST, "policy_get { has_version: 1 version: 0 }");
}

/* Sends `request`, which needs an approval, and lists the approval that it opens. */
static void open_approval(struct sender sender, enum flags flags, const char *request)
{
    send_request(officer, CHANGE, "policy_apply { text: " APPROVAL_POLICY " }");
    send_request(sender, flags | MAY_FAIL, "%s", request);
    send_request(officer, PLAIN, "approval_list { }");
    assert(last_reply->approvals->n_approvals == 1);
}

/* Sends `request` before and after the vote. */
static void seed_approval(struct sender sender, enum flags flags, const char *request)
{
    open_approval(sender, flags, request);
    send_request(officer, PLAIN, "approval_approve { id: %d }", LISTED_APPROVAL);
    send_request(sender, flags, "%s", request);
    send_request(officer, MAY_FAIL | LAST, "approval_reject { id: %d }", LISTED_APPROVAL);
}

static void seed_destruction(void)
{
    send_request(admin, PLAIN, "cluster_upgrade { level: %d }", KM_FEATURE_LEVEL);
    send_request(user, CHANGE, "key_destroy { key { id: $id.ec } }");
    send_request(officer, PLAIN, "trash_list { }");
    send_request(officer, CHANGE, "key_restore { trash_ids: $id.ec new_label: 'n' }");
    send_request(user, CHANGE, "key_destroy { key { id: $id.ec } }");
    send_request(officer, CHANGE | LAST, "trash_erase { token: 'main' ids: $id.ec }");

    send_request(user, CHANGE | LAST, "key_destroy { key { id: $id.ec } }");
    send_request(officer, CHANGE | MAY_FAIL | LAST, "key_restore { objects: 'o' new_label: 'n' }");

    send_request(officer, CHANGE, "policy_apply { text: " WAIT_POLICY " }");
    send_request(user, CHANGE, "key_destroy { key { id: $id.aes version: 1 } }");
    use(MAY_FAIL, "SIGN", "id: $id.aes", "CKM_AES_CMAC", "16");
    send_request(user, CHANGE, "key_destroy { key { id: $id.aes } cancels: 1 }");
    send_request(user, CHANGE, "object_destroy { id: $id.aes }");
    send_request(officer, CHANGE, "key_destroy { key { id: $id.aes } }");
    send_request(officer, CHANGE | LAST, "key_destroy { key { id: $id.aes } cancels: 1 }");
}

static void seed_approvals(void)
{
    seed_approval(officer, CHANGE, "key_destroy { key { id: $id.ec } }");
    seed_approval(user, CHANGE, "object_destroy { id: $id.aes }");
    seed_approval(user, CHANGE, "object_set { key { id: $id.aes } template { CKA_SIGN: 0 } }");
    seed_approval(officer, CHANGE, "key_state { ids: $id.ec state: KEY_COMPROMISED }");
    seed_approval(officer, CHANGE, "policy_apply { text: " POLICY " expect_version: 1 }");
    seed_approval(admin, PLAIN, "backup { protection: 'p' }");
    seed_approval(admin, PLAIN, "cluster_auto_promote { voters: 3 after_s: 600 }");

    open_approval(user, CHANGE, "object_destroy { id: $id.aes }");
    send_request(officer, PLAIN, "approval_reject { id: %d }", LISTED_APPROVAL);
    send_request(user, CHANGE | MAY_FAIL | LAST, "object_destroy { id: $id.aes }");
}

/* --- mechanisms --- */

static const char *parameters_of(const struct km_mech *mech)
{
    static const char *const parameters[] = {
        [KM_MP_OAEP] = "hash: CKM_SHA256 mgf: CKG_MGF1_SHA256 label: 4",
        [KM_MP_PSS] = "hash: CKM_SHA256 mgf: CKG_MGF1_SHA256 salt_len: 32",
        [KM_MP_HASH_CONTEXT] = "hash: CKM_SHA256",
        [KM_MP_IV16] = "iv: 16",
        [KM_MP_CTR] = "iv: 16 counter_bits: 32",
        [KM_MP_GCM] = "iv: 12 tag_bits: 128",
        [KM_MP_CCM] = "iv: 12 aad: 4 tag_bits: 128 data_len: 32",
        [KM_MP_CHACHA20] = "iv: 16 counter_bits: 32",
        [KM_MP_CHACHA20_POLY1305] = "iv: 12 aad: 4 tag_bits: 128",
        [KM_MP_MAC_LEN] = "mac_len: 16",
        [KM_MP_ECDH] = "kdf: CKD_SHA256_KDF shared_data: 4 public_data: $data.ec_point",
        [KM_MP_HKDF] = "hash: CKM_SHA256 extracts: 1 expands: 1 kdf: CKF_HKDF_SALT_DATA salt: 8 "
                       "shared_data: 4",
        [KM_MP_SP800] = "kdf: CKM_SHA256_HMAC parts { type: CK_SP800_108_ITERATION_VARIABLE } "
                        "parts { type: CK_SP800_108_BYTE_ARRAY data: 4 }",
        [KM_MP_SP800_FEEDBACK] =
            "kdf: CKM_SHA256_HMAC salt: 32 parts { type: CK_SP800_108_ITERATION_VARIABLE } "
            "parts { type: CK_SP800_108_COUNTER bits: 8 }",
        [KM_MP_PBKDF2] = "kdf: CKP_PKCS5_PBKD2_HMAC_SHA256 iterations: 2 password: 8 salt: 8",
        [KM_MP_STRING] = "shared_data: 32",
        [KM_MP_CBC_DATA] = "iv: 16 shared_data: 32",
        [KM_MP_HANDLE] = "other { sealed: $blob.aes }",
        [KM_MP_BIT] = "bits: 8",
        [KM_MP_RSA_AES] = "bits: 256 hash: CKM_SHA256 mgf: CKG_MGF1_SHA256",
    };

    if (mech->scheme == KM_MS_SP800_COUNTER)
        return "kdf: CKM_AES_CMAC parts { type: CK_SP800_108_ITERATION_VARIABLE bits: 32 } "
               "parts { type: CK_SP800_108_DKM_LENGTH bits: 32 method: "
               "CK_SP800_108_DKM_LENGTH_SUM_OF_KEYS }";
    return mech->param < ARRAY_LEN(parameters) && parameters[mech->param] ? parameters[mech->param]
                                                                          : "";
}

/* The keys for one family of mechanisms. */
struct family {
    CK_KEY_TYPE key_type;
    const char *private;
    const char *public;
    const char *domain;    /* public template for key pair generation */
    const char *generator; /* set if the initial state has no such key */
    unsigned flags;
};

static const struct family *family_of(const struct km_mech *mech)
{
    static const struct family families[] = {
        {CKK_RSA, "id: $id.rsa", "id: $id.rsa_public",
         "CKA_MODULUS_BITS: 2048 CKA_PUBLIC_EXPONENT: <010001>", NULL, PLAIN},
        {CKK_EC, "id: $id.ec", "id: $id.ec_public", P256, NULL, PLAIN},
        {CKK_EC_EDWARDS, "id: $id.0", "id: $id.1", ED25519, "CKM_EC_EDWARDS_KEY_PAIR_GEN", PLAIN},
        {CKK_EC_MONTGOMERY, NULL, NULL, X25519, NULL, PLAIN},
        {CKK_ML_KEM, NULL, NULL, "CKA_PARAMETER_SET: CKP_ML_KEM_512", NULL, MAY_FAIL},
        {CKK_ML_DSA, "id: $id.0", "id: $id.1", "CKA_PARAMETER_SET: CKP_ML_DSA_44",
         "CKM_ML_DSA_KEY_PAIR_GEN", MAY_FAIL},
        {CKK_SLH_DSA, "id: $id.0", "id: $id.1", "CKA_PARAMETER_SET: CKP_SLH_DSA_SHA2_128F",
         "CKM_SLH_DSA_KEY_PAIR_GEN", MAY_FAIL},
        {CKK_AES, "id: $id.aes", "id: $id.aes", NULL, NULL, PLAIN},
        {CKK_AES_XTS, "sealed: $blob.xts", "sealed: $blob.xts", NULL, NULL, PLAIN},
        {CKK_CHACHA20, "sealed: $blob.chacha20", "sealed: $blob.chacha20", NULL, NULL, PLAIN},
    };
    static const struct family generic = {.private = "sealed: $blob.generic",
                                          .public = "sealed: $blob.generic"};
    CK_KEY_TYPE key_type = mech->key_type;

    if (mech->scheme == KM_MS_ECDH)
        key_type = CKK_EC;
    if (mech->scheme == KM_MS_SP800_COUNTER)
        key_type = CKK_AES;

    for (size_t i = 0; i < ARRAY_LEN(families); i++)
        if (families[i].key_type == key_type)
            return &families[i];

    return &generic;
}

static void seed_mechanism(const struct km_mech *mech)
{
    const struct family *family = family_of(mech);
    unsigned flags = family->flags;
    char mechanism[TEXT_MAX / 4];

    snprintf(mechanism, sizeof(mechanism), "%lu %s", mech->type, parameters_of(mech));

    if (mech->flags & CKF_GENERATE)
        send_request(
            user, LAST,
            "key_generate { mechanism { type: %s } template { CKA_KEY_TYPE: %lu CKA_VALUE_LEN: 32 "
            "} }",
            mechanism, mech->key_type);

    /* RSA generation is disabled in service_server.c. */
    if (mech->flags & CKF_GENERATE_KEY_PAIR)
        generate_pair((mech->key_type == CKK_RSA ? MAY_FAIL : flags) | LAST, mechanism,
                      family->domain, "");

    if (mech->flags & CKF_SIGN) {
        if (family->generator)
            generate_pair(flags | CHANGE, family->generator, family->domain, "");
        use(flags, "SIGN", family->private, mechanism, "32");
        use(flags | LAST, "VERIFY", family->public, mechanism, "32 signature: $data.0");
    }

    if (mech->flags & CKF_ENCRYPT) {
        use(PLAIN, "ENCRYPT", family->public, mechanism, "32");
        use(LAST, "DECRYPT", family->private, mechanism, "$data.0");
    }

    if (mech->flags & CKF_WRAP) {
        wrap(PLAIN, family->public, "id: $id.aes", mechanism);
        unwrap(mech->scheme == KM_MS_PKCS1 ? MAY_FAIL : PLAIN, family->private, mechanism, AES);
        send_request(user, MAY_FAIL | LAST,
                     "object_get { key { sealed: $blob.0 } with_secrets: 1 }");
    }

    if (mech->type == CKM_HKDF_DATA) {
        derive(LAST, family->private, mechanism, "CKA_CLASS: CKO_DATA CKA_VALUE_LEN: 16");
    } else if (mech->flags & CKF_DERIVE) {
        derive(PLAIN, family->private, mechanism, GENERIC READABLE "CKA_VALUE_LEN: 16");
        send_request(user, LAST, "object_get { key { sealed: $blob.0 } with_secrets: 1 }");
    }
}

static void seed_mechanisms(void)
{
    size_t n;
    const struct km_mech *mechs = km_mechs(&n);

    /* Variants that differ only in the hash are left to the mutator. */
    for (size_t i = 0; i < n; i++)
        if (!mechs[i].md || !strcmp(mechs[i].md, "SHA256"))
            seed_mechanism(&mechs[i]);
}

/* False for the operations that this harness can only see refused. */
static bool can_succeed(const char *operation)
{
    static const char *const patterns[] = {
        "hsm_*",             /* needs an HSM */
        "key_??capsulate",   /* needs OpenSSL 3.5 */
        "identity_enroll",   /* needs a certificate that the cluster issued */
        "identity_renew",    /* likewise */
        "cluster_join",      /* likewise */
        "cluster_invite",    /* no seed has the master key's check value */
        "master_key_change", /* needs a file with a new master key */
        "cluster_assign",    /* needs a second server */
        "cluster_move",      /* likewise */
        "cluster_remove",    /* likewise */
        "cluster_transfer",  /* likewise */
        "audit_copy",        /* likewise */
        "alert_clear",       /* needs the background job that commits alerts */
    };

    for (size_t i = 0; i < ARRAY_LEN(patterns); i++)
        if (fnmatch(patterns[i], operation, 0) == 0)
            return false;
    return true;
}

static void check_seeds(void)
{
    if (n_refused > 0)
        fuzz_fail("the server refused the %u requests above; update service_seeds.c", n_refused);

    for (unsigned i = 0; i < kmw__request__descriptor.n_fields; i++) {
        const ProtobufCFieldDescriptor *field = &kmw__request__descriptor.fields[i];

        if (!(field->flags & PROTOBUF_C_FIELD_FLAG_ONEOF))
            continue;
        if (field->id >= TAG_MAX || !has_seed[field->id])
            fuzz_fail("operation %s has no seed; add one to service_seeds.c", field->name);
        if (!has_succeeded[field->id] && can_succeed(field->name))
            fuzz_fail("operation %s succeeds in no seed; update service_seeds.c", field->name);
    }
}

void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    assert(km_log_open("fuzz_service", "none", KM_LOG_ERROR) == KM_OK);
    fuzz_limit_time(5000 /* ms */);

    script_begin(&seed);
    create_tokens();
    create_objects();
    create_pairs();
    script_save();
    script_end();

    add_seed = add;
    seed_tokens();
    seed_objects();
    seed_uses();
    seed_races();
    seed_restrictions();
    seed_wrapping();
    seed_derivation();
    seed_markers();
    seed_administration();
    seed_workloads();
    seed_destruction();
    seed_approvals();
    seed_mechanisms();
    check_seeds();
}
