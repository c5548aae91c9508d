/* SPDX-License-Identifier: Apache-2.0
 *
 * Parses the [hsm] section of server.conf. The preset is applied first and individual quirks
 * override it, regardless of their order in the file, so quirks are collected and applied at the
 * end. Runs at startup, on one thread.
 */
#include "common/config/conf_hsm.h"

#include "common/util/conf.h"
#include "common/util/try.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define ENVIRONMENT "env."
#define MIN_HSMS_DEFAULT 2

static enum km_err set_text(char **place, const char *value, const char *expected,
                            struct km_error *error)
{
    if (value[0] == '\0')
        return km_conf_expected(error, expected);
    *place = strdup(value);
    return *place ? KM_OK : KM_ERR_NOMEM;
}

static enum km_err set_number(unsigned *place, const char *value, unsigned min, unsigned max,
                              const char *expected, struct km_error *error)
{
    char *end;
    unsigned long n = strtoul(value, &end, 10);

    if (value[0] < '0' || value[0] > '9' || *end || n < min || n > max)
        return km_conf_expected(error, expected);

    *place = (unsigned)n;
    return KM_OK;
}

/* Appends "name=value" to a NULL-terminated list. */
static enum km_err append(char **list, const char *name, const char *value, struct km_error *error)
{
    size_t n = 0;
    size_t len = strlen(name) + strlen(value) + sizeof("=");

    while (list[n])
        n++;
    if (n == KM_HSM_SETTINGS_MAX)
        return km_conf_expected(error, "at most 16 such lines");

    list[n] = malloc(len);
    if (!list[n])
        return KM_ERR_NOMEM;

    snprintf(list[n], len, "%s=%s", name, value);
    return KM_OK;
}

static enum km_err set_mode(struct km_conf_hsm *hsm, const char *value, struct km_error *error)
{
    struct km_hsm_quirks scratch = {0};

    hsm->is_master_key_only = !strcmp(value, KM_HSM_MASTER_KEY_MODE);
    if (hsm->is_master_key_only)
        return KM_OK;
    if (km_hsm_quirk_set(&scratch, "mode", value, NULL) != KM_OK)
        return km_conf_expected(error, KM_HSM_MASTER_KEY_MODE ", native or wrap");
    return append(hsm->quirks, "mode", value, error);
}

enum km_err km_conf_hsm_add(struct km_conf_hsm *hsm, const char *name, const char *value,
                            struct km_error *error)
{
    struct km_hsm_quirks scratch = {0};

    hsm->is_there = true;
    if (!strcmp(name, "library")) {
        if (value[0] != '/')
            return km_conf_expected(error, "the absolute path of the HSM's PKCS#11 library");
        return set_text(&hsm->library, value, NULL, error);
    }

    if (!strcmp(name, "token"))
        return set_text(&hsm->token, value, "the token's label, or serial:NUMBER", error);
    if (!strcmp(name, "pin")) {
        if (strncmp(value, "file:/", strlen("file:/")) != 0 &&
            strncmp(value, "credential:", strlen("credential:")) != 0)
            return km_conf_expected(
                error, "file:/path or credential:NAME, where the user PIN is read from");
        return set_text(&hsm->pin, value, NULL, error);
    }

    if (!strcmp(name, "preset"))
        return set_text(&hsm->preset, value, "the HSM's family", error);
    if (!strcmp(name, "mode"))
        return set_mode(hsm, value, error);
    if (!strcmp(name, "cache"))
        return set_number(&hsm->conf.cache, value, 16, 1000000,
                          "a number of keys from 16 to 1000000", error);

    if (!strcmp(name, "sessions"))
        return set_number(&hsm->conf.sessions, value, 1, KM_HSM_SESSIONS_MAX,
                          "a number from 1 to 256", error);
    if (!strcmp(name, "generate_timeout_s"))
        return set_number(&hsm->conf.generate_timeout_s, value, 1, 1500,
                          "a number of seconds from 1 to 1500", error);
    if (!strcmp(name, "min_hsms"))
        return set_number(&hsm->min_hsms, value, 1, 32,
                          "a number of HSMs from 1 to 32, including this one", error);
    if (!strcmp(name, "unsupported")) {
        hsm->falls_back_to_builtin = !strcmp(value, "builtin");
        if (hsm->falls_back_to_builtin || !strcmp(value, "refuse"))
            return KM_OK;
        return km_conf_expected(error, "refuse or builtin");
    }

