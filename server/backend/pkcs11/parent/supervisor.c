/* SPDX-License-Identifier: Apache-2.0
 *
 * One thread keeps one child process. It alone starts, asks and kills; callers only report by
 * closing what failed and waking it. A PIN that was refused is never sent again, and one that never
 * worked is not sent again after a process died with it.
 */
#include "server/backend/pkcs11/parent/supervisor_private.h"

#include "server/backend/pkcs11/ipc/async_queue.h"
#include "server/backend/pkcs11/ipc/channel.h"
#include "server/backend/pkcs11/parent/child_spawn.h"

#include "common/util/clock.h"
#include "common/util/log.h"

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
#define OPEN_MS 15000 /* loading a vendor's library and reaching its HSM */
#define PROBE_MS 250  /* between two questions after its health */
#define HUNG_MS                                                                      \
    1500 /* a health check that takes this much longer than SLOW_MS ends the process \
          */
#define BACK_OFF_MIN_MS 50
#define BACK_OFF_MAX_MS 1000
#define END_MS 500 /* for C_Finalize */

/* With the lock. */
bool km_keeper_is_generating_slowly(const struct km_keeper *keeper)
{
    const struct running_generation *oldest = TAILQ_FIRST(&keeper->generating);

    return oldest && km_now_ms() - oldest->start_ms >= SLOW_MS;
}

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
               state == KM_HSM_STOPPED
                   ? "not used until an operator mends this and starts the server again"
                   : "unavailable",
               reason);
}

/* --- the child process --- */

/* The last of the `n` descriptors is the shared memory. */
static int spawn(struct km_keeper *keeper, const int *fds, unsigned n)
{
    pthread_mutex_lock(&keeper->lock);
    int rc = keeper->stops ? ECANCELED
                           : km_child_spawn(keeper->conf.program, fds, n, n - 1, &keeper->pid);
    if (rc != 0)
        keeper->pid = 0;

    pthread_mutex_unlock(&keeper->lock);
    return rc;
}

/* With `n` pairs for one call at a time each, and the post's. */
static enum km_err start(struct km_keeper *keeper, struct km_talk *talks, unsigned n,
                         struct km_error *error)
{
    int theirs[PAIRS_MAX + 1];
    int pair[2];
    int memory = km_trays_make(n);
    int rc = 0;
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
    km_error_set(error, "no process for the HSM's library: %s", strerror(rc));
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

/* The process ends by itself when its pairs are closed; one that hangs does not. Callers that wait
 * for it go on at once. */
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
    keeper->status.is_busy = false;

    while (keeper->n_abandoned > 0)
        km_talk_fini(&keeper->abandoned[--keeper->n_abandoned].talk);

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

enum km_err km_keeper_receive(struct km_talk *talk, unsigned timeout_ms, Kmh__Answer **ret)
{
    ProtobufCMessage *message = NULL;

    km_talk_patience(talk, timeout_ms);
    enum km_err err = km_talk_receive(talk, &kmh__answer__descriptor, &message);
    if (err == KM_OK)
        *ret = (Kmh__Answer *)message;
    return err;
}

enum km_err km_keeper_ask(struct km_talk *talk, const Kmh__Call *call, unsigned timeout_ms,
                          Kmh__Answer **ret)
{
    enum km_err err = km_talk_send(talk, &call->base);

    return err ? err : km_keeper_receive(talk, timeout_ms, ret);
}

static void say(struct km_error *error, enum km_err err, const Kmh__Answer *answer)
{
    if (err != KM_OK)
        km_error_set(error, "%s",
                     err == KM_ERR_TIMEOUT ? "its library does not answer"
                                           : "its library ended the process that it runs in");
    else
        km_error_set(error, "%s", answer->reason);
}

/* One step of opening. `*ret_refused`: the PIN is, or must not be tried again. */
static bool step(struct km_keeper *keeper, Kmh__Call *call, bool is_login, bool *ret_refused,
                 struct km_error *error)
{
    Kmh__Answer *answer = NULL;
    enum km_err err = km_keeper_ask(&keeper->control, call, OPEN_MS, &answer);
    bool is_ok = err == KM_OK && answer->result == KM_BE_OK;

