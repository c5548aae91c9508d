/* SPDX-License-Identifier: Apache-2.0
 *
 * The child process. Threads take a call from a socket pair, do it and answer. It ends when the
 * server closes the pairs or dies, and mends nothing: an HSM that went away gets a new process.
 */
#include "server/backend/pkcs11/child/child.h"

#include "server/backend/pkcs11/child/p11.h"
#include "server/backend/pkcs11/child/sandbox.h"
#include "server/backend/pkcs11/ipc/channel.h"
#include "server/backend/pkcs11/parent/proxy.h"

#include "common/util/log.h"

#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define CHANNELS_MAX 512

static atomic_uint n_active; /* workers that have a call now */

struct worker {
    struct km_p11 *p11;
    struct km_talk talk;
    pthread_t thread;
};

/* --- answering --- */

static void wipe_secrets(Kmh__Call *call)
{
    for (size_t i = 0; i < call->n_secrets; i++)
        km_wipe(call->secrets[i]->value.data, call->secrets[i]->value.len);
    if (call->data.len > 0)
        km_wipe(call->data.data, call->data.len);
    if (call->use && call->use->data.len > 0)
        km_wipe(call->use->data.data, call->use->data.len);
}

static bool answer(struct km_talk *talk, struct km_answer *reply)
{
    bool is_sent = km_talk_send(talk, &reply->message.base) == KM_OK;

    km_answer_clear(reply);
    return is_sent;
}

static Kmh__Call *next_call(struct km_talk *talk)
{
    ProtobufCMessage *message = NULL;

    return km_talk_receive(talk, &kmh__call__descriptor, &message) == KM_OK ? (Kmh__Call *)message
                                                                            : NULL;
}

static void *serve(void *arg)
{
    struct worker *worker = arg;
    struct km_answer reply;
    bool goes_on = true;

    while (goes_on) {
        Kmh__Call *call = next_call(&worker->talk);
        if (!call)
            break;

        atomic_fetch_add(&n_active, 1);
        km_p11_call(worker->p11, call, &reply);
        wipe_secrets(call);
        kmh__call__free_unpacked(call, NULL);
        goes_on = answer(&worker->talk, &reply);
        km_talk_hurry(&worker->talk, atomic_fetch_sub(&n_active, 1) == 1);
    }

    return NULL;
}

/* --- opening --- */

static bool reply_opened(struct km_talk *talk, enum km_err err, struct km_error *error)
{
    struct km_answer reply;

    memset(&reply, 0, sizeof(reply));
    kmh__answer__init(&reply.message);
    reply.message.result = err == KM_OK ? KM_BE_OK : KM_BE_UNAVAILABLE;
    reply.message.is_pin_refused = err == KM_ERR_DENIED;
    if (err != KM_OK)
        reply.message.reason = error->reason;
    return answer(talk, &reply);
}

/* Copies a list to `*storage`, ends it with NULL, and advances `*storage`. */
static const char **copy_list(const char ***storage, char *const *items, size_t n)
{
    const char **list = *storage;

    for (size_t i = 0; i < n; i++)
        list[i] = items[i];
    list[n] = NULL;

    *storage += n + 1;
    return list;
}

/* `ret` points into `from` and into the result, which the caller frees. NULL: out of memory. */
static const char **read_conf(const Kmh__Conf *from, struct km_hsm_conf *ret)
{
    const char **lists =
        calloc(from->n_environment + from->n_hidden + from->n_read_only + 3, sizeof(*lists));
    const char **next = lists;

    if (!lists)
        return NULL;

    *ret = (struct km_hsm_conf){
        .cluster = from->cluster,
        .library = from->library,
        .token = from->token,
        .pin = from->pin,
        .is_sandbox_optional = from->is_sandbox_optional,
        .quirks = {.mode = (int)from->mode,
                   .wrap_mechanism = from->wrap_mechanism,
                   .oaep_hash = from->oaep_hash,
                   .wants_value_len = from->wants_value_len,
                   .has_unwrap_template = from->has_unwrap_template,
                   .has_trusted = from->has_trusted,
                   .encrypts_private = from->encrypts_private,
                   .mac = (int)from->mac,
                   .clones_by_export = from->clones_by_export,
                   .is_tpm = from->is_tpm},
        .cache = from->cache,
    };
    ret->environment = copy_list(&next, from->environment, from->n_environment);
    ret->hidden = copy_list(&next, from->hidden, from->n_hidden);
    ret->read_only = copy_list(&next, from->read_only, from->n_read_only);
    return lists;
}

