/* SPDX-License-Identifier: Apache-2.0
 *
 * What the way to an HSM costs: signatures by SoftHSMv2 in this process, and by the same SoftHSMv2
 * behind the back end in its child process. make tests/unit/bench_hsm && tests/unit/bench_hsm
 * [SECONDS]
 */
#include "tests/unit/builtin_fixture.h"
#include "tests/unit/hsm_fixture.h"

#include "server/backend/pkcs11/child/library.h"
#include "server/backend/pkcs11/child/sandbox.h"

#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#define SAMPLES_MAX 4000000
#define THREADS_MAX 16
#define TURNS 15 /* of one thread: a machine changes its speed by more than is measured here */

static struct hsm hsm;
static struct km_library library;
static double seconds = 2;

struct run {
    const char *name;
    CK_MECHANISM_TYPE type;
    const Kml__Object *object; /* through the back end */
    CK_OBJECT_HANDLE key;      /* in this process */
    atomic_size_t n;
    uint32_t *ns;
    atomic_bool stops;
};

static uint64_t now_ns(void)
{
    struct timespec t;

    clock_gettime(CLOCK_MONOTONIC, &t);
    return (uint64_t)t.tv_sec * 1000000000 + (uint64_t)t.tv_nsec;
}

static void sign_there(const struct run *run)
{
    struct km_error error = {0};

    if (hsm_sign(backend, run->object, run->type, &error) != KM_BE_OK)
        fail_msg("%s", error.reason);
}

static void sign_here(const struct run *run, CK_SESSION_HANDLE session)
{
    CK_MECHANISM mechanism = {run->type, NULL, 0};
    uint8_t out[512];
    CK_ULONG len = sizeof(out);

    assert_int_equal(library.f->C_SignInit(session, &mechanism, run->key), CKR_OK);
    assert_int_equal(library.f->C_Sign(session,
                                       (CK_BYTE *)(uintptr_t)"01234567890123456789012345678901", 32,
                                       out, &len),
                     CKR_OK);
}

static void *sign(void *arg)
{
    struct run *run = arg;
    CK_SESSION_HANDLE session = 0;

    if (run->object == NULL)
        assert_int_equal(km_session_take(&library, &session), CKR_OK);

    while (!atomic_load_explicit(&run->stops, memory_order_relaxed)) {
        uint64_t start = now_ns();
        run->object != NULL ? sign_there(run) : sign_here(run, session);
        run->ns[atomic_fetch_add(&run->n, 1) % SAMPLES_MAX] = (uint32_t)(now_ns() - start);
    }

    if (run->object == NULL)
        km_session_give(&library, session, CKR_OK);
    return NULL;
}

static int compare(const void *a, const void *b)
{
    return *(const uint32_t *)a < *(const uint32_t *)b
               ? -1
               : *(const uint32_t *)a > *(const uint32_t *)b;
}

/* Returns signatures per second; the median in `ret_us`. */
static double measure(struct run *run, int n_threads, double span_s, double *ret_us)
{
    pthread_t threads[THREADS_MAX];
    struct timespec t = {(time_t)span_s, (long)((span_s - (double)(time_t)span_s) * 1e9)};
    uint64_t start;
    double took;

    atomic_store(&run->n, 0);
    atomic_store(&run->stops, false);
    start = now_ns();

    for (int i = 0; i < n_threads; i++)
        assert_int_equal(pthread_create(&threads[i], NULL, sign, run), 0);
    nanosleep(&t, NULL);
    atomic_store(&run->stops, true);

    for (int i = 0; i < n_threads; i++)
        pthread_join(threads[i], NULL);
    took = (double)(now_ns() - start) / 1e9;
    qsort(run->ns, run->n, sizeof(*run->ns), compare);
    *ret_us = run->ns[run->n / 2] / 1e3;
    return (double)run->n / took;
}

struct turn {
    double here, there; /* per second */
    double here_us, there_us;
};

static int compare_costs(const void *a, const void *b)
{
    const struct turn *x = a;
    const struct turn *y = b;
    double more = (x->there_us - x->here_us) - (y->there_us - y->here_us);

    return more < 0 ? -1 : more > 0;
}

/* Both sides in turn; returns the turn whose difference is the median. */
static struct turn take_turns(struct run sides[2], int n_threads)
{
    size_t n = n_threads == 1 ? TURNS : 1;
    struct turn turns[TURNS];

    for (size_t i = 0; i < n; i++) {
        turns[i].here = measure(&sides[0], n_threads, seconds / (double)n, &turns[i].here_us);
        turns[i].there = measure(&sides[1], n_threads, seconds / (double)n, &turns[i].there_us);
    }

    qsort(turns, n, sizeof(turns[0]), compare_costs);
    return turns[n / 2];
}

