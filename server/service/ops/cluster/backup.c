/* SPDX-License-Identifier: Apache-2.0
 *
 * Sends a snapshot to `keymoot backup create` in pieces, and records finished backups. The first
 * request, which has index 0, takes a copy of the state. The server keeps that for the operator
 * until the last piece is fetched. It shares the objects' memory with the store. Keys in it are
 * sealed as in the log; the command encrypts the whole.
 *
 * If the policy pins the request's custodians, the server also encrypts the copy for them. The
 * operator then cannot read it, so it needs no approval. Runs on a thread that may block.
 */
#include "server/service/ops/cluster/backup.h"

#include "common/backup/shares.h"
#include "common/crypto/issuer.h"
#include "common/util/clock.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/random_id.h"
#include "common/util/try.h"
#include "common/wire/x509.h"
#include "server/recovery/backup_object.h"
#include "server/recovery/contents.h"
#include "server/service/ops/operations.h"
#include "server/store/store_identity.h"

#include <malloc.h>
#include <openssl/rand.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define PIECE_LEN (1024 * 1024)
#define COPIES_MAX 4
#define COPY_NAME_MAX (UINT64_C(1) << 53) /* exact in the JSON of the audit log */

#define UNKNOWN_FINGERPRINT                                    \
    "no key set of the cluster has this fingerprint" KM_REMEDY \
    "`keymoot backup verify` prints it on the spare HSM's machine"

/* --- custodians --- */

/* Returns the certificate of custodian `i`, which is not verified, or NULL. The caller frees it. */
static X509 *decode_custodian(const Kmw__Backup *in, size_t i, struct km_identity *ret)
{
    X509 *certificate = km_x509_decode(in->custodians[i], KM_X509_IDENTITY);

    if (certificate && km_identity_of(certificate, ret) == KM_OK)
        return certificate;

    X509_free(certificate);
    km_openssl_clear_errors();
    return NULL;
}

/* Returns the policy's entry for custodian `i`, or NULL. */
static const struct km_pinned_key *find_pinned(const struct km_call *call, size_t i)
{
    const struct km_pinned_custodians *pinned = &call->policy->custodians;
    struct km_identity identity;
    KM_CLEANUP(km_x509_freep) X509 *certificate = decode_custodian(call->in->backup, i, &identity);
    const EVP_PKEY *key = certificate ? X509_get0_pubkey(certificate) : NULL;

    /* A fingerprint does not cover the curve. Refuse other curves, because a caller who chooses the
     * generator knows the private key of any point. */
    bool is_sound = key && (EVP_PKEY_is_a(key, "RSA") || km_key_has_tls_curve(key));
    km_openssl_clear_errors();

    for (size_t j = 0; is_sound && j < pinned->n; j++)
        if (strcmp(pinned->keys[j].who, identity.who) == 0 &&
            memcmp(pinned->keys[j].key, identity.tls_key, KM_TLS_KEY_LEN) == 0)
            return &pinned->keys[j];

    return NULL;
}

static bool is_for_pinned_custodians(const struct km_call *call)
{
    const Kmw__Backup *in = call->in->backup;
    const struct km_pinned_key *found[KM_SHARES_MAX];

    if (in->quorum == 0 || in->quorum < call->policy->custodians.quorum ||
        in->quorum > in->n_custodians)
        return false;

    for (size_t i = 0; i < in->n_custodians; i++) {
        found[i] = find_pinned(call, i);
        if (!found[i])
            return false;

        for (size_t j = 0; j < i; j++)
            if (found[j] == found[i])
                return false;
    }

    return true;
}

static enum km_flow refuse_revoked_custodians(struct km_call *call)
{
    struct km_identity identity;

    for (size_t i = 0; i < call->in->backup->n_custodians; i++) {
        KM_CLEANUP(km_x509_freep)
        X509 *certificate = decode_custodian(call->in->backup, i, &identity);
        if (!certificate)
            return km_call_rv(call, CKR_ARGUMENTS_BAD,
                              "a custodian's certificate is malformed or has an unsupported key");

        const Kml__Credential custodian = km_credential_of(&identity);
        if (km_store_standing(call->service->store, &custodian) != KM_STANDING_ACTIVE)
            return km_call_rv(
                call, CKR_ARGUMENTS_BAD,
                "the certificate of %s is revoked or suspended, so no backup was written" KM_REMEDY
                "name another custodian in --custodians",
                identity.who);
    }

