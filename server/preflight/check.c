/* SPDX-License-Identifier: Apache-2.0
 *
 * keymootd --check: becomes the server's user, runs every check of preflight.h and reports all
 * problems at once. `keymoot doctor` reads the JSON form. Main thread.
 */
#include "server/preflight/preflight.h"

#include "common/util/array.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "server/backend/process/child_spawn.h"
#include "common/seal/secret_source.h"
#include "common/config/service_user.h"
#include "common/util/result.h"
#include "common/util/systemd.h"

#include <jansson.h>
#include <pwd.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sysexits.h>
#include <unistd.h>

#define SERVICE_USER "keymoot"

struct report {
    json_t *results;   /* NULL: print text */
    unsigned n_errors; /* an uninitialized data directory counts as one */
    bool is_uninitialized;
    bool has_run_checks;
    bool is_running;
};

/* `remedy`, which may be NULL, applies unless `error` has its own. */
static void add_result(struct report *report, const char *check, const char *status,
                       struct km_error *error, const char *remedy)
{
    km_error_sanitize(error);
    if (remedy && km_error_remedy(error))
        remedy = error->remedy;

    const char *reason = remedy ? error->cause : km_error_flatten(error);

    if (report->results)
        json_array_append_new(report->results,
                              json_pack("{s:s, s:s, s:s, s:s?}", "check", check, "status", status,
                                        "message", reason, "remedy", remedy));
    else
        fprintf(stderr, "keymootd: %s: %s%s%s\n", status, reason, remedy ? "; " : "",
                remedy ? remedy : "");
}

static void add_error(struct report *report, const char *check, struct km_error *error,
                      const char *remedy)
{
    add_result(report, check, "error", error, remedy);
    report->n_errors++;
}

static bool is_service_config(const char *path)
{
    return km_file_stamp(path) != 0 && km_file_stamp(path) == km_file_stamp(KM_SERVICE_CONFIG);
}

/* --- the server's user --- */

/* Returns the user that the server of `path` is expected to run as. */
static uid_t expected_user(const char *path)
{
    const struct passwd *service = getpwnam(SERVICE_USER);
    struct km_server_conf conf;
    struct km_error error = {0};

    if (service && is_service_config(path))
        return service->pw_uid;
    if (km_server_conf_read(path, &conf, &error) != KM_OK)
        return 0;

    uid_t owner = km_service_user_find(&conf);
    km_server_conf_fini(&conf);
    return owner;
}

static enum km_err become_user(const char *path, const char *name, struct km_error *error)
{
    const struct passwd *entry = name ? getpwnam(name) : NULL;

    if (name && !entry)
        return km_fail(error, KM_ERR_ARG, "there is no user %s", name);

    uid_t uid = entry ? entry->pw_uid : expected_user(path);
    if (uid == geteuid() || (!name && uid == 0))
        return KM_OK;
    if (geteuid() != 0)
        return km_fail(error, KM_ERR_DENIED, "user %s cannot check the files of the server's user",
                       km_preflight_user());

    return km_service_user_become(uid, error);
}

/* --- the sandbox of keymootd.service --- */

static const char *const unit_writable[] = {
    "/var/lib/keymoot",
    "/var/lib/keymoot-mark",
    "/var/lib/keymoot-softhsm",
    "/var/log/keymoot",
    "/dev",
    NULL,
};
static const char *const unit_hidden[] = {"/home", "/root", "/run/user", "/tmp", "/var/tmp", NULL};

static bool is_below(const char *path, const char *const *directories)
{
    for (; *directories; directories++) {
        size_t len = strlen(*directories);

        if (strncmp(path, *directories, len) == 0 && (path[len] == '/' || path[len] == '\0'))
            return true;
    }

    return false;
}

/* An administrator who has changed the unit may have opened other paths. */
static bool has_packaged_unit(const char *config)
{
    return is_service_config(config) && km_has_systemd() &&
           !km_file_exists("/etc/systemd/system/keymootd.service") &&
           !km_file_exists("/etc/systemd/system/keymootd.service.d");
}

static void warn_of_sandbox(struct report *report, const char *verb, const char *path)
{
    struct km_error error = {0};

    km_error_set(&error, "the sandbox of keymootd.service does not let the server %s %s", verb,
                 path);
    add_result(report, "sandbox", "warning", &error,
               "use /var/lib/keymoot for data, /var/log/keymoot for the log and "
               "/etc/keymoot/server for other files, or allow "
               "this one with `systemctl edit keymootd`");
}

