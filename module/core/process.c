/* SPDX-License-Identifier: Apache-2.0
 *
 * Initialization, finalization and recovery after fork(). The fork barrier lets a fork proceed only
 * when every thread in the module is blocked at a known point, so the child inherits consistent
 * tables. A child that was created without the fork handlers, by clone(), is detected by its pid.
 *
 * A thread that waits for a lock which may be held across a request, such as a session's lock or
 * `starting`, must do so with km_fork_barrier_lock. The module starts no threads.
 */
#include "config.h"

#include "module/core/process.h"

#include "common/util/clock.h"
#include "common/util/fork_barrier.h"
#include "common/util/log.h"
#include "module/core/handle.h"
#include "module/core/local.h"
#include "module/core/remote.h"
#include "module/core/token_list.h"

#include <limits.h>
#include <linux/futex.h>
#include <openssl/crypto.h>
#include <openssl/ssl.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define CONF_DEFAULT "/etc/keymoot/client.conf"
#define LOG_NAME "keymoot-pkcs11"

/* The process to which the module's state belongs; 0 before the first call. The pid is negated
 * while a thread of that process runs reset_after_fork. */
static atomic_int owner_pid;

/* Serializes C_Initialize and C_Finalize. The four variables below change only under this lock. */
static pthread_mutex_t starting = PTHREAD_MUTEX_INITIALIZER;
static atomic_bool is_started;
static atomic_uint_fast64_t n_starts;
static bool is_inherited; /* it was the parent process that called C_Initialize */
static bool is_prepared;  /* OpenSSL and the fork handlers are set up */

/* Lets C_Finalize wake the threads in km_process_wait. */
static struct {
    pthread_mutex_t lock;
    pthread_cond_t finalized;
} waiting = {PTHREAD_MUTEX_INITIALIZER, PTHREAD_COND_INITIALIZER};

static void reset_after_fork(void)
{
    starting = (pthread_mutex_t)PTHREAD_MUTEX_INITIALIZER;
    waiting.lock = (pthread_mutex_t)PTHREAD_MUTEX_INITIALIZER;
    waiting.finalized = (pthread_cond_t)PTHREAD_COND_INITIALIZER;
    is_inherited = is_started;

    km_fork_barrier_reset();
    km_module_lock_after_fork();
    km_tokens_after_fork();
    km_handles_after_fork();
    km_remote_after_fork();
}

/* The first thread to get here in a new process resets the state, and any others sleep until it has
 * finished. They use a futex because an inherited mutex may be locked by a thread that the child
 * does not have. */
static void detect_fork(void)
{
    int pid = km_cached_pid();

    for (int owner = owner_pid; owner != pid; owner = owner_pid) {
        if (owner == -pid) {
            syscall(SYS_futex, &owner_pid, FUTEX_WAIT_PRIVATE, owner, NULL, NULL, 0);
        } else if (atomic_compare_exchange_strong(&owner_pid, &owner, -pid)) {
            if (owner != 0)
                reset_after_fork();

            owner_pid = pid;
            syscall(SYS_futex, &owner_pid, FUTEX_WAKE_PRIVATE, INT_MAX, NULL, NULL, 0);
        }
    }
}

CK_RV km_process_enter(bool *ret_is_inside)
{
    detect_fork();
    if (!is_started)
        return CKR_CRYPTOKI_NOT_INITIALIZED;

    km_fork_barrier_enter();
    *ret_is_inside = true;
    return CKR_OK;
}

void km_process_leave(bool *is_inside)
{
    if (*is_inside)
        km_fork_barrier_leave();
}

/* Sets up OpenSSL, reads the configuration and creates the client, each only once. OpenSSL must
 * neither register an exit handler in the application nor load its configuration file. */
