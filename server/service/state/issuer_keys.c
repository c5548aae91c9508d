/* SPDX-License-Identifier: Apache-2.0
 *
 * An issuer may sign with a key as soon as it has published it. So an unknown key is refused only
 * after a fetch that began later than the caller's first attempt. Until then the caller is told to
 * try again, and holds no thread.
 *
 * Anyone can name unknown keys. All callers of an issuer share its fetches, which have a minimum
 * interval, and each fetch brings all keys. A flood can therefore delay a new key only by that
 * interval. It can also displace the record of a first attempt, which only delays a refusal.
 */
#include "server/service/state/issuer_keys.h"

#include "common/util/clock.h"
#include "common/util/sha256.h"
#include "common/util/try.h"

#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define ASKED_INTERVAL_MS 4000 /* between the fetches that requests ask for */
#define RETRY_MS 30000         /* after a failed fetch */
#define WARN_MS (3600 * 1000)  /* after a JWT with an unknown key */
#define CALLERS_MAX 64
#define ID_SHOWN_MAX 64
#define ID_CHARACTERS "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_.:/+="

/* A caller that has named an unknown key. */
struct caller {
    uint8_t digest[KM_SHA256_LEN]; /* of its credential, which a stranger cannot guess */
    uint64_t first_fetch;          /* the number of the first fetch after its first attempt */
};

/* There is one for each km_key_source. Its times are from km_boot_ms, and 0 means never. */
struct source {
    struct source *next;
    char id[KM_KEY_SOURCE_ID_SIZE];
    char *keys; /* a JSON array, or NULL */

    bool is_asked;
    bool is_running;
    uint64_t n_fetches;   /* that have begun; the first has the number 1 */
    uint64_t last_good;   /* the number of the last successful fetch */
    uint64_t good_utc_ms; /* when that ended */
    int64_t begun_ms;
    int64_t begun_asked_ms; /* of the last fetch that a request asked for */
    int64_t good_ms;
    unsigned n_failures; /* in a row */
    char failure[256];

    struct caller callers[CALLERS_MAX]; /* a ring */
    size_t next_caller;

    uint64_t n_unknown;
    int64_t unknown_ms;
    char unknown_id[KM_JWT_KEY_ID_SIZE];
};

struct km_issuer_keys {
    atomic_ullong version;
    pthread_mutex_t lock; /* protects all below, and each change of `version` */
    struct source *sources;
    void (*wake)(void *arg);
    void *wake_arg;
};

struct km_issuer_keys *km_issuer_keys_new(void)
{
    struct km_issuer_keys *keys = calloc(1, sizeof(*keys));

    if (keys)
        pthread_mutex_init(&keys->lock, NULL);
    return keys;
}

/* Removes `*link` from its list. */
static void remove_source(struct km_issuer_keys *keys, struct source **link)
{
    struct source *source = *link;

    keys->version += source->keys != NULL;
    *link = source->next;
    free(source->keys);
    free(source);
}

void km_issuer_keys_free(struct km_issuer_keys *keys)
{
    if (!keys)
        return;

    while (keys->sources)
        remove_source(keys, &keys->sources);
    pthread_mutex_destroy(&keys->lock);
    free(keys);
}

/* Requires the lock, as do the other static functions. */
static struct source *find(const struct km_issuer_keys *keys, const char *id)
{
    struct source *source = keys->sources;

    while (source && strcmp(source->id, id) != 0)
        source = source->next;
    return source;
}

/* Returns NULL if out of memory. */
static struct source *find_or_add(struct km_issuer_keys *keys, const struct km_jwt_issuer *issuer)
{
    struct source *source = find(keys, issuer->source.id);
    if (source)
        return source;

    source = calloc(1, sizeof(*source));
    if (source) {
        memcpy(source->id, issuer->source.id, sizeof(source->id));
        source->next = keys->sources;
        keys->sources = source;
    }

    return source;
}

/* --- for requests --- */

uint64_t km_issuer_keys_version(const struct km_issuer_keys *keys)
{
    return keys->version;
}

enum km_err km_issuer_keys_fill(struct km_issuer_keys *keys, struct km_policy *policy)
{
    enum km_err err = KM_OK;

    pthread_mutex_lock(&keys->lock);
    for (size_t i = 0; !err && i < policy->n_issuers; i++) {
        const struct source *source = find(keys, policy->issuers[i].source.id);

        if (source && source->keys)
            err = km_policy_set_fetched_keys(policy, &policy->issuers[i], source->keys);
    }

    pthread_mutex_unlock(&keys->lock);
    return err;
}

