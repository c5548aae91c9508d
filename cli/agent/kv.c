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
        return json_loadb(text, value->bytes.len, 0, NULL);
    return json_pack("{s:s%}", PLAIN_FIELD, text, value->bytes.len);
}

/* Takes `fields`. NULL stands for a deleted secret. */
static json_t *describe_version(const struct secret_value *value, json_t *fields)
{
    char created[KM_UTC_TEXT_MAX];

    km_utc_format(value->created_ms, created);
    return json_pack("{s:{s:o?, s:{s:I, s:s, s:s, s:b}}}", "data", "data", fields, "metadata",
                     "version", (json_int_t)value->version, "created_time", created,
                     "deletion_time", fields ? "" : created, "destroyed", false);
}

enum km_err agent_kv_read(struct login *login, const struct agent_request *request, json_t **ret,
                          struct km_error *error)
{
    struct secret_value value = {0};
    json_t *fields = NULL;

    enum km_err err = secret_get(login, request->name, request->version, &value, error);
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

enum km_err agent_kv_write(struct login *login, const struct agent_request *request, json_t **ret,
                           struct km_error *error)
{
    const char *plain = json_string_value(json_object_get(request->fields, PLAIN_FIELD));
    bool is_plain = plain && plain[0] != '\0' && json_object_size(request->fields) == 1;
    CLUSTER_AUTO_FREE Kmw__Reply *reply = NULL;
    const Kmw__Object *stored = NULL;

    size_t flags = JSON_COMPACT | cli_json_precision(request->fields);
    char *text = is_plain ? strdup(plain) : json_dumps(request->fields, flags);
    if (!text)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    const struct secret_update update = {
        .data = (const uint8_t *)text,
        .len = strlen(text),
        .has_fields = !is_plain,
        .checks_version = request->checks_version,
        .expected_version = request->version,
    };
    enum km_err err = secret_put(login, request->name, &update, &reply, &stored, error);

    km_wipe(text, update.len);
    free(text);

    /* Percona Server for MongoDB looks for these words, and then tries again. */
    if (err == KM_ERR_EXISTS)
        return km_fail(error, err, "check-and-set parameter did not match the current version");
    if (err)
        return err;

    *ret = json_pack("{s:{s:I}}", "data", "version", (json_int_t)stored->key_version);
    return KM_OK;
}

enum km_err agent_kv_delete(struct login *login, const struct agent_request *request,
                            struct km_error *error)
{
    const struct secret_update update = {
        .data = (const uint8_t *)KM_SECRET_NO_FIELDS,
        .len = strlen(KM_SECRET_NO_FIELDS),
        .has_fields = true,
    };
    struct secret_value value = {0};
    CLUSTER_AUTO_FREE Kmw__Reply *reply = NULL;
    const Kmw__Object *stored = NULL;

    enum km_err err = secret_get(login, request->name, SECRET_CURRENT, &value, error);
    if (err)
        return err == KM_ERR_NOT_FOUND ? KM_OK : err;

    km_secret_free(&value.bytes);

    return secret_put(login, request->name, &update, &reply, &stored, error);
}

enum km_err agent_kv_metadata(struct login *login, const struct agent_request *request,
                              json_t **ret, struct km_error *error)
{
    CLUSTER_AUTO_FREE Kmw__Reply *reply = NULL;

    enum km_err err = secret_show(login, request->name, &reply, error);
    if (err)
        return err;

    const Kmw__KeyShowReply *show = reply->key_show;
    json_int_t current = 0;

    for (size_t i = 0; i < show->n_versions; i++)
        if (show->versions[i]->is_current)
            current = show->versions[i]->key_version;

    *ret =
        json_pack("{s:{s:I, s:I, s:i}}", "data", "current_version", current, "oldest_version",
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

enum km_err agent_kv_list(struct login *login, const struct agent_request *request, json_t **ret,
                          struct km_error *error)
{
    struct secret_list list = {0};
    size_t len = strlen(request->name);
    bool needs_slash = len > 0 && request->name[len - 1] != '/';
    char *directory = NULL;

    if (asprintf(&directory, "%s%s", request->name, needs_slash ? "/" : "") < 0)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    enum km_err err = secret_list(login, directory, &list, error);
    omit_destroyed(&list);
    if (!err && list.n == 0)
        err = km_fail(error, KM_ERR_NOT_FOUND, "there are no secrets in this directory");
    if (!err)
        *ret = json_pack("{s:{s:o}}", "data", "keys", children_of(&list, strlen(directory)));

    secret_list_fini(&list);
    free(directory);
    return err;
}
