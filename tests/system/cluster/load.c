/* SPDX-License-Identifier: Apache-2.0
 *
 * The workload for fault tests. It starts one process per --conf. Their threads sign, read and
 * write data objects, create, use, find and destroy keys, and try wrong PINs, all on shared
 * objects. Every call is recorded in a history (history.h) for check_history.c, and totals are
 * printed as a line of JSON. After SIGTERM, a final pass reads every object, so that lost or
 * duplicated changes appear in the history.
 */
#include "cli/drill/load.h"
#include "tests/system/cluster/history.h"

#include <getopt.h>
#include <inttypes.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

enum {
    PROCESSES_MAX = 8,
    SIGNERS = 5, /* threads in each process */
    WRITERS = 2,
    KEY_WORKERS = 2,
    DATA = 6,                    /* data objects */
    KEYS = 12,                   /* key slots; each holds a succession of keys */
    ACCESSES_AFTER_DESTROY = 6,  /* accesses to a destroyed key before its slot is reused */
    RECOVERY_TIMEOUT_MS = 60000, /* how long the final pass waits for the cluster */
};
#define PIN_TOKEN "pins"
#define STABLE_KEY "bench-ecdsa" /* keymoot-bench --setup */

static struct {
    const char *module;
    const char *token;
    const char *pin;
    const char *so_pin;
    const char *history;
    const char *confs[PROCESSES_MAX];
    unsigned n_confs;
    unsigned pause_us;
} opt = {.pause_us = 4000};

/* Categories of calls in the JSON output. */
#define GROUPS(X) X(uses) X(changes) X(reads) X(logins)
enum group {
#define GROUP_ENUM(name) GROUP_##name,
    GROUPS(GROUP_ENUM)
#undef GROUP_ENUM
        N_GROUPS
};
static const enum group group_of[N_VERBS] = {
    [VERB_create] = GROUP_changes,   [VERB_destroy] = GROUP_changes,  [VERB_count] = GROUP_reads,
    [VERB_use] = GROUP_uses,         [VERB_write] = GROUP_changes,    [VERB_read] = GROUP_reads,
    [VERB_wrong_pin] = GROUP_logins, [VERB_reset_pin] = GROUP_logins, [VERB_locked] = GROUP_logins,
};

enum phase { PHASE_FREE, PHASE_CREATING, PHASE_EXISTS, PHASE_DESTROYING, PHASE_DESTROYED };

/* Shared by the processes. */
static struct shared {
    uint64_t start_ns;
    atomic_bool stop;
    atomic_uint n_started; /* processes whose threads all run */
    atomic_uint_fast64_t calls;
    atomic_uint_fast64_t errors;
    atomic_uint_fast64_t written;
    struct {
        atomic_uint_fast64_t calls;
        atomic_uint_fast64_t errors;
        atomic_uint_fast64_t longest_ns;
    } groups[N_GROUPS];
    struct {
        atomic_uint generation;
        atomic_uint phase;
        atomic_uint accesses;
    } keys[KEYS];
    atomic_uint guessing;
    atomic_uint is_resetting;
} *shared;

static CK_FUNCTION_LIST *p11;
static CK_SLOT_ID slot;
static CK_SLOT_ID pin_slot;
static CK_BBOOL yes = CK_TRUE;

struct worker {
    pthread_t thread;
    struct load_log log;
    CK_SESSION_HANDLE session;
    CK_OBJECT_HANDLE data[DATA];
    CK_OBJECT_HANDLE keys[KEYS];
    unsigned generations[KEYS];
    uint64_t random;
};

static void die(const char *what, CK_RV rv)
{
    fprintf(stderr, "load: %s: CKR 0x%lx\n", what, rv);
    exit(1);
}

static unsigned random_below(struct worker *w, unsigned limit)
{
    w->random ^= w->random << 13;
    w->random ^= w->random >> 7;
    w->random ^= w->random << 17;
    return (unsigned)(w->random >> 33) % limit;
}

/* --- recording calls --- */

