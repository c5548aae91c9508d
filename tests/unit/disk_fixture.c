/* SPDX-License-Identifier: Apache-2.0
 *
 * The fixture for the disk tests; see disk_fixture.h. It aborts if its own setup fails.
 */
#include "tests/unit/disk_fixture.h"

#include "common/util/hex.h"
#include "server/disk/disk_load.h"

#include <dirent.h>
#include <fcntl.h>
#include <openssl/sha.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

static void die(const char *what)
{
    perror(what);
    abort();
}

/* --- directories --- */

static char root[64];
static pid_t root_owner;

static void remove_files(const char *dir)
{
    DIR *stream = opendir(dir);
    if (!stream)
        return;

    for (struct dirent *entry; (entry = readdir(stream));) {
        char path[512];
        if (entry->d_name[0] == '.' && (!entry->d_name[1] || entry->d_name[1] == '.'))
            continue;

        snprintf(path, sizeof(path), "%s/%s", dir, entry->d_name);
        if (unlink(path) != 0)
            remove_files(path);
    }

    closedir(stream);
    rmdir(dir);
}

static void remove_root(void)
{
    if (getpid() == root_owner)
        remove_files(root);
}

static void make_root(void)
{
    const char *base = getenv("TMPDIR");
    if (root[0] != 0)
        return;

    snprintf(root, sizeof(root), "%s/km-disk-XXXXXX", base && strlen(base) < 40 ? base : "/tmp");
    if (!mkdtemp(root))
        die("mkdtemp");
    root_owner = getpid();
    atexit(remove_root);
}

const char *fixture_new_path(void)
{
    static char names[64][96];
    static unsigned n;

    make_root();
    if (n == 64)
        die("fixture_new_path: too many");
    snprintf(names[n], sizeof(names[n]), "%s/%u", root, n);
    return names[n++];
}

void fixture_copy_to(const char *from, const char *to)
{
    DIR *stream = opendir(from);
    if (!stream || mkdir(to, 0700) != 0)
        die("fixture_copy");

    for (struct dirent *entry; (entry = readdir(stream));) {
        char path[512];
        static char buffer[1 << 20];
        if (entry->d_name[0] == '.')
            continue;

        snprintf(path, sizeof(path), "%s/%s", from, entry->d_name);
        int in = open(path, O_RDONLY);
        snprintf(path, sizeof(path), "%s/%s", to, entry->d_name);
        int out = open(path, O_WRONLY | O_CREAT, 0600);
        ssize_t len;
        while ((len = read(in, buffer, sizeof(buffer))) > 0)
            if (write(out, buffer, (size_t)len) != len)
                die(path);

        close(in);
        close(out);
    }

    closedir(stream);
}

const char *fixture_copy(const char *from)
{
    static char names[8][96];
    static unsigned n;

    make_root();
    char *to = names[n % 8];
    if (n >= 8)
        remove_files(to);

    snprintf(to, sizeof(names[0]), "%s/copy%u", root, n++);
    fixture_copy_to(from, to);
    return to;
}

/* --- reproducible random numbers --- */

uint64_t fixture_random(void)
{
    static uint64_t state;

    if (state == 0) {
        const char *given = getenv("KM_TEST_SEED");
        struct timespec now;
        clock_gettime(CLOCK_REALTIME, &now);
        state = given ? strtoull(given, NULL, 10)
                      : (uint64_t)now.tv_nsec * 2654435761u + (uint64_t)now.tv_sec;
        printf("KM_TEST_SEED=%llu\n", (unsigned long long)state);
        fflush(stdout);
    }

    state += 0x9e3779b97f4a7c15u; /* splitmix64 */
    uint64_t z = state;
    z = (z ^ z >> 30) * 0xbf58476d1ce4e5b9u;
    z = (z ^ z >> 27) * 0x94d049bb133111ebu;
    return z ^ z >> 31;
}

/* --- contents derived from index and term --- */

static void fill(uint8_t *data, size_t len, uint64_t index, uint64_t term)
{
    for (size_t i = 0; i < len; i++)
        data[i] = (uint8_t)((index * 31 + term * 17 + i * (7 + index % 5) + i / 251) & 0xff);
}

static bool is_filled(const uint8_t *data, size_t len, uint64_t index, uint64_t term)
{
    for (size_t i = 0; i < len; i++)
        if (data[i] != (uint8_t)((index * 31 + term * 17 + i * (7 + index % 5) + i / 251) & 0xff))
            return false;
    return true;
}

bool fixture_entry_is_expected(uint64_t index, const struct raft_entry *entry)
{
    return index == 1 ? entry->type == RAFT_CHANGE
                      : entry->type == RAFT_COMMAND &&
                            is_filled(entry->buf.base, entry->buf.len, index, entry->term);
}

