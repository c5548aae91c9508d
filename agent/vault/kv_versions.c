/* SPDX-License-Identifier: Apache-2.0
 *
 * Maps Vault's deletion and metadata onto the versions of a secret. Clients expect to be able to
 * undo a deletion at any time, so it destroys nothing: it adds a marker, which is a version without
 * fields. They never see a marker; while one is current, the version before it appears deleted.
 * Destruction is the cluster's own, with its approvals and waiting periods. Any thread.
 */
#include "agent/vault/kv.h"

#include "common/util/clock.h"
#include "common/util/try.h"

#include <string.h>

/* Clients refuse to write beyond `max_versions`, because Vault then drops the oldest version. The
 * cluster never does. */
#define MAX_VERSIONS INT32_MAX

/* --- the history --- */

static bool is_marker(const struct kv_history *history, const Kmw__KeyInfo *version)
{
    for (size_t i = 0; i < history->markers.n; i++)
        if (history->markers.entries[i].number == version->key_version)
            return true;
    return false;
}

static bool is_erased(const Kmw__KeyInfo *version)
{
    return version->state == KMW__KEY_STATE__KEY_DESTROYED;
}

/* Also true during the waiting period. */
static bool is_destroyed(const Kmw__KeyInfo *version)
{
    return is_erased(version) || version->erase_ms != 0;
}

/* Returns NULL if there is no such version, or if it is a marker. Unlike key_find_version, this
 * also finds an erased version, whose metadata clients expect. */
static const Kmw__KeyInfo *find_version(const struct kv_history *history, uint32_t number)
{
    const Kmw__KeyShowReply *show = history->reply->key_show;

    for (size_t i = 0; i < show->n_versions; i++)
        if (show->versions[i]->key_version == number && !is_marker(history, show->versions[i]))
            return show->versions[i];
    return NULL;
}

enum km_err kv_history_init(struct login *login, const char *name, struct kv_history *ret,
                            struct km_error *error)
{
    /* Read the markers last, or a marker that is added in between would look like a value. */
    KM_TRY(secret_show(login, name, &ret->reply, error));
    KM_TRY(secret_list_markers(login, name, &ret->markers, error));

    const Kmw__KeyShowReply *show = ret->reply->key_show;

    ret->latest = show->versions[0];
    for (size_t i = 0; i < show->n_versions; i++) {
        const Kmw__KeyInfo *version = show->versions[i];

        ret->newest = version->key_version;
        if (ret->current != 0) { /* this version is newer than the current one */
            if (!is_destroyed(version) && version->state != KMW__KEY_STATE__KEY_COMPROMISED)
                ret->waiting = version->key_version;
            continue;
        }

        /* A later version overtook this one, so it has never been the secret's value. */
        if (version->is_prepared)
            continue;

        if (version->is_current)
            ret->current = version->key_version;

        if (!is_marker(ret, version))
            ret->latest = version;
        else if (version->is_current)
            ret->deleted_ms = version->created_ms;
    }

    return KM_OK;
}

void kv_history_fini(struct kv_history *history)
{
    kmw__reply__free_unpacked(history->reply, NULL);
    secret_list_fini(&history->markers);
}

/* --- metadata --- */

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

json_t *kv_describe(uint32_t number, uint64_t created_ms)
{
    return json_pack("{s:I, s:o, s:s, s:b, s:n}", "version", (json_int_t)number, "created_time",
                     time_of(created_ms), "deletion_time", "", "destroyed", false,
                     "custom_metadata");
}

static json_t *describe_state(const struct kv_history *history, const Kmw__KeyInfo *version)
{
    bool is_deleted = version == history->latest && history->deleted_ms != 0;

    return json_pack("{s:o, s:o, s:b}", "created_time", time_of(version->created_ms),
                     "deletion_time", is_deleted ? time_of(history->deleted_ms) : json_string(""),
                     "destroyed", is_destroyed(version));
}