    return KM_FLOW_CONTINUE;
}

static enum km_err seal_share(struct km_call *call, const uint8_t *backup_id, unsigned i,
                              const struct km_secret *shares, ProtobufCBinaryData *ret)
{
    struct km_identity identity;
    KM_CLEANUP(km_x509_freep) X509 *certificate = decode_custodian(call->in->backup, i, &identity);

    if (!certificate)
        return KM_ERR_NOMEM;

    KM_TRY(km_share_seal(certificate, backup_id, i + 1, shares->data + i * KM_SHARE_LEN, ret));
    return km_call_own(call, ret->data, ret->len) ? KM_OK : KM_ERR_NOMEM;
}

/* Returns a cipher with a new key, and puts that key's shares into `out`. */
static enum km_err new_cipher(struct km_call *call, const uint8_t *backup_id, Kmw__BackupReply *out,
                              EVP_CIPHER_CTX **ret)
{
    unsigned n = (unsigned)call->in->backup->n_custodians;
    KM_CLEANUP(km_secret_free) struct km_secret key = KM_SECRET_EMPTY;
    KM_CLEANUP(km_secret_free) struct km_secret shares = KM_SECRET_EMPTY;

    out->inner_shares = km_call_alloc(call, n, sizeof(*out->inner_shares));
    out->n_inner_shares = n;
    if (!out->inner_shares)
        return KM_ERR_NOMEM;

    KM_TRY(km_shares_generate(n, call->in->backup->quorum, &key, &shares));
    for (unsigned i = 0; i < n; i++)
        KM_TRY(seal_share(call, backup_id, i, &shares, &out->inner_shares[i]));

    *ret = km_backup_cipher_new(key.data, true /* encrypts */);
    return *ret ? KM_OK : KM_ERR_CRYPTO;
}

/* --- copies --- */

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static struct copy {
    char identity[KM_IDENTITY_MAX];
    int64_t used_ms; /* 0: free */
    uint64_t index;
    uint8_t backup_id[KM_BACKUP_ID_LEN];
    struct km_snapshot_part *parts;
    size_t n_parts;
    size_t len;             /* of all parts */
    EVP_CIPHER_CTX *cipher; /* NULL unless the copy is encrypted */

    /* The next byte to be read. */
    size_t offset;
    size_t part;
    size_t part_offset;
} copies[COPIES_MAX];

static void discard(struct copy *copy)
{
    km_snapshot_parts_free(copy->parts, copy->n_parts);
    EVP_CIPHER_CTX_free(copy->cipher);
    memset(copy, 0, sizeof(*copy));
}

void km_backup_expire_copies(unsigned idle_ms)
{
    pthread_mutex_lock(&lock);
    for (size_t i = 0; i < COPIES_MAX; i++)
        if (copies[i].used_ms != 0 && km_now_ms() - copies[i].used_ms > idle_ms)
            discard(&copies[i]);
    pthread_mutex_unlock(&lock);
}

/* Returns the identity's copy, or else the least recently used one. */
static struct copy *find_copy(const char *identity)
{
    struct copy *oldest = &copies[0];

    for (size_t i = 0; i < COPIES_MAX; i++) {
        if (strcmp(copies[i].identity, identity) == 0)
            return &copies[i];
        if (copies[i].used_ms < oldest->used_ms)
            oldest = &copies[i];
    }

    return oldest;
}

KM_DEFINE_CLEANUP(store_freep, struct km_store, km_store_free)

/* Takes a snapshot that ends with the objects' tags under `key`, and summarizes it. */
static enum km_err take_snapshot(struct km_call *call, const uint8_t key[KM_BACKUP_TAG_KEY_LEN],
                                 struct copy *copy, ProtobufCBinaryData *ret_summary)
{
    KM_CLEANUP(store_freep) struct km_store *view = km_store_new();
    if (!view)
        return KM_ERR_NOMEM;