static CK_RV prepare(void)
{
    struct km_client_conf conf;
    const char *path = secure_getenv("KEYMOOT_CONF");
    struct km_error error = {0};
    enum km_err err;

    if (!is_prepared) {
        if (!OPENSSL_init_ssl(OPENSSL_INIT_NO_ATEXIT | OPENSSL_INIT_NO_LOAD_CONFIG, NULL) ||
            !km_local_init())
            return CKR_HOST_MEMORY;
        if (pthread_atfork(km_fork_barrier_close, km_fork_barrier_open, detect_fork) != 0)
            return CKR_HOST_MEMORY;
        is_prepared = true;
    }

    if (km_remote_client)
        return CKR_OK;
    if (!path || path[0] == '\0')
        path = CONF_DEFAULT;

    err = km_log_open(LOG_NAME, "stderr", KM_LOG_WARN);
    if (err != KM_OK)
        goto out;

    err = km_client_conf_read(path, &conf, &error);
    if (err != KM_OK)
        goto out;
    km_mech_allow_sha1_signatures(conf.sha1_signatures);

    err = km_log_open(LOG_NAME, conf.log ? conf.log : "stderr", conf.log_level);
    if (err == KM_OK)
        err = km_client_new(&conf, &km_remote_client, &error);
    if (err != KM_OK)
        km_client_conf_fini(&conf);

out:
    if (err == KM_OK)
        return CKR_OK;

    km_log(KM_LOG_ERROR, "C_Initialize: %s",
           error.reason[0] != '\0' ? error.reason : km_err_text(err));
    return err == KM_ERR_NOMEM ? CKR_HOST_MEMORY : CKR_GENERAL_ERROR;
}

static bool is_any(const struct km_object_entry *object, const void *arg)
{
    (void)object;
    (void)arg;
    return true;
}

static void forget_sessions(void)
{
    km_session_close_all(NULL);
    km_object_entry_drop_if(is_any, NULL);
    for (size_t i = 0; i < km_token_table.n_tokens; i++)
        km_login_drop(km_token_table.tokens[i]);
}

/* Between begin_start and end_start, no other thread initializes or finalizes the module. */
static void begin_start(void)
{
    detect_fork();
    km_fork_barrier_lock(&starting);
    km_fork_barrier_enter();
}

static void end_start(void)
{
    km_fork_barrier_leave();
    pthread_mutex_unlock(&starting);
}

static CK_RV start(void)
{
    CK_RV rv;

    if (is_started && !is_inherited)
        return CKR_CRYPTOKI_ALREADY_INITIALIZED;

    rv = prepare();
    if (rv != CKR_OK)
        return rv;

    km_module_lock();
    km_token_table_reset_events();
    forget_sessions(); /* a child that calls C_Initialize drops what it inherited */
    km_module_unlock();
    is_inherited = false;
    n_starts++;
    is_started = true;
    return CKR_OK;
}

CK_RV km_process_start(void)
{
    CK_RV rv;

    begin_start();
    rv = start();
    end_start();
    return rv;
}

static CK_RV stop(void)
{
    if (!is_started)
        return CKR_CRYPTOKI_NOT_INITIALIZED;

    pthread_mutex_lock(&waiting.lock);
    is_started = false;
    pthread_cond_broadcast(&waiting.finalized);
    pthread_mutex_unlock(&waiting.lock);
    is_inherited = false;
    km_module_lock();
    forget_sessions();
    km_token_table.listed_ms = INT64_MIN;
    km_module_unlock();
    km_client_disconnect(km_remote_client);
    return CKR_OK;
}

CK_RV km_process_stop(void)
{
    CK_RV rv;

    begin_start();
    rv = stop();
    end_start();
    return rv;
}

uint64_t km_process_started(void)
{
    return is_started ? n_starts : 0;
}

void km_process_wait(uint64_t start, unsigned ms)
{
    struct timespec until = km_clock_after(CLOCK_REALTIME, ms);

    km_fork_barrier_suspend();
    pthread_mutex_lock(&waiting.lock);

    while (km_process_started() == start &&
           pthread_cond_timedwait(&waiting.finalized, &waiting.lock, &until) == 0)
        ;
    pthread_mutex_unlock(&waiting.lock);
    km_fork_barrier_resume();
}
