/* SPDX-License-Identifier: Apache-2.0
 *
 * Counts records for status requests and for the rotation jobs. No lock is held during a count, so
 * it may miss concurrent changes. Any thread.
 */
#include "server/service/record_counts.h"

#include "server/backend/keyring.h"
#include "server/backend/hsm.h"

static bool count_keyset_record(void *arg, const struct km_object *object)
{
    struct km_keyset_list *list = arg;
    Kml__Object record = km_object_record(object);
    unsigned number = km_hsm_set_of(&record);

    for (size_t i = 0; i < list->n; i++)
        if (list->sets[i].number == number)
            list->sets[i].records++;
    return true;
}

enum km_err km_count_keyset_records(struct km_store *store, struct km_keyset_list *ret)
{
    km_store_keysets(store, ret);
    return km_store_walk(store, count_keyset_record, ret);
}

struct seal_count {
    ProtobufCBinaryData current; /* check value of the current master key */
    uint64_t n_outdated;
};

static bool count_seal(void *arg, const struct km_object *object)
{
    struct seal_count *count = arg;
    Kml__Object record = km_object_record(object);

    if (km_seal_is_outdated(record.seal.data, record.seal.len, count->current))
        count->n_outdated++;
    return true;
}

enum km_err km_count_outdated_seals(struct km_store *store, const Kml__MasterKeyState *state,
                                    uint64_t *ret)
{
    struct seal_count count = {.current = state->check};
    enum km_err err = km_store_walk(store, count_seal, &count);

    *ret = count.n_outdated;
    return err;
}
