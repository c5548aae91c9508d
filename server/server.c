/* SPDX-License-Identifier: Apache-2.0
 *
 * Starts the parts of a server in dependency order, and stops them in reverse. The listeners,
 * background jobs and service stop first, on a libuv worker thread, because requests in progress
 * still need the event loop. The replica stops next and transfers leadership. Everything else
 * runs on the event loop thread.
 */
#include "server/server.h"

#include "common/policy/libjose.h"
#include "common/util/broker.h"
#include "common/util/clock.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/try.h"
#include "server/audit/audit.h"
#include "server/backend/hsm.h"
#include "server/backend/process/monitor.h"
#include "server/backend/process/sandbox.h"
#include "server/backend/router.h"
#include "server/disk/disk_full.h"
#include "server/disk/disk_sqlite.h"
#include "server/jobs/jobs.h"
#include "server/metrics.h"
#include "server/net/hello.h"
#include "server/net/peers.h"
#include "server/preflight/preflight.h"
#include "server/raft/platform_uv.h"
#include "server/recovery/data_dir.h"
#include "server/service/call/caller.h"
#include "server/service/state/findings.h"
#include "server/util/thread.h"

#include <stdatomic.h>
#include <stdlib.h>
#include <sys/param.h>
#include <sys/stat.h>
#include <unistd.h>

#define DIR_MAX 3600
#define DATA_PATH_SIZE (DIR_MAX + sizeof("/audit")) /* the longest part in data_path */
#define SNAPSHOT_ENTRIES 8192                       /* between two snapshots, and kept after one */

struct km_server {
    const struct km_server_conf *conf;
    uv_loop_t *loop;
    struct km_tls *server_tls;
    struct km_tls *client_tls;
    struct km_backend *backend;
    struct km_audit *audit;
    struct km_store *store;
    struct km_platform *platform;
    struct km_disk *disk;
    struct km_link *link;
    struct km_replica *replica;
    struct km_service *service;
    struct km_jobs *jobs;
    struct km_client_listener *listener;
    struct km_metrics metrics;
    struct km_http *http;
    int ports_fd; /* see km_ports_announce */
    uv_timer_t reload_timer;
    uv_async_t fatal;
    uv_work_t closing;
    atomic_bool is_failed;
    bool is_stopping;
    void (*on_stopped)(void *arg, bool is_failed);
    void *arg;
};

static void data_path(const struct km_server_conf *conf, const char *part, char ret[DATA_PATH_SIZE])
{
    snprintf(ret, DATA_PATH_SIZE, "%.*s/%s", DIR_MAX, conf->data_dir, part);
}

/* --- stopping --- */

static void on_all_closed(uv_handle_t *handle)
{
    struct km_server *server = handle->data;
    void (*on_stopped)(void *arg, bool is_failed) = server->on_stopped;
    void *arg = server->arg;
    bool is_failed = server->is_failed;

    free(server);
    on_stopped(arg, is_failed);
}

static void close_remaining(void *arg)
{
    struct km_server *server = arg;

    server->link = NULL;
    km_audit_close(server->audit);
    if (server->backend)
        server->backend->ops->close(server->backend);

    km_closep(&server->ports_fd);
    km_store_free(server->store);
    km_platform_uv_free(server->platform);
    km_tls_unref(server->client_tls);
    km_tls_unref(server->server_tls);
    uv_close((uv_handle_t *)&server->fatal, on_all_closed);
}

static void close_link(void *arg)
{
    struct km_server *server = arg;

    server->replica = NULL;
    server->disk = NULL; /* the replica closed it */
    if (server->link)
        km_peers_close(server->link, close_remaining, server);
    else
        close_remaining(server);
}

static void close_service(uv_work_t *work)
{
    struct km_server *server = work->data;

    km_http_close(server->http);
    km_client_listener_close(server->listener);

    km_service_interrupt(server->service);
    km_jobs_stop(server->jobs);
    km_service_free(server->service);
}

