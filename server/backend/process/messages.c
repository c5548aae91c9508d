/* SPDX-License-Identifier: Apache-2.0
 *
 * Moves results out of unpacked messages, and wipes the secrets in them. No state; any thread.
 */
#include "server/backend/process/messages.h"

#include "common/util/secret.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"

Kmh__Request km_child_request_of(Kmh__Request__Op op, const Kml__Object *object,
                                 const struct km_mech *mech, const Kmw__Mechanism *param)
{
    Kmh__Request request = KMH__REQUEST__INIT;

    request.op = op;
    request.object = (Kml__Object *)object;
    request.param = (Kmw__Mechanism *)param;
    if (mech)
        request.mechanism = mech->type;
    return request;
}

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

void km_child_reply_take_object(Kml__Object *from, Kml__Object *ret)
{
    kml__object__init(ret);
    ret->metadata = from->metadata;
    ret->seal = from->seal;
    from->metadata = from->seal = (ProtobufCBinaryData){0, NULL};
}

bool km_child_reply_take_metadata(const Kml__Object *object, Kml__Metadata *metadata)
{
    if (!object)
        return false;

    Kml__Metadata *made = km_metadata_unpack(object);
    if (!made)
        return false;

    Kml__Metadata old = *metadata;
    bool is_same = km_bytes_equal(made->id, metadata->id) &&
                   km_bytes_equal(made->token, metadata->token) && made->class_ == metadata->class_;
    if (is_same) {
        *metadata = *made;
        *made = old;
    }

    kml__metadata__free_unpacked(made, NULL);
    return is_same;
}
