/* SPDX-License-Identifier: Apache-2.0
 *
 * The table of the checks that precede a start, and those that do not concern the data directory. A
 * new reason to refuse a configuration belongs in this table, so that `keymootd --check` finds it
 * too. Main thread.
 */
#include "server/preflight/preflight.h"

#include "common/policy/libjose.h"
#include "common/util/array.h"
#include "common/util/quote.h"
#include "common/util/try.h"
#include "common/wire/tls_key.h"
#include "server/backend/builtin/key_backend.h"
#include "server/backend/process/monitor.h"
#include "server/backend/process/sandbox.h"
#include "common/seal/secret_source.h"
#include "server/net/listener.h"
#include "server/recovery/data_dir.h"
#include "common/config/known_servers.h"
#include "server/util/thread.h"

#include <errno.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <unistd.h>

#define LOCKED_BYTES_MIN (64 * 1024)
#define OPEN_FILES_MIN 128
#define OTHER_THREADS 53 /* an upper bound for the libraries, listeners and background jobs */

static rlim_t limit_of(int resource)
{
    struct rlimit limit;

    return getrlimit(resource, &limit) == 0 ? limit.rlim_cur : RLIM_INFINITY;
}

/* An upper bound for the threads of the service's pools and all others. Each may be waiting for
 * a thread in the key process. */
static unsigned threads_needed(const struct km_server_conf *conf)
{
    unsigned cores = km_core_count();
    unsigned workers = conf->workers ? conf->workers : 2 * (cores + 2);
    unsigned hsm = km_conf_hsm_holds_keys(&conf->hsm) ? KM_HSM_SESSIONS_MAX : 0;

    return 2 * (workers + conf->blocking_workers + 2 * cores + km_listener_threads()) + hsm +
           OTHER_THREADS;
}

static enum km_err check_limits(struct km_preflight *preflight, struct km_error *error)
{
    unsigned threads = threads_needed(preflight->conf);
    struct km_secret trial = KM_SECRET_EMPTY;

    if (km_secret_new(&trial, LOCKED_BYTES_MIN) != KM_OK)
        return km_fail(error, KM_ERR_NOMEM,
                       "cannot allocate %d KiB of locked memory" KM_REMEDY
                       "raise the memlock limit (`ulimit -l`, or LimitMEMLOCK in the unit)",
                       LOCKED_BYTES_MIN / 1024);
    km_secret_free(&trial);

    if (limit_of(RLIMIT_NOFILE) < OPEN_FILES_MIN)
        return km_fail(error, KM_ERR_NOMEM,
                       "the limit of open files is below %d" KM_REMEDY
                       "raise it (`ulimit -n`, or LimitNOFILE in the unit)",
                       OPEN_FILES_MIN);
    if (geteuid() != 0 && limit_of(RLIMIT_NPROC) < threads)
        return km_fail(
            error, KM_ERR_NOMEM,
            "the limit of processes is below the %u threads that the server may need" KM_REMEDY
            "raise it (`ulimit -u`), or lower workers and blocking_workers",
            threads);

    return KM_OK;
}

static enum km_err check_libraries(struct km_preflight *preflight, struct km_error *error)
{
    (void)preflight;
    return km_libjose_load(error);
}

static enum km_err check_log(struct km_preflight *preflight, struct km_error *error)
{
    const char *log = preflight->conf->log;
    struct stat st;

    if (log[0] != '/')
        return KM_OK;
    if (stat(log, &st) == 0 && S_ISDIR(st.st_mode))
        return km_fail(error, KM_ERR_IO, "log: %s: %s", log, strerror(EISDIR));

    return km_preflight_access_or_create(log, W_OK, error);
}

/* A mere check does not use the hardware, and only root can use a TPM. */
static bool can_decrypt(const struct km_preflight *preflight, enum km_protection protection)
{
    if (protection == KM_PROTECTION_NONE)
        return true;
    return preflight->uses_hardware && (protection == KM_PROTECTION_HSM || geteuid() == 0);
}

static enum km_err load_certificates(struct km_preflight *preflight, struct km_error *error)
{
    const struct km_server_conf *conf = preflight->conf;
    const char *key = conf->key;

