/* SPDX-License-Identifier: Apache-2.0
 *
 * The check of `keymoot doctor` for the backup timer's settings. Main thread.
 */
#include "config.h"

#include "cli/doctor/doctor.h"

#include "cli/cluster/custodian.h"
#include "cli/pki/local_server.h"
#include "common/util/file.h"
#include "common/util/quote.h"
#include "common/util/systemd.h"

#include <ctype.h>
#include <errno.h>
#include <glob.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <unistd.h>

#define BACKUP_TIMER "keymoot-backup.timer"
#define FILE_MAX (UINT64_C(1) << 20)

struct backup_settings {
    const char *config;        /* or NULL */
    const char *directory;     /* or NULL */
    char custodians[PATH_MAX]; /* separated by commas */
    unsigned long quorum;
    size_t n_custodians;
    bool has_audit_setting; /* even an empty one */
};

static size_t count_matches(const char *pattern)
{
    KM_CLEANUP(globfree) glob_t found = {0};

    return glob(pattern, 0, NULL, &found) == 0 ? found.gl_pathc : 0;
}

/* `item` is one element of the value of the setting `name`. */
static void note_backup_item(struct backup_settings *settings, const char *name, const char *item)
{
    if (strcmp(name, "CUSTODIANS") == 0) {
        size_t len = strlen(settings->custodians);
        size_t n_files = count_matches(item);

        snprintf(settings->custodians + len, sizeof(settings->custodians) - len, "%s,", item);
        settings->n_custodians += MAX(n_files, 1);
    } else if (strcmp(name, "CONFIG") == 0 && access(item, R_OK) == 0) {
        settings->config = item;
    } else if (strcmp(name, "DIRECTORY") == 0) {
        settings->directory = item;
    } else if (strcmp(name, "QUORUM") == 0) {
        settings->quorum = strtoul(item, NULL, 10);
    }
}

/* `line` is NAME=VALUE, and is modified. A value that names files is a list of absolute paths. */
static void check_backup_setting(struct doctor *doctor, const char *conf, char *line,
                                 struct backup_settings *settings)
{
    char *rest = line;
    const char *name = strsep(&rest, "=");

    settings->has_audit_setting |= strcmp(name, "AUDIT_CONFIG") == 0;

    for (size_t len = rest ? strlen(rest) : 0; len > 0 && isspace((unsigned char)rest[len - 1]);)
        rest[--len] = '\0';

    for (const char *path; (path = strsep(&rest, ",\"'"));) {
        if (path[0] == '\0')
            continue;

        note_backup_item(settings, name, path);

        bool is_unmatched_path = path[0] == '/' && count_matches(path) == 0;
        if (!is_unmatched_path || access(path, F_OK) == 0 || errno != ENOENT)
            continue;

        doctor_add(doctor, DOCTOR_WARNING, "the backup timer will fail: %s does not exist", path);
        doctor_remedy(doctor, "%s, or correct %s in %s",
                      strcmp(name, "MARKER") == 0 ? "mount its storage" : "put it back", name,
                      conf);
    }
}

void doctor_check_backup_timer(struct doctor *doctor)
{
    struct backup_settings settings = {0};
    struct km_error error = {0};
    char conf[PATH_MAX];
    KM_CLEANUP(km_freep) uint8_t *text = NULL;
    size_t len = 0;

    if (km_file_read(doctor_path(doctor, "backup.conf", conf), FILE_MAX, &text, &len, NULL) !=
        KM_OK)
        return;

    for (char *rest = (char *)text, *line; (line = strsep(&rest, "\n"));)
        if (isupper((unsigned char)line[0]))
            check_backup_setting(doctor, conf, line, &settings);

    if (settings.config && settings.n_custodians > 0 &&
        !custodians_check(settings.config, settings.custodians, (unsigned)settings.quorum,
                          doctor->best != NULL, &error)) {
        doctor_add(doctor, DOCTOR_WARNING, "the backup timer will fail: %s", KM_ERROR_TEXT(&error));
        doctor_remedy(doctor, "follow docs/guides/replace-a-person.md, or for a new CA, "
                              "docs/guides/replace-the-ca.md");
    }

    if (doctor->is_production && strcmp(doctor->dir, CLI_CONF_DIR) == 0 && km_has_systemd() &&
        !doctor_is_unit_active(BACKUP_TIMER)) {
        doctor_add(doctor, DOCTOR_WARNING, BACKUP_TIMER " is not running");
        doctor_remedy(doctor, "run `systemctl enable --now keymoot-backup.timer`");
    }

    if (doctor->is_production && settings.directory &&
        local_server_machine_holds(doctor->dir, settings.directory)) {
        doctor_add(doctor, DOCTOR_WARNING, "the backups in %s would be lost with this machine",
                   settings.directory);
        doctor_remedy(doctor, "mount storage from another site there, and move them to it");
    }

    if (!settings.has_audit_setting) {
        doctor_add(doctor, DOCTOR_WARNING,
                   "the backup timer does not export the audit log, which no backup contains");
        doctor_remedy(doctor,
                      "run `keymoot backup schedule --dir %s`; if something else exports the log, "
                      "add the line AUDIT_CONFIG= to %s",
                      KM_SHELL_WORD(doctor->dir), conf);
    }

    if (settings.n_custodians <= settings.quorum) {
        doctor_add(doctor, DOCTOR_WARNING,
                   "the timer has no spare custodian, so one lost key makes its backups useless");
        doctor_remedy(doctor,
                      "list more CUSTODIANS than QUORUM in %s; if the policy pins custodians, add "
                      "the new ones there first",
                      conf);
    }
}
