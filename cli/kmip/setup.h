/* SPDX-License-Identifier: Apache-2.0
 *
 * A KMIP gateway's directory, which `keymoot kmip setup` writes. Main thread only.
 */
#ifndef KM_CLI_KMIP_SETUP_H
#define KM_CLI_KMIP_SETUP_H

#include "common/util/error.h"

#include <limits.h>
#include <stdbool.h>

#define KMIP_DIR "/etc/keymoot-kmip" /* as in keymoot-kmip.service */
#define KMIP_CERTIFICATE_FILE "kmip.pem"
#define KMIP_ENVIRONMENT_FILE "kmip.env"

/* A format, which takes the gateway's directory. */
#define KMIP_DOCTOR_REMEDY "run `runuser -u keymoot-kmip -- keymoot doctor --dir %s`"

struct kmip_environment {
    const char *token;
    const char *address; /* NULL: the default */
};

/* True if `dir` belongs to the effective user. Otherwise its files must not be read, because the
 * gateway's user could link them to any secret of root. */
bool kmip_is_own_directory(const char *dir);

/* Reads KMIP_ENVIRONMENT_FILE in `dir`. The strings are static. Errors: as km_conf_read. */
enum km_err kmip_environment_read(const char *dir, struct kmip_environment *ret,
                                  struct km_error *error) KM_CHECKED;

/* Writes DIR/NAMESUFFIX and returns `ret`. Exits if the path is too long. */
const char *kmip_path(const char *dir, const char *name, const char *suffix, char ret[PATH_MAX]);

#endif
