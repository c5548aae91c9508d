/* SPDX-License-Identifier: Apache-2.0
 *
 * Reference-counted copies of objects. The key value, if any, is wiped with the last reference. Any
 * thread.
 */
#include "module/core/cached_object.h"

#include "common/pkcs11/attr.h"
#include "common/util/clock.h"

#include <openssl/evp.h>
#include <stdlib.h>
#include <string.h>

void km_local_decision_wipe(struct km_local_decision *decision)
{
    EVP_CIPHER_CTX_free(decision->schedules[0]);
    EVP_CIPHER_CTX_free(decision->schedules[1]);
    *decision = (struct km_local_decision){0};
}

void km_local_key_wipe(struct km_local_key *local)
{
    km_secret_free(&local->value);
    local->expires_ms = 0;
    for (size_t i = 0; i < KM_LOCAL_DECISIONS; i++)
        km_local_decision_wipe(&local->decisions[i]);
}

const ProtobufCBinaryData *km_attr_value_of(const Kmw__Object *object, CK_ATTRIBUTE_TYPE type)
{
    const Kmw__Attr *attr = km_attr_find(object->attrs, object->n_attrs, type);

    return attr ? &attr->value : NULL;
}

bool km_cached_bool(const struct km_cached_object *cached, CK_ATTRIBUTE_TYPE type, bool absent)
{
    return km_attr_bool(cached->object->attrs, cached->object->n_attrs, type, absent);
}

struct km_cached_object *km_cached_object_new(Kmw__Object *object, uint64_t token_version)
{
    struct km_cached_object *cached = calloc(1, sizeof(*cached));

    if (!cached) {
        kmw__object__free_unpacked(object, NULL);
        return NULL;
    }

    cached->refs = 1;
    cached->object = object;
    cached->class =
        km_attr_ulong(object->attrs, object->n_attrs, CKA_CLASS, CK_UNAVAILABLE_INFORMATION);
    cached->key_type = km_attr_subtype(object->attrs, object->n_attrs);
    cached->is_token = km_cached_bool(cached, CKA_TOKEN, false);
    cached->is_private = km_cached_bool(cached, CKA_PRIVATE, false);
    cached->token_version = token_version;
    cached->read_ms = km_boot_ms();
    return cached;
}

struct km_cached_object *km_cached_object_new_alias(Kmw__Object *object,
                                                    const struct km_cached_object *origin)
{
    struct km_cached_object *cached = km_cached_object_new(object, 0 /* token_version */);

    if (!cached)
        return NULL;

    cached->is_alias = true;
    memcpy(cached->origin, origin->is_alias ? origin->origin : origin->object->id.data, KM_ID_LEN);
    return cached;
}

struct km_cached_object *km_cached_object_ref(struct km_cached_object *cached)
{
    if (cached)
        __atomic_add_fetch(&cached->refs, 1, __ATOMIC_RELAXED);
    return cached;
}

void km_cached_object_unref(struct km_cached_object *cached)
{
    if (!cached || __atomic_sub_fetch(&cached->refs, 1, __ATOMIC_ACQ_REL) != 0)
        return;

    kmw__object__free_unpacked(cached->object, NULL);
    km_local_key_wipe(&cached->local);
    free(cached);
}
