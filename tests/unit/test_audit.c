/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests the audit log: the hash chain, rate limiting of refusals, write failures, compression,
 * retention and quota, copies, and the detection of damage.
 */
#define _GNU_SOURCE /* memmem */
#include "tests/unit/unit.h"
#include "tests/unit/wait.h"

#include "common/audit/cache.h"
#include "common/audit/page.h"
#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/file.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "server/audit/audit_private.h"

#include <endian.h>
#include <fcntl.h>
#include <inttypes.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <unistd.h>
#include <zstd.h>

#define KIB 1024
#define DAMAGE UINT64_C(1000000000) /* the sequence number of the first damage record */

static char dir[64];
static char file[PATH_MAX]; /* the first segment */
static struct km_error error;
static struct km_audit *audit;
static struct km_audit_chain committed;
static struct km_audit_limits limits;

static int setup(void **state)
{
    (void)state;
    strcpy(dir, "/tmp/keymoot-audit.XXXXXX");
    if (!mkdtemp(dir) || km_log_open("test", "none", KM_LOG_ERROR) != KM_OK)
        return -1;

    km_segment_path(dir, 1, KM_SEGMENT_PLAIN, file);
    committed = (struct km_audit_chain){0};
    limits = (struct km_audit_limits){.retention_ms = 30 * KM_DAY_MS, .quota_bytes = 1024 * KIB};
    return 0;
}

static void close_log(void)
{
    km_audit_close(audit);
    audit = NULL;
}

static int teardown(void **state)
{
    (void)state;
    close_log();
    return km_directory_remove(dir, NULL) == KM_OK ? 0 : -1;
}

static void open_as(uint64_t server)
{
    close_log();
    if (km_audit_open(dir, server, KM_AUDIT_BATCHED, &audit, &error))
        fail_msg("%s", KM_ERROR_TEXT(&error));
}

static void open_log(void)
{
    open_as(1);
    assert_true(km_audit_compare(audit, &committed));
}

static struct km_audit_event signature(void)
{
    static const uint8_t address[16] = {[10] = 0xff, 0xff, 192, 0, 2, 7};
    static const struct km_audit_object key = {
        .role = "key", .id = "0123456789abcde", .label = {7, (uint8_t *)"web-tls"}, .class = "tls"};
    struct km_audit_event event = {
        .utc_ms = km_utc_ms(),
        .identity = "spiffe://c/client/app",
        .serial = "5f0c1e2d3b4a69788796a5b4c3d2e1f0",
        .address = address,
        .program = "te\"st\n\xff",
        .operation = "use.sign",
        .token = key.id,
        .token_label = "web     ",
        .objects = &key,
        .n_objects = 1,
        .outcome = "answer",
        .rule = "serve",
    };

    arc4random_buf(&event.request_id, sizeof(event.request_id));
    return event;
}

/* Durably writes `n` records, and commits the head. */
static void put(unsigned n)
{
    for (unsigned i = 1; i <= n; i++) {
        struct km_audit_event event = signature();

        event.wait = i == n ? KM_AUDIT_WAIT_ALWAYS : KM_AUDIT_WAIT_NEVER;
        assert_int_equal(km_audit_write(audit, &event), KM_OK);
    }

    km_audit_head(audit, &committed.sequence, committed.hash);
}

/* Runs the maintenance, `days` from now, until any verification has ended. */
static void maintain_in(unsigned days)
{
    do {
        audit->next_file_check_ms = 0;
        assert_true(km_audit_compare(audit, &committed));
        km_audit_maintain(audit, &limits, km_utc_ms() + days * KM_DAY_MS);
    } while (audit->verifier.reader);
}

/* As maintain_in, after the server has run until then. */
static void run_until(unsigned days)
{
    struct km_audit_uptime *uptime = &audit->uptime;

    /* Only the last hour goes through the maintenance, which syncs the file each time. */
    uptime->hours = reallocarray(uptime->hours, days * 24, sizeof(*uptime->hours));
    assert_non_null(uptime->hours);
    for (; uptime->n < days * 24; uptime->n++)
        uptime->hours[uptime->n] = htole64(km_utc_ms() + uptime->n * KM_DAY_MS / 24);

    uptime->next_ms = 0;
    maintain_in(days);
}

/* Writes `n` segments of exactly 150 records, and compresses them. */
static void put_segments(unsigned n)
{
    maintain_in(0);
    for (unsigned i = 0; i < n; i++) {
        uint64_t segment_bytes = audit->log->segment_bytes;

        /* The writer thread's timer splits the records into batches, and a batch can begin a new
         * segment. Raise the size limit meanwhile, so that none does. */
        audit->log->segment_bytes = KM_SEGMENT_BYTES_MAX;
        put(150);
        audit->log->segment_bytes = segment_bytes;
        maintain_in(0);
    }
}

static struct km_audit_status status(void)
{
    struct km_audit_status ret;

    km_audit_status(audit, &ret);
    return ret;
}

/* What a log holds. */
struct contents {
    uint64_t first;
    struct km_audit_chain head;
    uint64_t n;
    uint64_t n_faults; /* lines that do not follow the one before */
    uint64_t n_matches;
    char match[4096]; /* the last line that contains the text */
};

