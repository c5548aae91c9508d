/* SPDX-License-Identifier: Apache-2.0
 *
 * The supervisor thread. Only this thread starts and reaps the child process and uses its
 * control channel; other threads report a failure and wake it. A rejected PIN is never sent
 * again, nor is a PIN that has never worked if a process crashed while using it, until the PIN's
 * file changes. A login with such a PIN is therefore never cut short for being slow.
 */
#include "server/backend/pkcs11/parent/supervisor_private.h"

#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "server/backend/process/monitor.h"
#include "common/seal/secret_source.h"
#include "server/store/store.h"
#include "server/util/thread.h"

#include <assert.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/socket.h>
#include <time.h>

#define OPEN_MS 15000      /* for connecting to the HSM or logging in, apart from a failover */
#define SEARCH_MS 600000   /* for a search that reads every key's label */
#define PROBE_MS 250       /* between two health checks */
#define IDLE_CHECK_MS 5000 /* between two thorough ones, if nothing calls for one */
#define QUICK_CHECK_MS 100 /* after a slower check, the next one is thorough */
#define TRIAL_KEYS 3       /* that listing the mechanisms may generate */
#define BACK_OFF_MIN_MS 50
#define BACK_OFF_MAX_MS 1000
#define LOG_MS 3000
#define SEARCH_PAUSE_MS 500
#define RELOGIN_SOON_MS 3000
#define RELOGIN_MIN_MS 8000
#define RELOGIN_MAX_MS 300000

bool km_supervisor_is_generating_slowly(const struct km_supervisor *supervisor)
{
    const struct running_generation *oldest = TAILQ_FIRST(&supervisor->generating);

    return oldest && km_now_ms() - oldest->start_ms >= SLOW_MS;
}

/* Reads the child's reports of slow calls. Requires the lock. */
static void read_progress(struct km_supervisor *supervisor)
{
    int fd = supervisor->progress.fd;

    /* The limit keeps a faulty library from occupying this thread. */
    /* NOLINTNEXTLINE(clang-analyzer-unix.BlockInCriticalSection): it does not wait */
    for (int i = 0; i < KM_HSM_SESSIONS_MAX && recv(fd, &(char){}, 1, MSG_DONTWAIT) > 0; i++)
        supervisor->progress_ms = km_now_ms();
}

bool km_supervisor_has_backlog(struct km_supervisor *supervisor)
{
    read_progress(supervisor);
    return supervisor->progress_ms > 0 && km_now_ms() - supervisor->progress_ms < REQUEST_MS;
}

static void set_state(struct km_supervisor *supervisor, enum km_hsm_state state,
                      const struct km_error *problem)
{
    pthread_mutex_lock(&supervisor->lock);
    enum km_hsm_state old = supervisor->status.state;
    supervisor->status.state = state;
    km_error_copy(&supervisor->status.problem, problem);
    pthread_cond_broadcast(&supervisor->free);
    pthread_mutex_unlock(&supervisor->lock);

    if (old == state)
        return;
    if (state == KM_HSM_UP)
        km_log(KM_LOG_INFO, "the HSM %s is in use", supervisor->conf->token);
    else
        km_log(KM_LOG_ERROR, "the HSM %s is %s: %s", supervisor->conf->token,
               state == KM_HSM_STOPPED ? "stopped until its PIN's file changes" : "unavailable",
               KM_ERROR_TEXT(problem));
}

/* --- the child process --- */

/* Starts a child process with `n` channels, and returns the parent's ends in `channels`. A command
 * such as a restore has no monitor. */
static enum km_err start_child(struct km_supervisor *supervisor, struct km_ipc_channel *channels,
                               unsigned n, struct km_error *error)
{
    int rc;

    if (km_monitor_is_attached()) {
        rc = km_child_request(true /* is_hsm */, n, channels, &supervisor->child);
    } else {
        KM_TRY(km_hsm_program_open(error));
        rc = km_child_spawn(supervisor->conf, n, channels, &supervisor->child);
    }
    if (rc != 0)
        return km_fail(error, KM_ERR_IO, "cannot start the HSM process: %s", strerror(rc));

    return KM_OK;
}

