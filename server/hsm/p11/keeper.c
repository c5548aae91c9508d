/* SPDX-License-Identifier: Apache-2.0
 *
 * One thread keeps one child process. It alone starts, asks and kills; callers only report by closing what failed and
 * waking it. A PIN that was refused is never sent again, and one that never worked is not sent again after a process
 * died with it.
 */
#include "keeper.h"

#include "child_spawn.h"
#include "post.h"
#include "talk.h"

#include "../../../common/clock.h"
#include "../../../common/log.h"

#include <errno.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define PAIRS_MAX (KM_HSM_SESSIONS_MAX + 2)
#define QUEUE 64 /* uses that wait for a library which computes itself: RSA-4096 takes it 8 ms */
#define BUSY_MAX (2 * KM_HSM_SESSIONS_MAX) /* calls to a process that has just ended may still be on their way back */
#define OPEN_MS 15000                      /* loading a vendor's library and reaching its HSM */
#define PROBE_MS 250                       /* between two questions after its health */
#define SLOW_MS 700  /* an answer that takes longer takes the server out of key use; with PROBE_MS below a second */
#define HUNG_MS 1500 /* and this much longer ends the process */
#define CALL_MS 2000
#define BYTES_PER_MS 4096 /* at least, of long messages: with less, a program could end the process at will */
#define GENERATE_MS 60000 /* RSA-4096 took 10 s in SoftHSMv2 */
#define WAIT_MS 2000      /* for a session, when all are in use */
#define BACK_OFF_MIN_MS 50
#define BACK_OFF_MAX_MS 1000
#define END_MS 500 /* for C_Finalize */

struct offer {
    CK_MECHANISM_TYPE type;
    CK_MECHANISM_INFO info;
};

struct km_keeper {
    struct km_hsm_conf conf;
    Kmh__Conf *copy; /* holds what `conf` points to */
    pthread_t thread;
    pthread_mutex_t lock; /* of everything below */
    pthread_cond_t wake;  /* the keeper: something is wrong, or it has to stop */
    pthread_cond_t free;  /* callers: a session is free, or the state changed */
    struct km_hsm_status status;
    struct offer *offers;
    size_t n_offers;
    struct km_talk idle[KM_HSM_SESSIONS_MAX];
    size_t n_idle;
    int busy[BUSY_MAX]; /* descriptors that callers have now; closed under the lock only */
    size_t n_busy;
    unsigned generation;              /* of child processes: what belongs to an older one is closed */
    char trouble[KM_HSM_MESSAGE_MAX]; /* why the process has to be replaced; empty: it has not */
    bool stops;

    pid_t pid; /* 0: none; reaped under the lock, so that it is nobody else's */

    /* the keeper's thread only */
    struct km_talk control;
    bool did_log_in;

    struct km_post *post;
};

static void set_state(struct km_keeper *keeper, enum km_hsm_state state, const char *reason)
{
    enum km_hsm_state old;

    pthread_mutex_lock(&keeper->lock);
    old = keeper->status.state;
    keeper->status.state = state;
    snprintf(keeper->status.reason, sizeof(keeper->status.reason), "%s", reason);
    pthread_cond_broadcast(&keeper->free);
    pthread_mutex_unlock(&keeper->lock);
    if (old == state)
        return;
    if (state == KM_HSM_UP)
        km_log(KM_LOG_INFO, "the HSM %s is in use", keeper->conf.token);
    else
        km_log(KM_LOG_ERROR, "the HSM %s is %s: %s", keeper->conf.token,
               state == KM_HSM_STOPPED ? "not used until an operator mends this and starts the server again" : "away",
               reason);
}

/* --- the child process --- */

/* The last of the `n` descriptors is the shared memory. */
static int spawn(struct km_keeper *keeper, const int *fds, unsigned n)
{
    pthread_mutex_lock(&keeper->lock);
    int rc = keeper->stops ? ECANCELED : km_child_spawn(keeper->conf.program, fds, n, n - 1, &keeper->pid);
    if (rc != 0)
        keeper->pid = 0;
    pthread_mutex_unlock(&keeper->lock);
    return rc;
}

/* With `n` pairs for one call at a time each, and the post's. */
static enum km_err start(struct km_keeper *keeper, struct km_talk *talks, unsigned n, char *message)
{
    int theirs[PAIRS_MAX + 1], pair[2], memory = km_trays_make(n), rc = 0;
    unsigned made = 0;

