/* SPDX-License-Identifier: Apache-2.0
 *
 * The server for the loop tests: what server.c assembles, without listeners and peers. The event
 * loop runs on its own thread.
 */
#define _GNU_SOURCE /* nftw, barriers */
#include "tests/unit/server_fixture.h"

#include "server/backend/builtin/builtin.h"
#include "server/disk/disk_sqlite.h"
#include "server/jobs/jobs.h"
#include "server/raft/platform_uv.h"
#include "server/service/state/state.h"
#include "tests/unit/wait.h"
#include "server/store/store_policy.h"
#include "tests/unit/sample_jwt.h"
#include "tests/unit/service_call.h"

#include <ftw.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <unistd.h>

struct km_service *fixture_service;
struct km_store *fixture_store;
char fixture_dir[64];
atomic_int fixture_n_evicted;
atomic_bool fixture_is_out_of_memory;
atomic_bool fixture_fails_macs;
atomic_int fixture_n_key_requests;

static struct {
    pthread_t thread;
    pthread_barrier_t barrier;
    uv_loop_t loop;
    uv_async_t stop;
    struct km_platform *platform;
    struct km_disk *disk;
    struct km_replica *replica;
    struct km_backend *backend;
    struct km_audit *audit;
    struct km_jobs *jobs;
} fixture;

static const struct km_backend_ops *builtin;
static struct km_backend_ops counting;

static enum km_backend_result count_call(struct km_backend *backend, const Kmh__Request *request,
                                         Kml__Object *ret_objects, ProtobufCBinaryData *ret_data,
                                         struct km_error *error)
{
    Kmh__Request__Op op = request->op;

    if (op != KMH__REQUEST__OP__MAC && op != KMH__REQUEST__OP__STATUS &&
        op != KMH__REQUEST__OP__FORGET)
        atomic_fetch_add(&fixture_n_key_requests, 1);
    if (op == KMH__REQUEST__OP__IMPORT && atomic_load(&fixture_is_out_of_memory))
        return KM_BE_NO_MEMORY;
    if (op == KMH__REQUEST__OP__MAC && atomic_load(&fixture_fails_macs))
        return KM_BE_UNAVAILABLE;

    enum km_backend_result result = builtin->call(backend, request, ret_objects, ret_data, error);
    if (op == KMH__REQUEST__OP__FORGET)
        atomic_fetch_add(&fixture_n_evicted, 1);
    return result;
}

/* --- a peer link that discards all messages --- */

static void no_listen(struct km_link *link, const struct km_link_events *events, void *arg)
{
    (void)link, (void)events, (void)arg;
}
static void no_members(struct km_link *link, const struct km_link_member *members, size_t n)
{
    (void)link, (void)members, (void)n;
}
static void no_send(struct km_link *link, uint64_t id, uint8_t *data, size_t len)
{
    (void)link, (void)id, (void)len;
    free(data);
}
static const struct km_link_ops no_link_ops = {
    .listen = no_listen, .set_members = no_members, .send = no_send};
struct km_link fixture_link = {&no_link_ops};

/* --- the event loop thread --- */

static void on_fatal(void *arg, const char *why)
{
    (void)arg;
    fprintf(stderr, "replica: %s\n", why);
    abort();
}

static void on_stopped(void *arg)
{
    (void)arg;
    km_platform_uv_free(fixture.platform);
}

static void on_stop(uv_async_t *async)
{
    uv_close((uv_handle_t *)async, NULL);
    km_replica_stop(fixture.replica, on_stopped, NULL);
}

