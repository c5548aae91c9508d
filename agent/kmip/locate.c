/* SPDX-License-Identifier: Apache-2.0
 *
 * Locate (KMIP 1.4 4.9). The cluster returns keys in no useful order, so all matches are collected
 * and sorted, newest first. No state; runs on the connection's thread.
 */
#include "agent/kmip/call.h"

#include "common/util/clock.h"
#include "common/util/try.h"

#include <assert.h>
#include <stdlib.h>

#define TIME_MAX_MS 10000
#define MATCHES_PER_ALLOCATION 256

enum { ONLINE_STORAGE = 1 };
enum { FRESH_MEMBER = 1 };

struct match {
    uint64_t created_ms;
    char uid[KMIP_UID_SIZE];
};

struct matches {
    struct match *items;
    int64_t n;
};

static void matches_fini(struct matches *matches)
{
    free(matches->items);
}

static bool matches_add(struct matches *matches, const struct kmip_object *object)
{
    if (matches->n % MATCHES_PER_ALLOCATION == 0) {
        struct match *items = reallocarray(
            matches->items, (size_t)matches->n + MATCHES_PER_ALLOCATION, sizeof(*items));

        if (!items)
            return false;
        matches->items = items;
    }

    struct match *match = &matches->items[matches->n++];
    match->created_ms = object->key->created_ms;
    memcpy(match->uid, object->uid, sizeof(match->uid));
    return true;
}

/* The identifier breaks ties, so that all pages of a search have the same order. */
static int newest_first(const void *a, const void *b)
{
    const struct match *left = a;
    const struct match *right = b;

    if (left->created_ms != right->created_ms)
        return left->created_ms > right->created_ms ? -1 : 1;
    return strcmp(left->uid, right->uid);
}

/* Returns the structure whose Attributes are the conditions. The standard has them directly in the
 * payload, but FortiOS puts them into a Template-Attribute. */
static struct ttlv conditions_of(const struct kmip_call *call)
{
    const struct ttlv template = ttlv_find(call->payload, TAG_TEMPLATE_ATTRIBUTE);

    return template.tag ? template : call->payload;
}

static enum kmip_result refuse_field(struct kmip_call *call)
{
    return KMIP_FAIL(call, KMIP_INVALID_FIELD,
                     "Locate needs its conditions as Attributes, either all directly in the "
                     "payload or all in a Template-Attribute");
}

/* Ignoring a field that may hold a condition would give the client the wrong key. */
static enum kmip_result check_fields(struct kmip_call *call)
{
    const struct ttlv template = ttlv_find(call->payload, TAG_TEMPLATE_ATTRIBUTE);

    KM_TRY(kmip_check_attributes(call, template));
    for (struct ttlv field = {0}; ttlv_next(template, TAG_ANY, &field);)
        if (field.tag != TAG_ATTRIBUTE)
            return refuse_field(call);

    for (struct ttlv field = {0}; ttlv_next(call->payload, TAG_ANY, &field);) {
        if (field.tag != (template.tag ? TAG_TEMPLATE_ATTRIBUTE : TAG_ATTRIBUTE) &&
            field.tag != TAG_MAXIMUM_ITEMS && field.tag != TAG_OFFSET_ITEMS &&
            field.tag != TAG_STORAGE_STATUS_MASK && field.tag != TAG_OBJECT_GROUP_MEMBER)
            return refuse_field(call);
        if (ttlv_number(field, 0) < 0)
            return KMIP_FAIL(call, KMIP_INVALID_FIELD, "a number in the payload is negative");
    }

    if (kmip_attribute(conditions_of(call), "Digest").tag)
        return KMIP_FAIL(call, KMIP_FEATURE_NOT_SUPPORTED,
                         "a search by Digest is not supported" KM_REMEDY "use the name");
    return KMIP_OK;
}

static enum kmip_result collect(struct kmip_call *call, struct matches *matches)
{
    const int64_t deadline_ms = km_now_ms() + TIME_MAX_MS;
    const int64_t storage = ttlv_find_number(call->payload, TAG_STORAGE_STATUS_MASK, 0);
    const struct ttlv conditions = conditions_of(call);
    struct kmip_search search = {
        .name = ttlv_find(kmip_attribute(conditions, "Name"), TAG_NAME_VALUE).value,
    };

    /* Percona's client always asks for the default member of a group, and expects all of them. */
    const bool wants_fresh =
        ttlv_find_number(call->payload, TAG_OBJECT_GROUP_MEMBER, 0) == FRESH_MEMBER;

    if (storage != 0 && !(storage & ONLINE_STORAGE))
        return KMIP_OK; /* nothing is ever archived */

    while (km_now_ms() < deadline_ms) {
        KM_TRY(kmip_load_next(call, &search));
        if (!call->object.key)
            return KMIP_OK;
        if (wants_fresh && !kmip_is_fresh(&call->object))
            continue;
        if (kmip_matches(&call->object, conditions) && !matches_add(matches, &call->object))
            return KMIP_FAIL(call, KMIP_GENERAL_FAILURE, "out of memory");
    }

    return KMIP_FAIL(call, KMIP_GENERAL_FAILURE, "the search took too long");
}

/* A client that finds nothing creates another key, so a misspelled name is an error (KMIP 1.4
 * 11.10). It is checked only then, because stored keys can have attributes with any name. */
static enum kmip_result check_names(struct kmip_call *call)
{
    const struct ttlv conditions = conditions_of(call);

    for (struct ttlv condition = {0}; ttlv_next(conditions, TAG_ATTRIBUTE, &condition);)
        KM_TRY(kmip_check_name(call, condition));
    return KMIP_OK;
}

enum kmip_result kmip_locate(struct kmip_call *call)
{
    const int64_t n_max = ttlv_find_number(call->payload, TAG_MAXIMUM_ITEMS, 0);
    const int64_t first = ttlv_find_number(call->payload, TAG_OFFSET_ITEMS, 0);
    KM_CLEANUP(matches_fini) struct matches matches = {0};

    KM_TRY(check_fields(call));
    assert(first >= 0);

    KM_TRY(collect(call, &matches));
    if (matches.n == 0)
        KM_TRY(check_names(call));
    else
        qsort(matches.items, (size_t)matches.n, sizeof(*matches.items), newest_first);

    /* The count is optional, and came with Offset Items. Other clients may not expect it. */
    if (call->minor >= 3 && ttlv_find(call->payload, TAG_OFFSET_ITEMS).tag)
        ttlv_put_number(call->out, TAG_LOCATED_ITEMS, matches.n);

    for (int64_t i = first; i < matches.n && (n_max == 0 || i < first + n_max); i++)
        ttlv_put_bytes(call->out, TAG_UNIQUE_IDENTIFIER, km_text_bytes(matches.items[i].uid));

    /* The rest of the batch gets an object only if there is no doubt which one is meant. */
    call->placeholder[0] = '\0';
    if (first < matches.n && (matches.n == 1 || n_max == 1))
        memcpy(call->placeholder, matches.items[first].uid, sizeof(call->placeholder));
    return KMIP_OK;
}
