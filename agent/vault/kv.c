/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads, writes and lists secrets through version 2 of Vault's key-value API. A plain secret has
 * the single field `data`; any other set of fields is stored as a JSON object. Any thread.
 */
#include "config.h"

#include "agent/vault/kv.h"

#include "common/program/values.h"
#include "common/util/try.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <time.h>

#define ATTEMPTS_MAX 16 /* of a change that conflicts with other writers */
#define TURN_WAIT_S 30

/* Percona Server for MongoDB looks for these words, and then tries again. */
#define VERSION_MISMATCH "check-and-set parameter did not match the current version"

/* --- reading --- */

/* Returns NULL if JSON cannot represent the value. */
static json_t *fields_of(const struct secret_value *value)
{
    const char *text = (const char *)value->bytes.data;

    if (value->has_fields)
        return json_loadb(text, value->bytes.len, JSON_ALLOW_NUL, NULL);
    return json_pack("{s:s%}", KV_PLAIN_FIELD, text, value->bytes.len);
}

enum km_err kv_read(struct login *login, const char *name, uint32_t version, json_t **ret,
                    struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    const Kmw__Object *object = NULL;
    struct secret_value value = {0};

    KM_TRY(secret_get_described(login, name, version, &value, &reply, &object, error));

    json_t *fields = fields_of(&value);
    km_secret_free(&value.bytes);
    if (!fields)
        return km_fail(error, KM_ERR_ARG,
                       "the secret is binary" KM_REMEDY "store it in hexadecimal or base64");

    *ret = json_pack("{s:o, s:o}", "data", fields, "metadata", kv_describe(object));
    return *ret ? KM_OK : km_fail(error, KM_ERR_NOMEM, "out of memory");
}

static enum km_err handle_read(struct agent *agent, const struct agent_request *request,
                               json_t **ret, struct km_error *error)
{
    uint32_t version = agent_number(request->parameters, "version");

    if (agent_is_mariadb_name(request->name))
        return agent_mariadb_read(agent, request, ret, error);

    enum km_err err = kv_read(agent->login, request->name, version, ret, error);
    if (err != KM_ERR_NOT_FOUND)
        return err;

    json_t *metadata = kv_describe_deleted(agent->login, request->name, version);
    if (metadata)
        *ret = json_pack("{s:n, s:o}", "data", "metadata", metadata);
    return err;
}

/* --- writing --- */

/* Stores `fields` under the condition in `update`, and describes the new version. */
static enum km_err store(struct login *login, const char *name, json_t *fields,
                         struct secret_update update, json_t **ret, struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    const Kmw__Object *stored = NULL;

    /* Any other value under such a name could never be read. */
    if (agent_is_mariadb_name(name))
        KM_TRY(agent_mariadb_check_key(name, fields, error));

    size_t flags = JSON_COMPACT | km_json_precision(fields);
    char *text = json_dumps(fields, flags);
    if (!text)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    ProtobufCBinaryData value = agent_bytes(fields, KV_PLAIN_FIELD);
    update.has_fields = value.len == 0 || json_object_size(fields) > 1;
    if (update.has_fields)
        value = (ProtobufCBinaryData){strlen(text), (uint8_t *)text};

    update.data = value.data;
    update.len = value.len;
    enum km_err err = secret_put(login, name, &update, &reply, &stored, error);
    km_wipe(text, strlen(text));
    free(text);

    if (err == KM_ERR_EXISTS)
        return km_fail_amended(error, err, VERSION_MISMATCH ": %s", error->cause);
    if (!err)
        *ret = kv_describe(stored);
    return err;
}

/* Returns the fields of a POST or PATCH (borrowed), and its condition. */
static enum km_err parse_write(const struct agent_request *request, json_t **ret_fields,
                               struct secret_update *ret, struct km_error *error)
{
    static const struct agent_parameter known_options[] = {{"cas", AGENT_NUMBER}, {0}};
    json_t *options = json_object_get(request->parameters, "options");

