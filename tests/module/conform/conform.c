/* SPDX-License-Identifier: Apache-2.0
 *
 * The conformance test driver. It selects test cases, runs them against one or two modules and
 * prints the results. The parent process never loads a module. A child runs the cases and writes
 * the results to shared memory, so a crash affects only the case that caused it.
 */
#include "tests/module/conform/conform.h"

#include <errno.h>
#include <getopt.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#define CASE_TIMEOUT_S 120

extern const struct test_case *const __start_conform_cases[], *const __stop_conform_cases[];

static const struct test_case **cases;
static size_t n_cases;

static const char usage[] =
    "usage: conform --module PATH [--token LABEL | --slot N] --pin PIN --so-pin PIN\n"
    "               [--only TEXT]... [--quiet] [--known FILE | --write-known FILE]\n"
    "               [--against --module PATH [--token LABEL | --slot N]\n"
    "                --pin PIN --so-pin PIN [--all]]\n"
    "       conform --list [--only TEXT]...\n"
    "       conform --returns [--all]\n"
    "  --only TEXT     run only the cases whose name contains TEXT, such as C_Sign\n"
    "  --quiet         do not print the cases that passed\n"
    "  --known FILE    accept the deviations listed in FILE (see --write-known)\n"
    "  --returns       check that each return value in the standard has a test case or\n"
    "                  an exemption; --all prints the exemptions\n"
    "  --against ...   compare with a second module; --all also prints equal results\n";

/* --- running --- */

static void run_child(const struct subject *subject, struct result *results, size_t first)
{
    fixture_open(subject);
    for (size_t i = first; i < n_cases; i++) {
        alarm(CASE_TIMEOUT_S);
        fixture_run(cases[i], &results[i]);
    }

    alarm(CASE_TIMEOUT_S);
    fixture_close();
    exit(0);
}

static size_t first_not_run(const struct result *results)
{
    size_t i = 0;

    while (i < n_cases && results[i].outcome != CASE_NOT_RUN)
        i++;
    return i;
}

static const char *describe_exit(int status)
{
    if (!WIFSIGNALED(status))
        return "the process exited";
    if (WTERMSIG(status) == SIGALRM)
        return "timed out";
    return strsignal(WTERMSIG(status));
}

/* Runs all cases. If the child process dies, a new one continues after the case that killed it. */
static bool run(const struct subject *subject, struct result *results)
{
    for (;;) {
        size_t first = first_not_run(results);
        pid_t pid = fork();
        int status = 0;

        if (pid == 0)
            run_child(subject, results, first);
        if (pid < 0) {
            perror("conform: fork");
            return false;
        }

        while (waitpid(pid, &status, 0) < 0 && errno == EINTR) {
        }

        size_t at = first_not_run(results);
        if (at == n_cases) {
            if (status != 0)
                fprintf(stderr,
                        "conform: all cases ran, but the child process failed (status %d)\n",
                        status);
            return status == 0;
        }

        if (!WIFSIGNALED(status) && at == first) {
            fprintf(stderr, "conform: %s could not be tested\n", subject->module);
            return false;
        }

        results[at].outcome = CASE_FAILED;
        results[at].got = CKR_GENERAL_ERROR;
        snprintf(results[at].note, sizeof(results[at].note), "%s", describe_exit(status));
    }
}

/* --- printing --- */

static void case_name(const struct test_case *test, char *text, size_t len)
{
    char want[64];

    snprintf(want, sizeof(want), "%s", rv_name(test->want));
    if (test->also != test->want) {
        strncat(want, "|", sizeof(want) - strlen(want) - 1);
        strncat(want, rv_name(test->also), sizeof(want) - strlen(want) - 1);
    }

    snprintf(text, len, "%s %s: %s", test->function, want, test->description);
}

static const char *result_text(const struct result *r, char *text, size_t len)
{
    if (r->outcome == CASE_SKIPPED)
        snprintf(text, len, "(%s)", r->note);
    else if (r->note[0] != '\0')
        snprintf(text, len, "%s%s%s", r->note, r->got == CKR_OK ? "" : " = ",
                 r->got == CKR_OK ? "" : rv_name(r->got));
    else
        snprintf(text, len, "%s", rv_name(r->got));
    return text;
}

/* True if `known` lists this result. Each line has the case's name, a tab and the result,
 * optionally followed by a tab and a reason. */
