/* SPDX-License-Identifier: Apache-2.0
 *
 * Prints a backup's header and what its restore would need, and finds out whether a master key is
 * the backup's.
 */
#include "common/backup/needs.h"

#include "common/seal/seal.h"
#include "common/seal/secret_source.h"
#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/result.h"
#include "common/util/terminal.h"
#include "common/util/text.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <inttypes.h>

#define NEED_COLUMN 12

size_t km_backup_needed_sets(const Kmw__BackupHeader *header, uint32_t ret[KM_KEYSETS_MAX])
{
    struct km_keyset_list list;
    size_t n = 0;

    km_keyset_list_decode(header->key_sets, &list);
    for (size_t i = 0; i < list.n; i++)
        if (list.sets[i].records > 0)
            ret[n++] = list.sets[i].number;
    return n;
}

void km_backup_print_header(const struct km_backup *backup)
{
    const Kmw__BackupHeader *header = backup->header;
    char time[KM_UTC_TEXT_MAX];
    char hex[KM_HEX_SIZE(32)];
    struct km_keyset_list list;

    printf("backup id:   %s\n", km_hex_encode(header->id.data, header->id.len, hex, sizeof(hex)));
    km_result_set("backup_id=%s", hex);
    printf("cluster:     %s\n", header->cluster);
    printf("history:     %s\n",
           km_hex_encode(header->history.data, header->history.len, hex, sizeof(hex)));
    printf("taken:       %s (index %" PRIu64 ")\n", km_utc_format_readable(header->time_ms, time),
           header->index);
    printf("fingerprint: %s\n", backup->fingerprint);
    km_result_set("cluster=%s history=%s taken=%s index=%" PRIu64 " fingerprint=%s",
                  header->cluster, hex, km_utc_format(header->time_ms, time), header->index,
                  backup->fingerprint);
    km_result_set("objects=%" PRIu64 " quorum=%u shares=%zu has_master_key=%d", header->objects,
                  header->quorum, header->n_shares, header->has_master_key);
    printf("master key:  %s (%s)\n",
           km_hex_encode(header->master_key_check.data, header->master_key_check.len, hex,
                         sizeof(hex)),
           header->has_master_key ? "included" : "NOT included");

    km_keyset_list_decode(header->key_sets, &list);
    for (const struct km_keyset_info *set = list.sets; set < list.sets + list.n; set++)
        if (set->records > 0)
            printf("HSM key set: %u (%s), keys: %" PRIu64 "\n", set->number,
                   km_keyset_fingerprint(set, hex), set->records);

    for (size_t i = 0; i < header->n_shares; i++)
        if (header->shares[i]->custodian[0] != '\0')
            printf("custodian:   %s\n", header->shares[i]->custodian);
}

enum proof { UNPROVEN, PROVEN, UNPROVABLE };

static void add_need(FILE *stream, const char *item, const char *id, enum proof proof,
                     const char *text)
{
    static const char *const words[] = {"UNPROVEN", "proven", "keep"};

    if (stream)
        km_print_hanging(stream, NEED_COLUMN, "  %-*s%s\n", NEED_COLUMN - 2, words[proof], text);
    km_result_append("needs", "item=%s id=%s is_proven=%d text=%s", item, id, proof == PROVEN,
                     text);
}

static enum proof proven_if(bool is_proven)
{
    return is_proven ? PROVEN : UNPROVEN;
}

static void add_needed_sets(const Kmw__BackupHeader *header, const struct km_proofs *proofs,
                            FILE *stream)
{
    char fingerprint[KM_KEYSET_FINGERPRINT_SIZE];
    struct km_error text = {0};
    struct km_keyset_list list;

    km_keyset_list_decode(header->key_sets, &list);
    for (const struct km_keyset_info *set = list.sets; set < list.sets + list.n; set++) {
        bool has_spare = false;

        if (set->records == 0)
            continue;
        for (size_t i = 0; i < proofs->n_spare_sets; i++)
            has_spare |= proofs->spare_sets[i] == set->number;

        km_error_set(&text, "a spare HSM with key set %u (%s)", set->number,
                     km_keyset_fingerprint(set, fingerprint));
        if (has_spare)
            km_error_set(&text, "%s, %s", text.cause, proofs->spare_evidence);
        add_need(stream, "key_set", fingerprint, proven_if(has_spare), text.cause);
    }
}

