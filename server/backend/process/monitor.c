/* SPDX-License-Identifier: Apache-2.0
 *
 * The monitor process. Its clients may be hostile, so paths, programs and the children's settings
 * come only from the configuration. Each call arrives on a new channel and has its own thread.
 */
#include "server/backend/process/monitor.h"

#include "common/util/broker.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/seal/admission.h"
#include "common/seal/master_key_file.h"
#include "server/backend/process/child_spawn.h"
#include "common/seal/secret_source.h"
#include "server/util/thread.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <netdb.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <unistd.h>

#define ADDRESSES_MAX 32
#define ADDRESS_TEXT_SIZE 64

static const struct km_monitor_conf *conf;
static int key_program_fd = -1;

static bool send_status(struct km_ipc_channel *channel, int status)
{
    Kmh__MonitorReply reply = KMH__MONITOR_REPLY__INIT;

    reply.status = status;
    return km_ipc_send(channel, &reply.base) == KM_OK;
}

/* Replies with `err`, the reason in `error`, and `data` unless that is NULL. */
static bool send_result(struct km_ipc_channel *channel, enum km_err err, struct km_error *error,
                        const struct km_secret *data)
{
    Kmh__MonitorReply reply = KMH__MONITOR_REPLY__INIT;

    reply.status = err;
    reply.reason = error->cause;
    reply.remedy = error->remedy;
    if (data)
        reply.data = km_bytes(data->data, data->len);
    return km_ipc_send(channel, &reply.base) == KM_OK;
}

/* --- files and names --- */

static void send_file(struct km_ipc_channel *channel, const char *path, int flags)
{
    KM_CLEANUP(km_closep)
    int fd = open(path, flags | O_CLOEXEC | O_NOCTTY | O_NONBLOCK, KM_LOG_FILE_MODE);

    if (fd < 0)
        send_status(channel, errno);
    else if (send_status(channel, 0))
        km_ipc_send_fd(channel->fd, fd);
}

static void open_for_network(struct km_ipc_channel *channel, const char *path)
{
    const char *const *readable = conf->readable;

    while (*readable && strcmp(*readable, path) != 0)
        readable++;

    if (*readable)
        send_file(channel, path, O_RDONLY);
    else if (conf->log && strcmp(conf->log, path) == 0)
        send_file(channel, path, O_WRONLY | O_CREAT | O_APPEND);
    else
        send_status(channel, EACCES);
}

static void open_for_key_process(struct km_ipc_channel *channel, const char *target)
{
    char path[PATH_MAX];
    bool is_key = false;

    for (size_t i = 0; i < KM_KEY_FILES && !is_key; i++)
        is_key = km_source_path(conf->master_keys[i], path) && strcmp(path, target) == 0;

    if (is_key)
        send_file(channel, path, O_RDONLY);
    else
        send_status(channel, EACCES);
}

static bool resolve(struct km_ipc_channel *channel, const Kmh__MonitorCall *call)
{
    const struct addrinfo hints = {.ai_socktype = SOCK_STREAM,
                                   .ai_flags = (int)(call->number & AI_ADDRCONFIG)};
    Kmh__MonitorReply reply = KMH__MONITOR_REPLY__INIT;
    char texts[ADDRESSES_MAX][ADDRESS_TEXT_SIZE];
    char *list[ADDRESSES_MAX];
    struct addrinfo *found;

    int status = getaddrinfo(call->target, NULL, &hints, &found);
    if (status != 0)
        return send_status(channel, status);

    reply.hosts = list;
    for (struct addrinfo *at = found; at && reply.n_hosts < ADDRESSES_MAX; at = at->ai_next) {
        char *text = texts[reply.n_hosts];

        if (getnameinfo(at->ai_addr, at->ai_addrlen, text, ADDRESS_TEXT_SIZE, NULL, 0,
                        NI_NUMERICHOST) == 0)
            list[reply.n_hosts++] = text;
    }

    freeaddrinfo(found);
    return km_ipc_send(channel, &reply.base) == KM_OK;
}

/* --- keys --- */

static enum km_err decrypt(const struct km_storage_key *key, struct km_secret *ret,
                           struct km_error *error)
{
    return km_monitor_decrypt(conf, key, ret, error);
}

