/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests that the keys of a backup work. A built-in key is decrypted and loaded. An HSM key gets the
 * same check as a newly created one, which creates only session objects in the HSM. Also lists the
 * destructions and promotions that a restore or recovery leaves unfinished. Main thread.
 */
#include "server/recovery/key_check.h"

#include "common/util/clock.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "server/backend/builtin/builtin.h"
#include "server/backend/hsm.h"
#include "server/backend/keyring.h"
#include "server/backend/router.h"
#include "common/object/metadata.h"
#include "server/store/store_destruction.h"
#include "server/store/store_series.h"
#include "common/util/result.h"
#include "common/util/try.h"

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#define HSM_START_MAX_MS (5 * 60 * 1000)
#define POLL_INTERVAL_US 10000
#define RETRY_INTERVAL_US 250000
#define RETRY_MS 10000 /* in addition to the time for the HSM's failover */

struct check {
    struct km_store *store;
    struct km_backend *builtin;
    struct km_backend *hsm;
    struct km_key_counts counts;
    struct km_error failure; /* of the HSM, which ended the check */
};

enum km_err km_key_check_open_hsm(const struct km_server_conf *conf, const char *secret_path,
                                  struct km_backend **ret)
{
    const int64_t deadline_ms = km_now_ms() + HSM_START_MAX_MS;
    struct km_error error = {0};
    struct km_hsm_status status;
    struct km_backend *hsm = NULL;
    struct km_hsm_conf settings = conf->hsm.conf;
    const char *hidden[KM_HSM_SETTINGS_MAX + 2] = {0};
    char resolved[PATH_MAX];
    size_t n = 0;

    /* Add `secret_path` to the NULL-terminated list of files that the sandbox hides. */
    for (; settings.hidden[n]; n++)
        hidden[n] = settings.hidden[n];
    hidden[n] = secret_path ? realpath(secret_path, resolved) : NULL;
    settings.hidden = hidden;

    enum km_err err = km_hsm_open(&settings, NULL /* builtin */, &hsm, &error);
    if (err)
        return KM_LOG_REASON(err, &error);

    do {
        usleep(POLL_INTERVAL_US);
        km_hsm_status(hsm, &status);
    } while (status.state == KM_HSM_STARTING && km_now_ms() < deadline_ms);

    if (status.state != KM_HSM_UP) {
        hsm->ops->close(hsm);
        return KM_LOG_FAILURE(
            KM_ERR_IO, "the backup needs an HSM with its key sets, but this one is not usable: %s",
            KM_ERROR_TEXT(&status.problem));
    }

    *ret = hsm;
    return KM_OK;
}

enum km_err km_key_check_sets(struct km_backend *hsm, const Kmw__BackupHeader *header)
{
    char fingerprint[KM_KEYSET_FINGERPRINT_SIZE];
    struct km_error error = {0};
    struct km_hsm_status status;
    struct km_keyset_list listed;

    km_hsm_status(hsm, &status);
    km_keyset_list_decode(header->key_sets, &listed);

    for (const struct km_keyset_info *set = listed.sets; set < listed.sets + listed.n; set++)
        if (set->records > 0 && !km_keyset_list_has(&status.sets, set))
            return KM_LOG_FAILURE(
                KM_ERR_NOT_FOUND,
                "HSM %s lacks key set %u (%s)" KM_REMEDY
                "get it with `keymoot hsm join` from an HSM that has it, or use another backup",
                status.label, set->number, km_keyset_fingerprint(set, fingerprint));

    if (!km_keyset_list_admits(&status.sets, &listed, &error))
        return KM_LOG_FAILURE(KM_ERR_NOT_FOUND, "the restored server would refuse HSM %s: %s",
                              status.label, KM_ERROR_TEXT(&error));
    return KM_OK;
}

static enum km_backend_result try_builtin(struct km_backend *builtin, uint64_t class,
                                          const Kml__Object *record, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret value = KM_SECRET_EMPTY;

    if (class == CKO_PRIVATE_KEY || class == CKO_SECRET_KEY)
        return km_builtin_check_key(builtin, record, error);
    return km_builtin_unseal(builtin, record, &value, error);
}

/* An HSM that fails says nothing about the key, so this waits for it. */
static enum km_backend_result try_hsm(struct km_backend *hsm, const Kml__Object *record,
                                      struct km_error *error)
{
    int64_t deadline_ms = km_now_ms() + RETRY_MS + km_hsm_failover_ms(hsm);
    enum km_backend_result result = km_hsm_check_key(hsm, record, error);

    while (result == KM_BE_UNAVAILABLE && km_now_ms() < deadline_ms) {
        usleep(RETRY_INTERVAL_US);
        result = km_hsm_check_key(hsm, record, error);
    }

