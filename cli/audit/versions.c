/* SPDX-License-Identifier: Apache-2.0
 *
 * Determines which version of a key a record is about. Many records say so in the argument
 * `key_version`. For the others, the version follows from the object, unless that is the handle of
 * a transparently rotated key, which stands for all versions. Main thread.
 */
#include "cli/audit/audit.h"

#include "common/audit/fields.h"
#include "common/audit/filter.h"
#include "common/pkcs11/cryptoki.h"

#include <string.h>
#include <sys/param.h>

#define ENTRIES_MAX 200000
#define IS_HANDLE UINT32_MAX /* instead of a number */

/* Their `key_version` is that of the new objects. */
#define MAKE_VERSION "key.rotate,key.replace,key.import-version,secret.update"

/* Their `key_version` is that of the object itself, which is a secret. */
#define NAME_SECRET "object.export,secret.delete,secret.undelete"

/* They name each version by its own object, so a handle stands only for version 1. */
#define CHANGE_STATE                                                                           \
    "key.suspend,key.resume,key.deactivate,key.revoke,key.destroy,key.cancel-destruction,key." \
    "erase"

#define PUBLIC_NAME_SIZE (sizeof("public ") + AUDIT_ID_SIZE)

static uint32_t number_of(const json_t *versions, const char *id)
{
    return (uint32_t)json_integer_value(json_object_get(versions, id));
}

/* A copy of a later version is version 1 of a key of its own, so the higher number counts. */
static void note(json_t *versions, const char *id, uint32_t number)
{
    if (id[0] != '\0' && number > number_of(versions, id) &&
        json_object_size(versions) < ENTRIES_MAX)
        km_check_allocation(json_object_set_new(versions, id, json_integer(number)) == 0);
}

static const char *public_name(const char *id, char ret[PUBLIC_NAME_SIZE])
{
    snprintf(ret, PUBLIC_NAME_SIZE, "public %.32s", id);
    return ret;
}

static void note_public(json_t *versions, const char *id)
{
    note(versions, public_name(id, (char[PUBLIC_NAME_SIZE]){}), 1);
}

bool audit_is_public_key(const json_t *versions, const char *id)
{
    return number_of(versions, public_name(id, (char[PUBLIC_NAME_SIZE]){})) != 0;
}

static bool has_role(const json_t *object, const char *role)
{
    return strcmp(km_json_text(object, "role"), role) == 0;
}

static bool is_used_version(const json_t *record, const json_t *object)
{
    return has_role(object, "version") && !km_audit_has_operation(record, CHANGE_STATE);
}

const json_t *audit_used_object(const json_t *record, const json_t *object)
{
    const json_t *objects = json_object_get(record, "objects");

    for (size_t i = 1; has_role(object, "key") && i < json_array_size(objects); i++)
        if (is_used_version(record, json_array_get(objects, i)))
            return json_array_get(objects, i);
    return object;
}

/* Returns the version that `record` itself gives for `object`, or 0. */
static uint32_t stated_version(const json_t *record, const json_t *object)
{
    uint32_t number =
        (uint32_t)km_audit_field_number(json_object_get(record, "args"), "key_version");

    if (km_audit_has_operation(record, MAKE_VERSION))
        return has_role(object, "new") ? number : 0;
    return has_role(object, "key") || is_used_version(record, object) ? number : 0;
}

/* True if `record` shows that the key of `object` has not been rotated yet. */
static bool is_before_rotation(const json_t *record, const json_t *object)
{
    if (has_role(object, "new"))
        return !km_audit_has_operation(record, MAKE_VERSION) &&
               (json_object_get(object, "fingerprint") || km_audit_has_operation(record, "secret"));

    return has_role(object, "key") && km_audit_has_operation(record, "use") &&
           !json_object_get(record, "count") && km_audit_field_number(record, "rv") == 0;
}

void audit_versions_learn(json_t *versions, const json_t *record)
{
    const json_t *objects = json_object_get(record, "objects");
    const char *mode = km_json_text(json_object_get(record, "args"), "mode");

    if (strcmp(mode, "transparent") == 0 && km_audit_field_number(record, "rv") == 0)
        note(versions, km_json_text(json_array_get(objects, 0), "id"), IS_HANDLE);

    for (size_t i = 0; i < json_array_size(objects); i++) {
        const json_t *object = json_array_get(objects, i);
        const char *fingerprint = km_json_text(object, "fingerprint");
        uint32_t number = stated_version(record, object);

        /* A new pair is recorded with its public key first. */
        if (has_role(object, "new") && has_role(json_array_get(objects, i + 1), "new"))
            note_public(versions, km_json_text(object, "id"));

        if (number == 0)
            number = is_before_rotation(record, object);
        else if (!km_audit_has_operation(record, MAKE_VERSION "," NAME_SECRET))
            continue;

        note(versions, fingerprint, number);
        note(versions, km_json_text(object, "id"), MAX(number, number_of(versions, fingerprint)));
    }
}

void audit_versions_learn_shown(json_t *versions, const Kmw__KeyShowReply *shown)
{
    char text[AUDIT_ID_SIZE];

    if (shown->mode == KMW__ROTATION_MODE__ROTATION_TRANSPARENT && shown->n_versions > 1)
        note(versions, audit_id_text(shown->key->series, text), IS_HANDLE);

    for (size_t i = 0; i < shown->n_versions; i++) {
        const Kmw__KeyInfo *version = shown->versions[i];

        note(versions, audit_id_text(version->id, text), version->key_version);
        if (version->class_ == CKO_PUBLIC_KEY)
            note_public(versions, text);
        note(versions, audit_id_text(version->fingerprint, text), version->key_version);
    }
}

uint32_t audit_version_of(const json_t *versions, const json_t *record, const json_t *object)
{
    uint32_t stated = stated_version(record, object);
    uint32_t known = MAX(number_of(versions, km_json_text(object, "id")),
                         number_of(versions, km_json_text(object, "fingerprint")));

    if (stated != 0)
        return stated;
    if (known != IS_HANDLE)
        return known;
    return km_audit_has_operation(record, CHANGE_STATE) || is_before_rotation(record, object);
}
