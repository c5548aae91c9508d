/* SPDX-License-Identifier: Apache-2.0
 *
 * gRPC on libnghttp2. A connection allows one stream at a time, so further calls wait in the
 * client, which drops them at their deadlines. Messages contain keys, so they never pass through
 * the library's buffers, and ours are wiped after each call.
 */
#include "agent/kms/grpc.h"

#include "common/util/arena.h"
#include "common/util/array.h"
#include "common/util/log_limiter.h"
#include "common/util/secret.h"

#include <arpa/inet.h>
#include <assert.h>
#include <nghttp2/nghttp2.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>

#define FRAME_HEADER_LEN 9 /* RFC 9113 4.1 */
#define PREFIX_LEN 5       /* of a message: a flag for compression, and the big-endian length */
#define READ_MAX 16384

struct grpc_call {
    int32_t stream;                   /* 0: there is no call */
    const struct grpc_method *method; /* NULL: the path is unknown */
    bool is_ready;                    /* the request is complete, and has not been executed */
    bool is_too_large;
    uint8_t body[PREFIX_LEN + GRPC_MESSAGE_MAX]; /* of the request, and then of the response */
    size_t len;
    size_t sent_len;
};

struct grpc_connection {
    const struct grpc_service *service;
    int fd;
    nghttp2_session *session;
    struct grpc_call call;
};

/* --- receiving --- */

static int on_header(nghttp2_session *session, const nghttp2_frame *frame, const uint8_t *name,
                     size_t name_len, const uint8_t *value, size_t value_len, uint8_t flags,
                     void *arg)
{
    struct grpc_connection *connection = arg;
    struct grpc_call *call = &connection->call;

    /* The library terminates both strings, and refuses a NUL inside them. */
    (void)session, (void)name_len, (void)value_len, (void)flags;
    if (strcmp((const char *)name, ":path") != 0)
        return 0;
    if (call->stream != 0)
        return NGHTTP2_ERR_CALLBACK_FAILURE;

    call->stream = frame->hd.stream_id;
    for (const struct grpc_method *method = connection->service->methods; method->path; method++)
        if (strcmp((const char *)value, method->path) == 0)
            call->method = method;
    return 0;
}

static int on_data(nghttp2_session *session, uint8_t flags, int32_t stream, const uint8_t *data,
                   size_t len, void *arg)
{
    struct grpc_call *call = &((struct grpc_connection *)arg)->call;

    (void)session, (void)flags;
    if (stream != call->stream)
        return NGHTTP2_ERR_CALLBACK_FAILURE;

    if (len > sizeof(call->body) - call->len) {
        call->is_too_large = true;
        return 0;
    }

    memcpy(call->body + call->len, data, len);
    call->len += len;
    return 0;
}

static int on_frame(nghttp2_session *session, const nghttp2_frame *frame, void *arg)
{
    struct grpc_call *call = &((struct grpc_connection *)arg)->call;
    bool can_end = frame->hd.type == NGHTTP2_HEADERS || frame->hd.type == NGHTTP2_DATA;

    (void)session;
    if (can_end && frame->hd.stream_id == call->stream &&
        (frame->hd.flags & NGHTTP2_FLAG_END_STREAM))
        call->is_ready = true;
    return 0;
}

static int on_stream_close(nghttp2_session *session, int32_t stream, uint32_t code, void *arg)
{
    struct grpc_call *call = &((struct grpc_connection *)arg)->call;

    (void)session, (void)code;
    if (stream == call->stream)
        km_wipe(call, sizeof(*call));
    return 0;
}

/* --- sending --- */

/* Responses are far smaller than the socket's buffer, so give up on a peer that lets it fill. */
static ssize_t send_bytes(nghttp2_session *session, const uint8_t *data, size_t len, int flags,
                          void *arg)
{
    const struct grpc_connection *connection = arg;

    (void)session, (void)flags;
    if (send(connection->fd, data, len, MSG_NOSIGNAL) != (ssize_t)len)
        return NGHTTP2_ERR_CALLBACK_FAILURE;
    return (ssize_t)len;
}

