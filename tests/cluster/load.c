/* SPDX-License-Identifier: Apache-2.0
 *
 * load: programs under a cluster that is in trouble. One process for each --conf, each with threads
 * that sign, write and read data objects, make, use, find and destroy keys and guess PINs, all on
 * the same objects. Every call and answer goes to the history (history.h), which explain.c judges;
 * a line of JSON says what the programs noticed. It runs until SIGTERM; then a last look at every
 * object finds what was lost or done twice.
 */
#include "cli/load.h"
#include "tests/cluster/history.h"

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
    KEEPERS = 2,
    DATA = 6,        /* data objects */
    KEYS = 12,       /* keys at a time; each place has one key after the other */
    LAST_LOOKS = 6,  /* at a key that is gone, before the next one takes its place */
    CALM_MS = 60000, /* the last look waits so long for the cluster */
};
#define PIN_TOKEN "pins"
#define STABLE_KEY "bench-ecdsa" /* keymoot-bench --setup */

static struct {
    const char *module, *token, *pin, *so_pin, *history;
    const char *confs[PROCESSES_MAX];
    unsigned n_confs, pause_us;
} opt = {.pause_us = 4000};

/* What an operator would call these calls, for the JSON line. */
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
    [VERB_wrong_pin] = GROUP_logins, [VERB_reset_pin] = GROUP_logins,
};

enum phase { PHASE_FREE, PHASE_MADE_NOW, PHASE_THERE, PHASE_GOING, PHASE_GONE };

/* Shared by the processes. */
static struct shared {
    atomic_bool stop;
    atomic_uint_fast64_t calls, errors, written;
    struct {
        atomic_uint_fast64_t calls, errors, longest_ns;
    } groups[N_GROUPS];
    struct {
        atomic_uint generation, phase, looks;
    } keys[KEYS];
    atomic_uint guessing, is_resetting;
} *shared;

static CK_FUNCTION_LIST *p11;
static CK_SLOT_ID slot, pin_slot;
static CK_BBOOL yes = CK_TRUE;

struct worker {
    pthread_t thread;
    struct load_log log;
    CK_SESSION_HANDLE session;
    CK_OBJECT_HANDLE data[DATA], keys[KEYS];
    unsigned generations[KEYS];
    uint64_t random;
};

static void die(const char *what, CK_RV rv)
{
    fprintf(stderr, "load: %s: CKR 0x%lx\n", what, rv);
    exit(1);
}

static unsigned dice(struct worker *w, unsigned sides)
{
    w->random ^= w->random << 13;
    w->random ^= w->random >> 7;
    w->random ^= w->random << 17;
    return (unsigned)(w->random >> 33) % sides;
}

/* --- what was heard --- */

static enum heard heard(CK_RV rv)
{
    switch (rv) {
    case CKR_OK:
        return HEARD_ok;
    case CKR_KEY_HANDLE_INVALID: /* there is no such object */
    case CKR_OBJECT_HANDLE_INVALID:
        return HEARD_no;
    default:
        return HEARD_lost;
    }
}

/* Notes a call that began at `start_ns` and has just returned `rv`. */
static void note(struct worker *w, enum verb verb, uint64_t object, uint64_t start_ns,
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
    if (heard(rv) != HEARD_lost)
        return;

    atomic_fetch_add(&shared->groups[group].errors, 1);
    if (atomic_fetch_add(&shared->errors, 1) < 10)
        fprintf(stderr, "load: %s: CKR 0x%lx after %.0f ms\n",
                (const char *[]){"uses", "changes", "reads", "logins"}[group], rv,
                (double)took / 1e6);
}

/* --- keys --- */

static uint64_t key_of(unsigned place, unsigned generation)
{
    return (uint64_t)generation * KEYS + place + 1;
}
static void key_label(uint64_t key, char ret[32])
{
    snprintf(ret, 32, "k%ld-%" PRIu64, (long)getppid(), key);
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
    note(w, VERB_use, 0, start, 0, rv);
}

