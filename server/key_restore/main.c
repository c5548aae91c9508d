/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot key restore: decrypts a backup with the custodians' shares, and sends the selected
 * objects to the cluster in sealed form. The cluster verifies them, so an unknown signer is only
 * reported. It is a program of its own, keymoot-key-restore, because it loads the backup into the
 * servers' store. It is installed with keymoot, so that an officer needs no server. Main thread.
 */
#include "config.h"

#include "cli/client/key.h"
#include "cli/core/daemon.h"
#include "cli/keys/key_restore_options.h"
#include "cli/pki/admin_key.h"
#include "common/program/start/start.h"

#include "common/backup/shares.h"
#include "common/crypto/cert.h"
#include "common/object/metadata.h"
#include "common/seal/secret_source.h"
#include "common/util/array.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/backend/builtin/builtin.h"
#include "server/recovery/backup_object.h"
#include "server/recovery/contents.h"
#include "server/recovery/signer.h"
#include "server/store/store_certificate.h"
#include "server/store/store_series.h"

#include <stdlib.h>
#include <string.h>

/* A request ends soon after it reaches one of these, well below the limits of a log entry. */
#define REQUEST_OBJECTS 32
#define REQUEST_OBJECTS_WITH_NAMESAKES (REQUEST_OBJECTS * 3 / 2)
#define REQUEST_BYTES (256 * 1024)

/* The order in which the versions of a key are sent. The others depend on the first two. */
enum rank { CURRENT, FIRST, OTHER, CERTIFICATE };

struct object {
    ProtobufCBinaryData packed; /* a kml.BackupObject */
    Kml__Metadata *metadata;
    uint8_t key[KM_ID_LEN]; /* equal for the versions of a key, and for both halves of a pair */
    ProtobufCBinaryData key_label; /* of that key; borrowed from the metadata of its first object */
    enum rank rank;
    uint32_t number;
    Kmw__KeyInfo *predicted; /* how the token would list it, or NULL */
    bool is_missing;
    bool is_refused; /* it, or another object of its key, cannot return */
};

struct job {
    struct key_restore_options options;
    uint8_t id[KEY_ID_MAX]; /* from --id */
    size_t id_len;
    const Kmw__TokenInfo *token;
    struct km_store *store;         /* the backup's, while objects are selected */
    struct km_secret old_key;       /* the backup's master key, for --reseal */
    struct km_backend *old_backend; /* likewise */
    struct km_backend *new_backend;
    struct object *objects;
    size_t n;
    struct km_error warning; /* of the servers' checks */
};

/* --- master keys, for --reseal --- */

static enum km_err read_master_keys(struct job *job, const Kmw__BackupHeader *header)
{
    struct km_secret key = KM_SECRET_EMPTY;
    struct km_error error = {0};
    char source[PATH_MAX + 8];

    if (!job->options.master_key && !header->has_master_key)
        return KM_LOG_FAILURE(KM_ERR_NOT_FOUND,
                              "%s does not include its master key" KM_REMEDY
                              "name that file with --master-key",
                              job->options.from);

    bool is_passphrase =
        strncmp(job->options.reseal, "passphrase-file:", strlen("passphrase-file:")) == 0;

    snprintf(source, sizeof(source), "%s%s", is_passphrase ? "" : "file:", job->options.reseal);
    cli_prepare_key_file(strchr(source, ':') + 1, job->options.server_config);
    if (km_master_key_read(source, header->cluster, &key, &error) != KM_OK) {
        km_error_amend(&error, "--reseal: %s", error.cause);
        return KM_LOG_REASON(KM_ERR_IO, &error);
    }

    km_check_allocation(km_builtin_open(&key, &job->new_backend) == KM_OK);
    km_secret_free(&key);
    if (!job->options.master_key)
        return KM_OK;
    return km_backup_read_master_key(header, job->options.master_key, &job->old_key, NULL);
}

static enum km_err open_old_backend(struct job *job, ProtobufCBinaryData included)
{
    KM_CLEANUP(km_message_freep) Kml__ClusterState *cluster = km_store_cluster(job->store);

