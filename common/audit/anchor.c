/* SPDX-License-Identifier: Apache-2.0
 *
 * Keeps anchors in an array that is sorted once and then searched. anchor.h says what they are.
 */
#include "common/audit/anchor.h"

#include <stdlib.h>
#include <string.h>

enum km_err km_audit_anchors_add(struct km_audit_anchors *anchors,
                                 const struct km_audit_anchor *anchor)
{
    if (anchors->n == KM_AUDIT_ANCHORS_MAX)
        return KM_ERR_TOO_LARGE;

    if (anchors->n == anchors->capacity) {
        size_t capacity = anchors->capacity ? 2 * anchors->capacity : 16;
        struct km_audit_anchor *list = realloc(anchors->list, capacity * sizeof(*list));
        if (!list)
            return KM_ERR_NOMEM;

        anchors->list = list;
        anchors->capacity = capacity;
    }

    anchors->list[anchors->n++] = *anchor;
    return KM_OK;
}

static int compare_numbers(uint64_t a, uint64_t b)
{
    return (a > b) - (a < b);
}

static int compare_anchors(const void *left, const void *right)
{
    const struct km_audit_anchor *a = left;
    const struct km_audit_anchor *b = right;

    if (a->server != b->server)
        return compare_numbers(a->server, b->server);
    if (a->head.sequence != b->head.sequence)
        return compare_numbers(a->head.sequence, b->head.sequence);

    int order = memcmp(a->head.hash, b->head.hash, KM_AUDIT_HASH_LEN);
    if (order != 0)
        return order;

    /* Put the log's own server first, so that no peer can backdate a head that it signed. */
    if (a->witness != b->witness && (a->witness == a->server || b->witness == b->server))
        return a->witness == a->server ? -1 : 1;
    return compare_numbers(a->time_ms, b->time_ms);
}

void km_audit_anchors_sort(struct km_audit_anchors *anchors)
{
    if (anchors->n > 0)
        qsort(anchors->list, anchors->n, sizeof(*anchors->list), compare_anchors);

    const struct km_audit_anchor *earliest = anchors->list;
    for (size_t i = 0; i < anchors->n; i++) {
        struct km_audit_anchor *anchor = &anchors->list[i];

        if (anchor->server != earliest->server ||
            !km_audit_chain_equal(&anchor->head, &earliest->head))
            earliest = anchor;
        anchor->first_known_ms = earliest->time_ms;
    }
}

size_t km_audit_anchors_find(const struct km_audit_anchors *anchors, uint64_t server,
                             uint64_t sequence)
{
    size_t low = 0;
    size_t high = anchors->n;

    while (low < high) {
        size_t middle = low + (high - low) / 2;
        const struct km_audit_anchor *anchor = &anchors->list[middle];

        if (anchor->server < server ||
            (anchor->server == server && anchor->head.sequence < sequence))
            low = middle + 1;
        else
            high = middle;
    }

    return low;
}

void km_audit_anchors_fini(struct km_audit_anchors *anchors)
{
    free(anchors->list);
    *anchors = (struct km_audit_anchors){0};
}
