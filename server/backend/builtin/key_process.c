/* SPDX-License-Identifier: Apache-2.0
 *
 * Starts and supervises the key process, and exchanges messages with it. Each request borrows a
 * channel, or opens a new one. Unlike those to an HSM, requests have no side effects, so the thread
 * that notices a failure replaces the process and repeats its request. The others wait for the lock
 * meanwhile. Any thread.
 */
#include "server/backend/builtin/key_process.h"

#include "common/util/clock.h"
#include "common/util/log_limiter.h"
#include "common/util/try.h"
#include "server/backend/process/child_spawn.h"
#include "server/backend/process/messages.h"
#include "common/object/metadata.h"
#include "server/util/thread.h"

#include <poll.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define IDLE_MAX 64    /* channels, each of which has a thread in the key process */
#define ATTEMPTS_MAX 4 /* the request itself may be what ends the process */
#define SLICE_MS 250   /* after which a waiting request checks that the process still responds */
#define HUNG_MS 10000
#define START_MS 60000 /* includes deriving keys from passphrases */
#define RETRY_MS 1000  /* after a process could not read a master key */

struct key_process {
    struct km_backend base;

    pthread_mutex_t lock; /* protects all below */
    struct km_child child;
    struct km_ipc_channel control; /* closed if there is no process */
    unsigned incarnation;          /* counts the processes that have ended */
    struct km_ipc_channel idle[IDLE_MAX];
    size_t n_idle;
    size_t n_unused; /* the minimum of n_idle since the last trim */
    int64_t trim_ms; /* the time of the next trim */
    int64_t retry_ms;
    struct km_error logged;             /* why the last process did not start */
    bool awaits_hardware;               /* the last process could not have its files decrypted */
    ProtobufCBinaryData state;          /* the kml.MasterKeyState that was last loaded */
    uint8_t check[KM_MASTER_CHECK_LEN]; /* of its master key */
    bool has_only_copy;                 /* no file held that key at the last reading */
    bool needs_state;                   /* this process has not loaded it */
};

static struct key_process *process_of(struct km_backend *backend)
{
    return (struct key_process *)backend;
}

/* --- messages --- */

static enum km_err send_batch(struct km_ipc_channel *channel, Kmh__Request **requests, size_t n)
{
    Kmh__Batch batch = KMH__BATCH__INIT;

    batch.requests = requests;
    batch.n_requests = n;
    return km_ipc_send(channel, &batch.base);
}

static enum km_err receive_batch(struct km_ipc_channel *channel, unsigned timeout_ms, size_t n,
                                 Kmh__Reply **ret)
{
    KM_CLEANUP(km_message_freep) Kmh__Batch *batch = NULL;

    KM_TRY(km_ipc_receive(channel, &kmh__batch__descriptor, timeout_ms, &batch));
    if (batch->n_replies != n)
        return KM_ERR_PROTO;

    memcpy(ret, batch->replies, n * sizeof(*ret));
    batch->n_replies = 0;
    return KM_OK;
}

/* --- the process; these functions require the lock --- */

static void stop(struct key_process *process)
{
    while (process->n_idle > 0)
        km_ipc_fini(&process->idle[--process->n_idle]);

    km_child_end(&process->child, process->control.fd);
    km_ipc_fini(&process->control);
    process->incarnation++;
    process->needs_state = process->state.len > 0;
}

static enum km_err start(struct key_process *process, struct km_error *error)
{
    int rc = km_child_request(false /* is_hsm */, 1, &process->control, &process->child);
    if (rc != 0)
        return km_fail(error, KM_ERR_IO, "cannot start the key process: %s", strerror(rc));

    KM_CLEANUP(km_child_reply_freep) Kmh__Reply *reply = NULL;

    if (km_ipc_receive(&process->control, &kmh__reply__descriptor, START_MS, &reply) != KM_OK) {
        stop(process);
        return km_fail(error, KM_ERR_IO, "the key process ended while it was starting");
    }

    enum km_err err = (enum km_err)reply->err;
    process->awaits_hardware = err == KM_ERR_BUSY;
    if (err) {
        km_error_assign(error, reply->reason, reply->remedy);
        process->retry_ms = km_now_ms() + RETRY_MS;
        stop(process);
    }
    return err;
}

/* A channel also fails if either process lacks descriptors or threads, so only the control channel
 * shows that the process has ended. */