    if (!strcmp(name, "sandbox")) {
        hsm->conf.is_sandbox_optional = !strcmp(value, "optional");
        if (hsm->conf.is_sandbox_optional || !strcmp(value, "required"))
            return KM_OK;
        return km_conf_expected(error, "required or optional");
    }

    if (!strncmp(name, ENVIRONMENT, strlen(ENVIRONMENT)))
        return append(hsm->environment, name + strlen(ENVIRONMENT), value, error);

    /* Any other name is a quirk. Only check it here; km_conf_hsm_check applies it. */
    KM_TRY(km_hsm_quirk_set(&scratch, name, value, error));
    return append(hsm->quirks, name, value, error);
}

/* Returns the name of a required setting that is missing, or NULL. */
static const char *find_missing(const struct km_conf_hsm *hsm)
{
    if (!hsm->library)
        return "library";
    if (!hsm->token)
        return "token";
    return hsm->pin ? NULL : "pin";
}

bool km_conf_hsm_suits_mode(const struct km_hsm_quirks *quirks)
{
    return quirks->mac != KM_HSM_MAC_RSA || quirks->mode == KM_HSM_NATIVE;
}

enum km_err km_conf_hsm_check(struct km_conf_hsm *hsm, const char *cluster, struct km_error *error)
{
    const char *missing = find_missing(hsm);

    if (!hsm->is_there)
        return KM_OK;
    if (missing)
        return km_fail(error, KM_ERR_CONF,
                       "hsm: %s: is missing" KM_REMEDY "the section requires it", missing);
    if (!hsm->preset || km_hsm_preset(hsm->preset, &hsm->conf.quirks) != KM_OK)
        return km_fail(error, KM_ERR_CONF, "hsm: preset: %s, expected one of%s",
                       hsm->preset ? hsm->preset : "is missing", km_hsm_preset_names);

    /* km_conf_hsm_add has already reported a quirk that is invalid. */
    for (char **quirk = hsm->quirks; *quirk; quirk++) {
        char *value = strchr(*quirk, '=');

        *value = '\0';
        KM_TRY(km_hsm_quirk_set(&hsm->conf.quirks, *quirk, value + 1, error));
        *value = '=';
    }

    if (!hsm->is_master_key_only && !km_conf_hsm_suits_mode(&hsm->conf.quirks))
        return km_fail(error, KM_ERR_CONF, "hsm: mac: rsa requires native mode");

    hsm->has_min_hsms = hsm->min_hsms > 0;
    hsm->min_hsms = hsm->has_min_hsms ? hsm->min_hsms : MIN_HSMS_DEFAULT;
    hsm->conf.cluster = cluster;
    hsm->conf.library = hsm->library;
    hsm->conf.token = hsm->token;
    hsm->conf.pin = hsm->pin;
    hsm->conf.environment = (const char *const *)hsm->environment;
    hsm->conf.hidden = (const char *const *)hsm->hidden;
    hsm->conf.read_only = (const char *const *)hsm->read_only;
    return KM_OK;
}

bool km_conf_hsm_holds_keys(const struct km_conf_hsm *hsm)
{
    return hsm->is_there && !hsm->is_master_key_only;
}

bool km_conf_hsm_replicates(const struct km_conf_hsm *hsm)
{
    return hsm->conf.quirks.replicates && hsm->conf.quirks.mode == KM_HSM_NATIVE;
}

void km_conf_hsm_fini(struct km_conf_hsm *hsm)
{
    for (size_t i = 0; i < KM_HSM_SETTINGS_MAX; i++) {
        free(hsm->environment[i]);
        free(hsm->quirks[i]);
        free(hsm->hidden[i]);
        free(hsm->read_only[i]);
    }

    free(hsm->library);
    free(hsm->token);
    free(hsm->pin);
    free(hsm->preset);
    memset(hsm, 0, sizeof(*hsm));
}

const char *km_conf_hsm_limits(const struct km_conf_hsm *hsm)
{
    if (!hsm->is_there)
        return "";
    if (hsm->is_master_key_only)
        return "master-key mode: applications' keys are stored by the built-in back end\n";
    if (hsm->conf.quirks.mode == KM_HSM_NATIVE)
        return "native mode: a new key is usable once the HSMs have cloned it; the HSMs must be of "
               "one family and must clone keys themselves\n";
    if (hsm->falls_back_to_builtin)
        return "wrap mode: keys that the HSM cannot wrap are stored by the built-in back end "
               "(unsupported = builtin)\n";
    return "wrap mode: keys that the HSM cannot wrap are refused (unsupported = refuse)\n";
}
