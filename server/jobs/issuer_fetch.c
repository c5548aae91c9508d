/* SPDX-License-Identifier: Apache-2.0
 *
 * Fetches the keys of the policy's issuers when service/state/issuer_keys.c says that they are due.
 * The fetches run side by side, so an issuer that hangs delays no other.
 *
 * A file keeps the last keys of each issuer, for a restart while that issuer is unreachable. It may
 * be old, so its keys are used only if the first fetch fails or is slow.
 */
#include "server/jobs/jobs_private.h"

#include "common/policy/key_set.h"
#include "common/util/clock.h"
#include "common/util/file.h"
#include "common/util/log_limiter.h"
#include "server/fetch/fetch.h"
#include "server/service/state/issuer_keys.h"

#include <stdio.h>
#include <string.h>

#define SAVED_FILE "issuer-keys.json"
#define IDLE_MS 1000
#define POLL_MS 20
#define SLOW_MS 2000

struct km_running_fetch {
    struct km_running_fetch *next;
    struct km_fetch fetch;
    int64_t start_ms;
    char id[KM_KEY_SOURCE_ID_SIZE];
    char issuer[KM_NAME_MAX + 1];
};

/* --- the file --- */

static const char *saved_path(const struct km_issuer_fetch *job, char ret[PATH_MAX])
{
    snprintf(ret, PATH_MAX, "%s/" SAVED_FILE, job->env->data_dir);
    return ret;
}

/* A missing or damaged file counts as empty, because the next fetch replaces it. */
static json_t *load_saved(const struct km_issuer_fetch *job)
{
    char path[PATH_MAX];
    json_auto_t *saved = json_load_file(saved_path(job, path), 0, NULL);

    return json_is_object(saved) ? json_incref(saved) : json_object();
}

static void forget_removed(struct km_issuer_fetch *job, const struct km_policy *policy)
{
    const char *id;
    json_t *set;
    void *next;

    json_object_foreach_safe(job->saved, next, id, set)
    {
        if (!km_policy_has_key_source(policy, id)) {
            json_object_del(job->saved, id);
            job->must_save = true;
        }
    }
}

static void save(struct km_issuer_fetch *job)
{
    KM_CLEANUP(km_freep) char *text = json_dumps(job->saved, JSON_SORT_KEYS);
    struct km_error error = {.cause = "out of memory"};
    char path[PATH_MAX];

    job->must_save = !text || km_file_write(saved_path(job, path), 0600, text, strlen(text),
                                            KM_FILE_REPLACE, &error) != KM_OK;
    if (job->must_save)
        KM_LOG_LIMITED(KM_LOG_WARN, "cannot save the issuers' keys: %s", KM_ERROR_TEXT(&error));
}

static void fall_back(struct km_issuer_fetch *job, const char *id)
{
    json_auto_t *keys = NULL;

    if (km_key_set_read(json_object_get(job->saved, id), NULL /* report */, &keys, NULL) == KM_OK)
        km_issuer_keys_fall_back(job->env->service->issuer_keys, id, keys);
}

/* --- fetches --- */

static void record_failure(struct km_issuer_fetch *job, const char *id, const char *issuer,
                           const struct km_error *error)
{
    fall_back(job, id);
    if (km_issuer_keys_end_fetch(job->env->service->issuer_keys, id, NULL, KM_ERROR_TEXT(error)) ==
        1)
        km_log(KM_LOG_WARN, "cannot fetch the keys of issuer %s: %s", issuer, KM_ERROR_TEXT(error));
}

static void record_keys(struct km_issuer_fetch *job, const struct km_running_fetch *running,
                        json_t *keys)
{
    json_auto_t *set = json_pack("{sO}", "keys", keys);

    km_issuer_keys_end_fetch(job->env->service->issuer_keys, running->id, keys, NULL);
    if (json_equal(set, json_object_get(job->saved, running->id)))
        return;

    km_log(KM_LOG_INFO, "the keys of issuer %s have changed; it has %zu", running->issuer,
           json_array_size(keys));
    if (json_object_set(job->saved, running->id, set) == 0)
        job->must_save = true;
}

/* Returns true if the fetch has finished. */
static bool advance(struct km_issuer_fetch *job, struct km_running_fetch *running)
{
    json_auto_t *set = NULL;
    json_auto_t *keys = NULL;
    struct km_error error = {0};

    enum km_err err = km_fetch_poll(&running->fetch, &set, &error);
    if (err == KM_ERR_BUSY) {
        if (running->start_ms != 0 && km_now_ms() > running->start_ms + SLOW_MS) {
            running->start_ms = 0; /* once is enough */
            fall_back(job, running->id);
        }
        return false;
    }

    if (!err && km_key_set_read(set, NULL /* report */, &keys, &error) == KM_OK)
        record_keys(job, running, keys);
    else
        record_failure(job, running->id, running->issuer, &error);
    return true;
}

static void start(struct km_issuer_fetch *job, const struct km_jwt_issuer *issuer)
{
    const struct km_key_source *source = &issuer->source;
    KM_CLEANUP(km_freep) struct km_running_fetch *running = calloc(1, sizeof(*running));
    struct km_error error = {.cause = "out of memory"};

    if (!running || km_fetch_start(source->url, source->ca, &running->fetch, &error) != KM_OK) {
        record_failure(job, source->id, issuer->name, &error);
        return;
    }

    memcpy(running->id, source->id, sizeof(running->id));
    snprintf(running->issuer, sizeof(running->issuer), "%s", issuer->name);
    running->start_ms = km_now_ms();
    running->next = job->running;
    job->running = KM_TAKE(running);
}

/* Starts at most one, which spreads the processes of many issuers. Returns true if one was due. */
static bool start_next(struct km_issuer_fetch *job, const struct km_policy *policy)
{
    for (size_t i = 0; i < policy->n_issuers; i++) {
        if (km_issuer_keys_begin_fetch(job->env->service->issuer_keys, &policy->issuers[i])) {
            start(job, &policy->issuers[i]);
            return true;
        }
    }

    return false;
}

/* Removes `*link` from its list. */
static void end(struct km_running_fetch **link)
{
    struct km_running_fetch *running = *link;

    *link = running->next;
    km_fetch_end(&running->fetch);
    free(running);
}

unsigned km_job_fetch_issuer_keys(void *issuer_fetch)
{
    struct km_issuer_fetch *job = issuer_fetch;
    struct km_service *service = job->env->service;

    /* Before its first lease, a server may be replaying old policies with other addresses. */
    if (!job->saved && job->env->data_dir && km_replica_has_lease(service->replica))
        job->saved = load_saved(job);
    if (!job->saved)
        return IDLE_MS;

    for (struct km_running_fetch **link = &job->running; *link;) {
        if (advance(job, *link))
            end(link);
        else
            link = &(*link)->next;
    }

    KM_CLEANUP(km_policies_unrefp)
    const struct km_policies *policies = km_service_policies(service);
    if (!policies)
        return IDLE_MS;

    km_issuer_keys_retain(service->issuer_keys, policies->enforced);
    forget_removed(job, policies->enforced);
    if (job->must_save)
        save(job);

    return start_next(job, policies->enforced) || job->running ? POLL_MS : IDLE_MS;
}

void km_issuer_fetch_fini(struct km_issuer_fetch *job)
{
    while (job->running)
        end(&job->running);
    json_decref(job->saved);
}