static void handle_error(struct key_process *process, enum km_err err)
{
    struct pollfd hangup = {.fd = process->control.fd};

    if (err == KM_ERR_TIMEOUT && process->has_only_copy && !process->needs_state) {
        KM_LOG_LIMITED(KM_LOG_ERROR,
                       "the key process does not respond; do not kill it, because the "
                       "master key is only in its memory");
    } else if (err == KM_ERR_TIMEOUT || (err == KM_ERR_CLOSED && poll(&hangup, 1, SLICE_MS) > 0)) {
        KM_LOG_LIMITED(KM_LOG_WARN, "the key process %s; starting a new one",
                       err == KM_ERR_CLOSED ? "has ended" : "does not respond");
        stop(process);
    } else if (err) {
        KM_LOG_LIMITED(KM_LOG_ERROR,
                       "cannot open a channel to the key process; check the limits of "
                       "memory, open files and processes");
    }
}

static bool take_channel(struct key_process *process, struct km_ipc_channel *ret)
{
    if (process->n_idle > 0) {
        *ret = process->idle[--process->n_idle];
        process->n_unused = MIN(process->n_unused, process->n_idle);
        return true;
    }

    if (process->control.fd < 0) {
        struct km_error error = {0};

        if (km_now_ms() < process->retry_ms)
            return false;
        if (start(process, &error) != KM_OK) {
            if (strcmp(KM_ERROR_TEXT(&error), KM_ERROR_TEXT(&process->logged)) != 0)
                km_log(KM_LOG_ERROR, "not serving: %s", KM_ERROR_TEXT(&error));
            process->logged = error;
            return false;
        }

        process->logged = (struct km_error){0};
    }

    enum km_err err = km_ipc_connect(process->control.fd, ret);
    handle_error(process, err);
    return !err;
}

/* Closes as many channels as were not needed lately, which ends their threads. On an idle server,
 * the periodic probe of the back end leads here. */
static void trim_channels(struct key_process *process)
{
    if (km_now_ms() < process->trim_ms)
        return;

    for (size_t n = MIN(process->n_unused, process->n_idle); n > 0; n--)
        km_ipc_fini(&process->idle[--process->n_idle]);

    process->n_unused = process->n_idle;
    process->trim_ms = km_now_ms() + KM_THREAD_IDLE_MS;
}

static void return_channel(struct key_process *process, struct km_ipc_channel *channel,
                           bool is_reusable)
{
    trim_channels(process);
    if (is_reusable && process->n_idle < IDLE_MAX)
        process->idle[process->n_idle++] = *channel;
    else
        km_ipc_fini(channel);
}

/* Sends a request that a working process answers at once. Returns NULL on failure. */
static Kmh__Reply *call_locked(struct key_process *process, Kmh__Request__Op op,
                               ProtobufCBinaryData data)
{
    Kmh__Request request = km_backend_request(op, NULL, NULL, NULL);
    Kmh__Reply *reply = NULL;
    struct km_ipc_channel channel;

    if (!take_channel(process, &channel))
        return NULL;

    request.data = data;
    enum km_err err = send_batch(&channel, &(Kmh__Request *){&request}, 1);
    if (!err)
        err = receive_batch(&channel, HUNG_MS, 1, &reply);

    return_channel(process, &channel, !err);
    handle_error(process, err);
    return reply;
}

static enum km_err load_state(struct key_process *process, ProtobufCBinaryData state,
                              uint8_t ret_check[KM_MASTER_CHECK_LEN])
{
    KM_CLEANUP(km_child_reply_freep)
    Kmh__Reply *reply = call_locked(process, KMH__REQUEST__OP__LOAD_MASTER_KEY, state);
    enum km_err err = KM_ERR_CLOSED;

    if (reply && reply->data.len == KM_MASTER_CHECK_LEN) {
        memcpy(ret_check, reply->data.data, KM_MASTER_CHECK_LEN);
        err = (enum km_err)reply->err;
    }

    if (!err) {
        memcpy(process->check, ret_check, KM_MASTER_CHECK_LEN);
        process->needs_state = false;
    }

    /* Only a process that has never held the newer key may use the older one. */
    if (err == KM_ERR_EXISTS) {
        stop(process);
        err = KM_ERR_CLOSED;
    }
    return err;
}

/* The files may have changed since the last process started. With a wrong key, correct PINs would
 * count as failures, so a new process is used only once it has opened the last state. */