static struct contents read_dir(const char *path, const char *text)
{
    struct contents contents = {0};
    struct km_audit_reader *reader = NULL;
    struct km_audit_record record;
    struct km_audit_link link;
    enum km_err err;

    assert_int_equal(km_audit_reader_open(path, 0, &reader, &error), KM_OK);
    while ((err = km_audit_reader_next(reader, &record, &error)) != KM_ERR_NOT_FOUND) {
        if (err || km_audit_line_parse(record.line, record.len, &link, NULL) != KM_OK) {
            contents.n_faults++;
            continue;
        }

        if (contents.n++ == 0)
            contents.first = link.self.sequence;
        else
            contents.n_faults += !km_audit_chain_equal(&link.previous, &contents.head);
        contents.head = link.self;

        if (text && strstr(record.line, text)) {
            contents.n_matches++;
            snprintf(contents.match, sizeof(contents.match), "%s", record.line);
        }
    }

    km_audit_reader_close(reader);
    return contents;
}

static void assert_contains(const char *text, const char *part)
{
    if (!strstr(text, part))
        fail_msg("`%s` is not in: %s", part, text);
}

static void assert_intact(uint64_t n)
{
    struct contents contents = read_dir(dir, NULL);

    assert_int_equal(contents.n_faults, 0);
    assert_int_equal(contents.first, 1);
    assert_int_equal(contents.n, n);
}

/* Asserts that exactly one damage has been recorded and reported, also after a restart. */
static void assert_damage(const char *reason)
{
    for (int i = 0; i < 2; i++) {
        maintain_in(0);
        put(1);
        assert_true(committed.sequence > DAMAGE && committed.sequence < 2 * DAMAGE);
        assert_true(km_audit_admits(audit, KM_AUDIT_APPLICATION, NULL));

        struct km_audit_status now = status();
        assert_int_not_equal(now.damage_ms, 0);
        assert_contains(KM_ERROR_TEXT(&now.warnings[now.n_warnings - 1]), reason);
        open_log();
    }

    struct contents contents = read_dir(dir, "audit.damage");
    assert_int_equal(contents.n_matches, 1);
    assert_contains(contents.match, reason);
}

static off_t size_of(const char *path)
{
    struct stat st;

    assert_int_equal(stat(path, &st), 0);
    return st.st_size;
}

static void overwrite(const char *path, off_t at, char byte)
{
    int fd = open(path, O_WRONLY);

    assert_int_equal(pwrite(fd, &byte, 1, at), 1);
    close(fd);
}

static char *compressed(size_t index)
{
    static char path[PATH_MAX];
    struct km_segment segment;

    assert_true(km_audit_log_segment(audit->log, index, &segment) && segment.is_compressed);
    return km_segment_path(dir, segment.first, KM_SEGMENT_COMPRESSED, path);
}

/* Returns `n` lines of `server` that follow `chain`. They are valid until the next call. */
static const char *lines_of(uint64_t server, struct km_audit_chain *chain, unsigned n)
{
    static char lines[256 * KIB];
    char body[512];
    char noise[KM_HEX_SIZE(200)];
    uint8_t bytes[200];
    size_t len = 0;

    for (unsigned i = 0; i < n; i++) {
        arc4random_buf(bytes, sizeof(bytes));
        snprintf(body, sizeof(body), "\"server\":%" PRIu64 ",\"time_ms\":1,\"op\":\"%s\"", server,
                 km_hex_encode(bytes, sizeof(bytes), noise, sizeof(noise)));
        len += km_audit_line_make(chain, body, strlen(body), lines + len);
    }

    return lines;
}

static enum km_err copy(uint64_t server, const char *lines)
{
    return km_audit_copy_append(audit, server, lines, strlen(lines), &error);
}

static struct contents read_copy(uint64_t server)
{
    char path[KM_AUDIT_DIR_MAX];

    km_audit_directory(audit, server, path);
    return read_dir(path, NULL);
}

/* --- records --- */

static void the_chain_continues_after_reopening(void **state)
{
    (void)state;
    open_log();
    put(100);
    open_log();
    put(3);
    maintain_in(0);

    struct contents contents = read_dir(dir, NULL);
    assert_intact(103);
    assert_true(km_audit_chain_equal(&contents.head, &committed));
    assert_int_equal(status().damage_ms, 0);
}

static void every_changed_byte_makes_a_line_invalid(void **state)
{
    (void)state;
    struct km_audit_chain chain = {0};
    char line[1024];

    strcpy(line, lines_of(1, &chain, 1));
    size_t len = strlen(line);
    for (size_t i = 0; i < 8 * len; i++) {
        chain = (struct km_audit_chain){0};
        line[i / 8] ^= (char)(1 << i % 8);
        assert_int_equal(km_audit_line_check(line, len, &chain, NULL), KM_ERR_CORRUPT);
        line[i / 8] ^= (char)(1 << i % 8);
    }

    assert_int_equal(km_audit_line_check(line, len, &chain, NULL), KM_OK);
    assert_int_equal(km_audit_line_check(line, len, &chain, NULL), KM_ERR_CORRUPT);
}