static bool send_storage_key(struct km_ipc_channel *channel, const Kmh__MonitorCall *call)
{
    struct km_storage_key key = {.protection = call->number, .len = call->data.len};
    const struct km_secret *value = NULL;
    struct km_error error = {0};

    if (key.len == 0 || key.len > sizeof(key.encrypted))
        return send_status(channel, KM_ERR_ARG);

    memcpy(key.encrypted, call->data.data, key.len);
    enum km_err err = km_storage_key_get(&key, &value, &error);
    return send_result(channel, err, &error, value);
}

static bool send_tls_key(struct km_ipc_channel *channel)
{
    KM_CLEANUP(km_secret_free) struct km_secret key = KM_SECRET_EMPTY;
    struct km_error error = {0};
    enum km_err err = km_tls_key_file_read(conf->tls_key, &key, &error);

    return send_result(channel, err, &error, &key);
}

/* The caller may be the event loop, so it gets its reply before the hardware is asked. */
static void protect_tls_key(struct km_ipc_channel *channel)
{
    send_status(channel, KM_OK);
    km_monitor_protect_tls_key(conf);
}

/* Performs a step of a master key rotation. KM_KEY_STEP_TEST only tests a file, whose index is the
 * one byte of data. */
static bool change_key(struct km_ipc_channel *channel, const Kmh__MonitorCall *call)
{
    KM_CLEANUP(km_secret_free) struct km_secret result = KM_SECRET_EMPTY;
    struct km_error error = {0};
    enum km_err err = KM_OK;
    bool is_test = call->number == KM_KEY_STEP_TEST && call->data.len == 1 &&
                   call->data.data[0] < KM_KEY_FILES;

    /* A generated key exists nowhere else, and the kept storage key may be from lost hardware. */
    if (call->number == KM_KEY_STEP_ACCEPT)
        err = km_monitor_check_restart(conf, &error);
    if (is_test)
        err = km_monitor_test_key_file(conf, conf->master_keys[call->data.data[0]], &error);

    if (err) {
        /* A reply to the operator is too short for the whole cause and its remedy. */
        km_log(KM_LOG_WARN, "refusing a new master key: %s", KM_ERROR_TEXT(&error));
        km_error_set(&error,
                     "a restart would fail: %.160s" KM_REMEDY
                     "restart no server, and see this server's log",
                     error.cause);
    } else if (!is_test) {
        err = km_master_key_step(conf->master_keys, call->number, call->data, &result, &error);
    }

    return send_result(channel, err, &error, &result);
}

static bool admit(struct km_ipc_channel *channel, const Kmh__MonitorCall *call)
{
    KM_CLEANUP(km_secret_free) struct km_secret envelope = KM_SECRET_EMPTY;
    struct km_error error = {0};
    enum km_err err = km_admission_grant(call->data, conf->ca, conf->cluster, conf->master_keys,
                                         &envelope, &error);

    return send_result(channel, err, &error, &envelope);
}

static bool check_restart(struct km_ipc_channel *channel)
{
    struct km_error error = {0};

    send_status(channel, KM_OK);
    return send_result(channel, km_monitor_check_restart(conf, &error), &error, NULL);
}

/* --- child processes --- */

static void serve_key_process(void *arg, struct km_ipc_channel *channel)
{
    Kmh__MonitorCall *call = km_ipc_next(channel, &kmh__monitor_call__descriptor);

    (void)arg;
    if (call && call->op == KMH__MONITOR_CALL__OP__DECRYPT)
        send_storage_key(channel, call);
    else if (call)
        open_for_key_process(channel, call->target);
    kmh__monitor_call__free_unpacked(call, NULL);
}

static void *listen_to_key_process(void *arg)
{
    int fd = (int)(intptr_t)arg;

    km_ipc_listen(fd, serve_key_process, NULL);
    close(fd);
    return NULL;
}

/* The monitor keeps the second channel, on which the process asks for the master key's files. */
static int spawn_key_process(struct km_ipc_channel channels[2], struct km_child *ret)
{
    Kmh__Conf settings = KMH__CONF__INIT;
    pthread_t thread;

    settings.cluster = conf->cluster;
    settings.master_keys = (char **)conf->master_keys;
    settings.n_master_keys = KM_KEY_FILES;

    int rc = km_child_spawn_keys(key_program_fd, &settings, 2, channels, ret);
    if (rc != 0)
        return rc;

    if (km_thread_start(&thread, NULL, "km-key-files", listen_to_key_process,
                        (void *)(intptr_t)channels[1].fd))
        pthread_detach(thread);
    else
        km_ipc_fini(&channels[1]);
    return 0;
}

