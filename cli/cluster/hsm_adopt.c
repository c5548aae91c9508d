/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot hsm adopt: selects objects in a server's HSM and has the server adopt them one at a
 * time. An interrupted run is completed by repeating it. Main thread.
 */
#include "cli/cluster/hsm_objects.h"
#include "cli/core/daemon.h"

#include "common/util/openssl_cleanup.h"
#include "common/wire/message.h"

#include <openssl/pem.h>

#define ID_MAX 1024

struct adoption {
    const char *label; /* NULL: any */
    const char *id_text;
    uint8_t id[ID_MAX];
    size_t id_len;
    bool is_all;
    const Kmw__TokenInfo *token;
    Kmw__HsmAdopt body;
};

static const struct cli_column columns[] = {
    {"ID", "id"},
    {"LABEL", "label"},
    {"CLASS", "class"},
    {"TYPE", "type"},
    {"RESULT", "result"},
    {"HELD BY", "held_by"},
    {"NO ANSWER", "no_answer"},
    {"FINGERPRINT", "fingerprint"},
    {0},
};

/* Keys from before a restore or recovery may have belonged to any token, so --all skips them. */
static bool is_selected(const struct adoption *adoption, const Kmw__HsmObject *object)
{
    if (adoption->is_all)
        return object->kind == KMW__HSM_OBJECT__KIND__FOREIGN;
    if (adoption->label && !km_bytes_equal(object->cka_label, km_text_bytes(adoption->label)))
        return false;

    return !adoption->id_text ||
           km_bytes_equal(object->id, km_bytes(adoption->id, adoption->id_len));
}

static void add_row(struct cli_table *table, const Kmw__HsmObject *object, const char *result,
                    const Kmw__HsmAdoptReply *reply)
{
    key_name_cells(table, &object->id, &object->cka_label, object->class_, object->key_type);
    cli_table_cell(table, "%s", result);
    cli_table_list(table, ",", reply->holders, reply->n_holders);
    cli_table_list(table, ",", reply->unknown, reply->n_unknown);
    key_hex_cell(table, &reply->fingerprint);
}

static void report(struct cli_table *table, const Kmw__HsmAdopt *body,
                   const Kmw__HsmAdoptReply *reply)
{
    const char *result = cli_options.confirm.dry_run ? "would adopt" : "adopted";

    add_row(table, body->object, reply->was_present ? "already adopted" : result, reply);

    if (reply->state == KMW__KEY_STATE__KEY_SUSPENDED)
        hsm_object_log(
            KM_LOG_WARN, body->object,
            "it was suspended before the restore, and stays so; ask an officer about resuming it");
    else if (reply->state != KMW__KEY_STATE__KEY_ACTIVE)
        hsm_object_log(KM_LOG_WARN, body->object,
                       "it was revoked before the restore, and stays so; use it only for old data");
    if (reply->n_holders == 1)
        hsm_object_log(KM_LOG_WARN, body->object,
                       "only one server holds this key, and no keymoot backup contains it; "
                       "copy it to another HSM with the vendor's tools");
    if (reply->n_holders == 0 && reply->fingerprint.len > 0)
        hsm_object_log(KM_LOG_WARN, body->object,
                       "no HSM has this key with the label, id and usage attributes that it was "
                       "adopted with; set them back with the vendor's tools, or remove its record "
                       "with `keymoot key destroy --version 1`, which leaves the key in the HSMs, "
                       "and adopt it again after any waiting period");
    if (reply->shares_label)
        hsm_object_log(KM_LOG_WARN, body->object,
                       "the token has another object with this label; rename one, or select by id "
                       "in applications");
}

static enum cli_exit adopt_one(struct km_client *client, struct adoption *adoption,
                               struct cli_table *table)
{
    static const Kmw__HsmAdoptReply nothing = KMW__HSM_ADOPT_REPLY__INIT;
    struct km_error error = {0};
    Kmw__Request request = km_request_of(&adoption->body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    request.token = adoption->token->id;
    request.dry_run = cli_options.confirm.dry_run;

    enum cli_exit code = cli_status_of(cluster_try_call(client, &request, &reply, &error));
    if (code == CLI_OK) {
        report(table, &adoption->body, reply->hsm_adopt);
    } else {
        add_row(table, adoption->body.object, cli_is_refusal(code) ? "refused" : "failed",
                &nothing);
        hsm_object_log(KM_LOG_ERROR, adoption->body.object, KM_ERROR_TEXT(&error));
    }

    return code;
}

static enum cli_exit adopt_selected(const struct hsm_objects *objects, struct adoption *adoption)
{
    struct cli_table *table = cli_table_new("objects", columns, cli_options.is_json);
    enum cli_exit result = CLI_OK;

