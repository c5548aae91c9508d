/* SPDX-License-Identifier: Apache-2.0
 *
 * Deletes, undeletes and destroys the versions of a secret. The servers hold these states, and
 * apply their approvals and waiting periods. Any thread.
 */
#include "agent/vault/kv.h"

#include "common/util/try.h"

typedef enum km_err change_fn(struct login *login, const char *name, uint32_t version, bool cancels,
                              struct km_error *error);

/* MariaDB's tables, logs and backups can need any version, so a bearer token takes none away. */
static enum km_err refuse_mariadb_key(const char *name, struct km_error *error)
{
    if (agent_is_mariadb_name(name))
        return km_fail(error, KM_ERR_DENIED,
                       "a secret whose name is a number is a key for MariaDB, which the agent "
                       "never deletes or destroys" KM_REMEDY "see docs/reference/databases.md");
    return KM_OK;
}

/* As in Vault, changing what does not exist succeeds. But the servers also report a secret as
 * missing if the policy hides it, and that must not look like a deletion. */
static enum km_err ignore_missing(struct login *login, const char *name, enum km_err err,
                                  struct km_error *error)
{
    if (err != KM_ERR_NOT_FOUND)
        return err;

    *error = (struct km_error){0};
    return secret_check_access(login, name, error);
}

static bool contains(const json_t *numbers, uint32_t number)
{
    for (size_t i = 0; i < json_array_size(numbers); i++)
        if (json_integer_value(json_array_get(numbers, i)) == number)
            return true;
    return false;
}

/* Applies `change` to those of the request's `versions` that exist. The current version comes
 * after the older ones, so that it stays as it is if one of them is refused. */
static enum km_err change_versions(struct login *login, const struct agent_request *request,
                                   change_fn *change, bool cancels, struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    const json_t *numbers = json_object_get(request->parameters, "versions");

    if (json_array_size(numbers) == 0)
        return km_fail(error, KM_ERR_ARG,
                       "`versions` is missing or empty" KM_REMEDY "name at least one");

    enum km_err err = secret_show(login, request->name, &reply, error);
    if (err)
        return ignore_missing(login, request->name, err, error);

    for (size_t i = 0; i < reply->key_show->n_versions; i++) {
        uint32_t number = reply->key_show->versions[i]->key_version;

        if (!contains(numbers, number))
            continue;

        /* The secret is visible, so a version that is not found is destroyed. */
        err = change(login, request->name, number, cancels, error);
        if (err && err != KM_ERR_NOT_FOUND)
            return err;
        *error = (struct km_error){0};
    }

    return KM_OK;
}

enum km_err kv_handle_delete_current(struct agent *agent, const struct agent_request *request,
                                     json_t **ret, struct km_error *error)
{
    KM_TRY(refuse_mariadb_key(request->name, error));

    enum km_err err =
        secret_delete(agent->login, request->name, SECRET_CURRENT, false /* cancels */, error);

    *ret = json_null();
    return ignore_missing(agent->login, request->name, err, error);
}

enum km_err kv_handle_delete(struct agent *agent, const struct agent_request *request, json_t **ret,
                             struct km_error *error)
{
    KM_TRY(refuse_mariadb_key(request->name, error));

    *ret = json_null();
    return change_versions(agent->login, request, secret_delete, false /* cancels */, error);
}

enum km_err kv_handle_undelete(struct agent *agent, const struct agent_request *request,
                               json_t **ret, struct km_error *error)
{
    *ret = json_null();
    return change_versions(agent->login, request, secret_delete, true /* cancels */, error);
}

static enum km_err destroy_version(struct login *login, const char *name, uint32_t version,
                                   bool cancels, struct km_error *error)
{
    uint64_t erase_ms = 0;

    return secret_destroy(login, name, version, cancels, &erase_ms, error);
}

enum km_err kv_handle_destroy(struct agent *agent, const struct agent_request *request,
                              json_t **ret, struct km_error *error)
{
    KM_TRY(refuse_mariadb_key(request->name, error));

    *ret = json_null();
    return change_versions(agent->login, request, destroy_version, false /* cancels */, error);
}

enum km_err kv_handle_destroy_all(struct agent *agent, const struct agent_request *request,
                                  json_t **ret, struct km_error *error)
{
    KM_TRY(refuse_mariadb_key(request->name, error));

    enum km_err err = destroy_version(agent->login, request->name, 0 /* all versions */,
                                      false /* cancels */, error);

    *ret = json_null();
    return ignore_missing(agent->login, request->name, err, error);
}
