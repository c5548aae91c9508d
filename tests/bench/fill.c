/* SPDX-License-Identifier: Apache-2.0
 *
 * Adds many key pairs to a token of a stopped server, for measuring large tokens.
 *
 * Usage: fill SERVER.CONF TOKEN-LABEL PAIRS
 *
 * The built-in back end generates one pair. Worker threads reseal copies of it with new metadata
 * and apply them to a store, which is then written as the server's snapshot. Pair i has the
 * label "key i", and i as a big-endian 32-bit CKA_ID. Each private key is recorded as used,
 * because the time of the last use takes memory too.
 */
#include "common/pkcs11/attr.h"
#include "server/backend/backend.h"
#include "server/backend/builtin/builtin.h"
#include "common/seal/secret_source.h"
#include "common/config/conf.h"
#include "server/disk/disk_sqlite.h"
#include "common/object/metadata.h"
#include "server/service/objects/template.h"
#include "server/store/store.h"
#include "common/wire/message.h"

#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#define PER_COMMAND 32 /* pairs */
#define THREADS 2

static struct km_backend *backend;
static struct km_store *store;
static struct km_token token;
static uint64_t store_index;

static void require(bool is_good, const char *what)
{
    if (is_good)
        return;
    fprintf(stderr, "fill: %s\n", what);
    exit(1);
}

/* --- keys --- */

static Kml__Metadata *make_metadata(CK_OBJECT_CLASS class)
{
    static CK_BYTE p256[] = {0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07};
    CK_BBOOL yes = CK_TRUE;
    CK_ATTRIBUTE attrs[] = {{CKA_TOKEN, &yes, 1},
                            {class == CKO_PUBLIC_KEY ? CKA_VERIFY : CKA_SIGN, &yes, 1},
                            {CKA_EC_PARAMS, p256, sizeof(p256)}};
    Kml__Attr **secrets = NULL;
    Kml__Metadata *metadata = NULL;
    struct km_error error = {0};
    size_t n = 0;
    Kmw__Template *t = NULL;
    CK_RV rv = km_template_from_ck(attrs, class == CKO_PUBLIC_KEY ? 3 : 2, &t, NULL);

    require(t != NULL, "cannot convert the template");
    rv = km_template_new(t, KM_PHASE_GENERATE, km_mech(CKM_EC_KEY_PAIR_GEN), class, false,
                         &metadata, &secrets, &n, &error);
    require(rv == CKR_OK, KM_ERROR_TEXT(&error));
    kmw__template__free_unpacked(t, NULL);
    require(km_metadata_bytes(&metadata->token, token.id, KM_ID_LEN) == KM_OK &&
                km_metadata_string(&metadata->owner, token.owner) == KM_OK,
            "out of memory");
    metadata->token_instance = token.instance;
    metadata->created_ms = km_store_time_ms(store);
    return metadata;
}

static Kml__Metadata *first_public;
static Kml__Metadata *first_private;
static Kml__Object first_objects[2];

static void generate_first_pair(void)
{
    struct km_error error = {0};

    first_public = make_metadata(CKO_PUBLIC_KEY);
    first_private = make_metadata(CKO_PRIVATE_KEY);

    Kmh__Request request =
        km_backend_request(KMH__REQUEST__OP__GENERATE, NULL, km_mech(CKM_EC_KEY_PAIR_GEN), NULL);
    request.metadata = first_private;
    request.public_metadata = first_public;
    require(km_backend_call(backend, &request, first_objects, NULL, &error) == KM_BE_OK,
            "cannot generate a key pair");
}

static Kml__Metadata *copy_metadata(const Kml__Metadata *first, unsigned number)
{
    CK_BYTE id[4] = {(CK_BYTE)(number >> 24), (CK_BYTE)(number >> 16), (CK_BYTE)(number >> 8),
                     (CK_BYTE)number};
    Kml__Metadata *metadata = km_message_dup(&first->base);
    char label[32];
    int len = snprintf(label, sizeof(label), "key %u", number);

    require(metadata && km_metadata_set_random_id(metadata) == KM_OK &&
                km_metadata_put(metadata, CKA_LABEL, label, (size_t)len) == KM_OK &&
                km_metadata_put(metadata, CKA_ID, id, sizeof(id)) == KM_OK,
            "out of memory");
    return metadata;
}

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;

