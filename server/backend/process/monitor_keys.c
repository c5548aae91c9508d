/* SPDX-License-Identifier: Apache-2.0
 *
 * Decrypts storage keys for the monitor. Clients' requests may be waiting for the caller, so a
 * thread of its own asks the hardware, and only a key's first attempt is awaited. Also checks that
 * a restart would work, and encrypts a TLS key that is still plain. Any thread.
 */
#include "config.h"

#include "server/backend/process/monitor.h"

#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/seal/master_key_file.h"
#include "common/seal/secret_source.h"
#include "server/util/thread.h"

#include <stdatomic.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

#define FIRST_WAIT_MS 5000
#define RETRY_MS 2000
#define PROTECT_RETRY_S 60

/* There is one for each storage key that has appeared in the files. */
struct attempt {
    struct attempt *next;
    struct km_storage_key key;
    struct km_secret value;
    struct km_error error; /* of the last failure */
    bool is_running;
    int64_t retry_ms; /* 0 before the first attempt; INT64_MAX: only with another PIN */
    uint64_t pin_stamp;
};

static struct attempt *attempts;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t has_ended = PTHREAD_COND_INITIALIZER;

/* Trying a rejected PIN again could lock the HSM, and hsm.pin-state may not be writable. The
 * monitor therefore also remembers which version of the PIN's file it has tried. */
static uint64_t pin_stamp(const struct km_monitor_conf *conf)
{
    return conf->hsm_pin ? km_source_stamp(conf->hsm_pin) : 0;
}

static void *run_attempt(void *arg)
{
    struct attempt *attempt = arg;
    struct km_secret value = KM_SECRET_EMPTY;
    struct km_error error = {0};
    enum km_err err = KM_OK;

    if (!km_storage_key_take_over(&attempt->key, &value))
        err = km_storage_key_decrypt(&attempt->key, &value, &error);

    pthread_mutex_lock(&lock);
    attempt->value = km_secret_take(&value);
    attempt->error = error;
    attempt->is_running = false;
    attempt->retry_ms = err == KM_ERR_DENIED ? INT64_MAX : km_now_ms() + RETRY_MS;
    pthread_cond_broadcast(&has_ended);
    pthread_mutex_unlock(&lock);
    return NULL;
}

/* Requires the lock. */
static void start_attempt(struct attempt *attempt)
{
    const struct timespec until = km_clock_after(CLOCK_MONOTONIC, FIRST_WAIT_MS);
    bool should_wait = attempt->retry_ms == 0;
    pthread_t thread;

    attempt->is_running = km_thread_start(&thread, NULL, "km-storage-key", run_attempt, attempt);
    if (attempt->is_running)
        pthread_detach(thread);

    while (should_wait && attempt->is_running)
        should_wait = pthread_cond_clockwait(&has_ended, &lock, CLOCK_MONOTONIC, &until) == 0;
}

/* Returns NULL if out of memory. Requires the lock. */
static struct attempt *find_attempt(const struct km_storage_key *key)
{
    for (struct attempt *at = attempts; at; at = at->next)
        if (km_storage_key_equal(&at->key, key))
            return at;

    struct attempt *attempt = calloc(1, sizeof(*attempt));
    if (attempt) {
        km_error_set(&attempt->error, "the device has not answered yet");
        attempt->key = *key;
        attempt->next = attempts;
        attempts = attempt;
    }

    return attempt;
}

enum km_err km_monitor_decrypt(const struct km_monitor_conf *conf, const struct km_storage_key *key,
                               struct km_secret *ret, struct km_error *error)
{
    const uint64_t stamp = pin_stamp(conf);
    enum km_err err = KM_OK;

    pthread_mutex_lock(&lock);
    struct attempt *attempt = find_attempt(key);
    if (attempt && !attempt->is_running && !attempt->value.data &&
        (km_now_ms() >= attempt->retry_ms || stamp != attempt->pin_stamp)) {
        attempt->pin_stamp = stamp;
        start_attempt(attempt);
    }

    if (!attempt)
        err = km_fail(error, KM_ERR_NOMEM, "out of memory");
    else if (!attempt->value.data)
        err = km_fail_from(error, KM_ERR_IO, &attempt->error);
    else
        *ret = km_secret_take(&attempt->value);

    pthread_mutex_unlock(&lock);
    return err;
}

enum km_err km_monitor_check_restart(const struct km_monitor_conf *conf, struct km_error *error)
{
    static pthread_mutex_t check_lock = PTHREAD_MUTEX_INITIALIZER;
    static struct km_error problem;
    static enum km_err result;
    static uint64_t checked_stamp;

    pthread_mutex_lock(&check_lock);

    /* The check reads server.conf anew, which may name another file for the PIN. */
    const uint64_t stamp = pin_stamp(conf) + km_file_stamp(conf->path);
    if (result != KM_ERR_DENIED || stamp != checked_stamp)
        result = km_storage_check_restart(&problem);
    checked_stamp = stamp;

    enum km_err err = result ? km_fail_from(error, result, &problem) : KM_OK;
    pthread_mutex_unlock(&check_lock);
    return err;
}

enum km_err km_monitor_test_key_file(const struct km_monitor_conf *conf, const char *source,
                                     struct km_error *error)
{
    if (km_source_protection(source) == KM_PROTECTION_NONE)
        return KM_OK;

    /* This check knows of a rejected PIN and of the TPM's timer. It passes if either key file can
     * be read, so `source` is also tested itself. */
    KM_TRY(km_monitor_check_restart(conf, error));
    return km_master_key_test_hardware(source, error);
}

void km_monitor_protect_tls_key(const struct km_monitor_conf *conf)
{
    static atomic_bool is_running;
    struct km_error error = {0};
    bool has_warned = false;

    if (atomic_exchange(&is_running, true))
        return;

    while (km_source_protection(conf->master_keys[KM_KEY_FILE_CURRENT]) != KM_PROTECTION_NONE &&
           km_tls_key_protection(conf->tls_key, NULL) == KM_PROTECTION_NONE) {
        /* The kept storage key may be from an HSM or TPM that was lost, so test that first. */
        if (km_monitor_test_key_file(conf, conf->master_keys[KM_KEY_FILE_CURRENT], &error) ==
                KM_OK &&
            km_tls_key_protect(conf->master_keys, conf->tls_key, &error) == KM_OK)
            break;

        if (!has_warned)
            km_log(KM_LOG_WARN, "the TLS key is not encrypted yet: %s; run `keymoot doctor`",
                   KM_ERROR_TEXT(&error));
        has_warned = true;
        sleep(PROTECT_RETRY_S);
    }

    is_running = false;
}