static bool is_known(FILE *known, const char *name, const char *answer)
{
    char line[600];
    char want[600];
    size_t len;
    bool is_found = false;

    if (known == NULL)
        return false;

    len = (size_t)snprintf(want, sizeof(want), "%s\t%s", name, answer);
    rewind(known);

    while (!is_found && fgets(line, sizeof(line), known) != NULL)
        is_found = strncmp(line, want, len) == 0 && (line[len] == '\n' || line[len] == '\t');
    return is_found;
}

static int report(const struct result *results, bool is_quiet, FILE *known, FILE *write_known)
{
    static const char *const words[] = {"FAIL", "PASS", "FAIL", "SKIP"};
    unsigned n[4] = {0};
    unsigned n_known = 0;
    char text[256];
    char answer[256];

    for (size_t i = 0; i < n_cases; i++) {
        const struct result *r = &results[i];
        enum outcome outcome = r->outcome;

        case_name(cases[i], text, sizeof(text));
        result_text(r, answer, sizeof(answer));
        if (outcome == CASE_FAILED && write_known != NULL)
            fprintf(write_known, "%s\t%s\n", text, answer);
        if (outcome == CASE_FAILED && is_known(known, text, answer)) {
            n_known++;
            outcome = CASE_PASSED;
        }

        n[outcome]++;
        if (is_quiet && outcome == CASE_PASSED)
            continue;
        if (r->outcome == CASE_PASSED)
            printf("PASS %s\n", text);
        else
            printf("%s %s -> %s\n", outcome == r->outcome ? words[outcome] : "KNOWN", text, answer);
    }

    if (n_known > 0)
        printf("%u of the passed cases are known deviations from the standard\n", n_known);
    printf("%u passed, %u failed, %u skipped\n", n[CASE_PASSED], n[CASE_FAILED], n[CASE_SKIPPED]);
    return n[CASE_FAILED] == 0 && n[CASE_PASSED] > 0 ? 0 : 1;
}

static int compare(const struct result *a, const struct result *b, bool is_all)
{
    char text[256];
    char ours[256];
    char theirs[256];
    unsigned differ = 0;

    printf("%-80s %-40s %s\n", "case", "first", "second");
    for (size_t i = 0; i < n_cases; i++) {
        bool is_same =
            a[i].outcome == b[i].outcome && (a[i].outcome != CASE_FAILED || a[i].got == b[i].got);

        if (is_same && !is_all)
            continue;

        differ += !is_same;
        case_name(cases[i], text, sizeof(text));
        printf("%s %-78s %-40s %s\n", is_same ? " " : "!", text,
               result_text(&a[i], ours, sizeof(ours)), result_text(&b[i], theirs, sizeof(theirs)));
    }

    printf("%zu cases, %u differ\n", n_cases, differ);
    return 0;
}

/* --- options --- */

#define ONLY_MAX 16
struct options {
    struct subject subjects[2];
    unsigned n_subjects;
    unsigned n_only;
    const char *only[ONLY_MAX];
    bool is_list;
    bool is_returns;
    bool is_quiet;
    bool is_all;
    const char *known;
    const char *write_known;
};