/* Closes all channels, which makes the child exit and the requests in flight fail at once. */
static void stop_child(struct km_supervisor *supervisor)
{
    pthread_mutex_lock(&supervisor->lock);
    supervisor->incarnation++;
    supervisor->status.is_busy = false;

    km_ipc_fini(&supervisor->progress);
    while (supervisor->n_idle > 0)
        km_ipc_fini(&supervisor->idle[--supervisor->n_idle]);
    while (supervisor->n_abandoned > 0)
        km_ipc_fini(&supervisor->abandoned[--supervisor->n_abandoned].channel);
    for (size_t i = 0; i < supervisor->n_busy; i++)
        shutdown(supervisor->busy[i], SHUT_RDWR);
    pthread_mutex_unlock(&supervisor->lock);

    km_child_end(&supervisor->child, supervisor->control.fd);
    km_ipc_fini(&supervisor->control);
}

/* --- the control channel --- */

enum km_err km_supervisor_receive(struct km_ipc_channel *channel, unsigned timeout_ms,
                                  Kmh__Reply **ret)
{
    return km_ipc_receive(channel, &kmh__reply__descriptor, timeout_ms, ret);
}

enum km_err km_supervisor_exchange(struct km_ipc_channel *channel, const Kmh__Request *request,
                                   unsigned timeout_ms, Kmh__Reply **ret)
{
    KM_TRY(km_ipc_send(channel, &request->base));
    return km_supervisor_receive(channel, timeout_ms, ret);
}

static bool must_stop(struct km_supervisor *supervisor)
{
    pthread_mutex_lock(&supervisor->lock);
    bool is_set = supervisor->is_stopping;
    pthread_mutex_unlock(&supervisor->lock);
    return is_set;
}

/* Sends `request` on the control channel unless it is NULL, and waits for the reply until the
 * timeout or until the supervisor must stop. Errors: as km_supervisor_exchange. */
static enum km_err call_child(struct km_supervisor *supervisor, const Kmh__Request *request,
                              unsigned timeout_ms, Kmh__Reply **ret)
{
    enum km_err err = KM_ERR_TIMEOUT;

    if (request)
        KM_TRY(km_ipc_send(&supervisor->control, &request->base));

    for (unsigned ms = 0; err == KM_ERR_TIMEOUT && ms < timeout_ms && !must_stop(supervisor);
         ms += SLICE_MS)
        err = km_supervisor_receive(&supervisor->control, SLICE_MS, ret);
    return err;
}

/* True if `reply` has arrived and reports success. Otherwise sets the reason. */
static bool check_reply(enum km_err err, const Kmh__Reply *reply, struct km_error *error)
{
    assert(err || reply);
    if (err == KM_OK && reply->result == KM_BE_OK)
        return true;

    if (err == KM_ERR_TIMEOUT)
        km_error_set(error, "the library did not respond in time");
    else if (err != KM_OK)
        km_error_set(error, "the HSM process crashed or exited");
    else if (reply->result == KM_BE_NO_MEMORY && reply->reason[0] == '\0')
        km_error_set(error, "the HSM process is out of memory");
    else
        km_error_assign(error, reply->reason, reply->remedy);
    return false;
}

static bool is_child_stopped(struct km_supervisor *supervisor)
{
    return km_child_control(&supervisor->child, KM_CHILD_IS_STOPPED);
}

static bool has_pin_changed(const struct km_supervisor *supervisor)
{
    return km_source_stamp(supervisor->conf->pin) != supervisor->pin_stamp;
}

/* Only its answer tells whether a PIN that has never worked is wrong, so the wait for that has no
 * limit. Any login gets OPEN_MS, also in a shutdown; see km_sandbox_delay_kill. */
static bool should_await_login(struct km_supervisor *supervisor, unsigned waited_ms)
{
    if (waited_ms < OPEN_MS)
        return true;
    if (must_stop(supervisor) || has_pin_changed(supervisor))
        return false;
    if (waited_ms < OPEN_MS + supervisor->failover_ms)
        return true;

    set_state(supervisor, KM_HSM_UNAVAILABLE,
              &(struct km_error){.cause = "the HSM has not answered the login yet"});
    return !supervisor->did_log_in;
}

