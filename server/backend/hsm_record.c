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
 * With the quirk "short_labels", a native key's label has 32 bytes: "km1:" and, in Base64, the
 * start of the SHA-256 hash of CLUSTER (3 bytes), HISTORY (8), INDEX (6) and TIME (4). The numbers
 * are little-endian.
 *
 * No state; any thread.
 */
#include "server/backend/hsm_record.h"

#include "common/util/bytes.h"
#include "common/util/sha256.h"
#include "common/util/try.h"
#include "common/object/metadata.h"

#include <openssl/evp.h>

#include <ctype.h>
#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#define ID_PREFIX "keymoot:"
#define NAME_FIELDS 2 /* of a label: the cluster and the next word */
#define ALL_FIELDS 5  /* with a creation mark */

#define SHORT_PREFIX "km1:"
#define SHORT_HASH_LEN 3
#define SHORT_INDEX_LEN 6
#define SHORT_TIME_LEN 4
#define SHORT_DATA_LEN (SHORT_HASH_LEN + sizeof(uint64_t) + SHORT_INDEX_LEN + SHORT_TIME_LEN)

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

static void format_short_label(const char *cluster, const Kml__CreationMark *mark,
                               char ret[KM_NATIVE_LABEL_SIZE])
{
    uint8_t hash[KM_SHA256_LEN];
    uint8_t data[SHORT_DATA_LEN];
    struct km_writer writer = {data, 0};

    km_sha256(cluster, strlen(cluster), hash);
    km_put(&writer, hash, SHORT_HASH_LEN);
    km_put_uint(&writer, mark->history, sizeof(mark->history));
    km_put_uint(&writer, mark->index, SHORT_INDEX_LEN);
    km_put_uint(&writer, mark->time_s, SHORT_TIME_LEN);
    EVP_EncodeBlock((uint8_t *)stpcpy(ret, SHORT_PREFIX), data, sizeof(data));
}

const char *km_native_label(const struct km_hsm_conf *conf, const Kml__CreationMark *mark,
                            char ret[KM_NATIVE_LABEL_SIZE])
{
    if (!mark)
        snprintf(ret, KM_NATIVE_LABEL_SIZE, "keymoot %s key", conf->cluster);
    else if (conf->quirks.has_short_labels)
        format_short_label(conf->cluster, mark, ret);
    else
        snprintf(ret, KM_NATIVE_LABEL_SIZE, "keymoot %s key %016" PRIx64 " %" PRIu64 " %" PRIu64,
                 conf->cluster, mark->history, mark->index, mark->time_s);
    return ret;
}

/* Returns false if `label` is not a short label of any cluster. */
static bool parse_short_label(const char *label, Kml__CreationMark *ret)
{
    uint8_t data[SHORT_DATA_LEN];
    struct km_reader reader = {data + SHORT_HASH_LEN, sizeof(data) - SHORT_HASH_LEN, false};
    size_t prefix_len = strlen(SHORT_PREFIX);

    if (strlen(label) != KM_HSM_SHORT_LABEL_LEN || strncmp(label, SHORT_PREFIX, prefix_len) != 0 ||
        EVP_DecodeBlock(data, (const uint8_t *)label + prefix_len,
                        (int)(KM_HSM_SHORT_LABEL_LEN - prefix_len)) != sizeof(data))
        return false;

    ret->history = km_get_uint(&reader, sizeof(ret->history));
    ret->index = km_get_uint(&reader, SHORT_INDEX_LEN);
    ret->time_s = km_get_uint(&reader, SHORT_TIME_LEN);
    return true;
}

/* A native key has both our label and an object id. With only one of them, it is reserved. */
static enum km_creator creator_of_key(const Kmw__HsmObject *object, bool is_our_cluster)
{
    bool has_object_id = object->id.len == KM_OBJECT_ID_LEN;

    if (!is_our_cluster && !has_object_id)
        return KM_CREATOR_FOREIGN;
    if (!is_our_cluster || !has_object_id || object->class_ == CKO_CERTIFICATE)
        return KM_CREATOR_RESERVED;
    return KM_CREATOR_NATIVE;
}

/* `*ret_mark` is changed only if the label has a whole mark. */
static enum km_creator creator_by_label(const char *cluster, const Kmw__HsmObject *object,
                                        const char *label, Kml__CreationMark *ret_mark)
{
    Kml__CreationMark mark = KML__CREATION_MARK__INIT;
    char ours[KM_NATIVE_LABEL_SIZE];
    char owner[65];
    char word[16];

    if (parse_short_label(label, ret_mark)) {
        format_short_label(cluster, ret_mark, ours);
        return creator_of_key(object, strcmp(label, ours) == 0);
    }

    int fields = sscanf(label, "keymoot%*1[ ]%64s %15s %16" SCNx64 " %19" SCNu64 " %19" SCNu64,
                        owner, word, &mark.history, &mark.index, &mark.time_s);
    if (fields < NAME_FIELDS)
        return KM_CREATOR_FOREIGN;
    if (isdigit((unsigned char)word[0]) || strcmp(word, "transport") == 0 ||
        strcmp(word, "storage") == 0)
        return KM_CREATOR_RESERVED;
    if (strcmp(word, "key") != 0)
        return KM_CREATOR_FOREIGN;

    if (fields == ALL_FIELDS)
        *ret_mark = mark;
    return creator_of_key(object, strcmp(owner, cluster) == 0);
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

    if (ret_mark)
        *ret_mark = mark;

    copy_text(&object->id, text);
    snprintf(transport_id, sizeof(transport_id), ID_PREFIX "%s:transport", cluster);
    if (strncmp(text, transport_id, strlen(transport_id)) == 0)
        return KM_CREATOR_TRANSPORT;
    if (strncmp(text, ID_PREFIX, strlen(ID_PREFIX)) == 0)
        return KM_CREATOR_RESERVED;

    copy_text(&object->cka_label, text);
    enum km_creator creator = creator_by_label(cluster, object, text, &mark);
    if (ret_mark && creator == KM_CREATOR_NATIVE)
        *ret_mark = mark;
    return creator;
}
