/* SPDX-License-Identifier: Apache-2.0
 *
 * Imports a SoftHSMv2 token. The first pass reads the names of all objects. The second reads each
 * object again, so that only one key is in memory at a time, and creates it unless the cluster has
 * it. An interrupted run is therefore completed by repeating it. Main thread.
 */
#include "cli/keys/keys.h"

#include "cli/client/key.h"
#include "cli/keys/key_transfer.h"
#include "cli/keys/softhsm.h"
#include "libclient/key_request.h"
#include "common/util/array.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <stdlib.h>
#include <string.h>

/* Each refused proof is a denial in the audit log, and many would raise an alert. */
#define REFUSED_PROOFS_MAX 3

struct entry {
    const char *file;
    Kml__Metadata *metadata; /* from the first pass; NULL if the file cannot be decoded */
    bool is_accepted;        /* by a dry run */
    bool is_left_out;
};

struct migration {
    struct login *login;
    bool is_dry_run;
    struct softhsm_token token;
    struct entry *entries; /* one for each file of the token */
    struct cli_table *table;
    size_t n_refused_proofs;
    bool is_unreadable; /* the policy refuses to reveal the value of the current data object */
};

struct outcome {
    const char *result;
    const char *proof;
    struct km_error error;
};

static const struct cli_column columns[] = {
    {"ID", "id"},     {"LABEL", "label"},   {"CLASS", "class"},
    {"TYPE", "type"}, {"RESULT", "result"}, {"PROOF", "proof"},
    {NULL, "file"},   {NULL, "reason"},     {0},
};

/* The attributes by which applications tell the objects of one class apart. */
static const CK_ATTRIBUTE_TYPE name_attrs[] = {CKA_CLASS, CKA_LABEL, CKA_ID, CKA_APPLICATION,
                                               CKA_OBJECT_ID};

/* `metadata` may be NULL. */
static ProtobufCBinaryData value_of(const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type)
{
    const ProtobufCBinaryData *value = metadata ? km_metadata_value(metadata, type) : NULL;

    return value ? *value : km_bytes("", 0);
}

/* --- the other objects of the source --- */

/* The order of the import. A certificate gets the policy class of its key, so the keys go first. */
enum { UNDECODED, SECRET_OR_PRIVATE_KEY, PUBLIC_KEY, OTHER };

static int rank_of(const struct entry *entry)
{
    if (!entry->metadata)
        return UNDECODED;
    if (km_metadata_is_secret_or_private_key(entry->metadata))
        return SECRET_OR_PRIVATE_KEY;
    return entry->metadata->class_ == CKO_PUBLIC_KEY ? PUBLIC_KEY : OTHER;
}

static int compare_entries(const void *first, const void *second)
{
    const struct entry *a = first;
    const struct entry *b = second;
    int order = rank_of(a) - rank_of(b);

    if (order == 0)
        order =
            key_compare_bytes(value_of(a->metadata, CKA_LABEL), value_of(b->metadata, CKA_LABEL));
    return order != 0 ? order : strcmp(a->file, b->file);
}

static void read_entries(struct migration *migration)
{
    const struct softhsm_token *token = &migration->token;

    migration->entries = km_calloc(token->n_files, sizeof(struct entry));
    for (size_t i = 0; i < token->n_files; i++) {
        struct entry *entry = &migration->entries[i];
        KM_CLEANUP(softhsm_object_fini) struct softhsm_object object = {0};

        entry->file = token->files[i]->d_name;
        if (softhsm_token_read(token, entry->file, &object, NULL) == KM_OK)
            entry->metadata = KM_TAKE(object.metadata);
    }

    qsort(migration->entries, token->n_files, sizeof(struct entry), compare_entries);
}

/* Counts the source's objects that agree with `attrs` in each of the `types` that they have. */
static size_t count_matches(const struct migration *migration, Kmw__Attr *const *attrs,
                            size_t n_attrs, const CK_ATTRIBUTE_TYPE *types, size_t n_types)
{
    size_t n = 0;

    for (size_t i = 0; i < migration->token.n_files; i++) {
        const Kml__Metadata *other = migration->entries[i].metadata;
        bool is_same = other != NULL;

        for (size_t j = 0; j < n_types && is_same; j++) {
            const Kmw__Attr *attr = km_attr_find(attrs, n_attrs, types[j]);
            const ProtobufCBinaryData *value = km_metadata_value(other, types[j]);

            is_same = !value || (attr && km_bytes_equal(*value, attr->value));
        }

        n += is_same;
    }

    return n;
}

