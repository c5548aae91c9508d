/* SPDX-License-Identifier: Apache-2.0
 *
 * A load generator for any PKCS#11 module. Each thread repeats one operation on its own session
 * for a given time. The program prints latency, throughput, CPU time, errors and the longest
 * call as one line of JSON. Errors are counted by CK_RV and do not stop a thread.
 */
#include "tests/bench/operations.h"

#include <dlfcn.h>
#include <getopt.h>
#include <inttypes.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <time.h>
#include <unistd.h>

enum { THREADS_MAX = 256, SAMPLES_MAX = 1 << 20, RVS_MAX = 8 };

static struct {
    const char *module;
    const char *token;
    const char *op;
    const char *name;
    const char *acked;
    const char *verify;
    unsigned threads;
    double seconds;
    double warm_up;
    uint64_t calls;
    unsigned pause_ms;
    bool is_gated;
    bool setup;
    bool once;
} opt = {.op = "ecdsa", .threads = 1, .seconds = 3, .calls = UINT64_MAX};

static struct bench bench;
static CK_FUNCTION_LIST *p11;
static atomic_bool stop;
static atomic_uint_fast64_t total_calls;
static uint64_t start_ns; /* calls that start earlier are warm-up and are not measured */

struct worker {
    pthread_t thread;
    struct caller *caller;
    uint32_t *samples; /* latencies in units of 10 ns */
    size_t n_samples;  /* calls that were measured; the last SAMPLES_MAX are kept */
    uint64_t errors;
    uint64_t longest_ns;
    CK_RV rvs[RVS_MAX];
    uint64_t rv_counts[RVS_MAX];
};

/* --- token --- */

/* Checks each label in the --verify file. There must be exactly one key if the call was
 * acknowledged, and at most one otherwise. */
static int verify(CK_SESSION_HANDLE session)
{
    FILE *in = fopen(opt.verify, "r");
    char label[64];
    CK_RV result;
    unsigned long n_acked = 0;
    unsigned long lost = 0;
    unsigned long doubled = 0;

    if (!in) {
        perror(opt.verify);
        return 1;
    }

    while (fscanf(in, "%63s %lx", label, &result) == 2) {
        CK_ATTRIBUTE t = {CKA_LABEL, label, strlen(label)};
        CK_OBJECT_HANDLE found[4];
        CK_ULONG n = 0;

        require_ok(p11->C_FindObjectsInit(session, &t, 1), "C_FindObjectsInit");
        require_ok(p11->C_FindObjects(session, found, 4, &n), "C_FindObjects");
        p11->C_FindObjectsFinal(session);
        n_acked += result == CKR_OK;
        lost += result == CKR_OK && n == 0;
        doubled += n > 1;
    }

    fclose(in);
    printf("{\"acknowledged\":%lu,\"lost\":%lu,\"doubled\":%lu}\n", n_acked, lost, doubled);
    return lost || doubled || !n_acked;
}

static void find_slot(void)
{
    CK_ULONG n = 0;

    require_ok(p11->C_GetSlotList(CK_TRUE, NULL, &n), "C_GetSlotList");
    n += 16;
    CK_SLOT_ID *slots = calloc(n, sizeof(*slots));
    require_ok(p11->C_GetSlotList(CK_TRUE, slots, &n), "C_GetSlotList");

    for (CK_ULONG i = 0; i < n; i++) {
        CK_TOKEN_INFO info;
        size_t len = strlen(opt.token);
        if (p11->C_GetTokenInfo(slots[i], &info) != CKR_OK || len > sizeof(info.label) ||
            memcmp(info.label, opt.token, len))
            continue;

        while (len < sizeof(info.label) && info.label[len] == ' ')
            len++;
        if (len == sizeof(info.label)) {
            bench.slot = slots[i];
            free(slots);
            return;
        }
    }

    fprintf(stderr, "keymoot-bench: no token labeled '%s' in %s\n", opt.token, opt.module);
    exit(1);
}

/* --- load --- */

