/* SPDX-License-Identifier: Apache-2.0
 *
 * Selects fields and reports failures, for the commands for secrets. Main thread.
 */
#include "cli/keys/secret_command.h"

#include "common/util/log.h"

#include <string.h>

static enum cli_exit status_of(enum km_err err, const struct km_error *error)
{
    if (err == KM_ERR_NOMEM || err == KM_ERR_PROTO)
        return CLI_FAILED;
    if (error->request.exit_status != CLI_OK)
        return (enum cli_exit)error->request.exit_status;
    return err == KM_ERR_NOT_FOUND ? CLI_NOT_FOUND : CLI_REFUSED;
}

enum cli_exit secret_log_failure(const char *name, enum km_err err, const struct km_error *error)
{
    if (name)
        return cli_fail_in(status_of(err, error), error, "secret '%s'", name);
    return cli_fail(status_of(err, error), error);
}

static bool copy_json(const json_t *json, struct km_secret *ret)
{
    const size_t flags = JSON_COMPACT | JSON_ENCODE_ANY | km_json_precision(json);
    const char *text = json_string_value(json);
    size_t len = text ? json_string_length(json) : json_dumpb(json, NULL, 0, flags);

    if (km_secret_new(ret, len + 1) != KM_OK)
        return KM_LOG_FAILURE(false, CLI_NO_LOCKED_MEMORY);

    if (text)
        memcpy(ret->data, text, len);
    else
        km_check_allocation(len > 0 && json_dumpb(json, (char *)ret->data, len, flags) == len);

    km_secret_shrink(ret, len);
    return true;
}

bool secret_copy_field(const char *name, const struct secret_value *value, const char *field,
                       struct km_secret *ret)
{
    if (!value->has_fields)
        return KM_LOG_FAILURE(false, "secret '%s' has no fields; leave out the field", name);

    json_auto_t *fields =
        json_loadb((const char *)value->bytes.data, value->bytes.len, JSON_ALLOW_NUL, NULL);
    const json_t *json = json_object_get(fields, field);
    if (!json)
        return KM_LOG_FAILURE(false,
                              "version %u of secret '%s' has no field '%s'; check its spelling",
                              value->version, name, field);
    return copy_json(json, ret);
}