static enum outcome outcome_of(CK_RV rv)
{
    switch (rv) {
    case CKR_OK:
        return OUTCOME_OK;
    case CKR_KEY_HANDLE_INVALID: /* there is no such object */
    case CKR_OBJECT_HANDLE_INVALID:
        return OUTCOME_REFUSED;
    default:
        return OUTCOME_UNKNOWN;
    }
}

/* Records a call that began at `start_ns` and has just returned `rv`. */
static void record_call(struct worker *w, enum verb verb, uint64_t object, uint64_t start_ns,
                        uint64_t value, CK_RV rv)
{
    load_record(
        &w->log,
        (struct load_call){
            .start_ns = start_ns, .object = object, .value = value, .rv = rv, .kind = verb});
    uint64_t took = w->log.calls[w->log.n - 1].end_ns - start_ns;
    enum group group = group_of[verb];
    uint_fast64_t longest = atomic_load(&shared->groups[group].longest_ns);

    while (took > longest &&
           !atomic_compare_exchange_weak(&shared->groups[group].longest_ns, &longest, took))
        ;
    atomic_fetch_add(&shared->groups[group].calls, 1);
    atomic_fetch_add(&shared->calls, 1);
    if (outcome_of(rv) != OUTCOME_UNKNOWN)
        return;

    atomic_fetch_add(&shared->groups[group].errors, 1);
    if (atomic_fetch_add(&shared->errors, 1) < 10)
        fprintf(stderr, "load: %s: CKR 0x%lx after %.0f ms\n",
                (const char *[]){"uses", "changes", "reads", "logins"}[group], rv,
                (double)took / 1e6);
}

/* --- keys --- */

static uint64_t key_of(unsigned key_slot, unsigned generation)
{
    return (uint64_t)generation * KEYS + key_slot + 1;
}

/* An outage leaves keys behind, so each run needs its own labels. Process ids repeat too soon for
 * that, so a label has the time at which the run started. */
static void key_label(uint64_t key, char ret[32])
{
    snprintf(ret, 32, "k%" PRIx64 "-%" PRIu64, shared->start_ns, key);
}

static void sign(struct worker *w, CK_OBJECT_HANDLE key)
{
    CK_BYTE digest[32] = {1};
    CK_BYTE signature[64];
    CK_ULONG len = sizeof(signature);
    CK_MECHANISM mech = {CKM_ECDSA, NULL, 0};
    uint64_t start = load_now_ns();
    CK_RV rv = p11->C_SignInit(w->session, &mech, key);

    if (rv == CKR_OK)
        rv = p11->C_Sign(w->session, digest, sizeof(digest), signature, &len);
    record_call(w, VERB_use, 0, start, 0, rv);
}

static void use_key(struct worker *w, unsigned key_slot)
{
    CK_BYTE in[16] = {0};
    CK_BYTE out[16];
    CK_BYTE iv[16] = {0};
    CK_ULONG len = sizeof(out);
    CK_MECHANISM mech = {CKM_AES_CBC, iv, sizeof(iv)};
    uint64_t start = load_now_ns();
    CK_RV rv = p11->C_EncryptInit(w->session, &mech, w->keys[key_slot]);

    if (rv == CKR_OK)
        rv = p11->C_Encrypt(w->session, in, sizeof(in), out, &len);
    record_call(w, VERB_use, key_of(key_slot, w->generations[key_slot]), start, 0, rv);
}

/* Finds objects with `label`. Returns the first handle and their number, counting at most 2. */
static CK_RV find_by_label(CK_SESSION_HANDLE session, const char *label, CK_OBJECT_HANDLE *ret,
                           CK_ULONG *ret_n)
{
    CK_ATTRIBUTE wanted = {CKA_LABEL, (void *)label, strlen(label)};
    CK_OBJECT_HANDLE found[2];
    CK_RV rv = p11->C_FindObjectsInit(session, &wanted, 1);

    if (rv != CKR_OK)
        return rv;

    *ret_n = 0;
    rv = p11->C_FindObjects(session, found, 2, ret_n);
    p11->C_FindObjectsFinal(session);
    if (rv == CKR_OK && *ret_n > 0)
        *ret = found[0];
    return rv;
}