    for (; memory >= 0 && made <= n; made++) {
        if (socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, pair) != 0)
            break;
        km_talk_init(&talks[made], pair[0]);
        if (made > 0 && made < n)
            km_trays_init(&talks[made].trays, memory, made, false /* child */);
        theirs[made] = pair[1];
    }
    theirs[made] = memory;
    rc = made > n ? spawn(keeper, theirs, made + 1) : errno;
    if (memory >= 0)
        close(memory);
    for (unsigned i = 0; i < made; i++)
        close(theirs[i]);
    if (rc == 0) {
        km_post_open(keeper->post, talks[n].fd);
        return KM_OK;
    }
    for (unsigned i = 0; i < made; i++)
        km_talk_fini(&talks[i]);
    snprintf(message, KM_HSM_MESSAGE_MAX, "no process for the HSM's library: %s", strerror(rc));
    return KM_ERR_IO;
}

static bool has_ended(struct km_keeper *keeper)
{
    bool is_gone;

    pthread_mutex_lock(&keeper->lock);
    if (keeper->pid > 0 && waitpid(keeper->pid, NULL, WNOHANG) != 0)
        keeper->pid = 0;
    is_gone = keeper->pid == 0;
    pthread_mutex_unlock(&keeper->lock);
    return is_gone;
}

static void kill_child(struct km_keeper *keeper)
{
    pthread_mutex_lock(&keeper->lock);
    if (keeper->pid > 0)
        kill(keeper->pid, SIGKILL);
    pthread_mutex_unlock(&keeper->lock);
}

/* The process ends by itself when its pairs are closed; one that hangs does not. Callers that wait for it go on at
 * once. */
static void end(struct km_keeper *keeper)
{
    struct timespec tick = {0, 5000000};
    struct km_talk closed[KM_HSM_SESSIONS_MAX];
    size_t n;

    pthread_mutex_lock(&keeper->lock);
    n = keeper->n_idle;
    memcpy(closed, keeper->idle, n * sizeof(closed[0]));
    keeper->n_idle = 0;
    keeper->generation++;
    for (size_t i = 0; i < keeper->n_busy; i++)
        shutdown(keeper->busy[i], SHUT_RDWR);
    pthread_mutex_unlock(&keeper->lock);
    for (size_t i = 0; i < n; i++)
        km_talk_fini(&closed[i]);
    km_talk_fini(&keeper->control);
    km_post_close(keeper->post);
    for (int waited = 0; !has_ended(keeper); waited += 5) {
        if (waited == END_MS)
            kill_child(keeper);
        nanosleep(&tick, NULL);
    }
}

/* --- questions --- */

static enum km_err ask(struct km_talk *talk, const Kmh__Call *call, unsigned ms, Kmh__Answer **ret)
{
    ProtobufCMessage *message = NULL;
    enum km_err err = km_talk_send(talk, &call->base);

    km_talk_patience(talk, ms);
    if (err == KM_OK)
        err = km_talk_receive(talk, &kmh__answer__descriptor, &message);
    if (err == KM_OK)
        *ret = (Kmh__Answer *)message;
    return err;
}

static void say(char *message, enum km_err err, const Kmh__Answer *answer)
{
    if (err != KM_OK)
        snprintf(message, KM_HSM_MESSAGE_MAX, "%s",
                 err == KM_ERR_TIMEOUT ? "its library does not answer"
                                       : "its library ended the process that it runs in");
    else
        snprintf(message, KM_HSM_MESSAGE_MAX, "%s", answer->reason);
}

/* One step of opening. `*ret_refused`: the PIN is, or must not be tried again. */
static bool step(struct km_keeper *keeper, Kmh__Call *call, bool is_login, bool *ret_refused, char *message)
{
    Kmh__Answer *answer = NULL;
    enum km_err err = ask(&keeper->control, call, OPEN_MS, &answer);
    bool is_ok = err == KM_OK && answer->result == KM_BE_OK;

    if (!is_ok)
        say(message, err, answer);
    *ret_refused = err == KM_OK ? answer->is_pin_refused : is_login && !keeper->did_log_in;
    if (answer)
        km_keeper_release(answer);
    return is_ok;
}