static void read_options(int argc, char **argv, struct options *o)
{
    enum {
        MODULE,
        TOKEN,
        SLOT,
        PIN,
        SO_PIN,
        ONLY,
        LIST,
        QUIET,
        ALL,
        AGAINST,
        KNOWN,
        WRITE_KNOWN,
        RETURNS
    };

    static const struct option names[] = {
        {"module", 1, NULL, MODULE},   {"token", 1, NULL, TOKEN},
        {"slot", 1, NULL, SLOT},       {"pin", 1, NULL, PIN},
        {"so-pin", 1, NULL, SO_PIN},   {"only", 1, NULL, ONLY},
        {"list", 0, NULL, LIST},       {"quiet", 0, NULL, QUIET},
        {"all", 0, NULL, ALL},         {"known", 1, NULL, KNOWN},
        {"against", 0, NULL, AGAINST}, {"write-known", 1, NULL, WRITE_KNOWN},
        {"returns", 0, NULL, RETURNS}, {NULL, 0, NULL, 0}};
    bool is_bad = false;

    for (int c; (c = getopt_long(argc, argv, "", names, NULL)) != -1;) {
        struct subject *s = &o->subjects[o->n_subjects];
        switch (c) {
        case MODULE:
            s->module = optarg;
            break;
        case TOKEN:
            s->token = optarg;
            break;
        case SLOT:
            s->slot = optarg;
            break;
        case PIN:
            s->user_pin = optarg;
            break;
        case SO_PIN:
            s->so_pin = optarg;
            break;
        case ONLY:
            is_bad |= o->n_only == ONLY_MAX;
            if (!is_bad)
                o->only[o->n_only++] = optarg;
            break;
        case LIST:
            o->is_list = true;
            break;
        case RETURNS:
            o->is_list = o->is_returns = true;
            break;
        case QUIET:
            o->is_quiet = true;
            break;
        case ALL:
            o->is_all = true;
            break;
        case KNOWN:
            o->known = optarg;
            break;
        case WRITE_KNOWN:
            o->write_known = optarg;
            break;
        case AGAINST:
            is_bad |= o->n_subjects++ == 1;
            o->n_subjects = 1;
            break;
        default:
            is_bad = true;
        }
    }

    o->n_subjects++;
    for (unsigned i = 0; i < o->n_subjects && !o->is_list; i++)
        is_bad |= o->subjects[i].module == NULL || o->subjects[i].user_pin == NULL ||
                  o->subjects[i].so_pin == NULL ||
                  (o->subjects[i].token == NULL && o->subjects[i].slot == NULL);
    if (is_bad || optind != argc) {
        fputs(usage, stderr);
        exit(2);
    }
}

/* Sorts by file and position, because the compiler may reorder the entries within a file. */
static int by_position(const void *a, const void *b)
{
    const struct test_case *left = *(const struct test_case *const *)a;
    const struct test_case *right = *(const struct test_case *const *)b;
    int files = strcmp(left->file, right->file);

    return files != 0 ? files : left->order - right->order;
}

static void select_cases(const struct options *o)
{
    size_t n = (size_t)(__stop_conform_cases - __start_conform_cases);
    char text[256];

    cases = calloc(n, sizeof(struct test_case *));
    if (cases == NULL)
        exit(2);

    for (size_t i = 0; i < n; i++) {
        bool is_chosen = o->n_only == 0;

        case_name(__start_conform_cases[i], text, sizeof(text));
        for (unsigned k = 0; k < o->n_only; k++)
            is_chosen |= strstr(text, o->only[k]) != NULL;
        if (is_chosen)
            cases[n_cases++] = __start_conform_cases[i];
    }

    qsort(cases, n_cases, sizeof(struct test_case *), by_position);
}

static FILE *open_file(const char *path, const char *mode)
{
    FILE *file = path == NULL ? NULL : fopen(path, mode);

    if (path != NULL && file == NULL) {
        perror(path);
        exit(2);
    }

    return file;
}

int main(int argc, char **argv)
{
    struct options o = {0};
    struct result *results[2] = {NULL, NULL};
    char text[256];
    bool is_complete = true;
    int rc;

    read_options(argc, argv, &o);
    select_cases(&o);
    if (o.is_returns)
        return returns_check(cases, n_cases, o.is_all) ? 0 : 1;
    if (o.is_list) {
        for (size_t i = 0; i < n_cases; i++) {
            case_name(cases[i], text, sizeof(text));
            puts(text);
        }

        return 0;
    }

    setvbuf(stdout, NULL, _IOLBF, 0);
    for (unsigned i = 0; i < o.n_subjects; i++) {
        results[i] = mmap(NULL, (n_cases + 1) * sizeof(struct result), PROT_READ | PROT_WRITE,
                          MAP_SHARED | MAP_ANONYMOUS, -1, 0);
        if (results[i] == MAP_FAILED)
            return 2;
        is_complete &= run(&o.subjects[i], results[i]);
    }

    if (o.n_subjects == 2) {
        rc = compare(results[0], results[1], o.is_all);
    } else {
        FILE *known = open_file(o.known, "re");
        FILE *write_known = open_file(o.write_known, "we");
        rc = report(results[0], o.is_quiet, known, write_known);
        if (write_known != NULL && fclose(write_known) != 0)
            rc = 2;
        if (known != NULL)
            fclose(known);
    }

    free(cases);
    return is_complete ? rc : 1;
}
