/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot doctor: finds this machine's configuration files, runs the table of checks and prints the
 * results. It changes no file. Main thread.
 */
#include "config.h"

#include "cli/doctor/doctor.h"

#include "common/program/client/context.h"
#include "common/program/process.h"
#include "common/util/array.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/util/systemd.h"
#include "common/util/try.h"

#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <unistd.h>

#define DEFAULT_TIMEOUT_S 3
#define LINE_FORMAT "%-8s %-14s %s%s\n"
#define RESULT_COLUMN 24

static const struct {
    const char *name;
    void (*run)(struct doctor *doctor);
} checks[] = {
    {"configuration", doctor_check_configuration},
    {"permissions", doctor_check_permissions},
    {"ca-key", doctor_check_ca_key},
    {"secrets", doctor_check_secrets},
    {"certificates", doctor_check_certificates},
    {"renewal", doctor_check_renewal},
    {"server", doctor_check_server},
    {"client-ports", doctor_check_client_ports},
    {"peer-ports", doctor_check_peer_ports},
    {"health", doctor_check_health},
    {"warnings", doctor_check_warnings},
    {"token", doctor_check_token},
    {"pins", doctor_check_pins},
    {"clocks", doctor_check_clocks},
    {"round-trips", doctor_check_round_trips},
    {"versions", doctor_check_versions},
    {"disk", doctor_check_disk},
    {"hsm", doctor_check_hsms},
    {"backup", doctor_check_backup},
    {"zones", doctor_check_zones},
    {"server-list", doctor_check_server_list},
    {"kmip", doctor_check_kmip},
    {"production", doctor_check_production},
};

static const char *const status_names[] = {
    [DOCTOR_OK] = "ok",
    [DOCTOR_SKIPPED] = "skipped",
    [DOCTOR_WARNING] = "warning",
    [DOCTOR_ERROR] = "error",
};

/* --- results --- */

__attribute__((format(printf, 1, 0))) static json_t *sanitized(const char *format, va_list args)
{
    KM_CLEANUP(km_freep) char *text = NULL;

    km_check_allocation(vasprintf(&text, format, args) >= 0);
    km_sanitize_text(text);
    return json_string(text);
}

void doctor_add(struct doctor *doctor, enum doctor_status status, const char *format, ...)
{
    va_list args;

    va_start(args, format);
    json_t *result = json_pack("{s:s, s:s, s:o, s:n}", "check", doctor->check, "status",
                               status_names[status], "message", sanitized(format, args), "remedy");
    va_end(args);

    km_check_allocation(json_array_append_new(doctor->results, result) == 0);
    doctor->worst = MAX(doctor->worst, status);
}

void doctor_remedy(struct doctor *doctor, const char *format, ...)
{
    json_t *last = json_array_get(doctor->results, json_array_size(doctor->results) - 1);
    va_list args;

    va_start(args, format);
    km_check_allocation(json_object_set_new(last, "remedy", sanitized(format, args)) == 0);
    va_end(args);
}

void doctor_add_findings(struct doctor *doctor, const json_t *findings)
{
    json_auto_t *results = cluster_results(&doctor->report, findings, doctor->check);

    km_check_allocation(json_array_extend(doctor->results, results) == 0);
    for (size_t i = 0; i < json_array_size(results); i++) {
        const char *name = km_json_text(json_array_get(results, i), "status");

        for (enum doctor_status status = doctor->worst; status <= DOCTOR_ERROR; status++)
            if (strcmp(name, status_names[status]) == 0)
                doctor->worst = status;
    }
}

bool doctor_require_answer(struct doctor *doctor, const char *what)
{
    if (!doctor->best)
        doctor_add(doctor, DOCTOR_SKIPPED, "%s: no server has answered", what);
    return doctor->best != NULL;
}

bool doctor_require_status(struct doctor *doctor, const char *what)
{
    const char *why = "no server has sent its status";
    char text[KM_ERROR_TEXT_MAX];

    if (doctor->report.status)
        return true;

    if (doctor->reporter->path[0] == '\0')
        why = "needs an administrator's certificate (--context)";
    DOCTOR_EACH_PROBE (probe, doctor->reporter)
        if (probe->status_error.cause[0] != '\0')
            why = km_error_text(&probe->status_error, text);

    doctor_add(doctor, DOCTOR_SKIPPED, "%s: %s", what, why);
    return false;
}