static void use_key(struct worker *w, unsigned place)
{
    CK_BYTE in[16] = {0};
    CK_BYTE out[16];
    CK_BYTE iv[16] = {0};
    CK_ULONG len = sizeof(out);
    CK_MECHANISM mech = {CKM_AES_CBC, iv, sizeof(iv)};
    uint64_t start = load_now_ns();
    CK_RV rv = p11->C_EncryptInit(w->session, &mech, w->keys[place]);

    if (rv == CKR_OK)
        rv = p11->C_Encrypt(w->session, in, sizeof(in), out, &len);
    note(w, VERB_use, key_of(place, w->generations[place]), start, 0, rv);
}

static CK_ULONG count_key(struct worker *w, uint64_t key, CK_OBJECT_HANDLE *ret)
{
    char label[32];
    CK_ULONG n = 0;

    key_label(key, label);
    uint64_t start = load_now_ns();
    CK_RV rv = load_find(p11, w->session, label, ret, &n);
    note(w, VERB_count, key, start, n, rv);
    return rv == CKR_OK ? n : 0;
}

static void make_key(struct worker *w, unsigned place, unsigned generation)
{
    char label[32];
    uint64_t key = key_of(place, generation);

    key_label(key, label);
    CK_ULONG len = 32;
    CK_MECHANISM mech = {CKM_AES_KEY_GEN, NULL, 0};
    CK_ATTRIBUTE t[] = {{CKA_TOKEN, &yes, 1},
                        {CKA_VALUE_LEN, &len, sizeof(len)},
                        {CKA_SENSITIVE, &yes, 1},
                        {CKA_ENCRYPT, &yes, 1},
                        {CKA_LABEL, label, strlen(label)}};
    uint64_t start = load_now_ns();
    CK_RV rv = p11->C_GenerateKey(w->session, &mech, t, 5, &w->keys[place]);

    note(w, VERB_create, key, start, 0, rv);
    w->generations[place] = generation;
    if (rv != CKR_OK)
        w->keys[place] = 0;
}

/* One step in the life of a key that other threads and processes know, too. */
static void keep(struct worker *w)
{
    unsigned place = dice(w, KEYS), generation = atomic_load(&shared->keys[place].generation),
             expected = atomic_load(&shared->keys[place].phase);
    if (expected == PHASE_FREE) {
        if (!atomic_compare_exchange_strong(&shared->keys[place].phase, &expected, PHASE_MADE_NOW))
            return;

        make_key(w, place, generation);
        atomic_store(&shared->keys[place].phase, PHASE_THERE);
        return;
    }

    bool is_known = w->keys[place] && w->generations[place] == generation;
    if (expected == PHASE_THERE && !is_known) {
        w->keys[place] = 0;
        w->generations[place] = generation;
        count_key(w, key_of(place, generation), &w->keys[place]);
        return;
    }

    if (expected == PHASE_THERE && dice(w, 20) == 0 &&
        atomic_compare_exchange_strong(&shared->keys[place].phase, &expected, PHASE_GOING)) {
        uint64_t start = load_now_ns();
        CK_RV rv = p11->C_DestroyObject(w->session, w->keys[place]);
        note(w, VERB_destroy, key_of(place, generation), start, 0, rv);
        atomic_store(&shared->keys[place].phase, PHASE_GONE);
        return;
    }

    if (is_known && dice(w, 5)) {
        use_key(w, place);
    } else {
        CK_OBJECT_HANDLE any;
        count_key(w, key_of(place, generation), &any);
    }

    if (expected == PHASE_GONE && atomic_fetch_add(&shared->keys[place].looks, 1) == LAST_LOOKS) {
        atomic_store(&shared->keys[place].looks, 0);
        atomic_fetch_add(&shared->keys[place].generation, 1);
        atomic_store(&shared->keys[place].phase, PHASE_FREE);
    }
}

/* --- data objects --- */

static void read_data(struct worker *w, unsigned i)
{
    uint64_t value = 0;
    CK_ATTRIBUTE t = {CKA_VALUE, &value, sizeof(value)};
    uint64_t start = load_now_ns();
    CK_RV rv = p11->C_GetAttributeValue(w->session, w->data[i], &t, 1);

    note(w, VERB_read, i, start, value, rv);
}

