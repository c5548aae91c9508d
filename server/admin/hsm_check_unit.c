/* SPDX-License-Identifier: Apache-2.0
 *
 * Puts `keymoot hsm check` under the limits of keymootd.service. They cannot be lifted again, so
 * short-lived processes first find out whether the library reaches its token under them. Runs
 * before the process has threads.
 */
#include "server/admin/hsm_check.h"

#include "common/util/try.h"
#include "server/backend/pkcs11/ceremony/ceremony.h"
#include "common/seal/storage_key.h"
#include "server/admin/systemd_unit.h"

#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#define ROW "confinement"
#define ONLY_THE_SANDBOX "only the library's sandbox"

/* `unit` and its additional `lines` may be NULL. No PIN is sent. */
static bool finds_token(const struct km_hsm_conf *hsm, struct km_unit *unit, const char *lines)
{
    struct km_error error = {0};
    CK_TOKEN_INFO token;
    int status;

    pid_t pid = fork();
    if (pid != 0)
        return pid > 0 && waitpid(pid, &status, 0) == pid && status == 0;

    if (lines)
        km_unit_add(unit, lines);
    if (unit && km_unit_enter(unit, &error) != KM_OK)
        _exit(EXIT_FAILURE);
    _exit(km_hsm_test_login(hsm, CKU_USER, NULL /* pin */, &token, &error) != KM_OK);
}

/* Another server.conf on this machine has directories of its own. A file with only an [hsm] section
 * is a draft for the service. */
static bool is_for_service(const struct km_server_conf *conf)
{
    char given[PATH_MAX];
    char own[PATH_MAX];

    return !conf->data_dir || (realpath(conf->path, given) && realpath(KM_SERVICE_CONFIG, own) &&
                               strcmp(given, own) == 0);
}

bool km_hsm_check_confine(const struct km_server_conf *conf, const struct km_hsm_conf *hsm,
                          const char *path, const char **ret_lines, struct km_error *error)
{
    KM_CLEANUP(km_unit_fini) struct km_unit unit = {0};

    *ret_lines = NULL;
    if (path && strcmp(path, "none") == 0) {
        km_hsm_check_print("skipped", ROW, ONLY_THE_SANDBOX ", because of --unit none");
        return true;
    }

    enum km_err err = km_unit_read(path, &unit, error);
    if (err == KM_ERR_NOT_FOUND && !path) {
        km_hsm_check_print("ok", ROW, ONLY_THE_SANDBOX ", because there is no systemd");
        return true;
    }
    if (err) {
        km_hsm_check_print("FAILED", ROW, "cannot read the unit");
        km_error_advise(error, "give another --unit, or --unit none");
        return false;
    }

    unit.limits_files &= path || is_for_service(conf);

    /* If the library fails even without the unit, the login reports why. */
    if (!finds_token(hsm, &unit, NULL) && finds_token(hsm, NULL, NULL)) {
        km_hsm_check_print("FAILED", ROW, "keymootd.service keeps the library from its token");
        if (!finds_token(hsm, &unit, KM_UNIT_USB_LINES)) {
            km_error_set(error,
                         "the library works only outside keymootd.service" KM_REMEDY
                         "with `systemctl edit keymootd`, add its directories to ReadWritePaths= "
                         "and its device to DeviceAllow= (docs/reference/hsm.md)");
            return false;
        }

        km_hsm_check_print_text("\nTrying again with the unit's lines for USB\n");
        *ret_lines = KM_UNIT_USB_LINES;
        km_unit_add(&unit, *ret_lines);
    }

    if (km_unit_enter(&unit, error) != KM_OK) {
        km_hsm_check_print_cause("FAILED", ROW, error);
        km_error_advise(error, "add --unit none");
        return false;
    }

    km_hsm_check_print("ok", ROW,
                       unit.limits_files
                           ? "the library's sandbox and keymootd.service"
                           : "the library's sandbox and keymootd.service, but not its limits on "
                             "files and devices, because it does not run this server");
    return true;
}