static CK_ULONG count_key(struct worker *w, uint64_t key, CK_OBJECT_HANDLE *ret)
{
    char label[32];
    CK_ULONG n = 0;

    key_label(key, label);
    uint64_t start = load_now_ns();
    CK_RV rv = find_by_label(w->session, label, ret, &n);
    record_call(w, VERB_count, key, start, n, rv);
    return rv == CKR_OK ? n : 0;
}

static void make_key(struct worker *w, unsigned key_slot, unsigned generation)
{
    char label[32];
    uint64_t key = key_of(key_slot, generation);

    key_label(key, label);
    CK_ULONG len = 32;
    CK_MECHANISM mech = {CKM_AES_KEY_GEN, NULL, 0};
    CK_ATTRIBUTE t[] = {{CKA_TOKEN, &yes, 1},
                        {CKA_VALUE_LEN, &len, sizeof(len)},
                        {CKA_SENSITIVE, &yes, 1},
                        {CKA_ENCRYPT, &yes, 1},
                        {CKA_LABEL, label, strlen(label)}};
    uint64_t start = load_now_ns();
    CK_RV rv = p11->C_GenerateKey(w->session, &mech, t, 5, &w->keys[key_slot]);

    record_call(w, VERB_create, key, start, 0, rv);
    w->generations[key_slot] = generation;
    if (rv != CKR_OK)
        w->keys[key_slot] = 0;
}

/* Performs one step in the life cycle of a random key. All threads and processes share the keys. */
static void step_key(struct worker *w)
{
    unsigned key_slot = random_below(w, KEYS);
    unsigned generation = atomic_load(&shared->keys[key_slot].generation);
    unsigned expected = atomic_load(&shared->keys[key_slot].phase);
    if (expected == PHASE_FREE) {
        if (!atomic_compare_exchange_strong(&shared->keys[key_slot].phase, &expected,
                                            PHASE_CREATING))
            return;

        /* Another thread may have freed the slot since `generation` was read. */
        make_key(w, key_slot, atomic_load(&shared->keys[key_slot].generation));
        atomic_store(&shared->keys[key_slot].phase, PHASE_EXISTS);
        return;
    }

    bool is_known = w->keys[key_slot] && w->generations[key_slot] == generation;
    if (expected == PHASE_EXISTS && !is_known) {
        w->keys[key_slot] = 0;
        w->generations[key_slot] = generation;
        count_key(w, key_of(key_slot, generation), &w->keys[key_slot]);
        return;
    }

    if (expected == PHASE_EXISTS && random_below(w, 20) == 0 &&
        atomic_compare_exchange_strong(&shared->keys[key_slot].phase, &expected,
                                       PHASE_DESTROYING)) {
        uint64_t start = load_now_ns();
        CK_RV rv = p11->C_DestroyObject(w->session, w->keys[key_slot]);
        record_call(w, VERB_destroy, key_of(key_slot, generation), start, 0, rv);
        atomic_store(&shared->keys[key_slot].phase, PHASE_DESTROYED);
        return;
    }

    if (is_known && random_below(w, 5)) {
        use_key(w, key_slot);
    } else {
        CK_OBJECT_HANDLE any;
        count_key(w, key_of(key_slot, generation), &any);
    }

    if (expected == PHASE_DESTROYED &&
        atomic_fetch_add(&shared->keys[key_slot].accesses, 1) == ACCESSES_AFTER_DESTROY) {
        atomic_store(&shared->keys[key_slot].accesses, 0);
        atomic_fetch_add(&shared->keys[key_slot].generation, 1);
        atomic_store(&shared->keys[key_slot].phase, PHASE_FREE);
    }
}

/* --- data objects --- */

static void read_data(struct worker *w, unsigned i)
{
    uint64_t value = 0;
    CK_ATTRIBUTE t = {CKA_VALUE, &value, sizeof(value)};
    uint64_t start = load_now_ns();
    CK_RV rv = p11->C_GetAttributeValue(w->session, w->data[i], &t, 1);

    record_call(w, VERB_read, i, start, value, rv);
}