static void start_replica(void)
{
    char dir[128];
    char packed[KM_MEMBER_PACKED_MAX];
    struct km_error error = {0};
    struct raft_configuration configuration;
    const struct km_member self = {
        .id = 1, .name = "a", .zone = "a", .address = "127.0.0.1:1", .peer_address = "127.0.0.1:2"};

    snprintf(dir, sizeof(dir), "%s/raft", fixture_dir);
    assert_int_equal(km_member_pack(&self, packed), KM_OK);
    assert_int_equal(km_disk_provision(dir, "loop", 1, "a", &error), KM_OK);
    assert_int_equal(
        km_disk_sqlite_open(dir, NULL, "loop", 1, "a", &fixture.loop, &fixture.disk, &error),
        KM_OK);
    raft_configuration_init(&configuration);
    assert_int_equal(raft_configuration_add(&configuration, 1, packed, RAFT_VOTER), 0);
    assert_int_equal(fixture.disk->ops->bootstrap(fixture.disk, &configuration), KM_OK);
    raft_configuration_close(&configuration);
    assert_int_equal(km_platform_uv_new(&fixture.loop, &fixture.platform), KM_OK);

    const struct km_replica_conf conf = {
        .id = 1, .self_address = packed, .initial_election_ms = 300, .skip_boot_wait = true};
    assert_int_equal(km_replica_start(&conf, fixture.platform, fixture.disk, &fixture_link,
                                      fixture_store, on_fatal, NULL, &fixture.replica, &error),
                     KM_OK);
}

static void *run(void *arg)
{
    (void)arg;
    uv_loop_init(&fixture.loop);
    uv_async_init(&fixture.loop, &fixture.stop, on_stop);
    start_replica();
    pthread_barrier_wait(&fixture.barrier);
    uv_run(&fixture.loop, UV_RUN_DEFAULT);
    assert_int_equal(uv_loop_close(&fixture.loop), 0);
    return NULL;
}

int fixture_setup(void **state)
{
    struct km_secret master = KM_SECRET_EMPTY;
    char dir[128];
    struct km_error error = {0};
    const struct km_service_conf conf = {.cluster = "loop",
                                         .server_id = 1,
                                         .server_name = "a",
                                         .model = "keymoot",
                                         .workers = 2,
                                         .blocking_workers = 4,
                                         .queue_max = 64,
                                         .request_timeout_ms = 60000};

    (void)state;
    strcpy(fixture_dir, "/tmp/keymoot-loop.XXXXXX");
    assert_non_null(mkdtemp(fixture_dir));
    fixture_store = km_store_new();
    pthread_barrier_init(&fixture.barrier, NULL, 2);
    pthread_create(&fixture.thread, NULL, run, NULL);
    pthread_barrier_wait(&fixture.barrier);
    assert_int_equal(km_secret_new(&master, 32), KM_OK);
    memset(master.data, 7, 32);
    assert_int_equal(km_builtin_open(&master, &fixture.backend), KM_OK);
    builtin = fixture.backend->ops;
    counting = *builtin;
    counting.call = count_call;
    fixture.backend->ops = &counting;
    snprintf(dir, sizeof(dir), "%s/audit", fixture_dir);
    assert_int_equal(km_audit_open(dir, 1, KM_AUDIT_BATCHED, &fixture.audit, &error), KM_OK);
    assert_int_equal(km_service_new(&conf, fixture_store, fixture.replica, fixture.backend,
                                    fixture.audit, &fixture_service),
                     KM_OK);

    const struct km_job_env env = {
        .service = fixture_service,
        .store = fixture_store,
        .replica = fixture.replica,
        .backend = fixture.backend,
        .audit = fixture.audit,
        .server_id = conf.server_id,
    };
    assert_int_equal(km_jobs_start(&env, &fixture.jobs), KM_OK);

    assert_int_equal(km_replica_sync(fixture.replica, 5000), KM_OK);
    WAIT_UNTIL(km_service_is_healthy(fixture_service, NULL));
    return 0;
}

struct km_replica *fixture_replica(void)
{
    return fixture.replica;
}

static int remove_one(const char *path, const struct stat *st, int type, struct FTW *ftw)
{
    (void)st, (void)type, (void)ftw;
    return remove(path);
}