/* True if the source has another data object with the name and the CKA_PRIVATE of `data`. */
static bool has_twin(const struct migration *migration, const Kml__Metadata *data)
{
    static const CK_ATTRIBUTE_TYPE types[] = {CKA_CLASS, CKA_LABEL, CKA_APPLICATION, CKA_OBJECT_ID,
                                              CKA_PRIVATE};
    struct key_template template;

    key_template_init(&template);
    key_template_add_metadata(&template, data);
    return count_matches(migration, template.message.attrs, template.message.n_attrs, types,
                         KM_COUNT(types)) > 1;
}

/* Compares the halves of a pair to find a changed bit: SoftHSMv2's files have no checksum. */
static bool contradicts_public_key(const struct migration *migration, const Kml__Metadata *key)
{
    bool has_other = false;

    if (key->class_ != CKO_PRIVATE_KEY || value_of(key, CKA_ID).len == 0)
        return false;

    for (size_t i = 0; i < migration->token.n_files; i++) {
        const Kml__Metadata *other = migration->entries[i].metadata;

        if (!other || other->class_ != CKO_PUBLIC_KEY || other->key_type != key->key_type ||
            !km_metadata_same_value(key, other, CKA_ID) ||
            !km_metadata_same_value(key, other, CKA_LABEL))
            continue;
        if (km_metadata_same_value(key, other, CKA_PUBLIC_KEY_INFO))
            return false;

        has_other = true;
    }

    return has_other;
}

/* Refuses two keys with one name in a dry run, which stores nothing for the servers to check. */
static enum cli_exit check_unique(const struct migration *migration, const Kml__Metadata *key,
                                  CK_ATTRIBUTE_TYPE type, struct km_error *error)
{
    if (type == CKA_ID && value_of(key, CKA_ID).len == 0)
        return CLI_OK;

    for (size_t i = 0; i < migration->token.n_files; i++) {
        const Kml__Metadata *other = migration->entries[i].metadata;

        if (!migration->entries[i].is_accepted || !other || !km_metadata_find(other, CKA_KEY_TYPE))
            continue;

        bool is_other_half =
            other->class_ != key->class_ && km_metadata_same_value(key, other, CKA_PUBLIC_KEY_INFO);

        if (!is_other_half && km_metadata_same_value(key, other, type))
            return CALL_FAILURE(
                CLI_REFUSED, error,
                "another key has its %s, which the policy requires to be unique" KM_REMEDY
                "change it in SoftHSMv2",
                km_attr_name(type));
    }

    return CLI_OK;
}

/* Refuses a certificate or public key whose key is left out: it could be taken for another's. */
static enum cli_exit check_its_key(const struct migration *migration, const Kml__Metadata *object,
                                   struct km_error *error)
{
    bool is_orphan = false;

    if (object->class_ != CKO_PUBLIC_KEY && object->class_ != CKO_CERTIFICATE)
        return CLI_OK;

    for (size_t i = 0; i < migration->token.n_files; i++) {
        const struct entry *key = &migration->entries[i];

        if (!key->metadata || key->metadata->class_ != CKO_PRIVATE_KEY)
            continue;

        bool is_same = km_metadata_same_value(object, key->metadata, CKA_PUBLIC_KEY_INFO);
        if (is_same && !key->is_left_out)
            return CLI_OK;

        is_orphan |= key->is_left_out &&
                     (is_same || (value_of(object, CKA_ID).len > 0 &&
                                  km_metadata_same_value(object, key->metadata, CKA_ID)));
    }

    if (is_orphan)
        return CALL_FAILURE(CLI_REFUSED, error,
                            "its private key is left out" KM_REMEDY "remove the cause of that");
    return CLI_OK;
}

/* --- the object in the cluster --- */

/* Replaces `*page` with the next page of the matching objects, or with the first if it is NULL. */
static enum cli_exit fetch_page(struct login *login, struct key_template *template,
                                Kmw__Reply **page, struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *previous = KM_TAKE(*page);
    Kmw__ObjectFind body = KMW__OBJECT_FIND__INIT;
    Kmw__Request request = km_request_of(&body.base);

    body.template_ = &template->message;
    if (previous && previous->objects->n_objects > 0) {
        body.after = previous->objects->objects[previous->objects->n_objects - 1]->id;
        body.as_of = previous->objects->as_of;
    }

    return cli_status_of(login_try_call(login, &request, false /* is_change */, page, error));
}