static void write_data(struct worker *w, unsigned i)
{
    uint64_t value = atomic_fetch_add(&shared->written, 1) + 1;
    CK_ATTRIBUTE t = {CKA_VALUE, &value, sizeof(value)};
    uint64_t start = load_now_ns();
    CK_RV rv = p11->C_SetAttributeValue(w->session, w->data[i], &t, 1);

    note(w, VERB_write, i, start, value, rv);
}

/* --- PINs: guessed until they are locked, then set anew by the SO --- */

static void set_pin(struct worker *w, CK_SESSION_HANDLE session)
{
    uint64_t start = load_now_ns();
    CK_RV rv = p11->C_Login(session, CKU_SO, (CK_BYTE *)(uintptr_t)opt.so_pin, strlen(opt.so_pin));

    if (rv == CKR_OK) {
        rv = p11->C_InitPIN(session, (CK_BYTE *)(uintptr_t)opt.pin, strlen(opt.pin));
        p11->C_Logout(session);
    }

    note(w, VERB_reset_pin, 0, start, 0, rv);
}

/* No guess is under way while the PIN is set: which PIN it was counted at, nobody could say. What
 * is left of it at servers counts nowhere any more. */
static void guess(struct worker *w, CK_SESSION_HANDLE session)
{
    char pin[32];

    atomic_fetch_add(&shared->guessing, 1);
    if (atomic_load(&shared->is_resetting)) {
        atomic_fetch_sub(&shared->guessing, 1);
        return;
    }

    snprintf(pin, sizeof(pin), "wrong-%u", dice(w, 1000000));
    uint64_t start = load_now_ns();
    CK_RV rv = p11->C_Login(session, CKU_USER, (CK_BYTE *)pin, strlen(pin));
    bool is_locked = rv == CKR_PIN_LOCKED;

    note(w, VERB_wrong_pin, 0, start, is_locked,
         is_locked || rv == CKR_PIN_INCORRECT ? CKR_OK : rv);
    atomic_fetch_sub(&shared->guessing, 1);

    unsigned nobody = 0;
    if (is_locked && atomic_compare_exchange_strong(&shared->is_resetting, &nobody, 1)) {
        while (atomic_load(&shared->guessing) > 0)
            usleep(1000);

        set_pin(w, session);
        atomic_store(&shared->is_resetting, 0);
    }
}

/* --- threads --- */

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
        rv = load_find(p11, w->session, label, &w->data[i], &n);
        if (rv != CKR_OK || n != 1)
            die("finding the data objects", rv);
    }
}

static void *sign_on(void *arg)
{
    struct worker *w = arg;
    CK_OBJECT_HANDLE found[2];
    CK_OBJECT_HANDLE key = 0;
    CK_OBJECT_CLASS class = CKO_PRIVATE_KEY;
    CK_ATTRIBUTE t[] = {{CKA_CLASS, &class, sizeof(class)},
                        {CKA_LABEL, STABLE_KEY, strlen(STABLE_KEY)}};
    CK_ULONG n = 0;
    CK_RV rv = p11->C_FindObjectsInit(w->session, t, 2);

    if (rv == CKR_OK)
        rv = p11->C_FindObjects(w->session, found, 2, &n);
    p11->C_FindObjectsFinal(w->session);
    if (rv != CKR_OK || n != 1)
        die("finding " STABLE_KEY, rv);

    for (key = found[0]; !atomic_load(&shared->stop); usleep(opt.pause_us))
        sign(w, key);
    return NULL;
}
static void *write_on(void *arg)
{
    for (struct worker *w = arg; !atomic_load(&shared->stop); usleep(opt.pause_us))
        (dice(w, 2) ? write_data : read_data)(w, dice(w, DATA));
    return NULL;
}
static void *keep_on(void *arg)
{
    for (struct worker *w = arg; !atomic_load(&shared->stop); usleep(opt.pause_us))
        keep(w);
    return NULL;
}
static void *guess_on(void *arg)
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
        fprintf(stderr, "load: %s: %s\n", opt.module, error.reason);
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