int fixture_teardown(void **state)
{
    (void)state;
    km_jobs_stop(fixture.jobs);
    km_service_free(fixture_service);
    uv_async_send(&fixture.stop);
    pthread_join(fixture.thread, NULL);
    km_audit_close(fixture.audit);
    fixture.backend->ops->close(fixture.backend);
    km_store_free(fixture_store);
    return nftw(fixture_dir, remove_one, 16, FTW_DEPTH | FTW_PHYS);
}

/* --- sending requests --- */

static uint8_t last_request[65536];
static size_t last_len;

void fixture_call(const struct km_identity *identity, const uint8_t *data, size_t len,
                  uint8_t **ret, size_t *ret_len)
{
    for (;;) {
        service_call(fixture_service, identity, data, len, ret, ret_len);

        Kmw__Reply *reply = kmw__reply__unpack(NULL, *ret_len, *ret);
        assert_non_null(reply);
        bool had_lease = strstr(reply->reason, "has no lease") == NULL;
        kmw__reply__free_unpacked(reply, NULL);
        if (had_lease)
            return;

        free(*ret);
        WAIT_UNTIL(km_replica_has_lease(fixture.replica));
    }
}

Kmw__Reply *send_bytes(struct caller *caller, const uint8_t *data, size_t len)
{
    uint8_t *packed;
    size_t packed_len;

    fixture_call(&caller->identity, data, len, &packed, &packed_len);
    assert_non_null(packed);

    Kmw__Reply *reply = kmw__reply__unpack(NULL, packed_len, packed);
    free(packed);
    assert_non_null(reply);
    return reply;
}

Kmw__Reply *resend_request(struct caller *caller)
{
    return send_bytes(caller, last_request, last_len);
}

size_t pack_request(struct caller *caller, Kmw__Request *request, bool is_change, uint8_t *ret,
                    size_t ret_max)
{
    Kmw__Change change = KMW__CHANGE__INIT;

    request->version = KM_WIRE_VERSION;
    request->program = (char *)(uintptr_t)"loop";
    request->token = (ProtobufCBinaryData){sizeof(caller->token), caller->token};
    request->ticket = (ProtobufCBinaryData){caller->ticket_len, caller->ticket};
    if (is_change) {
        change.session = caller->session;
        change.number = ++caller->number;
        change.acked = change.number - 1;
        request->change = &change;
    }

    assert_true(kmw__request__get_packed_size(request) <= ret_max);
    size_t len = kmw__request__pack(request, ret);
    request->change = NULL;
    return len;
}

Kmw__Reply *send_request(struct caller *caller, Kmw__Request *request, bool is_change)
{
    last_len = pack_request(caller, request, is_change, last_request, sizeof(last_request));
    return resend_request(caller);
}

CK_RV rv_of(Kmw__Reply *reply)
{
    if (reply->verdict != KMW__REPLY__VERDICT__ANSWER)
        print_message("verdict %d: %s\n", reply->verdict, reply->reason);
    assert_int_equal(reply->verdict, KMW__REPLY__VERDICT__ANSWER);

    CK_RV rv = reply->rv;
    kmw__reply__free_unpacked(reply, NULL);
    return rv;
}

void caller_init(struct caller *caller, const char *role_and_name)
{
    char uri[128];
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__ClientRegister body = KMW__CLIENT_REGISTER__INIT;

    memset(caller, 0, sizeof(*caller));
    snprintf(uri, sizeof(uri), "spiffe://loop/%s", role_and_name);
    assert_int_equal(km_identity_parse(uri, &caller->identity), KM_OK);
    if (caller->identity.role != KM_ROLE_CLIENT && caller->identity.role != KM_ROLE_OPERATOR &&
        caller->identity.role != KM_ROLE_OFFICER)
        return;

    request.op_case = KMW__REQUEST__OP_CLIENT_REGISTER;
    request.client_register = &body;

    Kmw__Reply *reply = send_request(caller, &request, false);
    assert_int_equal(reply->rv, CKR_OK);
    caller->session = reply->client_register->session;
    kmw__reply__free_unpacked(reply, NULL);
}