    *ret_fields = json_object_get(request->parameters, "data");
    if (!*ret_fields)
        return km_fail(error, KM_ERR_ARG,
                       "`data` is missing" KM_REMEDY "put the secret's fields there");

    /* Vault takes a null `cas` as 0, so note its presence before the conversion removes it. */
    ret->checks_version = json_object_get(options, "cas") != NULL;
    if (options && agent_convert(options, known_options, error) != KM_OK)
        return KM_ERR_ARG;

    ret->expected_version = agent_number(options, "cas");
    return KM_OK;
}

static enum km_err handle_write(struct agent *agent, const struct agent_request *request,
                                json_t **ret, struct km_error *error)
{
    struct secret_update update = {0};
    json_t *fields = NULL;

    KM_TRY(parse_write(request, &fields, &update, error));

    return store(agent->login, request->name, fields, update, ret, error);
}

/* Jansson's parser limits the depth of the recursion. */
json_t *kv_merge(json_t *target, json_t *patch)
{
    const char *name = NULL;
    json_t *value = NULL;

    if (!json_is_object(patch))
        return json_incref(patch);

    json_auto_t *result = json_is_object(target) ? json_incref(target) : json_object();
    json_object_foreach(patch, name, value)
    {
        if (json_is_null(value))
            (void)json_object_del(result, name);
        else if (json_object_set_new(result, name,
                                     kv_merge(json_object_get(result, name), value)) != 0)
            return NULL;
    }

    return json_incref(result);
}

static enum km_err patch_once(struct agent *agent, const struct agent_request *request,
                              json_t **ret, struct km_error *error)
{
    struct secret_update update = {0};
    json_auto_t *old = NULL;
    json_t *patch = NULL;

    KM_TRY(parse_write(request, &patch, &update, error));

    enum km_err err = kv_read(agent->login, request->name, SECRET_CURRENT, &old, error);
    if (err == KM_ERR_NOT_FOUND)
        *ret = kv_describe_deleted(agent->login, request->name, SECRET_CURRENT);
    if (err)
        return err;

    uint32_t version = agent_number(json_object_get(old, "metadata"), "version");
    if (update.checks_version && update.expected_version != version)
        return km_fail(error, KM_ERR_ARG, VERSION_MISMATCH);

    json_auto_t *fields = kv_merge(json_object_get(old, "data"), patch);
    if (!fields)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    update.checks_version = true;
    update.expected_version = version;
    return store(agent->login, request->name, fields, update, ret, error);
}

/* --- listing --- */

/* Returns the names below a directory, or NULL if memory runs out. A subdirectory appears once,
 * with a final slash. */
static json_t *children_of(const struct secret_list *list, size_t directory_len)
{
    json_auto_t *names = json_array();
    const char *previous = "";

    for (size_t i = 0; i < list->n; i++) {
        const char *name = list->entries[i].name + directory_len;
        const char *slash = strchr(name, '/');
        size_t len = slash ? (size_t)(slash + 1 - name) : strlen(name);

        if (slash && strncmp(name, previous, len) == 0)
            continue;
        if (json_array_append_new(names, json_stringn(name, len)) != 0)
            return NULL;

        previous = name;
    }

    return KM_TAKE(names);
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
    KM_CLEANUP(secret_list_fini) struct secret_list list = {0};
    size_t len = strlen(request->name);
    bool needs_slash = len > 0 && request->name[len - 1] != '/';
    KM_CLEANUP(km_freep) char *directory = NULL;

    if (asprintf(&directory, "%s%s", request->name, needs_slash ? "/" : "") < 0)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    KM_TRY(secret_list(agent->login, directory, true /* folds_directories */, &list, error));
    omit_destroyed(&list);
    if (list.n == 0)
        return km_fail(error, KM_ERR_NOT_FOUND, "there are no secrets in this directory");

    *ret = json_pack("{s:o}", "keys", children_of(&list, strlen(directory)));
    return KM_OK;
}