/* True if both have the attribute `type`, with different values. */
static bool differs(const Kml__Metadata *object, const Kmw__Object *stored, CK_ATTRIBUTE_TYPE type)
{
    const Kmw__Attr *attr = km_attr_find(stored->attrs, stored->n_attrs, type);
    const ProtobufCBinaryData value = value_of(object, type);

    return attr && attr->value.len > 0 && value.len > 0 && !km_bytes_equal(value, attr->value);
}

/* Sets `*ret_type` to the first attribute that `stored` lacks or has with another value. */
static bool has_attrs(const Kmw__Object *stored, Kml__Attr *const *attrs, size_t n,
                      CK_ATTRIBUTE_TYPE *ret_type)
{
    for (size_t i = 0; i < n; i++) {
        const Kmw__Attr *attr = km_attr_find(stored->attrs, stored->n_attrs, attrs[i]->type);

        *ret_type = attrs[i]->type;
        if (!attr || !km_attr_is(attrs[i], &attr->value))
            return false;
    }

    return true;
}

/* Sets `*ret_is_same`, and if that is false, explains it in `error`. The attributes include the
 * public key or check value, which the back end has computed from the value that it keeps. */
static enum cli_exit compare(const struct migration *migration, const struct softhsm_object *object,
                             const Kmw__Object *stored, bool *ret_is_same, struct km_error *error)
{
    const Kml__Metadata *metadata = object->metadata;
    CK_ATTRIBUTE_TYPE type = CKA_VALUE;

    *ret_is_same = has_attrs(stored, metadata->attrs, metadata->n_attrs, &type);

    if (*ret_is_same && metadata->class_ == CKO_DATA && !migration->is_unreadable) {
        Kmw__Key key = key_reference(stored->id, 0 /* version */);
        Kmw__ObjectGet body = KMW__OBJECT_GET__INIT;
        Kmw__Request request = km_request_of(&body.base);
        KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

        body.key = &key;
        body.with_secrets = true;

        enum cli_exit code = cli_status_of(
            login_try_call(migration->login, &request, false /* is_change */, &reply, error));
        if (code != CLI_OK) {
            km_error_amend(error, "cannot read the copy to compare it: %s", error->cause);
            return code;
        }

        for (size_t i = 0; i < reply->objects->n_objects; i++) {
            const Kmw__Object *copy = reply->objects->objects[i];

            *ret_is_same = has_attrs(copy, object->secrets, object->n_secrets, &type);
            for (size_t j = 0; j < copy->n_attrs; j++)
                km_wipe(copy->attrs[j]->value.data, copy->attrs[j]->value.len);
        }
    }

    if (km_metadata_find(metadata, CKA_KEY_TYPE) &&
        (differs(metadata, stored, CKA_PUBLIC_KEY_INFO) ||
         differs(metadata, stored, CKA_CHECK_VALUE)))
        km_error_set(error, "the token has a different key with this label and id" KM_REMEDY
                            "import into another token");
    else if (!*ret_is_same)
        km_error_set(error,
                     "the token has an object with this label and id, but with another %s" KM_REMEDY
                     "import into another token",
                     km_attr_name(type));
    return CLI_OK;
}

/* Sets `*ret` to the copy of `object` within `*ret_reply`, or to NULL if it may be created.
 * `*ret_reply` must be NULL. */
static enum cli_exit find_copy(const struct migration *migration,
                               const struct softhsm_object *object, Kmw__Reply **ret_reply,
                               const Kmw__Object **ret, struct km_error *error)
{
    struct key_template template;
    size_t n_namesakes = 0;

    key_template_init(&template);
    for (size_t i = 0; i < KM_COUNT(name_attrs); i++) {
        const ProtobufCBinaryData *value = km_metadata_value(object->metadata, name_attrs[i]);

        if (value)
            key_template_add(&template, name_attrs[i], value->data, value->len);
    }

    size_t n_originals = count_matches(migration, template.message.attrs, template.message.n_attrs,
                                       name_attrs, KM_COUNT(name_attrs));
    if (migration->is_unreadable && has_twin(migration, object->metadata))
        return CALL_FAILURE(CLI_REFUSED, error,
                            "only its value distinguishes it from another object, and the policy "
                            "forbids reading that" KM_REMEDY
                            "allow `export`, or rename it in SoftHSMv2");

    do {
        KM_TRY(fetch_page(migration->login, &template, ret_reply, error));

        for (size_t i = 0; i < (*ret_reply)->objects->n_objects; i++) {
            const Kmw__Object *stored = (*ret_reply)->objects->objects[i];
            bool is_same = false;

            KM_TRY(compare(migration, object, stored, &is_same, error));
            if (is_same) {
                *ret = stored;
                return CLI_OK;
            }

            n_namesakes++;
        }
    } while ((*ret_reply)->objects->more);

    /* Applications must not find more objects under one name than they did in SoftHSMv2. */
    if (n_namesakes > 0 && n_namesakes >= n_originals)
        return CLI_REFUSED; /* `compare` has put the reason into `error` */
    return CLI_OK;
}