static int spawn(const Kmh__MonitorCall *call, struct km_ipc_channel *channels,
                 struct km_child *ret)
{
    if (call->op == KMH__MONITOR_CALL__OP__START_KEY_PROCESS)
        return call->number == 1 ? spawn_key_process(channels, ret) : EINVAL;
    if (call->op == KMH__MONITOR_CALL__OP__START_FETCH_PROCESS)
        return call->number == 1 ? km_child_spawn_fetch(channels, ret) : EINVAL;
    if (call->op != KMH__MONITOR_CALL__OP__START_HSM_PROCESS || !conf->hsm || call->number == 0 ||
        call->number > KM_CHILD_CHANNELS_MAX)
        return EINVAL;

    KM_CLEANUP(km_message_freep) Kmh__Conf *settings = km_child_conf(conf->hsm);
    return settings ? km_child_spawn(settings, call->number, channels, ret) : ENOMEM;
}

/* Starts a child, hands over its channels, and serves the calls about it. The kernel kills a child
 * when the thread that started it ends, so this thread stays until the child has exited. */
static void run_child(struct km_ipc_channel *channel, const Kmh__MonitorCall *start)
{
    struct km_ipc_channel channels[KM_CHILD_CHANNELS_MAX];
    struct km_child child;
    int rc = spawn(start, channels, &child);

    send_status(channel, rc);
    if (rc != 0)
        return;

    for (unsigned i = 0; i < start->number; i++) {
        if (!km_ipc_send_fd(channel->fd, channels[i].fd))
            shutdown(channel->fd, SHUT_RDWR);
        km_ipc_fini(&channels[i]);
    }

    for (Kmh__MonitorCall *call; (call = km_ipc_next(channel, &kmh__monitor_call__descriptor));) {
        send_status(channel, km_child_control(&child, (enum km_child_action)call->number));
        kmh__monitor_call__free_unpacked(call, NULL);
    }

    /* The child may be logging in (km_sandbox_delay_kill), so it is killed only on request. */
    km_child_control(&child, KM_CHILD_REAP);
}

/* --- the process --- */

static void serve_network(void *arg, struct km_ipc_channel *channel)
{
    Kmh__MonitorCall *call = km_ipc_next(channel, &kmh__monitor_call__descriptor);

    (void)arg;
    if (!call)
        return;

    if (call->op == KMH__MONITOR_CALL__OP__OPEN)
        open_for_network(channel, call->target);
    else if (call->op == KMH__MONITOR_CALL__OP__RESOLVE)
        resolve(channel, call);
    else if (call->op == KMH__MONITOR_CALL__OP__READ_TLS_KEY)
        send_tls_key(channel);
    else if (call->op == KMH__MONITOR_CALL__OP__PROTECT_TLS_KEY)
        protect_tls_key(channel);
    else if (call->op == KMH__MONITOR_CALL__OP__CHANGE_KEY && call->number == KM_KEY_STEP_ADMIT)
        admit(channel, call);
    else if (call->op == KMH__MONITOR_CALL__OP__CHANGE_KEY)
        change_key(channel, call);
    else if (call->op == KMH__MONITOR_CALL__OP__CHECK_RESTART)
        check_restart(channel);
    else
        run_child(channel, call);
    kmh__monitor_call__free_unpacked(call, NULL);
}

enum km_err km_monitor_start(const struct km_monitor_conf *settings, struct km_error *error)
{
    sigset_t signals;
    int pair[2];

    if (settings->hsm)
        KM_TRY(km_hsm_program_open(error));
    KM_TRY(km_key_program_open(&key_program_fd, error));

    if (socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, pair) != 0)
        return km_fail(error, KM_ERR_IO, "cannot start the monitor process: %s", strerror(errno));

    /* The monitor keeps all signals blocked, so that it outlasts a shutdown of the whole group. */
    km_thread_block_signals(&signals);
    pid_t pid = fork();
    if (pid == 0) {
        conf = settings;
        km_storage_set_decrypt(decrypt);
        close(pair[0]);
        prctl(PR_SET_NAME, "keymoot-monitor");
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        km_ipc_listen(pair[1], serve_network, NULL);
        _exit(EXIT_SUCCESS);
    }

    km_thread_restore_signals(&signals);
    close(key_program_fd);
    close(pair[1]);
    if (pid < 0) {
        close(pair[0]);
        return km_fail(error, KM_ERR_IO,
                       "cannot start the monitor process: %s" KM_REMEDY
                       "raise the limit of processes (`ulimit -u`)",
                       strerror(errno));
    }

    km_monitor_attach(pair[0]);
    return KM_OK;
}