    /* A refusal may have been a failure that ended just before the health check. */
    return result == KM_BE_REFUSED ? km_hsm_check_key(hsm, record, error) : result;
}

static void print_key(const char *verdict, struct km_store *store, const struct km_object *object,
                      const char *reason)
{
    KM_CLEANUP(km_message_freep)
    Kml__Metadata *metadata = kml__metadata__unpack(NULL, object->metadata_len, object->metadata);
    const ProtobufCBinaryData *label = metadata ? km_metadata_value(metadata, CKA_LABEL) : NULL;
    struct km_token token = {0};
    char label_text[128] = "";
    char id[KM_HEX_SIZE(KM_ID_LEN)];
    char line[1024];

    km_store_token(store, object->token, &token);
    if (label && label->len > 0)
        snprintf(label_text, sizeof(label_text), "%.*s", (int)label->len,
                 (const char *)label->data);

    snprintf(line, sizeof(line), "%s: %s '%s' (%s) on token '%s': %s", verdict,
             object->class == CKO_DATA ? "secret" : "key", label_text,
             km_hex_encode(object->id, KM_ID_LEN, id, sizeof(id)), token.label,
             reason[0] != '\0' ? reason : "its record cannot be decrypted");
    km_sanitize_text(line);
    puts(line);
    km_result_append("problems", "verdict=%s token=%s label=%s object=%s reason=%s message=%s",
                     verdict, token.label, label_text, id, reason, line);
}

static bool check_record(void *arg, const struct km_object *object)
{
    struct km_error error = {0};
    struct check *check = arg;
    const Kml__Object record = km_object_record(object);
    bool needs_hsm = km_seal_is_hsm(&record.seal);

    if (record.seal.len == 0)
        return true;
    if (needs_hsm && !check->hsm) {
        check->counts.unchecked++;
        return true;
    }

    struct km_backend *backend = needs_hsm ? check->hsm : check->builtin;
    enum km_backend_result result;

    if (needs_hsm)
        result = try_hsm(backend, &record, &error);
    else
        result = try_builtin(backend, object->class, &record, &error);

    if (needs_hsm && result == KM_BE_UNAVAILABLE) {
        km_error_set(&check->failure, "the HSM failed while the keys were checked: %s",
                     KM_ERROR_TEXT(&error));
        return false;
    }

    if (result == KM_BE_OK) {
        check->counts.working++;
    } else if (result == KM_BE_RETRY_OTHER &&
               (km_hsm_is_adopted(&record) || km_hsm_is_native(&record))) {
        check->counts.unchecked++;
        print_key("not in this HSM", check->store, object,
                  "it was destroyed, or only other HSMs hold it");
    } else {
        check->counts.unusable++;
        print_key("unusable", check->store, object, KM_ERROR_TEXT(&error));
    }

    km_backend_evict(backend, &record);
    return true;
}

enum km_err km_key_check_records(struct km_store *store, struct km_secret *master_key,
                                 struct km_backend *hsm, struct km_key_counts *ret)
{
    struct check check = {.store = store, .hsm = hsm};
    KM_CLEANUP(km_message_freep) Kml__ClusterState *cluster = km_store_cluster(store);

    if (hsm)
        km_hsm_follow_log(hsm, store);

    enum km_err err = km_builtin_open(master_key, &check.builtin);
    if (!err)
        err = km_keyring_load(check.builtin->keyring, NULL, cluster->master_key);
    if (!err)
        err = km_store_walk(store, check_record, &check);

    if (check.failure.cause[0] != '\0')
        err = KM_LOG_FAILURE(KM_ERR_IO, "%s" KM_REMEDY "repeat the command when the HSM works",
                             KM_ERROR_TEXT(&check.failure));
    else if (err)
        km_log(KM_LOG_ERROR, "cannot open the backup's records with its master key: %s",
               km_err_text(err));
    else
        *ret = check.counts;

    if (check.builtin)
        check.builtin->ops->close(check.builtin);
    return err;
}

static bool print_if_unfinished(void *store, const struct km_object *object)
{
    const struct km_version version = km_store_version_of(store, object->id);

    if (object->seal_len == 0)
        return true;

    if (km_store_destruction(store, object->id).erase_ms != 0)
        print_key("erasure on hold", store, object,
                  "it stays disabled until its destruction is repeated or canceled");
    else if (version.is_prepared && !version.awaits_backup)
        print_key("not promoted", store, object,
                  "if this version was promoted later, run `keymoot key promote` again");
    return true;
}

void km_key_check_print_unfinished(struct km_store *store)
{
    if (km_store_walk(store, print_if_unfinished, store) != KM_OK)
        km_log(KM_LOG_WARN, "cannot list the unfinished changes; see `keymoot key list`");
}