static const struct caller *find_or_add_caller(struct source *source, const uint8_t *digest)
{
    for (size_t i = 0; i < CALLERS_MAX; i++)
        if (memcmp(source->callers[i].digest, digest, KM_SHA256_LEN) == 0)
            return &source->callers[i];

    struct caller *caller = &source->callers[source->next_caller++ % CALLERS_MAX];
    memcpy(caller->digest, digest, KM_SHA256_LEN);
    caller->first_fetch = source->n_fetches + 1;
    return caller;
}

static enum km_missing_key ask(struct km_issuer_keys *keys, struct source *source,
                               const struct caller *caller)
{
    /* The result of a fetch holds for a moment only, because the key may be published late. */
    if (source->last_good >= caller->first_fetch &&
        km_boot_ms() < source->good_ms + ASKED_INTERVAL_MS)
        return KM_MISSING_FOR_SURE;

    bool is_being_fetched = source->is_running && source->n_fetches >= caller->first_fetch;
    if (!is_being_fetched && !source->is_asked) {
        source->is_asked = true;
        if (keys->wake)
            keys->wake(keys->wake_arg);
    }

    return source->n_failures > 0 ? KM_MISSING_UNREACHABLE : KM_MISSING_FOR_NOW;
}

enum km_missing_key km_issuer_keys_ask(struct km_issuer_keys *keys, uint64_t version,
                                       const struct km_jwt_issuer *issuer, const void *credential,
                                       size_t len)
{
    enum km_missing_key answer = KM_MISSING_FOR_NOW;
    uint8_t digest[KM_SHA256_LEN];

    if (!issuer->source.url)
        return KM_MISSING_FOR_SURE;

    km_sha256(credential, len, digest);

    pthread_mutex_lock(&keys->lock);
    struct source *source = find_or_add(keys, issuer);
    if (source && version == keys->version) /* otherwise the key may have just arrived */
        answer = ask(keys, source, find_or_add_caller(source, digest));
    pthread_mutex_unlock(&keys->lock);
    return answer;
}

void km_issuer_keys_note_unknown(struct km_issuer_keys *keys, const struct km_jwt_issuer *issuer,
                                 const char *id)
{
    pthread_mutex_lock(&keys->lock);
    struct source *source = find_or_add(keys, issuer);
    if (source) {
        source->n_unknown++;
        source->unknown_ms = km_boot_ms();
        snprintf(source->unknown_id, sizeof(source->unknown_id), "%s", id);
    }

    pthread_mutex_unlock(&keys->lock);
}

/* --- for the warnings and the metrics --- */

/* A stranger chooses the id, so it must not read like advice. */
static void describe_unknown(const struct km_jwt_issuer *issuer, const char *id,
                             struct km_error *ret)
{
    size_t len = MIN(strspn(id, ID_CHARACTERS), ID_SHOWN_MAX);

    km_error_set(ret, "a JWT of issuer %s was refused for its unknown key '%.*s%s'", issuer->name,
                 (int)len, id, id[len] ? "..." : "");
}

void km_issuer_keys_check_unknown(struct km_issuer_keys *keys, const struct km_policy *policy,
                                  struct km_error *ret)
{
    pthread_mutex_lock(&keys->lock);
    for (size_t i = 0; i < policy->n_issuers && !ret->cause[0]; i++) {
        const struct km_jwt_issuer *issuer = &policy->issuers[i];
        const struct source *source = find(keys, issuer->source.id);

        if (source && source->n_unknown > 0 && km_boot_ms() < source->unknown_ms + WARN_MS &&
            !km_jwt_issuer_key(issuer, source->unknown_id))
            describe_unknown(issuer, source->unknown_id, ret);
    }

    pthread_mutex_unlock(&keys->lock);
}

void km_issuer_keys_check_fetches(struct km_issuer_keys *keys, const struct km_policy *policy,
                                  const char *server, struct km_error *ret)
{
    pthread_mutex_lock(&keys->lock);
    for (size_t i = 0; i < policy->n_issuers && !ret->cause[0]; i++) {
        const struct source *source = find(keys, policy->issuers[i].source.id);

        /* One failure of an address that has worked needs nobody's attention. */
        if (source && source->n_failures > (source->last_good > 0 ? 1 : 0))
            km_error_set(ret, "server %s cannot fetch the keys of issuer %s: %s", server,
                         policy->issuers[i].name, source->failure);
    }

    pthread_mutex_unlock(&keys->lock);
}

