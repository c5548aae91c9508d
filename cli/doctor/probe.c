/* SPDX-License-Identifier: Apache-2.0
 *
 * Gathers the facts for `keymoot doctor`. Every port of every server is tried on a thread of its
 * own, so the time does not grow with the number of servers that are down. A thread writes only to
 * its own fields of one probe; the main thread waits for all of them.
 */
#include "cli/doctor/doctor.h"

#include "cli/client/certificate.h"
#include "cli/client/key.h"
#include "cli/core/daemon.h"
#include "common/pkcs11/attr.h"
#include "common/util/clock.h"
#include "common/util/conf.h"
#include "common/util/sanitize.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/sp.h"
#include "common/wire/x509.h"

#include <pthread.h>
#include <string.h>

/* Bounds the time that a server reports, so that differences between offsets cannot overflow. */
#define CLOCK_AHEAD_MASK (INT64_MAX / 4)

struct task {
    const struct doctor_view *view;
    struct doctor_probe *probe;
    unsigned timeout_ms;
    bool wants_status;
    bool wants_endpoint;
    pthread_t thread;
};

/* --- configuration files --- */

/* Does nothing if the view is full, or has this server at this address. */
static void add_probe(struct doctor_view *view, const struct km_client_server *server,
                      const char *peer_address, bool is_configured)
{
    DOCTOR_EACH_PROBE (known, view)
        if (!strcmp(known->server.name, server->name) &&
            !strcmp(known->server.address, server->address))
            return;
    if (view->n_probes == DOCTOR_PROBES_MAX)
        return;

    struct doctor_probe *probe = &view->probes[view->n_probes++];
    probe->server = *server;
    probe->is_configured = is_configured;
    snprintf(probe->peer_address, sizeof(probe->peer_address), "%s", peer_address);
}

/* `keymootd --check` reports a malformed line. */
static enum km_err each_member(void *target, const char *id, const char *value,
                               struct km_error *error)
{
    struct km_client_server server;
    char peer_address[256];

    (void)id;
    (void)error;
    if (sscanf(value, "%64s %64s %255s %255s", server.name, server.zone, server.address,
               peer_address) == 4)
        add_probe(target, &server, peer_address, true /* is_configured */);
    return KM_OK;
}

#define SETTING(name, field, type)                  \
    {.section = "default",                          \
     .key = name,                                   \
     .kind = type,                                  \
     .offset = offsetof(struct doctor_view, field), \
     .is_required = true}

static const struct km_conf_row server_rows[] = {
    SETTING("cluster", conf.cluster, KM_CONF_STRING),
    SETTING("zone", conf.zone, KM_CONF_STRING),
    SETTING("certificate", conf.certificate, KM_CONF_PATH),
    SETTING("key", conf.key, KM_CONF_PATH),
    SETTING("ca", conf.ca, KM_CONF_PATH),
    SETTING("name", name, KM_CONF_STRING),
    SETTING("address", address, KM_CONF_STRING),
    SETTING("peer_address", peer_address, KM_CONF_STRING),
    SETTING("data_dir", data_dir, KM_CONF_PATH),
    {"hsm", "pin", KM_CONF_STRING, .offset = offsetof(struct doctor_view, hsm_pin)},
    {"hsm", "mode", KM_CONF_STRING, .offset = offsetof(struct doctor_view, hsm_mode)},
    {.section = "members", .kind = KM_CONF_SECTION, .each = each_member},
    {0},
};

static enum km_err read_server_conf(struct doctor_view *view)
{
    struct km_client_server self;

    KM_TRY(km_conf_read_subset(view->path, server_rows, view, &view->error));

    cli_prepare_key_file(NULL, view->path);

    /* A server that has joined later need not be under [members]. */
    snprintf(self.name, sizeof(self.name), "%s", view->name);
    snprintf(self.zone, sizeof(self.zone), "%s", view->conf.zone);
    snprintf(self.address, sizeof(self.address), "%s", view->address);
    add_probe(view, &self, view->peer_address, true /* is_configured */);
    return KM_OK;
}

static enum km_err read_client_conf(struct doctor_view *view)
{
    KM_TRY(km_client_conf_read(view->path, &view->conf, &view->error));

