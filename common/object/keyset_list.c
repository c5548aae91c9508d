/* SPDX-License-Identifier: Apache-2.0
 *
 * Compares key sets by their check values. Running servers and the HSM setup commands share these
 * rules and their messages. No state; any thread.
 */
#include "common/object/keyset_list.h"

#include "common/util/hex.h"
#include "common/util/sha256.h"
#include "common/wire/message.h"

#include <string.h>

/* Returns "wrap" or "native". */
static const char *mode_name(int mode)
{
    return mode == KM_HSM_NATIVE ? "native" : "wrap";
}

bool km_keyset_has_role(const struct km_keyset_info *set, int role)
{
    static const uint8_t none[KM_KEYSET_CHECK_LEN];

    return set && memcmp(set->checks[role], none, sizeof(none)) != 0;
}

bool km_keyset_has_key(const struct km_keyset_info *set, int role,
                       const uint8_t check[KM_KEYSET_CHECK_LEN])
{
    return km_keyset_has_role(set, role) &&
           memcmp(set->checks[role], check, KM_KEYSET_CHECK_LEN) == 0;
}

bool km_keyset_is_complete(const struct km_keyset_info *set, int mode)
{
    if (!set || set->is_damaged)
        return false;

    for (int role = 0; role < KM_KR_OF_SET; role++)
        if (km_keyset_has_role(set, role) != (role == KM_KR_MAC || mode == KM_HSM_WRAP))
            return false;

    return true;
}

bool km_keyset_conflicts(const struct km_keyset_info *a, const struct km_keyset_info *b)
{
    for (int role = 0; role < KM_KR_OF_SET; role++)
        if (km_keyset_has_role(a, role) && km_keyset_has_role(b, role) &&
            !km_keyset_has_key(a, role, b->checks[role]))
            return true;

    return false;
}

char *km_keyset_fingerprint(const struct km_keyset_info *set, char ret[KM_KEYSET_FINGERPRINT_SIZE])
{
    uint8_t hash[KM_SHA256_LEN];

    km_sha256(set->checks, sizeof(set->checks), hash);
    return km_hex_encode(hash, sizeof(hash), ret, KM_KEYSET_FINGERPRINT_SIZE);
}

const struct km_keyset_info *km_keyset_list_find(const struct km_keyset_list *list, unsigned number)
{
    for (size_t i = 0; i < list->n; i++)
        if (list->sets[i].number == number)
            return &list->sets[i];
    return NULL;
}

unsigned km_keyset_list_newest(const struct km_keyset_list *list)
{
    for (size_t i = list->n; i-- > 0;)
        if (km_keyset_is_complete(&list->sets[i], list->mode))
            return list->sets[i].number;
    return 0;
}

bool km_keyset_list_has(const struct km_keyset_list *list, const struct km_keyset_info *set)
{
    const struct km_keyset_info *own = set ? km_keyset_list_find(list, set->number) : NULL;

    return own && !own->is_damaged && memcmp(own->checks, set->checks, sizeof(own->checks)) == 0;
}

bool km_keyset_mode_conflicts(int mode, const struct km_keyset_list *listed, struct km_error *error)
{
    if (listed->n == 0 || mode == listed->mode)
        return false;

    km_error_set(error,
                 "the cluster's key sets were made in %s mode" KM_REMEDY
                 "set mode = %s in [hsm] and restart",
                 mode_name(listed->mode), mode_name(listed->mode));
    return true;
}

bool km_keyset_list_conflicts(const struct km_keyset_list *held,
                              const struct km_keyset_list *listed, struct km_error *error)
{
    if (km_keyset_mode_conflicts(held->mode, listed, error))
        return true;

    for (size_t i = 0; i < listed->n; i++) {
        const struct km_keyset_info *set = &listed->sets[i];
        const struct km_keyset_info *own = km_keyset_list_find(held, set->number);

        if (!own || set->is_retired || (!own->is_damaged && !km_keyset_conflicts(own, set)))
            continue;

        km_error_set(error,
                     "key set %u in this HSM %s" KM_REMEDY
                     "run keymoot hsm discard, then keymoot hsm join",
                     set->number,
                     own->is_damaged ? "has a duplicate label or an unusable key"
                                     : "differs from the cluster's");
        return true;
    }

    return false;
}

bool km_keyset_list_admits(const struct km_keyset_list *held, const struct km_keyset_list *listed,
                           struct km_error *error)
{
    const struct km_keyset_info *current = &listed->sets[listed->n - 1];

    if (km_keyset_list_conflicts(held, listed, error))
        return false;
    if (km_keyset_list_has(held, current))
        return true;

    if (km_keyset_list_find(held, current->number)) {
        km_error_set(error, "key set %u in this HSM is incomplete" KM_REMEDY "run keymoot hsm join",
                     current->number);
        return false;
    }

    /* After a disaster, an HSM that missed a rotation may be the only one that opens the older
     * records. */
    for (size_t i = 0; i < listed->n; i++)
        if (!listed->sets[i].is_retired && km_keyset_list_has(held, &listed->sets[i]))
            return true;

    km_error_set(error,
                 "this HSM lacks key set %u" KM_REMEDY
                 "run keymoot hsm join with a sponsor that has it%s",
                 current->number,
                 km_keyset_list_newest(held) > current->number
                     ? ", or restore a newer backup if you restored an old one"
                     : "");
    return false;
}

Kmw__HsmKeySets *km_keyset_list_encode(const struct km_keyset_list *list,
                                       struct km_keyset_message *storage)
{
    storage->list = *list;
    kmw__hsm_key_sets__init(&storage->message);
    storage->message.mode = (uint32_t)list->mode;
    storage->message.n_sets = list->n;
    storage->message.sets = storage->pointers;

    for (size_t i = 0; i < list->n; i++) {
        struct km_keyset_info *set = &storage->list.sets[i];
        Kmw__HsmKeySet *out = &storage->sets[i];

        kmw__hsm_key_set__init(out);
        out->number = set->number;
        out->check_values = km_bytes(set->checks, sizeof(set->checks));
        out->is_damaged = set->is_damaged;
        out->is_retired = set->is_retired;
        out->records = set->records;
        storage->pointers[i] = out;
    }

    return &storage->message;
}

void km_keyset_list_decode(const Kmw__HsmKeySets *message, struct km_keyset_list *ret)
{
    unsigned previous = 0;

    memset(ret, 0, sizeof(*ret));
    if (!message || message->n_sets > KM_KEYSETS_MAX || message->mode > KM_HSM_NATIVE)
        return;

    for (size_t i = 0; i < message->n_sets; i++) {
        const Kmw__HsmKeySet *in = message->sets[i];
        struct km_keyset_info *set = &ret->sets[i];

        if (in->number <= previous || in->check_values.len != sizeof(set->checks))
            return;

        set->number = in->number;
        memcpy(set->checks, in->check_values.data, sizeof(set->checks));
        set->is_damaged = in->is_damaged;
        set->is_retired = in->is_retired;
        set->records = in->records;
        previous = in->number;
    }

    ret->mode = (int)message->mode;
    ret->n = message->n_sets;
}