void fixture_apply_test_policy(void)
{
    static const char text[] =
        "format: 1\n"
        "rules:\n"
        "  - {id: administrators, who: [operator/*, officer/*, auditor/*], allow: all}\n"
        "  - {id: app, who: client/app, allow: all, owner_only: true}\n"
        "  - {id: friend, who: client/friend, token: [shared, attempts, tickets],\n"
        "     allow: [use, create, import, modify, destroy, export, set-pin]}\n"
        "  - {id: holder, who: client/holder, allow: all, token: reserved, owner_only: true}\n"
        "  - {id: reserved, who: client/app, forbid: [create-token], token: "
        "reserved}\n" SAMPLE_JWT_ISSUERS;
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__PolicyApply body = KMW__POLICY_APPLY__INIT;
    struct caller officer;

    Kml__Policy *current = km_store_current_policy(fixture_store);
    body.expect_version = current ? current->version : 0;
    kml__policy__free_unpacked(current, NULL);

    caller_init(&officer, "officer/fixture");
    body.text = (ProtobufCBinaryData){strlen(text), (uint8_t *)(uintptr_t)text};
    request.op_case = KMW__REQUEST__OP_POLICY_APPLY;
    request.policy_apply = &body;
    EXPECT_RV(&officer, &request, true /* is_change */, CKR_OK);
}

static ProtobufCBinaryData text_data(const char *text)
{
    return (ProtobufCBinaryData){text ? strlen(text) : 0, (uint8_t *)(uintptr_t)text};
}

CK_RV login(struct caller *caller, uint64_t user_type, const char *pin)
{
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__Login body = KMW__LOGIN__INIT;

    body.user_type = user_type;
    body.pin = text_data(pin);
    body.generation = user_type == CKU_USER ? caller->user_pin : 0;
    request.op_case = KMW__REQUEST__OP_LOGIN;
    request.login = &body;

    Kmw__Reply *reply = send_request(caller, &request, false);
    if (reply->rv == CKR_OK) {
        assert_true(reply->login->ticket.len <= sizeof(caller->ticket));
        caller->ticket_len = reply->login->ticket.len;
        memcpy(caller->ticket, reply->login->ticket.data, caller->ticket_len);
    }

    return rv_of(reply);
}

void logout(struct caller *caller)
{
    caller->ticket_len = 0;
}

void make_token(struct caller *caller, const char *label)
{
    Kmw__Reply *reply = send_request(
        caller, req_token_init(km_store_free_slot(fixture_store), SO_PIN, label), true);

    assert_int_equal(reply->rv, CKR_OK);
    memcpy(caller->token, reply->token_init->token->id.data, sizeof(caller->token));
    kmw__reply__free_unpacked(reply, NULL);
    assert_int_equal(login(caller, CKU_SO, SO_PIN), CKR_OK);
    EXPECT_RV(caller, req_pin_init(USER_PIN), true, CKR_OK);
    logout(caller);
}

/* --- templates and requests --- */

#define TEMPLATES 4
#define ATTRS 16
static struct {
    Kmw__Template t;
    Kmw__Attr attrs[ATTRS];
    Kmw__Attr *list[ATTRS];
    uint8_t values[ATTRS][256];
} templates[TEMPLATES];

Kmw__Template *t_new(void)
{
    static unsigned next;
    unsigned i = next++ % TEMPLATES;

    kmw__template__init(&templates[i].t);
    templates[i].t.attrs = templates[i].list;
    return &templates[i].t;
}

void t_bytes(Kmw__Template *t, CK_ATTRIBUTE_TYPE type, const void *data, size_t len)
{
    unsigned i = 0;

    while (&templates[i].t != t)
        i++;

    size_t n = t->n_attrs++;
    assert_true(n < ATTRS && len <= sizeof(templates[i].values[n]));
    kmw__attr__init(&templates[i].attrs[n]);
    memcpy(templates[i].values[n], data, len);
    templates[i].attrs[n].type = type;
    templates[i].attrs[n].value = (ProtobufCBinaryData){len, templates[i].values[n]};
    templates[i].list[n] = &templates[i].attrs[n];
}