/* Several views may find the same problem. */
static void remove_duplicates(json_t *results)
{
    for (size_t i = json_array_size(results); i-- > 0;) {
        size_t first = 0;

        while (!json_equal(json_array_get(results, first), json_array_get(results, i)))
            first++;
        if (first < i)
            json_array_remove(results, i);
    }
}

/* Returns the worst status. */
static enum doctor_status run_checks(struct doctor *doctor)
{
    enum doctor_status worst = DOCTOR_OK;

    for (size_t i = 0; i < KM_COUNT(checks); i++) {
        doctor->check = checks[i].name;
        doctor->worst = DOCTOR_OK;
        doctor_add_server_results(doctor);
        doctor_add_findings(doctor, doctor->findings);
        checks[i].run(doctor);
        worst = MAX(worst, doctor->worst);
    }

    remove_duplicates(doctor->results);
    return worst == DOCTOR_SKIPPED ? DOCTOR_OK : worst;
}

static size_t count(const json_t *results, enum doctor_status status)
{
    size_t n = 0;

    for (size_t i = 0; i < json_array_size(results); i++)
        n += strcmp(km_json_text(json_array_get(results, i), "status"), status_names[status]) == 0;
    return n;
}

static void print_text(const json_t *results)
{
    printf(LINE_FORMAT, "STATUS", "CHECK", "", "RESULT");
    for (size_t i = 0; i < json_array_size(results); i++) {
        const json_t *result = json_array_get(results, i);

        km_print_hanging(stdout, RESULT_COLUMN, LINE_FORMAT, km_json_text(result, "status"),
                         km_json_text(result, "check"), "", km_json_text(result, "message"));
        if (json_is_string(json_object_get(result, "remedy")))
            km_print_hanging(stdout, RESULT_COLUMN, LINE_FORMAT, "", "",
                             "remedy: ", km_json_text(result, "remedy"));
    }

    printf("\nerrors: %zu, warnings: %zu, skipped: %zu\n", count(results, DOCTOR_ERROR),
           count(results, DOCTOR_WARNING), count(results, DOCTOR_SKIPPED));
}

/* --- what this machine is --- */

/* Reads a client's configuration into the view for its certificate's role, unless that is taken. If
 * the certificate is unusable, the role is taken to be `presumed`. */
static void add_client(struct doctor *doctor, const char *path, enum doctor_role presumed)
{
    KM_CLEANUP(km_freep) struct doctor_view *view = km_calloc(1, sizeof(*view));
    enum doctor_role role = presumed;

    doctor_view_read(view, path, false /* is_server */);
    if (view->tls)
        role = km_tls_self(view->tls)->role == KM_ROLE_CLIENT ? DOCTOR_APPLICATION : DOCTOR_ADMIN;

    if (doctor->views[role].path[0] == '\0')
        doctor->views[role] = *view;
    else
        doctor_view_fini(view);
}

bool doctor_is_unit_active(const char *unit)
{
    return km_has_systemd() &&
           km_program_run((const char *[]){"systemctl", "is-active", "--quiet", unit, NULL});
}

const char *doctor_path(const struct doctor *doctor, const char *name, char ret[PATH_MAX])
{
    snprintf(ret, PATH_MAX, "%s/%s", doctor->dir, name);
    return ret;
}

/* Returns false if this machine has no configuration file. */
static bool find_views(struct doctor *doctor)
{
    static const char *const admins[] = {"admin/operator.conf", "admin/auditor.conf",
                                         "admin/officer.conf"};
    const char *config = cli_options.config ? cli_options.config : getenv("KEYMOOT_CONF");
    char path[PATH_MAX];

    if (km_file_exists(doctor_path(doctor, "server.conf", path)))
        doctor_view_read(&doctor->views[DOCTOR_SERVER], path, true /* is_server */);
    if (config && config[0] != '\0')
        add_client(doctor, config, DOCTOR_ADMIN);
    if (km_file_exists(doctor_path(doctor, "client.conf", path)))
        add_client(doctor, path, DOCTOR_APPLICATION);

    /* Hardware that fails to decrypt the server's key would also fail for those in admin/. */
    const struct doctor_view *server = &doctor->views[DOCTOR_SERVER];
    bool skips_admins = !server->tls && doctor_is_encrypted(server->conf.key);

    for (size_t i = 0; i < KM_COUNT(admins) && !skips_admins; i++)
        if (doctor->views[DOCTOR_ADMIN].path[0] == '\0' && /* another may need a passphrase */
            access(doctor_path(doctor, admins[i], path), R_OK) == 0)
            add_client(doctor, path, DOCTOR_ADMIN);

    DOCTOR_EACH_VIEW (view, doctor)
        if (view->path[0] != '\0')
            return true;
    return false;
}