    if (!is_ok)
        say(error, err, answer);
    *ret_refused = err == KM_OK ? answer->is_pin_refused : is_login && !keeper->did_log_in;
    if (answer)
        km_keeper_release(answer);
    return is_ok;
}

static void take_offers(struct km_keeper *keeper, const Kmh__Answer *answer)
{
    struct offer *offers = calloc(answer->n_offers + 1, sizeof(*offers));
    struct offer *old;

    for (size_t i = 0; offers && i < answer->n_offers; i++)
        offers[i] = (struct offer){
            answer->offers[i]->mechanism,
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

void km_keeper_take_status(struct km_keeper *keeper, const Kmh__Status *from)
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

/* With the lock. */
static bool is_child_stopped(const struct km_keeper *keeper)
{
    siginfo_t info = {0};

    return waitid(P_PID, (id_t)keeper->pid, &info, WSTOPPED | WNOHANG | WNOWAIT) == 0 &&
           info.si_pid != 0;
}

/* The health check is late. Marks the HSM busy and returns true if a key generation explains that.
 */
static bool mark_busy(struct km_keeper *keeper)
{
    pthread_mutex_lock(&keeper->lock);
    bool is_busy = !TAILQ_EMPTY(&keeper->generating) && !is_child_stopped(keeper);
    bool was_busy = keeper->status.is_busy;
    keeper->status.is_busy = is_busy;
    pthread_cond_broadcast(&keeper->free);
    pthread_mutex_unlock(&keeper->lock);

    if (is_busy && !was_busy)
        km_log(KM_LOG_INFO, "the HSM %s is busy generating a key", keeper->conf.token);
    return is_busy;
}

/* A busy HSM gets no new calls, so the wait ends with the running generations or their timeouts. */
static enum km_err await_late_status(struct km_keeper *keeper, Kmh__Answer **ret)
{
    unsigned unexplained_ms = SLOW_MS;
    enum km_err err = KM_ERR_TIMEOUT;

    for (; err == KM_ERR_TIMEOUT && unexplained_ms < SLOW_MS + HUNG_MS;
         unexplained_ms += SLICE_MS) {
        if (mark_busy(keeper))
            unexplained_ms = 0;
        else if (unexplained_ms >= SLOW_MS)
            set_state(keeper, KM_HSM_UNAVAILABLE, "it is slow to answer");

        err = km_keeper_receive(&keeper->control, SLICE_MS, ret);
    }

    return err;
}

/* Asks for health. An answer that is late takes the HSM out of use at once, but may still come. */
static bool is_well(struct km_keeper *keeper, struct km_error *error)
{
    Kmh__Call call = KMH__CALL__INIT;
    Kmh__Answer *answer = NULL;
    enum km_err err;
    bool is_ok;

    call.op = KMH__CALL__OP__STATUS;
    err = km_keeper_ask(&keeper->control, &call, SLOW_MS, &answer);
    if (err == KM_ERR_TIMEOUT)
        err = await_late_status(keeper, &answer);

    /* The child does not wait for an occupied TPM, but answers without a status. */
    pthread_mutex_lock(&keeper->lock);
    keeper->status.is_busy = answer && !answer->status && km_keeper_is_generating_slowly(keeper);
    pthread_mutex_unlock(&keeper->lock);

    is_ok = err == KM_OK && answer->result == KM_BE_OK;
    if (is_ok)
        km_keeper_take_status(keeper, answer->status);
    else
        say(error, err, answer);
    if (answer)
        km_keeper_release(answer);
    return is_ok;
}

/* --- the keeper's life --- */

/* False: not now, or (`*ret_refused`) never. */
static bool open_hsm(struct km_keeper *keeper, bool *ret_refused, struct km_error *error)
{
    unsigned n = keeper->conf.sessions;
    struct km_talk talks[PAIRS_MAX];
    Kmh__Call call = KMH__CALL__INIT;
    Kmh__Answer *answer = NULL;

    *ret_refused = false;
    if (start(keeper, talks, n + 1, error) != KM_OK)
        return false;

    keeper->control = talks[0];
    pthread_mutex_lock(&keeper->lock);
    memcpy(keeper->idle, talks + 1,
           n * sizeof(talks[0])); /* nobody takes one before the state is UP */
    keeper->n_idle = n;
    keeper->trouble[0] = '\0';
    pthread_mutex_unlock(&keeper->lock);
    call.conf = keeper->copy;
    if (!step(keeper, &call, false, ret_refused, error))
        return false;

    call.conf = NULL;
    if (!step(keeper, &call, true, ret_refused, error))
        return false;

    keeper->did_log_in = true;

    /* In wrap mode the child generates up to three trial keys. If that is slow, it is not repeated.
     */
    if (keeper->n_offers > 0 && keeper->has_slow_offers)
        return is_well(keeper, error);

    int64_t start_ms = km_now_ms();
    unsigned timeout_ms = OPEN_MS + 3 * 1000 * keeper->conf.generate_timeout_s;
    call.op = KMH__CALL__OP__OFFERS;
    if (km_keeper_ask(&keeper->control, &call, timeout_ms, &answer) != KM_OK) {
        say(error, KM_ERR_CLOSED, NULL);
        return false;
    }

    keeper->has_slow_offers = km_now_ms() - start_ms > CALL_MS;
    take_offers(keeper, answer);
    km_keeper_release(answer);
    return is_well(keeper, error);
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
static bool take_trouble(struct km_keeper *keeper, struct km_error *error)
{
    bool is_troubled;

    pthread_mutex_lock(&keeper->lock);
    is_troubled = keeper->trouble[0] != '\0';
    if (is_troubled)
        memcpy(error->reason, keeper->trouble, sizeof(keeper->trouble));

    keeper->trouble[0] = '\0';
    pthread_mutex_unlock(&keeper->lock);
    return is_troubled;
}

static void watch(struct km_keeper *keeper, struct km_error *error)
{
    set_state(keeper, KM_HSM_UP, "");
    while (rest(keeper, PROBE_MS)) {
        if (take_trouble(keeper, error) || !is_well(keeper, error))
            break;

        set_state(keeper, KM_HSM_UP, "");
        km_keeper_recover_abandoned(keeper);
        km_keeper_send_deferred(keeper);
    }
}

static void *keep(void *arg)
{
    struct km_keeper *keeper = arg;
    struct km_error error = {0};
    unsigned back_off = BACK_OFF_MIN_MS;
    bool is_refused = false;
    bool stops = false;

    while (!stops && !is_refused) {
        if (open_hsm(keeper, &is_refused, &error)) {
            back_off = BACK_OFF_MIN_MS;
            watch(keeper, &error);
        }

        pthread_mutex_lock(&keeper->lock);
        keeper->trouble[0] = '\0';
        stops = keeper->stops;
        keeper->status.restarts += !stops;
        pthread_mutex_unlock(&keeper->lock);
        if (!stops)
            set_state(keeper, is_refused ? KM_HSM_STOPPED : KM_HSM_UNAVAILABLE, error.reason);

        end(keeper);
        stops = stops || is_refused || !rest(keeper, back_off);
        back_off = 2 * back_off < BACK_OFF_MAX_MS ? 2 * back_off : BACK_OFF_MAX_MS;
    }

    return NULL;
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

/* A device gets as many uses as it does at once, so that an answer that is late means a device that
 * hangs. A library that computes itself is quick, and gets more than it has threads for: who has
 * finished one takes the next without a sleep. More threads than keep the cores busy would only
 * take turns; 16 on two cores cost 15 us for each signature. */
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
    keeper->conf.generate_timeout_s =
        conf->generate_timeout_s ? conf->generate_timeout_s : KM_HSM_GENERATE_TIMEOUT_S;
    TAILQ_INIT(&keeper->generating);
    keeper->conf.program = conf->program ? strdup(conf->program) : NULL;
    if (keeper->conf.sessions == 0 || keeper->conf.sessions > KM_HSM_SESSIONS_MAX)
        keeper->conf.sessions = keeper->conf.sessions == 0 ? KM_HSM_SESSIONS : KM_HSM_SESSIONS_MAX;

    keeper->copy->hands = count_hands(conf->quirks.is_software, keeper->conf.sessions);
    km_talk_init(&keeper->control, -1);
    snprintf(keeper->status.reason, sizeof(keeper->status.reason),
             "it is being reached for the first time");
    pthread_mutex_init(&keeper->lock, NULL);
    pthread_condattr_init(&attr);
    pthread_condattr_setclock(&attr, CLOCK_MONOTONIC);
    pthread_cond_init(&keeper->wake, &attr);
    pthread_cond_init(&keeper->free, &attr);
    pthread_condattr_destroy(&attr);
    keeper->post = km_post_new(conf->quirks.is_software ? QUEUE : keeper->conf.sessions,
                               km_keeper_on_heard, km_keeper_on_tick, keeper);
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
    if (keeper->pid > 0 && (keeper->status.state != KM_HSM_UP ||
                            keeper->n_abandoned > 0)) /* the keeper may be waiting for it */
        kill(keeper->pid, SIGKILL);

    pthread_cond_signal(&keeper->wake);
    pthread_mutex_unlock(&keeper->lock);
    pthread_join(keeper->thread, NULL);
    km_post_free(keeper->post);
    pthread_cond_destroy(&keeper->wake);
    pthread_cond_destroy(&keeper->free);
    pthread_mutex_destroy(&keeper->lock);

    while (keeper->n_deferred > 0)
        kmh__call__free_unpacked(keeper->deferred[--keeper->n_deferred], NULL);
    free(keeper->offers);
    free((char *)(uintptr_t)keeper->conf.program);
    kmh__conf__free_unpacked(keeper->copy, NULL);
    free(keeper);
}