static void take_offers(struct km_keeper *keeper, const Kmh__Answer *answer)
{
    struct offer *offers = calloc(answer->n_offers + 1, sizeof(*offers)), *old;

    for (size_t i = 0; offers && i < answer->n_offers; i++)
        offers[i] = (struct offer){answer->offers[i]->mechanism,
                                   {answer->offers[i]->min, answer->offers[i]->max, answer->offers[i]->flags}};
    pthread_mutex_lock(&keeper->lock);
    old = keeper->offers;
    keeper->offers = offers;
    keeper->n_offers = offers ? answer->n_offers : 0;
    pthread_mutex_unlock(&keeper->lock);
    free(old);
}

static void copy_text(char *to, size_t size, const char *from)
{
    snprintf(to, size, "%s", from);
}

static void take_status(struct km_keeper *keeper, const Kmh__Status *from)
{
    struct km_hsm_status *to = &keeper->status;

    if (!from)
        return;
    pthread_mutex_lock(&keeper->lock);
    copy_text(to->label, sizeof(to->label), from->label);
    copy_text(to->serial, sizeof(to->serial), from->serial);
    copy_text(to->model, sizeof(to->model), from->model);
    copy_text(to->maker, sizeof(to->maker), from->maker);
    copy_text(to->firmware, sizeof(to->firmware), from->firmware);
    km_keyset_list_decode(from->key_sets, &to->sets);
    to->loaded = from->loaded;
    pthread_mutex_unlock(&keeper->lock);
}

/* Asks for health. An answer that is late takes the HSM out of use at once, but may still come. */
static bool is_well(struct km_keeper *keeper, char *message)
{
    Kmh__Call call = KMH__CALL__INIT;
    Kmh__Answer *answer = NULL;
    ProtobufCMessage *late = NULL;
    enum km_err err;
    bool is_ok;

    call.op = KMH__CALL__OP__STATUS;
    err = ask(&keeper->control, &call, SLOW_MS, &answer);
    if (err == KM_ERR_TIMEOUT) {
        set_state(keeper, KM_HSM_AWAY, "it is slow to answer");
        km_talk_patience(&keeper->control, HUNG_MS);
        err = km_talk_receive(&keeper->control, &kmh__answer__descriptor, &late);
        answer = (Kmh__Answer *)late;
    }
    is_ok = err == KM_OK && answer->result == KM_BE_OK;
    if (is_ok)
        take_status(keeper, answer->status);
    else
        say(message, err, answer);
    if (answer)
        km_keeper_release(answer);
    return is_ok;
}

/* --- the keeper's life --- */

/* False: not now, or (`*ret_refused`) never. */
static bool open_hsm(struct km_keeper *keeper, bool *ret_refused, char *message)
{
    unsigned n = keeper->conf.sessions;
    struct km_talk talks[PAIRS_MAX];
    Kmh__Call call = KMH__CALL__INIT;
    Kmh__Answer *answer = NULL;

    *ret_refused = false;
    if (start(keeper, talks, n + 1, message) != KM_OK)
        return false;
    keeper->control = talks[0];
    pthread_mutex_lock(&keeper->lock);
    memcpy(keeper->idle, talks + 1, n * sizeof(talks[0])); /* nobody takes one before the state is UP */
    keeper->n_idle = n;
    keeper->trouble[0] = '\0';
    pthread_mutex_unlock(&keeper->lock);
    call.conf = keeper->copy;
    if (!step(keeper, &call, false, ret_refused, message))
        return false;
    call.conf = NULL;
    if (!step(keeper, &call, true, ret_refused, message))
        return false;
    keeper->did_log_in = true;
    call.op = KMH__CALL__OP__OFFERS;
    if (ask(&keeper->control, &call, OPEN_MS, &answer) != KM_OK) {
        say(message, KM_ERR_CLOSED, NULL);
        return false;
    }
    take_offers(keeper, answer);
    km_keeper_release(answer);
    return is_well(keeper, message);
}

/* Until `ms` have passed or something is wrong. False: stop. */
static bool rest(struct km_keeper *keeper, unsigned ms)
{
    struct timespec until = km_clock_after(CLOCK_MONOTONIC, ms);
    int rc = 0;
    bool goes_on;

    pthread_mutex_lock(&keeper->lock);
    while (!keeper->stops && keeper->trouble[0] == '\0' && rc == 0)
        rc = pthread_cond_timedwait(&keeper->wake, &keeper->lock, &until);
    goes_on = !keeper->stops;
    pthread_mutex_unlock(&keeper->lock);
    return goes_on;
}