static void write_data(struct worker *w, unsigned i)
{
    uint64_t value = atomic_fetch_add(&shared->written, 1) + 1;
    CK_ATTRIBUTE t = {CKA_VALUE, &value, sizeof(value)};
    uint64_t start = load_now_ns();
    CK_RV rv = p11->C_SetAttributeValue(w->session, w->data[i], &t, 1);

    record_call(w, VERB_write, i, start, value, rv);
}

/* --- PINs: wrong attempts until the PIN locks, then a reset by the SO --- */

static void set_pin(struct worker *w, CK_SESSION_HANDLE session)
{
    uint64_t start = load_now_ns();
    CK_RV rv = p11->C_Login(session, CKU_SO, (CK_BYTE *)(uintptr_t)opt.so_pin, strlen(opt.so_pin));

    if (rv == CKR_OK) {
        rv = p11->C_InitPIN(session, (CK_BYTE *)(uintptr_t)opt.pin, strlen(opt.pin));
        p11->C_Logout(session);
    }

    record_call(w, VERB_reset_pin, 0, start, 0, rv);
}

/* Tries a wrong PIN. Attempts never overlap a reset, because the checker could not tell which
 * PIN they were counted against. An attempt that is still pending at a server is not counted
 * after the reset. */
static void guess(struct worker *w, CK_SESSION_HANDLE session)
{
    char pin[32];

    atomic_fetch_add(&shared->guessing, 1);
    if (atomic_load(&shared->is_resetting)) {
        atomic_fetch_sub(&shared->guessing, 1);
        return;
    }

    /* A repeated PIN would not be counted. */
    uint64_t start = load_now_ns();
    snprintf(pin, sizeof(pin), "%" PRIx64 "-%u", start, random_below(w, 1000000));
    CK_RV rv = p11->C_Login(session, CKU_USER, (CK_BYTE *)pin, strlen(pin));
    bool is_locked = rv == CKR_PIN_LOCKED;

    record_call(w, VERB_wrong_pin, 0, start, is_locked,
                is_locked || rv == CKR_PIN_INCORRECT ? CKR_OK : rv);
    if (is_locked)
        record_call(w, VERB_locked, 0, start, 0, CKR_OK);
    atomic_fetch_sub(&shared->guessing, 1);

    unsigned expected = 0;
    if (is_locked && atomic_compare_exchange_strong(&shared->is_resetting, &expected, 1)) {
        while (atomic_load(&shared->guessing) > 0)
            usleep(1000);

        set_pin(w, session);
        atomic_store(&shared->is_resetting, 0);
    }
}

/* --- threads --- */

/* A thread looks up its objects while others already load the cluster, with a timeout that may be
 * short. It therefore waits for an answer until the load is stopped. */
static bool is_cluster_busy(CK_RV rv)
{
    return rv == CKR_DEVICE_ERROR && !atomic_load(&shared->stop);
}

static void open_session(struct worker *w)
{
    CK_RV rv =
        p11->C_OpenSession(slot, CKF_SERIAL_SESSION | CKF_RW_SESSION, NULL, NULL, &w->session);

    if (rv != CKR_OK)
        die("C_OpenSession", rv);

    for (unsigned i = 0; i < DATA; i++) {
        char label[32];
        CK_ULONG n = 0;
        snprintf(label, sizeof(label), "data-%u", i);
        do
            rv = find_by_label(w->session, label, &w->data[i], &n);
        while (is_cluster_busy(rv));
        if (rv != CKR_OK || n != 1)
            die("finding the data objects", rv);
    }
}

static void *sign_thread(void *arg)
{
    struct worker *w = arg;
    CK_OBJECT_HANDLE found[2];
    CK_OBJECT_HANDLE key = 0;
    CK_OBJECT_CLASS class = CKO_PRIVATE_KEY;
    CK_ATTRIBUTE t[] = {{CKA_CLASS, &class, sizeof(class)},
                        {CKA_LABEL, STABLE_KEY, strlen(STABLE_KEY)}};
    CK_ULONG n = 0;
    CK_RV rv;

    do {
        rv = p11->C_FindObjectsInit(w->session, t, 2);
        if (rv == CKR_OK)
            rv = p11->C_FindObjects(w->session, found, 2, &n);
        p11->C_FindObjectsFinal(w->session);
    } while (is_cluster_busy(rv));
    if (rv != CKR_OK || n != 1)
        die("finding " STABLE_KEY, rv);

    for (key = found[0]; !atomic_load(&shared->stop); usleep(opt.pause_us))
        sign(w, key);
    return NULL;
}