void t_bool(Kmw__Template *t, CK_ATTRIBUTE_TYPE type, bool value)
{
    t_bytes(t, type, &(uint8_t){value}, 1);
}

void t_ulong(Kmw__Template *t, CK_ATTRIBUTE_TYPE type, CK_ULONG value)
{
    uint8_t data[8];
    for (int i = 0; i < 8; i++)
        data[i] = (uint8_t)(value >> (8 * i));
    t_bytes(t, type, data, sizeof(data));
}

/* A request of one operation with its body, both static. */
#define REQUEST(OP, member, type, init)      \
    static Kmw__Request request;             \
    static type body;                        \
    kmw__request__init(&request);            \
    body = (type)init;                       \
    request.op_case = KMW__REQUEST__OP_##OP; \
    request.member = &body

static Kmw__Key *key_of(const ProtobufCBinaryData *id, const ProtobufCBinaryData *sealed)
{
    static Kmw__Key key;

    kmw__key__init(&key);
    if (id)
        key.id = *id;
    if (sealed)
        key.sealed = *sealed;
    return &key;
}

static Kmw__Mechanism *mechanism_of(CK_MECHANISM_TYPE type)
{
    static Kmw__Mechanism mechanism;
    static uint8_t iv[16];

    kmw__mechanism__init(&mechanism);
    mechanism.type = type;
    if (type == CKM_AES_CBC_PAD)
        mechanism.iv = (ProtobufCBinaryData){sizeof(iv), iv};
    return &mechanism;
}

Kmw__Request *req_create(Kmw__Template *t)
{
    REQUEST(OBJECT_CREATE, object_create, Kmw__ObjectCreate, KMW__OBJECT_CREATE__INIT);
    body.template_ = t;
    return &request;
}

Kmw__Request *req_generate(CK_MECHANISM_TYPE mechanism, Kmw__Template *t)
{
    REQUEST(KEY_GENERATE, key_generate, Kmw__KeyGenerate, KMW__KEY_GENERATE__INIT);
    body.mechanism = mechanism_of(mechanism);
    body.template_ = t;
    return &request;
}

Kmw__Request *req_pair(Kmw__Template *public_template, Kmw__Template *private_template)
{
    REQUEST(KEY_PAIR_GENERATE, key_pair_generate, Kmw__KeyPairGenerate,
            KMW__KEY_PAIR_GENERATE__INIT);
    body.mechanism = mechanism_of(CKM_EC_KEY_PAIR_GEN);
    body.public_template = public_template;
    body.private_template = private_template;
    return &request;
}

Kmw__Request *req_copy(const ProtobufCBinaryData *id, const ProtobufCBinaryData *sealed,
                       Kmw__Template *t)
{
    REQUEST(OBJECT_COPY, object_copy, Kmw__ObjectCopy, KMW__OBJECT_COPY__INIT);
    body.source = key_of(id, sealed);
    body.template_ = t;
    return &request;
}

Kmw__Request *req_set(const ProtobufCBinaryData *id, Kmw__Template *t)
{
    REQUEST(OBJECT_SET, object_set, Kmw__ObjectSet, KMW__OBJECT_SET__INIT);
    body.key = key_of(id, NULL);
    body.template_ = t;
    return &request;
}

Kmw__Request *req_get(const ProtobufCBinaryData *id, const ProtobufCBinaryData *sealed,
                      bool with_secrets)
{
    REQUEST(OBJECT_GET, object_get, Kmw__ObjectGet, KMW__OBJECT_GET__INIT);
    body.key = key_of(id, sealed);
    body.with_secrets = with_secrets;
    return &request;
}