    for (size_t i = 0; i < objects->n && result != CLI_UNREACHABLE; i++) {
        if (!is_selected(adoption, objects->list[i]))
            continue;

        adoption->body.object = objects->list[i];
        enum cli_exit code = adopt_one(objects->client, adoption, table);
        if (code != CLI_OK)
            result = code;
    }

    if (adoption->body.object) /* some object was selected */
        cli_table_print(table);
    else
        result = KM_LOG_FAILURE(
            CLI_FAILED,
            "this server's HSM has no matching private key, secret key or certificate" KM_REMEDY
            "--all --dry-run lists the objects that keymoot did not create, and `keymoot hsm "
            "orphans` those from before a restore");

    cli_table_free(table);
    return result;
}

/* The caller frees `ret->data` with OPENSSL_free. */
static bool read_public_key(const char *path, ProtobufCBinaryData *ret)
{
    KM_CLEANUP(km_bio_freep) BIO *file = BIO_new_file(path, "r");
    long len = 0;

    if (!file ||
        PEM_bytes_read_bio(&ret->data, &len, NULL, PEM_STRING_PUBLIC, file, NULL, NULL) != 1)
        return KM_LOG_FAILURE(false,
                              "cannot read a PEM public key from %s" KM_REMEDY
                              "convert it with `openssl pkey -pubout`",
                              path);

    ret->len = (size_t)len;
    return true;
}

static bool parse_selection(struct adoption *adoption)
{
    const char *id = adoption->id_text;
    bool is_named = adoption->label || id;

    if ((is_named && adoption->is_all) || (!is_named && !adoption->is_all))
        return KM_LOG_FAILURE(false, "select objects either with a label or --id, or with --all");

    if (id && id[0] && !key_read_hex(id, adoption->id, ID_MAX, &adoption->id_len))
        return KM_LOG_FAILURE(false, "--id takes the object's CKA_ID in hexadecimal, not '%s'", id);

    return true;
}

enum cli_exit cli_hsm_adopt(void)
{
    struct adoption adoption = {.body = KMW__HSM_ADOPT__INIT};
    const char *config = KM_SERVICE_CONFIG;
    const char *token = NULL;
    const char *public_key = NULL;
    const struct km_option options[] = {
        CLI_DEFAULT_SERVER_CONFIG_OPTION(&config),
        {"token", KM_OPT_TEXT, &token, "LABEL", .help = "keymoot token to add the objects to",
         .is_required = true},
        {NULL, KM_OPT_TEXT, &adoption.label, "LABEL",
         .help = "adopt the objects with this CKA_LABEL"},
        {"id", KM_OPT_TEXT, &adoption.id_text, "HEX", .help = "adopt the objects with this CKA_ID"},
        {"all", KM_OPT_FLAG, &adoption.is_all, NULL,
         .help = "adopt all objects that keymoot did not create"},
        {"public-key", KM_OPT_TEXT, &public_key, "FILE",
         .help = "PEM public key, for an EdDSA key without one in the HSM"},
        CLI_DRY_RUN_OPTION(&cli_options.confirm.dry_run),
        {0},
    };
    KM_CLEANUP(hsm_objects_close) struct hsm_objects objects = {0};

    cli_parse(options,
              "Run this on one running server whose HSM has the objects. keymoot never changes or "
              "deletes them. Every user of the token can then use the keys. Repeat the command to "
              "see which servers hold each key.",
              "www --token web");
    if (!parse_selection(&adoption))
        return CLI_USAGE;
    if (public_key && !read_public_key(public_key, &adoption.body.public_key))
        return CLI_FAILED;

    if (cli_options.confirm.dry_run)
        km_result_set("dry_run=%d", true);

    cli_exit_on_failure(hsm_objects_open(config, 0 /* min_age_s */, &objects));
    adoption.token = cluster_require_token(objects.client, token);
    enum cli_exit code = adopt_selected(&objects, &adoption);

    OPENSSL_free(adoption.body.public_key.data);
    return code;
}