static nghttp2_nv header(const char *name, const char *value)
{
    return (nghttp2_nv){(uint8_t *)name, (uint8_t *)value, strlen(name), strlen(value), 0};
}

/* Returns the length of the next DATA frame, which send_data then writes. */
static ssize_t prepare_data(nghttp2_session *session, int32_t stream, uint8_t *buffer,
                            size_t len_max, uint32_t *flags, nghttp2_data_source *source, void *arg)
{
    const struct grpc_call *call = source->ptr;
    const nghttp2_nv trailer = header("grpc-status", "0");
    size_t len = call->len - call->sent_len;

    (void)buffer, (void)arg;
    *flags |= NGHTTP2_DATA_FLAG_NO_COPY;
    if (len > len_max)
        return (ssize_t)len_max;

    *flags |= NGHTTP2_DATA_FLAG_EOF | NGHTTP2_DATA_FLAG_NO_END_STREAM;
    if (nghttp2_submit_trailer(session, stream, &trailer, 1) != 0)
        return NGHTTP2_ERR_CALLBACK_FAILURE;
    return (ssize_t)len;
}

static int send_data(nghttp2_session *session, nghttp2_frame *frame, const uint8_t *frame_header,
                     size_t len, nghttp2_data_source *source, void *arg)
{
    struct grpc_call *call = source->ptr;

    assert(frame->hd.stream_id == call->stream && len <= call->len - call->sent_len);
    if (send_bytes(session, frame_header, FRAME_HEADER_LEN, 0 /* flags */, arg) < 0 ||
        send_bytes(session, call->body + call->sent_len, len, 0 /* flags */, arg) < 0)
        return NGHTTP2_ERR_CALLBACK_FAILURE;

    call->sent_len += len;
    return 0;
}

/* --- calls --- */

void grpc_respond(struct grpc_call *call, const ProtobufCMessage *message)
{
    size_t len = protobuf_c_message_get_packed_size(message);
    uint32_t big_endian_len = htonl((uint32_t)len);

    assert(len <= GRPC_MESSAGE_MAX);
    call->body[0] = 0;
    memcpy(call->body + 1, &big_endian_len, sizeof(big_endian_len));
    call->len = PREFIX_LEN + protobuf_c_message_pack(message, call->body + PREFIX_LEN);
}

static enum km_err execute(struct grpc_call *call, void *arg, struct km_arena *arena,
                           struct km_error *error)
{
    uint32_t len;

    memcpy(&len, call->body + 1, sizeof(len));
    len = ntohl(len);

    if (!call->method)
        return km_fail(error, KM_ERR_UNSUPPORTED,
                       "unknown method" KM_REMEDY "use version 2 of the KMS API");
    if (call->is_too_large)
        return km_fail(error, KM_ERR_TOO_LARGE, "the request exceeds %d bytes", GRPC_MESSAGE_MAX);
    if (call->len < PREFIX_LEN || call->len - PREFIX_LEN != len)
        return km_fail(error, KM_ERR_ARG, "the request is not exactly one message");
    if (call->body[0] != 0)
        return km_fail(error, KM_ERR_UNSUPPORTED,
                       "the request is compressed" KM_REMEDY "turn that off");

    /* Clients may send fields that we do not know, which km_message_decode would refuse. */
    const ProtobufCMessage *request = protobuf_c_message_unpack(
        call->method->request_type, &arena->allocator, len, call->body + PREFIX_LEN);
    if (!request)
        return km_fail(error, KM_ERR_ARG, "the request is not a valid protobuf message");

    return call->method->execute(arg, request, call, error);
}

static const char *status_of(enum km_err err)
{
    static const char *const statuses[] = {
        [KM_ERR_ARG] = "3",                                    /* INVALID_ARGUMENT */
        [KM_ERR_ALGORITHM] = "3",    [KM_ERR_NOT_FOUND] = "5", /* NOT_FOUND */
        [KM_ERR_DENIED] = "7",                                 /* PERMISSION_DENIED */
        [KM_ERR_PENDING] = "7",      [KM_ERR_PROHIBITED] = "7",
        [KM_ERR_TOO_LARGE] = "8",    /* RESOURCE_EXHAUSTED */
        [KM_ERR_UNSUPPORTED] = "12", /* UNIMPLEMENTED */
    };

    if (err < KM_COUNT(statuses) && statuses[err])
        return statuses[err];
    return "14"; /* UNAVAILABLE */
}