    /* If the key cannot be decrypted here, load the certificates without it. */
    if (!km_monitor_is_attached() && !can_decrypt(preflight, km_tls_key_protection(key, NULL)))
        key = NULL;

    KM_TRY(km_preflight_access(conf->certificate, R_OK, error));
    KM_TRY(km_preflight_access(conf->key, R_OK, error));
    KM_TRY(km_preflight_access(conf->ca, R_OK, error));
    KM_TRY(km_tls_new(conf->cluster, conf->certificate, key, conf->ca, true /* server */,
                      &preflight->tls, error));

    const struct km_identity *self = km_tls_self(preflight->tls);
    if (strcmp(self->name, conf->name) != 0)
        return km_fail(error, KM_ERR_IDENTITY,
                       "%s is the certificate of %s, expected spiffe://%s/server/%s",
                       conf->certificate, self->uri, conf->cluster, conf->name);

    return KM_OK;
}

/* A server starts with such a certificate, and uses a renewed one without a restart. */
static enum km_err verify_certificate(struct km_preflight *preflight, struct km_error *error)
{
    return preflight->tls ? km_tls_verify_self(preflight->tls, error) : KM_ERR_UNDECIDED;
}

static enum km_err check_source_access(const struct km_server_conf *conf, const char *source,
                                       struct km_error *error)
{
    bool is_credential = strncmp(source, "credential:", strlen("credential:")) == 0;
    char path[PATH_MAX];

    if (km_source_path(source, path))
        return km_preflight_access(path, R_OK, error);
    if (is_credential && !getenv("CREDENTIALS_DIRECTORY") && km_ports_are_announced(conf))
        return km_fail(error, KM_ERR_UNDECIDED, "only the running server's unit can read %s",
                       source);

    return KM_OK;
}

static enum km_err decline_to_decrypt(const struct km_storage_key *key, struct km_secret *ret,
                                      struct km_error *error)
{
    (void)key;
    (void)ret;
    return km_fail(error, KM_ERR_IO, "`keymoot master-key protect` tests its decryption");
}

static enum km_err load_master_key(struct km_preflight *preflight, struct km_error *error)
{
    const struct km_server_conf *conf = preflight->conf;
    struct km_error denial = {0};
    bool is_decrypting = false;
    enum km_err err;

    /* A network process leaves the key to the key process. */
    if (km_monitor_is_attached()) {
        err = km_key_backend_open(&preflight->builtin, error);
    } else {
        is_decrypting = preflight->uses_hardware &&
                        can_decrypt(preflight, km_source_protection(conf->master_key));
        if (!is_decrypting)
            km_storage_set_decrypt(decline_to_decrypt);
        err = km_master_key_read_either(conf->master_key, conf->next_master_key, conf->cluster,
                                        &preflight->master_key, &(bool){false}, error);
    }

    if (!err)
        return KM_OK;
    if (err == KM_ERR_BUSY && !is_decrypting)
        return KM_ERR_UNDECIDED;

    /* This names the directory or the owner that is at fault. */
    enum km_err access_err = check_source_access(conf, conf->master_key, &denial);
    return access_err ? km_fail_from(error, access_err, &denial) : err;
}

/* The original of a systemd credential is not known, and may be encrypted. */
static enum km_err check_protection(struct km_preflight *preflight, struct km_error *error)
{
    const struct km_server_conf *conf = preflight->conf;
    const char *sources[] = {conf->master_key, conf->next_master_key};
    enum km_protection best = km_protection_best(conf->path, conf->hsm.is_there);
    char path[PATH_MAX];

    for (size_t i = 0; i < KM_KEY_FILES; i++) {
        struct km_storage_key storage;

        if (strncmp(sources[i], "credential:", strlen("credential:")) == 0 ||
            !km_source_path(sources[i], path) ||
            km_master_key_file_storage(path, &storage, NULL) != KM_OK)
            continue;

        if (storage.protection == KM_PROTECTION_HSM && !conf->hsm.is_there)
            return km_fail(error, KM_ERR_CONF,
                           "%s is encrypted under an HSM, but server.conf names none" KM_REMEDY
                           "put [hsm] back before the server restarts",
                           path);
        if (storage.protection == KM_PROTECTION_NONE && best != KM_PROTECTION_NONE)
            return km_fail(error, KM_ERR_CONF,
                           "%s is a plain file, although it could be %s" KM_REMEDY
                           "keymoot master-key protect --server-config %s",
                           path, km_protection_text(best), KM_SHELL_WORD(conf->path));
    }

