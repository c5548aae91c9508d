/* SPDX-License-Identifier: Apache-2.0
 *
 * The objects in one server's HSM, for `hsm adopt` and `hsm orphans`. These commands
 * authenticate to the running server with that server's own certificate. All functions log their
 * own errors.
 */
#pragma once

#include "cli/client/key.h"

#include "common/util/log.h"

struct hsm_objects {
    struct km_client *client; /* connects only to that server */
    Kmw__HsmObject **list;
    size_t n;
};

/* Connects to the server that the file `config` configures, and lists its HSM. `min_age_s` is as in
 * kmw.HsmList. Returns CLI_OK or the exit code. Close the zeroed `ret` in either case. */
enum cli_exit hsm_objects_open(const char *config, unsigned min_age_s, struct hsm_objects *ret);

/* Frees the client and the list. */
void hsm_objects_close(struct hsm_objects *objects);

/* Logs a warning or error about `object`, preceded by its id and label. */
void hsm_object_log(enum km_log_level level, const Kmw__HsmObject *object, const char *text);