    for (size_t i = 0; i < view->conf.n_servers; i++)
        add_probe(view, &view->conf.servers[i], "", true /* is_configured */);
    return KM_OK;
}

void doctor_view_read(struct doctor_view *view, const char *path, bool is_server)
{
    const struct km_client_conf *conf = &view->conf;

    snprintf(view->path, sizeof(view->path), "%s", path);

    enum km_err err = is_server ? read_server_conf(view) : read_client_conf(view);
    if (err || km_tls_new(conf->cluster, conf->certificate, conf->key, conf->ca,
                          false /* is_server */, &view->tls, &view->error) != KM_OK)
        view->n_probes = 0;
}

void doctor_view_fini(struct doctor_view *view)
{
    DOCTOR_EACH_PROBE (probe, view) {
        kmw__reply__free_unpacked(probe->list_reply, NULL);
        kmw__reply__free_unpacked(probe->tokens_reply, NULL);
        kmw__reply__free_unpacked(probe->status_reply, NULL);
        kmw__reply__free_unpacked(probe->endpoint_reply, NULL);
        kmw__reply__free_unpacked(probe->metrics_reply, NULL);
    }

    json_decref(view->expiries);
    km_tls_unref(view->tls);
    km_client_conf_fini(&view->conf);
    km_conf_fini(server_rows, view);
    memset(view, 0, sizeof(*view));
}

/* --- one server --- */

static char *copy_text(const char *text)
{
    char *copied = strdup(text);

    km_check_allocation(copied != NULL);
    return copied;
}

static enum km_err open_client(const struct task *task, struct km_client **ret,
                               struct km_error *error)
{
    const struct km_client_conf *from = &task->view->conf;
    KM_CLEANUP(km_client_conf_fini)
    struct km_client_conf conf = {
        .cluster = copy_text(from->cluster),
        .certificate = copy_text(from->certificate),
        .key = copy_text(from->key),
        .ca = copy_text(from->ca),
        .is_failure_expected = true,
        .is_pinned = true,
        .timeout_ms = task->timeout_ms,
        .connect_timeout_ms = task->timeout_ms,
        .attempt_timeout_ms = task->timeout_ms,
        .servers = {task->probe->server},
        .n_servers = 1,
    };

    return km_client_new(&conf, NULL /* previous */, ret, error);
}

/* The server has read its clock between the two local times, so a slow reply is no offset. */
static int64_t clock_ahead_ms(uint64_t server_ms, uint64_t sent_ms, uint64_t received_ms)
{
    if (server_ms > received_ms)
        return (int64_t)((server_ms - received_ms) & CLOCK_AHEAD_MASK);
    return server_ms < sent_ms ? -(int64_t)(sent_ms - server_ms) : 0;
}

static enum km_err fetch_list(struct km_client *client, const struct task *task)
{
    struct doctor_probe *probe = task->probe;
    Kmw__ServerList body = KMW__SERVER_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);
    uint64_t sent_ms = km_utc_ms();
    int64_t start_ms = km_now_ms();

    request.timeout_ms = task->timeout_ms;

    KM_TRY(km_client_probe(client, &request, &probe->list_reply, &probe->identity, &probe->error));

    const Kmw__Reply *reply = probe->list_reply;
    if (reply->rv != 0 || reply->result_case != KMW__REPLY__RESULT_SERVER_LIST)
        return km_fail(&probe->error, KM_ERR_DENIED, "request refused: %s", reply->reason);

    probe->list = reply->server_list;
    probe->reply_ms = (unsigned)(km_now_ms() - start_ms);
    probe->clock_ahead_ms = clock_ahead_ms(probe->list->time_ms, sent_ms, km_utc_ms());
    return KM_OK;
}

/* Makes a single attempt, because a server that has lost its leader would refuse each retry. */
static void fetch_tokens(struct km_client *client, const struct task *task)
{
    Kmw__TokenList body = KMW__TOKEN_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    struct km_identity server;
    struct km_error error = {0};

    request.timeout_ms = task->timeout_ms;
    if (km_client_probe(client, &request, &reply, &server, &error) == KM_OK &&
        reply->result_case == KMW__REPLY__RESULT_TOKEN_LIST)
        task->probe->tokens_reply = KM_TAKE(reply);
}

