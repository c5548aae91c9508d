/* SPDX-License-Identifier: Apache-2.0
 *
 * Measures when a key was last used successfully, for tests of revocation.
 *
 *   last_use MODULE TOKEN PIN LABEL THREADS
 *   last_use now
 *
 * The first form signs with the P-256 key LABEL until SIGTERM. It then prints a line of JSON
 * with the start time of the last successful call, in microseconds of CLOCK_MONOTONIC. The
 * second form prints the current value of that clock.
 *
 * A thread prints "thread NUMBER CK_RV" to standard error whenever its result changes.
 */
#include "common/pkcs11/cryptoki.h"

#include <dlfcn.h>
#include <inttypes.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

enum { THREADS_MAX = 64, INTERVAL_US = 20000 };

static CK_FUNCTION_LIST *p11;
static CK_SLOT_ID slot;
static const char *pin;
static const char *label;
static atomic_bool is_terminated;

static struct counters {
    uint64_t ok;
    uint64_t errors;
    uint64_t last_ok_us;
    uint64_t longest_us;
    CK_RV last_rv;
} thread_counters[THREADS_MAX];

static uint64_t now_us(void)
{
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return (uint64_t)t.tv_sec * 1000000 + (uint64_t)t.tv_nsec / 1000;
}

static void on_term(int signal)
{
    (void)signal;
    is_terminated = true;
}

static CK_RV sign(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key)
{
    CK_MECHANISM ecdsa = {CKM_ECDSA, NULL, 0};
    CK_BYTE digest[32] = {7};
    CK_BYTE signature[64];
    CK_ULONG len = sizeof(signature);
    CK_RV rv = p11->C_SignInit(session, &ecdsa, key);

    return rv != CKR_OK ? rv : p11->C_Sign(session, digest, sizeof(digest), signature, &len);
}

static void *sign_thread(void *arg)
{
    struct counters *counters = arg;
    CK_OBJECT_CLASS class = CKO_PRIVATE_KEY;
    CK_ATTRIBUTE t[] = {{CKA_CLASS, &class, sizeof(class)},
                        {CKA_LABEL, (void *)(uintptr_t)label, strlen(label)}};
    CK_SESSION_HANDLE session;
    CK_OBJECT_HANDLE key;
    CK_ULONG n = 0;

    if (p11->C_OpenSession(slot, CKF_SERIAL_SESSION, NULL, NULL, &session) != CKR_OK)
        exit(1);

    CK_RV rv = p11->C_Login(session, CKU_USER, (CK_BYTE *)(uintptr_t)pin, strlen(pin));
    if ((rv != CKR_OK && rv != CKR_USER_ALREADY_LOGGED_IN) ||
        p11->C_FindObjectsInit(session, t, 2) != CKR_OK ||
        p11->C_FindObjects(session, &key, 1, &n) != CKR_OK ||
        p11->C_FindObjectsFinal(session) != CKR_OK || n != 1) {
        fprintf(stderr, "last_use: no key '%s'\n", label);
        exit(1);
    }

    CK_RV previous_rv = CKR_CANCEL;
    while (!is_terminated) {
        uint64_t began = now_us();
        rv = sign(session, key);
        uint64_t took = now_us() - began;
        if (took > counters->longest_us)
            counters->longest_us = took;
        if (rv != previous_rv)
            fprintf(stderr, "thread %td 0x%lx\n", counters - thread_counters, rv);

        previous_rv = rv;
        if (rv == CKR_OK) {
            counters->ok++;
            counters->last_ok_us = began;
        } else {
            counters->errors++;
            counters->last_rv = rv;
        }

        /* Sleep between calls, to leave CPU time to other tests. Do not sleep after a slow call: a
         * server that has just resumed should get a request before it hears from its peers. */
        if (took < INTERVAL_US)
            nanosleep(&(struct timespec){.tv_nsec = (long)(INTERVAL_US - took) * 1000}, NULL);
    }

    return NULL;
}

static void find_slot(const char *token)
{
    CK_SLOT_ID slots[64];
    CK_ULONG n = 64;
    size_t len = strlen(token);

    if (p11->C_GetSlotList(CK_TRUE, slots, &n) != CKR_OK)
        exit(1);

    for (CK_ULONG i = 0; i < n; i++) {
        CK_TOKEN_INFO info;
        if (p11->C_GetTokenInfo(slots[i], &info) == CKR_OK && memcmp(info.label, token, len) == 0 &&
            info.label[len] == ' ') {
            slot = slots[i];
            return;
        }
    }

    fprintf(stderr, "last_use: no token '%s'\n", token);
    exit(1);
}

int main(int argc, char **argv)
{
    struct counters sum = {0};
    pthread_t threads[THREADS_MAX];

    if (argc == 2 && strcmp(argv[1], "now") == 0) {
        printf("%" PRIu64 "\n", now_us());
        return 0;
    }

    int n_threads = argc == 6 ? atoi(argv[5]) : 0;
    if (n_threads < 1 || n_threads > THREADS_MAX) {
        fprintf(stderr, "usage: last_use MODULE TOKEN PIN LABEL THREADS\n");
        return 2;
    }

    void *module = dlopen(argv[1], RTLD_NOW);
    CK_RV (*get)(CK_FUNCTION_LIST **) = NULL;
    CK_C_INITIALIZE_ARGS init = {.flags = CKF_OS_LOCKING_OK};

    if (module != NULL)
        *(void **)&get = dlsym(module, "C_GetFunctionList");
    if (get == NULL || get(&p11) != CKR_OK || p11->C_Initialize(&init) != CKR_OK)
        return 1;

    pin = argv[3];
    label = argv[4];
    signal(SIGTERM, on_term);
    find_slot(argv[2]);

    for (int i = 0; i < n_threads; i++)
        pthread_create(&threads[i], NULL, sign_thread, &thread_counters[i]);

    for (int i = 0; i < n_threads; i++) {
        pthread_join(threads[i], NULL);
        sum.ok += thread_counters[i].ok;
        sum.errors += thread_counters[i].errors;
        sum.last_ok_us = thread_counters[i].last_ok_us > sum.last_ok_us
                             ? thread_counters[i].last_ok_us
                             : sum.last_ok_us;
        sum.longest_us = thread_counters[i].longest_us > sum.longest_us
                             ? thread_counters[i].longest_us
                             : sum.longest_us;
        sum.last_rv = thread_counters[i].last_rv != 0 ? thread_counters[i].last_rv : sum.last_rv;
    }

    printf("{\"ok\":%" PRIu64 ",\"errors\":%" PRIu64
           ",\"last_rv\":\"0x%lx\",\"last_ok_us\":%" PRIu64 ",\"longest_ms\":%" PRIu64 "}\n",
           sum.ok, sum.errors, sum.last_rv, sum.last_ok_us, sum.longest_us / 1000);
    return p11->C_Finalize(NULL) == CKR_OK ? 0 : 1;
}
