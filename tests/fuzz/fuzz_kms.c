/* SPDX-License-Identifier: Apache-2.0
 *
 * Fuzzes the agent's KMS socket: HTTP/2, gRPC, the messages and key ids. The first byte of an input
 * is the size of each write, and the rest follows the client's preface. The cluster is replaced by
 * a cipher that copies its input.
 */
#include "config.h"

#include "tests/fuzz/fuzz.h"

#include "agent/core/cipher.h"
#include "agent/kms/kms.h"
#include "libclient/key_name.h"
#include "libclient/key_request.h"
#include "common/util/bytes.h"
#include "common/util/log.h"
#include "common/wire/message.h"

#include <nghttp2/nghttp2.h>
#include <stdlib.h>
#include <sys/param.h>
#include <sys/socket.h>
#include <unistd.h>

#define PREFACE NGHTTP2_CLIENT_MAGIC "\0\0\0\4\0\0\0\0\0" /* with empty SETTINGS */
#define KEY_ID "00112233445566778899aabbccddeeff:v1:0011223344556677"

static unsigned n_decryptions;

/* --- the cluster --- */

enum km_err key_resolve_object(struct login *login, struct key_selector selector,
                               const uint64_t *classes, size_t n, Kmw__Reply **ret_reply,
                               Kmw__Object **ret, struct km_error *error)
{
    static uint8_t series[16];
    static Kmw__Object key = {.series = {sizeof(series), series}};

    (void)login, (void)selector, (void)classes, (void)n, (void)error;
    *ret_reply = kmw__reply__unpack(NULL, 0, series);
    *ret = &key;
    return KM_OK;
}

Kmw__Key key_reference(ProtobufCBinaryData id, uint32_t version)
{
    return (Kmw__Key){.id = id, .version = version};
}

enum km_err key_request_show(struct login *login, Kmw__Key key, Kmw__Reply **ret,
                             struct km_error *error)
{
    Kmw__KeyInfo info = KMW__KEY_INFO__INIT;
    Kmw__KeyShowReply show = KMW__KEY_SHOW_REPLY__INIT;
    Kmw__Reply reply = KMW__REPLY__INIT;

    (void)login, (void)key, (void)error;
    show.key = &info;
    km_message_select(&reply.base, &show.base);
    *ret = km_message_dup(&reply.base);
    return KM_OK;
}

void cluster_free_reply(Kmw__Reply **reply)
{
    kmw__reply__free_unpacked(*reply, NULL);
}

enum km_err agent_encrypt(struct agent_cipher *cipher, ProtobufCBinaryData plaintext,
                          ProtobufCBinaryData *ret, struct km_error *error)
{
    (void)error;
    cipher->version = UINT32_MAX;
    *ret = km_bytes(fuzz_copy(plaintext.data, plaintext.len), plaintext.len);
    return KM_OK;
}

enum km_err agent_decrypt(const struct agent_cipher *cipher, ProtobufCBinaryData ciphertext,
                          ProtobufCBinaryData *ret, struct km_error *error)
{
    assert(cipher->version > 0);
    if (cipher->version % 2 == 0)
        return km_fail(error, KM_ERR_NOT_FOUND, "no such version");

    n_decryptions++;
    *ret = km_bytes(fuzz_copy(ciphertext.data, ciphertext.len), ciphertext.len);
    return KM_OK;
}

void agent_bytes_free(ProtobufCBinaryData *bytes)
{
    free(bytes->data);
}

/* --- seeds --- */

static void put_frame_header(struct km_writer *w, size_t len, uint8_t type, uint8_t flags,
                             uint8_t stream)
{
    const uint8_t header[] = {0, 0, (uint8_t)len, type, flags, 0, 0, 0, stream};

    km_put(w, header, sizeof(header));
}

static void put_call(struct km_writer *w, uint8_t stream, const char *path, const char *message)
{
    /* RFC 7541: the method POST, the scheme http, the authority x, and the name :path. */
    const uint8_t fields[] = {0x83, 0x86, 1, 1, 'x', 4, (uint8_t)strlen(path)};
    const uint8_t prefix[] = {0, 0, 0, 0, (uint8_t)strlen(message)};

    put_frame_header(w, sizeof(fields) + strlen(path), NGHTTP2_HEADERS, NGHTTP2_FLAG_END_HEADERS,
                     stream);
    km_put(w, fields, sizeof(fields));
    km_put(w, path, strlen(path));

    put_frame_header(w, sizeof(prefix) + strlen(message), NGHTTP2_DATA, NGHTTP2_FLAG_END_STREAM,
                     stream);
    km_put(w, prefix, sizeof(prefix));
    km_put(w, message, strlen(message));
}

void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    uint8_t input[512] = {0};
    struct km_writer w = {input, 1};

    km_log_set_level(KM_LOG_ERROR);

    put_call(&w, 1, "/v2.KeyManagementService/Status", "");
    put_call(&w, 3, "/v2.KeyManagementService/Encrypt", "\x0a\x04seed\x12\x03uid");
    put_call(&w, 5, "/v2.KeyManagementService/Decrypt", "\x0a\x04seed\x1a\x34" KEY_ID);
    add(input, w.len);

    /* A window of 3 bytes stalls a response. The client widens it, cancels and calls again. */
    put_frame_header(&w, 6, NGHTTP2_SETTINGS, 0, 0);
    km_put(&w, "\0\4\0\0\0\3", 6);
    put_call(&w, 7, "/v2.KeyManagementService/Status", "");
    put_frame_header(&w, 4, NGHTTP2_WINDOW_UPDATE, 0, 7);
    km_put(&w, "\0\0\0\7", 4);
    put_frame_header(&w, 4, NGHTTP2_RST_STREAM, 0, 7);
    km_put(&w, "\0\0\0\x08", 4);
    put_call(&w, 9, "/v2.KeyManagementService/Status", "");
    add(input, w.len);

    n_decryptions = 0;
    fuzz_input(input, w.len);
    assert(n_decryptions == 4);
}

/* --- running --- */

static bool feed(struct grpc_connection *connection, int fd, const void *data, size_t len)
{
    uint8_t response[2 * GRPC_MESSAGE_MAX];

    if (write(fd, data, len) != (ssize_t)len)
        fuzz_fail("cannot write to the socket");

    bool is_open = grpc_connection_serve(connection);
    while (read(fd, response, sizeof(response)) > 0)
        continue;
    return is_open;
}

int fuzz_input(const uint8_t *data, size_t len)
{
    struct kms kms = {.key = "etcd"};
    const struct grpc_service service = kms_service(&kms);
    int fds[2];

    if (len == 0)
        return 0;
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, fds) != 0)
        fuzz_fail("cannot create sockets");

    struct grpc_connection *connection = grpc_connection_new(&service, fds[0]);
    size_t step = (size_t)data[0] + 1;

    bool is_open = feed(connection, fds[1], PREFACE, sizeof(PREFACE) - 1);
    for (size_t at = 1; is_open && at < len; at += step)
        is_open = feed(connection, fds[1], data + at, MIN(step, len - at));

    grpc_connection_free(connection);
    close(fds[0]);
    close(fds[1]);
    return 0;
}