    KM_TRY(km_store_snapshot_view(call->service->store, view, &copy->parts, &copy->n_parts));

    /* The tags must be under the snapshot's master key. */
    if (call->sync.mac_generation != km_store_mac_generation(call->service->store))
        return KM_ERR_CLOSED;

    KM_TRY(km_contents_summarize(view, copy->backup_id, ret_summary));
    if (!km_call_own(call, ret_summary->data, ret_summary->len))
        return KM_ERR_NOMEM;

    struct km_snapshot_part *last = &copy->parts[copy->n_parts - 1];
    ProtobufCBinaryData end = {last->len, last->base};
    enum km_err err = km_backup_add_objects(&end, view, key);

    *last = (struct km_snapshot_part){end.data, end.len};
    copy->index = km_store_index(view);
    return err;
}

static enum km_flow take_copy(struct km_call *call, struct copy *copy, Kmw__BackupReply *out)
{
    /* A copy that needed no approval must be encrypted. Go by the effect that was authorized,
     * because the policy may have changed since. */
    bool is_encrypted = call->access.effects->items[0].is_routine;
    uint8_t key[KM_BACKUP_TAG_KEY_LEN];
    enum km_err err = KM_ERR_CLOSED;

    if (RAND_bytes(copy->backup_id, sizeof(copy->backup_id)) != 1)
        return km_call_err(call, KM_ERR_CRYPTO, "generating the backup's id");

    if (km_backup_tag_key(call->service->backend, call->sync.mac_generation, key) == KM_BE_OK)
        err = take_snapshot(call, key, copy, &out->summary);
    km_wipe(key, sizeof(key));
    malloc_trim(0); /* or this thread's heap would keep the snapshot's working memory */

    if (!err && is_encrypted) {
        err = new_cipher(call, copy->backup_id, out, &copy->cipher);

        /* Two encrypted copies of one state differ. Name this one at random, so that a client
         * cannot continue with the pieces of another. The summary has the log index. */
        copy->index = km_random_id() % COPY_NAME_MAX + 1;
    }

    if (err) {
        discard(copy);
        return km_call_err(call, err, "copying the state");
    }

    for (size_t i = 0; i < copy->n_parts; i++)
        copy->len += copy->parts[i].len;
    strcpy(copy->identity, call->identity->uri);
    return KM_FLOW_CONTINUE;
}

static bool read_next(struct copy *copy, uint8_t *ret, size_t len)
{
    for (size_t done = 0; done < len;) {
        const struct km_snapshot_part *part = &copy->parts[copy->part];
        size_t n = MIN(len - done, part->len - copy->part_offset);

        memcpy(ret + done, (const uint8_t *)part->base + copy->part_offset, n);
        done += n;
        copy->part_offset += n;
        if (copy->part_offset == part->len) {
            copy->part++;
            copy->part_offset = 0;
        }
    }

    copy->offset += len;
    return !copy->cipher || km_backup_cipher_run(copy->cipher, ret, len);
}

/* The cipher cannot seek, so a repeated request reads from the start again. The parts are
 * immutable, so the nonce is never used for another plaintext. */
static bool seek(struct copy *copy, size_t offset, uint8_t scratch[PIECE_LEN])
{
    if (offset < copy->offset) {
        copy->offset = copy->part = copy->part_offset = 0;
        if (copy->cipher && !km_backup_cipher_rewind(copy->cipher))
            return false;
    }

    while (copy->offset < offset)
        if (!read_next(copy, scratch, MIN(offset - copy->offset, PIECE_LEN)))
            return false;
    return true;
}

static enum km_flow read_piece(struct km_call *call, Kmw__BackupReply *out)
{
    const Kmw__Backup *in = call->in->backup;
    struct copy *copy = find_copy(call->identity->uri);