    if (!job->old_key.data && included.len > 0 &&
        km_secret_new(&job->old_key, included.len) == KM_OK)
        memcpy(job->old_key.data, included.data, included.len);

    KM_TRY(km_builtin_open(&job->old_key, &job->old_backend));
    return km_keyring_load(job->old_backend->keyring, NULL, cluster->master_key);
}

/* Seals the value of `record` under the current master key. The caller frees `ret->data`. */
static enum km_err reseal(const struct job *job, const Kml__Object *record,
                          ProtobufCBinaryData *ret)
{
    KM_CLEANUP(km_secret_free) struct km_secret value = KM_SECRET_EMPTY;

    KM_TRY(km_keyring_unseal(job->old_backend->keyring, &record->metadata, &record->seal, &value));
    return km_keyring_seal(job->new_backend->keyring, &record->metadata, &value, ret);
}

/* Moves the tag of `object` to the current master key, in place. The half of the key that
 * identifies the cluster stays, so the servers still refuse another cluster's backup. */
static enum km_err retag(const struct job *job, const Kml__BackupObject *object)
{
    uint8_t old[KM_BACKUP_TAG_KEY_LEN];
    uint8_t new[KM_BACKUP_TAG_KEY_LEN];
    enum km_err err = KM_ERR_CORRUPT;

    if (km_backup_tag_key(job->old_backend, KM_MAC_CURRENT, old) == KM_BE_OK &&
        km_backup_tag_key(job->new_backend, KM_MAC_CURRENT, new) == KM_BE_OK &&
        km_backup_object_is_authentic(object, old)) {
        memcpy(new, old, sizeof(old) / 2);
        err = km_backup_object_tag(object, new, object->tag.data);
    }

    km_wipe(old, sizeof(old));
    km_wipe(new, sizeof(new));
    return err;
}

/* --- selecting --- */

static bool has_value(const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type, const void *data,
                      size_t len)
{
    return km_attr_is(km_metadata_find(metadata, type),
                      &(ProtobufCBinaryData){len, (uint8_t *)data});
}

static ProtobufCBinaryData value_of(const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type)
{
    const ProtobufCBinaryData *value = km_metadata_value(metadata, type);

    return value ? *value : (ProtobufCBinaryData){0};
}

/* True if `key` is part of a pair whose current version has a certificate with the label `name`. */
static bool has_alias(const struct job *job, const Kml__Metadata *key, const char *name)
{
    struct km_copy_cursor cursor = {.skips_public_keys = true};
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = NULL;

    if (key->class_ != CKO_PRIVATE_KEY && key->class_ != CKO_PUBLIC_KEY)
        return false;

    const struct km_object *own =
        key->class_ == CKO_PRIVATE_KEY
            ? km_store_object(job->store, key->id.data)
            : km_store_next_copy(job->store, key->token.data, km_fingerprint_of_metadata(key),
                                 &cursor);
    if (!own)
        return false;

    uint32_t number = km_store_version_of(job->store, own->id).current;
    const struct km_object *current = km_store_version_object(job->store, own->id, number);
    const struct km_object *certificate =
        current ? km_store_key_certificate(job->store, current) : NULL;

    if (certificate) {
        metadata = kml__metadata__unpack(NULL, certificate->metadata_len, certificate->metadata);
        km_check_allocation(metadata != NULL);
    }

    km_object_unref(certificate);
    km_object_unref(current);
    km_object_unref(own);
    return metadata && key_name_is_label(name, value_of(metadata, CKA_LABEL));
}

/* Accepts the names of libclient/key_name.h, which cannot search a backup. */
static bool has_name(const struct job *job, const Kml__Metadata *metadata, const char *name)
{
    const struct km_fingerprint fingerprint = km_fingerprint_of_metadata(metadata);
    Kmw__KeyInfo names = KMW__KEY_INFO__INIT;

    names.id = metadata->id;
    names.class_ = metadata->class_;
    names.label = value_of(metadata, CKA_LABEL);
    names.cka_id = value_of(metadata, CKA_ID);
    names.fingerprint = km_bytes(fingerprint.data, fingerprint.len);
    return key_has_name(&names, cli_options.token, name) || has_alias(job, metadata, name);
}