static void client_text_is_escaped(void **state)
{
    (void)state;
    open_log();
    put(1);
    assert_int_equal(read_dir(dir, "\"program\":\"te\\u0022st\\u000a\\u00ff\"").n_matches, 1);
}

static void a_record_of_many_keys_with_long_labels_is_complete(void **state)
{
    (void)state;
    static struct km_audit_object keys[128];
    static uint8_t label[1000];
    static char body[KM_AUDIT_BODY_MAX];
    struct km_audit_event event = signature();

    for (size_t i = 0; i < 128; i++)
        keys[i] = (struct km_audit_object){.role = "key", .label = {sizeof(label), label}};
    event.objects = keys;
    event.n_objects = 128;
    memset(label, 0xff, sizeof(label));

    for (event.feature_level = 1; event.feature_level <= KM_AUDIT_UNICODE_LEVEL;
         event.feature_level++) {
        size_t len = km_audit_event_json(1, &event, 0, body);

        assert_in_range(len, 1, sizeof(body) - 1);
        assert_non_null(memmem(body, len, "\"rule\":\"serve\"", 14));
    }
}

static void counted_refusals_keep_identity_token_key_and_rule(void **state)
{
    (void)state;
    struct km_audit_event event = signature();
    struct km_audit_object key = event.objects[0];

    open_log();
    event.rv = 5;
    event.args = &(struct km_audit_arg){.name = "key_version", .number = 7};
    event.n_args = 1;

    /* Another identity names more keys than the table holds. */
    struct km_audit_event hostile = event;
    hostile.identity = "spiffe://c/client/hostile";
    hostile.rule = "other";
    hostile.objects = &key;
    for (int i = 0; i < 5000; i++) {
        memcpy(key.id, &i, sizeof(i));
        assert_int_equal(km_audit_write(audit, &hostile), KM_OK);
        assert_int_equal(km_audit_write(audit, &event), KM_OK);
    }

    close_log();
    struct contents contents = read_dir(dir, "\"rule\":\"serve\",\"reason\":\"`count`");
    assert_in_range(contents.n, KM_AUDIT_DENIALS_PER_S + 1, 1000);
    assert_contains(contents.match, "client/app\",\"serial\":\"5f0c");
    assert_contains(contents.match, "\"address\":\"192.0.2.7\"");
    assert_contains(contents.match, "\"token_label\":\"web\"");
    assert_contains(contents.match, "\"label\":\"web-tls\",\"class\":\"tls\"");
    assert_contains(contents.match, "\"args\":{\"key_version\":7}");
}

static void summaries_keep_their_counts_while_the_queue_is_full(void **state)
{
    (void)state;
    enum { QUEUE_MAX = 4096 * KIB, RECORD_SIZE = KIB };
    struct km_audit_event event = signature();
    uint32_t len = RECORD_SIZE - sizeof(len);
    char json[KM_AUDIT_BODY_MAX];
    uint8_t *full = malloc(QUEUE_MAX);

    assert_non_null(full);
    memset(full, ' ', QUEUE_MAX);
    size_t json_len = km_audit_event_json(1, &event, 0, json);
    assert_in_range(json_len, 1, len);
    for (size_t at = 0; at < QUEUE_MAX; at += RECORD_SIZE) {
        memcpy(full + at, &len, sizeof(len));
        memcpy(full + at + sizeof(len), json, json_len);
    }

    /* The idle writer finds a full queue and a summary that is due at the same moment. */
    open_log();
    pthread_mutex_lock(&audit->lock);
    free(audit->queue.data);
    audit->queue = (struct km_audit_buffer){
        .data = full, .len = QUEUE_MAX, .cap = QUEUE_MAX, .n = QUEUE_MAX / RECORD_SIZE};
    audit->queued += audit->queue.n;
    for (int i = 0; i < 77; i++)
        km_audit_refusals_note(&audit->refusals, &event, false /* may_record */);
    audit->refusals.minute.summary_ms = km_now_ms() - (int64_t)KM_DAY_MS;
    pthread_mutex_unlock(&audit->lock);

    close_log();
    assert_int_equal(read_dir(dir, "\"count\":77").n_matches, 1);
}

static void an_unwritable_log_admits_only_emergencies_until_it_recovers(void **state)
{
    (void)state;
    struct km_audit_event event = signature();
    struct rlimit old;

    signal(SIGXFSZ, SIG_IGN);
    open_log();
    assert_int_equal(getrlimit(RLIMIT_FSIZE, &old), 0);
    assert_int_equal(setrlimit(RLIMIT_FSIZE, &(struct rlimit){100, old.rlim_max}), 0);
    enum km_err first = km_audit_write(audit, &event);
    WAIT_UNTIL(!km_audit_admits(audit, KM_AUDIT_ADMINISTRATION, NULL));
    enum km_err second = km_audit_write(audit, &event);

    event.priority = KM_AUDIT_EMERGENCY;
    event.wait = KM_AUDIT_WAIT_ALWAYS;
    bool is_admitted = km_audit_admits(audit, KM_AUDIT_EMERGENCY, NULL);
    enum km_err third = km_audit_write(audit, &event);
    assert_int_equal(setrlimit(RLIMIT_FSIZE, &old), 0);
    assert_true(first == KM_OK && second == KM_ERR_IO && is_admitted && third == KM_OK);

    WAIT_UNTIL(km_audit_admits(audit, KM_AUDIT_APPLICATION, NULL));
    put(1);
    maintain_in(0);
    assert_intact(3);
    assert_int_equal(status().damage_ms, 0);
}