static void on_service_closed(uv_work_t *work, int status)
{
    struct km_server *server = work->data;

    (void)status;
    server->listener = NULL;
    server->jobs = NULL;
    server->service = NULL;
    if (server->replica)
        km_replica_stop(server->replica, close_link, server);
    else if (server->disk)
        server->disk->ops->close(server->disk, close_link, server);
    else
        close_link(server);
}

void km_server_stop(struct km_server *server)
{
    if (server->is_stopping)
        return;

    server->is_stopping = true;
    uv_close((uv_handle_t *)&server->reload_timer, NULL);
    km_disk_full_stop_waiting();
    server->closing.data = server;
    if (uv_queue_work(server->loop, &server->closing, close_service, on_service_closed)) {
        km_log(KM_LOG_ERROR, "cannot stop: failed to queue the shutdown work");
        abort();
    }
}

static void on_fatal_async(uv_async_t *async)
{
    km_server_stop(async->data);
}

static void on_fatal(void *arg, const char *why)
{
    struct km_server *server = arg;
    struct km_error error = {0};

    km_log(KM_LOG_ERROR, "this server must stop: %s", why);
    if (server->replica && km_replica_is_superseded(server->replica) &&
        km_data_dir_mark_superseded(server->conf, why, &error) != KM_OK)
        km_log(KM_LOG_ERROR, "%s; do not start this server again", KM_ERROR_TEXT(&error));

    server->is_failed = true;
    uv_async_send(&server->fatal);
}

/* --- starting --- */

enum km_err km_server_separate(const struct km_server_conf *conf, bool is_sandboxed,
                               struct km_error *error)
{
    char raft[DATA_PATH_SIZE];
    char audit[DATA_PATH_SIZE];
    const char *log = conf->log[0] == '/' ? conf->log : NULL;
    const char *readable[] = {conf->path, conf->certificate, conf->key, conf->ca, NULL};
    const char *writable[] = {conf->data_dir, raft, audit, conf->watermark_dir, log, NULL};
    const struct km_monitor_conf monitor = {
        .path = conf->path,
        .cluster = conf->cluster,
        .master_keys = {conf->master_key, conf->next_master_key},
        .tls_key = conf->key,
        .ca = conf->ca,
        .hsm = km_conf_hsm_holds_keys(&conf->hsm) ? &conf->hsm.conf : NULL,
        .hsm_pin = conf->hsm.pin,
        .readable = readable,
        .log = log,
    };

    km_storage_configure(NULL, conf->path);

    KM_TRY(km_monitor_start(&monitor, error));

    /* Any later policy may have issuers, so load their library while that is still possible. */
    KM_TRY(km_libjose_load(error));
    if (!is_sandboxed)
        return KM_OK;

    /* An operator may have linked these two to other disks. */
    data_path(conf, "raft", raft);
    data_path(conf, "audit", audit);

    /* Only what exists can get a rule. The checks before the start report any failure. */
    if (km_file_exists(raft))
        mkdir(conf->watermark_dir, 0700);
    if (log)
        mknod(log, S_IFREG | KM_LOG_FILE_MODE, 0);

    km_sandbox_enter_network_process(writable);
    return KM_OK;
}

static void on_reload_timer(uv_timer_t *timer)
{
    struct km_server *server = timer->data;

    server->metrics.loop_turn_ms = km_now_ms();
    km_server_reload_certificates(server);
}

/* Takes ownership of `builtin`. */
static enum km_err start_backend(struct km_server *server, struct km_backend *builtin,
                                 struct km_error *error)
{
    const struct km_conf_hsm *conf = &server->conf->hsm;
    struct km_backend *hsm = NULL;
    enum km_err err = KM_OK;

    if (km_conf_hsm_holds_keys(conf))
        err = km_hsm_open(&conf->conf, builtin, &hsm, error);
    if (err) {
        builtin->ops->close(builtin);
        return err;
    }

