/* SPDX-License-Identifier: Apache-2.0
 *
 * New PINs. They are never taken from the command line and never printed. Main thread.
 */
#include "cli/core/pin.h"

#include "common/util/file.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "server/backend/secret_source.h"

#include <openssl/rand.h>
#include <sys/stat.h>
#include <unistd.h>

#define RANDOM_LEN (PIN_PORTABLE_LEN_MAX / 2) /* bytes; each becomes two hexadecimal digits */

bool cli_is_own_file(const char *path)
{
    struct stat status;

    if (lstat(path, &status) != 0 || (status.st_uid != geteuid() && status.st_uid != 0))
        return false;
    if (stat(path, &status) != 0 || status.st_uid != geteuid() || (status.st_mode & S_IWOTH))
        return false;
    return !(status.st_mode & S_IWGRP) || status.st_gid == getegid();
}

/* The file has no final newline, because some applications would take that as part of the PIN. */
static enum km_err generate(const char *path, struct km_error *error)
{
    uint8_t random[RANDOM_LEN];
    char pin[KM_HEX_SIZE(RANDOM_LEN)];

    if (RAND_priv_bytes(random, sizeof(random)) != 1)
        return km_fail(error, KM_ERR_CRYPTO, "cannot generate a PIN for %s", path);

    km_hex_encode(random, sizeof(random), pin, sizeof(pin));
    enum km_err err = km_file_write(path, 0600, pin, 2 * RANDOM_LEN, KM_FILE_CREATE, error);

    km_wipe(random, sizeof(random));
    km_wipe(pin, sizeof(pin));
    return err;
}

static enum km_err read_file(const char *name, const char *path, bool generates,
                             struct km_secret *ret, struct km_error *error)
{
    char source[PATH_MAX + 8];

    if (!km_file_exists(path)) {
        if (!generates)
            return km_fail(error, KM_ERR_IO, "%s does not exist; add --generate to create it",
                           path);

        enum km_err err = generate(path, error);
        if (err)
            return err;

        printf("Wrote a random %s to %s.\n", name, path);
    } else if (generates) {
        if (!cli_is_own_file(path))
            return km_fail(error, KM_ERR_DENIED,
                           "another user may have chosen the PIN in %s; name a new file", path);

        printf("Using the %s that %s already contains.\n", name, path);
    }

    snprintf(source, sizeof(source), "file:%s", path);
    return km_pin_read(source, ret, error);
}

static enum km_err read_terminal(const char *name, struct km_secret *ret, struct km_error *error)
{
    struct km_secret again = KM_SECRET_EMPTY;
    char source[64];

    snprintf(source, sizeof(source), "terminal:new %s", name);
    enum km_err err = km_pin_read(source, ret, error);
    if (err)
        return km_fail(error, err, "%s; name a PIN file (see --help)", error->reason);

    snprintf(source, sizeof(source), "terminal:new %s again", name);
    err = km_pin_read(source, &again, error);
    if (!err && !km_secret_equal(ret, &again))
        err = km_fail(error, KM_ERR_ARG, "the two entries of the %s differ", name);

    km_secret_free(&again);
    return err;
}

enum cli_exit pin_obtain(const char *name, const char *path, bool generates, struct km_secret *ret)
{
    struct km_error error = {0};

    if (generates && !path)
        return KM_LOG_FAILURE(CLI_USAGE, "--generate needs a file for the %s; see --help", name);

    enum km_err err =
        path ? read_file(name, path, generates, ret, &error) : read_terminal(name, ret, &error);
    return err ? KM_LOG_FAILURE(CLI_FAILED, "%s", error.reason) : CLI_OK;
}