/* --- storage --- */

static void compression_keeps_every_record_in_under_64_bytes(void **state)
{
    (void)state;
    open_log();
    put_segments(3);

    struct contents contents = read_dir(dir, NULL);
    assert_intact(450);
    assert_true(km_audit_chain_equal(&contents.head, &committed));
    assert_false(km_file_exists(file));
    assert_true(size_of(compressed(0)) < 64 * 100);

    open_log();
    put(1);
    maintain_in(0);
    assert_intact(451);
    assert_int_equal(status().damage_ms, 0);
}

static void an_interrupted_compression_is_repeated(void **state)
{
    (void)state;
    char path[PATH_MAX];

    open_log();
    put(150);
    close_log();
    km_segment_path(dir, 1, KM_SEGMENT_COMPRESSED, path);
    assert_int_equal(km_file_write(path, 0600, "x", 1, KM_FILE_CREATE, NULL), KM_OK);
    assert_intact(150);

    open_log();
    put_segments(1);
    assert_false(km_file_exists(file));
    assert_intact(300);
}

static void compression_keeps_an_edited_record_invalid(void **state)
{
    (void)state;
    open_log();
    put(151);
    overwrite(file, size_of(file) - 3 * strlen(read_dir(dir, "seq").match) / 2, '#');
    assert_true(km_audit_log_check_open(audit->log, NULL));
    km_audit_log_close_segment(audit->log);
    assert_int_equal(km_audit_log_compress(audit->log, &error), KM_OK);

    assert_int_equal(read_dir(dir, "#").n_matches, 0);
    assert_int_equal(read_dir(dir, NULL).n, 150);
}

static void a_reader_starts_anywhere_and_follows_the_writer(void **state)
{
    (void)state;
    struct km_audit_reader *reader = NULL;
    struct km_audit_record record;

    open_log();
    put_segments(2);
    limits.quota_bytes *= 1024;
    maintain_in(0);
    put(1000);

    for (uint64_t from = 1; from <= committed.sequence; from++) {
        struct km_audit_link link;

        km_audit_reader_close(reader);
        assert_int_equal(km_audit_reader_open(dir, from, &reader, NULL), KM_OK);
        assert_int_equal(km_audit_reader_next(reader, &record, NULL), KM_OK);
        assert_int_equal(record.sequence, from);
        assert_int_equal(km_audit_line_parse(record.line, record.len, &link, NULL), KM_OK);
    }

    limits.quota_bytes /= 1024;
    for (int i = 0; i < 3; i++) {
        for (uint64_t next = record.sequence + 1; next <= committed.sequence; next++) {
            assert_int_equal(km_audit_reader_next(reader, &record, NULL), KM_OK);
            assert_int_equal(record.sequence, next);
        }

        assert_int_equal(km_audit_reader_next(reader, &record, NULL), KM_ERR_NOT_FOUND);
        put_segments(2);
    }

    km_audit_reader_close(reader);
    assert_int_equal(km_audit_find_time(dir, 1000000), 0);
    assert_true(km_audit_find_time(dir, km_utc_ms() + KM_DAY_MS) > 1300);
}

static void pages_continue_with_or_without_the_previous_reader(void **state)
{
    (void)state;
    static char lines[KM_AUDIT_PAGE_MAX];
    Kmw__AuditRead request = KMW__AUDIT_READ__INIT;
    struct km_audit_chain chain = {0};

    open_log();
    for (int i = 0; i < 2; i++) {
        put(5000);
        km_audit_log_close_segment(audit->log);
    }
    assert_int_equal(km_audit_log_compress(audit->log, &error), KM_OK);

    request.server = 1;
    request.to = committed.sequence;
    for (unsigned n = 0; chain.sequence < request.to; n++) {
        struct km_audit_page page = {.lines = lines};

        request.from = chain.sequence + 1;
        assert_null(km_audit_cache_take_reader(dir, request.from, request.to + 1));
        if (n == 2) {
            struct km_audit_reader *reader =
                km_audit_cache_take_reader(dir, request.from, request.to);

            assert_non_null(reader);
            km_audit_reader_close(reader);
        }

        assert_int_equal(km_audit_page_read(dir, &request, &page, &error), KM_OK);
        assert_int_equal(page.first, request.from);
        for (const char *line = lines, *end; line < lines + page.len; line = end) {
            end = strchr(line, '\n') + 1;
            assert_int_equal(km_audit_line_check(line, (size_t)(end - line), &chain, NULL), KM_OK);
        }
        assert_int_equal(page.last, chain.sequence);
    }

    assert_null(km_audit_cache_take_reader(dir, request.to + 1, request.to));
}

