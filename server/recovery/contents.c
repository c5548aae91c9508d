/* SPDX-License-Identifier: Apache-2.0
 *
 * Loads and summarizes the state in a snapshot or a backup. Any thread.
 */
#include "server/recovery/contents.h"

#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/message.h"

#include <inttypes.h>
#include <openssl/evp.h>
#include <stdio.h>

enum km_err km_contents_load(ProtobufCBinaryData snapshot, struct km_store **ret)
{
    struct km_store *store = km_store_new();

    enum km_err err = store ? km_store_restore(store, snapshot.data, snapshot.len) : KM_ERR_NOMEM;

    if (err) {
        km_store_free(store);
        if (err == KM_ERR_VERSION)
            return KM_LOG_FAILURE(err,
                                  "cannot load the cluster's state: %s" KM_REMEDY
                                  "a newer release wrote it, so use that or a later one",
                                  km_err_text(err));
        return KM_LOG_FAILURE(err, "cannot load the cluster's state: %s", km_err_text(err));
    }

    *ret = store;
    return KM_OK;
}

/* Identifies the versions of the tokens and of the keys that protect them. */
static bool compute_content_id(struct km_store *store, const Kml__ClusterState *cluster,
                               uint32_t key_set, uint8_t ret[SHA256_DIGEST_LENGTH])
{
    const uint64_t numbers[] = {cluster->master_key->version, key_set};
    KM_CLEANUP(km_md_ctx_freep) EVP_MD_CTX *ctx = EVP_MD_CTX_new();
    KM_CLEANUP(km_freep) struct km_token *tokens = NULL;
    size_t n_tokens = 0;

    if (!ctx || km_store_tokens(store, &tokens, &n_tokens) != KM_OK)
        return false;
    if (!EVP_DigestInit(ctx, EVP_sha256()) || !EVP_DigestUpdate(ctx, numbers, sizeof(numbers)) ||
        !EVP_DigestUpdate(ctx, cluster->history.data, cluster->history.len))
        return false;

    for (size_t i = 0; i < n_tokens; i++) {
        const uint64_t version[] = {tokens[i].slot, tokens[i].instance, tokens[i].version};

        if (!EVP_DigestUpdate(ctx, version, sizeof(version)))
            return false;
    }

    return EVP_DigestFinal(ctx, ret, NULL);
}

enum km_err km_contents_summarize(struct km_store *store, const uint8_t backup_id[KM_BACKUP_ID_LEN],
                                  ProtobufCBinaryData *ret)
{
    KM_CLEANUP(km_message_freep) Kml__ClusterState *cluster = km_store_cluster(store);
    Kmw__BackupHeader header = KMW__BACKUP_HEADER__INIT;
    uint8_t content_id[SHA256_DIGEST_LENGTH];
    struct km_keyset_list key_sets;
    struct km_keyset_message key_sets_message;

    if (!cluster->master_key || cluster->master_key->check.len == 0)
        return KM_LOG_FAILURE(KM_ERR_NOT_FOUND, "the cluster has no master key yet" KM_REMEDY
                                                "see `keymoot cluster status`");

    km_store_count_keysets(store, &key_sets);
    header.key_sets = km_keyset_list_encode(&key_sets, &key_sets_message);
    header.id = km_bytes(backup_id, KM_BACKUP_ID_LEN);
    header.history = cluster->history;
    header.index = km_store_index(store);
    header.objects = km_store_object_count(store);
    header.hsm_only_keys = km_store_count_hsm_only_keys(store);
    header.master_key_check = cluster->master_key->check;
    header.content_id = km_bytes(content_id, sizeof(content_id));

    if (!compute_content_id(store, cluster, km_keyset_list_newest(&key_sets), content_id) ||
        km_message_pack(&header.base, ret) != KM_OK)
        return KM_LOG_FAILURE(KM_ERR_NOMEM, "out of memory");
    return KM_OK;
}

enum km_err km_contents_describe(struct km_store *store, char ret[KM_CONTENTS_TEXT_MAX])
{
    KM_CLEANUP(km_freep) struct km_token *tokens = NULL;
    char time[KM_UTC_TEXT_MAX];
    size_t n_tokens;

    if (km_store_tokens(store, &tokens, &n_tokens) != KM_OK)
        return KM_LOG_FAILURE(KM_ERR_NOMEM, "out of memory");

    snprintf(ret, KM_CONTENTS_TEXT_MAX,
             "tokens: %zu, objects: %zu, last change: %s (index %" PRIu64 ")", n_tokens,
             km_store_object_count(store), km_utc_format_readable(km_store_time_ms(store), time),
             km_store_index(store));
    return KM_OK;
}
