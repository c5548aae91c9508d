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
#include <time.h>

#define ATTEMPTS_MAX 16 /* of a change that conflicts with other writers */
#define TURN_WAIT_S 30

#define EMPTY_FIELDS "{ }" /* without the space, it would be KM_SECRET_NO_FIELDS */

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
    struct secret_value value = {0};

    KM_TRY(secret_get(login, name, version, &value, error));

    json_t *fields = fields_of(&value);
    km_secret_free(&value.bytes);
    if (!fields)
        return km_fail(error, KM_ERR_ARG,
                       "the secret is binary; store it in hexadecimal or base64");

    *ret = json_pack("{s:o, s:o}", "data", fields, "metadata",
                     kv_describe(value.version, value.created_ms));
    return *ret ? KM_OK : km_fail(error, KM_ERR_NOMEM, "out of memory");
}

static enum km_err handle_read(struct agent *agent, const struct agent_request *request,
                               json_t **ret, struct km_error *error)
{
    uint32_t version = agent_number(request->parameters, "version");
    json_t *metadata = NULL;
    enum km_err err;

    if (agent_is_mariadb_read(request->input))
        return agent_mariadb_read(agent, request, ret, error);

    /* The usual read takes one request to the cluster; only the others need the history. */
    if (version == SECRET_CURRENT) {
        err = kv_read(agent->login, request->name, version, ret, error);
        if (err != KM_ERR_NOT_FOUND)
            return err;
    }

    err = kv_check_not_deleted(agent->login, request->name, version, &metadata, error);
    if (metadata)
        *ret = json_pack("{s:n, s:o}", "data", "metadata", metadata);
    if (err)
        return err;

    return kv_read(agent->login, request->name, version, ret, error);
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
    char *text = json_object_size(fields) > 0 ? json_dumps(fields, flags) : strdup(EMPTY_FIELDS);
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
        return km_fail(error, err, VERSION_MISMATCH);
    if (!err)
        *ret = kv_describe(stored->key_version, stored->created_ms);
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
        return km_fail(error, KM_ERR_ARG, "`data` is missing; put the secret's fields there");

    /* Vault takes a null `cas` as 0, so note its presence before the conversion removes it. */
    ret->checks_version = json_object_get(options, "cas") != NULL;
    if (options && agent_convert(options, known_options, error) != KM_OK)
        return KM_ERR_ARG;

    ret->expected_version = agent_number(options, "cas");
    return KM_OK;
}

/* As store, but `update` expects what Vault calls the current version. The cluster also counts a
 * marker and abandoned versions after that one, so a mismatch is retried with the number of the
 * cluster's newest version. */
static enum km_err store_after_latest(struct login *login, const char *name, json_t *fields,
                                      struct secret_update update, bool may_be_deleted,
                                      json_t **ret, struct km_error *error)
{
    KM_CLEANUP(kv_history_fini) struct kv_history history = {0};

    enum km_err err = store(login, name, fields, update, ret, error);
    if (err != KM_ERR_EXISTS)
        return err;

    err = kv_history_init(login, name, &history, error);
    if (err && err != KM_ERR_NOT_FOUND)
        return err;
    if (history.waiting != 0)
        return km_fail(error, KM_ERR_EXISTS, VERSION_MISMATCH "; version %u waits for a backup",
                       history.waiting);

    bool is_expected = !err && history.latest->key_version == update.expected_version;
    bool is_deleted = history.deleted_ms != 0;
    if (!is_expected || (is_deleted && !may_be_deleted))
        return km_fail(error, KM_ERR_EXISTS, VERSION_MISMATCH);

    update.expected_version = history.newest;
    return store(login, name, fields, update, ret, error);
}

static enum km_err handle_write(struct agent *agent, const struct agent_request *request,
                                json_t **ret, struct km_error *error)
{
    struct secret_update update = {0};
    json_t *fields = NULL;

    KM_TRY(parse_write(request, &fields, &update, error));

    return store_after_latest(agent->login, request->name, fields, update,
                              true /* may_be_deleted */, ret, error);
}

