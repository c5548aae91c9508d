/* SPDX-License-Identifier: Apache-2.0
 *
 * The client listener divides message buffers and connections between identities.
 */
#include "tests/unit/unit.h"

#include "tests/unit/net_fixture.h"

#include "common/util/clock.h"
#include "common/util/log_limiter.h"
#include "tests/support/sp_exchange.h"

#include <stdio.h>
#include <string.h>
#include <sys/resource.h>
#include <unistd.h>

#define TIMEOUT_MS 60000
#define CONNECTIONS 64
#define BUFFER_BYTES (4u * 1024 * 1024)
#define LARGE (128u * 1024)

static struct net_server server;
static struct net_raw connections[2 * CONNECTIONS];
static unsigned n_connections;

/* The last frame that was received. */
static struct {
    const uint8_t *data;
    size_t len;
    bool has_more;
} part;

static struct net_raw *connect_as(const char *name)
{
    struct net_raw *raw = &connections[n_connections++];

    net_raw_open(raw, name, "a", server.port);
    return raw;
}

/* Closes all connections and waits until the server has noticed. */
static void disconnect_all(void)
{
    int64_t deadline = km_now_ms() + TIMEOUT_MS;
    struct km_client_listener_counts counts;

    while (n_connections > 0)
        net_raw_close(&connections[--n_connections]);

    do {
        assert_true(km_now_ms() < deadline);
        usleep(1000);
        km_client_listener_counts(server.listener, &counts);
    } while (counts.open_now > 0);
}

static void exchange(struct net_raw *raw, const uint8_t *data, size_t len, bool has_more)
{
    int64_t deadline = km_now_ms() + TIMEOUT_MS;

    assert_int_equal(km_channel_seal(raw->channel, data, len, has_more, &data, &len), KM_OK);
    assert_int_equal(sp_exchange(&raw->sp, data, len, KM_FRAME_MAX, deadline, &data, &len), KM_OK);
    assert_int_equal(
        km_channel_open(raw->channel, data, len, &part.data, &part.len, &part.has_more), KM_OK);
}

/* Asks for a reply of `len` bytes and reads only its first part. */
static void request_bytes(struct net_raw *raw, uint32_t len)
{
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__Random random = KMW__RANDOM__INIT;
    uint8_t packed[32];

    random.len = len;
    request.op_case = KMW__REQUEST__OP_RANDOM;
    request.random = &random;
    exchange(raw, packed, kmw__request__pack(&request, packed), false /* has_more */);
}

static void send_parts(struct net_raw *raw, unsigned n, bool is_complete)
{
    static const uint8_t zeros[KM_PART_MAX];

    for (unsigned i = 1; i <= n; i++)
        exchange(raw, zeros, sizeof(zeros), i < n || !is_complete);
}

static void assert_reply(Kmw__Reply__Verdict verdict, const char *reason)
{
    Kmw__Reply *reply = kmw__reply__unpack(NULL, part.len, part.data);

    assert_non_null(reply);
    assert_int_equal(reply->verdict, verdict);
    assert_non_null(strstr(reply->reason, reason));
    kmw__reply__free_unpacked(reply, NULL);
}

/* A new connection can send a large request and receive a large reply. */
static void assert_served(const char *name)
{
    struct net_raw *raw = connect_as(name);

    send_parts(raw, 3, true /* is_complete */);
    assert_reply(KMW__REPLY__VERDICT__ANSWER, "");

    request_bytes(raw, LARGE);
    assert_true(part.has_more);
}

static void unread_replies_use_only_their_identitys_share(void **state)
{
    (void)state;
    for (int i = 0; i < 24; i++)
        request_bytes(connect_as("app"), 2 * LARGE);
    assert_reply(KMW__REPLY__VERDICT__UNDECIDED, "message buffers");
    assert_served("other");

    disconnect_all();
    assert_served("app");
}

static void unfinished_requests_use_only_their_identitys_share(void **state)
{
    struct net_raw *refused = connect_as("app");

    (void)state;
    for (int i = 0; i < 24; i++)
        send_parts(connect_as("app"), 3, false /* is_complete */);

    send_parts(refused, 5, true /* is_complete */);
    assert_reply(KMW__REPLY__VERDICT__BUSY, "message buffers");
    assert_served("other");

    request_bytes(refused, 16);
    assert_reply(KMW__REPLY__VERDICT__ANSWER, "");

    disconnect_all();
    assert_served("app");
}