/* Resumes a child that a drill has paused. `*ret_refused`: the PIN must not be retried. */
static bool log_in(struct km_supervisor *supervisor, bool *ret_refused, struct km_error *error)
{
    const Kmh__Request request = KMH__REQUEST__INIT;
    KM_CLEANUP(km_child_reply_freep) Kmh__Reply *reply = NULL;
    int64_t start_ms = km_now_ms();

    enum km_err err = km_supervisor_exchange(&supervisor->control, &request, SLICE_MS, &reply);
    while (err == KM_ERR_TIMEOUT &&
           should_await_login(supervisor, (unsigned)(km_now_ms() - start_ms))) {
        if (is_child_stopped(supervisor))
            km_child_control(&supervisor->child, KM_CHILD_CONTINUE);
        err = km_supervisor_receive(&supervisor->control, SLICE_MS, &reply);
    }

    /* Without a reply, the HSM may have counted a wrong PIN, unless this one has worked before. */
    bool has_worked = supervisor->did_log_in && !has_pin_changed(supervisor);
    *ret_refused = err == KM_OK ? reply->is_pin_refused : !has_worked;
    return check_reply(err, reply, error);
}

/* Adds the log's key sets to `request`, which then points into `storage`. */
static void add_listed(struct km_supervisor *supervisor, Kmh__Request *request,
                       struct km_keyset_message *storage)
{
    struct km_keyset_list listed;

    pthread_mutex_lock(&supervisor->lock);
    if (supervisor->store) {
        km_store_keysets(supervisor->store, &listed);
        request->listed = km_keyset_list_encode(&listed, storage);
    }
    pthread_mutex_unlock(&supervisor->lock);
}

void km_supervisor_take_status(struct km_supervisor *supervisor, const Kmh__Status *from)
{
    struct km_hsm_status *to = &supervisor->status;

    if (!from)
        return;

    pthread_mutex_lock(&supervisor->lock);
    snprintf(to->label, sizeof(to->label), "%s", from->label);
    snprintf(to->serial, sizeof(to->serial), "%s", from->serial);
    snprintf(to->model, sizeof(to->model), "%s", from->model);
    snprintf(to->manufacturer, sizeof(to->manufacturer), "%s", from->manufacturer);
    snprintf(to->firmware, sizeof(to->firmware), "%s", from->firmware);
    km_keyset_list_decode(from->key_sets, &to->sets);
    to->loaded = from->loaded;
    pthread_mutex_unlock(&supervisor->lock);
}

/* If a key generation explains a late health check, marks the HSM busy and returns true. */
static bool mark_busy(struct km_supervisor *supervisor)
{
    pthread_mutex_lock(&supervisor->lock);
    bool is_busy = !TAILQ_EMPTY(&supervisor->generating) && !is_child_stopped(supervisor);
    bool was_busy = supervisor->status.is_busy;
    supervisor->status.is_busy = is_busy;
    pthread_cond_broadcast(&supervisor->free);
    pthread_mutex_unlock(&supervisor->lock);

    if (is_busy && !was_busy)
        km_log(KM_LOG_INFO, "the HSM %s is busy generating a key", supervisor->conf->token);
    return is_busy;
}

/* True if the late health check may be waiting behind requests, in an HSM that runs one call at a
 * time. The first of them gets its ordinary timeout to show that the HSM works. */
static bool is_queued(struct km_supervisor *supervisor, int64_t sent_ms)
{
    pthread_mutex_lock(&supervisor->lock);
    bool is_working = km_supervisor_has_backlog(supervisor) ||
                      (supervisor->n_busy > 0 && km_now_ms() - sent_ms < REQUEST_MS);
    bool has_failed = supervisor->failure.cause[0] != '\0' || is_child_stopped(supervisor);
    pthread_mutex_unlock(&supervisor->lock);

    return is_working && !has_failed;
}

/* A busy HSM gets no new calls, so the wait ends with the running generations or their timeouts. */
static enum km_err await_late_status(struct km_supervisor *supervisor, Kmh__Reply **ret)
{
    int64_t sent_ms = km_now_ms() - SLOW_MS;
    unsigned unexplained_ms = SLOW_MS;
    enum km_err err = KM_ERR_TIMEOUT;

    for (; err == KM_ERR_TIMEOUT && unexplained_ms < SLOW_MS + supervisor->failover_ms &&
           !must_stop(supervisor);
         unexplained_ms += SLICE_MS) {
        if (mark_busy(supervisor) || is_queued(supervisor, sent_ms))
            unexplained_ms = 0;
        else if (unexplained_ms >= SLOW_MS)
            set_state(supervisor, KM_HSM_UNAVAILABLE,
                      &(struct km_error){.cause = "the health check timed out"});

        err = km_supervisor_receive(&supervisor->control, SLICE_MS, ret);
    }