    if (in->index == 0) { /* the first request */
        discard(copy);
        KM_STEP(take_copy(call, copy, out));
    } else if (strcmp(copy->identity, call->identity->uri) != 0 || in->index != copy->index) {
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "the snapshot has expired, was replaced by another backup, or is on "
                          "another server" KM_REMEDY "start the backup again");
    }

    copy->used_ms = km_now_ms();
    if (in->offset >= copy->len) {
        if (in->index == 0) /* the client has not learned the index, so it cannot continue */
            discard(copy);
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "the backup offset is beyond the end of the snapshot");
    }

    out->index = copy->index;
    out->len = copy->len + (copy->cipher ? KM_BACKUP_GCM_TAG_LEN : 0);
    out->data.len = MIN(copy->len - in->offset, PIECE_LEN);

    bool is_ok =
        seek(copy, in->offset, out->data.data) && read_next(copy, out->data.data, out->data.len);
    if (is_ok && copy->offset < copy->len)
        return KM_FLOW_CONTINUE;

    if (is_ok && copy->cipher) {
        is_ok = km_backup_cipher_finish(copy->cipher, out->data.data + out->data.len);
        out->data.len += KM_BACKUP_GCM_TAG_LEN;
    }

    discard(copy);
    return is_ok ? KM_FLOW_CONTINUE : km_call_err(call, KM_ERR_CRYPTO, "encrypting the state");
}

static enum km_flow parse_backup(struct km_call *call)
{
    const Kmw__Backup *in = call->in->backup;

    km_call_audit_number(call, "index", in->index);
    km_call_audit_number(call, "offset", in->offset);
    if (in->n_custodians > KM_SHARES_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a backup has at most 32 custodians");
    return KM_FLOW_CONTINUE;
}

/* Only the first request takes a snapshot. The others read that one. */
static void effects_of_backup(struct km_call *call, struct km_effects *effects)
{
    km_effects_add_step(effects, call->in->backup->index == 0 && !is_for_pinned_custodians(call));
}

static void describe_backup(struct km_subject *subject)
{
    const struct km_call *call = subject->call;

    km_subject_say(subject, "take a backup of all tokens and sealed keys");
    for (size_t i = 0; i < call->in->backup->n_protection; i++)
        km_subject_say(subject, "the requester states: %s", call->in->backup->protection[i]);

    /* An interrupted backup may start again, until one has been completed. */
    km_subject_allow_repetition_while(subject,
                                      km_store_backup_status(call->service->store).reported_index);
}

static enum km_flow execute_backup(struct km_call *call)
{
    Kmw__BackupReply out = KMW__BACKUP_REPLY__INIT;
    uint8_t *piece = km_call_alloc(call, PIECE_LEN + KM_BACKUP_GCM_TAG_LEN, 1);

    KM_CHECK_MEMORY(call, piece);

    /* A lease does not prove that the store has the newest keys. */
    if (call->in->backup->index == 0)
        KM_STEP(km_call_sync(call));
    KM_STEP(refuse_revoked_custodians(call));
    if (km_call_is_dry_run(call))
        return km_call_done(call);

    out.data.data = piece;

    pthread_mutex_lock(&lock);
    enum km_flow flow = read_piece(call, &out);
    pthread_mutex_unlock(&lock);
    KM_STEP(flow);

    return km_call_reply(call, &out.base);
}

KM_DEFINE_OP(km_op_backup, effects_of_backup, .parse = parse_backup, .describe = describe_backup,
             .execute = execute_backup);

/* --- recording a finished backup, a spare HSM or the vendor's backup --- */

static enum km_flow parse_backup_done(struct km_call *call)
{
    const Kmw__BackupDone *in = call->in->backup_done;

    if (in->n_key_sets > KM_BACKUP_KEY_SETS_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "the backup names too many key sets");
    if (strlen(in->spare_key_set) >= KM_KEYSET_FINGERPRINT_SIZE)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, UNKNOWN_FINGERPRINT);

    if (in->spare_key_set[0] != '\0') {
        km_call_audit_text(call, "spare_key_set", in->spare_key_set);
    } else if (in->vendor_backup_index != 0) {
        km_call_audit_number(call, "vendor_backup_index", in->vendor_backup_index);
    } else {
        km_call_audit_number(call, "index", in->index);
        km_call_audit_number(call, "has_master_key", in->has_master_key);
        if (in->is_key_copy_shown)
            km_call_audit_number(call, "is_key_copy_shown", 1);
    }

    return KM_FLOW_CONTINUE;
}

