/* SPDX-License-Identifier: Apache-2.0
 *
 * Serves secrets through version 2 of Vault's key-value API. A plain secret has the single field
 * `data`; any other set of fields is stored as a JSON object. Clients expect to be able to undo
 * DELETE, so it destroys nothing: it adds a version without fields. Any thread.
 */
#include "config.h"

#include "cli/agent/agent.h"
#include "cli/client/secret.h"

#include "common/util/clock.h"

#include <stdlib.h>
#include <string.h>

#define PLAIN_FIELD "data"

/* Returns NULL if JSON cannot represent the value. */
static json_t *fields_of(const struct secret_value *value)
{
    const char *text = (const char *)value->bytes.data;

    if (value->has_fields)
        return json_loadb(text, value->bytes.len, JSON_ALLOW_NUL, NULL);
    return json_pack("{s:s%}", PLAIN_FIELD, text, value->bytes.len);
}

/* Takes `fields`. NULL stands for a deleted secret. */
static json_t *describe_version(const struct secret_value *value, json_t *fields)
{
    char created[KM_UTC_TEXT_MAX];

    km_utc_format(value->created_ms, created);
    return json_pack("{s:o?, s:{s:I, s:s, s:s, s:b}}", "data", fields, "metadata", "version",
                     (json_int_t)value->version, "created_time", created, "deletion_time",
                     fields ? "" : created, "destroyed", false);
}

enum km_err agent_kv_read(struct agent *agent, const struct agent_request *request, json_t **ret,
                          struct km_error *error)
{
    struct secret_value value = {0};
    json_t *fields = NULL;

    enum km_err err = secret_get(agent->login, request->name,
                                 agent_number(request->parameters, "version"), &value, error);
    if (value.is_deleted)
        *ret = describe_version(&value, NULL);
    if (err)
        return err;

    if ((fields = fields_of(&value)))
        *ret = describe_version(&value, fields);
    else
        err = km_fail(error, KM_ERR_ARG, "the secret is binary; store it in hexadecimal or base64");

    km_secret_free(&value.bytes);
    return err;
}

static enum km_err handle_write(struct agent *agent, const struct agent_request *request,
                                json_t **ret, struct km_error *error)
{
    static const struct agent_parameter known_options[] = {{"cas", AGENT_NUMBER}, {0}};
    json_t *fields = json_object_get(request->parameters, "data");
    json_t *options = json_object_get(request->parameters, "options");
    const char *plain = json_string_value(json_object_get(fields, PLAIN_FIELD));
    bool is_plain = plain && plain[0] != '\0' &&
                    strlen(plain) == agent_bytes(fields, PLAIN_FIELD).len &&
                    json_object_size(fields) == 1;
    CLUSTER_AUTO_FREE Kmw__Reply *reply = NULL;
    const Kmw__Object *stored = NULL;

    if (json_object_size(fields) == 0)
        return km_fail(error, KM_ERR_ARG, "expected `data` with at least one field");
    if (options && agent_convert(options, known_options, error) != KM_OK)
        return KM_ERR_ARG;

    size_t flags = JSON_COMPACT | cli_json_precision(fields);
    char *text = is_plain ? strdup(plain) : json_dumps(fields, flags);
    if (!text)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    const struct secret_update update = {
        .data = (const uint8_t *)text,
        .len = strlen(text),
        .has_fields = !is_plain,
        .checks_version = json_object_get(options, "cas") != NULL,
        .expected_version = agent_number(options, "cas"),
    };
    enum km_err err = secret_put(agent->login, request->name, &update, &reply, &stored, error);

    km_wipe(text, update.len);
    free(text);

    /* Percona Server for MongoDB looks for these words, and then tries again. */
    if (err == KM_ERR_EXISTS)
        return km_fail(error, err, "check-and-set parameter did not match the current version");
    if (err)
        return err;

    *ret = json_pack("{s:I}", "version", (json_int_t)stored->key_version);
    return KM_OK;
}

static enum km_err handle_delete(struct agent *agent, const struct agent_request *request,
                                 json_t **ret, struct km_error *error)
{
    const struct secret_update update = {
        .data = (const uint8_t *)KM_SECRET_NO_FIELDS,
        .len = strlen(KM_SECRET_NO_FIELDS),
        .has_fields = true,
    };
    struct secret_value value = {0};
    CLUSTER_AUTO_FREE Kmw__Reply *reply = NULL;
    const Kmw__Object *stored = NULL;

    *ret = json_null();

    enum km_err err = secret_get(agent->login, request->name, SECRET_CURRENT, &value, error);
    if (err)
        return err == KM_ERR_NOT_FOUND ? KM_OK : err;

    km_secret_free(&value.bytes);

    return secret_put(agent->login, request->name, &update, &reply, &stored, error);
}