static void apply(Kml__Command *command)
{
    Kml__Result *result = NULL;

    command->version = KM_LOG_VERSION;
    command->time_ms = km_store_time_ms(store);

    size_t len = kml__command__get_packed_size(command);
    uint8_t *packed = malloc(len);
    require(packed != NULL, "out of memory");
    kml__command__pack(command, packed);

    pthread_mutex_lock(&lock);
    require(km_store_apply(store, ++store_index, packed, len, &result) == KM_OK,
            "cannot apply the command to the store");
    pthread_mutex_unlock(&lock);

    require(result->rv == CKR_OK, result->reason);
    kml__result__free_unpacked(result, NULL);
    free(packed);
}

static void record_uses(uint8_t ids[][KM_ID_LEN], unsigned n)
{
    ProtobufCBinaryData list[PER_COMMAND];
    Kml__ObjectsUsed body = KML__OBJECTS_USED__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    for (unsigned i = 0; i < n; i++)
        list[i] = (ProtobufCBinaryData){KM_ID_LEN, ids[i]};

    body.n_ids = n;
    body.ids = list;
    command.body_case = KML__COMMAND__BODY_OBJECTS_USED;
    command.objects_used = &body;
    apply(&command);
}

/* Creates `n` pairs, numbered from `first`. */
static void create_pairs(unsigned first, unsigned n)
{
    struct km_error error = {0};
    Kml__Object objects[2 * PER_COMMAND];
    Kml__Object *list[2 * PER_COMMAND];
    Kml__ObjectCreate body = KML__OBJECT_CREATE__INIT;
    Kml__Command command = KML__COMMAND__INIT;
    uint8_t private_ids[PER_COMMAND][KM_ID_LEN];

    for (unsigned i = 0; i < n; i++) {
        Kml__Metadata *public = copy_metadata(first_public, first + i);
        Kml__Metadata *private = copy_metadata(first_private, first + i);
        for (unsigned k = 0; k < 2; k++) {
            list[2 * i + k] = &objects[2 * i + k];
            kml__object__init(list[2 * i + k]);
        }

        require(km_message_pack(&public->base, &objects[2 * i].metadata) == KM_OK, "out of memory");
        require(km_backend_reseal(backend, &first_objects[0], private, list[2 * i + 1], &error) ==
                    KM_BE_OK,
                "cannot reseal a private key");
        memcpy(private_ids[i], private->id.data, KM_ID_LEN);
        kml__metadata__free_unpacked(public, NULL);
        kml__metadata__free_unpacked(private, NULL);
    }

    body.n_objects = 2 * n;
    body.objects = list;
    command.body_case = KML__COMMAND__BODY_OBJECT_CREATE;
    command.object_create = &body;
    apply(&command);
    record_uses(private_ids, n);

    for (unsigned i = 0; i < 2 * n; i++) {
        free(objects[i].metadata.data);
        free(objects[i].seal.data);
    }
}

static unsigned next;
static unsigned pairs;

static void *work(void *arg)
{
    (void)arg;
    for (;;) {
        unsigned first;
        unsigned n;

        pthread_mutex_lock(&lock);
        first = next;
        n = pairs - first < PER_COMMAND ? pairs - first : PER_COMMAND;
        next += n;
        pthread_mutex_unlock(&lock);
        if (n == 0)
            return NULL;

        create_pairs(first, n);
    }
}

/* --- the server's disk --- */

static void find_token(const char *label)
{
    struct km_token *tokens = NULL;
    size_t n = 0;

    require(km_store_tokens(store, &tokens, &n) == KM_OK, "out of memory");
    for (size_t i = 0; i < n; i++)
        if (strcmp(tokens[i].label, label) == 0)
            token = tokens[i];

    free(tokens);
    require(token.instance != 0, "no token has this label");
}