/* Returns the reply to the operation `body`, or NULL. `error` may be NULL. */
static Kmw__Reply *fetch(struct km_client *client, ProtobufCMessage *body, struct km_error *error)
{
    Kmw__Request request = km_request_of(body);
    Kmw__Reply *reply = NULL;

    return cluster_try_call(client, &request, &reply, error) == KM_OK ? reply : NULL;
}

static uint64_t count_hsm_keys(struct km_client *client)
{
    Kmw__HsmSurvey survey = KMW__HSM_SURVEY__INIT;
    uint64_t n = 0;

    survey.skips_peers = true;
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = fetch(client, &survey.base, NULL);
    const Kmw__HsmKeySets *listed = reply ? reply->hsm_survey->listed : NULL;

    for (size_t i = 0; listed && i < listed->n_sets; i++)
        n += listed->sets[i]->records;
    return n;
}

static void fetch_as_administrator(struct km_client *client, struct doctor_probe *probe)
{
    Kmw__ClusterStatus status = KMW__CLUSTER_STATUS__INIT;
    Kmw__Metrics metrics = KMW__METRICS__INIT;
    KM_CLEANUP(cluster_free_reply)
    Kmw__Reply *reply = fetch(client, &status.base, &probe->status_error);

    if (!reply || reply->cluster_status->n_servers > KM_SERVERS_MAX)
        return;

    if (reply->cluster_status->is_hsm_for_master_key && cluster_has_role(client, KM_ROLE_OPERATOR))
        probe->n_hsm_keys = count_hsm_keys(client);

    probe->status_reply = KM_TAKE(reply);
    probe->metrics_reply = fetch(client, &metrics.base, NULL);
}

static void fetch_endpoint(struct km_client *client, struct doctor_probe *probe)
{
    Kmw__Metrics body = KMW__METRICS__INIT;

    body.wants_endpoint = true;
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = fetch(client, &body.base, NULL);

    /* An earlier release sends its metrics instead. */
    if (reply && reply->metrics->n_families == 0)
        probe->endpoint_reply = KM_TAKE(reply);
}

static void *probe_client_port(void *arg)
{
    const struct task *task = arg;
    struct doctor_probe *probe = task->probe;
    KM_CLEANUP(cluster_free_client) struct km_client *client = NULL;

    probe->err = open_client(task, &client, &probe->error);
    if (!probe->err)
        probe->err = fetch_list(client, task);
    if (probe->err)
        return NULL;

    if (task->wants_status)
        fetch_as_administrator(client, probe);
    if (task->wants_endpoint && probe->status_reply)
        fetch_endpoint(client, probe);
    if (probe->list->is_serving && !cluster_has_role(client, KM_ROLE_SERVER))
        fetch_tokens(client, task);
    return NULL;
}

static void *probe_peer_port(void *arg)
{
    const struct task *task = arg;
    struct km_error error = {0};

    if (km_sp_probe(task->probe->peer_address, task->timeout_ms, &error) != KM_OK)
        task->probe->peer_error = error;
    return NULL;
}

/* --- the certificates that an application finds without a PIN --- */

static void note_expiry(struct doctor_view *view, const char *token, const Kmw__Object *object)
{
    const Kmw__Attr *value = km_attr_find(object->attrs, object->n_attrs, CKA_VALUE);
    KM_CLEANUP(km_x509_freep)
    X509 *certificate = value ? km_x509_decode(value->value, KM_X509_STORED) : NULL;

    if (!certificate)
        return;

    const struct km_validity validity = km_validity_of(certificate);
    long long now_s = (long long)(km_utc_ms() / 1000);
    char name[CERTIFICATE_NAME_SIZE];
    char date[KM_UTC_TEXT_MAX];
    struct km_error message = {0};

    km_error_set(&message, "the certificate '%s' in token '%s' %s on %s",
                 certificate_name_text(X509_get_subject_name(certificate), name), token,
                 validity.end_s < now_s ? "expired" : "expires",
                 km_utc_format_date((uint64_t)validity.end_s * 1000, date));
    km_error_sanitize(&message);
    if (km_expiry_is_near(validity, now_s))
        json_array_append_new(view->expiries, json_string(KM_ERROR_TEXT(&message)));
}

