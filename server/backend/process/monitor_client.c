/* SPDX-License-Identifier: Apache-2.0
 *
 * The calls from a sandboxed process to the monitor. Each has its own channel. Any thread.
 */
#include "server/backend/process/monitor.h"

#include "common/util/broker.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/wire/tls_key.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define OPEN_MS 5000
#define SLICE_MS 250
#define KEY_MS 45000 /* longer than the monitor waits for an HSM */

static int monitor_fd = -1;

Kmh__MonitorReply *km_monitor_call(struct km_ipc_channel *channel, const Kmh__MonitorCall *call)
{
    Kmh__MonitorReply *reply = NULL;
    enum km_err err = channel->fd < 0 ? km_ipc_connect(monitor_fd, channel) : KM_OK;

    /* No child can ever start again. Logging may itself open a file, so that call only fails. */
    if (err == KM_ERR_CLOSED && call->op != KMH__MONITOR_CALL__OP__OPEN) {
        fputs("keymootd: the monitor process has ended\n", stderr); /* a rotated log needs it */
        km_log(KM_LOG_ERROR,
               "this server must stop: its monitor process has ended; start it again");
        _exit(EXIT_FAILURE);
    }

    if (err)
        return NULL;

    if (km_ipc_send(channel, &call->base) != KM_OK ||
        km_ipc_receive(channel, &kmh__monitor_reply__descriptor, call->timeout_ms, &reply) != KM_OK)
        errno = EIO;
    return reply;
}

static int open_file(const char *path)
{
    Kmh__MonitorCall call = KMH__MONITOR_CALL__INIT;
    struct km_ipc_channel channel = {.fd = -1};
    int fd = -1;

    call.op = KMH__MONITOR_CALL__OP__OPEN;
    call.target = (char *)path;
    call.timeout_ms = OPEN_MS;

    Kmh__MonitorReply *reply = km_monitor_call(&channel, &call);
    if (reply && reply->status == 0)
        fd = km_ipc_receive_fd(channel.fd);

    int cause = reply && reply->status != 0 ? reply->status : errno;
    kmh__monitor_reply__free_unpacked(reply, NULL);
    km_ipc_fini(&channel);
    errno = cause;
    return fd;
}

static int resolve(const char *host, const char *port, const struct addrinfo *hints,
                   unsigned timeout_ms, struct addrinfo **ret)
{
    const struct addrinfo numeric = {.ai_socktype = SOCK_STREAM,
                                     .ai_flags = AI_NUMERICSERV | AI_NUMERICHOST};
    Kmh__MonitorCall call = KMH__MONITOR_CALL__INIT;
    KM_CLEANUP(km_ipc_fini) struct km_ipc_channel channel = {.fd = -1};
    int status = getaddrinfo(host, port, &numeric, ret);
    if (status == 0 || (hints->ai_flags & AI_NUMERICHOST))
        return status;

    call.op = KMH__MONITOR_CALL__OP__RESOLVE;
    call.target = (char *)host;
    call.number = (uint32_t)hints->ai_flags;
    call.timeout_ms = timeout_ms;

    KM_CLEANUP(km_message_freep) Kmh__MonitorReply *reply = km_monitor_call(&channel, &call);

    status = reply && reply->status != 0 ? reply->status : EAI_AGAIN;

    /* Each numeric host gives a list of one entry, and freeaddrinfo accepts their chain. */
    for (size_t i = 0; reply && i < reply->n_hosts; i++) {
        if (getaddrinfo(reply->hosts[i], port, &numeric, ret) != 0)
            continue;

        ret = &(*ret)->ai_next;
        status = 0;
    }

    return status;
}

/* `ret`, unless NULL, receives the data of a successful reply. */
static enum km_err call_about_key(Kmh__MonitorCall__Op op, unsigned number,
                                  ProtobufCBinaryData data, struct km_secret *ret,
                                  struct km_error *error)
{
    Kmh__MonitorCall call = KMH__MONITOR_CALL__INIT;
    struct km_ipc_channel channel = {.fd = -1};

    call.op = op;
    call.number = number;
    call.data = data;
    call.timeout_ms = KEY_MS;

    Kmh__MonitorReply *reply = km_monitor_call(&channel, &call);
    km_ipc_fini(&channel);
    if (!reply)
        return km_fail(error, KM_ERR_IO, "the monitor process does not answer");

    enum km_err err = (enum km_err)reply->status;
    if (err)
        km_error_assign(error, reply->reason, reply->remedy);
    else if (ret && km_secret_new_from(ret, reply->data.data, reply->data.len) != KM_OK)
        err = km_fail(error, KM_ERR_NOMEM, KM_SECRET_NO_MEMORY);

    km_wipe(reply->data.data, reply->data.len);
    kmh__monitor_reply__free_unpacked(reply, NULL);
    return err;
}

static enum km_err decrypt(const struct km_storage_key *key, struct km_secret *ret,
                           struct km_error *error)
{
    const ProtobufCBinaryData data = km_bytes(key->encrypted, key->len);

    return call_about_key(KMH__MONITOR_CALL__OP__DECRYPT, key->protection, data, ret, error);
}

enum km_err km_monitor_change_key(enum km_key_step step, ProtobufCBinaryData data,
                                  struct km_secret *ret, struct km_error *error)
{
    return call_about_key(KMH__MONITOR_CALL__OP__CHANGE_KEY, step, data, ret, error);
}

enum km_err km_monitor_request_restart_check(const atomic_bool *is_stopping, struct km_error *error)
{
    Kmh__MonitorCall call = KMH__MONITOR_CALL__INIT;
    KM_CLEANUP(km_ipc_fini) struct km_ipc_channel channel = {.fd = -1};

    call.op = KMH__MONITOR_CALL__OP__CHECK_RESTART;
    call.timeout_ms = OPEN_MS;

    KM_CLEANUP(km_message_freep) Kmh__MonitorReply *first = km_monitor_call(&channel, &call);
    KM_CLEANUP(km_message_freep) Kmh__MonitorReply *result = NULL;
    enum km_err err = first ? KM_ERR_TIMEOUT : KM_ERR_IO;

    /* An HSM that hangs must not hold up a shutdown. */
    while (err == KM_ERR_TIMEOUT && !*is_stopping)
        err = km_ipc_receive(&channel, &kmh__monitor_reply__descriptor, SLICE_MS, &result);
    if (err)
        return km_fail(error, KM_ERR_IO, "the monitor process does not answer");

    km_error_assign(error, result->reason, result->remedy);
    return (enum km_err)result->status;
}

/* The storage key would also open the master key, so the monitor handles the TLS key's file. Every
 * key that the server uses passes through here, also one that an operator has just installed. */
static enum km_err filter_tls_key(const char *path, struct km_secret *content,
                                  struct km_error *error)
{
    const ProtobufCBinaryData none = {0};
    struct km_storage_key storage;

    (void)path;
    km_storage_parse(content, &storage);
    if (storage.protection == KM_PROTECTION_NONE)
        return call_about_key(KMH__MONITOR_CALL__OP__PROTECT_TLS_KEY, 0, none, NULL, error);

    km_secret_free(content);
    return call_about_key(KMH__MONITOR_CALL__OP__READ_TLS_KEY, 0, none, content, error);
}

void km_monitor_attach(int fd)
{
    static const struct km_broker broker = {open_file, resolve};

    monitor_fd = fd;
    km_broker_set(&broker);
    km_storage_set_decrypt(decrypt);
    km_tls_key_set_filter(filter_tls_key);
}

bool km_monitor_is_attached(void)
{
    return monitor_fd >= 0;
}