/* A call that failed says that the process is to be replaced, whatever the probe says. */
static bool take_trouble(struct km_keeper *keeper, char *message)
{
    bool is_troubled;

    pthread_mutex_lock(&keeper->lock);
    is_troubled = keeper->trouble[0] != '\0';
    if (is_troubled)
        memcpy(message, keeper->trouble, sizeof(keeper->trouble));
    keeper->trouble[0] = '\0';
    pthread_mutex_unlock(&keeper->lock);
    return is_troubled;
}

static void watch(struct km_keeper *keeper, char *message)
{
    set_state(keeper, KM_HSM_UP, "");
    while (rest(keeper, PROBE_MS)) {
        if (take_trouble(keeper, message) || !is_well(keeper, message))
            break;
        set_state(keeper, KM_HSM_UP, "");
    }
}

static void *keep(void *arg)
{
    struct km_keeper *keeper = arg;
    char message[KM_HSM_MESSAGE_MAX] = "";
    unsigned back_off = BACK_OFF_MIN_MS;
    bool is_refused = false, stops = false;

    while (!stops && !is_refused) {
        if (open_hsm(keeper, &is_refused, message)) {
            back_off = BACK_OFF_MIN_MS;
            watch(keeper, message);
        }
        pthread_mutex_lock(&keeper->lock);
        keeper->trouble[0] = '\0';
        stops = keeper->stops;
        keeper->status.restarts += !stops;
        pthread_mutex_unlock(&keeper->lock);
        if (!stops)
            set_state(keeper, is_refused ? KM_HSM_STOPPED : KM_HSM_AWAY, message);
        end(keeper);
        stops = stops || is_refused || !rest(keeper, back_off);
        back_off = 2 * back_off < BACK_OFF_MAX_MS ? 2 * back_off : BACK_OFF_MAX_MS;
    }
    return NULL;
}

/* --- callers --- */

/* Under the lock. */
static bool is_idle(const struct km_keeper *keeper)
{
    return keeper->status.state == KM_HSM_UP && keeper->n_idle > 0 && keeper->n_busy < BUSY_MAX;
}

static void take_idle(struct km_keeper *keeper, struct km_talk *ret, unsigned *ret_generation)
{
    *ret = keeper->idle[--keeper->n_idle];
    keeper->busy[keeper->n_busy++] = ret->fd;
    km_talk_hurry(ret, keeper->n_busy == 1);
    *ret_generation = keeper->generation;
}

static bool take(struct km_keeper *keeper, struct km_talk *ret, unsigned *ret_generation)
{
    struct timespec until = km_clock_after(CLOCK_MONOTONIC, WAIT_MS);
    bool is_there;
    int rc = 0;

    pthread_mutex_lock(&keeper->lock);
    while (keeper->status.state == KM_HSM_UP && keeper->n_idle == 0 && rc == 0)
        rc = pthread_cond_timedwait(&keeper->free, &keeper->lock, &until);
    is_there = is_idle(keeper);
    if (is_there)
        take_idle(keeper, ret, ret_generation);
    else
        km_backend_set_reason("the HSM is %s%s",
                              keeper->status.state == KM_HSM_UP ? "busy" : "away: ", keeper->status.reason);
    pthread_mutex_unlock(&keeper->lock);
    return is_there;
}

/* Under the lock. The process is to be replaced, for the reason of this thread's last call. */
static void report(struct km_keeper *keeper, unsigned generation)
{
    const char *reason = km_backend_reason();

    if (generation != keeper->generation || keeper->trouble[0] != '\0')
        return;
    snprintf(keeper->trouble, sizeof(keeper->trouble), "%s", reason[0] != '\0' ? reason : "a call failed");
    pthread_cond_signal(&keeper->wake);
}

static void give(struct km_keeper *keeper, struct km_talk *talk, unsigned generation, bool is_good)
{
    size_t i = 0;
    bool is_kept;

    pthread_mutex_lock(&keeper->lock);
    while (keeper->busy[i] != talk->fd)
        i++;
    keeper->busy[i] = keeper->busy[--keeper->n_busy];
    is_kept = is_good && generation == keeper->generation;
    if (is_kept) {
        keeper->idle[keeper->n_idle++] = *talk;
        pthread_cond_signal(&keeper->free);
    } else {
        report(keeper, generation);
    }
    if (!is_kept)
        km_talk_fini(talk);
    pthread_mutex_unlock(&keeper->lock);
}

