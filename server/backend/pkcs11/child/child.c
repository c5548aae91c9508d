/* SPDX-License-Identifier: Apache-2.0
 *
 * The main loop of the child process. It enters the sandbox, loads the library, and runs one
 * thread for each channel in use, which executes that channel's requests. The process exits when
 * the parent closes the channels or dies. It never recovers from an HSM failure; the supervisor
 * replaces it.
 */
#include "server/backend/pkcs11/child/child.h"

#include "common/util/log.h"
#include "server/backend/pkcs11/child/p11.h"
#include "server/backend/pkcs11/token/repeat.h"
#include "server/backend/process/child_spawn.h"
#include "server/backend/process/messages.h"
#include "server/backend/process/sandbox.h"

#include <assert.h>
#include <dlfcn.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define CHANNELS_MAX 512

/* The channels that have no thread yet. They belong to the newest worker. */
struct unused_channels {
    struct km_p11 *p11;
    struct pollfd fds[CHANNELS_MAX];
    unsigned n;
    bool has_warned; /* that a thread cannot start */
};

/* --- serving requests --- */

/* Returns false once the channel is closed. */
static bool serve_request(struct km_p11 *p11, struct km_ipc_channel *channel)
{
    struct km_p11_reply reply;
    Kmh__Request *request = km_ipc_next(channel, &kmh__request__descriptor);

    if (!request)
        return false;

    km_p11_execute(p11, request, &reply);
    km_child_request_wipe(request);
    kmh__request__free_unpacked(request, NULL);

    bool is_sent = km_ipc_send(channel, &reply.message.base) == KM_OK;
    km_p11_reply_clear(&reply);
    return is_sent;
}

static void serve(struct km_p11 *p11, struct km_ipc_channel *channel)
{
    while (serve_request(p11, channel))
        continue;
}

/* Waits until a channel is used or closed, and returns its descriptor. */
static int take_channel(struct unused_channels *unused)
{
    struct pollfd *ready = unused->fds;

    while (poll(unused->fds, unused->n, -1) <= 0)
        continue;
    while (ready->revents == 0)
        ready++;

    /* Keep the order, so that a channel that is put back goes last and cannot starve the others. */
    int fd = ready->fd;
    unused->n--;
    memmove(ready, ready + 1, (size_t)(unused->fds + unused->n - ready) * sizeof(*ready));
    return fd;
}

/* Serves the next channel that is used, after starting another worker for the remaining ones. */
static void *worker_main(void *arg)
{
    struct unused_channels *unused = arg;
    struct km_ipc_channel channel;
    pthread_t next;
    bool has_next;

    km_repeat_report_slow_calls(KM_CHILD_FD + KM_HSM_PROGRESS_CHANNEL);

    for (;;) {
        km_ipc_init(&channel, take_channel(unused));
        has_next = unused->n > 0;
        if (!has_next || pthread_create(&next, NULL, worker_main, unused) == 0)
            break;

        if (!unused->has_warned)
            km_log(KM_LOG_WARN, "the HSM process cannot start a thread, so some requests wait for "
                                "others; raise the limits on processes and memory");
        unused->has_warned = true;

        /* While no thread can start, this one serves the remaining channels in turn. */
        if (serve_request(unused->p11, &channel)) {
            unused->fds[unused->n++] = (struct pollfd){.fd = channel.fd, .events = POLLIN};
            channel.fd = -1;
        }
        km_ipc_fini(&channel);
    }

    serve(unused->p11, &channel);
    km_ipc_fini(&channel);
    if (has_next)
        pthread_join(next, NULL);
    return NULL;
}

/* --- opening --- */

static bool reply_opened(struct km_ipc_channel *channel, enum km_err err, struct km_error *error)
{
    Kmh__Reply reply = KMH__REPLY__INIT;

    reply.result = err == KM_OK ? KM_BE_OK : KM_BE_UNAVAILABLE;
    reply.is_pin_refused = err == KM_ERR_DENIED;
    if (err != KM_OK) {
        reply.reason = error->cause;
        reply.remedy = error->remedy;
    }
    return km_ipc_send(channel, &reply.base) == KM_OK;
}

/* Ends a repeated field with NULL, and returns it. Returns NULL if out of memory. */
static const char *const *end_list(char ***field, size_t n)
{
    char **list = realloc(*field, (n + 1) * sizeof(*list));

    if (list) {
        list[n] = NULL;
        *field = list;
    }
    return (const char *const *)list;
}

/* `ret` points into `from`. Returns false if `from` is malformed or memory runs out. */
static bool read_conf(Kmh__Conf *from, struct km_hsm_conf *ret)
{
    if (from->quirks.len != sizeof(ret->quirks))
        return false;

    *ret = (struct km_hsm_conf){
        .cluster = from->cluster,
        .library = from->library,
        .token = from->token,
        .pin = from->pin,
        .is_sandbox_optional = from->is_sandbox_optional,
        .cache = from->cache,
        .environment = end_list(&from->environment, from->n_environment),
        .hidden = end_list(&from->hidden, from->n_hidden),
        .read_only = end_list(&from->read_only, from->n_read_only),
    };
    memcpy(&ret->quirks, from->quirks.data, sizeof(ret->quirks));
    return ret->environment && ret->hidden && ret->read_only;
}

