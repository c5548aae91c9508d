/* SPDX-License-Identifier: Apache-2.0
 *
 * A disjoint-set forest of object ids. Clients choose labels, so an equal label never joins two
 * objects. It only prompts a lookup, because their rotation may not be among the records.
 */
#include "cli/audit/keys.h"

#include "cli/audit/selection.h"

#include "common/audit/fields.h"
#include "common/util/hex.h"
#include "common/wire/message.h"

#include <string.h>

#define ID_LEN 16
#define ID_SIZE KM_HEX_SIZE(ID_LEN)
#define ENTRIES_MAX 200000
#define LOOKUPS_MAX 1000
#define LOOKUP_TIMEOUT_MS 5000

/* If one of these succeeds, its objects belong to one key. */
#define OF_ONE_KEY "key.rotate,key.replace,key.promote,key.destroy,secret.update"

void audit_keys_resolve(const struct audit_keys *keys, char *id)
{
    for (const json_t *parent; (parent = json_object_get(keys->parents, id));)
        strcpy(id, json_string_value(parent));
}

static void join(struct audit_keys *keys, const char *earlier, const char *later)
{
    char parent[ID_SIZE];
    char child[ID_SIZE];

    audit_keys_resolve(keys, strcpy(parent, earlier));
    audit_keys_resolve(keys, strcpy(child, later));
    if (strcmp(parent, child) != 0)
        json_object_set_new(keys->parents, child, json_string(parent));
}

/* Returns the first object that had this `value` of a `kind`. That is `id` itself if it is new. */
static const char *claim(struct audit_keys *keys, const char *token, const char *kind,
                         const char *value, const char *id)
{
    char name[2 * KM_AUDIT_FIELD_MAX];

    snprintf(name, sizeof(name), "%s %s %s", token, kind, value);
    const char *owner = json_string_value(json_object_get(keys->owners, name));
    if (owner)
        return owner;

    if (value[0] != '\0')
        json_object_set_new_nocheck(keys->owners, name, json_string(id));
    return id;
}

static void look_up_series(struct audit_keys *keys, const char *token, const char *id)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    Kmw__Key key = KMW__KEY__INIT;
    Kmw__KeyShow body = KMW__KEY_SHOW__INIT;
    Kmw__Request request = km_request_of(&body.base);
    struct km_error error = {0};
    uint8_t token_bytes[ID_LEN];
    uint8_t id_bytes[ID_LEN];
    char series[ID_SIZE];

    if (keys->n_lookups == LOOKUPS_MAX || claim(keys, token, "lookup", id, id) != id ||
        !km_hex_decode(token, token_bytes, ID_LEN) || !km_hex_decode(id, id_bytes, ID_LEN))
        return;

    key.id = km_bytes(id_bytes, ID_LEN);
    body.key = &key;
    request.token = km_bytes(token_bytes, ID_LEN);
    request.timeout_ms = LOOKUP_TIMEOUT_MS;
    keys->n_lookups++;

    /* Repeated timeouts would take long, and repeated denials could raise an alert. */
    enum km_err err =
        km_client_try_call(cluster_connect(), &request, true /* retryable */, &reply, &error);
    if (err || reply->is_policy_denial)
        keys->n_lookups = LOOKUPS_MAX;
    if (err || reply->result_case != KMW__REPLY__RESULT_KEY_SHOW || !reply->key_show->key ||
        reply->key_show->key->series.len != ID_LEN)
        return;

    km_hex_encode(reply->key_show->key->series.data, ID_LEN, series, sizeof(series));
    join(keys, claim(keys, token, "series", series, id), id);
}

static void learn_object(struct audit_keys *keys, const char *token, const json_t *object, char *id)
{
    char text[KM_AUDIT_FIELD_MAX];

    km_audit_field_text(object, "fingerprint", text, sizeof(text));
    const char *same = claim(keys, token, "fingerprint", text, id);
    join(keys, same, id);

    km_audit_field_text(object, "label", text, sizeof(text));
    const char *namesake = claim(keys, token, "label", text, id);
    if (strcmp(namesake, id) != 0 && strcmp(namesake, same) != 0) {
        look_up_series(keys, token, namesake);
        look_up_series(keys, token, id);
    }
}

void audit_keys_learn(struct audit_keys *keys, json_t *record)
{
    const json_t *objects = json_object_get(record, "objects");
    const json_t *first = json_array_get(objects, 0);
    bool is_one_key =
        audit_has_operation(record, OF_ONE_KEY) && km_audit_field_number(record, "rv") == 0;
    bool is_mixed = false;
    char token[ID_SIZE] = "";
    char first_id[ID_SIZE];

    if (json_object_size(keys->parents) + json_object_size(keys->owners) >= ENTRIES_MAX)
        return;

    km_audit_field_text(record, "token", token, sizeof(token));
    km_audit_field_text(first, "id", first_id, sizeof(first_id));

    for (size_t i = 0; i < json_array_size(objects); i++) {
        json_t *object = json_array_get(objects, i);
        char role[KM_AUDIT_FIELD_MAX];
        char id[ID_SIZE] = "";

        km_audit_field_text(object, "id", id, sizeof(id));
        km_audit_field_text(object, "role", role, sizeof(role));

        /* Copies follow the named keys, and the record does not say of which one they are. */
        const json_t *fingerprint = json_object_get(object, "fingerprint");
        is_mixed |= fingerprint && !json_equal(fingerprint, json_object_get(first, "fingerprint"));

        bool is_implied = strcmp(role, "version") == 0 || (strcmp(role, "copy") == 0 && !is_mixed);
        if (is_implied || is_one_key)
            join(keys, first_id, id);
        learn_object(keys, token, object, id);
        if (is_implied)
            json_object_set(object, "label", json_object_get(first, "label"));
    }
}
