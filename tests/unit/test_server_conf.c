/* SPDX-License-Identifier: Apache-2.0
 *
 * server.conf: the sample file is valid, and errors name the offending key or the expected
 * value.
 */
#include "tests/unit/unit.h"

#include "server/audit/audit.h"
#include "common/config/conf.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static const char good[] = "cluster = c\n"
                           "name = a\n"
                           "id = 1\n"
                           "zone = z\n"
                           "address = 127.0.0.1:1\n"
                           "peer_address = 127.0.0.1:2\n"
                           "data_dir = d\n"
                           "certificate = a.crt\n"
                           "key = a.key\n"
                           "ca = ca.crt\n"
                           "master_key = file:/m\n";

/* Reads `good` followed by `more`. */
static enum km_err read_text(const char *more, struct km_server_conf *ret, struct km_error *error)
{
    char path[] = "/tmp/keymoot-conf.XXXXXX";
    int fd = mkstemp(path);

    assert_true(fd >= 0);
    dprintf(fd, "%s%s", good, more);
    close(fd);

    enum km_err err = km_server_conf_read(path, ret, error);
    unlink(path);
    return err;
}

static void the_sample_is_valid(void **state)
{
    struct km_server_conf conf;
    struct km_error error = {0};
    char path[4096];
    const char *src = getenv("srcdir");

    (void)state;
    snprintf(path, sizeof(path), "%s/conf/server.conf", src ? src : "..");
    if (km_server_conf_read(path, &conf, &error))
        fail_msg("%s", KM_ERROR_TEXT(&error));

    assert_string_equal(conf.cluster, "example");
    assert_int_equal(conf.n_members, 3);
    assert_string_equal(conf.members[2].peer_address, "127.0.0.1:7153");
    assert_int_equal(conf.audit, KM_AUDIT_BATCHED);
    km_server_conf_fini(&conf);
}

static void members_are_in_the_order_of_their_ids(void **state)
{
    static const char members[] = "[members]\n"
                                  "10 = x z 127.0.0.1:5 127.0.0.1:6\n"
                                  "2 = b z 127.0.0.1:3 127.0.0.1:4\n"
                                  "1 = a z 127.0.0.1:1 127.0.0.1:2\n";
    struct km_server_conf conf;
    struct km_error error = {0};

    (void)state;
    assert_int_equal(read_text(members, &conf, &error), KM_OK);
    assert_int_equal(conf.members[0].id, 1);
    assert_int_equal(conf.members[1].id, 2);
    assert_int_equal(conf.members[2].id, 10);
    km_server_conf_fini(&conf);
}

static void listen_addresses_default_to_the_advertised_ones(void **state)
{
    struct km_server_conf conf;
    struct km_error error = {0};

    (void)state;
    assert_int_equal(read_text("listen_address = 0.0.0.0:7\n", &conf, &error), KM_OK);
    assert_string_equal(conf.address, "127.0.0.1:1");
    assert_string_equal(conf.listen_address, "0.0.0.0:7");
    assert_string_equal(conf.peer_listen_address, "127.0.0.1:2");
    km_server_conf_fini(&conf);
}

static void errors_name_the_problem(void **state)
{
    static const struct {
        const char *text;
        const char *expected;
    } mistakes[] = {
        {"colour = red\n", "colour"},
        {"audit = maybe\n", "batched"},
        {"initial_election_ms = 50\n", "initial_election_ms"},
        {"log = file.log\n", "absolute"},
        {"[members]\n0 = a z 127.0.0.1:1 127.0.0.1:2\n", "1 or more"},
        {"[members]\n1 = a z 127.0.0.1:1\n", "peer host:port"},
        {"[members]\n1 = a z 127.0.0.1:1 127.0.0.1:2\n01 = b z 127.0.0.1:3 127.0.0.1:4\n",
         "each id once"},
        {"[members]\n1 = b z 127.0.0.1:1 127.0.0.1:2\n", "members"},
        {"[members]\n2 = b z 0.0.0.0:3 127.0.0.1:4\n", "listen_address"},
        {"[members]\n2 = b z [::1]:3 [::]:4\n", "listen_address"},
        {"listen_address = ::1:7\n", "[IPV6]:PORT"},
        {"listen_address = [::]:7\npeer_listen_address = [::]:7\n", "different"},
        {"http_address = 7002\n", "HOST:PORT"},
        {"[access]\napp = all\n", "[members]"},
        {"[hsm]\ntoken = t\n", "library"},
        {"[hsm]\nlibrary = libhsm.so\n", "absolute path"},
        {"[hsm]\npin = 1234\n", "file:/path"},
        {"[hsm]\nlibrary = /l.so\ntoken = t\npin = file:/p\npreset = abacus\n", "softhsm"},
        {"[hsm]\nsessions = 257\n", "from 1 to 256"},
        {"[hsm]\nmin_hsms = 0\n", "from 1 to 32"},
    };

    struct km_server_conf conf;
    struct km_error error = {0};
    (void)state;

    for (size_t i = 0; i < sizeof(mistakes) / sizeof(mistakes[0]); i++) {
        assert_int_equal(read_text(mistakes[i].text, &conf, &error), KM_ERR_CONF);
        if (!strstr(KM_ERROR_TEXT(&error), mistakes[i].expected))
            fail_msg("%s: %s", mistakes[i].text, KM_ERROR_TEXT(&error));
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(the_sample_is_valid),
        cmocka_unit_test(members_are_in_the_order_of_their_ids),
        cmocka_unit_test(listen_addresses_default_to_the_advertised_ones),
        cmocka_unit_test(errors_name_the_problem),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