    err = km_router_open(builtin, hsm, conf->falls_back_to_builtin, &server->backend);
    if (err)
        return km_fail(error, err, "the back ends cannot start: %s", km_err_text(err));
    return KM_OK;
}

/* The certificates and the key process come only from the checks that `keymootd --check` runs. */
static enum km_err start_from_preflight(struct km_server *server, struct km_error *error)
{
    KM_CLEANUP(km_preflight_fini) struct km_preflight preflight = {.conf = server->conf};

    KM_TRY(km_preflight_for_start(&preflight, error));
    server->server_tls = km_tls_ref(preflight.tls);
    KM_TRY(km_tls_new_client_side(server->server_tls, &server->client_tls, error));
    return start_backend(server, KM_TAKE(preflight.builtin), error);
}

/* Opens the Raft log and the audit log. The data directory is locked meanwhile, so that no
 * recovery command can replace the Raft log. The reason for a failure is in dir->error. */
static enum km_err open_logs(struct km_server *server, struct km_data_dir *dir)
{
    const struct km_server_conf *conf = server->conf;
    char audit[DATA_PATH_SIZE];

    data_path(conf, "audit", audit);
    km_disk_full_enable_waiting();

    KM_TRY(km_data_dir_open(conf, dir));
    KM_TRY(km_data_dir_check_complete(dir));
    KM_TRY(km_disk_sqlite_open(dir->log, conf->watermark_dir, conf->cluster, conf->id, conf->name,
                               server->loop, &server->disk, &dir->error));
    KM_TRY(km_audit_open(audit, conf->id, (enum km_audit_class)conf->audit, &server->audit,
                         &dir->error));
    return km_data_dir_activate(dir, server->audit);
}

static enum km_err start_state(struct km_server *server, struct km_error *error)
{
    struct km_data_dir dir;

    enum km_err err = open_logs(server, &dir);
    if (err)
        km_error_copy(error, &dir.error);
    km_data_dir_close(&dir);
    if (err)
        return err;

    server->ports_fd = km_ports_announce(server->conf);
    server->store = km_store_new();
    err = server->store ? km_platform_uv_new(server->loop, &server->platform) : KM_ERR_NOMEM;
    if (err)
        return km_fail(error, err, "%s", km_err_text(err));
    return KM_OK;
}

static enum km_err start_link(struct km_server *server, struct km_error *error)
{
    const struct km_server_conf *conf = server->conf;
    char dir[DATA_PATH_SIZE];
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *member_key = NULL;

    data_path(conf, "raft", dir);
    KM_TRY(km_member_key_open(dir, &member_key, error));
    return km_peers_open(server->loop, conf->id, member_key, conf->peer_listen_address,
                         server->server_tls, server->client_tls, &server->link, error);
}

/* The session half of a key pair takes longest to erase: 1.5 periods in the state, then 2 on the
 * disk. That leaves half a period for writing the snapshot. */
static unsigned erase_period_ms(const struct km_server_conf *conf)
{
    return conf->erase_within_s * 1000 / 4;
}

static enum km_err start_replica(struct km_server *server, bool is_first_start,
                                 struct km_error *error)
{
    const struct km_server_conf *conf = server->conf;
    struct km_member self = {.id = conf->id};
    char packed[KM_MEMBER_PACKED_MAX];

    snprintf(self.name, sizeof(self.name), "%s", conf->name);
    snprintf(self.zone, sizeof(self.zone), "%s", conf->zone);
    snprintf(self.address, sizeof(self.address), "%s", conf->address);
    snprintf(self.peer_address, sizeof(self.peer_address), "%s", conf->peer_address);

    enum km_err err = km_member_pack(&self, packed);
    if (err)
        return km_fail(error, err, "the server's name, zone or addresses are too long");

    KM_TRY(start_link(server, error));