static void assert_gap_is_recorded(const char *cause)
{
    struct contents contents = read_dir(dir, "audit.drop");
    struct km_audit_reader *reader = NULL;
    struct km_audit_record record;
    char expected[200];

    assert_int_equal(km_audit_reader_open(dir, 0, &reader, NULL), KM_OK);
    assert_int_equal(km_audit_reader_next(reader, &record, NULL), KM_OK);
    snprintf(expected, sizeof(expected),
             "\"last\":%" PRIu64 ",\"last_hash\":\"%.64s\",\"cause\":\"%s", record.sequence - 1,
             strstr(record.line, "\"prev\":\"") + 8, cause);
    km_audit_reader_close(reader);

    assert_contains(contents.match, expected);
    assert_int_equal(contents.n_faults, 0);

    open_log();
    maintain_in(0);
    assert_int_equal(status().damage_ms, 0);
}

static void records_are_dropped_after_their_retention(void **state)
{
    (void)state;
    open_log();
    put_segments(2);
    put(1);

    run_until(29);
    assert_intact(301);
    run_until(31);
    assert_gap_is_recorded("retention");
}

static void a_wrong_clock_drops_nothing_and_holds_up_nothing(void **state)
{
    (void)state;
    open_log();
    put_segments(3);
    put(1);
    run_until(20);

    open_log();
    assert_int_equal(audit->uptime.n, 20 * 24 + 1);
    audit->uptime.next_ms = 0;
    maintain_in(800);
    assert_intact(451);

    audit->log->segments[0].modified_ms += 800 * KM_DAY_MS;
    run_until(31);
    assert_gap_is_recorded("retention");
}

static void a_full_quota_drops_the_oldest_records(void **state)
{
    (void)state;
    limits.quota_bytes = 8 * KIB;
    open_log();
    put_segments(8);

    assert_true(status().bytes <= 9 * KIB && status().early_drops > 0);
    assert_true(km_audit_admits(audit, KM_AUDIT_APPLICATION, NULL));
    assert_gap_is_recorded("quota");
}

static void lower_limits_are_recorded_and_erase_no_fresh_record(void **state)
{
    (void)state;
    open_log();
    put_segments(4);

    limits = (struct km_audit_limits){.retention_ms = 1, .quota_bytes = 1 * KIB};
    run_until(6);
    open_log();
    maintain_in(6);
    assert_intact(601);
    assert_int_equal(read_dir(dir, "\"old_quota_bytes\":1048576").n_matches, 1);

    put(1);
    run_until(8);
    assert_gap_is_recorded("retention");
}

/* Nothing is dropped while segments await compression. With a small quota, a client fills many
 * segments between two calls of km_audit_maintain, so one call must compress all of them. */
static void a_burst_of_records_does_not_postpone_the_quota(void **state)
{
    (void)state;
    limits.quota_bytes = 40 * KIB;
    open_log();
    maintain_in(0);

    for (unsigned round = 0; round < 3; round++) {
        for (unsigned i = 0; i < 10; i++)
            put(200);
        maintain_in(0);
    }

    assert_true(status().bytes < limits.quota_bytes + 2 * KM_SEGMENT_BYTES_MIN);
}

static void stop_warns_and_then_refuses_only_applications(void **state)
{
    (void)state;
    limits.quota_bytes = 40 * KIB;
    limits.stops_when_full = true;
    open_log();

    maintain_in(0);
    while (status().bytes < 32 * KIB)
        put(10);
    assert_true(km_audit_admits(audit, KM_AUDIT_APPLICATION, NULL));
    assert_contains(KM_ERROR_TEXT(&status().warnings[0]), "at that limit, this server stops");

    put(20);
    maintain_in(0);
    assert_false(km_audit_admits(audit, KM_AUDIT_APPLICATION, &error));
    assert_contains(KM_ERROR_TEXT(&error), "raise `audit.quota`");
    assert_true(km_audit_admits(audit, KM_AUDIT_ADMINISTRATION, NULL));
    assert_intact(committed.sequence);

    limits.quota_bytes *= 10;
    maintain_in(0);
    assert_true(km_audit_admits(audit, KM_AUDIT_APPLICATION, NULL));
}

/* --- copies --- */

static void a_copy_accepts_only_the_continuation_of_its_chain(void **state)
{
    (void)state;
    struct km_audit_chain chain = {0};

    open_log();
    const char *lines = lines_of(2, &chain, 5);
    assert_int_equal(copy(3, lines), KM_ERR_CORRUPT);
    assert_int_equal(copy(2, lines), KM_OK);
    assert_int_equal(copy(2, lines), KM_OK);

    struct km_audit_chain fork = {.sequence = chain.sequence};
    assert_int_equal(copy(2, lines_of(2, &fork, 1)), KM_ERR_CORRUPT);
    assert_int_equal(copy(2, "{}\n"), KM_ERR_CORRUPT);
    assert_int_equal(read_copy(2).n, 5);

    chain.sequence += 100;
    assert_int_equal(copy(2, lines_of(2, &chain, 200)), KM_OK);
    maintain_in(0);
    open_log();

    struct km_audit_chain head = km_audit_copy_head(audit, 2);
    assert_true(km_audit_chain_equal(&head, &chain));
    assert_int_equal(read_copy(2).n, 205);
}

static struct km_packed_segment packed;