static void *data_thread(void *arg)
{
    for (struct worker *w = arg; !atomic_load(&shared->stop); usleep(opt.pause_us))
        (random_below(w, 2) ? write_data : read_data)(w, random_below(w, DATA));
    return NULL;
}

static void *key_thread(void *arg)
{
    for (struct worker *w = arg; !atomic_load(&shared->stop); usleep(opt.pause_us))
        step_key(w);
    return NULL;
}

static void *pin_thread(void *arg)
{
    struct worker *w = arg;
    CK_SESSION_HANDLE session;
    CK_RV rv = load_slot(p11, PIN_TOKEN, &pin_slot)
                   ? p11->C_OpenSession(pin_slot, CKF_SERIAL_SESSION | CKF_RW_SESSION, NULL, NULL,
                                        &session)
                   : CKR_TOKEN_NOT_PRESENT;

    if (rv != CKR_OK)
        die("C_OpenSession", rv);

    for (; !atomic_load(&shared->stop); usleep(opt.pause_us * 4))
        guess(w, session);
    return NULL;
}

static void start_module(const char *conf)
{
    CK_SESSION_HANDLE session;
    CK_RV rv;

    setenv("KEYMOOT_CONF", conf, true);
    struct km_error error = {0};
    if (load_module(opt.module, &p11, &error) != KM_OK) {
        fprintf(stderr, "load: %s: %s\n", opt.module, error.cause);
        exit(1);
    }

    if (!load_slot(p11, opt.token, &slot))
        die("no such token", CKR_TOKEN_NOT_PRESENT);
    if ((rv = p11->C_OpenSession(slot, CKF_SERIAL_SESSION | CKF_RW_SESSION, NULL, NULL,
                                 &session)) != CKR_OK ||
        (rv = p11->C_Login(session, CKU_USER, (CK_BYTE *)(uintptr_t)opt.pin, strlen(opt.pin))) !=
            CKR_OK)
        die("C_Login", rv);
}

/* Writes the calls of `n` workers to this process's history file. */
static void write_history(unsigned process, const struct worker *workers, unsigned n)
{
    static const char *const verbs[] = {
#define HISTORY_NAME(name) #name,
        HISTORY_VERBS(HISTORY_NAME)
#undef HISTORY_NAME
    };

    static const char *const outcomes[] = {"ok", "refused", "unknown"};
    static const char *const kinds[] = {
        [VERB_create] = "key",    [VERB_destroy] = "key",   [VERB_count] = "key",
        [VERB_use] = "key",       [VERB_write] = "data",    [VERB_read] = "data",
        [VERB_wrong_pin] = "pin", [VERB_reset_pin] = "pin", [VERB_locked] = "pin",
    };
    char path[4096];

    snprintf(path, sizeof(path), "%s.%u", opt.history, process);
    FILE *out = fopen(path, "w");
    for (unsigned i = 0; out && i < n; i++)
        for (size_t j = 0; j < workers[i].log.n; j++) {
            const struct load_call *c = &workers[i].log.calls[j];
            fprintf(out, "%s-%" PRIu64 " %s %" PRIu64 " %" PRIu64 " %" PRIu64 " %s\n",
                    kinds[c->kind], c->object, verbs[c->kind], c->start_ns, c->end_ns, c->value,
                    outcomes[outcome_of(c->rv)]);
        }

    if (!out || fclose(out) != 0) {
        perror(path);
        exit(1);
    }
}