static enum km_err handle_metadata(struct agent *agent, const struct agent_request *request,
                                   json_t **ret, struct km_error *error)
{
    CLUSTER_AUTO_FREE Kmw__Reply *reply = NULL;

    enum km_err err = secret_show(agent->login, request->name, &reply, error);
    if (err)
        return err;

    const Kmw__KeyShowReply *show = reply->key_show;
    json_int_t current = 0;

    for (size_t i = 0; i < show->n_versions; i++)
        if (show->versions[i]->is_current)
            current = show->versions[i]->key_version;

    *ret =
        json_pack("{s:I, s:I, s:i}", "current_version", current, "oldest_version",
                  (json_int_t)show->versions[0]->key_version, "max_versions", AGENT_MAX_VERSIONS);
    return KM_OK;
}

/* Returns the names below a directory, or NULL if memory runs out. A subdirectory appears once,
 * with a final slash. */
static json_t *children_of(const struct secret_list *list, size_t directory_len)
{
    json_t *names = json_array();
    const char *previous = "";

    for (size_t i = 0; i < list->n; i++) {
        const char *name = list->entries[i].name + directory_len;
        const char *slash = strchr(name, '/');
        size_t len = slash ? (size_t)(slash + 1 - name) : strlen(name);

        if (slash && strncmp(name, previous, len) == 0)
            continue;
        if (json_array_append_new(names, json_stringn(name, len)) != 0) {
            json_decref(names);
            return NULL;
        }

        previous = name;
    }

    return names;
}

static void omit_destroyed(struct secret_list *list)
{
    size_t n = 0;

    for (size_t i = 0; i < list->n; i++) {
        if (list->entries[i].is_destroyed)
            free(list->entries[i].name);
        else
            list->entries[n++] = list->entries[i];
    }

    list->n = n;
}

static enum km_err handle_list(struct agent *agent, const struct agent_request *request,
                               json_t **ret, struct km_error *error)
{
    struct secret_list list = {0};
    size_t len = strlen(request->name);
    bool needs_slash = len > 0 && request->name[len - 1] != '/';
    char *directory = NULL;

    if (asprintf(&directory, "%s%s", request->name, needs_slash ? "/" : "") < 0)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    enum km_err err = secret_list(agent->login, directory, &list, error);
    omit_destroyed(&list);
    if (!err && list.n == 0)
        err = km_fail(error, KM_ERR_NOT_FOUND, "there are no secrets in this directory");
    if (!err)
        *ret = json_pack("{s:o}", "keys", children_of(&list, strlen(directory)));

    secret_list_fini(&list);
    free(directory);
    return err;
}

static enum km_err handle_read(struct agent *agent, const struct agent_request *request,
                               json_t **ret, struct km_error *error)
{
    if (agent_is_mariadb_read(request->input))
        return agent_mariadb_read(agent, request, ret, error);
    return agent_kv_read(agent, request, ret, error);
}

/* This must not depend on the cluster: Percona takes a failure to mean version 1 of the API. */
static enum km_err handle_config(struct agent *agent, const struct agent_request *request,
                                 json_t **ret, struct km_error *error)
{
    (void)agent;
    (void)request;
    (void)error;

    *ret = json_pack("{s:i, s:b, s:s}", "max_versions", AGENT_MAX_VERSIONS, "cas_required", false,
                     "delete_version_after", "0s");
    return KM_OK;
}

static const struct agent_parameter read_parameters[] = {{"version", AGENT_NUMBER}, {0}};
static const struct agent_parameter write_parameters[] = {
    {"data", AGENT_OBJECT},
    {"options", AGENT_OBJECT},
    {0},
};

const struct agent_route agent_kv_routes[] = {
    {"GET", "@/config", handle_config, NULL},
    {"GET", "@/data/*", handle_read, read_parameters},
    {"POST", "@/data/*", handle_write, write_parameters},
    {"DELETE", "@/data/*", handle_delete, NULL},
    {"GET", "@/metadata/*", handle_metadata, NULL},
    {"LIST", "@/metadata", handle_list, NULL},
    {"LIST", "@/metadata/*", handle_list, NULL},
    {0},
};