/* Loads the snapshot and log into the store, and returns the latest Raft configuration. */
static void replay(const struct km_disk_state *state, struct raft_configuration *ret,
                   raft_index *ret_index)
{
    raft_configuration_init(ret);
    if (state->snapshot != NULL) {
        require(km_store_restore(store, state->snapshot->bufs[0].base,
                                 state->snapshot->bufs[0].len) == KM_OK,
                "the snapshot cannot be restored");
        *ret = state->snapshot->configuration;
        *ret_index = state->snapshot->configuration_index;
        store_index = state->snapshot->index;
    }

    for (size_t i = 0; i < state->n_entries; i++) {
        const struct raft_entry *entry = &state->entries[i];
        Kml__Result *result = NULL;
        raft_index at = state->start_index + i;
        if (state->snapshot != NULL && at <= state->snapshot->index)
            continue;
        if (entry->type == RAFT_CHANGE) {
            require(raft_configuration_decode(&entry->buf, ret) == 0,
                    "the configuration cannot be read");
            *ret_index = at;
        } else if (entry->type == RAFT_COMMAND) {
            require(km_store_apply(store, at, entry->buf.base, entry->buf.len, &result) == KM_OK,
                    "an entry cannot be applied");
            kml__result__free_unpacked(result, NULL);
        }

        store_index = at;
    }
}

static void set_flag(void *arg)
{
    *(bool *)arg = true;
}

static void wait_for(bool *is_done, uv_loop_t *loop)
{
    while (!*is_done)
        uv_run(loop, UV_RUN_ONCE);
}

static void write_snapshot(struct km_disk *disk, uv_loop_t *loop, raft_term term,
                           struct raft_configuration *configuration, raft_index configuration_index)
{
    struct raft_buffer buf;
    struct raft_snapshot snapshot = {.index = store_index,
                                     .term = term,
                                     .configuration = *configuration,
                                     .configuration_index = configuration_index,
                                     .bufs = &buf,
                                     .n_bufs = 1};
    bool is_put = false;
    uint8_t *data;
    size_t len;

    require(km_store_snapshot(store, &data, &len) == KM_OK, "out of memory");
    buf = (struct raft_buffer){.base = data, .len = len};
    disk->ops->snapshot_put(disk, 0, &snapshot, set_flag, &is_put);
    wait_for(&is_put, loop);
    printf("{\"snapshot_bytes\":%zu,\"objects\":%llu}\n", len,
           (unsigned long long)token.objects + 2ull * pairs);
    free(data);
}

int main(int argc, char **argv)
{
    struct km_server_conf conf;
    struct km_secret master = KM_SECRET_EMPTY;
    struct km_disk_state state;
    struct km_disk *disk = NULL;
    struct raft_configuration configuration;
    raft_index configuration_index = 0;
    uv_loop_t *loop = uv_default_loop();
    struct km_error error = {0};
    char dir[4096];
    pthread_t threads[THREADS];
    bool is_closed = false;

    require(argc == 4, "usage: fill SERVER.CONF TOKEN-LABEL PAIRS");
    require(km_server_conf_read(argv[1], &conf, &error) == KM_OK, KM_ERROR_TEXT(&error));
    require(km_master_key_read(conf.master_key, conf.cluster, &master, &error) == KM_OK,
            KM_ERROR_TEXT(&error));
    require(km_builtin_open(&master, &backend) == KM_OK, "cannot open the back end");
    store = km_store_new();
    require(store != NULL, "out of memory");
    snprintf(dir, sizeof(dir), "%s/raft", conf.data_dir);
    require(km_disk_sqlite_open(dir, NULL, conf.cluster, conf.id, conf.name, loop, &disk, &error) ==
                KM_OK,
            KM_ERROR_TEXT(&error));
    require(disk->ops->load(disk, &state, &error) == KM_OK, KM_ERROR_TEXT(&error));
    replay(&state, &configuration, &configuration_index);
    find_token(argv[2]);
    pairs = (unsigned)strtoul(argv[3], NULL, 10);
    generate_first_pair();

    for (int i = 0; i < THREADS; i++)
        require(pthread_create(&threads[i], NULL, work, NULL) == 0, "cannot create a thread");

    for (int i = 0; i < THREADS; i++)
        pthread_join(threads[i], NULL);
    write_snapshot(disk, loop, state.term, &configuration, configuration_index);
    disk->ops->close(disk, set_flag, &is_closed);
    wait_for(&is_closed, loop);
    return 0;
}