static bool is_selected(const struct job *job, const Kml__Metadata *metadata, uint32_t number)
{
    const char *label = job->options.secret ? job->options.secret : job->options.selector.label;
    const char *object = job->options.selector.object;

    if (job->options.version > 0 &&
        (number != job->options.version || metadata->class_ == CKO_CERTIFICATE))
        return false;
    if (label && (km_metadata_belongs_to_secret(metadata) != (job->options.secret != NULL) ||
                  !has_name(job, metadata, label)))
        return false;
    if (object && !has_value(metadata, CKA_UNIQUE_ID, object, strlen(object)))
        return false;
    return !job->options.selector.id || has_value(metadata, CKA_ID, job->id, job->id_len);
}

static bool is_key_selected(const struct job *job, const struct km_object *key)
{
    KM_CLEANUP(km_message_freep)
    Kml__Metadata *metadata = kml__metadata__unpack(NULL, key->metadata_len, key->metadata);

    km_check_allocation(metadata != NULL);
    return is_selected(job, metadata, km_store_version_of(job->store, key->id).number);
}

/* Takes `metadata`. `key` is the key that a certificate belongs to, or NULL. */
static void add_object(struct job *job, const Kml__BackupObject *source, Kml__Metadata *metadata,
                       const struct km_object *key)
{
    const struct km_fingerprint fingerprint =
        key ? key->fingerprint : km_fingerprint_of_metadata(metadata);
    const struct km_version version =
        km_store_version_of(job->store, key ? key->id : metadata->id.data);
    struct object object = {.metadata = metadata, .rank = OTHER, .number = version.number};

    memcpy(object.key, version.series, KM_ID_LEN);
    if (version.mode == KML__SERIES__MODE__NONE && fingerprint.len > 0)
        memcpy(object.key, fingerprint.data, KM_ID_LEN);

    if (key)
        object.rank = CERTIFICATE;
    else if (km_version_is_current(&version))
        object.rank = CURRENT;
    else if (version.number == 1)
        object.rank = FIRST;

    object.packed.data = malloc(kml__backup_object__get_packed_size(source));
    job->objects = reallocarray(job->objects, job->n + 1, sizeof(object));
    km_check_allocation(object.packed.data && job->objects);
    object.packed.len = kml__backup_object__pack(source, object.packed.data);
    job->objects[job->n++] = object;
}

static enum km_err select_object(void *arg, const Kml__BackupObject *found,
                                 const Kml__BackupDescription *description)
{
    struct job *job = arg;
    Kml__BackupObject source = *found;
    Kml__Object record = *found->record;
    ProtobufCBinaryData seal = {0};
    enum km_err err = KM_OK;

    if (strcmp(description->token, cli_options.token) != 0)
        return KM_OK;

    Kml__Metadata *metadata =
        kml__metadata__unpack(NULL, record.metadata.len, record.metadata.data);
    km_check_allocation(metadata != NULL);

    const struct km_object *key = NULL;
    if (metadata->class_ == CKO_CERTIFICATE)
        key = km_store_certificate_key(job->store, metadata->token.data, record.metadata);

    if (!is_selected(job, metadata, description->place->number) &&
        !(key && is_key_selected(job, key))) {
        km_object_unref(key);
        kml__metadata__free_unpacked(metadata, NULL);
        return KM_OK;
    }

    if (job->options.reseal && km_seal_master_check(record.seal.data, record.seal.len)) {
        err = reseal(job, &record, &seal);
        record.seal = seal;
    }

    source.record = &record;
    if (job->options.reseal && !err)
        err = retag(job, &source);
    add_object(job, &source, metadata, key);
    km_object_unref(key);
    free(seal.data);
    return err;
}

static int compare_objects(const void *left, const void *right)
{
    const struct object *a = left;
    const struct object *b = right;
    int order = key_compare_bytes(a->key_label, b->key_label);

    if (order == 0)
        order = memcmp(a->key, b->key, KM_ID_LEN);
    if (order != 0)
        return order;
    if (a->rank != b->rank)
        return a->rank < b->rank ? -1 : 1;
    if (a->number != b->number)
        return a->number < b->number ? -1 : 1;
    return memcmp(a->metadata->id.data, b->metadata->id.data, KM_ID_LEN);
}

