/* SPDX-License-Identifier: Apache-2.0
 *
 * Initialization, which loads client.conf, finalization, and recovery after fork(). The fork
 * barrier lets a fork proceed only when every thread in the module is blocked at a known point, so
 * the child inherits consistent tables. A child that clone() created without the fork handlers is
 * detected by its pid.
 *
 * A thread that waits for a lock which may be held across a request, such as a session's lock or
 * `starting`, must do so with km_fork_barrier_lock. The module starts no threads.
 */
#include "config.h"

#include "module/core/process.h"

#include "common/client/token_file.h"
#include "common/util/clock.h"
#include "common/util/file.h"
#include "common/util/fork_barrier.h"
#include "common/util/log.h"
#include "common/util/secret.h"
#include "common/util/try.h"
#include "module/core/bulk.h"
#include "module/core/cancellation.h"
#include "module/core/handle.h"
#include "module/core/local.h"
#include "module/core/remote.h"
#include "module/core/token_list.h"

#include <dlfcn.h>
#include <errno.h>
#include <limits.h>
#include <linux/futex.h>
#include <openssl/crypto.h>
#include <openssl/ssl.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define CONF_DEFAULT "/etc/keymoot/client.conf"
#define LOG_NAME "keymoot-pkcs11"

/* The process to which the module's state belongs; 0 before the first call. The pid is negated
 * while a thread of that process runs reset_after_fork. */
static atomic_int owner_pid;

/* Serializes C_Initialize and C_Finalize. The variables below change only under this lock. */
static pthread_mutex_t starting = PTHREAD_MUTEX_INITIALIZER;
static atomic_bool is_started;
static atomic_uint_fast64_t n_starts;
static bool is_inherited; /* it was the parent process that called C_Initialize */
static bool is_prepared;  /* OpenSSL and the fork handlers are set up */

static atomic_bool is_under_p11_kit;

/* The configuration in use. */
static char conf_name[PATH_MAX]; /* as in KEYMOOT_CONF */
static char conf_path[PATH_MAX]; /* the same, made absolute */
static char token_file_base[PATH_MAX];
static uint64_t conf_stamp; /* its km_file_stamp when it was read */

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
    km_bulk_after_fork();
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
    km_bulk_wipe_expired();
    return CKR_OK;
}

void km_process_leave(bool *is_inside)
{
    if (*is_inside)
        km_fork_barrier_leave();
}

/* A child may lose the right to read a renewed key, and a parent such as nginx's master process may
 * make no calls, so the parent loads the key for its children. */
static void before_fork(void)
{
    KM_DEFER_CANCELLATION();

    km_fork_barrier_close();
    if (km_remote_client())
        km_client_reload_certificates(km_remote_client(), false /* may_change_identity */);
}

/* OpenSSL must neither register an exit handler in the application nor load its configuration
 * file. */
static CK_RV prepare(void)
{
    if (is_prepared)
        return CKR_OK;

    km_log_guard_stderr();
    if (km_log_open(LOG_NAME, "stderr", KM_LOG_WARN) != KM_OK ||
        !OPENSSL_init_ssl(OPENSSL_INIT_NO_ATEXIT | OPENSSL_INIT_NO_LOAD_CONFIG, NULL) ||
        !km_local_init())
        return CKR_HOST_MEMORY;
    if (pthread_atfork(before_fork, km_fork_barrier_open, detect_fork) != 0)
        return CKR_HOST_MEMORY;

    km_secret_allow_unlocked();
    is_prepared = true;
    return CKR_OK;
}

static enum km_err open_log(const char *path, const char *target, int level, struct km_error *error)
{
    enum km_err err = km_log_open(LOG_NAME, target, level);

    return err ? km_fail(error, err, "%s: log: %s", path, km_err_text(err)) : KM_OK;
}

/* Reads the configuration in `path` and replaces the client. */
static enum km_err load_conf(const char *path, struct km_error *error)
{
    struct km_client_conf conf;
    struct km_client *client = NULL;
    uint64_t stamp = km_file_stamp(path);

    KM_TRY(km_client_conf_read(path, &conf, error));

    const char *log = conf.log ? conf.log : "stderr"; /* the client takes it over */
    int log_level = conf.log_level;

    char base[PATH_MAX];

    snprintf(base, sizeof(base), "%s", km_token_file_base(&conf, path));
    conf.path = strdup(path);
    conf.stamp = stamp;
    conf.fails_fast = true;
    conf.may_be_bystander = is_under_p11_kit;

    /* Open the log early the first time, so that it gets any error below. A configuration that
     * replaces another changes the log only once it has been accepted. */
    enum km_err err = km_remote_client() ? KM_OK : open_log(path, log, log_level, error);
    if (!err)
        err = km_client_new(&conf, km_remote_client(), &client, error);
    if (!err)
        err = open_log(path, log, log_level, error);
    if (err) {
        km_client_free(client);
        km_client_conf_fini(&conf);
        return err;
    }