static bool is_from_source(const struct migration *migration, const Kmw__Object *stored)
{
    static const CK_ATTRIBUTE_TYPE types[] = {CKA_CLASS, CKA_LABEL, CKA_ID, CKA_PUBLIC_KEY_INFO,
                                              CKA_CHECK_VALUE};

    return count_matches(migration, stored->attrs, stored->n_attrs, types, KM_COUNT(types)) > 0;
}

/* Refuses `object` if the token has another one, from elsewhere, with its label or CKA_ID (`type`).
 * Commands find keys by name alone, so keys of all classes compete. Applications pair a key with
 * the certificate of its name, so those two must have the same public key. */
static enum cli_exit check_name(const struct migration *migration, const Kml__Metadata *object,
                                CK_ATTRIBUTE_TYPE type, struct km_error *error)
{
    const ProtobufCBinaryData name = value_of(object, type);
    bool is_key = km_metadata_find(object, CKA_KEY_TYPE) != NULL;
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    struct key_template template;

    if (name.len == 0 || object->class_ == CKO_DATA)
        return CLI_OK;

    key_template_init(&template);
    key_template_add(&template, type, name.data, name.len);

    do {
        KM_TRY(fetch_page(migration->login, &template, &reply, error));
        for (size_t i = 0; i < reply->objects->n_objects; i++) {
            const Kmw__Object *other = reply->objects->objects[i];
            bool competes = km_attr_ulong(other->attrs, other->n_attrs, CKA_CLASS, CKO_DATA) ==
                                object->class_ ||
                            (is_key && km_attr_find(other->attrs, other->n_attrs, CKA_KEY_TYPE)) ||
                            differs(object, other, CKA_PUBLIC_KEY_INFO);

            if (competes && !is_from_source(migration, other))
                return CALL_FAILURE(CLI_REFUSED, error,
                                    "another object in the token has its %s" KM_REMEDY
                                    "import into another token",
                                    km_attr_name(type));
        }
    } while (reply->objects->more);

    return CLI_OK;
}

static enum cli_exit create(const struct migration *migration, const struct softhsm_object *object,
                            bool is_dry_run, Kmw__Reply **ret, struct km_error *error)
{
    const Kml__Metadata *metadata = object->metadata;
    Kmw__ObjectCreate body = KMW__OBJECT_CREATE__INIT;
    Kmw__Request request = km_request_of(&body.base);
    struct key_template template;

    key_template_init(&template);
    key_template_add_metadata(&template, metadata);
    for (size_t i = 0; i < object->n_secrets; i++)
        key_template_add(&template, object->secrets[i]->type, object->secrets[i]->value.data,
                         object->secrets[i]->value.len);

    body.template_ = &template.message;
    request.dry_run = is_dry_run;

    KM_TRY(cli_status_of(
        login_try_call(migration->login, &request, !request.dry_run /* is_change */, ret, error)));
    if ((*ret)->result_case != KMW__REPLY__RESULT_OBJECTS)
        return CLI_OK;

    if ((*ret)->objects->needs_unused_label)
        KM_TRY(check_unique(migration, metadata, CKA_LABEL, error));
    if ((*ret)->objects->needs_unused_id)
        KM_TRY(check_unique(migration, metadata, CKA_ID, error));
    return CLI_OK;
}

/* Sets `is_unreadable`. Fails if that is unknown, because a read could raise an alert. */
static enum cli_exit check_readable(struct migration *migration,
                                    const struct softhsm_object *object, struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    migration->is_unreadable = false;
    if (object->metadata->class_ != CKO_DATA ||
        !km_metadata_bool(object->metadata, CKA_PRIVATE, true))
        return CLI_OK;

    KM_TRY(create(migration, object, true /* is_dry_run */, &reply, error));
    if (reply->result_case == KMW__REPLY__RESULT_OBJECTS)
        migration->is_unreadable = reply->objects->is_unreadable;
    return CLI_OK;
}