    return err;
}

/* True if the device is due for a command although nothing has gone wrong. Requires the lock. */
static bool is_idle_check_due(const struct km_supervisor *supervisor)
{
    return km_now_ms() - supervisor->checked_ms >= IDLE_CHECK_MS &&
           (!supervisor->has_limited_log || supervisor->is_watched);
}

/* Decides whether this health check is thorough. The other kind may not reach the device, so it
 * would not notice that requests are stuck, or that the device is still slow. */
static bool begin_check(struct km_supervisor *supervisor)
{
    pthread_mutex_lock(&supervisor->lock);
    read_progress(supervisor); /* or an old report would later pass for a new one */

    bool is_slow = supervisor->status.check_ms >= QUICK_CHECK_MS && !supervisor->has_limited_log;
    bool is_thorough = supervisor->status.state != KM_HSM_UP || supervisor->is_suspect || is_slow ||
                       supervisor->n_busy + supervisor->n_abandoned > 0 ||
                       is_idle_check_due(supervisor);

    if (is_thorough) {
        supervisor->checked_ms = km_now_ms();
        supervisor->is_suspect = false;
        supervisor->is_watched = false;
    }

    pthread_mutex_unlock(&supervisor->lock);
    return is_thorough;
}

/* Runs a health check, and returns false if the process must be replaced. A reply that is late
 * without a reason makes the HSM unavailable at once, but is still awaited. */
static bool check_health(struct km_supervisor *supervisor, struct km_error *error)
{
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__STATUS, NULL, NULL, NULL);
    KM_CLEANUP(km_child_reply_freep) Kmh__Reply *reply = NULL;
    struct km_keyset_message listed;

    request.is_thorough = begin_check(supervisor);
    if (request.is_thorough)
        add_listed(supervisor, &request, &listed);

    int64_t start_ms = km_now_ms();
    enum km_err err = km_supervisor_exchange(&supervisor->control, &request, SLOW_MS, &reply);
    if (err == KM_ERR_TIMEOUT)
        err = await_late_status(supervisor, &reply);

    /* While a TPM is occupied, the child replies at once, without a status. */
    pthread_mutex_lock(&supervisor->lock);
    supervisor->status.is_busy =
        reply && !reply->status && km_supervisor_is_generating_slowly(supervisor);

    bool met_generation =
        !TAILQ_EMPTY(&supervisor->generating) || supervisor->unblocked_ms >= start_ms;
    supervisor->status.check_ms = met_generation ? 0 : (unsigned)(km_now_ms() - start_ms);
    pthread_mutex_unlock(&supervisor->lock);

    if (check_reply(err, reply, error)) {
        km_supervisor_take_status(supervisor, reply->status);
        set_state(supervisor, KM_HSM_UP, &(struct km_error){.cause = ""});
        return true;
    }

    /* A new process would only add to the load of an HSM that is throttling calls. */
    bool is_throttled = err == KM_OK && reply->result == KM_BE_RETRY_OTHER;
    if (is_throttled)
        set_state(supervisor, KM_HSM_UNAVAILABLE, error);
    return is_throttled;
}

/* --- the supervisor thread --- */

/* Waits for `ms`, or until a failure is reported. Returns false if the supervisor must stop. */
static bool sleep_until_event(struct km_supervisor *supervisor, unsigned ms)
{
    struct timespec until = km_clock_after(CLOCK_MONOTONIC, ms);
    int rc = 0;

    pthread_mutex_lock(&supervisor->lock);
    while (!supervisor->is_stopping && supervisor->failure.cause[0] == '\0' && rc == 0)
        rc = pthread_cond_timedwait(&supervisor->wake, &supervisor->lock, &until);
    bool should_continue = !supervisor->is_stopping;
    pthread_mutex_unlock(&supervisor->lock);
    return should_continue;
}