    enum km_protection of_tls_key = km_tls_key_protection(conf->key, NULL);
    if (preflight->tls && of_tls_key != km_source_protection(conf->master_key))
        return km_fail(error, KM_ERR_CONF,
                       "%s is %s, unlike the master key" KM_REMEDY
                       "keymoot master-key protect --server-config %s",
                       conf->key, km_protection_text(of_tls_key), KM_SHELL_WORD(conf->path));

    return KM_OK;
}

static enum km_err check_outside(const char *path, const char *const *directories,
                                 struct km_error *error)
{
    for (; path && *directories; directories++)
        if (km_sandbox_is_within(path, *directories))
            return km_fail(error, KM_ERR_CONF,
                           "%s is inside %s, which the network process can access" KM_REMEDY
                           "move it to another directory",
                           path, *directories);

    return KM_OK;
}

/* The network process must neither read the secrets nor change what other processes rely on. */
static enum km_err check_separation(struct km_preflight *preflight, struct km_error *error)
{
    const struct km_server_conf *conf = preflight->conf;
    const char *sources[] = {conf->master_key, conf->next_master_key, conf->hsm.pin, NULL};
    char raft[PATH_MAX];
    char audit[PATH_MAX];
    const char *writable[] = {conf->data_dir, raft, audit, conf->watermark_dir, NULL};
    char path[PATH_MAX];

    snprintf(raft, sizeof(raft), "%s/raft", conf->data_dir);
    snprintf(audit, sizeof(audit), "%s/audit", conf->data_dir);

    KM_TRY(check_outside(conf->path, writable, error));
    KM_TRY(check_outside(conf->hsm.library, writable, error));

    for (size_t i = 0; sources[i]; i++) {
        if (!km_source_path(sources[i], path))
            continue;

        KM_TRY(check_outside(path, writable, error));
        KM_TRY(check_outside(path, km_sandbox_system_paths, error));
    }

    return KM_OK;
}

static enum km_err compare_master_key(struct km_preflight *preflight, struct km_error *error)
{
    const struct km_server_conf *conf = preflight->conf;

    if (!preflight->cluster || preflight->master_key.len == 0 ||
        km_source_protection(conf->master_key) != KM_PROTECTION_NONE)
        return KM_ERR_UNDECIDED;

    const Kml__MasterKeyState *state = km_cluster_master_key(preflight->cluster);
    if (state->check.len == 0)
        return km_fail(error, KM_ERR_UNDECIDED,
                       "the master key cannot be compared with the cluster's before the server "
                       "has joined it");

    const char *const sources[] = {conf->next_master_key, conf->master_key};
    bool is_right = km_master_key_matches(&preflight->master_key, state);

    for (size_t i = 0; i < KM_COUNT(sources) && !is_right; i++) {
        KM_CLEANUP(km_secret_free) struct km_secret key = KM_SECRET_EMPTY;

        is_right =
            km_master_key_find(sources[i], conf->cluster, state->check, &key, NULL) == KM_OK &&
            km_master_key_matches(&key, state);
    }

    if (!is_right)
        return km_fail(error, KM_ERR_CONF, "%s is not the master key of the data in %s",
                       conf->master_key, conf->data_dir);
    return KM_OK;
}

/* The PIN is not tried, because wrong attempts lock an HSM. */
static enum km_err check_hsm(struct km_preflight *preflight, struct km_error *error)
{
    const struct km_conf_hsm *hsm = &preflight->conf->hsm;
    KM_CLEANUP(km_secret_free) struct km_secret pin = KM_SECRET_EMPTY;
    struct stat st;

    if (!hsm->is_there)
        return KM_OK;

    KM_TRY(km_preflight_access(hsm->library, R_OK, error));
    if (stat(hsm->library, &st) != 0 || !S_ISREG(st.st_mode))
        return km_fail(error, KM_ERR_IO, "the HSM's library %s is missing", hsm->library);
    KM_TRY(check_source_access(preflight->conf, hsm->pin, error));
    return km_pin_read(hsm->pin, &pin, error);
}