Kmw__Request *req_destroy(const ProtobufCBinaryData *id)
{
    REQUEST(OBJECT_DESTROY, object_destroy, Kmw__ObjectDestroy, KMW__OBJECT_DESTROY__INIT);
    body.id = *id;
    return &request;
}

Kmw__Request *req_find(Kmw__Template *t)
{
    REQUEST(OBJECT_FIND, object_find, Kmw__ObjectFind, KMW__OBJECT_FIND__INIT);
    body.template_ = t;
    return &request;
}

Kmw__Request *req_sign(const ProtobufCBinaryData *id, CK_MECHANISM_TYPE mechanism,
                       const char *context_pin)
{
    static uint8_t digest[32] = {1, 2, 3};

    REQUEST(USE, use, Kmw__CryptoRequest, KMW__CRYPTO_REQUEST__INIT);
    body.operation = KMW__CRYPTO_REQUEST__OPERATION__SIGN;
    body.key = key_of(id, NULL);
    body.mechanism = mechanism_of(mechanism);
    body.data = (ProtobufCBinaryData){sizeof(digest), digest};
    body.context_pin = text_data(context_pin);
    return &request;
}

Kmw__Request *req_crypt(Kmw__CryptoRequest__Operation operation, const ProtobufCBinaryData *id,
                        const ProtobufCBinaryData *sealed)
{
    static uint8_t block[32];

    REQUEST(USE, use, Kmw__CryptoRequest, KMW__CRYPTO_REQUEST__INIT);
    body.operation = operation;
    body.key = key_of(id, sealed);
    body.mechanism = mechanism_of(CKM_AES_CBC_PAD);
    body.data = (ProtobufCBinaryData){sizeof(block), block};
    return &request;
}

Kmw__Request *req_token_init(uint64_t slot, const char *so_pin, const char *label)
{
    REQUEST(TOKEN_INIT, token_init, Kmw__TokenInit, KMW__TOKEN_INIT__INIT);
    body.slot = slot;
    body.so_pin = text_data(so_pin);
    body.label = (char *)(uintptr_t)label;
    return &request;
}

Kmw__Request *req_token_list(void)
{
    REQUEST(TOKEN_LIST, token_list, Kmw__TokenList, KMW__TOKEN_LIST__INIT);
    return &request;
}

Kmw__Request *req_pin_init(const char *pin)
{
    REQUEST(PIN_INIT, pin_init, Kmw__PinInit, KMW__PIN_INIT__INIT);
    body.pin = text_data(pin);
    return &request;
}

Kmw__Request *req_pin_set(uint64_t user_type, const char *old_pin, const char *new_pin)
{
    REQUEST(PIN_SET, pin_set, Kmw__PinSet, KMW__PIN_SET__INIT);
    body.user_type = user_type;
    body.old_pin = text_data(old_pin);
    body.new_pin = text_data(new_pin);
    return &request;
}

Kmw__Reply *make_pair(struct caller *caller, const char *label)
{
    static const uint8_t p256[] = {0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07};
    Kmw__Template *public_template = t_new();
    Kmw__Template *private_template = t_new();

    t_bytes(public_template, CKA_EC_PARAMS, p256, sizeof(p256));
    t_bool(public_template, CKA_TOKEN, true);
    t_bytes(public_template, CKA_LABEL, label, strlen(label));
    t_bool(private_template, CKA_TOKEN, true);
    t_bool(private_template, CKA_SIGN, true);
    t_bytes(private_template, CKA_LABEL, label, strlen(label));

    Kmw__Reply *reply = send_request(caller, req_pair(public_template, private_template), true);
    assert_int_equal(reply->rv, CKR_OK);
    assert_int_equal(reply->objects->n_objects, 2);
    return reply;
}

size_t count_objects(struct caller *caller)
{
    Kmw__Reply *reply = send_request(caller, req_find(t_new()), false);

    assert_int_equal(reply->rv, CKR_OK);
    size_t n = reply->objects->n_objects;
    kmw__reply__free_unpacked(reply, NULL);
    return n;
}