static void check_sandbox(const struct km_server_conf *conf, struct report *report)
{
    const char *written[] = {conf->data_dir, conf->watermark_dir, conf->log};
    const char *loaded[] = {conf->certificate, conf->key, conf->ca, conf->hsm.library};
    const char *sources[] = {conf->master_key, conf->hsm.pin};
    char path[PATH_MAX];

    for (size_t i = 0; i < KM_COUNT(written); i++)
        if (written[i][0] == '/' && !is_below(written[i], unit_writable))
            warn_of_sandbox(report, "write", written[i]);

    for (size_t i = 0; i < KM_COUNT(loaded); i++)
        if (loaded[i] && is_below(loaded[i], unit_hidden))
            warn_of_sandbox(report, "read", loaded[i]);

    for (size_t i = 0; i < KM_COUNT(sources); i++)
        if (sources[i] && km_source_path(sources[i], path) && is_below(path, unit_hidden))
            warn_of_sandbox(report, "read", path);
}

/* --- the checks --- */

/* These two are not in the table, because a start tests the programs when it opens them. */
static void check_key_program(struct report *report)
{
    struct km_error error = {0};
    int fd;

    if (km_key_program_open(&fd, &error) == KM_OK)
        close(fd);
    else
        add_error(report, "libraries", &error, "install it");
}

static void check_hsm_program(const struct km_server_conf *conf, struct report *report)
{
    struct km_error error = {0};

    if (conf->hsm.is_there && km_hsm_program_open(&error) != KM_OK)
        add_error(report, "libraries", &error, "install it");
}

static void run_checks(const struct km_server_conf *conf, struct report *report)
{
    struct km_preflight preflight = {.conf = conf};

    check_hsm_program(conf, report);
    for (const struct km_preflight_check *check = km_preflight_checks; check->name; check++) {
        struct km_error error = {0};
        enum km_err err = check->run(&preflight, &error);
        const char *name = err == KM_ERR_DENIED ? "permissions" : check->name;

        if (!err || error.cause[0] == '\0')
            continue;

        if (err == KM_ERR_UNDECIDED)
            add_result(report, name, "skipped", &error, NULL);
        else if (check->kind == KM_PREFLIGHT_ADVICE)
            add_result(report, name, "warning", &error, check->remedy);
        else
            add_error(report, name, &error, check->remedy);

        report->is_uninitialized |= check->run == km_preflight_data && err == KM_ERR_NOT_FOUND;
    }

    report->has_run_checks = true;
    report->is_running = km_ports_are_announced(conf);
    km_preflight_fini(&preflight);
}

static void print_summary(const char *path, const struct km_server_conf *conf,
                          const struct report *report)
{
    if (report->n_errors > report->is_uninitialized)
        return;

    printf("%s: configuration is valid for user %s", path, km_preflight_user());
    if (report->is_uninitialized)
        printf(", but the data directory is not initialized");
    if (report->is_running)
        printf("; the server is running");
    printf("\n%s", km_conf_hsm_limits(&conf->hsm));
}

int km_check_main(const char *path, const char *user, bool is_json)
{
    struct report report = {.results = is_json ? json_array() : NULL};
    struct km_server_conf conf = {0};
    struct km_error error = {0};
    char absolute[PATH_MAX];

    if (km_log_open("keymootd", "none", KM_LOG_ERROR) != KM_OK)
        return EXIT_FAILURE;

    /* The server's user may run another copy of keymootd, and have no access to this one. */
    check_key_program(&report);

    enum km_err err = become_user(path, user, &error);
    if (err == KM_ERR_DENIED)
        add_error(&report, "user", &error, "run this command as root");
    else if (err)
        add_error(&report, "permissions", &error, "give --user the name of the server's user");
    else if (km_path_absolute(path, absolute) && km_preflight_access(absolute, R_OK, &error))
        add_error(&report, "permissions", &error, "name the server's configuration file");
    else if (km_server_conf_read(path, &conf, &error) != KM_OK)
        add_error(&report, "configuration", &error,
                  error.lacks_file ? "check the path" : "correct the file");
    else
        run_checks(&conf, &report);

    if (report.has_run_checks && has_packaged_unit(path))
        check_sandbox(&conf, &report);

    if (is_json) {
        json_t *running = report.has_run_checks ? json_boolean(report.is_running) : json_null();

        km_result_merge(json_pack("{s:s, s:o, s:o}", "user", km_preflight_user(), "running",
                                  running, "results", report.results));
    } else {
        print_summary(path, &conf, &report);
    }

    km_server_conf_fini(&conf);
    if (report.n_errors > report.is_uninitialized)
        return EX_CONFIG;
    return report.is_uninitialized ? EX_NOINPUT : EXIT_SUCCESS;
}