static int run_process(unsigned process)
{
    static void *(*const jobs[])(void *) = {sign_thread, data_thread, key_thread, pin_thread};
    static const unsigned numbers[] = {SIGNERS, WRITERS, KEY_WORKERS, 1};
    static struct worker workers[SIGNERS + WRITERS + KEY_WORKERS + 1];
    unsigned n = 0;

    start_module(opt.confs[process]);
    for (unsigned job = 0; job < 4; job++)
        for (unsigned i = 0; i < numbers[job]; i++, n++) {
            workers[n].random = (uint64_t)getpid() * 1000003 + n + 1;
            open_session(&workers[n]);
            if (pthread_create(&workers[n].thread, NULL, jobs[job], &workers[n]) != 0)
                die("pthread_create", CKR_HOST_MEMORY);
        }

    atomic_fetch_add(&shared->n_started, 1);
    for (unsigned i = 0; i < n; i++)
        pthread_join(workers[i].thread, NULL);
    write_history(process, workers, n);
    return 0;
}

/* Reads the final state of every object after the load has ended and the cluster has recovered. */
static int final_pass(unsigned process)
{
    (void)process;
    static struct worker w;
    start_module(opt.confs[0]);
    open_session(&w);

    uint64_t until = load_now_ns() + RECOVERY_TIMEOUT_MS * (uint64_t)1000000;
    for (unsigned i = 0; i < DATA; i++)
        do
            read_data(&w, i);
        while (w.log.calls[w.log.n - 1].rv != CKR_OK && load_now_ns() < until);

    for (unsigned key_slot = 0; key_slot < KEYS; key_slot++)
        for (unsigned g = 0; g <= atomic_load(&shared->keys[key_slot].generation); g++) {
            CK_OBJECT_HANDLE key = 0;
            if (count_key(&w, key_of(key_slot, g), &key) == 1 &&
                g == atomic_load(&shared->keys[key_slot].generation))
                p11->C_DestroyObject(w.session, key);
        }

    for (size_t i = 0; i < w.log.n; i++)
        if (w.log.calls[i].kind == VERB_count && outcome_of(w.log.calls[i].rv) == OUTCOME_UNKNOWN)
            die("the final pass over the keys", w.log.calls[i].rv);
    write_history(opt.n_confs, &w, 1);
    return 0;
}

/* Creates the token for the PIN attempts and the data objects, or resets them to the initial
 * state that the checker assumes. */
static int set_up(unsigned process)
{
    (void)process;
    CK_SESSION_HANDLE session;
    CK_SLOT_ID free_slot;
    CK_UTF8CHAR label[33];
    CK_RV rv;

    start_module(opt.confs[0]);
    snprintf((char *)label, sizeof(label), "%-32s", PIN_TOKEN);
    if (!load_slot(p11, PIN_TOKEN, &pin_slot)) {
        if (!load_slot(p11, "", &free_slot))
            die("no free slot", CKR_SLOT_ID_INVALID);
        if ((rv = p11->C_InitToken(free_slot, (CK_BYTE *)(uintptr_t)opt.so_pin, strlen(opt.so_pin),
                                   label)) != CKR_OK)
            die("C_InitToken", rv);
        pin_slot = free_slot;
    }

    if ((rv = p11->C_OpenSession(pin_slot, CKF_SERIAL_SESSION | CKF_RW_SESSION, NULL, NULL,
                                 &session)) != CKR_OK)
        die("C_OpenSession", rv);

    struct worker w = {0};
    set_pin(&w, session);
    if (w.log.calls[0].rv != CKR_OK)
        die("C_InitPIN", w.log.calls[0].rv);

    free(w.log.calls);
    if ((rv = p11->C_OpenSession(slot, CKF_SERIAL_SESSION | CKF_RW_SESSION, NULL, NULL,
                                 &session)) != CKR_OK)
        die("C_OpenSession", rv);

    for (unsigned i = 0; i < DATA; i++) {
        char name[32];
        uint64_t value = 0;
        CK_ULONG n;
        CK_OBJECT_HANDLE object;
        CK_OBJECT_CLASS class = CKO_DATA;
        int len = snprintf(name, sizeof(name), "data-%u", i);
        CK_ATTRIBUTE t[] = {{CKA_CLASS, &class, sizeof(class)},
                            {CKA_TOKEN, &yes, 1},
                            {CKA_LABEL, name, (CK_ULONG)len},
                            {CKA_VALUE, &value, sizeof(value)},
                            {CKA_PRIVATE, &(CK_BBOOL){CK_FALSE}, 1}};
        if ((rv = find_by_label(session, name, &object, &n)) == CKR_OK && n > 0)
            rv = p11->C_SetAttributeValue(session, object, &t[3], 1);
        else if (rv == CKR_OK)
            rv = p11->C_CreateObject(session, t, 5, &object);
        if (rv != CKR_OK)
            die("creating the data objects", rv);
    }

    return 0;
}

