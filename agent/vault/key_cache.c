/* SPDX-License-Identifier: Apache-2.0
 *
 * A table of fixed size, in which a key replaces the one whose label has the same hash. Callers
 * choose the labels, so nothing may grow with their number.
 */
#include "agent/vault/key_cache.h"

#include "common/pkcs11/attr.h"
#include "common/util/clock.h"
#include "common/util/hash_table.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#define N_SLOTS 1024
#define SUSPENSION_MS (60 * 1000)

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER; /* protects `slots` */
static _Atomic int64_t suspended_until_ms;

static struct slot {
    struct found_key *key;

    /* The token had changed between the last two searches. A wrong guess costs a round trip, so
     * there is none until a search finds the token unchanged. */
    bool is_changing;
} slots[N_SLOTS];

struct found_key *found_key_new(const struct login *login, uint64_t generation, Kmw__Reply *reply,
                                const Kmw__Object *object)
{
    struct found_key *key = malloc(sizeof(*key));

    if (key)
        *key = (struct found_key){reply, object, login, generation, .n_references = 1};
    else
        cluster_free_reply(&reply);
    return key;
}

void found_key_unref(struct found_key *key)
{
    if (!key || --key->n_references > 0)
        return;

    cluster_free_reply(&key->reply);
    free(key);
}

static struct slot *slot_of(const struct login *login, const char *label)
{
    unsigned hash;

    HASH_VALUE(label, strlen(label), hash);
    return &slots[(hash + (uintptr_t)login / alignof(max_align_t)) % N_SLOTS];
}

static bool has_name(const struct found_key *key, const struct login *login, uint64_t class,
                     const char *label)
{
    if (!key || key->login != login)
        return false;

    const Kmw__Object *object = key->object;
    const Kmw__Attr *own = km_attr_find(object->attrs, object->n_attrs, CKA_LABEL);

    return own && km_bytes_equal(own->value, km_text_bytes(label)) &&
           km_attr_ulong(object->attrs, object->n_attrs, CKA_CLASS, CKO_DATA) == class;
}

struct found_key *key_cache_get(const struct login *login, uint64_t class, const char *label)
{
    struct slot *slot = slot_of(login, label);
    struct found_key *key = NULL;

    if (km_now_ms() < suspended_until_ms)
        return NULL;

    pthread_mutex_lock(&lock);
    if (!slot->is_changing && has_name(slot->key, login, class, label) &&
        slot->key->generation == login_get_generation(login)) {
        key = slot->key;
        key->n_references++;
    }

    pthread_mutex_unlock(&lock);
    return key;
}

void key_cache_put(struct found_key *key, uint64_t class, const char *label)
{
    struct slot *slot = slot_of(key->login, label);

    /* Other names take several searches, between which the token may have changed. */
    if (!has_name(key, key->login, class, label) || key->reply->token_version == 0)
        return;

    key->n_references++;
    pthread_mutex_lock(&lock);

    struct found_key *old = slot->key;
    slot->key = key;
    slot->is_changing = has_name(old, key->login, class, label) &&
                        old->reply->token_version != key->reply->token_version;

    pthread_mutex_unlock(&lock);
    found_key_unref(old);
}

void key_cache_suspend(void)
{
    suspended_until_ms = km_now_ms() + SUSPENSION_MS;
}