/* The threads' calls as history. */
static void write_history(unsigned process, const struct worker *workers, unsigned n)
{
    static const char *const verbs[] = {
#define HISTORY_NAME(name) #name,
        HISTORY_VERBS(HISTORY_NAME)
#undef HISTORY_NAME
    };

    static const char *const answers[] = {"ok", "refused", "unknown"};
    static const char *const kinds[] = {
        [VERB_create] = "key",    [VERB_destroy] = "key",   [VERB_count] = "key",
        [VERB_use] = "key",       [VERB_write] = "data",    [VERB_read] = "data",
        [VERB_wrong_pin] = "pin", [VERB_reset_pin] = "pin",
    };
    char path[4096];

    snprintf(path, sizeof(path), "%s.%u", opt.history, process);
    FILE *out = fopen(path, "w");
    for (unsigned i = 0; out && i < n; i++)
        for (size_t j = 0; j < workers[i].log.n; j++) {
            const struct load_call *c = &workers[i].log.calls[j];
            fprintf(out, "%s-%" PRIu64 " %s %" PRIu64 " %" PRIu64 " %" PRIu64 " %s\n",
                    kinds[c->kind], c->object, verbs[c->kind], c->start_ns, c->end_ns, c->value,
                    answers[heard(c->rv)]);
        }

    if (!out || fclose(out) != 0) {
        perror(path);
        exit(1);
    }
}

static int run_process(unsigned process)
{
    static void *(*const jobs[])(void *) = {sign_on, write_on, keep_on, guess_on};
    static const unsigned numbers[] = {SIGNERS, WRITERS, KEEPERS, 1};
    static struct worker workers[SIGNERS + WRITERS + KEEPERS + 1];
    unsigned n = 0;

    start_module(opt.confs[process]);
    for (unsigned job = 0; job < 4; job++)
        for (unsigned i = 0; i < numbers[job]; i++, n++) {
            workers[n].random = (uint64_t)getpid() * 1000003 + n + 1;
            open_session(&workers[n]);
            if (pthread_create(&workers[n].thread, NULL, jobs[job], &workers[n]) != 0)
                die("pthread_create", CKR_HOST_MEMORY);
        }

    for (unsigned i = 0; i < n; i++)
        pthread_join(workers[i].thread, NULL);
    write_history(process, workers, n);
    return 0;
}

/* After the load, when the cluster is whole again: what is really there. */
static int last_look(unsigned process)
{
    (void)process;
    static struct worker w;
    start_module(opt.confs[0]);
    open_session(&w);

    uint64_t until = load_now_ns() + CALM_MS * (uint64_t)1000000;
    for (unsigned i = 0; i < DATA; i++)
        do
            read_data(&w, i);
        while (w.log.calls[w.log.n - 1].rv != CKR_OK && load_now_ns() < until);

    for (unsigned place = 0; place < KEYS; place++)
        for (unsigned g = 0; g <= atomic_load(&shared->keys[place].generation); g++) {
            CK_OBJECT_HANDLE key = 0;
            if (count_key(&w, key_of(place, g), &key) == 1 &&
                g == atomic_load(&shared->keys[place].generation))
                p11->C_DestroyObject(w.session, key);
        }

    for (size_t i = 0; i < w.log.n; i++)
        if (w.log.calls[i].kind == VERB_count && heard(w.log.calls[i].rv) == HEARD_lost)
            die("the last look at the keys", w.log.calls[i].rv);
    write_history(opt.n_confs, &w, 1);
    return 0;
}

/* The token with the PIN that is guessed, and the data objects: made where missing, and as a
 * history begins. */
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
                            {CKA_VALUE, &value, sizeof(value)}};
        if ((rv = load_find(p11, session, name, &object, &n)) == CKR_OK && n > 0)
            rv = p11->C_SetAttributeValue(session, object, &t[3], 1);
        else if (rv == CKR_OK)
            rv = p11->C_CreateObject(session, t, 4, &object);
        if (rv != CKR_OK)
            die("making the data objects", rv);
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

    const struct timespec tick = {0, 100 * 1000 * 1000};
    while (sigtimedwait(&stop, NULL, &tick) < 0)
        fprintf(stderr, "progress %" PRIuFAST64 "\n", atomic_load(&shared->calls));
    atomic_store(&shared->stop, true);
    ok = wait_for(opt.n_confs);
    report();
    fflush(stdout);
    start(last_look, 0);
    return !wait_for(1) || !ok;
}