/* How long the HSM may take. */
static unsigned patience(const Kmh__Call *call)
{
    Kmh__Call__Op op = call->op;

    /* Checking a client's RSA key takes about as long as generating one. */
    if (op == KMH__CALL__OP__GENERATE || op == KMH__CALL__OP__IMPORT || op == KMH__CALL__OP__UNWRAP)
        return GENERATE_MS;
    if (op == KMH__CALL__OP__LIST || op == KMH__CALL__OP__DESCRIBE) /* these search the whole token */
        return GENERATE_MS;
    /* These may sign with such a key, or make dozens of calls. */
    if (op == KMH__CALL__OP__REWRAP || op == KMH__CALL__OP__RESEAL || op == KMH__CALL__OP__RETIRE)
        return GENERATE_MS;
    if (!call->use)
        return CALL_MS;
    if (km_hsm_may_be_slow(call->object, km_mech(call->mechanism)))
        return GENERATE_MS;
    return CALL_MS + (unsigned)((call->use->data.len + call->use->mechanism->aad.len) / BYTES_PER_MS);
}

static void explain(enum km_err err, const Kmh__Answer *answer)
{
    if (err != KM_OK)
        km_backend_set_reason("the HSM's library %s", err == KM_ERR_TIMEOUT ? "does not answer" : "ended its process");
    else if (answer->reason[0] != '\0')
        km_backend_set_reason("%s", answer->reason);
}

Kmh__Answer *km_keeper_call(struct km_keeper *keeper, const Kmh__Call *call)
{
    Kmh__Answer *answer = NULL;
    struct km_talk talk;
    unsigned generation;
    enum km_err err;

    km_backend_set_reason(NULL);
    if (!take(keeper, &talk, &generation))
        return NULL;
    err = ask(&talk, call, patience(call), &answer);
    explain(err, answer);
    if (answer)
        take_status(keeper, answer->status);
    give(keeper, &talk, generation, err == KM_OK && answer->result != KM_BE_GONE);
    return answer;
}

static void on_heard(void *arg, const struct km_letter *letter, Kmh__Answer *answer)
{
    struct km_keeper *keeper = arg;

    km_backend_set_reason(NULL);
    explain(answer ? KM_OK : KM_ERR_CLOSED, answer);
    pthread_mutex_lock(&keeper->lock);
    if (!answer || answer->result == KM_BE_GONE)
        report(keeper, letter->generation);
    pthread_mutex_unlock(&keeper->lock);
    letter->heard(letter->arg, answer);
}

static void on_late(void *arg)
{
    struct km_keeper *keeper = arg;

    explain(KM_ERR_TIMEOUT, NULL);
    pthread_mutex_lock(&keeper->lock);
    report(keeper, keeper->generation);
    pthread_mutex_unlock(&keeper->lock);
}

/* With the lock. */
static bool has_work(struct km_keeper *keeper)
{
    return keeper->n_busy > 0 || km_post_is_busy(keeper->post);
}

bool km_keeper_is_at_rest(struct km_keeper *keeper)
{
    pthread_mutex_lock(&keeper->lock);
    bool is_idle = keeper->status.state == KM_HSM_UP && !has_work(keeper);
    pthread_mutex_unlock(&keeper->lock);
    return is_idle;
}

bool km_keeper_post(struct km_keeper *keeper, const Kmh__Call *call, bool is_one_of_many, km_heard_fn *heard, void *arg)
{
    struct km_letter letter = {.heard = heard, .arg = arg};
    bool is_up;

    pthread_mutex_lock(&keeper->lock);
    is_up = keeper->status.state == KM_HSM_UP && (is_one_of_many || has_work(keeper));
    letter.generation = keeper->generation;
    pthread_mutex_unlock(&keeper->lock);
    return is_up && km_post_send(keeper->post, &letter, call, patience(call));
}

void km_keeper_settle(struct km_keeper *keeper)
{
    km_post_settle(keeper->post);
}