static enum km_flow record_backup(struct km_call *call)
{
    const Kmw__BackupDone *in = call->in->backup_done;
    Kml__BackupRecord body = KML__BACKUP_RECORD__INIT;

    body.index = in->index;
    body.key_sets = in->key_sets;
    body.n_key_sets = in->n_key_sets;
    body.has_master_key = in->has_master_key;
    body.is_key_copy_shown = in->is_key_copy_shown;
    return km_change_require(call, &body.base);
}

static enum km_flow record_vendor_backup(struct km_call *call)
{
    Kml__VendorBackup body = KML__VENDOR_BACKUP__INIT;

    body.index = call->in->backup_done->vendor_backup_index;
    return km_change_require(call, &body.base);
}

static enum km_flow record_spare(struct km_call *call)
{
    char fingerprint[KM_KEYSET_FINGERPRINT_SIZE];
    Kml__KeySet set = KML__KEY_SET__INIT;
    Kml__KeySetSpare body = KML__KEY_SET_SPARE__INIT;
    struct km_keyset_list listed;

    KM_STEP(km_call_sync(call));
    km_store_keysets(call->service->store, &listed);

    for (struct km_keyset_info *info = listed.sets; info < listed.sets + listed.n; info++) {
        km_keyset_fingerprint(info, fingerprint);
        if (strcasecmp(fingerprint, call->in->backup_done->spare_key_set) != 0)
            continue;

        set.number = info->number;
        set.check_values = km_bytes(info->checks, sizeof(info->checks));
        body.set = &set;
        return km_change_require(call, &body.base);
    }

    return km_call_rv(call, CKR_ARGUMENTS_BAD, UNKNOWN_FINGERPRINT);
}

/* Describes the backup of the state at `index`, or the newest one if that is 0. */
static enum km_flow reply_coverage(struct km_call *call, uint64_t index)
{
    const struct km_backup_status status = km_store_backup_status(call->service->store);
    Kmw__BackupDoneReply out = KMW__BACKUP_DONE_REPLY__INIT;
    struct km_keyset_list listed;

    out.spare_key_sets = km_call_alloc(call, KM_KEYSETS_MAX, sizeof(*out.spare_key_sets));
    KM_CHECK_MEMORY(call, out.spare_key_sets);

    if (index == 0)
        index = MAX(status.reported_index, 1);

    out.index = index;
    if (index <= status.index && status.hsm_only_index != 0 && status.hsm_only_index <= index)
        out.coverage = KMW__BACKUP_DONE_REPLY__COVERAGE__LACKS_VENDOR_BACKUP;
    else if (index <= status.index)
        out.coverage = KMW__BACKUP_DONE_REPLY__COVERAGE__COMPLETE;
    else if (index <= status.keyed_index)
        out.coverage = KMW__BACKUP_DONE_REPLY__COVERAGE__LACKS_SPARE;

    if (index >= status.switch_index) {
        out.key_backup_index = status.key_index;
        out.key_backup_time_ms = status.key_time_ms;
        out.is_key_copy_shown = status.is_key_copy_shown;
    }

    km_store_keysets(call->service->store, &listed);
    for (size_t i = 0; i < listed.n; i++)
        if (listed.sets[i].has_spare)
            out.spare_key_sets[out.n_spare_key_sets++] = listed.sets[i].number;

    return km_call_reply(call, &out.base);
}

static enum km_flow execute_backup_done(struct km_call *call)
{
    const Kmw__BackupDone *in = call->in->backup_done;

    if (in->spare_key_set[0] != '\0')
        KM_STEP(record_spare(call));
    else if (in->vendor_backup_index != 0)
        KM_STEP(record_vendor_backup(call));
    else
        KM_STEP(record_backup(call));
    call->outcome.is_committed = true;

    /* The leader's answer can arrive before this server has applied the command. */
    KM_STEP(km_call_sync(call));
    return reply_coverage(call, in->index);
}

/* The report needs no votes: its backup was approved when it was taken. */
KM_DEFINE_OP(km_op_backup_done, km_effects_of_routine, .parse = parse_backup_done,
             .execute = execute_backup_done);