static bool continues_key(const struct job *job, const struct object *object)
{
    return object > job->objects && memcmp(object->key, object[-1].key, KM_ID_LEN) == 0;
}

/* The first pass finds the first object of each key, and the second puts keys with one label side
 * by side. */
static void sort_objects(struct job *job)
{
    qsort(job->objects, job->n, sizeof(*job->objects), compare_objects);

    for (struct object *each = job->objects; each < job->objects + job->n; each++) {
        const ProtobufCBinaryData *label = km_metadata_value(each->metadata, CKA_LABEL);

        if (continues_key(job, each))
            each->key_label = each[-1].key_label;
        else if (label)
            each->key_label = *label;
    }

    qsort(job->objects, job->n, sizeof(*job->objects), compare_objects);
}

static void require_one_label(const struct job *job)
{
    for (size_t i = 1; i < job->n; i++)
        key_require_one_label(job->options.secret ? job->options.secret
                                                  : job->options.selector.label,
                              job->objects[i - 1].key_label, job->objects[i].key_label);
}

static enum km_err select_objects(struct job *job, const struct km_backup_payload *payload)
{
    enum km_err err = KM_OK;

    KM_TRY(km_contents_load(payload->snapshot, &job->store));
    if (job->options.reseal)
        err = open_old_backend(job, payload->master_key);
    if (!err)
        err = km_backup_each_object(payload->snapshot, job->store, select_object, job);
    km_store_free(KM_TAKE(job->store));

    if (err)
        return KM_LOG_FAILURE(
            err, "cannot open the objects in %s: %s" KM_REMEDY "run `keymoot backup verify`",
            job->options.from, km_err_text(err));

    if (job->n > 0)
        sort_objects(job);
    return KM_OK;
}

/* Without a fingerprint, the signer and the date are part of what the officer confirms. */
static enum km_err check_signer(const struct job *job, const struct km_backup *backup)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};

    if (job->options.fingerprint)
        return km_signer_check(backup, job->options.fingerprint, NULL /* ca */);
    if (cluster_read_conf(cli_options.config, &conf) != CLI_OK)
        return KM_ERR_CONF;

    km_signer_print(backup, conf.ca);
    return KM_OK;
}

static enum km_err read_backup(struct job *job)
{
    KM_CLEANUP(km_backup_fini) struct km_backup backup = {0};
    KM_CLEANUP(km_secret_free) struct km_secret key = KM_SECRET_EMPTY;
    struct km_backup_payload payload;

    KM_TRY(km_backup_read(job->options.from, &backup));
    KM_TRY(check_signer(job, &backup));
    if (job->options.reseal)
        KM_TRY(read_master_keys(job, backup.header));
    KM_TRY(km_shares_ask(backup.header, km_backup_key_len(&backup), &key));
    KM_TRY(km_backup_decrypt(&backup, &key, &payload));
    return select_objects(job, &payload);
}

/* --- requests --- */

/* Returns the number of objects in the request that begins with `first`. It does not depend on
 * which of them are missing, so that a repeated command finds its approvals. */
static size_t request_len(const struct job *job, const struct object *first, bool takes_one_key)
{
    size_t bytes = first->packed.len;
    size_t n = 1;

    for (; first + n < job->objects + job->n && n < KM_OBJECTS_PER_COMMAND; n++) {
        /* Split a key only between two versions, and only after its current and first ones. */
        bool begins_key = !continues_key(job, &first[n]);
        bool may_end =
            begins_key || (first[n].rank >= OTHER && first[n].number != first[n - 1].number);

        /* The servers refuse a label that another key has, so send such keys together. */
        bool is_namesake = begins_key && first[n].key_label.len > 0 &&
                           km_bytes_equal(first[n].key_label, first[n - 1].key_label);
        size_t n_max = is_namesake ? REQUEST_OBJECTS_WITH_NAMESAKES : REQUEST_OBJECTS;

        if ((begins_key && takes_one_key) || (may_end && (n >= n_max || bytes >= REQUEST_BYTES)))
            break;
        bytes += first[n].packed.len;
    }

    return n;
}