/* The log tells which key sets to look for, but a server applies it a moment after its start. */
static void await_log(struct km_supervisor *supervisor)
{
    for (unsigned ms = 0; ms < LOG_MS && km_monitor_is_attached(); ms += BACK_OFF_MIN_MS) {
        Kmh__Request request = KMH__REQUEST__INIT;
        struct km_keyset_message listed;

        add_listed(supervisor, &request, &listed);
        pthread_mutex_lock(&supervisor->lock);
        bool is_over = supervisor->wants_rescan || (request.listed && request.listed->n_sets > 0);
        pthread_mutex_unlock(&supervisor->lock);

        if (is_over || !sleep_until_event(supervisor, BACK_OFF_MIN_MS))
            return;
    }
}

/* Waits until the next search for a key set is due, and returns false if a new process should make
 * it. Some libraries read the list of objects only once, so that happens at growing intervals, and
 * soon after a command may have added a set. A limited log is spared all that nobody asks for. */
static bool await_next_search(struct km_supervisor *supervisor, int64_t login_ms)
{
    bool is_limited = supervisor->has_limited_log;

    while (sleep_until_event(supervisor, SEARCH_PAUSE_MS)) {
        int64_t age_ms = km_now_ms() - login_ms;

        pthread_mutex_lock(&supervisor->lock);
        bool is_requested = supervisor->wants_rescan;
        bool is_due = !is_limited || is_requested || is_idle_check_due(supervisor);
        pthread_mutex_unlock(&supervisor->lock);

        if (is_requested && age_ms >= RELOGIN_SOON_MS)
            return false;
        if (!is_limited && age_ms >= supervisor->relogin_ms) {
            supervisor->relogin_ms = MIN(2 * supervisor->relogin_ms, RELOGIN_MAX_MS);
            return false;
        }
        if (is_due)
            return true;
    }

    return false;
}

/* KM_BE_RETRY_OTHER: the HSM has no complete key set, or is throttling calls. */
static enum km_backend_result search(struct km_supervisor *supervisor, bool is_thorough,
                                     struct km_error *error)
{
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__RESCAN, NULL, NULL, NULL);
    KM_CLEANUP(km_child_reply_freep) Kmh__Reply *reply = NULL;
    struct km_keyset_message listed;
    unsigned timeout_ms = is_thorough ? SEARCH_MS : OPEN_MS + supervisor->failover_ms;

    request.is_thorough = is_thorough;
    begin_check(supervisor);
    add_listed(supervisor, &request, &listed);

    enum km_err err = call_child(supervisor, &request, timeout_ms, &reply);
    check_reply(err, reply, error);
    return err == KM_OK ? (enum km_backend_result)reply->result : KM_BE_UNAVAILABLE;
}

/* Stays logged in and searches until the HSM has a key set. */
static bool await_key_set(struct km_supervisor *supervisor, struct km_error *error)
{
    int64_t login_ms = km_now_ms();
    enum km_backend_result result = search(supervisor, false /* is_thorough */, error);

    if (result == KM_BE_RETRY_OTHER) {
        await_log(supervisor);
        result = search(supervisor, true /* is_thorough */, error);
    }

    while (result == KM_BE_RETRY_OTHER) {
        set_state(supervisor, KM_HSM_UNAVAILABLE, error);
        if (!await_next_search(supervisor, login_ms))
            return false;
        result = search(supervisor, false /* is_thorough */, error);
    }

    return result == KM_BE_OK;
}

/* Starts a child process and logs in. On failure, `*ret_refused` is set if there must be no
 * retry. */