/* Returns false if the server has not answered in time. A token that is closed to this application
 * has nothing to report. */
static bool search_token(struct doctor_view *view, struct km_client *client,
                         const Kmw__TokenInfo *token, int64_t deadline_ms)
{
    Kmw__ObjectFind body = KMW__OBJECT_FIND__INIT;
    Kmw__Request request = km_request_of(&body.base);
    struct key_template template;
    uint8_t last[KEY_ID_MAX];

    key_template_init(&template);
    key_template_add_ulong(&template, CKA_CLASS, CKO_CERTIFICATE);
    body.template_ = &template.message;
    request.token = token->id;

    while (km_now_ms() < deadline_ms) {
        KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
        enum cli_exit code = cli_status_of(cluster_try_call(client, &request, &reply, NULL));

        if (code != CLI_OK || reply->result_case != KMW__REPLY__RESULT_OBJECTS)
            return cli_is_refusal(code);

        Kmw__Object *const *objects = reply->objects->objects;
        size_t n = reply->objects->n_objects;

        for (size_t i = 0; i < n; i++)
            note_expiry(view, token->label, objects[i]);
        if (!reply->objects->more || n == 0 || objects[n - 1]->id.len > sizeof(last))
            return true;

        memcpy(last, objects[n - 1]->id.data, objects[n - 1]->id.len);
        body.after = km_bytes(last, objects[n - 1]->id.len);
        body.as_of = reply->objects->as_of;
    }

    return false;
}

static void find_expiries(struct doctor_view *view, unsigned timeout_ms)
{
    struct task task = {.view = view, .timeout_ms = timeout_ms};
    int64_t deadline_ms = km_now_ms() + timeout_ms;
    KM_CLEANUP(cluster_free_client) struct km_client *client = NULL;
    struct km_error error = {0};

    for (size_t i = 0; i < view->n_probes && !task.probe; i++)
        if (view->probes[i].tokens_reply)
            task.probe = &view->probes[i];
    if (!task.probe)
        return;

    const Kmw__TokenListReply *list = task.probe->tokens_reply->token_list;

    view->expiries = json_array();
    view->lacks_expiries = open_client(&task, &client, &error) != KM_OK;
    for (size_t i = 0; i < list->n_tokens && !view->lacks_expiries; i++)
        if (list->tokens[i]->flags & CKF_TOKEN_INITIALIZED)
            view->lacks_expiries = !search_token(view, client, list->tokens[i], deadline_ms);
}

/* --- all servers --- */

static void start_task(struct task *ret, struct task task, void *(*run)(void *))
{
    *ret = task;
    km_check_allocation(pthread_create(&ret->thread, NULL, run, ret) == 0);
}

/* Runs the probes of each view from index `done[role]` on, and advances that index. */
static void run_probes(struct doctor *doctor, size_t done[DOCTOR_ROLES], unsigned timeout_ms)
{
    KM_WAITING_FOR("the servers to answer");
    struct task tasks[2 * DOCTOR_ROLES * DOCTOR_PROBES_MAX]; /* a client and a peer port each */
    size_t n = 0;

    for (enum doctor_role role = 0; role < DOCTOR_ROLES; role++) {
        struct doctor_view *view = &doctor->views[role];

        for (; done[role] < view->n_probes; done[role]++) {
            struct task task = {.view = view,
                                .probe = &view->probes[done[role]],
                                .timeout_ms = timeout_ms,
                                .wants_status = view == doctor->reporter,
                                .wants_endpoint = doctor->is_production};

            start_task(&tasks[n++], task, probe_client_port);
            if (task.probe->peer_address[0] != '\0')
                start_task(&tasks[n++], task, probe_peer_port);
        }
    }

    while (n > 0)
        pthread_join(tasks[--n].thread, NULL);
}

const Kmw__Server *doctor_find_member(const struct doctor_view *view, const char *name)
{
    for (size_t i = 0; view->members && i < view->members->n_servers; i++)
        if (strcmp(view->members->servers[i]->name, name) == 0)
            return view->members->servers[i];
    return NULL;
}