void km_keeper_release(Kmh__Answer *answer)
{
    if (!answer)
        return;
    if (answer->data.len > 0)
        km_wipe(answer->data.data, answer->data.len);
    kmh__answer__free_unpacked(answer, NULL);
}

void km_keeper_status(struct km_keeper *keeper, struct km_hsm_status *ret)
{
    pthread_mutex_lock(&keeper->lock);
    *ret = keeper->status;
    pthread_mutex_unlock(&keeper->lock);
}

bool km_keeper_offers(struct km_keeper *keeper, CK_MECHANISM_TYPE type, CK_MECHANISM_INFO *ret)
{
    bool is_there = false;

    pthread_mutex_lock(&keeper->lock);
    for (size_t i = 0; i < keeper->n_offers && !is_there; i++) {
        is_there = keeper->offers[i].type == type;
        if (is_there)
            *ret = keeper->offers[i].info;
    }
    pthread_mutex_unlock(&keeper->lock);
    return is_there;
}

/* --- opening and closing --- */

/* A device gets as many uses as it does at once, so that an answer that is late means a device that hangs. A library
 * that computes itself is quick, and gets more than it has threads for: who has finished one takes the next without a
 * sleep. More threads than keep the cores busy would only take turns; 16 on two cores cost 15 us for each signature. */
static unsigned count_hands(bool is_software, unsigned sessions)
{
    long n = is_software ? 2 * sysconf(_SC_NPROCESSORS_ONLN) : 0;

    return n > 0 && n < (long)sessions ? (unsigned)n : sessions;
}

enum km_err km_keeper_new(const struct km_hsm_conf *conf, struct km_keeper **ret)
{
    struct km_keeper *keeper = calloc(1, sizeof(*keeper));
    pthread_condattr_t attr;

    if (!keeper)
        return KM_ERR_NOMEM;
    keeper->copy = km_child_conf(conf);
    if (!keeper->copy) {
        free(keeper);
        return KM_ERR_NOMEM;
    }
    keeper->conf = (struct km_hsm_conf){.token = keeper->copy->token, .sessions = conf->sessions};
    keeper->conf.program = conf->program ? strdup(conf->program) : NULL;
    if (keeper->conf.sessions == 0 || keeper->conf.sessions > KM_HSM_SESSIONS_MAX)
        keeper->conf.sessions = keeper->conf.sessions == 0 ? KM_HSM_SESSIONS : KM_HSM_SESSIONS_MAX;
    keeper->copy->hands = count_hands(conf->quirks.is_software, keeper->conf.sessions);
    km_talk_init(&keeper->control, -1);
    snprintf(keeper->status.reason, sizeof(keeper->status.reason), "it is being reached for the first time");
    pthread_mutex_init(&keeper->lock, NULL);
    pthread_condattr_init(&attr);
    pthread_condattr_setclock(&attr, CLOCK_MONOTONIC);
    pthread_cond_init(&keeper->wake, &attr);
    pthread_cond_init(&keeper->free, &attr);
    pthread_condattr_destroy(&attr);
    keeper->post = km_post_new(conf->quirks.is_software ? QUEUE : keeper->conf.sessions, on_heard, on_late, keeper);
    if (!keeper->post || pthread_create(&keeper->thread, NULL, keep, keeper) != 0) {
        km_post_free(keeper->post);
        kmh__conf__free_unpacked(keeper->copy, NULL);
        free(keeper);
        return KM_ERR_IO;
    }
    *ret = keeper;
    return KM_OK;
}

void km_keeper_free(struct km_keeper *keeper)
{
    if (!keeper)
        return;
    pthread_mutex_lock(&keeper->lock);
    keeper->stops = true;
    if (keeper->pid > 0 && keeper->status.state != KM_HSM_UP) /* the keeper may be waiting for it */
        kill(keeper->pid, SIGKILL);
    pthread_cond_signal(&keeper->wake);
    pthread_mutex_unlock(&keeper->lock);
    pthread_join(keeper->thread, NULL);
    km_post_free(keeper->post);
    pthread_cond_destroy(&keeper->wake);
    pthread_cond_destroy(&keeper->free);
    pthread_mutex_destroy(&keeper->lock);
    free(keeper->offers);
    free((char *)(uintptr_t)keeper->conf.program);
    kmh__conf__free_unpacked(keeper->copy, NULL);
    free(keeper);
}
