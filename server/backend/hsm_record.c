/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the form and key set of an HSM record, and recognizes keymoot's token objects by their
 * names:
 *
 *                    CKA_ID                            CKA_LABEL
 *     key set        keymoot:CLUSTER:NUMBER:ROLE       keymoot CLUSTER NUMBER ROLE
 *     transport key  keymoot:CLUSTER:transport:RANDOM  keymoot CLUSTER transport
 *     native key     the object id                     keymoot CLUSTER key HISTORY INDEX TIME
 *
 * No state; any thread.
 */
#include "server/backend/hsm_record.h"

#include "common/util/try.h"
#include "server/object/metadata.h"

#include <ctype.h>
#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#define ID_PREFIX "keymoot:"
#define NAME_FIELDS 2 /* of a label: the cluster and the next word */
#define ALL_FIELDS 5  /* with a creation mark */

/* --- records --- */

unsigned km_hsm_set_of(const Kml__Object *object)
{
    KM_CLEANUP(km_message_freep)
    Kmh__Seal *seal = km_hsm_seal_decode(object->seal.data, object->seal.len, NULL);

    return seal ? seal->set : 0;
}

static bool has_form(const Kml__Object *object, Kmh__Seal__Form form)
{
    KM_CLEANUP(km_message_freep)
    Kmh__Seal *seal = km_hsm_seal_decode(object->seal.data, object->seal.len, NULL);

    return seal && seal->form == form;
}

bool km_hsm_is_native(const Kml__Object *object)
{
    return has_form(object, KMH__SEAL__FORM__NATIVE);
}

bool km_hsm_is_adopted(const Kml__Object *object)
{
    return has_form(object, KMH__SEAL__FORM__ADOPTED);
}

bool km_hsm_may_be_slow(const Kml__Object *object, const struct km_mech *mech)
{
    if (!mech || mech->key_type != CKK_RSA)
        return false;

    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_metadata_unpack(object);
    return metadata && metadata->lineage &&
           metadata->lineage->origin == KML__LINEAGE__ORIGIN__UNWRAPPED;
}

/* --- names --- */

const char *km_native_label(const char *cluster, const Kml__CreationMark *mark,
                            char ret[KM_NATIVE_LABEL_SIZE])
{
    if (mark)
        snprintf(ret, KM_NATIVE_LABEL_SIZE, "keymoot %s key %016" PRIx64 " %" PRIu64 " %" PRIu64,
                 cluster, mark->history, mark->index, mark->time_s);
    else
        snprintf(ret, KM_NATIVE_LABEL_SIZE, "keymoot %s key", cluster);
    return ret;
}

static void copy_text(const ProtobufCBinaryData *bytes, char ret[KM_NATIVE_LABEL_SIZE])
{
    size_t len = bytes->len < KM_NATIVE_LABEL_SIZE ? bytes->len : KM_NATIVE_LABEL_SIZE - 1;

    if (len > 0)
        memcpy(ret, bytes->data, len);
    ret[len] = '\0';
}

enum km_creator km_creator_of(const char *cluster, const Kmw__HsmObject *object,
                              Kml__CreationMark *ret_mark)
{
    Kml__CreationMark mark = KML__CREATION_MARK__INIT;
    char text[KM_NATIVE_LABEL_SIZE];
    char transport_id[KM_NATIVE_LABEL_SIZE];
    char owner[65];
    char word[16];

    if (ret_mark)
        *ret_mark = mark;

    copy_text(&object->id, text);
    snprintf(transport_id, sizeof(transport_id), ID_PREFIX "%s:transport", cluster);
    if (strncmp(text, transport_id, strlen(transport_id)) == 0)
        return KM_CREATOR_TRANSPORT;
    if (strncmp(text, ID_PREFIX, strlen(ID_PREFIX)) == 0)
        return KM_CREATOR_RESERVED;

    copy_text(&object->cka_label, text);
    int fields = sscanf(text, "keymoot%*1[ ]%64s %15s %16" SCNx64 " %19" SCNu64 " %19" SCNu64,
                        owner, word, &mark.history, &mark.index, &mark.time_s);
    if (fields < NAME_FIELDS)
        return KM_CREATOR_FOREIGN;
    if (isdigit((unsigned char)word[0]) || strcmp(word, "transport") == 0 ||
        strcmp(word, "storage") == 0)
        return KM_CREATOR_RESERVED;
    if (strcmp(word, "key") != 0)
        return KM_CREATOR_FOREIGN;

    /* A native key has both our label and an object id. With only one of them, it is reserved. */
    bool is_our_cluster = strcmp(owner, cluster) == 0;
    bool has_object_id = object->id.len == KM_OBJECT_ID_LEN;
    if (!is_our_cluster && !has_object_id)
        return KM_CREATOR_FOREIGN;
    if (!is_our_cluster || !has_object_id || object->class_ == CKO_CERTIFICATE)
        return KM_CREATOR_RESERVED;

    if (ret_mark && fields == ALL_FIELDS)
        *ret_mark = mark;
    return KM_CREATOR_NATIVE;
}