static void count_error(struct worker *w, CK_RV rv)
{
    w->errors++;
    for (int i = 0; i < RVS_MAX; i++) {
        if (w->rv_counts[i] == 0)
            w->rvs[i] = rv;
        if (w->rvs[i] == rv) {
            w->rv_counts[i]++;
            return;
        }
    }
}

static void *work(void *arg)
{
    struct worker *w = arg;

    /* Measure at least one call, even if a single one outlasts the warm-up and the run. */
    while (!atomic_load_explicit(&stop, memory_order_relaxed) || w->n_samples == 0) {
        uint64_t start = now_ns();
        CK_RV rv = caller_run(w->caller);
        uint64_t took = now_ns() - start;
        if (atomic_fetch_add_explicit(&total_calls, 1, memory_order_relaxed) + 1 >= opt.calls)
            atomic_store(&stop, true);
        if (rv != CKR_OK)
            count_error(w, rv);
        if (opt.pause_ms != 0)
            usleep(opt.pause_ms * 1000);
        if (start < start_ns)
            continue;

        if (took > w->longest_ns)
            w->longest_ns = took;
        w->samples[w->n_samples++ % SAMPLES_MAX] =
            (uint32_t)(took / 10 > UINT32_MAX ? UINT32_MAX : took / 10);
    }

    return NULL;
}

static int by_value(const void *a, const void *b)
{
    uint32_t x = *(const uint32_t *)a;
    uint32_t y = *(const uint32_t *)b;
    return x < y ? -1 : x > y;
}

static double cpu_s(void)
{
    struct rusage u;
    getrusage(RUSAGE_SELF, &u);
    return (double)(u.ru_utime.tv_sec + u.ru_stime.tv_sec) +
           (double)(u.ru_utime.tv_usec + u.ru_stime.tv_usec) / 1e6;
}

static void report(struct worker *workers, double seconds, double cpu)
{
    size_t n = 0;
    size_t at = 0;
    uint64_t calls = 0;
    uint64_t errors = 0;
    uint64_t longest = 0;

    for (unsigned i = 0; i < opt.threads; i++) {
        n += workers[i].n_samples < SAMPLES_MAX ? workers[i].n_samples : SAMPLES_MAX;
        calls += workers[i].n_samples;
        errors += workers[i].errors;
        longest = workers[i].longest_ns > longest ? workers[i].longest_ns : longest;
    }

    uint32_t *all = malloc((n + 1) * sizeof(*all));
    if (!all)
        require_ok(CKR_HOST_MEMORY, "memory");

    for (unsigned i = 0; i < opt.threads; i++) {
        size_t m = workers[i].n_samples < SAMPLES_MAX ? workers[i].n_samples : SAMPLES_MAX;
        memcpy(all + at, workers[i].samples, m * sizeof(*all));
        at += m;
    }

    qsort(all, n, sizeof(*all), by_value);
    printf("{\"name\":\"%s\",\"op\":\"%s\",\"threads\":%u,\"seconds\":%.3f,\"calls\":%" PRIu64
           ",\"per_s\":%.1f,\"p50_us\":%.2f,"
           "\"p99_us\":%.2f,\"longest_ms\":%.2f,\"cpu_s\":%.6f,\"errors\":%" PRIu64
           ",\"error_codes\":{",
           opt.name ? opt.name : opt.module, opt.op, opt.threads, seconds, calls,
           (double)calls / seconds, n ? all[n / 2] / 100.0 : 0, n ? all[n * 99 / 100] / 100.0 : 0,
           (double)longest / 1e6, cpu, errors);

    bool first = true;
    for (unsigned i = 0; i < opt.threads; i++)
        for (int j = 0; j < RVS_MAX && workers[i].rv_counts[j]; j++, first = false)
            printf("%s\"t%u:0x%lx\":%" PRIu64, first ? "" : ",", i, workers[i].rvs[j],
                   workers[i].rv_counts[j]);

    printf("}}\n");
    free(all);
}

/* Lets the parent process read its counters while no call is under way. */
static void wait_for_parent(void)
{
    fflush(stdout);
    getchar();
}

