/* SPDX-License-Identifier: Apache-2.0
 *
 * server.conf's [hsm] section: the HSM of this server and what is asked of it.
 */
#ifndef KM_CONFIG_CONF_HSM_H
#define KM_CONFIG_CONF_HSM_H

#include "server/backend/pkcs11/parent/hsm.h"

#define KM_HSM_SETTINGS_MAX 16 /* variables for the library; and quirks that are set by name */

struct km_conf_hsm {
    struct km_hsm_conf conf;    /* what it points at is below */
    bool is_there;              /* there is an [hsm] section */
    bool falls_back_to_builtin; /* keys that the HSM cannot hold: the built-in back end has them */
    unsigned min_hsms;          /* on how many HSMs a new key must work before it exists */
    char *library, *token, *pin, *preset;
    char *environment[KM_HSM_SETTINGS_MAX + 1];
    char *quirks[KM_HSM_SETTINGS_MAX + 1]; /* "name=value" */
    char *hidden[KM_HSM_SETTINGS_MAX + 1]; /* for the sandbox; filled by km_server_conf_read */
    char *read_only[KM_HSM_SETTINGS_MAX + 1];
};

/* Takes in one line of the section. Returns NULL, or what was expected instead (static text). */
const char *km_conf_hsm_add(struct km_conf_hsm *hsm, const char *name, const char *value);
/* Looks at the section as a whole, fills `hsm->conf`. `cluster` is borrowed. False: `error` says
 * what is wrong. */
bool km_conf_hsm_check(struct km_conf_hsm *hsm, const char *cluster, struct km_error *error);
void km_conf_hsm_fini(struct km_conf_hsm *hsm);
/* What this configuration leaves out, in lines for an operator; static text. */
const char *km_conf_hsm_limits(const struct km_conf_hsm *hsm);

#endif
