/* SPDX-License-Identifier: Apache-2.0
 *
 * Remembers which reads of the audit log were recently recorded, as a ring of hashes. Any thread.
 */
#include "server/service/state/recent_reads.h"

#include "common/util/clock.h"

#include <openssl/evp.h>
#include <openssl/sha.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#define READS_MAX 256
#define RECENT_MS (10 * 60 * 1000)

struct km_recent_reads {
    pthread_mutex_t lock;
    size_t next;
    struct {
        uint8_t hash[SHA256_DIGEST_LENGTH];
        int64_t until_ms;
    } ring[READS_MAX];
};

struct km_recent_reads *km_recent_reads_new(void)
{
    struct km_recent_reads *reads = calloc(1, sizeof(*reads));

    if (reads)
        pthread_mutex_init(&reads->lock, NULL);
    return reads;
}

void km_recent_reads_free(struct km_recent_reads *reads)
{
    if (reads)
        pthread_mutex_destroy(&reads->lock);
    free(reads);
}

static bool hash_read(const struct km_identity *identity, const Kmw__AuditRead *request,
                      uint8_t ret[SHA256_DIGEST_LENGTH])
{
    Kmw__AuditRead any_page = *request;

    any_page.from = 0;
    any_page.to = 0;

    uint8_t *packed = malloc(kmw__audit_read__get_packed_size(&any_page) + 1);
    EVP_MD_CTX *md = EVP_MD_CTX_new();
    bool is_done = packed && md && EVP_DigestInit(md, EVP_sha256()) &&
                   EVP_DigestUpdate(md, identity->who, strlen(identity->who) + 1) &&
                   EVP_DigestUpdate(md, identity->serial, strlen(identity->serial) + 1) &&
                   EVP_DigestUpdate(md, identity->address, sizeof(identity->address)) &&
                   EVP_DigestUpdate(md, packed, kmw__audit_read__pack(&any_page, packed)) &&
                   EVP_DigestFinal(md, ret, NULL);

    EVP_MD_CTX_free(md);
    free(packed);
    return is_done;
}

bool km_recent_reads_has(struct km_recent_reads *reads, const struct km_identity *identity,
                         const Kmw__AuditRead *request)
{
    uint8_t hash[SHA256_DIGEST_LENGTH];
    int64_t now_ms = km_now_ms();
    bool is_found = false;

    if (!hash_read(identity, request, hash))
        return false;

    pthread_mutex_lock(&reads->lock);
    for (size_t i = 0; i < READS_MAX && !is_found; i++)
        is_found = now_ms < reads->ring[i].until_ms &&
                   memcmp(reads->ring[i].hash, hash, sizeof(hash)) == 0;
    pthread_mutex_unlock(&reads->lock);
    return is_found;
}

void km_recent_reads_add(struct km_recent_reads *reads, const struct km_identity *identity,
                         const Kmw__AuditRead *request)
{
    uint8_t hash[SHA256_DIGEST_LENGTH];

    if (!hash_read(identity, request, hash))
        return;

    pthread_mutex_lock(&reads->lock);
    memcpy(reads->ring[reads->next].hash, hash, sizeof(hash));
    reads->ring[reads->next].until_ms = km_now_ms() + RECENT_MS;
    reads->next = (reads->next + 1) % READS_MAX;
    pthread_mutex_unlock(&reads->lock);
}