static size_t count_missing(const struct object *objects, size_t n)
{
    size_t count = 0;

    for (size_t i = 0; i < n; i++)
        count += objects[i].is_missing;
    return count;
}

/* Restores or checks `n` objects, and updates their `is_missing`. */
static enum cli_exit send_request(struct job *job, struct object *objects, size_t n,
                                  bool is_dry_run)
{
    ProtobufCBinaryData packed[KM_OBJECTS_PER_COMMAND];
    Kmw__KeyRestore body = KMW__KEY_RESTORE__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    for (size_t i = 0; i < n; i++)
        if (!objects[i].is_refused)
            packed[body.n_objects++] = objects[i].packed;

    body.objects = packed;
    body.new_label = (char *)job->options.new_label;
    request.dry_run = is_dry_run;
    body.is_continuation = continues_key(job, objects);
    request.token = job->token->id;

    if (is_dry_run)
        KM_TRY(CLI_LOGGED(cluster_try_call, cluster_connect(), &request, &reply));
    else
        KM_TRY(cluster_call_once(cluster_connect(), &request, &reply));

    const Kmw__KeyRestoreReply *check =
        reply->result_case == KMW__REPLY__RESULT_KEY_RESTORE ? reply->key_restore : NULL;

    for (size_t i = 0; i < n; i++) {
        objects[i].is_missing = check && i < check->n_is_missing && check->is_missing[i];
        if (objects[i].is_missing && i < check->n_keys)
            objects[i].predicted = KM_TAKE(check->keys[i]);
    }

    if (reply->reason[0] != '\0')
        km_error_set(&job->warning, "%s", reply->reason);
    return CLI_OK;
}

static void leave_out_key(struct job *job, const struct object *object)
{
    const ProtobufCBinaryData *label = km_metadata_value(object->metadata, CKA_LABEL);

    for (struct object *each = job->objects; each < job->objects + job->n; each++) {
        if (memcmp(each->key, object->key, KM_ID_LEN) == 0) {
            each->is_refused = true;
            each->is_missing = false;
        }
    }

    if (job->options.takes_all && label && label->len > 0)
        km_log(KM_LOG_WARN, "leaving out '%.*s'", (int)label->len, (const char *)label->data);
}

static bool is_issuer(const struct object *object)
{
    const ProtobufCBinaryData *id = km_metadata_value(object->metadata, CKA_ID);

    return object->rank == CERTIFICATE && id && km_cert_issuer_key(*id);
}

/* If a version still has its certificate, a renewal has replaced the issuers that are missing. */
static void leave_out_former_issuers(struct job *job)
{
    for (struct object *issuer = job->objects; issuer < job->objects + job->n; issuer++) {
        if (!issuer->is_missing || !is_issuer(issuer))
            continue;

        for (const struct object *own = job->objects; own < job->objects + job->n; own++) {
            if (own->rank == CERTIFICATE && !own->is_missing && own->number == issuer->number &&
                memcmp(own->key, issuer->key, KM_ID_LEN) == 0 && !is_issuer(own)) {
                issuer->is_refused = true;
                issuer->is_missing = false;
            }
        }
    }
}

/* Continues after a refusal, so that one key does not hold up the others, and one run asks for all
 * approvals. A dry run checks each key by itself. */
static enum cli_exit send_all(struct job *job, bool is_dry_run)
{
    enum cli_exit result = CLI_OK;

    for (size_t at = 0, n; at < job->n && (result == CLI_OK || cli_is_refusal(result)); at += n) {
        struct object *first = &job->objects[at];

        n = request_len(job, first, is_dry_run /* takes_one_key */);
        bool is_needed = is_dry_run ? !first->is_refused : count_missing(first, n) > 0;
        if (!is_needed)
            continue;

        enum cli_exit code = send_request(job, first, n, is_dry_run);
        if (cli_is_refusal(code) && is_dry_run)
            leave_out_key(job, first);
        if (code != CLI_OK)
            result = code;
    }

    return result;
}

/* --- output --- */

