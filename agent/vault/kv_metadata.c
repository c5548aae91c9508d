/* SPDX-License-Identifier: Apache-2.0
 *
 * Vault's metadata and settings of secrets. The cluster stores the custom metadata as a JSON
 * object. The settings are constant, and a client may only write them back. Any thread.
 */
#include "agent/vault/kv.h"

#include "common/util/clock.h"
#include "common/util/try.h"

/* Clients refuse to write beyond `max_versions`, because Vault then drops the oldest version. The
 * cluster never does. A secret's own limit is 0, which stands for this one of the mount; Terraform
 * would plan to remove any other. */
#define MAX_VERSIONS INT32_MAX

/* --- reading --- */

static json_t *time_of(uint64_t utc_ms)
{
    char text[KM_UTC_TEXT_MAX];

    return json_string(km_utc_format(utc_ms, text));
}

/* Takes both objects, and returns one with the members of both, or NULL if memory runs out. */
static json_t *join(json_t *first, json_t *second)
{
    if (json_object_update_new(first, second) == 0)
        return first;

    json_decref(first);
    return NULL;
}

/* Returns null if there are none. Another client of the cluster may have stored any bytes. */
static json_t *decode_custom_metadata(ProtobufCBinaryData stored)
{
    json_auto_t *object = json_loadb((const char *)stored.data, stored.len, JSON_ALLOW_NUL, NULL);

    return json_is_object(object) ? KM_TAKE(object) : json_null();
}

json_t *kv_describe(const Kmw__Object *version)
{
    return json_pack("{s:I, s:o, s:s, s:b, s:o}", "version", (json_int_t)version->key_version,
                     "created_time", time_of(version->created_ms), "deletion_time", "", "destroyed",
                     false, "custom_metadata", decode_custom_metadata(version->custom_metadata));
}

/* Also true during the waiting period. */
static bool is_destroyed(const Kmw__KeyInfo *version)
{
    return version->state == KMW__KEY_STATE__KEY_DESTROYED || version->erase_ms != 0;
}

static json_t *describe_state(const Kmw__KeyInfo *version)
{
    json_t *deleted = version->deleted_ms != 0 ? time_of(version->deleted_ms) : json_string("");

    return json_pack("{s:o, s:o, s:b}", "created_time", time_of(version->created_ms),
                     "deletion_time", deleted, "destroyed", is_destroyed(version));
}

json_t *kv_describe_deleted(struct login *login, const char *name, uint32_t number)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    struct km_error error = {0};

    if (secret_show(login, name, &reply, &error) != KM_OK)
        return NULL;

    const Kmw__KeyShowReply *show = reply->key_show;
    for (size_t i = 0; i < show->n_versions; i++) {
        const Kmw__KeyInfo *version = show->versions[i];
        bool is_named =
            number == SECRET_CURRENT ? version->is_current : version->key_version == number;

        if (is_named && (version->deleted_ms != 0 || is_destroyed(version)))
            return join(json_pack("{s:I, s:o}", "version", (json_int_t)version->key_version,
                                  "custom_metadata", decode_custom_metadata(show->custom_metadata)),
                        describe_state(version));
    }

    return NULL;
}

static json_t *describe_settings(int max_versions)
{
    return json_pack("{s:i, s:b, s:s}", "max_versions", max_versions, "cas_required", false,
                     "delete_version_after", "0s");
}

/* This must not depend on the cluster: Percona takes a failure to mean version 1 of the API. */
enum km_err kv_handle_read_config(struct agent *agent, const struct agent_request *request,
                                  json_t **ret, struct km_error *error)
{
    (void)agent;
    (void)request;
    (void)error;

    *ret = describe_settings(MAX_VERSIONS);
    return KM_OK;
}

enum km_err kv_handle_read_metadata(struct agent *agent, const struct agent_request *request,
                                    json_t **ret, struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    json_auto_t *versions = json_object();
    uint64_t created_ms = 0;
    uint64_t updated_ms = 0;
    uint32_t current = 0;

    KM_TRY(secret_show(agent->login, request->name, &reply, error));

    const Kmw__KeyShowReply *show = reply->key_show;
    for (size_t i = 0; i < show->n_versions; i++) {
        const Kmw__KeyInfo *version = show->versions[i];
        char number[16];

        /* An erased version has no time, so use the first and the last that remain. */
        if (created_ms == 0)
            created_ms = version->created_ms;
        if (version->created_ms != 0)
            updated_ms = version->created_ms;
        if (version->is_current)
            current = version->key_version;

        snprintf(number, sizeof(number), "%u", version->key_version);
        if (json_object_set_new(versions, number, describe_state(version)) != 0)
            return km_fail(error, KM_ERR_NOMEM, "out of memory");
    }

    json_t *metadata =
        json_pack("{s:I, s:I, s:o, s:o, s:o, s:O}", "current_version", (json_int_t)current,
                  "oldest_version", (json_int_t)show->versions[0]->key_version, "created_time",
                  time_of(created_ms), "updated_time", time_of(updated_ms), "custom_metadata",
                  decode_custom_metadata(show->custom_metadata), "versions", versions);
    *ret = join(metadata, describe_settings(0 /* max_versions */));
    return KM_OK;
}

/* --- writing --- */

/* agent_convert has refused the other settings, unless they have Vault's defaults. */
static enum km_err check_settings(const struct agent_request *request, struct km_error *error)
{
    uint32_t max_versions = agent_number(request->parameters, "max_versions");

    if (max_versions != 0 && max_versions != MAX_VERSIONS)
        return km_fail(error, KM_ERR_ARG,
                       "the cluster drops no versions" KM_REMEDY "omit `max_versions`");
    return KM_OK;
}

enum km_err kv_handle_write_config(struct agent *agent, const struct agent_request *request,
                                   json_t **ret, struct km_error *error)
{
    (void)agent;
    KM_TRY(check_settings(request, error));

    *ret = json_null();
    return KM_OK;
}

static enum km_err store_custom_metadata(struct login *login, const char *name, json_t *custom,
                                         struct km_error *error)
{
    const char *key = NULL;
    json_t *value = NULL;

    /* Other clients could not decode anything else. */
    json_object_foreach(custom, key, value)
    {
        if (!json_is_string(value))
            return km_fail(error, KM_ERR_ARG, "the values of `custom_metadata` must be strings");
    }

    if (json_object_size(custom) == 0)
        return secret_annotate(login, name, "", error);

    KM_CLEANUP(km_freep) char *text = json_dumps(custom, JSON_COMPACT | JSON_SORT_KEYS);
    if (!text)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");
    return secret_annotate(login, name, text, error);
}

enum km_err kv_handle_write_metadata(struct agent *agent, const struct agent_request *request,
                                     json_t **ret, struct km_error *error)
{
    json_t *custom = json_object_get(request->parameters, "custom_metadata");

    KM_TRY(check_settings(request, error));

    *ret = json_null();
    return custom ? store_custom_metadata(agent->login, request->name, custom, error) : KM_OK;
}

enum km_err kv_handle_patch_metadata(struct agent *agent, const struct agent_request *request,
                                     json_t **ret, struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    json_t *patch = json_object_get(request->parameters, "custom_metadata");

    KM_TRY(check_settings(request, error));
    KM_TRY(secret_show(agent->login, request->name, &reply, error));

    *ret = json_null();
    if (!patch)
        return KM_OK;

    json_auto_t *old = decode_custom_metadata(reply->key_show->custom_metadata);
    json_auto_t *custom = kv_merge(old, patch);
    if (!custom)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");
    return store_custom_metadata(agent->login, request->name, custom, error);
}