/* The first calls load the key, and let the module notice that it is used repeatedly. */
static void make_first_calls(struct worker *w)
{
    const uint64_t end_ns = now_ns() + 100'000'000;

    for (int i = 0; i < 8 && now_ns() < end_ns; i++)
        require_ok(caller_run(w->caller), opt.op);
}

static void usage(FILE *out)
{
    fputs("usage: keymoot-bench --module FILE --token LABEL --pin PIN [OPTION...]\n"
          "Repeats a PKCS#11 operation and prints latency, throughput and errors as JSON.\n"
          "  --op NAME      one of the operations below (default ecdsa)\n"
          "  --size BYTES   length of a message\n"
          "  --part BYTES   sign or encrypt it in parts of this length\n"
          "  --readable     use a readable session key instead of the token's secret key\n"
          "  --threads N    number of threads (default 1)\n"
          "  --seconds S    duration of the measurement (default 3)\n"
          "  --calls N      end after about N calls\n"
          "  --gated        before and after the measurement, print a line and read one\n"
          "  --warm-up S    seconds to run before measuring (default 0)\n"
          "  --pause MS     pause after each call (default 0)\n"
          "  --once         make one call, and print the time since the program's start\n"
          "  --name TEXT    name of the result in the output\n"
          "  --acked FILE   with --op create, record each key's label and result in FILE\n"
          "  --verify FILE  check that no key in FILE was lost or duplicated, and exit\n"
          "  --setup        create the keys bench-ecdsa, bench-rsa and bench-aes, and exit\n"
          "Prints 'progress CALLS' to standard error every 100 ms. SIGTERM ends the run early.\n"
          "Operations:",
          out);
    operations_print(out);
}

static volatile sig_atomic_t is_terminated;

static void on_term(int signal)
{
    (void)signal;
    is_terminated = 1;
}

