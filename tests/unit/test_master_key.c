/* SPDX-License-Identifier: Apache-2.0
 *
 * The sources of the master key: files, systemd credentials and passphrases.
 */
#include "tests/unit/unit.h"

#include "server/backend/backend.h"
#include "common/seal/master_key_file.h"
#include "common/seal/secret_source.h"

#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define HEX "000102030405060708090a0b0c0d0e0f101112131415161718191A1B1C1D1E1F"
#define COPY "[k].0123456789abcdef0123456789abcdef"

static char directory[64];
static struct km_error error;

static const char *file(const char *name, const char *content, mode_t mode)
{
    static char path[PATH_MAX];
    int fd;

    snprintf(path, sizeof(path), "%s/%s", directory, name);
    unlink(path);
    fd = open(path, O_WRONLY | O_CREAT | O_EXCL, mode);
    assert_true(fd >= 0);
    assert_int_equal(fchmod(fd, mode), 0);
    assert_int_equal(write(fd, content, strlen(content)), strlen(content));
    close(fd);
    return path;
}

static enum km_err read_from(const char *prefix, const char *rest, struct km_secret *ret)
{
    char source[PATH_MAX + 32];

    error.cause[0] = '\0';
    snprintf(source, sizeof(source), "%s%s", prefix, rest);
    return km_master_key_read(source, "c1", ret, &error);
}

static void a_private_hex_file_is_read(void **state)
{
    struct km_secret key = KM_SECRET_EMPTY;

    (void)state;

    assert_int_equal(read_from("file:", file("k", HEX "\n", 0600), &key), KM_OK);
    assert_int_equal(key.len, 32);

    for (int i = 0; i < 32; i++)
        assert_int_equal(key.data[i], i);
    km_secret_free(&key);
}

static void readable_or_malformed_files_are_refused(void **state)
{
    struct km_secret key = KM_SECRET_EMPTY;

    (void)state;

    assert_int_equal(read_from("file:", file("k", HEX, 0640), &key), KM_ERR_CONF);
    assert_non_null(strstr(KM_ERROR_TEXT(&error), "640"));
    assert_int_equal(read_from("file:", file("k", HEX "0", 0600), &key), KM_ERR_CONF);
    assert_int_equal(read_from("file:", file("k", "", 0600), &key), KM_ERR_CONF);
    assert_int_equal(
        read_from(
            "file:",
            file("k", "xx0102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f", 0600),
            &key),
        KM_ERR_CONF);
    assert_null(strstr(KM_ERROR_TEXT(&error), "xx01"));
    assert_int_equal(read_from("file:", "/nonexistent/key", &key), KM_ERR_IO);
    assert_int_equal(read_from("file:", directory, &key), KM_ERR_CONF);
    assert_int_equal(read_from("", "hsm:/k", &key), KM_ERR_CONF);
    assert_non_null(strstr(KM_ERROR_TEXT(&error), "file:/path"));
}

static void a_credential_is_found_by_name(void **state)
{
    struct km_secret key = KM_SECRET_EMPTY;

    (void)state;

    file("master", HEX, 0440);
    unsetenv("CREDENTIALS_DIRECTORY");
    assert_int_equal(read_from("credential:", "master", &key), KM_ERR_CONF);
    setenv("CREDENTIALS_DIRECTORY", directory, 1);
    assert_int_equal(read_from("credential:", "master", &key), KM_OK);
    assert_int_equal(key.data[31], 31);
    km_secret_free(&key);
    assert_int_equal(read_from("credential:", "../master", &key), KM_ERR_CONF);
    file("master", HEX, 0644);
    assert_int_equal(read_from("credential:", "master", &key), KM_ERR_CONF);
}

static void a_passphrase_gives_each_cluster_its_own_key(void **state)
{
    struct km_secret a = KM_SECRET_EMPTY;
    struct km_secret b = KM_SECRET_EMPTY;
    struct km_secret c = KM_SECRET_EMPTY;
    char source[PATH_MAX + 32];

    (void)state;

    assert_int_equal(read_from("passphrase-file:", file("p", "correct horse\n", 0600), &a), KM_OK);
    assert_int_equal(a.len, 32);
    assert_int_equal(read_from("passphrase-file:", file("p", "correct horse", 0600), &b), KM_OK);
    assert_memory_equal(a.data, b.data, 32);
    snprintf(source, sizeof(source), "passphrase-file:%s", file("p", "correct horse", 0600));
    assert_int_equal(km_master_key_read(source, "c2", &c, &error), KM_OK);
    assert_memory_not_equal(a.data, c.data, 32);
    km_secret_free(&a);
    km_secret_free(&b);
    km_secret_free(&c);
    assert_int_equal(read_from("passphrase-file:", file("p", "short\n", 0600), &a), KM_ERR_CONF);
}

/* The copy is damaged, so the error shows that it was found. */
static void copies_are_found_beside_a_name_with_wildcards(void **state)
{
    char current[PATH_MAX + 8];
    char next[PATH_MAX + 8];
    char *const sources[KM_KEY_FILES] = {current, next};
    char cwd[PATH_MAX / 2];
    bool was_plain = false;

    (void)state;

    assert_non_null(getcwd(cwd, sizeof(cwd)));
    snprintf(current, sizeof(current), "file:%s/%s/[k]", cwd, directory);
    snprintf(next, sizeof(next), "file:%s/%s/next", cwd, directory);
    file("[k]", HEX, 0600);
    file(COPY, "damaged", 0600);

    assert_int_equal(
        km_master_key_protect(sources, KM_PROTECTION_NONE, false /* renews */, &was_plain, &error),
        KM_ERR_CONF);
    assert_non_null(strstr(KM_ERROR_TEXT(&error), COPY));
}

static int set_up(void **state)
{
    (void)state;
    snprintf(directory, sizeof(directory), "master_key.XXXXXX");
    return mkdtemp(directory) != NULL ? 0 : -1;
}

static int tear_down(void **state)
{
    static const char *const names[] = {"k", "p", "master", "[k]", COPY};
    char path[PATH_MAX];

    (void)state;

    for (size_t i = 0; i < sizeof(names) / sizeof(names[0]); i++) {
        snprintf(path, sizeof(path), "%s/%s", directory, names[i]);
        unlink(path);
    }

    return rmdir(directory);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_private_hex_file_is_read),
        cmocka_unit_test(readable_or_malformed_files_are_refused),
        cmocka_unit_test(a_credential_is_found_by_name),
        cmocka_unit_test(a_passphrase_gives_each_cluster_its_own_key),
        cmocka_unit_test(copies_are_found_beside_a_name_with_wildcards),
    };

    return cmocka_run_group_tests(tests, set_up, tear_down);
}
