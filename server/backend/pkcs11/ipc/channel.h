/* SPDX-License-Identifier: Apache-2.0
 *
 * Messages between a server and the child process with the HSM's library, on socket pairs of the
 * type SOCK_SEQPACKET. A pair that one thread at each end has for itself has one question or one
 * answer under way. Where several threads share an end, each message is one packet, and an answer
 * has the number of its question.
 */
#ifndef KM_BACKEND_PKCS11_IPC_CHANNEL_H
#define KM_BACKEND_PKCS11_IPC_CHANNEL_H

#include "common/util/error.h"
#include "server/backend/pkcs11/ipc/mailbox.h"

#include <protobuf-c/protobuf-c.h>

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

struct km_talk {
    int fd;            /* -1: none */
    unsigned patience; /* ms that a receive waits; set by km_talk_patience */
    uint8_t *buffer;   /* wiped after each message */
    size_t size;
    uint32_t number;       /* of the last message that came; what is sent has the same */
    bool is_alone;         /* km_talk_hurry */
    struct km_trays trays; /* none until km_trays_init; ended with the rest */
};

/* Takes `fd`. */
void km_talk_init(struct km_talk *talk, int fd);
void km_talk_fini(struct km_talk *talk);
/* How long receiving may take; 0: forever. */
void km_talk_patience(struct km_talk *talk, unsigned ms);
/* Errors: KM_ERR_CLOSED (the other side has gone), KM_ERR_TOO_LARGE, KM_ERR_NOMEM. */
enum km_err km_talk_send(struct km_talk *talk, const ProtobufCMessage *message) KM_CHECKED;
/* Whether the next receives may watch their tray for a moment before they sleep. For who has nobody
 * else to leave the core to: the only call under way. */
void km_talk_hurry(struct km_talk *talk, bool is_alone);
/* A message, malloc'ed (protobuf_c_message_free_unpacked). Errors: KM_ERR_TIMEOUT, KM_ERR_CLOSED,
 * KM_ERR_PROTO, KM_ERR_NOMEM. */
enum km_err km_talk_receive(struct km_talk *talk, const ProtobufCMessageDescriptor *type,
                            ProtobufCMessage **ret) KM_CHECKED;
/* Goes on with another pair. Takes `fd`, whose place is then that of the old one, which other
 * threads may be using. */
void km_talk_renew(struct km_talk *talk, int fd);

/* A message that is one packet, for a pair whose ends are shared. */
#define KM_PACKET_MAX 8192
struct km_packet {
    uint32_t len, number;
    uint8_t body[KM_PACKET_MAX - 8];
};
/* False: it is too long. */
bool km_packet_pack(struct km_packet *packet, const ProtobufCMessage *message);
/* Never waits, and wipes it. False: the pair is full or closed. */
bool km_packet_send(struct km_packet *packet, int fd);

#endif
