/* SPDX-License-Identifier: Apache-2.0
 *
 * Moves results out of unpacked messages, and wipes the secrets in them. No state; any thread.
 */
#include "server/backend/process/messages.h"

#include "common/util/secret.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"

void km_child_request_wipe(Kmh__Request *request)
{
    for (size_t i = 0; i < request->n_secrets; i++)
        km_wipe(request->secrets[i]->value.data, request->secrets[i]->value.len);
    km_wipe(request->data.data, request->data.len);
    if (request->use)
        km_wipe(request->use->data.data, request->use->data.len);
    if (request->param)
        km_wipe(request->param->password.data, request->param->password.len);
}

void km_child_reply_free(Kmh__Reply *reply)
{
    if (!reply)
        return;

    km_wipe(reply->data.data, reply->data.len);
    kmh__reply__free_unpacked(reply, NULL);
}

ProtobufCBinaryData km_child_reply_take_data(Kmh__Reply *reply)
{
    ProtobufCBinaryData data = reply->data;

    reply->data = (ProtobufCBinaryData){0, NULL};
    return data;
}

/* Checks that `object` is the record of `draft`. If `completes`, replaces the content of `draft`
 * with the child's version. */
static bool take_metadata(const Kml__Object *object, Kml__Metadata *draft, bool completes)
{
    KM_CLEANUP(km_message_freep) Kml__Metadata *made = km_metadata_unpack(object);

    if (!made || !km_bytes_equal(made->id, draft->id) ||
        !km_bytes_equal(made->token, draft->token) || made->class_ != draft->class_)
        return false;

    if (completes) {
        Kml__Metadata old = *draft;

        *draft = *made;
        *made = old;
    }
    return true;
}

bool km_child_reply_take_objects(Kmh__Reply *reply, const Kmh__Request *request, Kml__Object *ret)
{
    if (!km_request_has(request, KM_REQUEST_CREATES))
        return true;

    Kml__Metadata *drafts[KM_REQUEST_DRAFTS_MAX];
    size_t n = km_request_drafts(request, drafts);
    bool completes = !km_request_has(request, KM_REQUEST_KEEPS_DRAFTS);

    if (reply->n_objects != n)
        return false;
    for (size_t i = 0; i < n; i++)
        if (!take_metadata(reply->objects[i], drafts[i], completes))
            return false;

    for (size_t i = 0; i < n; i++) {
        Kml__Object *from = reply->objects[i];

        kml__object__init(&ret[i]);
        ret[i].metadata = from->metadata;
        ret[i].seal = from->seal;
        from->metadata = from->seal = (ProtobufCBinaryData){0, NULL};
    }

    return true;
}