/* Writes a log of `n` records as server 2, below `dir`, and leaves it open with a large quota. */
static void put_as_sender(unsigned n)
{
    char path[PATH_MAX];

    snprintf(path, sizeof(path), "%s/sender", dir);
    assert_int_equal(km_audit_open(path, 2, KM_AUDIT_BATCHED, &audit, &error), KM_OK);
    assert_true(km_audit_compare(audit, &committed));
    put(n);
    km_segment_path(path, 1, KM_SEGMENT_PLAIN, file);
}

static enum km_err copy_packed(uint64_t server)
{
    return km_audit_copy_append_packed(audit, server, packed.data, packed.len, &error);
}

static void a_copy_stores_a_packed_segment_between_lines(void **state)
{
    (void)state;
    static char first[KM_AUDIT_LINE_MAX];
    char path[PATH_MAX];
    char copy_dir[KM_AUDIT_DIR_MAX];

    put_as_sender(1);
    const struct km_audit_chain after = committed;
    strcpy(first, read_dir(audit->log->dir, "seq").match);

    put(KM_PACKED_RECORDS_MIN);
    km_audit_pack(audit, 2, after, committed.sequence - 1, &packed);
    assert_int_equal(packed.len, 0);
    km_audit_pack(audit, 2, (struct km_audit_chain){.sequence = 1}, committed.sequence, &packed);
    assert_int_equal(packed.len, 0);
    km_audit_pack(audit, 2, after, committed.sequence, &packed);
    assert_in_range(packed.len, 1, 24 * KM_PACKED_RECORDS_MIN);

    struct km_audit_chain chain = committed;
    committed = (struct km_audit_chain){0};
    open_log();
    assert_int_equal(copy_packed(2), KM_ERR_CORRUPT);
    assert_int_equal(copy(2, first), KM_OK);
    assert_int_equal(copy_packed(3), KM_ERR_CORRUPT);
    assert_int_equal(copy_packed(2), KM_OK);
    assert_int_equal(copy_packed(2), KM_OK);

    km_audit_directory(audit, 2, copy_dir);
    assert_int_equal(size_of(km_segment_path(copy_dir, 2, KM_SEGMENT_COMPRESSED, path)),
                     packed.len);
    assert_int_equal(status().copy_bytes, strlen(first) + packed.len);

    open_log();
    assert_int_equal(copy(2, lines_of(2, &chain, 1)), KM_OK);
    assert_int_equal(read_copy(2).n, KM_PACKED_RECORDS_MIN + 2);
    assert_int_equal(read_copy(2).n_faults, 0);
}

static void packing_does_not_cover_up_an_edited_record(void **state)
{
    (void)state;
    put_as_sender(KM_PACKED_RECORDS_MIN + 100);
    overwrite(file, size_of(file) - 3 * strlen(read_dir(audit->log->dir, "seq").match) / 2, '#');
    km_audit_pack(audit, 2, (struct km_audit_chain){0}, committed.sequence, &packed);
    assert_int_not_equal(packed.len, 0);

    committed = (struct km_audit_chain){0};
    open_log();
    assert_int_equal(copy_packed(2), KM_ERR_CORRUPT);
    assert_int_equal(km_audit_copy_head(audit, 2).sequence, 0);
}

/* Packs `n` records of server 2 with `padding` bytes each. Only record `shortened` lacks hashes. */
static void pack_by_hand(unsigned n, size_t padding, uint64_t shortened)
{
    static char body[KM_AUDIT_BODY_MAX];
    KM_CLEANUP(km_freep) char *text = malloc(n * (padding + KIB));
    struct km_audit_chain chain = {0};
    size_t body_len = (size_t)sprintf(body, "\"server\":2,\"time_ms\":1%*s", (int)padding, "");
    size_t len = 0;

    while (chain.sequence < n) {
        size_t line_len = km_audit_line_make(&chain, body, body_len, text + len);

        len += chain.sequence == shortened ? km_audit_line_shorten(text + len, line_len) : line_len;
    }

    packed.len = ZSTD_compress(packed.data, sizeof(packed.data), text, len, 1);
    assert_false(ZSTD_isError(packed.len));
}

static void a_copy_refuses_a_packed_segment_that_breaks_a_rule(void **state)
{
    (void)state;
    const unsigned n = KM_PACKED_RECORDS_MIN + 1;
    const struct {
        unsigned n;
        size_t padding;
        uint64_t shortened;
        size_t cut_bytes;
        const char *cause;
    } cases[] = {
        {KM_PACKED_RECORDS_MIN - 1, .cause = "too few records"},
        {n, .padding = KM_PACKED_TEXT_MAX / n, .cause = "too long"},
        {n, .shortened = KM_SEGMENT_FULL_LINE_PERIOD, .cause = "after 255 is invalid"},
        {n, .shortened = n, .cause = "lacks its hashes"},
        {n, .cut_bytes = 1, .cause = "truncated"},
    };

    open_log();
    for (size_t i = 0; i < KM_COUNT(cases); i++) {
        pack_by_hand(cases[i].n, cases[i].padding, cases[i].shortened);
        packed.len -= cases[i].cut_bytes;
        assert_int_equal(copy_packed(2), KM_ERR_CORRUPT);
        assert_contains(error.cause, cases[i].cause);
        assert_int_equal(status().copy_bytes, 0);
    }

    pack_by_hand(n, 0, 2);
    assert_int_equal(copy_packed(2), KM_OK);
    assert_int_equal(read_copy(2).n, n);
}

