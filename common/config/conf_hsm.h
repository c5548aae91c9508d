/* SPDX-License-Identifier: Apache-2.0
 *
 * The [hsm] section of server.conf: this server's HSM and how it is used.
 */
#pragma once

#include "common/config/hsm_conf.h"
#include "common/seal/storage_key.h"

#define KM_HSM_SETTINGS_MAX 16 /* limit for env.* lines, and for quirks */

struct km_conf_hsm {
    struct km_hsm_conf conf;    /* points to the strings below */
    bool is_there;              /* the file has an [hsm] section */
    bool is_master_key_only;    /* its mode is KM_HSM_MASTER_KEY_MODE */
    bool falls_back_to_builtin; /* the built-in back end stores keys that the HSM cannot */
    unsigned min_hsms;          /* HSMs on which a new key must work before it is stored */
    bool has_min_hsms;          /* the file sets it */
    char *library;
    char *token;
    char *pin;
    char *preset;
    char *environment[KM_HSM_SETTINGS_MAX + 1];
    char *quirks[KM_HSM_SETTINGS_MAX + 1]; /* "name=value" */
    char *hidden[KM_HSM_SETTINGS_MAX + 1]; /* for the sandbox; filled by km_server_conf_read */
    char *read_only[KM_HSM_SETTINGS_MAX + 1];
};

/* Parses one line of the section. Errors: as for km_conf_row.each. */
enum km_err km_conf_hsm_add(struct km_conf_hsm *hsm, const char *name, const char *value,
                            struct km_error *error) KM_CHECKED;
/* True if the other quirks can be used in quirks->mode. */
bool km_conf_hsm_suits_mode(const struct km_hsm_quirks *quirks);
/* Validates the whole section and fills hsm->conf. `cluster` is borrowed. Errors: KM_ERR_CONF. */
enum km_err km_conf_hsm_check(struct km_conf_hsm *hsm, const char *cluster,
                              struct km_error *error) KM_CHECKED;
/* True if the server keeps applications' keys in an HSM, and so runs the HSM back end. */
bool km_conf_hsm_holds_keys(const struct km_conf_hsm *hsm);
/* True if the vendor copies the keys among HSMs that appear as one partition. */
bool km_conf_hsm_replicates(const struct km_conf_hsm *hsm);
/* Frees the strings and clears `hsm`. */
void km_conf_hsm_fini(struct km_conf_hsm *hsm);
/* Returns the limitations of this configuration as lines for the operator; static text. */
const char *km_conf_hsm_limits(const struct km_conf_hsm *hsm);
