/* SPDX-License-Identifier: Apache-2.0
 *
 * Looks up the quirks of an HSM family, and sets individual quirks by name. No state; any
 * thread.
 */
#include "server/backend/hsm_conf.h"

#include "common/util/array.h"
#include "common/util/conf.h"
#include "common/pkcs11/cryptoki.h"

#include <stdlib.h>
#include <string.h>

static const struct preset {
    const char *name;
    struct km_hsm_quirks quirks;
} presets[] = {
#define KM_HSM_PRESET(name, ...) {name, {__VA_ARGS__}},
#include "server/backend/hsm_presets.def"
#undef KM_HSM_PRESET
};

const char km_hsm_preset_names[] =
#define KM_HSM_PRESET(name, ...) " " name
#include "server/backend/hsm_presets.def"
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

static enum km_err set_bool(bool *target, const char *value, struct km_error *error)
{
    if (strcmp(value, "yes") != 0 && strcmp(value, "no") != 0)
        return km_conf_expected(error, "yes or no");
    *target = strcmp(value, "yes") == 0;
    return KM_OK;
}

enum km_err km_hsm_quirk_set(struct km_hsm_quirks *quirks, const char *name, const char *value,
                             struct km_error *error)
{
    if (strcmp(name, "value_len") == 0)
        return set_bool(&quirks->wants_value_len, value, error);
    if (strcmp(name, "unwrap_template") == 0)
        return set_bool(&quirks->has_unwrap_template, value, error);
    if (strcmp(name, "allowed_mechanisms") == 0)
        return set_bool(&quirks->has_allowed_mechanisms, value, error);
    if (strcmp(name, "trusted") == 0)
        return set_bool(&quirks->has_trusted, value, error);
    if (strcmp(name, "encrypts_private") == 0)
        return set_bool(&quirks->encrypts_private, value, error);
    if (strcmp(name, "clones_by_export") == 0)
        return set_bool(&quirks->clones_by_export, value, error);

    if (strcmp(name, "software") == 0)
        return set_bool(&quirks->is_software, value, error);
    if (strcmp(name, "tpm") == 0)
        return set_bool(&quirks->is_tpm, value, error);
    if (strcmp(name, "mac") == 0) {
        if (strcmp(value, "generic") == 0)
            quirks->mac = KM_HSM_MAC_GENERIC;
        else if (strcmp(value, "typed") == 0)
            quirks->mac = KM_HSM_MAC_TYPED;
        else if (strcmp(value, "rsa") == 0)
            quirks->mac = KM_HSM_MAC_RSA;
        else
            return km_conf_expected(error, "generic, typed or rsa");
        return KM_OK;
    }

    if (strcmp(name, "gcm_iv") == 0) {
        if (strcmp(value, "caller") == 0)
            quirks->gcm_iv = KM_HSM_IV_CALLER;
        else if (strcmp(value, "overwritten") == 0)
            quirks->gcm_iv = KM_HSM_IV_OVERWRITTEN;
        else if (strcmp(value, "appended") == 0)
            quirks->gcm_iv = KM_HSM_IV_APPENDED;
        else
            return km_conf_expected(error, "caller, overwritten or appended");
        return KM_OK;
    }

    if (strcmp(name, "mode") == 0) {
        if (strcmp(value, "wrap") != 0 && strcmp(value, "native") != 0)
            return km_conf_expected(error, "wrap or native");

        quirks->mode = strcmp(value, "wrap") == 0 ? KM_HSM_WRAP : KM_HSM_NATIVE;
        return KM_OK;
    }

    if (strcmp(name, "oaep_hash") == 0) {
        if (strcmp(value, "sha1") != 0 && strcmp(value, "sha256") != 0)
            return km_conf_expected(error, "sha1 or sha256");

        quirks->oaep_hash = strcmp(value, "sha1") == 0 ? CKM_SHA_1 : CKM_SHA256;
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

    return km_conf_expected(error,
                            "mode, wrap_mechanism, oaep_hash, value_len, unwrap_template, trusted, "
                            "allowed_mechanisms, gcm_iv, encrypts_private, mac, clones_by_export, "
                            "software or tpm");
}