static bool open_hsm(struct km_supervisor *supervisor, bool *ret_refused, struct km_error *error)
{
    unsigned n = supervisor->sessions;
    struct km_ipc_channel channels[KM_CHILD_CHANNELS_MAX];
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__MECHANISMS, NULL, NULL, NULL);
    KM_CLEANUP(km_child_reply_freep) Kmh__Reply *reply = NULL;

    *ret_refused = false;
    if (start_child(supervisor, channels, KM_HSM_FIRST_REQUEST_CHANNEL + n, error) != KM_OK)
        return false;

    supervisor->control = channels[0];
    pthread_mutex_lock(&supervisor->lock);
    supervisor->progress = channels[KM_HSM_PROGRESS_CHANNEL];
    memcpy(supervisor->idle, channels + KM_HSM_FIRST_REQUEST_CHANNEL, n * sizeof(channels[0]));
    supervisor->n_idle = n;
    supervisor->wants_rescan = false;
    supervisor->failure.cause[0] = '\0';
    pthread_mutex_unlock(&supervisor->lock);

    /* The child replies when it has loaded the library and found the token. */
    KM_CLEANUP(km_child_reply_freep) Kmh__Reply *opened = NULL;
    enum km_err err = call_child(supervisor, NULL, OPEN_MS + supervisor->failover_ms, &opened);

    *ret_refused = err == KM_OK && opened->is_pin_refused;
    if (!check_reply(err, opened, error) || !log_in(supervisor, ret_refused, error))
        return false;

    supervisor->did_log_in = true;
    if (!await_key_set(supervisor, error))
        return false;

    /* Listing mechanisms may generate trial keys. If that was slow, reuse the last list. */
    if (supervisor->is_listing_slow && supervisor->listing->n_mechanisms > 0)
        return check_health(supervisor, error);

    int64_t start_ms = km_now_ms();
    unsigned timeout_ms =
        OPEN_MS + supervisor->failover_ms + TRIAL_KEYS * 1000 * supervisor->generate_timeout_s;
    err = call_child(supervisor, &request, timeout_ms, &reply);
    if (!check_reply(err, reply, error))
        return false;

    supervisor->is_listing_slow = km_now_ms() - start_ms > REQUEST_MS;

    pthread_mutex_lock(&supervisor->lock);
    km_child_reply_free(supervisor->listing);
    supervisor->listing = KM_TAKE(reply);
    pthread_mutex_unlock(&supervisor->lock);

    return check_health(supervisor, error);
}

/* Takes the crash or hang that a request reported, if any. */
static bool take_failure(struct km_supervisor *supervisor, struct km_error *error)
{
    pthread_mutex_lock(&supervisor->lock);
    bool has_failed = supervisor->failure.cause[0] != '\0';
    if (has_failed)
        *error = supervisor->failure;

    supervisor->failure.cause[0] = '\0';
    pthread_mutex_unlock(&supervisor->lock);
    return has_failed;
}

static void monitor(struct km_supervisor *supervisor, struct km_error *error)
{
    while (sleep_until_event(supervisor, PROBE_MS)) {
        if (take_failure(supervisor, error) || !check_health(supervisor, error))
            break;

        km_supervisor_recover_abandoned(supervisor);
        km_supervisor_send_deferred(supervisor);
    }
}

/* Waits until the PIN's file no longer has `stamp`. Returns false if the supervisor must stop. */
static bool await_new_pin(struct km_supervisor *supervisor, uint64_t stamp)
{
    while (km_source_stamp(supervisor->conf->pin) == stamp) {
        /* A request that has failed late would end every wait at once. */
        take_failure(supervisor, &(struct km_error){0});
        if (!sleep_until_event(supervisor, BACK_OFF_MAX_MS))
            return false;
    }

    supervisor->did_log_in = false;
    return true;
}

static void *supervise(void *arg)
{
    struct km_supervisor *supervisor = arg;
    struct km_error error = {0};
    unsigned back_off = BACK_OFF_MIN_MS;
    bool is_refused = false;
    bool is_stopping = false;

    while (!is_stopping) {
        const uint64_t pin_stamp = km_source_stamp(supervisor->conf->pin);

        /* A changed file may hold a PIN that has never worked. */
        supervisor->did_log_in &= pin_stamp == supervisor->pin_stamp;
        supervisor->pin_stamp = pin_stamp;

        if (open_hsm(supervisor, &is_refused, &error)) {
            back_off = BACK_OFF_MIN_MS;
            monitor(supervisor, &error);
        }

        pthread_mutex_lock(&supervisor->lock);
        supervisor->failure.cause[0] = '\0';
        is_stopping = supervisor->is_stopping;
        supervisor->status.restarts += !is_stopping;
        pthread_mutex_unlock(&supervisor->lock);
        if (!is_stopping)
            set_state(supervisor, is_refused ? KM_HSM_STOPPED : KM_HSM_UNAVAILABLE, &error);

        stop_child(supervisor);
        if (!is_stopping && is_refused)
            is_stopping = !await_new_pin(supervisor, pin_stamp);

        is_stopping = is_stopping || !sleep_until_event(supervisor, back_off);
        back_off = MIN(2 * back_off, BACK_OFF_MAX_MS);
    }

    return NULL;
}

