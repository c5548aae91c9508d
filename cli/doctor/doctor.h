/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot doctor. It first gathers facts (probe.c and `keymootd --check`), and then runs the
 * checks in the table of doctor.c, of which only those that log in send requests. Each check begins
 * with the findings that common/health/rules.def assigns to it. Main thread.
 */
#pragma once

#include "cli/cluster/findings.h"

#define KMIP_DIR "/etc/keymoot-kmip" /* as in keymoot-kmip.service */
#define KMIP_CERTIFICATE_FILE "kmip.pem"

/* A format, which takes the gateway's directory. */
#define KMIP_DOCTOR_REMEDY "run `runuser -u keymoot-kmip -- keymoot doctor --dir %s`"

#define DOCTOR_PROBES_MAX (2 * KM_SERVERS_MAX) /* the configured servers and the other members */

/* In order of severity. */
enum doctor_status { DOCTOR_OK, DOCTOR_SKIPPED, DOCTOR_WARNING, DOCTOR_ERROR };

/* What this machine can be; each has its own configuration file and certificate. */
enum doctor_role { DOCTOR_ADMIN, DOCTOR_SERVER, DOCTOR_APPLICATION, DOCTOR_ROLES };

/* One server, as seen with one certificate. */
struct doctor_probe {
    struct km_client_server server;
    char peer_address[256]; /* empty unless the certificate is a server's */
    bool is_configured;     /* the configuration file lists it */

    enum km_err err; /* why `list` is NULL */
    struct km_error error;
    struct km_error peer_error;  /* empty if the peer port has answered */
    struct km_identity identity; /* in its certificate, or zeros */
    unsigned reply_ms;           /* the time to connect and get a reply */
    int64_t clock_ahead_ms;      /* of this machine's clock, at least; negative if it is behind */

    const Kmw__ServerListReply *list; /* NULL if the server has not answered */
    Kmw__Reply *list_reply;
    Kmw__Reply *tokens_reply;   /* NULL unless the server has listed the tokens */
    Kmw__Reply *status_reply;   /* for an administrator or, without one, for a server */
    Kmw__Reply *endpoint_reply; /* likewise, with --production */
    struct km_error status_error;
    Kmw__Reply *metrics_reply; /* likewise */
    uint64_t n_hsm_keys;       /* of the cluster; asked only of a server in master-key mode */
};

/* The cluster, as seen with one configuration file. */
struct doctor_view {
    char path[PATH_MAX];        /* empty if this machine does not have this role */
    struct km_client_conf conf; /* its certificate is NULL if the file is invalid */
    struct km_tls *tls;         /* NULL if the file, the certificate or the key is unusable */
    struct km_error error;      /* why `tls` is NULL */

    /* Only from server.conf. */
    char *name;
    char *address;
    char *peer_address;
    char *data_dir;
    char *hsm_pin;  /* its source; NULL without [hsm] */
    char *hsm_mode; /* NULL: the preset's */

    struct doctor_probe probes[DOCTOR_PROBES_MAX];
    size_t n_probes;
    const Kmw__ServerListReply *members; /* from a server with a lease, or NULL */

    /* The first server that has named its history, and one that has named another; or NULL. */
    const struct doctor_probe *reference;
    const struct doctor_probe *dissenter;

    /* Only for an application: a message for each public certificate in a token that expires. */
    json_t *expiries;
    bool lacks_expiries; /* the search was not finished */
};

struct doctor {
    const char *dir;
    bool is_production;
    struct doctor_view views[DOCTOR_ROLES];
    const struct doctor_view *best; /* the first view to which a server has answered, or NULL */
    json_t *server_check;           /* the output of `keymootd --check --json`, or NULL */

    /* With an administrator's or a server's certificate; otherwise report.status is NULL. */
    const struct doctor_view *reporter; /* the view with that certificate; never NULL */
    struct cluster_report report;
    Kmw__Reply *report_replies[KM_SERVERS_MAX];

    json_t *findings; /* as in cli/cluster/findings.h */

    const char *check;        /* the name of the check that is running */
    enum doctor_status worst; /* of its results so far */
    json_t *results;
};

#define DOCTOR_EACH_VIEW(view, doctor)                                                            \
    for (const struct doctor_view *view = (doctor)->views; view < (doctor)->views + DOCTOR_ROLES; \
         view++)

#define DOCTOR_EACH_PROBE(probe, view)                      \
    for (const struct doctor_probe *probe = (view)->probes; \
         probe < (view)->probes + (view)->n_probes; probe++)

/* --- doctor.c --- */

/* True if systemd runs this machine, and `unit` is active. */
bool doctor_is_unit_active(const char *unit);