/* Returns a probe of the server `name`, if possible one that was answered, or NULL. */
static const struct doctor_probe *find_probe(const struct doctor_view *view, const char *name)
{
    const struct doctor_probe *found = NULL;

    DOCTOR_EACH_PROBE (probe, view)
        if (strcmp(probe->server.name, name) == 0 && (!found || !found->list))
            found = probe;
    return found;
}

bool doctor_is_former_member(const struct doctor_view *view, const struct doctor_probe *probe)
{
    const Kmw__Server *member = doctor_find_member(view, probe->server.name);

    if (!view->members || view->dissenter)
        return false;
    if (!member)
        return true;

    /* Nothing updates [members] in server.conf when another server moves or is replaced. */
    bool is_other_server = view->name && strcmp(view->name, member->name) != 0;
    return is_other_server && !probe->list && strcmp(probe->server.address, member->address) != 0;
}

static void add_member(struct doctor_view *view, const Kmw__Server *member, bool with_peer_port)
{
    struct km_client_server server = cluster_address_of(member);
    const struct doctor_probe *known = find_probe(view, member->name);

    if (!known || doctor_is_former_member(view, known))
        add_probe(view, &server, with_peer_port ? member->peer_address : "",
                  false /* is_configured */);
}

static const Kmw__ClusterStatusReply *best_status(const struct doctor_view *view)
{
    const Kmw__ClusterStatusReply *best = NULL;

    DOCTOR_EACH_PROBE (probe, view)
        if (probe->status_reply &&
            (!best || cluster_status_outranks(probe->status_reply->cluster_status, best)))
            best = probe->status_reply->cluster_status;
    return best;
}

static void add_other_members(struct doctor_view *view, enum doctor_role role)
{
    const Kmw__ClusterStatusReply *status = best_status(view);

    DOCTOR_EACH_PROBE (probe, view)
        if (!view->members && probe->list && probe->list->n_servers > 0)
            view->members = probe->list;

    for (size_t i = 0; view->members && i < view->members->n_servers; i++)
        add_member(view, view->members->servers[i], role == DOCTOR_SERVER);

    /* A server without a lease lists the members only in its status. */
    for (size_t i = 0; status && !view->members && i < status->n_servers; i++)
        add_member(view, status->servers[i], false /* with_peer_port */);
}

/* A server that does not know its history yet sends 0. */
static void compare_histories(struct doctor_view *view)
{
    DOCTOR_EACH_PROBE (probe, view) {
        if (!probe->list || probe->list_reply->history == 0)
            continue;

        if (!view->reference)
            view->reference = probe;
        if (probe->list_reply->history != view->reference->list_reply->history)
            view->dissenter = probe;
    }
}

static void make_report(struct doctor *doctor)
{
    const Kmw__ClusterStatusReply *status = best_status(doctor->reporter);

    doctor->report = (struct cluster_report){status, doctor->report_replies};
    for (size_t i = 0; status && i < status->n_servers; i++) {
        const struct doctor_probe *probe = find_probe(doctor->reporter, status->servers[i]->name);

        doctor->report_replies[i] = probe ? probe->status_reply : NULL;
    }
}

void doctor_probe_all(struct doctor *doctor, unsigned timeout_ms)
{
    size_t done[DOCTOR_ROLES] = {0};
    bool asks_as_server = !doctor->views[DOCTOR_ADMIN].tls && doctor->views[DOCTOR_SERVER].tls;

    doctor->reporter = &doctor->views[asks_as_server ? DOCTOR_SERVER : DOCTOR_ADMIN];

    /* Ask the configured servers first, and then the further members that they name. */
    run_probes(doctor, done, timeout_ms);
    for (enum doctor_role role = 0; role < DOCTOR_ROLES; role++)
        add_other_members(&doctor->views[role], role);
    run_probes(doctor, done, timeout_ms);
    for (enum doctor_role role = 0; role < DOCTOR_ROLES; role++)
        compare_histories(&doctor->views[role]);

    DOCTOR_EACH_VIEW (view, doctor)
        DOCTOR_EACH_PROBE (probe, view)
            if (probe->list && !doctor->best)
                doctor->best = view;

    make_report(doctor);

    /* An administrator gets the servers' own warning. */
    if (!doctor->report.status)
        find_expiries(&doctor->views[DOCTOR_APPLICATION], timeout_ms);
}