static void print_missing(const struct job *job)
{
    static const struct cli_column columns[] = {
        {"LABEL", "label"},     {"CLASS", "class"},
        {"VERSION", "version"}, {"EXTRACTABLE", "extractable"},
        {"OBJECT", "object"},   {0},
    };
    struct cli_table *table = cli_table_new("objects", columns, false /* is_json */);

    for (const struct object *each = job->objects; each < job->objects + job->n; each++) {
        const ProtobufCBinaryData *label = km_metadata_value(each->metadata, CKA_LABEL);

        if (!each->is_missing)
            continue;

        cli_table_label(table, label ? label->data : NULL, label ? label->len : 0);
        cli_table_cell(table, "%s", object_class_name(each->metadata->class_));
        cli_table_number(table, each->number);
        cli_table_bool(table, km_metadata_bool(each->metadata, CKA_EXTRACTABLE, false));
        key_hex_cell(table, &each->metadata->id);
    }

    printf("This restores to token '%s':\n\n", cli_options.token);
    cli_table_print(table);
    km_result_merge(json_pack("{s:O}", "objects", cli_table_get_json(table)));
    puts("\nThey get the attributes that they had in the backup, without later restrictions.");
    if (job->options.new_label[0] != '\0')
        km_print(stdout,
                 "Their label will be '%s'. A CKA_ID that another key has will be replaced.\n",
                 job->options.new_label);
    cli_table_free(table);
}

/* Says why applications may still not get `key`, one of `list`. */
static void print_obstacles(const struct key_list *list, const Kmw__KeyInfo *key, bool was_current)
{
    uint32_t current = 0;
    char name[KM_QUOTED_SIZE + 32];

    snprintf(name, sizeof(name), "version %u of '%s'", key->key_version,
             KM_LABEL_TEXT(key_name_of(key)));
    if (key->erase_ms != 0)
        km_log(KM_LOG_WARN, "%s waits to be erased; `keymoot %s --cancel` ends that", name,
               key->class_ == CKO_DATA ? "secret destroy" : "key destroy");
    else if (key->state != KMW__KEY_STATE__KEY_ACTIVE)
        km_log(KM_LOG_WARN, "%s is in the state %s", name, key_state_name(key->state));

    for (size_t i = 0; i < list->n; i++)
        if (list->keys[i]->is_current && km_bytes_equal(list->keys[i]->series, key->series))
            current = list->keys[i]->key_version;

    if (current == 0)
        km_log(KM_LOG_WARN,
               "%s is not found by its name until a current version is restored or made", name);
    else if (was_current && !key->is_current)
        km_log(KM_LOG_WARN, "%s is not current as in the backup; version %u is", name, current);

    for (size_t i = 0; key->is_current && key->label.len > 0 && i < list->n; i++) {
        const Kmw__KeyInfo *other = list->keys[i];

        if (other != key && other->is_current && other->class_ == key->class_ &&
            km_bytes_equal(other->label, key->label)) {
            km_log(KM_LOG_WARN, "%s shares its label with another key; see `keymoot key list`",
                   name);
            return;
        }
    }
}

static void print_all_obstacles(const struct job *job)
{
    const struct key_selector kinds[] = {{0}, {.wants_secrets = true}};
    KM_CLEANUP(key_list_free) struct key_list list = {0};

    for (size_t i = 0; i < KM_COUNT(kinds); i++)
        if (key_find_in(cluster_connect(), job->token->id, &kinds[i], &list) != CLI_OK)
            break;

    /* A dry run warns of the objects that it would have added, too. */
    list.keys = reallocarray(list.keys, list.n + job->n, sizeof(*list.keys));
    km_check_allocation(list.keys != NULL);
    for (size_t i = 0; i < job->n && cli_options.confirm.dry_run; i++) {
        const struct object *object = &job->objects[i];

        if (object->is_missing && object->predicted && object->rank != CERTIFICATE)
            list.keys[list.n++] = object->predicted;
    }

    for (size_t i = 0; i < list.n; i++)
        for (size_t j = 0; j < job->n && list.keys[i]->class_ != CKO_PUBLIC_KEY; j++)
            if (km_bytes_equal(list.keys[i]->id, job->objects[j].metadata->id))
                print_obstacles(&list, list.keys[i], job->objects[j].rank == CURRENT);
}

/* --- the command --- */