    struct km_replica_conf replica = {.id = conf->id,
                                      .self_address = packed,
                                      .initial_election_ms = conf->initial_election_ms,
                                      .snapshot_threshold = SNAPSHOT_ENTRIES,
                                      .snapshot_trailing = SNAPSHOT_ENTRIES,
                                      .erase_period_ms = erase_period_ms(conf),
                                      .skip_boot_wait = is_first_start,
                                      .peers = conf->members,
                                      .n_peers = conf->n_members};
    return km_replica_start(&replica, server->platform, server->disk, server->link, server->store,
                            on_fatal, server, &server->replica, error);
}

/* The number of HSM sessions, or 0 without an HSM. */
static unsigned hsm_sessions(const struct km_server_conf *conf)
{
    return km_conf_hsm_holds_keys(&conf->hsm) ? km_hsm_sessions(&conf->hsm.conf) : 0;
}

/* One identity gets half of a pool, and can use every core with it. With an HSM, key generation
 * leaves half of the sessions to other work. */
static unsigned keygen_threads(const struct km_server_conf *conf, unsigned cores)
{
    unsigned sessions = hsm_sessions(conf);

    if (sessions > 0 && sessions / 2 < 2 * cores)
        return MAX(sessions / 2, 2);
    return 2 * cores;
}

static enum km_err start_service(struct km_server *server, struct km_error *error)
{
    const struct km_server_conf *conf = server->conf;
    unsigned cores = km_core_count();

    struct km_service_conf service = {
        .cluster = conf->cluster,
        .server_id = conf->id,
        .server_name = conf->name,
        .master_keys = {conf->master_key, conf->next_master_key},
        .model = conf->model,
        .workers = conf->workers ? conf->workers : 2 * (cores + 2),
        .blocking_workers = conf->blocking_workers,
        .hsm_threads = hsm_sessions(conf),
        .keygen_threads = keygen_threads(conf, cores),
        .queue_max = conf->queue_max,
        .request_timeout_ms = conf->request_timeout_ms,
        .collect_metrics = km_metrics_collect,
        .collect_metrics_arg = &server->metrics,
        .http_address = conf->http_address,
        .data_dir = conf->data_dir,
        .conf_path = conf->path,
        .is_hsm_for_master_key = conf->hsm.is_master_key_only,
        .min_hsms = conf->hsm.min_hsms,
        .refuses_sharing = conf->hsm.has_min_hsms && !km_conf_hsm_replicates(&conf->hsm),
        .hsm_replicates = km_conf_hsm_replicates(&conf->hsm),
        .hsm_mode = conf->hsm.conf.quirks.mode == KM_HSM_NATIVE ? "native" : "wrap",
        .credentials = {conf->cluster, conf->certificate, conf->key, conf->ca, conf->id}};
    struct km_client_listener_conf listener = {.address = conf->listen_address,
                                               .handshake_ms = conf->handshake_ms,
                                               .connections_max = conf->connections_max,
                                               .buffer_bytes_max = KM_CLIENT_BUFFER_BYTES,
                                               .check_issuer = km_service_check_issuer,
                                               .is_revoked = km_service_is_revoked,
                                               .note_expiring = km_service_note_expiring};
    enum km_err err = km_service_new(&service, server->store, server->replica, server->backend,
                                     server->audit, &server->service);

    if (err)
        return km_fail(error, err, "the service cannot start: %s", km_err_text(err));

    server->metrics = (struct km_metrics){
        .conf = server->conf,
        .store = server->store,
        .service = server->service,
        .replica = server->replica,
        .backend = server->backend,
        .audit = server->audit,
        .start_ms = km_utc_ms(),
        .loop_turn_ms = km_now_ms(),
    };

    km_service_set_certificates(server->service, server->server_tls);
    err = km_client_listener_open(&listener, server->server_tls, km_service_on_request,
                                  server->service, &server->listener, error);
    server->metrics.listener = server->listener;
    return err;
}