void km_issuer_keys_collect(struct km_issuer_keys *keys, const struct km_policy *policy,
                            struct km_samples *out)
{
    pthread_mutex_lock(&keys->lock);
    km_samples_begin(out, "issuer_unknown_keys_total", "counter",
                     "Exchanges that failed because the JWT's key was unknown");
    for (size_t i = 0; i < policy->n_issuers; i++) {
        const struct km_jwt_issuer *issuer = &policy->issuers[i];
        const struct source *source = find(keys, issuer->source.id);

        km_samples_add(out, KM_LABELS("issuer", issuer->name),
                       source ? (double)source->n_unknown : 0);
    }

    km_samples_begin(out, "issuer_fetch_timestamp_seconds", "gauge",
                     "When this process last fetched the issuer's keys, as a Unix time, or 0");
    for (size_t i = 0; i < policy->n_issuers; i++) {
        const struct km_jwt_issuer *issuer = &policy->issuers[i];
        const struct source *source = find(keys, issuer->source.id);

        if (issuer->source.url)
            km_samples_add(out, KM_LABELS("issuer", issuer->name),
                           source ? (double)(source->good_utc_ms / 1000) : 0);
    }

    pthread_mutex_unlock(&keys->lock);
}

/* --- for the job that fetches --- */

void km_issuer_keys_watch(struct km_issuer_keys *keys, void (*wake)(void *arg), void *arg)
{
    pthread_mutex_lock(&keys->lock);
    keys->wake = wake;
    keys->wake_arg = arg;
    pthread_mutex_unlock(&keys->lock);
}

void km_issuer_keys_retain(struct km_issuer_keys *keys, const struct km_policy *policy)
{
    pthread_mutex_lock(&keys->lock);
    for (struct source **link = &keys->sources; *link;) {
        if ((*link)->is_running || km_policy_has_key_source(policy, (*link)->id))
            link = &(*link)->next;
        else
            remove_source(keys, link);
    }

    pthread_mutex_unlock(&keys->lock);
}

static bool has_passed(int64_t since_ms, uint64_t interval_ms)
{
    return since_ms == 0 || (uint64_t)(km_boot_ms() - since_ms) >= interval_ms;
}

static bool is_due(const struct source *source, uint64_t refresh_ms)
{
    if (source->is_running)
        return false;
    if (source->is_asked && has_passed(source->begun_asked_ms, ASKED_INTERVAL_MS))
        return true;
    return has_passed(source->begun_ms,
                      source->n_failures > 0 ? MIN(refresh_ms, RETRY_MS) : refresh_ms);
}

bool km_issuer_keys_begin_fetch(struct km_issuer_keys *keys, const struct km_jwt_issuer *issuer)
{
    pthread_mutex_lock(&keys->lock);
    struct source *source = issuer->source.url ? find_or_add(keys, issuer) : NULL;
    bool begins = source && is_due(source, issuer->source.refresh_ms);

    if (begins) {
        source->begun_ms = km_boot_ms();
        if (source->is_asked)
            source->begun_asked_ms = source->begun_ms;
        source->is_asked = false;
        source->is_running = true;
        source->n_fetches++;
    }

    pthread_mutex_unlock(&keys->lock);
    return begins;
}

/* Returns false if out of memory. */
static bool set_keys(struct km_issuer_keys *keys, struct source *source, const json_t *array)
{
    KM_CLEANUP(km_freep) char *text = json_dumps(array, JSON_SORT_KEYS);

    if (!text)
        return false;
    if (source->keys && strcmp(source->keys, text) == 0)
        return true;

    free(source->keys);
    source->keys = KM_TAKE(text);
    keys->version++;
    return true;
}

unsigned km_issuer_keys_end_fetch(struct km_issuer_keys *keys, const char *id,
                                  const json_t *fetched, const char *failure)
{
    pthread_mutex_lock(&keys->lock);
    struct source *source = find(keys, id); /* it is retained while its fetch runs */

    source->is_running = false;
    if (fetched && set_keys(keys, source, fetched)) {
        source->last_good = source->n_fetches;
        source->good_ms = km_boot_ms();
        source->good_utc_ms = km_utc_ms();
        source->n_failures = 0;
    } else {
        source->n_failures++;
        snprintf(source->failure, sizeof(source->failure), "%s",
                 fetched ? km_err_text(KM_ERR_NOMEM) : failure);
    }

    unsigned n_failures = source->n_failures;
    pthread_mutex_unlock(&keys->lock);
    return n_failures;
}

void km_issuer_keys_fall_back(struct km_issuer_keys *keys, const char *id, const json_t *saved)
{
    pthread_mutex_lock(&keys->lock);
    struct source *source = find(keys, id);
    if (source && !source->keys)
        set_keys(keys, source, saved);
    pthread_mutex_unlock(&keys->lock);
}