static bool restore_state(struct key_process *process)
{
    uint8_t check[KM_MASTER_CHECK_LEN];

    if (!process->needs_state)
        return true;

    enum km_err err = load_state(process, process->state, check);
    if (err == KM_ERR_DENIED && km_now_ms() >= process->retry_ms) {
        KM_LOG_LIMITED(KM_LOG_ERROR, "not serving: the new key process lacks the cluster's master "
                                     "key; install that key as this server's master_key");

        /* A file may have been unreadable only for a moment. */
        km_child_reply_free(
            call_locked(process, KMH__REQUEST__OP__READ_KEY_FILES, (ProtobufCBinaryData){0}));
        process->retry_ms = km_now_ms() + RETRY_MS;
    }

    return !err;
}

/* --- requests --- */

/* A request may take minutes, so it has no timeout. Another one tests the process instead. */
static void check_process(struct key_process *process, unsigned incarnation)
{
    pthread_mutex_lock(&process->lock);
    if (incarnation == process->incarnation)
        km_child_reply_free(
            call_locked(process, KMH__REQUEST__OP__STATUS, (ProtobufCBinaryData){0}));
    pthread_mutex_unlock(&process->lock);
}

static bool try_call(struct key_process *process, Kmh__Request **requests, size_t n,
                     Kmh__Reply **ret)
{
    bool needs_keys = requests[0]->op != KMH__REQUEST__OP__READ_KEY_FILES;
    struct km_ipc_channel channel;

    pthread_mutex_lock(&process->lock);
    bool is_ready = (!needs_keys || restore_state(process)) && take_channel(process, &channel);
    unsigned incarnation = process->incarnation;
    pthread_mutex_unlock(&process->lock);
    if (!is_ready)
        return false;

    enum km_err err = send_batch(&channel, requests, n);
    while (!err) {
        err = receive_batch(&channel, SLICE_MS, n, ret);
        if (err != KM_ERR_TIMEOUT || km_backend_is_canceled())
            break;

        check_process(process, incarnation);
        err = KM_OK;
    }

    pthread_mutex_lock(&process->lock);
    return_channel(process, &channel, !err && incarnation == process->incarnation);
    pthread_mutex_unlock(&process->lock);

    if (err)
        check_process(process, incarnation);
    return !err;
}

bool km_key_process_call(struct km_backend *backend, Kmh__Request **requests, size_t n,
                         Kmh__Reply **ret)
{
    struct key_process *process = process_of(backend);

    for (int i = 0; i < ATTEMPTS_MAX && !km_backend_is_canceled(); i++)
        if (try_call(process, requests, n, ret))
            return true;
    return false;
}

/* --- the master key --- */

void km_key_process_note_files(struct km_backend *backend,
                               const struct km_key_file files[KM_KEY_FILES])
{
    struct key_process *process = process_of(backend);

    pthread_mutex_lock(&process->lock);
    process->has_only_copy = process->state.len > 0 && !km_key_files_hold(files, process->check);
    pthread_mutex_unlock(&process->lock);
}

enum km_err km_key_process_load(struct km_backend *backend, ProtobufCBinaryData state,
                                uint8_t ret_check[KM_MASTER_CHECK_LEN])
{
    struct key_process *process = process_of(backend);
    ProtobufCBinaryData copy = {0, NULL};
    enum km_err err = KM_ERR_CLOSED;

    KM_TRY(km_metadata_bytes(&copy, state.data, state.len));

    pthread_mutex_lock(&process->lock);
    for (int i = 0; i < ATTEMPTS_MAX && err == KM_ERR_CLOSED; i++)
        err = load_state(process, state, ret_check);
    if (err == KM_ERR_CLOSED && process->awaits_hardware)
        err = KM_ERR_BUSY;

    if (err) {
        free(copy.data);
    } else {
        free(process->state.data);
        process->state = copy;
    }
    pthread_mutex_unlock(&process->lock);

    return err;
}

/* --- opening and closing --- */

void km_key_process_close(struct km_backend *backend)
{
    struct key_process *process = process_of(backend);

    stop(process);
    pthread_mutex_destroy(&process->lock);
    free(process->state.data);
    free(process);
}

enum km_err km_key_process_open(const struct km_backend *operations, struct km_backend **ret,
                                struct km_error *error)
{
    struct key_process *process = calloc(1, sizeof(*process));

    if (!process)
        return km_fail(error, KM_ERR_NOMEM, "%s", km_err_text(KM_ERR_NOMEM));

    process->base = *operations;
    pthread_mutex_init(&process->lock, NULL);
    km_ipc_init(&process->control, -1);

    /* A server whose HSM is down must still vote. Later requests start the process again. */
    enum km_err err = start(process, error);

    if (err && !process->awaits_hardware) {
        km_key_process_close(&process->base);
        return err;
    }

    *ret = &process->base;
    return KM_OK;
}