static enum cli_exit examine(struct doctor *doctor, const char *user)
{
    const struct doctor_view *server = &doctor->views[DOCTOR_SERVER];

    if (server->path[0] != '\0')
        doctor->server_check = doctor_run_server_check(server->path, user);
    doctor_probe_all(doctor, cli_options.timeout_s * 1000);
    doctor->findings = doctor_find(doctor);

    enum doctor_status worst = run_checks(doctor);
    if (cli_options.is_json)
        cli_json_print(
            json_pack("{s:s, s:O}", "status", status_names[worst], "results", doctor->results));
    else
        print_text(doctor->results);

    if (worst == DOCTOR_OK)
        return CLI_OK;
    return worst == DOCTOR_ERROR ? CLI_ERRORS_FOUND : CLI_WARNINGS_FOUND;
}

enum cli_exit cli_doctor(void)
{
    static struct doctor doctor = {.dir = CLI_CONF_DIR};
    const char *user = NULL;
    const struct km_option options[] = {
        {"config", KM_OPT_TEXT, &cli_options.config, "FILE",
         .help = "an administrator's or application's configuration (default: $KEYMOOT_CONF)"},
        {"dir", KM_OPT_TEXT, &doctor.dir, "DIR",
         .help = "where server.conf, client.conf and admin/ are (default: " CLI_CONF_DIR ")"},
        {"production", KM_OPT_FLAG, &doctor.is_production, NULL,
         .help = "also demand HSMs, monitoring ports, a backup and an offline CA"},
        {"user", KM_OPT_TEXT, &user, "USER",
         .help = "the user that the server runs as (default: as for `keymootd --check`)"},
        {"timeout", KM_OPT_NUMBER, &cli_options.timeout_s, "SECONDS",
         .help = "time to wait for a server (default: 3)", .min = 1, .max = 600},
        {0},
    };

    cli_options.timeout_s = DEFAULT_TIMEOUT_S;
    cli_parse(options,
              "Checks this machine as a server, an application machine or both, and prints a "
              "remedy for each problem. On a server, or with an administrator's certificate, it "
              "also checks the "
              "whole cluster. Run it as root on a server, and as the application's user elsewhere. "
              "It changes no file, but logs in to the token of the application's context.\n"
              "The exit status is 0 if all is well, 7 after warnings and 8 after errors.",
              "--context prod-operator");

    /* The libraries' warnings would repeat the results. */
    km_log_set_level(KM_LOG_ERROR);

    /* An administrator's machine may have nothing but a context. */
    bool has_views = find_views(&doctor);
    if (!has_views && strcmp(doctor.dir, CLI_CONF_DIR) == 0) {
        context_apply(true /* uses_current */);
        has_views = find_views(&doctor);
    }

    if (!has_views && access(KMIP_DIR "/" KMIP_CERTIFICATE_FILE, F_OK) == 0)
        return KM_LOG_FAILURE(CLI_CONF, "to check the KMIP gateway, " KMIP_DOCTOR_REMEDY, KMIP_DIR);
    if (!has_views && access(doctor_path(&doctor, "spare.conf", (char[PATH_MAX]){}), F_OK) == 0)
        return KM_LOG_FAILURE(CLI_CONF,
                              "%s is that of a spare HSM, where no server runs" KM_REMEDY
                              "check the spare with `keymoot backup verify`",
                              doctor.dir);
    if (!has_views)
        return KM_LOG_FAILURE(CLI_CONF,
                              "%s has neither server.conf nor client.conf" KM_REMEDY
                              "use --dir or --config, or first run `keymoot cluster join` or "
                              "`enroll`; only a new cluster needs `cluster create`",
                              doctor.dir);

    doctor.results = json_array();
    enum cli_exit code = examine(&doctor, user);

    for (size_t i = 0; i < DOCTOR_ROLES; i++)
        doctor_view_fini(&doctor.views[i]);
    json_decref(doctor.server_check);
    json_decref(doctor.findings);
    json_decref(doctor.results);
    return code;
}