int main(int argc, char **argv)
{
    static const struct option options[] = {
        {"module", 1, 0, 'm'},   {"token", 1, 0, 't'},   {"pin", 1, 0, 'p'},   {"op", 1, 0, 'o'},
        {"threads", 1, 0, 'n'},  {"seconds", 1, 0, 's'}, {"name", 1, 0, 'N'},  {"setup", 0, 0, 'S'},
        {"warm-up", 1, 0, 'w'},  {"pause", 1, 0, 'P'},   {"once", 0, 0, '1'},  {"help", 0, 0, 'h'},
        {"acked", 1, 0, 'a'},    {"verify", 1, 0, 'V'},  {"size", 1, 0, 'z'},  {"part", 1, 0, 'r'},
        {"readable", 0, 0, 'R'}, {"calls", 1, 0, 'c'},   {"gated", 0, 0, 'g'}, {0},
    };
    const uint64_t main_ns = now_ns();

    for (int c; (c = getopt_long(argc, argv, "", options, NULL)) != -1;) {
        switch (c) {
        case 'm':
            opt.module = optarg;
            break;
        case 't':
            opt.token = optarg;
            break;
        case 'p':
            bench.pin = optarg;
            break;
        case 'o':
            opt.op = optarg;
            break;
        case 'n':
            opt.threads = (unsigned)atoi(optarg);
            break;
        case 's':
            opt.seconds = atof(optarg);
            break;
        case 'w':
            opt.warm_up = atof(optarg);
            break;
        case 'P':
            opt.pause_ms = (unsigned)atoi(optarg);
            break;
        case '1':
            opt.once = true;
            break;
        case 'N':
            opt.name = optarg;
            break;
        case 'S':
            opt.setup = true;
            break;
        case 'a':
            opt.acked = optarg;
            break;
        case 'V':
            opt.verify = optarg;
            break;
        case 'z':
            bench.size = strtoul(optarg, NULL, 10);
            break;
        case 'r':
            bench.part = strtoul(optarg, NULL, 10);
            break;
        case 'R':
            bench.is_readable = true;
            break;
        case 'c':
            opt.calls = strtoull(optarg, NULL, 10);
            break;
        case 'g':
            opt.is_gated = true;
            break;
        case 'h':
            usage(stdout);
            return 0;
        default:
            usage(stderr);
            return 2;
        }
    }

    bench.operation = operation_named(opt.op);
    if (!bench.operation || !opt.module || !opt.token || !bench.pin || !opt.threads ||
        opt.threads > THREADS_MAX || opt.seconds <= 0 || opt.seconds > 3600 || opt.warm_up < 0 ||
        opt.warm_up > 60) {
        usage(stderr);
        return 2;
    }

    void *so = dlopen(opt.module, RTLD_NOW | RTLD_LOCAL);
    CK_RV (*get)(CK_FUNCTION_LIST_PTR_PTR) = NULL;

    if (so)
        *(void **)&get = dlsym(so, "C_GetFunctionList");
    if (!get) {
        fprintf(stderr, "keymoot-bench: %s: %s\n", opt.module, dlerror());
        return 1;
    }

    CK_C_INITIALIZE_ARGS args = {.flags = CKF_OS_LOCKING_OK};
    CK_SESSION_HANDLE login;

    require_ok(get(&p11), "C_GetFunctionList");
    bench.p11 = p11;
    require_ok(p11->C_Initialize(&args), "C_Initialize");
    find_slot();
    require_ok(p11->C_OpenSession(bench.slot, CKF_SERIAL_SESSION, NULL, NULL, &login),
               "C_OpenSession");
    require_ok(p11->C_Login(login, CKU_USER, (CK_BYTE *)bench.pin, strlen(bench.pin)), "C_Login");
    if (opt.setup) {
        operations_make_keys(&bench);
        p11->C_Finalize(NULL);
        return 0;
    }

    if (opt.verify)
        return verify(login);
    if (opt.acked && !(bench.acked = fopen(opt.acked, "a"))) {
        perror(opt.acked);
        return 1;
    }

    struct worker *workers = calloc(opt.threads, sizeof(*workers));
    for (unsigned i = 0; i < opt.threads; i++) {
        struct worker *w = &workers[i];
        w->caller = caller_new(&bench);
        w->samples = malloc(SAMPLES_MAX * sizeof(*w->samples));
        if (!w->samples)
            require_ok(CKR_HOST_MEMORY, "memory");
    }

    if (opt.once) {
        require_ok(caller_run(workers[0].caller), opt.op);
        printf("{\"first_ms\":%.1f}\n", (double)(now_ns() - main_ns) / 1e6);
        goto out;
    }

    if (opt.is_gated) {
        make_first_calls(&workers[0]);
        puts("ready");
        wait_for_parent();
    }

    double cpu = cpu_s();
    signal(SIGTERM, on_term);
    start_ns = now_ns() + (uint64_t)(opt.warm_up * 1e9);

    for (unsigned i = 0; i < opt.threads; i++)
        if (pthread_create(&workers[i].thread, NULL, work, &workers[i]) != 0)
            require_ok(CKR_HOST_MEMORY, "pthread_create");
    if (opt.warm_up > 0) {
        usleep((useconds_t)(opt.warm_up * 1e6));
        cpu = cpu_s();
    }

    const uint64_t end_ns = start_ns + (uint64_t)(opt.seconds * 1e9);
    for (uint64_t at_ns; !is_terminated && !atomic_load(&stop) && (at_ns = now_ns()) < end_ns;) {
        usleep(end_ns - at_ns < 100'000'000 ? (useconds_t)(end_ns - at_ns) / 1000 : 100'000);
        fprintf(stderr, "progress %" PRIu64 "\n", (uint64_t)atomic_load(&total_calls));
    }

    atomic_store(&stop, true);
    for (unsigned i = 0; i < opt.threads; i++)
        pthread_join(workers[i].thread, NULL);
    if (bench.acked && fclose(bench.acked) != 0)
        require_ok(CKR_GENERAL_ERROR, "writing the acknowledgements");

    report(workers, (double)(now_ns() - start_ns) / 1e9, cpu_s() - cpu);
    if (opt.is_gated)
        wait_for_parent();

out:
    p11->C_Finalize(NULL);

    for (unsigned i = 0; i < opt.threads; i++) {
        free(workers[i].caller);
        free(workers[i].samples);
    }
    free(workers);
    return 0;
}