/* Refuses an adopted key, which looks like a copy but would be lost with the SoftHSMv2 token. */
static enum cli_exit refuse_adopted(struct login *login, const Kmw__Object *stored,
                                    struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    KM_TRY(cli_status_of(
        key_request_show(login, key_reference(stored->id, 0 /* version */), &reply, error)));

    const Kmw__KeyInfo *version = key_find_version(reply->key_show, stored->key_version);
    if (version && strcmp(version->backend, "adopted") != 0)
        return CLI_OK;

    return CALL_FAILURE(CLI_REFUSED, error,
                        "the token has this key only as an adopted one, which stays in its HSM and "
                        "is in no backup" KM_REMEDY "import into another token");
}

/* Uses the copy `stored` once. If it cannot be used, `compare` remains the only proof. */
static enum cli_exit prove(struct migration *migration, const struct softhsm_object *object,
                           const Kmw__Object *stored, struct outcome *outcome)
{
    bool is_secret = object->metadata->class_ == CKO_SECRET_KEY;

    outcome->proof = migration->is_unreadable ? "attributes" : "value";
    if (!km_metadata_is_secret_or_private_key(object->metadata))
        return CLI_OK;

    outcome->proof = is_secret ? "check value" : "public key";
    if (migration->is_dry_run || migration->n_refused_proofs == REFUSED_PROOFS_MAX)
        return CLI_OK;

    ProtobufCBinaryData value = is_secret ? object->secrets[0]->value : km_bytes("", 0);
    enum cli_exit code =
        key_prove(migration->login, stored, value, &outcome->proof, &outcome->error);
    if (!cli_is_refusal(code) || login_is_unavailable(&outcome->error))
        return code;

    migration->n_refused_proofs++;
    return CLI_OK;
}

/* --- one object --- */

static enum cli_exit transfer(struct migration *migration, struct entry *entry,
                              const struct softhsm_object *object, struct outcome *outcome)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *found = NULL;
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *created = NULL;
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *copy = NULL;
    const Kmw__Object *stored = NULL;

    KM_TRY(check_readable(migration, object, &outcome->error));
    KM_TRY(find_copy(migration, object, &found, &stored, &outcome->error));
    if (stored && stored->needs_hsm)
        KM_TRY(refuse_adopted(migration->login, stored, &outcome->error));
    if (stored && migration->is_unreadable) {
        outcome->result = "unproven";
        return CALL_FAILURE(CLI_REFUSED, &outcome->error,
                            "the token has data with this name, but the policy forbids reading it, "
                            "so its value may differ" KM_REMEDY
                            "allow `export`, or import into another token");
    }
    if (stored) {
        outcome->result = "present";
        return prove(migration, object, stored, outcome);
    }

    KM_TRY(check_name(migration, object->metadata, CKA_LABEL, &outcome->error));
    KM_TRY(check_name(migration, object->metadata, CKA_ID, &outcome->error));
    KM_TRY(check_its_key(migration, object->metadata, &outcome->error));
    KM_TRY(create(migration, object, migration->is_dry_run, &created, &outcome->error));

    entry->is_accepted = migration->is_dry_run;
    outcome->result = migration->is_dry_run ? "would import" : "imported";
    if (migration->is_dry_run)
        return CLI_OK;

    /* Look for the copy as an application or a later run would. */
    KM_TRY(find_copy(migration, object, &copy, &stored, &outcome->error));
    if (!stored)
        return CALL_FAILURE(CLI_FAILED, &outcome->error,
                            "the copy cannot be found" KM_REMEDY "see `keymoot key list`");

    return prove(migration, object, stored, outcome);
}

static void log_object(enum km_log_level level, const char *file, const Kml__Metadata *metadata,
                       const char *text)
{
    ProtobufCBinaryData label = value_of(metadata, CKA_LABEL);

    if (label.len == 0)
        km_log(level, "%s: %s", file, text);
    else
        km_log(level, "'%.*s' (%s) in %s: %s", (int)label.len, (const char *)label.data,
               object_class_name(metadata->class_), file, text);
}