/* Sets the library's environment and loads it. The caller closes `*ret_handle`, if it is set. */
static enum km_err load_library(const struct km_hsm_conf *conf, void **ret_handle,
                                CK_FUNCTION_LIST **ret, struct km_error *error)
{
    CK_RV (*get_functions)(CK_FUNCTION_LIST **);

    assert(km_sandbox_is_entered());

    for (const char *const *pair = conf->environment; *pair; pair++) {
        const char *value = strchr(*pair, '=');
        char name[128];

        if (!value || value == *pair || (size_t)(value - *pair) >= sizeof(name))
            return km_fail(error, KM_ERR_CONF,
                           "environment of the HSM's library: expected NAME=value");

        memcpy(name, *pair, (size_t)(value - *pair));
        name[value - *pair] = '\0';
        setenv(name, value + 1, 1);
    }

    *ret_handle = dlopen(conf->library, RTLD_NOW | RTLD_LOCAL);
    if (!*ret_handle)
        return km_fail(error, KM_ERR_CONF, "the HSM's library cannot be loaded: %s", dlerror());

    *(void **)&get_functions = dlsym(*ret_handle, "C_GetFunctionList");
    if (!get_functions || get_functions(ret) != CKR_OK)
        return km_fail(error, KM_ERR_CONF, "%s is not a PKCS#11 library", conf->library);

    return KM_OK;
}

/* Logging in is a separate request, so that the parent knows whether a crash may have used up a
 * PIN attempt. */
static bool log_in(struct km_ipc_channel *control, struct km_p11 *p11)
{
    struct km_error error = {0};
    KM_CLEANUP(km_message_freep)
    Kmh__Request *request = km_ipc_next(control, &kmh__request__descriptor);

    if (!request)
        return false;

    km_sandbox_delay_kill(true);
    enum km_err err = km_p11_login(p11, &error);
    km_sandbox_delay_kill(false);

    return reply_opened(control, err, &error) && !err;
}

/* Serves the control channel on this thread and each request channel on its own, until the parent
 * closes them. If a worker hangs in the library, the parent kills the process. */
static bool run_workers(struct km_p11 *p11, struct km_ipc_channel *control, unsigned n_channels)
{
    struct unused_channels unused = {.p11 = p11};
    pthread_t first;

    for (unsigned i = KM_HSM_FIRST_REQUEST_CHANNEL; i < n_channels; i++)
        unused.fds[unused.n++] = (struct pollfd){.fd = KM_CHILD_FD + (int)i, .events = POLLIN};
    if (unused.n == 0 || pthread_create(&first, NULL, worker_main, &unused) != 0)
        return false;

    serve(p11, control);
    pthread_join(first, NULL);
    return true;
}

static bool serve_backend(struct km_ipc_channel *control, const struct km_hsm_conf *conf,
                          CK_FUNCTION_LIST *functions, unsigned n_channels)
{
    struct km_error error = {0};
    struct km_p11 *p11 = NULL;
    enum km_err err = km_p11_open(conf, functions, &p11, &error);

    bool is_ok = reply_opened(control, err, &error) && !err && log_in(control, p11) &&
                 run_workers(p11, control, n_channels);

    km_p11_close(p11);
    return is_ok;
}

static bool serve_library(struct km_ipc_channel *control, const struct km_hsm_conf *conf,
                          bool is_proxy, unsigned n_channels)
{
    struct km_error error = {0};
    CK_FUNCTION_LIST *functions = NULL;
    void *handle = NULL;
    bool is_ok = false;

    enum km_err err = km_sandbox_enter(conf, &error);
    if (!err)
        err = load_library(conf, &handle, &functions, &error);

    if (err)
        reply_opened(control, err, &error);
    else if (!is_proxy)
        is_ok = serve_backend(control, conf, functions, n_channels);
    else if (reply_opened(control, KM_OK, &error))
        km_proxy_serve(control, functions);

    if (handle)
        dlclose(handle);
    return is_ok;
}

static bool serve_parent(struct km_ipc_channel *control, Kmh__Conf *settings, unsigned n_channels)
{
    struct km_error error = {0};
    struct km_hsm_conf conf;

    /* Without a library, the parent only tests this program. */
    enum km_err err = km_child_check_release(settings, &error);
    if (err || settings->library[0] == '\0')
        return reply_opened(control, err, &error) && !err;

    return read_conf(settings, &conf) &&
           serve_library(control, &conf, settings->is_proxy, n_channels);
}

static int run(unsigned n_channels)
{
    struct km_ipc_channel control;

    close(KM_CHILD_FD + (int)n_channels); /* this executable */
    km_ipc_init(&control, KM_CHILD_FD);

    KM_CLEANUP(km_message_freep)
    Kmh__Request *first = km_ipc_next(&control, &kmh__request__descriptor);
    bool is_ok = first && first->conf && serve_parent(&control, first->conf, n_channels);

    /* The socket stays open until the process exits, which is how the parent detects the exit. */
    control.fd = -1;
    km_ipc_fini(&control);
    return is_ok ? EXIT_SUCCESS : EXIT_FAILURE;
}

int km_hsm_child(char **argv)
{
    unsigned long n;
    char *end;

    if (!argv[0] || !argv[1] || strcmp(argv[1], KM_HSM_CHILD) != 0)
        return -1;

    n = argv[2] ? strtoul(argv[2], &end, 10) : 0;
    if (n == 0 || n > CHANNELS_MAX || *end != '\0')
        return -1;

    signal(SIGPIPE, SIG_IGN);
    return run((unsigned)n);
}