static pid_t start(int (*job)(unsigned), unsigned process)
{
    pid_t pid = fork();
    if (pid == 0) {
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        signal(SIGINT, SIG_IGN);
        exit(job(process));
    }

    return pid;
}

static bool wait_for(unsigned n)
{
    bool ok = true;
    int status;

    for (; n > 0; n--)
        ok &= wait(&status) > 0 && WIFEXITED(status) && WEXITSTATUS(status) == 0;
    return ok;
}

static void report(void)
{
    static const char *const names[] = {
#define GROUP_NAME(name) #name,
        GROUPS(GROUP_NAME)
#undef GROUP_NAME
    };

    printf("{\"calls\":%" PRIuFAST64 ",\"errors\":%" PRIuFAST64, atomic_load(&shared->calls),
           atomic_load(&shared->errors));
    for (int i = 0; i < N_GROUPS; i++)
        printf(",\"%s\":%" PRIuFAST64 ",\"%s_errors\":%" PRIuFAST64 ",\"%s_longest_ms\":%.0f",
               names[i], atomic_load(&shared->groups[i].calls), names[i],
               atomic_load(&shared->groups[i].errors), names[i],
               (double)atomic_load(&shared->groups[i].longest_ns) / 1e6);
    printf("}\n");
}

int main(int argc, char **argv)
{
    static const struct option options[] = {
        {"module", 1, 0, 'm'},   {"token", 1, 0, 't'},
        {"pin", 1, 0, 'p'},      {"so-pin", 1, 0, 'S'},
        {"conf", 1, 0, 'c'},     {"history", 1, 0, 'h'},
        {"pause-us", 1, 0, 'u'}, {0},
    };
    int c;

    while ((c = getopt_long(argc, argv, "", options, NULL)) != -1)
        switch (c) {
        case 'm':
            opt.module = optarg;
            break;
        case 't':
            opt.token = optarg;
            break;
        case 'p':
            opt.pin = optarg;
            break;
        case 'S':
            opt.so_pin = optarg;
            break;
        case 'h':
            opt.history = optarg;
            break;
        case 'u':
            opt.pause_us = (unsigned)atoi(optarg);
            break;
        case 'c':
            if (opt.n_confs < PROCESSES_MAX)
                opt.confs[opt.n_confs++] = optarg;
            break;
        default:
            return 2;
        }

    if (!opt.module || !opt.token || !opt.pin || !opt.so_pin || !opt.n_confs || !opt.history) {
        fputs("usage: load --module FILE --token LABEL --pin PIN --so-pin PIN --conf "
              "CLIENT.CONF... --history PREFIX\n",
              stderr);
        return 2;
    }

    shared = mmap(NULL, sizeof(*shared), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (shared == MAP_FAILED)
        return 1;

    shared->start_ns = load_now_ns();
    start(set_up, 0);
    bool ok = wait_for(1);
    if (!ok)
        return 1;

    sigset_t stop;
    sigemptyset(&stop);
    sigaddset(&stop, SIGTERM);
    sigaddset(&stop, SIGCHLD);
    sigprocmask(SIG_BLOCK, &stop, NULL);

    for (unsigned i = 0; i < opt.n_confs; i++)
        start(run_process, i);

    /* Tests inject a fault once there is progress, and the set-up does not tolerate one. */
    const struct timespec tick = {0, 100 * 1000 * 1000};
    while (sigtimedwait(&stop, NULL, &tick) < 0)
        if (atomic_load(&shared->n_started) == opt.n_confs)
            fprintf(stderr, "progress %" PRIuFAST64 "\n", atomic_load(&shared->calls));
    atomic_store(&shared->stop, true);
    ok = wait_for(opt.n_confs);
    report();
    fflush(stdout);
    start(final_pass, 0);
    return !wait_for(1) || !ok;
}