/* Merges `patch` into `target`, which may be NULL (RFC 7386). Returns a new reference, or NULL if
 * memory runs out. Jansson's parser limits the depth. */
static json_t *merge(json_t *target, json_t *patch)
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
        else if (json_object_set_new(result, name, merge(json_object_get(result, name), value)) !=
                 0)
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
    KM_TRY(kv_check_not_deleted(agent->login, request->name, SECRET_CURRENT, ret, error));
    KM_TRY(kv_read(agent->login, request->name, SECRET_CURRENT, &old, error));

    uint32_t version = agent_number(json_object_get(old, "metadata"), "version");
    if (update.checks_version && update.expected_version != version)
        return km_fail(error, KM_ERR_ARG, VERSION_MISMATCH);

    json_auto_t *fields = merge(json_object_get(old, "data"), patch);
    if (!fields)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    update.checks_version = true;
    update.expected_version = version;
    return store_after_latest(agent->login, request->name, fields, update,
                              false /* may_be_deleted */, ret, error);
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

    KM_TRY(secret_list(agent->login, directory, &list, error));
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
    const struct timespec deadline = {.tv_sec = time(NULL) + TURN_WAIT_S};
    enum km_err err = KM_ERR_EXISTS;

    /* The deadline keeps requests from piling up during an outage. */
    if (pthread_mutex_timedlock(&turn, &deadline) != 0)
        return km_fail(error, KM_ERR_TIMEOUT, "other changes of secrets took too long; try again");

    for (int i = 0; i < ATTEMPTS_MAX && err == KM_ERR_EXISTS; i++)
        err = attempt(agent, request, ret, error);

    pthread_mutex_unlock(&turn);
    return err;
}

#define DEFINE_EXCLUSIVE(name, attempt)                                               \
    static enum km_err name(struct agent *agent, const struct agent_request *request, \
                            json_t **ret, struct km_error *error)                     \
    {                                                                                 \
        return run_exclusively(attempt, agent, request, ret, error);                  \
    }

DEFINE_EXCLUSIVE(handle_patch, patch_once)
DEFINE_EXCLUSIVE(handle_delete, kv_handle_delete)
DEFINE_EXCLUSIVE(handle_undelete, kv_handle_undelete)
DEFINE_EXCLUSIVE(handle_destroy, kv_handle_destroy)

/* There are no settings to change, and agent_convert has refused all but Vault's defaults. */
static enum km_err handle_settings(struct agent *agent, const struct agent_request *request,
                                   json_t **ret, struct km_error *error)
{
    (void)agent;
    (void)request;
    (void)error;

    *ret = json_null();
    return KM_OK;
}

static const struct agent_parameter version_parameters[] = {{"versions", AGENT_NUMBERS}, {0}};
static const struct agent_parameter read_parameters[] = {{"version", AGENT_NUMBER}, {0}};
static const struct agent_parameter write_parameters[] = {
    {"data", AGENT_OBJECT},
    {"options", AGENT_OBJECT},
    {0},
};

const struct agent_route agent_kv_routes[] = {
    {"GET", "@/config", kv_handle_config, NULL},
    {"POST", "@/config", handle_settings, NULL},
    {"GET", "@/data/*", handle_read, read_parameters},
    {"POST", "@/data/*", handle_write, write_parameters},
    {"PATCH", "@/data/*", handle_patch, write_parameters},
    {"DELETE", "@/data/*", handle_delete, NULL},
    {"POST", "@/delete/*", handle_delete, version_parameters},
    {"POST", "@/undelete/*", handle_undelete, version_parameters},
    {"POST", "@/destroy/*", handle_destroy, version_parameters},
    {"GET", "@/metadata/*", kv_handle_metadata, NULL},
    {"POST", "@/metadata/*", handle_settings, NULL},
    {"PATCH", "@/metadata/*", handle_settings, NULL},
    {"DELETE", "@/metadata/*", handle_destroy, NULL},
    {"LIST", "@/metadata", handle_list, NULL},
    {"LIST", "@/metadata/*", handle_list, NULL},
    {0},
};