static void a_flooding_server_evicts_only_its_own_records(void **state)
{
    (void)state;
    struct km_audit_chain honest = {0};
    struct km_audit_chain hostile = {0};

    open_log();
    put_segments(2);
    for (int i = 0; i < 2; i++)
        assert_int_equal(copy(2, lines_of(2, &honest, 200)), KM_OK);

    for (int i = 0; i < 16; i++) {
        assert_int_equal(copy(3, lines_of(3, &hostile, 400)), KM_OK);
        maintain_in(0);
    }

    assert_intact(300);
    assert_int_equal(read_copy(2).n, 400);
    assert_true(read_copy(3).first > 1 && status().copy_bytes < limits.quota_bytes / 2);

    /* Between two rounds of maintenance, it cannot go far beyond its share either. */
    enum km_err err = KM_OK;
    for (int i = 0; i < 4 && !err; i++)
        err = copy(3, lines_of(3, &hostile, 400));
    assert_int_equal(err, KM_ERR_BUSY);
}

static void a_rebuilt_server_keeps_the_old_log_as_a_copy(void **state)
{
    (void)state;
    open_log();
    put_segments(1);
    put(1);

    open_as(4);
    committed = (struct km_audit_chain){0};
    maintain_in(0);
    put(1);

    assert_intact(1);
    assert_int_equal(read_copy(1).n, 151);
    assert_int_equal(status().damage_ms, 0);
}

/* --- damage --- */

static void an_incomplete_tail_is_not_damage(void **state)
{
    (void)state;
    char torn[PATH_MAX];

    open_log();
    put(4);
    struct km_audit_chain fourth = committed;
    put(1);
    close_log();

    assert_int_equal(truncate(file, size_of(file) - 20), 0);
    committed = fourth;
    open_log();
    put(1);
    maintain_in(0);

    assert_intact(6); /* four intact records, the report, and the new one */
    assert_true(km_file_exists(km_segment_path(dir, 1, ".jsonl.torn", torn)));
    assert_int_equal(status().damage_ms, 0);
}

static void a_cut_log_does_not_reuse_sequence_numbers(void **state)
{
    (void)state;
    struct km_audit_event event = signature();
    char hash[KM_HEX_SIZE(KM_AUDIT_HASH_LEN)];
    struct km_audit_chain head;

    open_log();
    put(3);
    off_t size = size_of(file);
    put(2);
    close_log();
    assert_int_equal(truncate(file, size), 0);

    open_as(1);
    assert_int_equal(km_audit_write(audit, &event), KM_OK);
    assert_false(km_audit_admits(audit, KM_AUDIT_APPLICATION, NULL));
    km_audit_head(audit, &head.sequence, head.hash);
    assert_int_equal(head.sequence, 0);

    km_hex_encode(committed.hash, sizeof(committed.hash), hash, sizeof(hash));
    assert_damage("it ends with record 3, but record 5 was committed");
    assert_int_equal(read_dir(dir, "use.sign").n_matches, 3 + 1 + 2);
    assert_contains(read_dir(dir, "audit.damage").match, hash);
}

static void the_reason_for_damage_is_the_same_after_a_restart(void **state)
{
    (void)state;
    static const char reason[] = "the file \"a\\b\" is missing";

    open_log();
    put(3);
    km_audit_report_damage(audit, reason, NULL);
    maintain_in(0);
    put(1);
    open_log();

    struct km_audit_status now = status();
    assert_int_not_equal(now.damage_ms, 0);
    assert_contains(KM_ERROR_TEXT(&now.warnings[now.n_warnings - 1]), reason);
}

static void an_edited_record_is_not_taken_for_a_torn_tail(void **state)
{
    (void)state;
    open_log();
    put(20);
    close_log();

    off_t size = size_of(file);
    overwrite(file, size / 20 * 4 + 200, '#');
    open_log();

    assert_damage("record 5: the record does not match its hash");
    assert_int_equal(read_dir(dir, "use.sign").n_matches, 19 + 2);
}

/* Replaces five committed records with `n` others that have a valid hash chain. */
static void assert_rewriting_is_found(unsigned n)
{
    struct km_audit_chain forged = {0};

    open_log();
    put(5);
    close_log();

    const char *lines = lines_of(1, &forged, n);
    assert_int_equal(km_file_write(file, 0600, lines, strlen(lines), KM_FILE_REPLACE, NULL), KM_OK);
    open_log();

    km_audit_head(audit, &forged.sequence, forged.hash);
    assert_true(forged.sequence == 0 || forged.sequence == DAMAGE);
    assert_damage("the log was rewritten");
}

static void a_rewritten_log_is_not_committed(void **state)
{
    (void)state;
    assert_rewriting_is_found(8);
}

/* The log ends with the committed sequence number, so only the hash reveals the rewriting. */
static void a_rewritten_log_of_the_same_length_is_found(void **state)
{
    (void)state;
    assert_rewriting_is_found(5);
}

