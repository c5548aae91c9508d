/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds the versions and copies that a KeySetState request names, before the change and for the
 * reply. Runs on a thread that may block.
 */
#include "server/service/ops/keys/key_state.h"

#include "common/wire/message.h"
#include "server/service/objects/key_info.h"
#include "server/service/objects/search.h"

#include <string.h>

Kml__KeyStatus km_state_wanted(const struct km_call *call)
{
    const Kmw__KeySetState *in = call->in->key_state;
    Kml__KeyStatus status = KML__KEY_STATUS__INIT;

    status.state = (Kml__KeyStatus__State)in->state;
    status.may_process = in->may_process && in->state != KMW__KEY_STATE__KEY_ACTIVE;
    return status;
}

bool km_state_names_one_value(const struct km_state_plan *plan)
{
    return !plan->series || plan->series->newest == 1;
}

/* --- finding the versions --- */

/* Of several objects that a request names, the one whose key it means. */
struct choice {
    bool is_made;
    uint8_t id[KM_ID_LEN];
    unsigned rank;
    uint64_t created_index;
};

/* A copy and a public key have implied series of their own, so prefer one that was rotated, and
 * then a secret. A client can also rotate a copy; the original is the oldest. Takes the reference.
 */
static void consider(const struct km_call *call, const struct km_object *key, struct choice *choice)
{
    KM_CLEANUP(km_object_unrefp) const struct km_object *owned = key;

    if (!owned || memcmp(key->token, call->resolved.token.id, KM_ID_LEN) != 0)
        return;

    const struct km_version version = km_store_version_of(call->service->store, key->id);
    unsigned rank = version.mode != KML__SERIES__MODE__NONE ? 2 : key->class != CKO_PUBLIC_KEY;
    uint64_t created_index = km_object_created_index(key);

    if (choice->is_made &&
        (rank < choice->rank || (rank == choice->rank && created_index >= choice->created_index)))
        return;

    *choice = (struct choice){.is_made = true, .rank = rank, .created_index = created_index};
    memcpy(choice->id, key->id, KM_ID_LEN);
}

/* Sets `*ret` to the series that has or contains `id` in the call's token, or to NULL. */
static enum km_flow read_series(struct km_call *call, const uint8_t id[KM_ID_LEN],
                                const Kml__Series **ret)
{
    const Kml__Series *series;

    KM_STEP(km_call_series(call, id, &series));

    bool is_found =
        series && km_bytes_equal(series->token, km_bytes(call->resolved.token.id, KM_ID_LEN));
    *ret = is_found ? series : NULL;
    return KM_FLOW_CONTINUE;
}

/* Sets `*ret` to the versions of the key that the request names, which the call owns, or to NULL if
 * the token has no such key. Errors: out of memory. */
static enum km_flow find_series(struct km_call *call, const Kml__Series **ret)
{
    const Kmw__KeySetState *in = call->in->key_state;
    const struct km_fingerprint fingerprint = km_fingerprint_from(in->fingerprint);
    struct km_store *store = call->service->store;
    struct km_copy_cursor cursor = {0};
    struct choice choice = {0};
    const struct km_object *key;

    for (size_t i = 0; i < in->n_ids && i < KM_OBJECTS_PER_COMMAND; i++)
        if (in->ids[i].len == KM_ID_LEN)
            consider(call, km_store_object(store, in->ids[i].data), &choice);

    /* The id of a series outlasts its first version. */
    *ret = NULL;
    if (!choice.is_made && in->n_ids > 0 && in->ids[0].len == KM_ID_LEN)
        KM_STEP(read_series(call, in->ids[0].data, ret));
    if (*ret)
        return KM_FLOW_CONTINUE;

    while (in->n_ids == 0 &&
           (key = km_store_next_copy(store, call->resolved.token.id, fingerprint, &cursor)))
        consider(call, key, &choice);

    return choice.is_made ? read_series(call, choice.id, ret) : KM_FLOW_CONTINUE;
}

/* True if `object` is a version of `series`, or has the value of the first. */
static bool belongs_to(const struct km_resolved_object *object, const Kml__Series *series)
{
    return km_bytes_equal(km_bytes(object->policy_object.version.series, KM_ID_LEN), series->id) ||
           km_bytes_equal(km_state_name_bytes(&object->stored->state_name), series->first_name);
}

/* Makes the objects of `version` the ones that the call names. */
static enum km_flow list_version(struct km_call *call, const Kml__SeriesVersion *version)
{
    struct km_resolved_object *objects = km_call_alloc(call, version->n_ids, sizeof(*objects));

    KM_CHECK_MEMORY(call, objects);