static enum cli_exit restore_missing(struct job *job)
{
    enum cli_exit check = send_all(job, true /* is_dry_run */);

    leave_out_former_issuers(job);
    size_t n = count_missing(job->objects, job->n);

    km_result_set("token=%s missing=%zu restored=%u", cli_options.token, n, 0u);
    if (check == CLI_OK && n == 0)
        printf("Token '%s' has these objects already.\n", cli_options.token);
    if (n == 0 || (check != CLI_OK && !cli_is_refusal(check)))
        return check;

    print_missing(job);
    if (cli_options.confirm.dry_run && job->warning.cause[0] != '\0')
        km_log(KM_LOG_WARN, "%s", KM_ERROR_TEXT(&job->warning));

    enum cli_exit code = cli_confirm("Restore these objects?");
    if (code == CLI_PROCEED)
        code = send_all(job, false /* is_dry_run */);

    size_t n_restored = n - count_missing(job->objects, job->n);
    km_result_set("restored=%zu", n_restored);
    if (n_restored > 0)
        printf("Restored %zu of %zu objects. Keep %s until you have a newer backup.\n", n_restored,
               n, job->options.from);
    return code != CLI_OK ? code : check;
}

static enum cli_exit run(struct job *job)
{
    struct km_error error = {0};
    const struct key_selector *selector = &job->options.selector;
    bool names_key = selector->label || selector->id || selector->object;

    if (names_key + (job->options.secret != NULL) + job->options.takes_all != 1)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "give either a label, --id or --object, or --secret, or --all");
    if ((job->options.new_label[0] != '\0' && !names_key) ||
        (job->options.version > 0 && job->options.takes_all))
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--new-label needs one key, and --version one key or secret");
    if (job->options.master_key && !job->options.reseal)
        return KM_LOG_FAILURE(CLI_USAGE, "--master-key is needed only with --reseal");
    if (selector->id && !key_read_id(selector->id, job->id, &job->id_len, &error))
        return cli_fail(CLI_USAGE, &error);

    /* Check the token and the role before the custodians are asked for their shares. */
    KM_TRY(cli_disable_core_dumps());
    job->token = cluster_require_token(cluster_connect(), cli_options.token);
    if (!cluster_has_role(cluster_connect(), KM_ROLE_OFFICER))
        return KM_LOG_FAILURE(CLI_DENIED,
                              "restoring a key needs the role officer" KM_REMEDY "check --config");
    if (read_backup(job) != KM_OK)
        return CLI_FAILED;
    if (job->n == 0)
        return KM_LOG_FAILURE(CLI_NOT_FOUND,
                              "%s has no such object in token '%s'" KM_REMEDY
                              "--all --dry-run lists what it can restore",
                              job->options.from, cli_options.token);

    require_one_label(job);

    enum cli_exit code = restore_missing(job);
    if (code == CLI_OK || cli_is_refusal(code))
        print_all_obstacles(job);
    return code;
}

static enum cli_exit restore(void)
{
    struct job job = {0};

    key_restore_parse(&job.options);

    enum cli_exit code = run(&job);

    for (size_t i = 0; i < job.n; i++) {
        free(job.objects[i].packed.data);
        kmw__key_info__free_unpacked(job.objects[i].predicted, NULL);
        kml__metadata__free_unpacked(job.objects[i].metadata, NULL);
    }

    if (job.old_backend)
        job.old_backend->ops->close(job.old_backend);
    if (job.new_backend)
        job.new_backend->ops->close(job.new_backend);
    free(job.objects);
    km_secret_free(&job.old_key);
    return code;
}

int main(int argc, char **argv)
{
    static const struct cli_command command = {"key", "restore", restore, KEY_RESTORE_FLAGS,
                                               KEY_RESTORE_SUMMARY};

    if (argc < 2 || strcmp(argv[1], command.name) != 0) {
        fputs("keymoot-key-restore " PACKAGE_VERSION " is for internal use by keymoot, and "
              "implements its command \"key restore\"\n",
              stderr);
        return CLI_USAGE;
    }

    km_tls_key_set_filter(admin_key_filter);
    cluster_apply_options(&command);
    cli_program_main(&command, argc, argv);
}
