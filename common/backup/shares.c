/* SPDX-License-Identifier: Apache-2.0
 *
 * Splits a backup's key into shares, encrypts them for custodians, and combines those that are
 * entered. A share's checksum only detects typing errors. One thread at a time.
 */
#include "common/backup/shares.h"

#include "common/backup/share_entry.h"
#include "common/crypto/issuer.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/sha256.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <libgfshare.h>
#include <openssl/cms.h>
#include <openssl/ec.h>
#include <openssl/rand.h>
#include <openssl/rsa.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define PREFIX KM_SHARE_PREFIX "-"
#define REPEATS_MAX 100 /* of shares in a file; replies to mail quote them */

/* libgfshare has no way to report a failure here. */
static void fill_random(unsigned char *bytes, unsigned len)
{
    if (RAND_priv_bytes(bytes, (int)len) != 1)
        abort();
}

static enum km_err fail_memory(void)
{
    return KM_LOG_FAILURE(KM_ERR_NOMEM,
                          "no locked memory for the backup's key" KM_REMEDY "see ulimit -l");
}

enum km_err km_shares_generate(unsigned n, unsigned quorum, struct km_secret *ret_key,
                               struct km_secret *ret_shares)
{
    uint8_t numbers[KM_SHARES_MAX];

    if (km_secret_new(ret_key, KM_SHARE_LEN) != KM_OK ||
        km_secret_new(ret_shares, n * KM_SHARE_LEN) != KM_OK)
        return fail_memory();

    for (unsigned i = 0; i < KM_SHARES_MAX; i++)
        numbers[i] = (uint8_t)(i + 1);
    gfshare_fill_rand = fill_random;
    gfshare_ctx *ctx = gfshare_ctx_init_enc(numbers, n, (uint8_t)quorum, KM_SHARE_LEN);
    if (!ctx)
        return fail_memory();

    fill_random(ret_key->data, KM_SHARE_LEN);
    gfshare_ctx_enc_setsecret(ctx, ret_key->data);

    for (unsigned i = 0; i < n; i++)
        gfshare_ctx_enc_getshare(ctx, (uint8_t)i, ret_shares->data + i * KM_SHARE_LEN);

    gfshare_ctx_free(ctx);
    return KM_OK;
}

static enum km_err combine(uint8_t *numbers, uint8_t *shares, unsigned n, unsigned len,
                           struct km_secret *ret_key)
{
    if (km_secret_new(ret_key, len) != KM_OK)
        return fail_memory();

    gfshare_fill_rand = fill_random; /* gfshare_ctx_free wipes with it */
    gfshare_ctx *ctx = gfshare_ctx_init_dec(numbers, n, len);
    if (!ctx)
        return fail_memory();

    for (unsigned i = 0; i < n; i++)
        gfshare_ctx_dec_giveshare(ctx, (uint8_t)i, shares + i * len);
    gfshare_ctx_dec_extract(ctx, ret_key->data);

    gfshare_ctx_free(ctx);
    return KM_OK;
}

void km_share_format(const uint8_t backup_id[KM_BACKUP_ID_LEN], unsigned number,
                     const uint8_t *share, unsigned len, char ret[KM_SHARE_TEXT_SIZE])
{
    uint8_t digest[KM_SHA256_LEN];
    char id[KM_HEX_SIZE(KM_BACKUP_ID_LEN)];
    char digits[KM_HEX_SIZE(KM_SHARE_LEN_MAX)];

    km_hex_encode(backup_id, KM_BACKUP_ID_LEN, id, sizeof(id));
    km_hex_encode(share, len, digits, sizeof(digits));
    int n = snprintf(ret, KM_SHARE_TEXT_SIZE, PREFIX "%s-%u-%s-", id, number, digits);

    km_sha256(ret, (size_t)n, digest);
    km_hex_encode(digest, KM_SHARE_CHECKSUM_LEN, ret + n, KM_HEX_SIZE(KM_SHARE_CHECKSUM_LEN));
    km_wipe(digits, sizeof(digits));
}

enum km_err km_share_parse(const char *text, const uint8_t backup_id[KM_BACKUP_ID_LEN],
                           unsigned len, unsigned *ret_number, uint8_t *ret_share)
{
    char expected[KM_SHARE_TEXT_SIZE];
    char digits[KM_HEX_SIZE(KM_BACKUP_ID_LEN)] = "";
    uint8_t id[KM_BACKUP_ID_LEN];
    int offset = 0;

    if (sscanf(text, PREFIX "%16s-%2u-%n", digits, ret_number, &offset) != 2 || offset == 0 ||
        !km_hex_decode(digits, id, sizeof(id)))
        return KM_ERR_CORRUPT;
    if (memcmp(id, backup_id, sizeof(id)) != 0)
        return KM_ERR_IDENTITY;
    if (*ret_number == 0 || *ret_number > KM_SHARES_MAX ||
        !km_hex_decode(text + offset, ret_share, len))
        return KM_ERR_CORRUPT;

    km_share_format(id, *ret_number, ret_share, len, expected);
    bool is_valid = strcasecmp(text, expected) == 0;
    km_wipe(expected, sizeof(expected));
    return is_valid ? KM_OK : KM_ERR_CORRUPT;
}