void km_backup_list_needs(const Kmw__BackupHeader *header, const struct km_proofs *proofs,
                          FILE *stream)
{
    const char *place = header->has_master_key ? "this file" : proofs->master_key_place;
    char check[KM_HEX_SIZE(KM_MASTER_CHECK_LEN)];
    struct km_error text = {0};

    if (stream)
        fputs("\nA restore after the loss of all servers needs:\n", stream);
    add_need(stream, "files", "", UNPROVABLE,
             "copies elsewhere of this file and of admin/, with the CA's key");

    km_error_set(&text, "%u of the %zu shares%s", header->quorum, header->n_shares,
                 proofs->has_shares ? "" : ", which a full `keymoot backup verify` tests");
    add_need(stream, "shares", "", proven_if(proofs->has_shares), text.cause);

    km_hex_encode(header->master_key_check.data, header->master_key_check.len, check,
                  sizeof(check));
    if (place)
        km_error_set(&text, "the master key, which is in %s", place);
    else
        km_error_set(&text, "a plain copy of the master key, which is NOT in this file");
    add_need(stream, "master_key", check, proven_if(place != NULL), text.cause);

    add_needed_sets(header, proofs, stream);
    if (km_backup_needed_sets(header, (uint32_t[KM_KEYSETS_MAX]){0}) > 0)
        add_need(stream, "hsm_pins", "", UNPROVABLE,
                 "the spare HSM's user and SO PINs, and its server.conf");
    if (header->hsm_only_keys > 0) {
        km_error_set(&text, "the vendor's backup of the keys that only HSMs hold: %" PRIu64,
                     header->hsm_only_keys);
        add_need(stream, "hsm_only_keys", "", proven_if(proofs->has_hsm_only_keys), text.cause);
    }
}

enum km_err km_backup_decode_master_key(const Kmw__BackupHeader *header, const char *path,
                                        ProtobufCBinaryData content, struct km_secret *ret,
                                        struct km_error *error)
{
    const char *const clusters[] = {NULL /* hexadecimal digits */, header->cluster};
    char check[KM_HEX_SIZE(KM_MASTER_CHECK_LEN)];
    enum km_err err = KM_OK;

    for (size_t i = 0; i < KM_COUNT(clusters); i++) {
        KM_CLEANUP(km_secret_free) struct km_secret key = KM_SECRET_EMPTY;

        err = km_master_key_file_decode(path, content.data, content.len, clusters[i],
                                        header->master_key_check, &key, error);
        if (!err && km_master_key_has_check(&key, header->master_key_check)) {
            *ret = km_secret_take(&key);
            return KM_OK;
        }
    }

    if (err)
        return err;
    if (km_text_check(path, content, error) != KM_OK)
        return KM_ERR_DENIED;

    km_hex_encode(header->master_key_check.data, header->master_key_check.len, check,
                  sizeof(check));
    return km_fail(
        error, KM_ERR_DENIED,
        "%s is not the master key that this backup needs (check value %s)" KM_REMEDY
        "keep the file, and name another one with --master-key and, to restore, in server.conf",
        path, check);
}

enum km_err km_backup_read_master_key(const Kmw__BackupHeader *header, const char *path,
                                      struct km_secret *ret, struct km_secret *ret_content)
{
    KM_CLEANUP(km_secret_free) struct km_secret content = KM_SECRET_EMPTY;
    struct km_error error = {0};

    enum km_err err = km_master_key_file_read(path, &content, &error);
    if (!err)
        err = km_backup_decode_master_key(header, path, km_bytes(content.data, content.len), ret,
                                          &error);
    if (err)
        return KM_LOG_REASON(err, &error);

    if (ret_content)
        *ret_content = km_secret_take(&content);
    return KM_OK;
}
