/* SPDX-License-Identifier: Apache-2.0
 *
 * The entry point of every harness. With KM_LIBFUZZER, libFuzzer supplies main(). Otherwise the
 * program runs each file on its command line, or each file in a directory there, once and mutates
 * nothing. Both forms first write the harness's seeds to the directory $FUZZ_SEED_DIR, if it is
 * set.
 */
#define _GNU_SOURCE /* nftw */
#include "tests/fuzz/fuzz.h"

#include <errno.h>
#include <ftw.h>
#include <glob.h>
#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#define INPUT_MAX (1024 * 1024)
#define SETUP_TIMEOUT_S 120
#define MEASUREMENTS 3

static unsigned time_limit_ms = UINT_MAX;

void fuzz_fail(const char *format, ...)
{
    va_list args;

    va_start(args, format);
    fputs("FAILED: ", stderr);
    vfprintf(stderr, format, args);
    fputs("\n", stderr);
    va_end(args);
    abort();
}

void fuzz_report_success(const char *name)
{
    if (getenv("FUZZ_SUCCESSES"))
        fprintf(stderr, "Succeeded: %s\n", name);
}

uint8_t *fuzz_copy(const void *data, size_t len)
{
    uint8_t *copy = malloc(len > 0 ? len : 1);

    assert(copy);
    if (len > 0)
        memcpy(copy, data, len);
    return copy;
}

uint64_t fuzz_random(uint64_t *state)
{
    uint64_t x = *state += 0x9e3779b97f4a7c15u;

    x = (x ^ (x >> 30)) * 0xbf58476d1ce4e5b9u;
    x = (x ^ (x >> 27)) * 0x94d049bb133111ebu;
    return x ^ (x >> 31);
}

static int remove_entry(const char *path, const struct stat *status, int type, struct FTW *position)
{
    (void)status, (void)type, (void)position;
    return remove(path);
}

static void remove_directory(void)
{
    nftw(fuzz_directory(), remove_entry, 16 /* descriptors */, FTW_DEPTH | FTW_PHYS);
}

const char *fuzz_directory(void)
{
    static char pattern[] = "/tmp/keymoot-fuzz.XXXXXX";
    static const char *path;

    if (!path) {
        path = mkdtemp(pattern);
        assert(path);
        atexit(remove_directory);
    }

    return path;
}

static void write_seed(const void *data, size_t len)
{
    static unsigned count;
    const char *directory = getenv("FUZZ_SEED_DIR");
    char path[PATH_MAX];

    if (!directory)
        return;

    snprintf(path, sizeof(path), "%s/seed-%04u", directory, count++);
    FILE *file = fopen(path, "we");
    if (!file || (len > 0 && fwrite(data, 1, len, file) != len) || fclose(file) != 0)
        fuzz_fail("cannot write %s: %s", path, strerror(errno));
}

void fuzz_limit_time(unsigned ms)
{
    time_limit_ms = ms;
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t len);

/* One run can also pay for a library's initialization or for a pause of the virtual machine, so an
 * input counts as slow only if it is slow each time. */
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t len)
{
    long spent_ms = 0;

    for (int i = 0; i < MEASUREMENTS; i++) {
        clock_t start = clock();
        int result = fuzz_input(data, len);

        spent_ms = (clock() - start) / (CLOCKS_PER_SEC / 1000);
        if (spent_ms <= time_limit_ms)
            return result;
    }

    fuzz_fail("the input needs %ld ms of processor time; the limit is %u", spent_ms, time_limit_ms);
}

#ifdef KM_LIBFUZZER

int LLVMFuzzerInitialize(int *argc, char ***argv);

int LLVMFuzzerInitialize(int *argc, char ***argv)
{
    (void)argc, (void)argv;

    /* libFuzzer's own timeout does not apply yet. */
    alarm(SETUP_TIMEOUT_S);
    fuzz_seeds(write_seed);
    alarm(0);
    return 0;
}

#else

/* Never called. It lets the ordinary build compile and link the mutator too. */
size_t LLVMFuzzerMutate(uint8_t *data, size_t len, size_t len_max)
{
    (void)data, (void)len_max;
    return len;
}

static void run_file(const char *path)
{
    static uint8_t buffer[INPUT_MAX];
    FILE *file = fopen(path, "re");
    size_t len = file ? fread(buffer, 1, sizeof(buffer), file) : 0;

    if (!file || ferror(file))
        fuzz_fail("cannot read %s: %s", path, strerror(errno));
    fclose(file);

    uint8_t *input = fuzz_copy(buffer, len);
    fprintf(stderr, "Running: %s\n", path);
    LLVMFuzzerTestOneInput(input, len);
    free(input);
}

static void run_path(const char *path)
{
    char pattern[PATH_MAX];
    glob_t files;

    snprintf(pattern, sizeof(pattern), "%s/*", path);
    if (glob(pattern, 0, NULL, &files) != 0) {
        run_file(path);
        return;
    }

    for (size_t i = 0; i < files.gl_pathc; i++)
        run_file(files.gl_pathv[i]);
    globfree(&files);
}

int main(int argc, char **argv)
{
    fuzz_seeds(write_seed);
    for (int i = 1; i < argc; i++)
        run_path(argv[i]);
    return 0;
}

#endif
