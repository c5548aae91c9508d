/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests the replacement of a file that another user or program may change meanwhile.
 */
#include "common/util/file.h"

#include <stdarg.h>
#include <stddef.h>
#include <setjmp.h>
#include <cmocka.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#define N_WRITERS 4
#define N_APPENDS 100

static void put(const char *path, mode_t mode, const char *text)
{
    assert_int_equal(km_file_write(path, mode, text, strlen(text), KM_FILE_CREATE, NULL), KM_OK);
}

static void assert_file_and_remove(const char *path, mode_t mode, const char *text)
{
    uint8_t *data = NULL;
    struct stat st;
    size_t len;

    assert_int_equal(km_file_read(path, 100, &data, &len, NULL), KM_OK);
    assert_string_equal((char *)data, text);
    assert_int_equal(lstat(path, &st), 0);
    assert_int_equal(st.st_mode & ALLPERMS, mode);
    assert_int_equal(unlink(path), 0);
    free(data);
}

static void an_edit_ignores_links_that_appear_after_the_file_was_read(void **state)
{
    char dir[] = "/tmp/keymoot-test.XXXXXX";
    struct km_file_edit edit;
    uint8_t *data = NULL;
    size_t len;

    (void)state;
    assert_non_null(mkdtemp(dir));
    assert_int_equal(chdir(dir), 0);
    assert_int_equal(mkdir("app", 0700), 0);
    assert_int_equal(mkdir("other", 0700), 0);
    put("app/file", 0640, "old");
    put("other/file", 0700, "victim");
    assert_int_equal(km_file_edit_begin(&edit, "app/file", 100, &data, &len, NULL), KM_OK);

    /* Redirect the directory. */
    assert_int_equal(rename("app", "moved"), 0);
    assert_int_equal(symlink("other", "app"), 0);

    assert_int_equal(km_file_edit_commit(&edit, "new", 3, NULL), KM_OK);
    km_file_edit_end(&edit);
    free(data);

    assert_file_and_remove("other/file", 0700, "victim");
    assert_file_and_remove("moved/file", 0640, "new");
    assert_int_equal(unlink("app") | rmdir("moved") | rmdir("other") | rmdir(dir), 0);
}

static int write_in_place(void)
{
    FILE *file = fopen("file", "w");

    return !file || fputs("theirs", file) < 0 || fclose(file) != 0;
}

static int replace_with_file(void)
{
    return km_file_write("file", 0640, "theirs", strlen("theirs"), KM_FILE_REPLACE, NULL) != KM_OK;
}

static int replace_with_link(void)
{
    return unlink("file") | symlink("target", "file");
}

static void an_edit_keeps_what_another_program_wrote_after_the_file_was_read(void **state)
{
    int (*const changes[])(void) = {write_in_place, replace_with_file, replace_with_link};
    char dir[] = "/tmp/keymoot-test.XXXXXX";

    (void)state;
    assert_non_null(mkdtemp(dir));
    assert_int_equal(chdir(dir), 0);
    put("target", 0600, "theirs");

    for (size_t i = 0; i < sizeof(changes) / sizeof(changes[0]); i++) {
        struct km_file_edit edit;
        uint8_t *data = NULL;
        size_t len;

        put("file", 0640, "old");
        assert_int_equal(km_file_edit_begin(&edit, "file", 100, &data, &len, NULL), KM_OK);
        free(data);

        assert_int_equal(changes[i](), 0);
        assert_int_equal(km_file_edit_commit(&edit, "new", 3, NULL), KM_ERR_EXISTS);
        km_file_edit_end(&edit);

        assert_int_equal(km_file_read("file", 100, &data, &len, NULL), KM_OK);
        assert_string_equal((char *)data, "theirs");
        free(data);
        assert_int_equal(unlink("file"), 0);
    }

    assert_file_and_remove("target", 0600, "theirs");
    assert_int_equal(rmdir(dir), 0);
}

/* Adds a byte to the file. */
static enum km_err append(void)
{
    struct km_file_edit edit;
    uint8_t *data = NULL;
    size_t len;

    enum km_err err = km_file_edit_begin(&edit, "file", 1000, &data, &len, NULL);
    if (!err)
        err = km_file_edit_commit(&edit, data, len + 1, NULL);

    free(data);
    km_file_edit_end(&edit);
    return err;
}

static void run_writer(void)
{
    for (int done = 0; done < N_APPENDS;) {
        enum km_err err = append();

        if (!err)
            done++;
        else if (err != KM_ERR_EXISTS)
            _exit(1);
    }

    _exit(0);
}

static void simultaneous_edits_lose_no_change_that_was_reported_as_written(void **state)
{
    char dir[] = "/tmp/keymoot-test.XXXXXX";
    struct stat st;
    int status;

    (void)state;
    assert_non_null(mkdtemp(dir));
    assert_int_equal(chdir(dir), 0);
    put("file", 0600, "");

    for (int i = 0; i < N_WRITERS; i++)
        if (fork() == 0)
            run_writer();
    while (wait(&status) > 0)
        assert_int_equal(status, 0);

    assert_int_equal(stat("file", &st), 0);
    assert_int_equal(st.st_size, N_WRITERS * N_APPENDS);
    assert_int_equal(unlink("file") | rmdir(dir), 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(an_edit_ignores_links_that_appear_after_the_file_was_read),
        cmocka_unit_test(an_edit_keeps_what_another_program_wrote_after_the_file_was_read),
        cmocka_unit_test(simultaneous_edits_lose_no_change_that_was_reported_as_written),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
