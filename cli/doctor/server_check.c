/* SPDX-License-Identifier: Apache-2.0
 *
 * Runs `keymootd --check`, which tests whatever a server needs in order to start, and reports its
 * results as those of `keymoot doctor`. Main thread.
 */
#include "config.h"

#include "cli/doctor/doctor.h"

#include "common/program/process.h"
#include "common/util/array.h"
#include "common/util/log.h"

#include <fcntl.h>
#include <string.h>
#include <unistd.h>

json_t *doctor_run_server_check(const char *path, const char *user)
{
    KM_WAITING_FOR("`keymootd --check`");
    const char *arguments[] = {
        "keymootd", "--config", path, "--check", "--json", user ? "--user" : NULL, user, NULL,
    };
    struct km_error error = {0};
    int ends[2];

    if (pipe2(ends, O_CLOEXEC) != 0)
        return NULL;

    pid_t child = km_program_spawn(arguments, (struct km_streams){.out = ends[1]}, &error);
    if (child < 0)
        km_log(KM_LOG_ERROR, "%s", KM_ERROR_TEXT(&error));

    close(ends[1]);
    json_t *output = json_loadfd(ends[0], 0, NULL);
    close(ends[0]);
    if (child > 0)
        km_program_wait(child);
    return output;
}

/* Returns the check of this command that reports on the check `name` of keymootd. */
static const char *check_for(const char *name)
{
    static const char *const shared[] = {"configuration", "permissions", "certificates", "hsm"};

    for (size_t i = 0; i < KM_COUNT(shared); i++)
        if (strcmp(name, shared[i]) == 0)
            return name;
    return "server";
}

void doctor_add_server_results(struct doctor *doctor)
{
    json_t *results = json_object_get(doctor->server_check, "results");

    for (size_t i = 0; i < json_array_size(results); i++) {
        json_t *result = json_array_get(results, i);
        const char *remedy = json_string_value(json_object_get(result, "remedy"));
        const char *name;
        const char *status;
        const char *message;

        if (json_unpack(result, "{s:s, s:s, s:s}", "check", &name, "status", &status, "message",
                        &message) != 0 ||
            strcmp(check_for(name), doctor->check) != 0)
            continue;

        /* The check "user" fails if keymootd may not become the server's user to run the others. */
        if (strcmp(status, "skipped") == 0 || strcmp(name, "user") == 0)
            doctor_add(doctor, DOCTOR_SKIPPED, "%s", message);
        else
            doctor_add(doctor, strcmp(status, "warning") == 0 ? DOCTOR_WARNING : DOCTOR_ERROR, "%s",
                       message);
        if (remedy)
            doctor_remedy(doctor, "%s", remedy);
    }
}

static bool has_server_errors(const struct doctor *doctor)
{
    json_t *results = json_object_get(doctor->server_check, "results");

    for (size_t i = 0; i < json_array_size(results); i++)
        if (strcmp(km_json_text(json_array_get(results, i), "status"), "error") == 0)
            return true;
    return false;
}

void doctor_check_server(struct doctor *doctor)
{
    const struct doctor_view *view = &doctor->views[DOCTOR_SERVER];
    const json_t *check = doctor->server_check;
    const json_t *is_running = json_object_get(check, "running"); /* absent if it ran no checks */

    if (view->path[0] == '\0') {
        doctor_add(doctor, DOCTOR_SKIPPED, "this machine is no server: %s has no server.conf",
                   doctor->dir);
    } else if (!check) {
        doctor_add(doctor, DOCTOR_ERROR, "`keymootd --check` gave no result for %s", view->path);
        doctor_remedy(doctor, "install the package keymoot-server, or set KEYMOOTD");
    } else if (!json_is_boolean(is_running)) {
        doctor_add(doctor, DOCTOR_SKIPPED, "the server's files: see the problem above");
    } else if (json_is_false(is_running)) {
        doctor_add(doctor, DOCTOR_ERROR, "the server is not running");
        doctor_remedy(doctor,
                      "systemctl start keymootd; if that does not help, journalctl -u keymootd");
    } else if (!has_server_errors(doctor)) {
        doctor_add(
            doctor, DOCTOR_OK,
            "the server is running, and passes `keymootd --check` as user %s (which does not "
            "try an HSM's PIN)",
            km_json_text(check, "user"));
    }
}