/* Executes the call and queues its response. Returns false if memory runs out. */
static bool answer(struct grpc_connection *connection)
{
    struct grpc_call *call = &connection->call;
    nghttp2_nv headers[4] = {header(":status", "200"), header("content-type", "application/grpc")};
    const nghttp2_data_provider body = {.source.ptr = call, .read_callback = prepare_data};
    struct km_error error = {0};
    struct km_arena arena;

    km_arena_init(&arena);
    enum km_err err = execute(call, connection->service->arg, &arena, &error);
    km_arena_fini(&arena);

    call->is_ready = false;
    if (!err)
        return nghttp2_submit_response(connection->session, call->stream, headers, 2, &body) == 0;

    KM_LOG_LIMITED(KM_LOG_WARN, "%s: %s", call->method ? call->method->path : "gRPC",
                   KM_ERROR_TEXT(&error));

    /* gRPC wants these bytes percent-encoded. Replace them, since the log has the exact text. */
    for (char *at = km_error_flatten(&error); *at != '\0'; at++)
        if (*at < ' ' || *at > '~' || *at == '%')
            *at = '?';

    headers[2] = header("grpc-status", status_of(err));
    headers[3] = header("grpc-message", error.cause);
    return nghttp2_submit_response(connection->session, call->stream, headers, 4, NULL) == 0;
}

/* --- connections --- */

struct grpc_connection *grpc_connection_new(const struct grpc_service *service, int fd)
{
    const nghttp2_settings_entry one_stream = {NGHTTP2_SETTINGS_MAX_CONCURRENT_STREAMS, 1};
    struct grpc_connection *connection = calloc(1, sizeof(*connection));
    nghttp2_session_callbacks *callbacks = NULL;
    nghttp2_session *session = NULL;

    if (!connection || nghttp2_session_callbacks_new(&callbacks) != 0) {
        free(connection);
        return NULL;
    }

    nghttp2_session_callbacks_set_on_header_callback(callbacks, on_header);
    nghttp2_session_callbacks_set_on_data_chunk_recv_callback(callbacks, on_data);
    nghttp2_session_callbacks_set_on_frame_recv_callback(callbacks, on_frame);
    nghttp2_session_callbacks_set_on_stream_close_callback(callbacks, on_stream_close);
    nghttp2_session_callbacks_set_send_callback(callbacks, send_bytes);
    nghttp2_session_callbacks_set_send_data_callback(callbacks, send_data);

    if (nghttp2_session_server_new(&session, callbacks, connection) == 0)
        *connection = (struct grpc_connection){.service = service, .fd = fd, .session = session};
    nghttp2_session_callbacks_del(callbacks);

    if (!connection->session ||
        nghttp2_submit_settings(session, NGHTTP2_FLAG_NONE, &one_stream, 1) != 0) {
        grpc_connection_free(connection);
        return NULL;
    }

    return connection;
}

bool grpc_connection_serve(struct grpc_connection *connection)
{
    uint8_t input[READ_MAX];

    ssize_t len = recv(connection->fd, input, sizeof(input), 0);
    if (len <= 0)
        return false;

    bool is_valid = nghttp2_session_mem_recv(connection->session, input, (size_t)len) == len;
    km_wipe(input, (size_t)len);
    if (!is_valid)
        return false;

    /* Execute only after all the input, to skip the calls that timed out behind a slow one. */
    if (connection->call.is_ready && !answer(connection))
        return false;

    return nghttp2_session_send(connection->session) == 0 &&
           nghttp2_session_want_read(connection->session);
}

void grpc_connection_free(struct grpc_connection *connection)
{
    if (!connection)
        return;

    nghttp2_session_del(connection->session);
    km_wipe(connection, sizeof(*connection));
    free(connection);
}