void km_supervisor_status(struct km_supervisor *supervisor, struct km_hsm_status *ret)
{
    pthread_mutex_lock(&supervisor->lock);
    *ret = supervisor->status;
    pthread_mutex_unlock(&supervisor->lock);
}

void km_supervisor_follow_log(struct km_supervisor *supervisor, struct km_store *store)
{
    pthread_mutex_lock(&supervisor->lock);
    supervisor->store = store;
    pthread_mutex_unlock(&supervisor->lock);
}

void km_supervisor_watch(struct km_supervisor *supervisor)
{
    pthread_mutex_lock(&supervisor->lock);
    supervisor->is_watched = true;
    pthread_mutex_unlock(&supervisor->lock);
}

void km_supervisor_rescan(struct km_supervisor *supervisor)
{
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__RESCAN, NULL, NULL, NULL);
    struct km_keyset_message listed;

    pthread_mutex_lock(&supervisor->lock);
    supervisor->wants_rescan = true;
    pthread_mutex_unlock(&supervisor->lock);

    add_listed(supervisor, &request, &listed);
    km_child_reply_free(km_supervisor_request(supervisor, &request, &(struct km_error){0}));
}

bool km_supervisor_mechanism_info(struct km_supervisor *supervisor, CK_MECHANISM_TYPE type,
                                  CK_MECHANISM_INFO *ret)
{
    bool is_there = false;

    pthread_mutex_lock(&supervisor->lock);
    for (size_t i = 0; supervisor->listing && i < supervisor->listing->n_mechanisms && !is_there;
         i++) {
        const Kmh__Mechanism *listed = supervisor->listing->mechanisms[i];

        is_there = listed->mechanism == type;
        if (is_there)
            *ret = (CK_MECHANISM_INFO){listed->min, listed->max, listed->flags};
    }

    pthread_mutex_unlock(&supervisor->lock);
    return is_there;
}

/* --- opening and closing --- */

enum km_err km_supervisor_new(const struct km_hsm_conf *conf, struct km_supervisor **ret)
{
    KM_CLEANUP(km_freep) struct km_supervisor *supervisor = calloc(1, sizeof(*supervisor));

    if (!supervisor)
        return KM_ERR_NOMEM;

    supervisor->conf = km_child_conf(conf);
    if (!supervisor->conf)
        return KM_ERR_NOMEM;

    supervisor->sessions = km_hsm_sessions(conf);
    supervisor->generate_timeout_s =
        conf->generate_timeout_s ? conf->generate_timeout_s : KM_HSM_GENERATE_TIMEOUT_S;
    supervisor->failover_ms = 1000 * km_hsm_failover_s(&conf->quirks);
    supervisor->has_limited_log = conf->quirks.has_limited_log;
    supervisor->relogin_ms = RELOGIN_MIN_MS;
    TAILQ_INIT(&supervisor->generating);
    km_ipc_init(&supervisor->control, -1);
    km_ipc_init(&supervisor->progress, -1);
    km_error_set(&supervisor->status.problem, "connecting to the HSM");
    pthread_mutex_init(&supervisor->lock, NULL);
    km_cond_init_monotonic(&supervisor->wake);
    km_cond_init_monotonic(&supervisor->free);

    if (!km_thread_start(&supervisor->thread, NULL, "km-supervisor", supervise, supervisor)) {
        kmh__conf__free_unpacked(supervisor->conf, NULL);
        return KM_ERR_IO;
    }

    *ret = KM_TAKE(supervisor);
    return KM_OK;
}

void km_supervisor_free(struct km_supervisor *supervisor)
{
    pthread_mutex_lock(&supervisor->lock);
    supervisor->is_stopping = true;
    pthread_cond_signal(&supervisor->wake);
    pthread_mutex_unlock(&supervisor->lock);
    pthread_join(supervisor->thread, NULL);

    pthread_cond_destroy(&supervisor->wake);
    pthread_cond_destroy(&supervisor->free);
    pthread_mutex_destroy(&supervisor->lock);

    while (supervisor->n_deferred > 0)
        kmh__request__free_unpacked(supervisor->deferred[--supervisor->n_deferred], NULL);
    km_child_reply_free(supervisor->listing);
    kmh__conf__free_unpacked(supervisor->conf, NULL);
    free(supervisor);
}