static CK_OBJECT_HANDLE make_here(CK_MECHANISM_TYPE type)
{
    static const CK_ULONG bits = 2048;
    CK_MECHANISM mechanism = {type, NULL, 0};
    struct km_attrs public = {.n = 0};
    struct km_attrs private = {.n = 0};
    CK_OBJECT_HANDLE a;
    CK_OBJECT_HANDLE b = 0;
    CK_SESSION_HANDLE session;

    if (type == CKM_EC_KEY_PAIR_GEN) {
        km_attrs_bytes(&public, CKA_EC_PARAMS, P256_OID, 10);
    } else {
        km_attrs_ulong(&public, CKA_MODULUS_BITS, &bits);
        km_attrs_bytes(&public, CKA_PUBLIC_EXPONENT, "\x01\x00\x01", 3);
    }

    km_attrs_bool(&private, CKA_SIGN, true);
    km_attrs_bool(&private, CKA_PRIVATE,
                  !hsm.conf.quirks.encrypts_private); /* as the back end loads its own */
    assert_int_equal(km_session_take(&library, &session),
                     CKR_OK); /* which keeps its objects as long as it is open */
    assert_int_equal(library.f->C_GenerateKeyPair(session, &mechanism, public.list, public.n,
                                                  private.list, private.n, &a, &b),
                     CKR_OK);
    return b;
}

/* The way there and back alone. */
static void measure_way(uint32_t *ns)
{
    enum { N = 20000 };

    for (int i = 0; i < N; i++) {
        uint64_t start = now_ns();
        assert_int_equal(backend->ops->random(backend, NULL, 0), KM_BE_OK);
        ns[i] = (uint32_t)(now_ns() - start);
    }

    qsort(ns, N, sizeof(*ns), compare);
    printf("a call that does nothing: median %.1f us, fastest tenth %.1f us\n", ns[N / 2] / 1e3,
           ns[N / 10] / 1e3);
}

/* What it costs at the least to have `work_us` of work done by another process: it depends on how
 * fast a core wakes. */
static double measure_bare(double work_us, uint32_t *ns)
{
    enum { N = 2000 };
    int ends[2];
    char byte = 0;

    assert_int_equal(socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, ends), 0);
    pid_t child = fork();
    assert_true(child >= 0);
    if (child == 0) {
        close(ends[0]);
        while (recv(ends[1], &byte, 1, 0) == 1) {
            uint64_t end = now_ns() + (uint64_t)(work_us * 1e3);
            while (now_ns() < end)
                continue;
            (void)!send(ends[1], &byte, 1, MSG_NOSIGNAL);
        }

        _exit(0);
    }

    close(ends[1]);
    for (int i = 0; i < N; i++) {
        uint64_t start = now_ns();
        assert_int_equal(send(ends[0], &byte, 1, MSG_NOSIGNAL), 1);
        assert_int_equal(recv(ends[0], &byte, 1, 0), 1);
        ns[i] = (uint32_t)(now_ns() - start);
    }

    close(ends[0]);
    waitpid(child, NULL, 0);
    qsort(ns, N, sizeof(*ns), compare);
    return ns[N / 2] / 1e3 - work_us;
}

int main(int argc, char **argv)
{
    static const int threads[] = {1, 16};
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object ec = KML__OBJECT__INIT;
    Kml__Object rsa = KML__OBJECT__INIT;
    int code = hsm_begin(argv);
    struct km_error error = {0};
    struct km_backend *builtin;

    if (code >= 0)
        return code;
    if (argc > 1)
        seconds = atof(argv[1]);

    softhsm_make(&hsm);
    assert_int_equal(km_hsm_init(&hsm.conf, &error), KM_OK);
    builtin = open_with(7);
    backend = hsm_open(&hsm, builtin);
    make_ec(P256_OID, 10, &public, &ec);
    object_free(&public);
    make_rsa(2048, &public, &rsa);
    assert_int_equal(km_sandbox_enter(&hsm.conf, &error),
                     KM_OK); /* to load the library into this process */
    assert_int_equal(km_library_open(&hsm.conf, &library, &error), KM_OK);
    assert_int_equal(km_library_login(&library, CKU_USER, hsm.conf.pin, &error), KM_OK);

    struct run runs[][2] = {
        {{.name = "P-256", .type = CKM_ECDSA, .key = make_here(CKM_EC_KEY_PAIR_GEN)},
         {.type = CKM_ECDSA, .object = &ec}},
        {{.name = "RSA-2048", .type = CKM_RSA_PKCS, .key = make_here(CKM_RSA_PKCS_KEY_PAIR_GEN)},
         {.type = CKM_RSA_PKCS, .object = &rsa}},
    };
    uint32_t *ns = calloc(SAMPLES_MAX, sizeof(*ns));
    measure_way(ns);

    for (size_t i = 0; i < 2; i++) {
        for (size_t j = 0; j < 2; j++) {
            runs[i][0].ns = runs[i][1].ns = ns;
            struct turn t = take_turns(runs[i], threads[j]);
            printf("%-8s %2d threads: in process %6.0f/s, median %6.1f us; behind the back end "
                   "%6.0f/s, %6.1f us: %.2f "
                   "x, %+.1f us\n",
                   runs[i][0].name, threads[j], t.here, t.here_us, t.there, t.there_us,
                   t.there / t.here, t.there_us - t.here_us);
            if (threads[j] == 1)
                printf("%-8s a bare socket pair with as much work at its other end: %+.1f us\n",
                       runs[i][0].name, measure_bare(t.here_us, ns));
        }
    }

    free(ns);
    km_library_close(&library);
    backend->ops->close(backend);
    builtin->ops->close(builtin);
    softhsm_remove(&hsm);
    return 0;
}
