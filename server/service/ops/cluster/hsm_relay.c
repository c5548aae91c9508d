/* SPDX-License-Identifier: Apache-2.0
 *
 * Keeps the request and the grant of a key set ceremony for a moment, so that no file has to be
 * carried. Neither is secret, and both ends authenticate them without trusting this server
 * (server/admin/ceremony_relay.h). Any thread.
 */
#include "common/util/clock.h"
#include "common/wire/message.h"
#include "server/service/ops/operations.h"
#include "server/service/state/state_private.h"

#include <stdlib.h>
#include <string.h>

#define FILE_MAX (128 * 1024)
#define KEEP_MS 10000 /* after the requester last asked */

static struct km_hsm_mail *find(struct km_service *service, const char *server)
{
    for (size_t i = 0; i < KM_HSM_MAIL_MAX; i++) {
        struct km_hsm_mail *mail = &service->hsm_mail[i];

        if (mail->request.len > 0 && strcmp(mail->server, server) == 0)
            return mail;
    }

    return NULL;
}

static struct km_hsm_mail *find_oldest(struct km_service *service)
{
    struct km_hsm_mail *oldest = &service->hsm_mail[0];

    for (size_t i = 1; i < KM_HSM_MAIL_MAX; i++)
        if (service->hsm_mail[i].asked_ms < oldest->asked_ms)
            oldest = &service->hsm_mail[i];
    return oldest;
}

/* Without memory, the file is dropped, as it is by a restart. */
static void keep(ProtobufCBinaryData *place, ProtobufCBinaryData file)
{
    free(place->data);
    place->data = file.len > 0 ? malloc(file.len) : NULL;
    place->len = place->data ? file.len : 0;
    if (place->data)
        memcpy(place->data, file.data, file.len);
}

/* Returns the grant for `request`, if there is one. */
static ProtobufCBinaryData serve_requester(struct km_service *service, const char *server,
                                           ProtobufCBinaryData request)
{
    struct km_hsm_mail *own = find(service, server);
    struct km_hsm_mail *mail = own ? own : find_oldest(service);

    if (!own || !km_bytes_equal(own->request, request)) {
        snprintf(mail->server, sizeof(mail->server), "%s", server);
        keep(&mail->request, request);
        keep(&mail->grant, (ProtobufCBinaryData){0});
    }

    mail->asked_ms = km_now_ms();
    return mail->grant;
}

/* Returns the request of in->server, if that still waits for a grant or gets it now. */
static ProtobufCBinaryData serve_sponsor(struct km_service *service, const Kmw__HsmRelay *in)
{
    struct km_hsm_mail *mail = find(service, in->server);

    if (!mail || km_now_ms() > mail->asked_ms + KEEP_MS || mail->grant.len > 0)
        return (ProtobufCBinaryData){0};

    keep(&mail->grant, in->grant);
    return mail->request;
}

static enum km_flow execute_relay(struct km_call *call)
{
    const Kmw__HsmRelay *in = call->in->hsm_relay;
    struct km_service *service = call->service;
    Kmw__HsmRelayReply out = KMW__HSM_RELAY_REPLY__INIT;

    if (in->request.len > FILE_MAX || in->grant.len > FILE_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a request or grant must not exceed 128 KiB");

    pthread_mutex_lock(&service->lock);
    ProtobufCBinaryData file = in->request.len > 0
                                   ? serve_requester(service, call->identity->name, in->request)
                                   : serve_sponsor(service, in);
    if (file.len > 0)
        out.file = km_bytes(km_call_copy(call, file.data, file.len), file.len);
    pthread_mutex_unlock(&service->lock);

    KM_CHECK_MEMORY(call, out.file.data || out.file.len == 0);
    return km_call_reply(call, &out.base);
}

KM_DEFINE_OP(km_op_hsm_relay, km_effects_of_operation, .execute = execute_relay);