/* Writes the path of `name` in doctor->dir, and returns `ret`. */
const char *doctor_path(const struct doctor *doctor, const char *name, char ret[PATH_MAX]);

/* Adds a result of the running check, with sanitized text. Duplicates are removed later. */
void doctor_add(struct doctor *doctor, enum doctor_status status, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* Sets the remedy of the result that was added last. */
void doctor_remedy(struct doctor *doctor, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

/* Adds those of `findings` that belong to the running check. */
void doctor_add_findings(struct doctor *doctor, const json_t *findings);

/* Returns true if there is a cluster status. Otherwise adds a result that says why `what` was
 * skipped. */
bool doctor_require_status(struct doctor *doctor, const char *what);

/* Likewise for `doctor->best`. */
bool doctor_require_answer(struct doctor *doctor, const char *what);

/* --- gathering facts (probe.c) --- */

/* Reads server.conf or a client's configuration, and its certificate, into the zeroed `view`. A
 * failure is recorded there. Free it with doctor_view_fini. */
void doctor_view_read(struct doctor_view *view, const char *path, bool is_server);

/* Frees the content of `view` and zeroes it. */
void doctor_view_fini(struct doctor_view *view);

/* True if the TLS key in `key_path`, which may be NULL, is encrypted under an HSM or a TPM. */
bool doctor_is_encrypted(const char *key_path);

/* Asks all configured servers at once, and then the members that were not among them. Each request
 * has `timeout_ms`. Fills the views, `best` and `report`. */
void doctor_probe_all(struct doctor *doctor, unsigned timeout_ms);

/* Returns the entry for the server `name` in view->members, or NULL. */
const Kmw__Server *doctor_find_member(const struct doctor_view *view, const char *name);

/* True if the members are known, all servers have one history, and `probe` is not for one of them.
 * That includes a member's earlier address in server.conf, if nothing answers there. */
bool doctor_is_former_member(const struct doctor_view *view, const struct doctor_probe *probe);

/* --- the findings (findings.c) --- */

/* Returns the findings of the cluster, as far as this machine's certificates show them. The caller
 * releases them. */
json_t *doctor_find(const struct doctor *doctor);

/* Returns the working HSMs of the servers that have answered. */
struct cluster_hsms doctor_working_hsms(const struct doctor *doctor);

/* Returns the view whose certificate shows the most about the servers' HSMs. */
const struct doctor_view *doctor_hsm_view(const struct doctor *doctor);

/* Returns the status that a server has sent (borrowed), or NULL. */
const Kmw__ClusterStatusReply *doctor_status_of(const struct doctor_probe *probe);

/* --- this machine (server_check.c, configuration.c, secrets.c, disk.c and backup_timer.c) --- */

/* Runs `keymootd --check` on `path`, as `user` unless that is NULL. Returns its output, which the
 * caller releases, or NULL. */
json_t *doctor_run_server_check(const char *path, const char *user);

/* Adds what `keymootd --check` has found for the running check. */
void doctor_add_server_results(struct doctor *doctor);

/* The checks. Each adds at least one result, unless it does not apply to this machine. */
void doctor_check_configuration(struct doctor *doctor);
void doctor_check_permissions(struct doctor *doctor);
void doctor_check_ca_key(struct doctor *doctor);
void doctor_check_secrets(struct doctor *doctor);
void doctor_check_certificates(struct doctor *doctor);
void doctor_check_server(struct doctor *doctor);
void doctor_check_disk(struct doctor *doctor);

/* For doctor_check_backup: warns of missing files and risky settings in backup.conf. */
void doctor_check_backup_timer(struct doctor *doctor);

/* --- the cluster (cluster.c, server_list.c and token.c); likewise --- */

void doctor_check_client_ports(struct doctor *doctor);
void doctor_check_peer_ports(struct doctor *doctor);
void doctor_check_health(struct doctor *doctor);
void doctor_check_warnings(struct doctor *doctor);
void doctor_check_token(struct doctor *doctor);
void doctor_check_pins(struct doctor *doctor);
void doctor_check_clocks(struct doctor *doctor);
void doctor_check_round_trips(struct doctor *doctor);
void doctor_check_versions(struct doctor *doctor);
void doctor_check_hsms(struct doctor *doctor);
void doctor_check_backup(struct doctor *doctor);
void doctor_check_zones(struct doctor *doctor);
void doctor_check_server_list(struct doctor *doctor);

/* --- an application's enrolled certificate (renewal.c); likewise --- */

void doctor_check_renewal(struct doctor *doctor);

/* --- with --production (production.c); likewise --- */

void doctor_check_production(struct doctor *doctor);

/* --- a KMIP gateway (kmip.c); likewise --- */

void doctor_check_kmip(struct doctor *doctor);