    km_remote_set_client(client);
    conf_stamp = stamp;
    strcpy(token_file_base, base);

    KM_MODULE_LOCK_GUARD();
    km_token_table_forget();
    return KM_OK;
}

/* An unchanged configuration keeps its client, which knows the servers that joined since. */
static void reload_conf(void)
{
    struct km_error error = {0};
    uint64_t stamp = km_file_stamp(conf_path);
    bool has_disappeared = stamp == 0 && errno != EACCES;

    if (!has_disappeared && stamp != conf_stamp && load_conf(conf_path, &error) != KM_OK)
        km_log(KM_LOG_WARN, "keeping the previous configuration: %s", KM_ERROR_TEXT(&error));
}

/* Under p11-kit, a machine that is not enrolled gets no error, no client and no slots. */
static enum km_err configure(struct km_error *error)
{
    const char *name = secure_getenv("KEYMOOT_CONF");
    bool has_name = name && name[0] != '\0';
    char path[PATH_MAX];

    /* A daemon may have cleared its environment or changed its directory since the first call. */
    if (km_remote_client() && (!has_name || strcmp(name, conf_name) == 0)) {
        reload_conf();
        return KM_OK;
    }

    if (!has_name && is_under_p11_kit && !km_file_exists(CONF_DEFAULT))
        return KM_OK;

    if (!has_name)
        name = CONF_DEFAULT;
    if (!km_path_absolute(name, path))
        return km_fail(error, KM_ERR_IO, "%s: %s", name, strerror(errno));

    KM_TRY(load_conf(path, error));

    snprintf(conf_name, sizeof(conf_name), "%s", name);
    snprintf(conf_path, sizeof(conf_path), "%s", path);
    return KM_OK;
}

static void forget_sessions(void)
{
    km_session_close_all(NULL);
    km_object_entry_drop_all(NULL, false /* only_private */);
    for (size_t i = 0; i < km_token_table.n_tokens; i++)
        km_login_drop(km_token_table.tokens[i]);
}

/* A child that calls C_Initialize drops what it inherited, except what km_login_resume needs. */
static void forget_inherited_login(struct km_token_entry *token)
{
    struct km_login_state next = {
        .user = KM_USER_NONE,
        .is_lost_by_fork = token->login.user == CKU_USER || token->login.is_lost_by_fork,
        .child_pin = token->login.child_pin,
    };

    token->login.child_pin = (struct km_secret){0};
    km_session_close_all(token);
    km_login_drop(token);
    token->login = next;
}

static CK_RV start(void)
{
    if (is_started && !is_inherited)
        return CKR_CRYPTOKI_ALREADY_INITIALIZED;

    KM_TRY(prepare());

    struct km_error error = {0};
    enum km_err err = configure(&error);
    if (err)
        return KM_LOG_FAILURE(err == KM_ERR_NOMEM ? CKR_HOST_MEMORY : CKR_GENERAL_ERROR,
                              "C_Initialize: %s", KM_ERROR_TEXT(&error));

    if (km_remote_client())
        km_client_reload_certificates(km_remote_client(), true /* may_change_identity */);

    km_module_lock();
    km_token_table_reset_events();
    for (size_t i = 0; i < km_token_table.n_tokens; i++)
        forget_inherited_login(km_token_table.tokens[i]);
    km_object_entry_drop_all(NULL, false /* only_private */);
    km_module_unlock();
    is_inherited = false;
    n_starts++;
    is_started = true;
    return CKR_OK;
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
    km_token_table.listed_ms = KM_NOT_LISTED;
    km_module_unlock();
    if (km_remote_client())
        km_client_disconnect(km_remote_client());
    return CKR_OK;
}

/* Runs `step` while no other thread initializes or finalizes the module. */
static CK_RV run_exclusively(CK_RV (*step)(void))
{
    KM_DEFER_CANCELLATION();

    detect_fork();
    km_fork_barrier_lock(&starting);
    km_fork_barrier_enter();
    CK_RV rv = step();
    km_fork_barrier_leave();
    pthread_mutex_unlock(&starting);
    return rv;
}

/* True for an address in libp11-kit.so, or in the same file under the name p11-kit-proxy.so. That
 * the library is loaded would prove nothing: every program that links GnuTLS has it. */
static bool is_in_p11_kit(const void *address)
{
    Dl_info info;

    return dladdr(address, &info) && info.dli_fname && strstr(basename(info.dli_fname), "p11-kit");
}

CK_RV km_process_start(const void *caller)
{
    if (is_in_p11_kit(caller))
        is_under_p11_kit = true;
    return run_exclusively(start);
}

bool km_process_is_under_p11_kit(void)
{
    return is_under_p11_kit;
}

const char *km_process_token_file_base(void)
{
    return token_file_base;
}

CK_RV km_process_stop(void)
{
    return run_exclusively(stop);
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