enum km_err kv_check_not_deleted(struct login *login, const char *name, uint32_t number,
                                 json_t **ret, struct km_error *error)
{
    KM_CLEANUP(kv_history_fini) struct kv_history history = {0};

    KM_TRY(kv_history_init(login, name, &history, error));

    const Kmw__KeyInfo *version =
        number == SECRET_CURRENT ? history.latest : find_version(&history, number);
    bool is_deleted = version == history.latest && history.deleted_ms != 0;
    if (!version || (!is_deleted && !is_erased(version)))
        return KM_OK;

    *ret = join(kv_describe(version->key_version, version->created_ms),
                describe_state(&history, version));
    return km_fail(error, KM_ERR_NOT_FOUND, "version %u is deleted", version->key_version);
}

static json_t *describe_settings(void)
{
    return json_pack("{s:i, s:b, s:s}", "max_versions", MAX_VERSIONS, "cas_required", false,
                     "delete_version_after", "0s");
}

/* This must not depend on the cluster: Percona takes a failure to mean version 1 of the API. */
enum km_err kv_handle_config(struct agent *agent, const struct agent_request *request, json_t **ret,
                             struct km_error *error)
{
    (void)agent;
    (void)request;
    (void)error;

    *ret = describe_settings();
    return KM_OK;
}

enum km_err kv_handle_metadata(struct agent *agent, const struct agent_request *request,
                               json_t **ret, struct km_error *error)
{
    KM_CLEANUP(kv_history_fini) struct kv_history history = {0};
    json_auto_t *versions = json_object();
    uint64_t created_ms = 0;
    uint64_t updated_ms = 0;

    KM_TRY(kv_history_init(agent->login, request->name, &history, error));

    const Kmw__KeyShowReply *show = history.reply->key_show;
    for (size_t i = 0; i < show->n_versions; i++) {
        const Kmw__KeyInfo *version = show->versions[i];
        char number[16];

        /* An erased version has no time, so use the first and the last that remain. */
        if (created_ms == 0)
            created_ms = version->created_ms;
        if (!is_erased(version))
            updated_ms = version->created_ms;

        snprintf(number, sizeof(number), "%u", version->key_version);
        if (!is_marker(&history, version) &&
            json_object_set_new(versions, number, describe_state(&history, version)) != 0)
            return km_fail(error, KM_ERR_NOMEM, "out of memory");
    }

    json_t *metadata =
        json_pack("{s:I, s:I, s:o, s:o, s:n, s:O}", "current_version",
                  (json_int_t)history.latest->key_version, "oldest_version",
                  (json_int_t)show->versions[0]->key_version, "created_time", time_of(created_ms),
                  "updated_time", time_of(updated_ms), "custom_metadata", "versions", versions);
    *ret = join(metadata, describe_settings());
    return KM_OK;
}

/* --- deleting, undeleting and destroying --- */

struct change {
    struct login *login;
    const char *name;
    const struct kv_history *history;
};

typedef enum km_err change_fn(const struct change *change, const Kmw__KeyInfo *version,
                              struct km_error *error);

/* Fails if a version waits to become current, which could reverse what the client asks for. */
static enum km_err check_nothing_waits(const struct kv_history *history, struct km_error *error)
{
    if (history->waiting != 0)
        return km_fail(error, KM_ERR_DENIED,
                       "the value is unchanged until version %u becomes current; if its class "
                       "has `backup_first`, take a backup and repeat the request",
                       history->waiting);
    return KM_OK;
}

/* Adds a current version, unless another writer has done so since the history was read. */
static enum km_err append(const struct change *change, struct secret_update update,
                          struct km_error *error)
{
    KM_CLEANUP(kv_history_fini) struct kv_history after = {0};
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    const Kmw__Object *stored = NULL;

    update.checks_version = true;
    update.expected_version = change->history->newest;

    KM_TRY(secret_put(change->login, change->name, &update, &reply, &stored, error));
    KM_TRY(kv_history_init(change->login, change->name, &after, error));
    if (after.current >= stored->key_version)
        return KM_OK;
    if (after.waiting != 0)
        return check_nothing_waits(&after, error);

    return km_fail(error, KM_ERR_DENIED,
                   "version %u was withdrawn before it became current; repeat the request",
                   stored->key_version);
}