bool fixture_snapshot_is_expected(const struct raft_snapshot *snapshot)
{
    return snapshot->n_bufs == 1 && snapshot->configuration.n == 3 &&
           snapshot->configuration_index == 1 &&
           is_filled(snapshot->bufs[0].base, snapshot->bufs[0].len, snapshot->index,
                     snapshot->term);
}

static void make_configuration(struct raft_configuration *configuration)
{
    raft_configuration_init(configuration);
    if (raft_configuration_add(configuration, 1, "a1;a;h:1;h:2", RAFT_VOTER) ||
        raft_configuration_add(configuration, 2, "a2;b;h:3;h:4", RAFT_VOTER) ||
        raft_configuration_add(configuration, FIXTURE_ID, "a3;c;h:5;h:6", RAFT_VOTER))
        die("configuration");
}

/* --- the disk --- */

static void count_down(void *arg)
{
    --*(int *)arg;
}

static void finish(struct fixture *fixture)
{
    km_disk_state_free(&fixture->state);
    if (fixture->disk) {
        int is_open = 1;
        fixture->disk->ops->close(fixture->disk, count_down, &is_open);
        while (is_open)
            uv_run(&fixture->loop, UV_RUN_ONCE);
        fixture->disk = NULL;
    }

    uv_run(&fixture->loop, UV_RUN_DEFAULT);
    if (uv_loop_close(&fixture->loop) != 0)
        die("uv_loop_close");
}

const char *fixture_watermark_dir;

static enum km_err open_only(struct fixture *fixture, const char *dir)
{
    memset(fixture, 0, sizeof(*fixture));
    fixture->ack_fd = -1;
    if (uv_loop_init(&fixture->loop) != 0)
        die("uv_loop_init");
    return km_disk_sqlite_open(dir, fixture_watermark_dir, FIXTURE_CLUSTER, FIXTURE_ID,
                               FIXTURE_NAME, &fixture->loop, &fixture->disk, &fixture->error);
}

void fixture_create(const char *dir)
{
    struct fixture fixture;
    struct raft_configuration configuration;
    struct km_error error = {0};

    make_configuration(&configuration);
    if (km_disk_provision(dir, FIXTURE_CLUSTER, FIXTURE_ID, FIXTURE_NAME, &error) != KM_OK)
        die(KM_ERROR_TEXT(&error));
    if (open_only(&fixture, dir) != KM_OK)
        die(KM_ERROR_TEXT(&fixture.error));
    if (fixture.disk->ops->bootstrap(fixture.disk, &configuration) != KM_OK)
        die("bootstrap");

    finish(&fixture);
    raft_configuration_close(&configuration);
}

enum km_err fixture_open(struct fixture *fixture, const char *dir)
{
    enum km_err err = open_only(fixture, dir);

    err = err ? err : fixture->disk->ops->load(fixture->disk, &fixture->state, &fixture->error);
    if (err) {
        finish(fixture);
        return err;
    }

    fixture->last = fixture->acked = fixture->state.start_index + fixture->state.n_entries - 1;
    fixture->term = fixture->state.term;
    return KM_OK;
}

const char *fixture_begin(struct fixture *fixture)
{
    const char *dir = fixture_new_path();

    fixture_create(dir);
    if (fixture_open(fixture, dir) != KM_OK) {
        fprintf(stderr, "%s: %s\n", dir, KM_ERROR_TEXT(&fixture->error));
        abort();
    }

    return dir;
}

void fixture_close(struct fixture *fixture)
{
    finish(fixture);
}

void fixture_wait(struct fixture *fixture, unsigned pending)
{
    while (fixture->pending > pending)
        uv_run(&fixture->loop, UV_RUN_ONCE);
}

struct request {
    struct fixture *fixture;
    char what;
    uint64_t index;
    uint64_t term;
    struct raft_entry *entries;
    unsigned n;
    struct raft_snapshot snapshot;
    struct raft_buffer bufs[2];
    struct raft_snapshot *read;
};

static void on_done(void *arg)
{
    struct request *request = arg;
    struct fixture *fixture = request->fixture;

    fixture->pending--;
    if (request->what == 'A' && request->term >= fixture->cut_term)
        fixture->acked = request->index;
    if (fixture->on_ack)
        fixture->on_ack(fixture, request->what, request->index, request->term);

    for (unsigned i = 0; i < request->n; i++)
        free(request->entries[i].buf.base);
    free(request->entries);
    if (request->what == 'S')
        raft_configuration_close(&request->snapshot.configuration);

    free(request->bufs[0].base);
    free(request->bufs[1].base);
    free(request);
}