static enum km_err start_jobs(struct km_server *server, struct km_error *error)
{
    const struct km_job_env env = {
        .service = server->service,
        .store = server->store,
        .replica = server->replica,
        .backend = server->backend,
        .audit = server->audit,
        .server_id = server->conf->id,
        .data_dir = server->conf->data_dir,
        .erase_period_ms = erase_period_ms(server->conf),
        .members = server->conf->members,
        .n_members = server->conf->n_members,
        .check_restart = km_monitor_request_restart_check,
    };

    enum km_err err = km_jobs_start(&env, &server->jobs);
    if (err)
        return km_fail(error, err, "cannot start the background jobs: %s", km_err_text(err));

    return KM_OK;
}

static void on_start_aborted(void *arg, bool is_failed)
{
    (void)is_failed;
    *(bool *)arg = true;
}

static enum km_err start_parts(struct km_server *server, bool is_first_start,
                               struct km_error *error)
{
    KM_TRY(start_from_preflight(server, error));
    KM_TRY(start_state(server, error));
    KM_TRY(start_replica(server, is_first_start, error));
    KM_TRY(start_service(server, error));
    KM_TRY(start_jobs(server, error));
    if (!server->conf->http_address)
        return KM_OK;

    return km_http_open(server->conf->http_address, server->server_tls, server->conf->data_dir,
                        km_metrics_pages, &server->metrics, &server->http, error);
}

enum km_err km_server_start(const struct km_server_conf *conf, uv_loop_t *loop, bool is_first_start,
                            void (*on_stopped)(void *arg, bool is_failed), void *arg,
                            struct km_server **ret, struct km_error *error)
{
    struct km_server *server = calloc(1, sizeof(*server));
    bool is_stopped = false;

    if (!server || uv_async_init(loop, &server->fatal, on_fatal_async)) {
        free(server);
        return km_fail(error, KM_ERR_NOMEM, "%s", km_err_text(KM_ERR_NOMEM));
    }

    server->conf = conf;
    server->loop = loop;
    server->ports_fd = -1;
    server->fatal.data = server;
    uv_timer_init(loop, &server->reload_timer);
    server->reload_timer.data = server;

    enum km_err err = start_parts(server, is_first_start, error);
    if (!err) {
        uv_timer_start(&server->reload_timer, on_reload_timer, KM_TLS_RELOAD_MS, KM_TLS_RELOAD_MS);
        server->on_stopped = on_stopped;
        server->arg = arg;
        *ret = server;
        return KM_OK;
    }

    server->on_stopped = on_start_aborted;
    server->arg = &is_stopped;
    km_server_stop(server);

    while (!is_stopped)
        uv_run(loop, UV_RUN_ONCE);
    return err;
}

void km_server_reload_certificates(struct km_server *server)
{
    struct km_error error = {0};
    struct km_tls *client_tls = NULL;

    if (server->is_stopping)
        return;

    struct km_tls *server_tls = km_tls_reload(server->server_tls, false /* may_change_identity */);
    if (!server_tls)
        return;

    if (km_tls_new_client_side(server_tls, &client_tls, &error) != KM_OK) {
        km_log(KM_LOG_WARN, "keeping the previous certificates: %s", KM_ERROR_TEXT(&error));
        km_tls_unref(server_tls);
        return;
    }

    km_peers_set_tls(server->link, server_tls, client_tls);
    km_client_listener_set_tls(server->listener, server_tls);
    km_http_set_tls(server->http, server_tls);
    km_tls_unref(server->server_tls);
    km_tls_unref(server->client_tls);
    server->server_tls = server_tls;
    server->client_tls = client_tls;
    km_service_set_certificates(server->service, server_tls);
    km_log(KM_LOG_INFO, "reloaded the certificates");
}

void km_server_check_restart(struct km_server *server)
{
    if (!server->is_stopping)
        km_jobs_check_restart(server->jobs);
}