/* --- routes --- */

/* Runs `attempt`, which reads a secret and then changes it, while no other such handler runs.
 * Repeats it if it fails with KM_ERR_EXISTS because another writer came between. Errors: those of
 * `attempt`, or KM_ERR_TIMEOUT if its turn does not come. */
static enum km_err run_exclusively(agent_handler_fn *attempt, struct agent *agent,
                                   const struct agent_request *request, json_t **ret,
                                   struct km_error *error)
{
    static pthread_mutex_t turn = PTHREAD_MUTEX_INITIALIZER;
    const time_t start = time(NULL);
    enum km_err err = KM_ERR_EXISTS;

    /* The deadline keeps requests from piling up during an outage. */
    while (pthread_mutex_timedlock(&turn, &(struct timespec){.tv_sec = time(NULL) + 1}) != 0)
        if (time(NULL) - start > MAX(TURN_WAIT_S, login_longest_call_ms(agent->login) / 1000))
            return km_fail(error, KM_ERR_TIMEOUT,
                           "other changes of secrets took too long" KM_REMEDY "try again");

    for (int i = 0; i < ATTEMPTS_MAX && err == KM_ERR_EXISTS; i++)
        err = attempt(agent, request, ret, error);

    pthread_mutex_unlock(&turn);
    return err;
}

static enum km_err handle_patch(struct agent *agent, const struct agent_request *request,
                                json_t **ret, struct km_error *error)
{
    return run_exclusively(patch_once, agent, request, ret, error);
}

static enum km_err handle_patch_metadata(struct agent *agent, const struct agent_request *request,
                                         json_t **ret, struct km_error *error)
{
    return run_exclusively(kv_handle_patch_metadata, agent, request, ret, error);
}

static const struct agent_parameter version_parameters[] = {{"versions", AGENT_NUMBERS}, {0}};
static const struct agent_parameter read_parameters[] = {{"version", AGENT_NUMBER}, {0}};
static const struct agent_parameter write_parameters[] = {
    {"data", AGENT_OBJECT},
    {"options", AGENT_OBJECT},
    {"metadata", AGENT_ANY}, /* from a read that is sent back */
    {0},
};
static const struct agent_parameter config_parameters[] = {{"max_versions", AGENT_NUMBER}, {0}};
static const struct agent_parameter metadata_parameters[] = {
    {"custom_metadata", AGENT_OBJECT},
    {"max_versions", AGENT_NUMBER},

    /* From a read that is sent back: */
    {"created_time", AGENT_ANY},
    {"updated_time", AGENT_ANY},
    {"current_version", AGENT_ANY},
    {"oldest_version", AGENT_ANY},
    {"versions", AGENT_ANY},
    {0},
};

const struct agent_route agent_kv_routes[] = {
    {"GET", "@/config", kv_handle_read_config, NULL},
    {"POST", "@/config", kv_handle_write_config, config_parameters},
    {"GET", "@/data/*", handle_read, read_parameters},
    {"POST", "@/data/*", handle_write, write_parameters},
    {"PATCH", "@/data/*", handle_patch, write_parameters},
    {"DELETE", "@/data/*", kv_handle_delete_current, NULL},
    {"POST", "@/delete/*", kv_handle_delete, version_parameters},
    {"POST", "@/undelete/*", kv_handle_undelete, version_parameters},
    {"POST", "@/destroy/*", kv_handle_destroy, version_parameters},
    {"GET", "@/metadata/*", kv_handle_read_metadata, NULL},
    {"POST", "@/metadata/*", kv_handle_write_metadata, metadata_parameters},
    {"PATCH", "@/metadata/*", handle_patch_metadata, metadata_parameters},
    {"DELETE", "@/metadata/*", kv_handle_destroy_all, NULL},
    {"LIST", "@/metadata", handle_list, NULL},
    {"LIST", "@/metadata/*", handle_list, NULL},
    {0},
};