const struct km_preflight_check km_preflight_checks[] = {
    {"limits", KM_PREFLIGHT_START, check_limits, "raise the limit"},
    {"libraries", KM_PREFLIGHT_START, check_libraries, "install the library"},
    {"log", KM_PREFLIGHT_START, check_log,
     "set log in server.conf to a file that the server's user can write, or to stderr"},
    {"certificates", KM_PREFLIGHT_START, load_certificates,
     "correct certificate, key and ca in server.conf, and inspect them with `keymoot pki show`"},
    {"certificates", KM_PREFLIGHT_SERVICE, verify_certificate,
     "install the cluster's ca.crt, check the clock, or run `keymoot pki renew FILE --ca-dir "
     "CA_DIR`"},
    {"master-key", KM_PREFLIGHT_START, load_master_key,
     "install the cluster's master key from a copy or with `keymoot restore --master-key-only`, "
     "and name it as master_key in server.conf"},
    {"data", KM_PREFLIGHT_START, km_preflight_data_access,
     "set data_dir in server.conf to a directory that the server's user can write"},
    {"data", KM_PREFLIGHT_START, check_separation, "move the file"},
    {"data", KM_PREFLIGHT_SERVICE, km_preflight_data,
     "correct data_dir in server.conf, or " KM_DAMAGED_DATA_ADVICE},
    {"master-key", KM_PREFLIGHT_SERVICE, compare_master_key,
     "keep that file, and install the cluster's key (another server's file works only if it is not "
     "encrypted); if it was rotated while this server was stopped, just start the server"},
    {"master-key", KM_PREFLIGHT_ADVICE, check_protection, "see docs/reference/master-key.md"},
    {"data", KM_PREFLIGHT_START, km_preflight_watermark_copy,
     "give watermark_dir and its file to the server's user"},
    {"data", KM_PREFLIGHT_ADVICE, km_preflight_watermark,
     "create watermark_dir with mode 0700, owned by the server's user"},
    {"addresses", KM_PREFLIGHT_START, km_ports_check, "correct the address in server.conf"},
    {"hsm", KM_PREFLIGHT_SERVICE, check_hsm, "correct library and pin under [hsm] in server.conf"},
    {0},
};

enum km_err km_preflight_for_start(struct km_preflight *preflight, struct km_error *error)
{
    enum km_err err = KM_OK;

    for (const struct km_preflight_check *check = km_preflight_checks; check->name && !err; check++)
        if (check->kind == KM_PREFLIGHT_START)
            err = check->run(preflight, error);

    return err == KM_ERR_UNDECIDED ? KM_ERR_CONF : err;
}

enum km_err km_preflight_for_restart(const struct km_server_conf *conf, struct km_error *error)
{
    struct km_preflight preflight = {.conf = conf, .uses_hardware = true};
    enum km_err err = KM_OK;

    km_storage_configure(NULL, conf->path);
    km_tls_key_set_filter(km_storage_unseal);

    for (const struct km_preflight_check *check = km_preflight_checks; check->name && !err;
         check++) {
        /* The network process writes the data, so a process with the master key never parses it. */
        if (check->kind != KM_PREFLIGHT_ADVICE && check->run != km_preflight_data)
            err = check->run(&preflight, error);
        if (check->run == km_preflight_data && !km_data_dir_has_log(conf))
            err = km_fail(error, KM_ERR_NOT_FOUND, "%s has no Raft log", conf->data_dir);

        if (err == KM_ERR_UNDECIDED)
            err = KM_OK;
        if (err && !km_error_remedy(error))
            km_error_advise(error, "%s", check->remedy);
    }

    km_preflight_fini(&preflight);
    return err;
}

void km_preflight_fini(struct km_preflight *preflight)
{
    if (preflight->builtin)
        preflight->builtin->ops->close(preflight->builtin);
    km_tls_unref(preflight->tls);
    km_secret_free(&preflight->master_key);
    kml__cluster_state__free_unpacked(preflight->cluster, NULL);
}