static enum km_err delete_version(const struct change *change, const Kmw__KeyInfo *version,
                                  struct km_error *error)
{
    const struct secret_update marker = {
        .data = (const uint8_t *)KM_SECRET_NO_FIELDS,
        .len = strlen(KM_SECRET_NO_FIELDS),
        .has_fields = true,
    };

    if (version != change->history->latest)
        return km_fail(error, KM_ERR_ARG,
                       "version %u is not the current one, so it cannot be deleted in a way that "
                       "can be undone; keep it, or destroy it",
                       version->key_version);

    KM_TRY(check_nothing_waits(change->history, error));
    if (change->history->deleted_ms != 0)
        return KM_OK;

    return append(change, marker, error);
}

/* An older version cannot become current again, so this stores a copy of it. */
static enum km_err undelete_version(const struct change *change, const Kmw__KeyInfo *version,
                                    struct km_error *error)
{
    struct secret_value value = {0};

    if (version != change->history->latest || version->erase_ms != 0)
        return KM_OK;

    KM_TRY(check_nothing_waits(change->history, error));
    if (change->history->deleted_ms == 0)
        return KM_OK;

    KM_TRY(secret_get(change->login, change->name, version->key_version, &value, error));

    const struct secret_update copy = {
        .data = value.bytes.data,
        .len = value.bytes.len,
        .has_fields = value.has_fields,
    };
    enum km_err err = append(change, copy, error);
    km_secret_free(&value.bytes);
    return err;
}

static enum km_err destroy_version(const struct change *change, const Kmw__KeyInfo *version,
                                   struct km_error *error)
{
    bool needs_marker = version->is_current && version->erase_ms == 0;
    uint64_t erase_ms = 0;

    /* The cluster destroys the current version only with the whole secret, so delete it first. */
    if (needs_marker)
        KM_TRY(delete_version(change, version, error));

    enum km_err err = secret_delete(change->login, change->name, version->key_version,
                                    false /* cancels */, &erase_ms, error);
    if (err == KM_ERR_DENIED && needs_marker)
        return km_fail(error, err, "version %u is now deleted, but not destroyed: %s",
                       version->key_version, error->reason);

    return err;
}

static bool contains(const json_t *numbers, uint32_t number)
{
    for (size_t i = 0; i < json_array_size(numbers); i++)
        if (json_integer_value(json_array_get(numbers, i)) == number)
            return true;
    return false;
}

/* Fails unless the version `kept` is known to have another value than `named`. */
static enum km_err check_differs(const struct change *change, uint32_t named, uint32_t kept,
                                 struct km_error *error)
{
    struct secret_value first = {0};
    struct secret_value second = {0};

    enum km_err err = secret_get(change->login, change->name, named, &first, error);
    if (!err)
        err = secret_get(change->login, change->name, kept, &second, error);

    bool is_same = !err && km_secret_equal(&first.bytes, &second.bytes);
    km_secret_free(&first.bytes);
    km_secret_free(&second.bytes);

    if (is_same)
        return km_fail(error, KM_ERR_ARG,
                       "nothing was destroyed: version %u has the same value as version %u, as "
                       "after `undelete`, and may be in use; read \"Deleting and destroying\" in "
                       "docs/reference/vault.md",
                       kept, named);
    if (err == KM_ERR_DENIED || err == KM_ERR_NOT_FOUND)
        return km_fail(error, KM_ERR_DENIED,
                       "nothing was destroyed: the agent cannot read both version %u and version "
                       "%u, and one may be a copy by `undelete`; see docs/reference/vault.md",
                       named, kept);
    return err;
}

/* The cluster does not remember what an erased version was. */
static bool may_be_marker(const struct kv_history *history, const Kmw__KeyInfo *version)
{
    return is_marker(history, version) || is_erased(version);
}