static void a_streamed_request_uses_only_its_identitys_share(void **state)
{
    static const uint8_t zeros[KM_PART_MAX];
    struct net_raw *raw = &connections[n_connections++];

    (void)state;
    net_raw_open_streaming(raw, "app", "a", server.port);
    send_parts(raw, 1, false /* is_complete */);

    for (size_t sent = 0; sent < BUFFER_BYTES; sent += sizeof(zeros)) {
        const uint8_t *frame;
        size_t len;

        assert_int_equal(km_channel_seal(raw->channel, zeros, sizeof(zeros), true, &frame, &len),
                         KM_OK);
        assert_int_equal(km_sp_send(&raw->sp, frame, len, km_now_ms() + TIMEOUT_MS), KM_OK);
    }

    send_parts(raw, 1, true /* is_complete */);
    assert_reply(KMW__REPLY__VERDICT__BUSY, "message buffers");
    assert_served("other");
}

static void operators_have_their_own_buffers(void **state)
{
    (void)state;
    request_bytes(connect_as("app"), BUFFER_BYTES - 1024);
    assert_true(part.has_more);

    assert_served("ops");
}

static void idle_connections_use_only_their_identitys_share(void **state)
{
    (void)state;
    for (int i = 0; i < CONNECTIONS + 16; i++)
        connect_as("app");

    request_bytes(&connections[CONNECTIONS / 2 - 1], 16);
    assert_reply(KMW__REPLY__VERDICT__ANSWER, "");
    request_bytes(connect_as("app"), 16);
    assert_reply(KMW__REPLY__VERDICT__BUSY, "connections_max");

    assert_served("other");
    assert_served("ops");

    disconnect_all();
    assert_served("app");
}

static void connections_stay_below_the_open_file_limit(void **state)
{
    struct rlimit files;

    (void)state;
    net_server_stop(&server);
    assert_int_equal(getrlimit(RLIMIT_NOFILE, &files), 0);
    assert_int_equal(setrlimit(RLIMIT_NOFILE, &(struct rlimit){256, files.rlim_max}), 0);
    net_server_start_limited(&server, "a", net_free_port(), 65536, BUFFER_BYTES);
    assert_int_equal(setrlimit(RLIMIT_NOFILE, &files), 0);

    for (int i = 0; i < 256 / 4; i++)
        request_bytes(connect_as("app"), 16);
    assert_reply(KMW__REPLY__VERDICT__BUSY, "open file limit");
    assert_served("other");
}

static void a_repeated_log_message_is_rate_limited(void **state)
{
    int64_t first_second = km_now_ms() / 1000;
    unsigned n_lines = 0;
    char path[160];
    char line[256];

    (void)state;
    assert_int_equal(
        km_log_open("test", pki_path(&net_fixture.pki, "server", "log", path), KM_LOG_INFO), KM_OK);

    for (int i = 0; i < 10000; i++)
        KM_LOG_LIMITED(KM_LOG_WARN, "message %d", i);

    int64_t n_seconds = km_now_ms() / 1000 - first_second + 1;
    assert_int_equal(km_log_open("test", "stderr", KM_LOG_INFO), KM_OK);

    FILE *log = fopen(path, "r");
    assert_non_null(log);

    while (fgets(line, sizeof(line), log))
        n_lines++;
    fclose(log);
    assert_in_range(n_lines, 1, n_seconds * (KM_LOG_LINES_PER_SECOND + 1));
}

static void an_oversized_reply_becomes_an_error(void **state)
{
    (void)state;
    request_bytes(connect_as("app"), KM_MESSAGE_MAX);
    assert_reply(KMW__REPLY__VERDICT__ANSWER, "message size limit");
}

static int issue_certificates(void **state)
{
    net_fixture_setup(state);
    pki_issue(&net_fixture.pki, "other", "spiffe://c1/client/other", 10);
    pki_issue(&net_fixture.pki, "ops", "spiffe://c1/operator/ops", 10);
    return 0;
}

static int start(void **state)
{
    (void)state;
    net_server_start_limited(&server, "a", net_free_port(), CONNECTIONS, BUFFER_BYTES);
    return 0;
}

static int stop(void **state)
{
    (void)state;
    disconnect_all();
    net_server_stop(&server);
    return 0;
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, start, stop)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(unread_replies_use_only_their_identitys_share),
        TEST(unfinished_requests_use_only_their_identitys_share),
        TEST(a_streamed_request_uses_only_its_identitys_share),
        TEST(operators_have_their_own_buffers),
        TEST(idle_connections_use_only_their_identitys_share),
        TEST(connections_stay_below_the_open_file_limit),
        cmocka_unit_test(a_repeated_log_message_is_rate_limited),
        TEST(an_oversized_reply_becomes_an_error),
    };

    return cmocka_run_group_tests(tests, issue_certificates, net_fixture_teardown);
}
