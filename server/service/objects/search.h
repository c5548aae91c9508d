/* SPDX-License-Identifier: Apache-2.0
 *
 * Paginated search in the call's token, for C_FindObjects and `keymoot key list`.
 */
#pragma once

#include "common/client/client.h"
#include "server/service/call/call.h"
#include "server/service/objects/omission.h"

/* A page ends with the object that brings its total metadata to this many bytes. */
#define KM_PAGE_BYTES (512u * 1024)

/* One page of results. The objects live as long as the call. */
struct km_page {
    struct km_resolved_object objects[KM_FIND_PAGE_MAX];
    size_t n_objects;
    size_t bytes;
    bool has_more; /* continue after the last object */
    struct km_omission omission;

    /* For km_search: */
    uint64_t as_of;       /* the log index that decides which versions count as current */
    uint64_t start_index; /* of the store */
    bool is_torn;         /* the versions of a key have changed since */
};

/* Appends `object` to a page of at most `max` objects, or sets `has_more` if the page is full.
 * Takes the reference. Errors: out of memory. */
enum km_flow km_page_add(struct km_call *call, struct km_page *page, size_t max,
                         const struct km_object *object);

/* Like km_store_former_version, but also returns 0 if that version is destroyed or deleted. */
uint32_t km_former_version(const struct km_call *call, const uint8_t series[KM_ID_LEN],
                           uint64_t as_of);

/* Finds up to `max` objects (0: a full page) that match `template` (NULL: all) and that the policy
 * lets the call see. `after` and `as_of` are the last id and the index of the previous page, or
 * empty and 0. Errors: CKR_ARGUMENTS_BAD; BUSY if the deadline passes. PKCS#11 v3.2 5.7.7. */
enum km_flow km_search(struct km_call *call, const Kmw__Template *template,
                       const ProtobufCBinaryData *after, uint64_t as_of, size_t max,
                       struct km_page *ret);