/* A value and its copies alternate with markers. True if such a run may continue after `index`. */
static bool is_linked_to_next(const struct kv_history *history, size_t index)
{
    const Kmw__KeyShowReply *show = history->reply->key_show;

    if (index + 1 == show->n_versions)
        return false;

    const Kmw__KeyInfo *version = show->versions[index];
    const Kmw__KeyInfo *next = show->versions[index + 1];

    /* Only the latest erased versions are listed, so a gap can hide a marker too. */
    return may_be_marker(history, version) || may_be_marker(history, next) ||
           next->key_version != version->key_version + 1;
}

/* Fails if destroying `numbers` could leave a value behind that undelete_version has copied. A
 * client's own write can look the same as a copy, so the client must decide to destroy it. */
static enum km_err check_no_copy_remains(const struct change *change, const json_t *numbers,
                                         struct km_error *error)
{
    const struct kv_history *history = change->history;
    const Kmw__KeyShowReply *show = history->reply->key_show;

    for (size_t i = 0; i < show->n_versions; i++) {
        const Kmw__KeyInfo *named = show->versions[i];

        if (!contains(numbers, named->key_version) || is_marker(history, named) ||
            is_destroyed(named))
            continue;

        size_t first = i;
        size_t last = i;
        while (first > 0 && is_linked_to_next(history, first - 1))
            first--;
        while (is_linked_to_next(history, last))
            last++;

        for (size_t j = first; j <= last; j++) {
            const Kmw__KeyInfo *other = show->versions[j];

            if (!contains(numbers, other->key_version) && !is_marker(history, other) &&
                !is_destroyed(other))
                KM_TRY(check_differs(change, named->key_version, other->key_version, error));
        }
    }

    return KM_OK;
}

/* Applies a change to the request's `versions`, or for DELETE to the latest one. Like Vault, this
 * skips a version that does not exist. A missing secret is an error, because the policy may only
 * be hiding it. */
static enum km_err change_versions(struct agent *agent, const struct agent_request *request,
                                   change_fn *apply, struct km_error *error)
{
    KM_CLEANUP(kv_history_fini) struct kv_history history = {0};
    const struct change change = {agent->login, request->name, &history};
    const json_t *numbers = json_object_get(request->parameters, "versions");

    if (strcmp(request->route->method, "DELETE") != 0 && json_array_size(numbers) == 0)
        return km_fail(error, KM_ERR_ARG, "`versions` is missing or empty; name at least one");

    KM_TRY(kv_history_init(agent->login, request->name, &history, error));
    if (apply == destroy_version)
        KM_TRY(check_no_copy_remains(&change, numbers, error));
    if (!numbers)
        return apply(&change, history.latest, error);

    /* The current version comes last, so that it stays as it is if another is refused. */
    for (size_t i = 0; i < history.reply->key_show->n_versions; i++) {
        const Kmw__KeyInfo *version = history.reply->key_show->versions[i];

        if (contains(numbers, version->key_version) && !is_erased(version) &&
            !is_marker(&history, version))
            KM_TRY(apply(&change, version, error));
    }

    return KM_OK;
}

enum km_err kv_handle_delete(struct agent *agent, const struct agent_request *request, json_t **ret,
                             struct km_error *error)
{
    *ret = json_null();
    return change_versions(agent, request, delete_version, error);
}

enum km_err kv_handle_undelete(struct agent *agent, const struct agent_request *request,
                               json_t **ret, struct km_error *error)
{
    *ret = json_null();
    return change_versions(agent, request, undelete_version, error);
}

enum km_err kv_handle_destroy(struct agent *agent, const struct agent_request *request,
                              json_t **ret, struct km_error *error)
{
    uint64_t erase_ms = 0;

    /* MariaDB's logs and backups can need any version, so a bearer token destroys none. */
    if (agent_is_mariadb_name(request->name))
        return km_fail(error, KM_ERR_DENIED,
                       "a secret whose name is a number is a key for MariaDB, which the agent "
                       "never destroys; see docs/reference/databases.md");

    *ret = json_null();
    if (strcmp(request->route->method, "DELETE") != 0)
        return change_versions(agent, request, destroy_version, error);

    return secret_delete(agent->login, request->name, 0 /* all versions */, false /* cancels */,
                         &erase_ms, error);
}
