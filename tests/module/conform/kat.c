/* SPDX-License-Identifier: Apache-2.0
 *
 * The known-answer test driver. It runs each vector file in kat.def through a module's C_*
 * functions. A file is skipped if the token does not list its mechanism. Unsupported vectors,
 * such as those with a 1024-bit key, are counted by reason.
 */
#include "tests/module/conform/kat.h"

#include <getopt.h>
#include <stdio.h>
#include <stdlib.h>

#define REASONS_MAX 16

CK_SESSION_HANDLE kat_session;

static const struct kat_file files[] = {
#define KAT(path, format, last, run, mechanism, extra) \
    {path, format, last, run, mechanism, #mechanism, extra},
#include "tests/module/conform/kat.def"
#undef KAT
};

static const char usage[] =
    "usage: kat --module PATH (--token LABEL | --slot N) --pin PIN --so-pin PIN\n"
    "           [--vectors DIR] [--own DIR] [--acvp DIR] [--each N] [--only TEXT] [--quiet]\n"
    "  --each N        run N evenly spaced vectors from each file (default: all)\n"
    "  --only TEXT     run only the files whose path or mechanism contains TEXT\n";

struct run {
    const struct kat_file *file;
    size_t each;
    size_t total;
    size_t seen;
    size_t passed;
    size_t failed;
    size_t skipped;
    struct {
        char why[120];
        size_t n;
    } reasons[REASONS_MAX];
    size_t n_reasons;
};
static struct run current;
static const struct vector *current_vector;

static CK_RV run_vector(void)
{
    current.file->run(current_vector, current.file);
    return CKR_OK;
}

/* False for vectors that are irrelevant to the mechanism. They are excluded before sampling. */
static bool applies(const struct vector *v)
{
    const char *curve = kat_text(v, "curve"), *tag = kat_text(v, "Tag"), *aad = kat_text(v, "AAD"),
               *text = kat_text(v, "PT");

    if (current.file->run == kat_ecdsa)
        return curve != NULL &&
               (strncmp(curve, "P-256", 5) == 0 || strncmp(curve, "P-384", 5) == 0 ||
                strncmp(curve, "P-521", 5) == 0 || strncmp(curve, "K-256", 5) == 0);
    if (current.file->run == kat_gmac)
        return tag != NULL && strlen(tag) == 32 && aad != NULL && aad[0] != '\0' && text != NULL &&
               text[0] == '\0';
    if (current.file->run == kat_ecdh && kat_has(v, "DKM")) /* others alter an arbitrary field */
        return kat_text(v, "Result")[0] == 'P';

    return true;
}

static void count_vector(const struct vector *v, void *unused)
{
    (void)unused;
    current.total += applies(v);
}

static void note_reason(const char *why)
{
    size_t i = 0;

    while (i < current.n_reasons && strcmp(current.reasons[i].why, why) != 0)
        i++;
    if (i == REASONS_MAX)
        return;
    if (i == current.n_reasons)
        snprintf(current.reasons[current.n_reasons++].why, sizeof(current.reasons[0].why), "%s",
                 why);
    current.reasons[i].n++;
}

static void try_vector(const struct vector *v, void *unused)
{
    static const struct test_case test = {
        .function = "vector", .description = "", .run = run_vector};
    size_t half = current.total / 2;
    struct result result;
    size_t index;

    (void)unused;
    if (!applies(v))
        return;

    /* Sample the middle of each interval, and the last vector, which has the longest key. */
    index = current.seen++;
    if (current.each != 0 && current.total > current.each && index + 1 != current.total &&
        ((index + 1) * current.each + half) / current.total ==
            (index * current.each + half) / current.total)
        return;

    current_vector = v;
    kat_session = open_rw();
    fixture_try(&test, &result);
    kat_free_all();
    (void)F->C_CloseSession(kat_session);

    switch (result.outcome) {
    case CASE_PASSED:
        current.passed++;
        break;
    case CASE_SKIPPED:
        current.skipped++;
        note_reason(result.note);
        break;
    default:
        current.failed++;
        printf("FAIL %s, vector %zu: %s%s%s\n", current.file->path, v->index, result.note,
               result.got == CKR_OK ? "" : " = ", result.got == CKR_OK ? "" : rv_name(result.got));
    }
}

/* Returns false if the file was skipped. */
static bool run_file(const struct kat_file *file, const char *directory, const char *own,
                     const char *acvp, size_t each)
{
    CK_MECHANISM_INFO info;
    char path[4096];

    current = (struct run){.file = file, .each = each};
    if (strncmp(file->path, "own/", 4) == 0)
        snprintf(path, sizeof(path), "%s/%s", own, file->path + 4);
    else if (strncmp(file->path, "acvp/", 5) == 0)
        snprintf(path, sizeof(path), "%s/%s", acvp, file->path + 5);
    else
        snprintf(path, sizeof(path), "%s/%s", directory, file->path);
    if (F->C_GetMechanismInfo(test_slot, file->mechanism, &info) != CKR_OK) {
        if (!kat_read(path, file, count_vector, NULL))
            printf("SKIP %s: no such file\n", file->path);
        else
            printf("SKIP %s: no %s (%zu vectors)\n", file->path, file->mechanism_name,
                   current.total);
        return false;
    }

    if (!kat_read(path, file, count_vector, NULL)) {
        printf("SKIP %s: no such file\n", file->path);
        return false;
    }

    (void)kat_read(path, file, try_vector, NULL);
    return true;
}

static void print_file(bool is_quiet)
{
    const char *word = current.passed > 0 ? "PASS" : "SKIP";

    if (current.failed > 0)
        word = "FAIL";
    if (is_quiet && current.failed == 0 && current.passed > 0)
        return;

    printf("%s %s: %zu passed, %zu failed, %zu unsupported, of %zu", word, current.file->path,
           current.passed, current.failed, current.skipped, current.total);
    for (size_t i = 0; i < current.n_reasons; i++)
        printf("%s%zu %s", i == 0 ? " (" : ", ", current.reasons[i].n, current.reasons[i].why);
    printf("%s\n", current.n_reasons > 0 ? ")" : "");
}

int main(int argc, char **argv)
{
    enum { MODULE, TOKEN, SLOT, PIN, SO_PIN, VECTORS, OWN, ACVP, EACH, ONLY, QUIET };
    static const struct option names[] = {
        {"module", 1, NULL, MODULE}, {"token", 1, NULL, TOKEN},   {"slot", 1, NULL, SLOT},
        {"pin", 1, NULL, PIN},       {"so-pin", 1, NULL, SO_PIN}, {"vectors", 1, NULL, VECTORS},
        {"own", 1, NULL, OWN},       {"acvp", 1, NULL, ACVP},     {"each", 1, NULL, EACH},
        {"only", 1, NULL, ONLY},     {"quiet", 0, NULL, QUIET},   {NULL, 0, NULL, 0}};
    struct subject s = {0};
    const char *directory = "/usr/lib/python3/dist-packages/cryptography_vectors";
    const char *own = "tests/module/conform/vectors";
    const char *acvp = "acvp";
    const char *only = "";
    size_t each = 0;
    size_t passed = 0;
    size_t failed = 0;
    size_t skipped = 0;
    size_t none = 0;
    size_t vectors = 0;
    bool is_quiet = false;

    for (int c; (c = getopt_long(argc, argv, "", names, NULL)) != -1;) {
        switch (c) {
        case MODULE:
            s.module = optarg;
            break;
        case TOKEN:
            s.token = optarg;
            break;
        case SLOT:
            s.slot = optarg;
            break;
        case PIN:
            s.user_pin = optarg;
            break;
        case SO_PIN:
            s.so_pin = optarg;
            break;
        case VECTORS:
            directory = optarg;
            break;
        case OWN:
            own = optarg;
            break;
        case ACVP:
            acvp = optarg;
            break;
        case EACH:
            each = strtoul(optarg, NULL, 10);
            break;
        case ONLY:
            only = optarg;
            break;
        case QUIET:
            is_quiet = true;
            break;
        default:
            fputs(usage, stderr);
            return 2;
        }
    }

    if (s.module == NULL || s.user_pin == NULL || (s.token == NULL && s.slot == NULL)) {
        fputs(usage, stderr);
        return 2;
    }

    fixture_open(&s);

    /* This session keeps the user logged in while each vector opens and closes its own. */
    (void)open_user();
    for (size_t i = 0; i < LEN(files); i++) {
        if (strstr(files[i].path, only) == NULL && strstr(files[i].mechanism_name, only) == NULL)
            continue;
        if (!run_file(&files[i], directory, own, acvp, each)) {
            skipped++;
            continue;
        }

        print_file(is_quiet);
        vectors += current.passed + current.failed;
        none += current.skipped;
        passed += current.failed == 0 && current.passed > 0;
        failed += current.failed > 0;
        skipped += current.failed == 0 && current.passed == 0;
    }

    fixture_close();
    printf("%zu vectors, %zu unsupported; files: %zu passed, %zu failed, %zu skipped\n", vectors,
           none, passed, failed, skipped);
    return failed == 0 && passed > 0 ? 0 : 1;
}