static void serve_proxy(struct km_talk *parent, const struct km_hsm_conf *conf)
{
    struct km_error error = {0};
    struct km_library library;
    enum km_err err = km_library_load(conf, &library, &error);

    if (reply_opened(parent, err, &error) && !err)
        km_proxy_serve(parent, library.f);
}

/* Two calls: if the process dies in the second one, the server knows that a PIN was on its way. */
static struct km_p11 *open_hsm(struct km_talk *keeper, const struct km_hsm_conf *conf)
{
    struct km_error error = {0};
    struct km_p11 *p11 = NULL;
    Kmh__Call *login;
    enum km_err err = km_p11_open(conf, &p11, &error);

    if (!reply_opened(keeper, err, &error) || err != KM_OK)
        return NULL;

    login = next_call(keeper);
    if (login)
        err = km_p11_login(p11, &error);
    if (login && reply_opened(keeper, err, &error) && err == KM_OK) {
        kmh__call__free_unpacked(login, NULL);
        return p11;
    }

    if (login)
        kmh__call__free_unpacked(login, NULL);
    km_p11_close(p11);
    return NULL;
}

/* One for each pair, and more that share the last one. */
static struct worker *hire(const struct km_talk *control, unsigned n_pairs, unsigned n)
{
    struct worker *workers = calloc(n, sizeof(*workers));

    for (unsigned i = 0; workers && i < n; i++) {
        int last = KM_HSM_CHILD_FD + (int)n_pairs - 1;
        km_talk_init(&workers[i].talk,
                     i < n_pairs ? KM_HSM_CHILD_FD + (int)i : fcntl(last, F_DUPFD_CLOEXEC, last));
        if (i > 0 && i < n_pairs - 1)
            km_trays_init(&workers[i].talk.trays, last + 1, i, true /* child */);
    }

    if (workers)
        workers[0].talk = *control;
    return workers;
}

/* Until the server closes the pairs, which it does with all of them together. One worker that hangs
 * in the library gets the process killed. */
static void work(struct km_p11 *p11, struct worker *workers, unsigned n)
{
    unsigned started = 0;

    for (; started < n; started++) {
        workers[started].p11 = p11;
        if (started > 0 &&
            pthread_create(&workers[started].thread, NULL, serve, &workers[started]) != 0)
            break;
    }

    if (started == n)
        serve(&workers[0]);

    while (started > 1)
        pthread_join(workers[--started].thread, NULL);
}

static int run(unsigned n_pairs)
{
    struct km_talk control;
    struct km_error error = {0};
    const char **lists = NULL;
    struct km_hsm_conf conf;
    struct km_p11 *p11 = NULL;
    struct worker *workers;
    Kmh__Call *first;

    km_talk_init(&control, KM_HSM_CHILD_FD);
    first = next_call(&control);
    if (first && first->conf)
        lists = read_conf(first->conf, &conf);
    if (lists) {
        enum km_err err = km_sandbox_enter(&conf, &error);

        if (err)
            reply_opened(&control, err, &error);
        else if (first->conf->is_proxy)
            serve_proxy(&control, &conf);
        else
            p11 = open_hsm(&control, &conf);
    }

    if (p11) {
        unsigned n = n_pairs - 1 + first->conf->hands;
        workers = hire(&control, n_pairs, n);
        if (workers)
            work(p11, workers, n);

        km_p11_close(p11);
        for (unsigned i = 0; workers && i < n; i++)
            km_talk_fini(&workers[i].talk);
        free(workers);
    } else {
        km_talk_fini(&control);
    }

    free(lists);
    if (first)
        kmh__call__free_unpacked(first, NULL);
    return p11 ? EXIT_SUCCESS : EXIT_FAILURE;
}

int km_hsm_child(char **argv)
{
    unsigned long n;
    char *end;

    if (!argv[0] || !argv[1] || strcmp(argv[1], KM_HSM_CHILD) != 0)
        return -1;

    n = argv[2] ? strtoul(argv[2], &end, 10) : 0;
    if (n == 0 || n > CHANNELS_MAX || *end != '\0') {
        fprintf(stderr, "%s is what keymootd starts for an HSM's library, not for people\n",
                KM_HSM_CHILD);
        return 2;
    }

    signal(SIGPIPE, SIG_IGN);
    signal(SIGINT, SIG_IGN); /* of a terminal, for the server */
    return run((unsigned)n);
}