static void a_forged_damage_record_does_not_excuse_a_deletion(void **state)
{
    (void)state;
    static const char body[] = "\"server\":1,\"time_ms\":1,\"op\":\"audit.damage\"";
    struct km_audit_chain forged = {.sequence = DAMAGE - 1};
    char line[KM_AUDIT_LINE_MAX];
    char path[PATH_MAX];

    open_log();
    put(5);
    close_log();

    size_t len = km_audit_line_make(&forged, body, strlen(body), line);
    km_segment_path(dir, DAMAGE, KM_SEGMENT_PLAIN, path);
    assert_int_equal(km_file_write(path, 0600, line, len, KM_FILE_CREATE, NULL), KM_OK);
    assert_int_equal(unlink(file), 0);
    open_log();
    put(1);

    assert_int_equal(committed.sequence, 2 * DAMAGE + 1);
    assert_int_equal(status().n_warnings, 1);
}

static void delete_segment_while_stopped(size_t index)
{
    open_log();
    put_segments(3);
    put(1);

    const char *path = compressed(index);
    close_log();
    assert_int_equal(unlink(path), 0);
    open_log();
}

static void a_deleted_oldest_segment_is_found(void **state)
{
    (void)state;
    delete_segment_while_stopped(0);
    assert_damage("were deleted");
}

static void a_deleted_middle_segment_is_found(void **state)
{
    (void)state;
    delete_segment_while_stopped(1);
    assert_damage("follows record");
}

static void a_segment_that_is_deleted_while_running_is_found(void **state)
{
    (void)state;
    open_log();
    put_segments(2);

    assert_int_equal(unlink(compressed(0)), 0);
    assert_damage("1 closed segment was deleted");
}

static void a_segment_that_is_cut_while_running_is_found(void **state)
{
    (void)state;
    open_log();
    put_segments(2);

    assert_int_equal(truncate(compressed(0), 500), 0);
    assert_damage("cannot decompress");
}

static void an_open_segment_that_is_edited_is_found(void **state)
{
    (void)state;
    open_log();
    put(5);
    maintain_in(0);

    /* File times advance in ticks. */
    uint64_t stamp = km_file_stamp(file);
    while (km_file_stamp(file) == stamp)
        overwrite(file, 200, '#');
    assert_damage("does not match its hash");
}

static void the_records_of_a_deleted_open_segment_are_saved(void **state)
{
    (void)state;
    open_log();
    put(5);

    assert_int_equal(km_directory_remove(dir, NULL), KM_OK);
    put(1);
    assert_damage("was deleted; its records were saved");
    assert_int_equal(read_dir(dir, "use.sign").n_matches, 5 + 1 + 2);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(the_chain_continues_after_reopening),
        TEST(every_changed_byte_makes_a_line_invalid),
        TEST(client_text_is_escaped),
        TEST(a_record_of_many_keys_with_long_labels_is_complete),
        TEST(counted_refusals_keep_identity_token_key_and_rule),
        TEST(summaries_keep_their_counts_while_the_queue_is_full),
        TEST(an_unwritable_log_admits_only_emergencies_until_it_recovers),
        TEST(compression_keeps_every_record_in_under_64_bytes),
        TEST(an_interrupted_compression_is_repeated),
        TEST(compression_keeps_an_edited_record_invalid),
        TEST(pages_continue_with_or_without_the_previous_reader),
        TEST(a_reader_starts_anywhere_and_follows_the_writer),
        TEST(records_are_dropped_after_their_retention),
        TEST(a_wrong_clock_drops_nothing_and_holds_up_nothing),
        TEST(a_full_quota_drops_the_oldest_records),
        TEST(a_burst_of_records_does_not_postpone_the_quota),
        TEST(lower_limits_are_recorded_and_erase_no_fresh_record),
        TEST(stop_warns_and_then_refuses_only_applications),
        TEST(a_copy_accepts_only_the_continuation_of_its_chain),
        TEST(a_copy_stores_a_packed_segment_between_lines),
        TEST(packing_does_not_cover_up_an_edited_record),
        TEST(a_copy_refuses_a_packed_segment_that_breaks_a_rule),
        TEST(a_flooding_server_evicts_only_its_own_records),
        TEST(a_rebuilt_server_keeps_the_old_log_as_a_copy),
        TEST(an_incomplete_tail_is_not_damage),
        TEST(a_cut_log_does_not_reuse_sequence_numbers),
        TEST(the_reason_for_damage_is_the_same_after_a_restart),
        TEST(an_edited_record_is_not_taken_for_a_torn_tail),
        TEST(a_rewritten_log_is_not_committed),
        TEST(a_rewritten_log_of_the_same_length_is_found),
        TEST(a_forged_damage_record_does_not_excuse_a_deletion),
        TEST(a_deleted_oldest_segment_is_found),
        TEST(a_deleted_middle_segment_is_found),
        TEST(a_segment_that_is_deleted_while_running_is_found),
        TEST(a_segment_that_is_cut_while_running_is_found),
        TEST(an_open_segment_that_is_edited_is_found),
        TEST(the_records_of_a_deleted_open_segment_are_saved),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