static void add_row(struct cli_table *table, const char *file, const Kml__Metadata *metadata,
                    const struct outcome *outcome)
{
    ProtobufCBinaryData id = value_of(metadata, CKA_ID);
    ProtobufCBinaryData label = value_of(metadata, CKA_LABEL);

    key_name_cells(table, &id, &label, metadata ? metadata->class_ : CK_UNAVAILABLE_INFORMATION,
                   metadata ? metadata->key_type : CK_UNAVAILABLE_INFORMATION);
    cli_table_cell(table, "%s", outcome->result);
    cli_table_cell(table, "%s", outcome->proof);
    cli_table_cell(table, "%s", file);
    cli_table_cell(table, "%s", KM_ERROR_TEXT(&outcome->error));
}

/* Sets `*ret_is_unavailable` if the remaining objects would fail in the same way. */
static enum cli_exit import_entry(struct migration *migration, struct entry *entry,
                                  bool *ret_is_unavailable)
{
    KM_CLEANUP(softhsm_object_fini) struct softhsm_object object = {0};
    struct outcome outcome = {.result = "left out", .proof = ""};
    enum cli_exit code = CLI_FAILED;

    enum km_err err = softhsm_token_read(&migration->token, entry->file, &object, &outcome.error);
    if (!err && contradicts_public_key(migration, object.metadata))
        err = km_fail(
            &outcome.error, KM_ERR_CORRUPT,
            "it does not match the public key with its label and id" KM_REMEDY
            "use another copy of the token, or delete that public key in SoftHSMv2 if it is wrong");
    if (!err)
        code = transfer(migration, entry, &object, &outcome);

    *ret_is_unavailable = code != CLI_OK && login_is_unavailable(&outcome.error);
    entry->is_left_out = code != CLI_OK;
    if (code == CLI_OK) {
        outcome.error.cause[0] = '\0';
        if (migration->is_unreadable)
            log_object(KM_LOG_WARN, entry->file, object.metadata,
                       "the policy forbids reading its value, so that cannot be compared with the "
                       "copy's; an application that reads it needs the action `export`");
        if (object.warning)
            log_object(KM_LOG_WARN, entry->file, object.metadata, object.warning);
    } else {
        outcome.proof = "";
        log_object(KM_LOG_ERROR, entry->file, object.metadata, KM_ERROR_TEXT(&outcome.error));
    }

    add_row(migration->table, entry->file, object.metadata, &outcome);
    return code;
}

/* --- the command --- */

static enum cli_exit import_all(struct migration *migration)
{
    size_t n = migration->token.n_files;
    size_t n_done = 0;
    bool is_unavailable = false;
    enum cli_exit result = CLI_OK;

    for (size_t i = 0; i < n && !is_unavailable; i++) {
        enum cli_exit code = import_entry(migration, &migration->entries[i], &is_unavailable);

        if (code == CLI_OK)
            n_done++;
        else
            result = code;
    }

    cli_table_print(migration->table);
    if (result != CLI_OK)
        return KM_LOG_FAILURE(
            result,
            "%zu of %zu objects %s missing or unproven" KM_REMEDY
            "keep the SoftHSMv2 token, remove the causes above and repeat the command",
            n - n_done, n, migration->is_dry_run ? "would be" : "are");

    if (migration->is_dry_run)
        printf("%zu of %zu objects can be imported. Nothing was changed.\n", n_done, n);
    else
        printf("%zu of %zu objects are in the cluster.\n"
               "Keep the SoftHSMv2 token until a verified backup has them.\n",
               n_done, n);
    return CLI_OK;
}

static void migration_fini(struct migration *migration)
{
    for (size_t i = 0; migration->entries && i < migration->token.n_files; i++)
        kml__metadata__free_unpacked(migration->entries[i].metadata, NULL);

    free(migration->entries);
    cli_table_free(migration->table);
    softhsm_token_close(&migration->token);
}

enum cli_exit key_import_token(struct login *login, const char *directory, const char *pin_file,
                               bool is_dry_run)
{
    KM_CLEANUP(migration_fini)
    struct migration migration = {.login = login, .is_dry_run = is_dry_run};
    struct km_error error = {0};

    login_trust_all_keys(login);
    if (softhsm_token_open(directory, pin_file, &migration.token, &error) != KM_OK)
        return cli_fail_in(CLI_FAILED, &error, "cannot import %s", directory);

    read_entries(&migration);
    migration.table = cli_table_new("objects", columns, cli_options.is_json);
    return import_all(&migration);
}
