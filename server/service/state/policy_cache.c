/* SPDX-License-Identifier: Apache-2.0
 *
 * Parses the stored policy once for each change. The first thread that finds the cache out of date
 * parses it while the others wait, so no request is decided by a replaced policy.
 */
#include "server/service/state/policy_cache.h"

#include "common/wire/message.h"
#include "server/service/state/issuer_keys.h"
#include "server/service/state/state_private.h"
#include "server/store/store_policy.h"

#include <inttypes.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>

struct entry {
    struct km_policies policies; /* first, so that a pointer to it is one to the entry */
    uint64_t stamp;              /* of the store before the policy was read */
    atomic_uint refs;
};

/* Grows whenever either table changes. */
static uint64_t read_stamp(const struct km_store *store)
{
    return km_store_table_version(store, KM_TABLE_POLICIES) +
           km_store_table_version(store, KM_TABLE_REPORT_ONLY_POLICY);
}

static enum km_err parse(const Kml__Policy *stored, struct km_policy **ret, struct km_error *error)
{
    if (!stored)
        return km_policy_load(km_starter_policy, strlen(km_starter_policy), ret, error);

    return km_policy_load((const char *)stored->text.data, stored->text.len, ret, error);
}

static struct km_policies *load(struct km_service *service, struct km_error *error)
{
    struct km_store *store = service->store;
    struct km_error cause = {.cause = "out of memory"};
    struct entry *entry = calloc(1, sizeof(*entry));

    if (!entry) {
        km_error_set(error, "cannot load the policy: out of memory");
        return NULL;
    }

    entry->refs = 1;
    entry->stamp = read_stamp(store);
    entry->policies.keys_version = km_issuer_keys_version(service->issuer_keys);

    KM_CLEANUP(km_message_freep) Kml__Policy *current = km_store_current_policy(store);
    KM_CLEANUP(km_message_freep) Kml__Policy *report_only = km_store_report_only_policy(store);
    entry->policies.version = current ? current->version : 0;
    entry->policies.is_starter =
        !current || km_bytes_equal(current->text, km_text_bytes(km_starter_policy));

    enum km_err err = parse(current, &entry->policies.enforced, &cause);
    if (!err)
        err = km_issuer_keys_fill(service->issuer_keys, entry->policies.enforced);
    if (!err && report_only)
        err = parse(report_only, &entry->policies.report_only, &cause);
    if (err) {
        km_error_set(error, "this server cannot load version %" PRIu64 " of the policy: %s",
                     entry->policies.version, KM_ERROR_TEXT(&cause));
        km_policies_unref(&entry->policies);
        return NULL;
    }

    return &entry->policies;
}

const struct km_policies *km_policy_cache_get(struct km_service *service, struct km_error *error)
{
    pthread_mutex_lock(&service->policies_lock);
    if (!service->policies || !km_policy_cache_is_current(service, service->policies)) {
        km_policies_unref(service->policies);
        service->policies = load(service, error);
    }

    struct km_policies *policies = service->policies;
    if (policies)
        ((struct entry *)policies)->refs++;
    pthread_mutex_unlock(&service->policies_lock);

    return policies;
}

bool km_policy_cache_is_current(const struct km_service *service,
                                const struct km_policies *policies)
{
    return ((const struct entry *)policies)->stamp == read_stamp(service->store) &&
           policies->keys_version == km_issuer_keys_version(service->issuer_keys);
}

void km_policies_unref(const struct km_policies *policies)
{
    struct entry *entry = (struct entry *)policies;

    if (!entry || --entry->refs > 0)
        return;

    km_policy_free(entry->policies.enforced);
    km_policy_free(entry->policies.report_only);
    free(entry);
}