    for (size_t i = 0; i < version->n_ids; i++) {
        KM_STEP(km_resolve_id(call, version->ids[i].data, &objects[i]));
        if (!objects[i].stored)
            return km_call_busy(call, "a version was destroyed during the request");
    }

    call->resolved.listed = objects;
    call->parsed.listed_ids = version->ids;
    call->parsed.n_listed = version->n_ids;
    return KM_FLOW_CONTINUE;
}

enum km_flow km_state_select_versions(struct km_call *call)
{
    struct km_state_plan *plan = call->prepared.extra;
    uint32_t number = call->in->key_state->version;
    const Kml__SeriesVersion *version = NULL;
    const Kml__Series *series;

    KM_STEP(find_series(call, &series));
    if (number > 0)
        km_call_audit_number(call, "key_version", number);
    if (!series && call->parsed.n_listed > 0)
        return km_call_busy(call, "the key was destroyed during the request");
    if (!series && number <= 1)
        return KM_FLOW_CONTINUE;

    if (series)
        version = number > 0 ? km_series_version(series, number) : km_series_last(series);
    if (!version || version->n_ids == 0)
        return km_call_rv(call, CKR_OBJECT_HANDLE_INVALID,
                          "the key has no such version" KM_REMEDY
                          "see `keymoot key show`, or name a destroyed version with the "
                          "--fingerprint from the audit log");

    for (size_t i = 0; i < call->parsed.n_listed; i++)
        if (!belongs_to(&call->resolved.listed[i], series))
            return km_call_rv(call, CKR_ARGUMENTS_BAD,
                              "the request names several keys" KM_REMEDY
                              "send one request for each");

    if (number == 0) {
        km_call_audit_number(call, "versions", km_series_count(series));
        plan->series = series;
    }

    return list_version(call, version);
}

bool km_state_read_version(const struct km_call *call, const Kml__SeriesVersion *version,
                           Kml__KeyStatus *ret)
{
    const struct km_state_plan *plan = call->prepared.extra;
    struct km_store *store = call->service->store;
    const struct km_object *key = km_store_version_holder(store, plan->series, version);

    if (!key)
        return false;

    *ret = km_store_key_state(store, key).stored;
    km_object_unref(key);
    return true;
}

/* --- the reply --- */

/* Adds `key` to the page unless it is there already. Takes the reference. */
static enum km_flow add_to_page(struct km_call *call, const struct km_object *key,
                                struct km_page *page)
{
    bool is_new = true;

    for (size_t i = 0; i < page->n_objects; i++)
        is_new &= memcmp(page->objects[i].stored->id, key->id, KM_ID_LEN) != 0;
    if (is_new)
        return km_page_add(call, page, KM_FIND_PAGE_MAX, key);

    km_object_unref(key);
    return KM_FLOW_CONTINUE;
}

static enum km_flow add_copies_to_page(struct km_call *call, struct km_fingerprint fingerprint,
                                       struct km_page *page)
{
    struct km_copy_cursor cursor = {0};
    const struct km_object *key;

    while (!page->has_more &&
           (key = km_store_next_copy(call->service->store, call->resolved.token.id, fingerprint,
                                     &cursor)))
        KM_STEP(add_to_page(call, key, page));
    return KM_FLOW_CONTINUE;
}

static enum km_flow add_keys_to_page(struct km_call *call, const ProtobufCBinaryData *ids, size_t n,
                                     struct km_page *page)
{
    for (size_t i = 0; i < n && !page->has_more; i++) {
        const struct km_object *key =
            ids[i].len == KM_ID_LEN ? km_store_object(call->service->store, ids[i].data) : NULL;
        if (!key) /* destroyed since */
            continue;

        struct km_fingerprint fingerprint = key->fingerprint;
        KM_STEP(add_to_page(call, key, page));
        KM_STEP(add_copies_to_page(call, fingerprint, page));
    }

    return KM_FLOW_CONTINUE;
}

enum km_flow km_state_reply(struct km_call *call, const Kml__Result *result)
{
    const Kmw__KeySetState *in = call->in->key_state;
    const Kml__Series *series;
    struct km_page page = {0};

    (void)result;
    KM_STEP(find_series(call, &series));
    if (!series)
        KM_STEP(add_copies_to_page(call, km_fingerprint_from(in->fingerprint), &page));

    for (size_t i = series ? series->n_versions : 0; i-- > 0;) {
        const Kml__SeriesVersion *version = series->versions[i];

        if (in->version == 0 || in->version == version->number)
            KM_STEP(add_keys_to_page(call, version->ids, version->n_ids, &page));
        if (in->version == 0 && version->n_ids == 0)
            KM_STEP(add_copies_to_page(call, km_fingerprint_from(version->fingerprint), &page));
    }

    return km_reply_keys(call, &page);
}