void fixture_append(struct fixture *fixture, unsigned n, size_t len)
{
    struct request *request = calloc(1, sizeof(*request));

    *request = (struct request){.fixture = fixture,
                                .what = 'A',
                                .index = fixture->last + n,
                                .term = fixture->term,
                                .n = n,
                                .entries = calloc(n, sizeof(struct raft_entry))};
    for (unsigned i = 0; i < n; i++) {
        struct raft_entry *entry = &request->entries[i];
        uint64_t index = fixture->last + 1 + i;
        *entry = (struct raft_entry){.term = fixture->term,
                                     .type = RAFT_COMMAND,
                                     .buf = {malloc(len + index % 7 + 1), len + index % 7}};
        fill(entry->buf.base, entry->buf.len, index, entry->term);
    }

    fixture->pending++;
    fixture->disk->ops->append(fixture->disk, fixture->last + 1, request->entries, n, on_done,
                               request);
    fixture->last += n;
}

void fixture_truncate(struct fixture *fixture, uint64_t index)
{
    fixture->disk->ops->truncate(fixture->disk, index);
    if (index > fixture->last)
        return;

    fixture->last = index - 1;
    fixture->acked = fixture->acked < index ? fixture->acked : index - 1;
    fixture->cut_term = fixture->term;
}

void fixture_put(struct fixture *fixture, uint64_t index, uint64_t term, size_t len,
                 unsigned trailing)
{
    struct request *request = calloc(1, sizeof(*request));
    uint8_t *data = malloc(len + 1);
    size_t half = len / 3;

    *request = (struct request){.fixture = fixture, .what = 'S', .index = index, .term = term};
    request->snapshot = (struct raft_snapshot){
        .index = index, .term = term, .configuration_index = 1, .bufs = request->bufs, .n_bufs = 2};
    make_configuration(&request->snapshot.configuration);
    fill(data, len, index, term);
    request->bufs[0] = (struct raft_buffer){malloc(half + 1), half};
    request->bufs[1] = (struct raft_buffer){malloc(len - half + 1), len - half};
    memcpy(request->bufs[0].base, data, half);
    memcpy(request->bufs[1].base, data + half, len - half);
    free(data);
    fixture->pending++;
    fixture->disk->ops->snapshot_put(fixture->disk, trailing, &request->snapshot, on_done, request);
    if (trailing == 0)
        fixture->last = index;
}

static void on_read(void *arg, struct raft_snapshot *snapshot)
{
    *(struct raft_snapshot **)arg = snapshot;
}

struct raft_snapshot *fixture_get(struct fixture *fixture)
{
    struct raft_snapshot *snapshot = NULL;

    fixture->disk->ops->snapshot_get(fixture->disk, on_read, &snapshot);
    while (!snapshot)
        uv_run(&fixture->loop, UV_RUN_ONCE);
    return snapshot;
}

void fixture_snapshot_free(struct raft_snapshot *snapshot)
{
    km_disk_snapshot_free(snapshot);
}

void fixture_digest(const struct km_disk_state *state, char ret[65])
{
    SHA256_CTX *context = malloc(sizeof(*context));
    uint64_t header[] = {state->term, state->voted_for, state->start_index, state->n_entries,
                         state->snapshot ? 1 : 0};
    uint8_t digest[32];
#pragma GCC diagnostic push
#pragma GCC diagnostic ignored "-Wdeprecated-declarations"
    SHA256_Init(context);
    SHA256_Update(context, header, sizeof(header));
    if (state->snapshot) {
        const struct raft_snapshot *s = state->snapshot;
        uint64_t fields[] = {s->index, s->term, s->configuration_index, s->configuration.n,
                             s->bufs[0].len};
        SHA256_Update(context, fields, sizeof(fields));
        SHA256_Update(context, s->bufs[0].base, s->bufs[0].len);
        for (unsigned i = 0; i < s->configuration.n; i++) {
            SHA256_Update(context, &s->configuration.servers[i].id, sizeof(raft_id));
            SHA256_Update(context, s->configuration.servers[i].address,
                          strlen(s->configuration.servers[i].address));
        }
    }

    for (size_t i = 0; i < state->n_entries; i++) {
        const struct raft_entry *entry = &state->entries[i];
        uint64_t fields[] = {entry->term, entry->type, entry->buf.len};
        SHA256_Update(context, fields, sizeof(fields));
        SHA256_Update(context, entry->buf.base, entry->buf.len);
    }

    SHA256_Final(digest, context);
#pragma GCC diagnostic pop
    free(context);

    km_hex_encode(digest, 32, ret, KM_HEX_SIZE(32));
}
