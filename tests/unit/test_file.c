/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests the replacement of a file in a directory that another user controls.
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
#include <unistd.h>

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

    /* Redirect both the file and its directory. */
    assert_int_equal(unlink("app/file"), 0);
    assert_int_equal(symlink("../other/file", "app/file"), 0);
    assert_int_equal(rename("app", "moved"), 0);
    assert_int_equal(symlink("other", "app"), 0);

    assert_int_equal(km_file_edit_commit(&edit, "new", 3, NULL), KM_OK);
    km_file_edit_end(&edit);
    free(data);

    assert_file_and_remove("other/file", 0700, "victim");
    assert_file_and_remove("moved/file", 0640, "new");
    assert_int_equal(unlink("app") | rmdir("moved") | rmdir("other") | rmdir(dir), 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(an_edit_ignores_links_that_appear_after_the_file_was_read),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