/* OpenSSL's defaults are PKCS#1 v1.5 for RSA, and SHA-1 for the key derivation of ECDH. */
static bool add_recipient(CMS_ContentInfo *cms, X509 *certificate)
{
    CMS_RecipientInfo *recipient = CMS_add1_recipient_cert(cms, certificate, CMS_KEY_PARAM);
    EVP_PKEY_CTX *ctx = recipient ? CMS_RecipientInfo_get0_pkey_ctx(recipient) : NULL;

    if (!ctx)
        return false;
    if (CMS_RecipientInfo_type(recipient) == CMS_RECIPINFO_AGREE)
        return EVP_PKEY_CTX_set_ecdh_kdf_md(ctx, EVP_sha256()) > 0;

    return EVP_PKEY_CTX_set_rsa_padding(ctx, RSA_PKCS1_OAEP_PADDING) > 0 &&
           EVP_PKEY_CTX_set_rsa_oaep_md(ctx, EVP_sha256()) > 0 &&
           EVP_PKEY_CTX_set_rsa_mgf1_md(ctx, EVP_sha256()) > 0;
}

enum km_err km_share_seal(X509 *certificate, const uint8_t backup_id[KM_BACKUP_ID_LEN],
                          unsigned number, const uint8_t share[KM_SHARE_LEN],
                          ProtobufCBinaryData *ret)
{
    CMS_ContentInfo *cms = CMS_encrypt(NULL, NULL, EVP_aes_256_gcm(), CMS_BINARY | CMS_PARTIAL);
    char text[KM_SHARE_TEXT_SIZE];

    km_share_format(backup_id, number, share, KM_SHARE_LEN, text);
    BIO *in = BIO_new_mem_buf(text, -1);
    bool is_encrypted =
        cms && in && add_recipient(cms, certificate) && CMS_final(cms, in, NULL, CMS_BINARY) == 1;

    int len = is_encrypted ? i2d_CMS_ContentInfo(cms, NULL) : 0;
    uint8_t *der = len > 0 ? malloc((size_t)len) : NULL;
    bool is_sealed = der && i2d_CMS_ContentInfo(cms, &(uint8_t *){der}) == len;

    CMS_ContentInfo_free(cms);
    BIO_free(in);
    km_wipe(text, sizeof(text));
    if (!is_sealed) {
        free(der);
        return KM_LOG_FAILURE(KM_ERR_CRYPTO,
                              "cannot encrypt a share for custodian number %u: %s" KM_REMEDY
                              "use an EC or RSA key",
                              number, km_openssl_reason());
    }

    *ret = km_bytes(der, (size_t)len);
    return KM_OK;
}

enum km_err km_shares_ask(const Kmw__BackupHeader *header, unsigned len, struct km_secret *ret_key)
{
    const unsigned quorum = header->quorum;
    KM_CLEANUP(km_secret_free) struct km_secret shares = KM_SECRET_EMPTY;
    uint8_t numbers[KM_SHARES_MAX] = {0};
    struct km_share_input input = {0};
    unsigned n_repeated = 0;
    unsigned n = 0;

    if (km_secret_new(&shares, quorum * len) != KM_OK)
        return fail_memory();

    while (n < quorum) {
        char prompt[64];
        unsigned number;

        snprintf(prompt, sizeof(prompt), "share %u of %u: ", n + 1, quorum);
        if (!km_share_enter(&input, prompt, header->id.data, len, &number, shares.data + n * len))
            break;

        if (!memchr(numbers, (int)number, n)) {
            numbers[n++] = (uint8_t)number;
            continue;
        }

        fprintf(stderr, "share %u was given already\n", number);
        if (!input.is_terminal && ++n_repeated > REPEATS_MAX)
            break;
    }

    bool is_too_long = input.n_bytes > KM_SHARE_INPUT_MAX;
    km_wipe(&input, sizeof(input));

    if (is_too_long)
        return KM_LOG_FAILURE(
            KM_ERR_DENIED, "standard input is longer than %d KiB" KM_REMEDY "give only the shares",
            KM_SHARE_INPUT_MAX / 1024);
    if (n < quorum)
        return KM_LOG_FAILURE(KM_ERR_DENIED, "too few shares: %u given, %u needed", n, quorum);
    return combine(numbers, shares.data, n, len, ret_key);
}
