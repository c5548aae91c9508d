/* SPDX-License-Identifier: Apache-2.0
 *
 * Looks up the quirks of an HSM family, and sets individual quirks by name. No state; any
 * thread.
 */
#include "common/config/hsm_conf.h"

#include "common/util/array.h"
#include "common/util/conf.h"
#include "common/pkcs11/cryptoki.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

/* A Luna's client waits 20 s for each silent member of an HA group before it goes on. */
#define FAILOVER_S 60
#define SOFTWARE_FAILOVER_S 2
#define FAILOVER_MAX_S 3600

static const struct preset {
    const char *name;
    struct km_hsm_quirks quirks;
} presets[] = {
#define KM_HSM_PRESET(name, ...) {name, {__VA_ARGS__}},
#include "common/config/hsm_presets.def"
#undef KM_HSM_PRESET
};

const char km_hsm_preset_names[] =
#define KM_HSM_PRESET(name, ...) " " name
#include "common/config/hsm_presets.def"
#undef KM_HSM_PRESET
    ;

enum km_err km_hsm_preset(const char *name, struct km_hsm_quirks *ret)
{
    for (size_t i = 0; i < KM_COUNT(presets); i++) {
        if (strcmp(presets[i].name, name) != 0)
            continue;

        *ret = presets[i].quirks;
        return KM_OK;
    }

    return KM_ERR_NOT_FOUND;
}

enum km_err km_hsm_check_cluster_name(const struct km_hsm_conf *conf, struct km_error *error)
{
    size_t max = KM_HSM_SHORT_LABEL_LEN - strlen("keymoot  storage"); /* the longest label */

    if (!conf->quirks.has_short_labels || strlen(conf->cluster) <= max)
        return KM_OK;
    return km_fail(error, KM_ERR_CONF,
                   "the name of cluster %s does not fit into this HSM's labels" KM_REMEDY
                   "use a cluster whose name has at most %zu characters",
                   conf->cluster, max);
}

/* If a library runs one call at a time, a health check waits behind all requests. */
unsigned km_hsm_sessions(const struct km_hsm_conf *conf)
{
    if (conf->sessions > 0)
        return MIN(conf->sessions, KM_HSM_SESSIONS_MAX);
    return conf->quirks.has_small_buffer ? 4 : 16;
}

unsigned km_hsm_failover_s(const struct km_hsm_quirks *quirks)
{
    if (quirks->failover_s > 0)
        return quirks->failover_s;
    return quirks->is_software ? SOFTWARE_FAILOVER_S : FAILOVER_S;
}

/* In the order of their enums. */
static const char *const macs[] = {"generic", "typed", "rsa", "nshield", NULL};
static const char *const ivs[] = {"caller", "overwritten", "appended", NULL};
static const char *const curve_forms[] = {"oid", "name", "gnupg", NULL};
static const char *const modes[] = {"wrap", "native", NULL};

static enum km_err set_choice(int *target, const char *const *words, const char *value,
                              const char *expected, struct km_error *error)
{
    for (int i = 0; words[i]; i++) {
        if (strcmp(value, words[i]) == 0) {
            *target = i;
            return KM_OK;
        }
    }
    return km_conf_expected(error, expected);
}

enum km_err km_hsm_quirk_set(struct km_hsm_quirks *quirks, const char *name, const char *value,
                             struct km_error *error)
{
    const struct {
        const char *name;
        bool *field;
    } flags[] = {
        {"value_len", &quirks->wants_value_len},
        {"unwrap_template", &quirks->has_unwrap_template},
        {"allowed_mechanisms", &quirks->has_allowed_mechanisms},
        {"trusted", &quirks->has_trusted},
        {"encrypts_private", &quirks->encrypts_private},
        {"clones_by_export", &quirks->clones_by_export},
        {"typed_secrets", &quirks->has_only_typed_secrets},
        {"separate_wrap_keys", &quirks->has_separate_wrap_keys},
        {"omit_false_uses", &quirks->omits_false_uses},
        {"always_sensitive", &quirks->is_always_sensitive},
        {"pairs_only", &quirks->generates_only_pairs},
        {"short_labels", &quirks->has_short_labels},
        {"replicates", &quirks->replicates},
        {"throttles", &quirks->throttles},
        {"vague_errors", &quirks->has_vague_errors},
        {"small_buffer", &quirks->has_small_buffer},
        {"limited_log", &quirks->has_limited_log},
        {"software", &quirks->is_software},
        {"tpm", &quirks->is_tpm},
    };

    for (size_t i = 0; i < KM_COUNT(flags); i++) {
        if (strcmp(name, flags[i].name) != 0)
            continue;
        if (strcmp(value, "yes") != 0 && strcmp(value, "no") != 0)
            return km_conf_expected(error, "yes or no");
        *flags[i].field = strcmp(value, "yes") == 0;
        return KM_OK;
    }

    if (strcmp(name, "mac") == 0)
        return set_choice(&quirks->mac, macs, value, "generic, typed, rsa or nshield", error);
    if (strcmp(name, "gcm_iv") == 0)
        return set_choice(&quirks->gcm_iv, ivs, value, "caller, overwritten or appended", error);
    if (strcmp(name, "curve_form") == 0)
        return set_choice(&quirks->curve_form, curve_forms, value, "oid, name or gnupg", error);
    if (strcmp(name, "mode") == 0)
        return set_choice(&quirks->mode, modes, value, "wrap or native", error);

    if (strcmp(name, "oaep_hash") == 0) {
        if (strcmp(value, "sha1") != 0 && strcmp(value, "sha256") != 0)
            return km_conf_expected(error, "sha1 or sha256");

        quirks->oaep_hash = strcmp(value, "sha1") == 0 ? CKM_SHA_1 : CKM_SHA256;
        return KM_OK;
    }

    if (strcmp(name, "failover_s") == 0) {
        char *end;
        unsigned long seconds = strtoul(value, &end, 10);
        if (seconds == 0 || seconds > FAILOVER_MAX_S || *end != '\0')
            return km_conf_expected(error, "a number of seconds from 1 to 3600");

        quirks->failover_s = (unsigned)seconds;
        return KM_OK;
    }

    if (strcmp(name, "wrap_mechanism") == 0) {
        char *end;
        unsigned long number = strtoul(value, &end, 0);
        if (number == 0 || *end != '\0')
            return km_conf_expected(error, "the number of a mechanism, such as 0x210b");

        quirks->wrap_mechanism = number;
        return KM_OK;
    }

    return km_conf_expected(
        error, "mode, wrap_mechanism, oaep_hash, value_len, unwrap_template, trusted, "
               "allowed_mechanisms, gcm_iv, encrypts_private, mac, clones_by_export, "
               "curve_form, typed_secrets, separate_wrap_keys, omit_false_uses, "
               "always_sensitive, pairs_only, short_labels, replicates, throttles, limited_log, "
               "vague_errors, small_buffer, failover_s, software or tpm");
}
