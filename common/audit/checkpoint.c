/* SPDX-License-Identifier: Apache-2.0
 *
 * Writes and reads checkpoints: lines of JSON in which a server signs the heads of the audit logs.
 * The signature covers the bytes of the line up to the member `signature`. The two parts are parsed
 * separately, so nothing unsigned can replace a signed member.
 */
#include "config.h"

#include "common/audit/checkpoint.h"

#include "common/util/hex.h"
#include "common/util/try.h"
#include "common/wire/statement.h"

#include <jansson.h>
#include <openssl/err.h>
#include <openssl/evp.h>
#include <openssl/x509.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#define CA_FILE_MAX (1024 * 1024)
#define FORMAT 1
#define PURPOSE "keymoot audit checkpoint"
#define SIGNATURE_MEMBER ",\"signature\":"

/* --- writing --- */

static json_t *encode_base64(const ProtobufCBinaryData *bytes)
{
    KM_CLEANUP(km_freep) unsigned char *text = malloc((bytes->len + 2) / 3 * 4 + 1);
    if (!text)
        return NULL;

    EVP_EncodeBlock(text, bytes->data, (int)bytes->len);
    return json_string((const char *)text);
}

/* Appends `value` to `array`, and takes both. Returns the array, or NULL if either is missing. */
static json_t *append(json_t *array, json_t *value)
{
    if (json_array_append_new(array, value) == 0)
        return array;

    json_decref(array);
    return NULL;
}

static json_t *encode_head(const struct km_audit_anchor *anchor)
{
    char hash[KM_HEX_SIZE(KM_AUDIT_HASH_LEN)];
    json_t *first = anchor->first ? json_integer((json_int_t)anchor->first) : NULL;

    km_hex_encode(anchor->head.hash, KM_AUDIT_HASH_LEN, hash, sizeof(hash));
    return json_pack("{s:I, s:I, s:s, s:o*}", "server", (json_int_t)anchor->server, "seq",
                     (json_int_t)anchor->head.sequence, "hash", hash, "first", first);
}

static char *encode_body(uint64_t signer, const uint8_t *history, uint64_t time_ms,
                         const struct km_audit_anchors *heads)
{
    json_t *list = json_array();
    char hex[KM_HEX_SIZE(KM_AUDIT_HISTORY_LEN)];
    const char *id = NULL;

    if (history)
        id = km_hex_encode(history, KM_AUDIT_HISTORY_LEN, hex, sizeof(hex));
    for (size_t i = 0; i < heads->n; i++)
        list = append(list, encode_head(&heads->list[i]));

    json_auto_t *body =
        json_pack("{s:i, s:I, s:s*, s:I, s:o}", "checkpoint", FORMAT, "signer", (json_int_t)signer,
                  "history", id, "time_ms", (json_int_t)time_ms, "heads", list);
    return json_dumps(body, JSON_COMPACT);
}

static char *encode_signature(const struct km_statement *statement)
{
    json_t *list = json_array();

    for (size_t i = 0; i < statement->n_certificates; i++)
        list = append(list, encode_base64(&statement->certificates[i]));

    json_auto_t *object = json_pack("{s:o, s:o}", "signature", encode_base64(&statement->signature),
                                    "certificates", list);
    return json_dumps(object, JSON_COMPACT);
}

enum km_err km_checkpoint_make(const struct km_tls *tls, uint64_t signer, const uint8_t *history,
                               uint64_t time_ms, const struct km_audit_anchors *heads, char **ret)
{
    KM_CLEANUP(km_freep) char *body = encode_body(signer, history, time_ms, heads);
    if (!body)
        return KM_ERR_NOMEM;

    /* The two objects become one, without the braces between them. */
    body[strlen(body) - 1] = '\0';

    KM_CLEANUP(km_statement_fini)
    struct km_statement statement = {.purpose = PURPOSE, .data = {strlen(body), (uint8_t *)body}};
    KM_TRY(km_statement_sign(&statement, tls));

    KM_CLEANUP(km_freep) char *signature = encode_signature(&statement);
    if (!signature || asprintf(ret, "%s,%s\n", body, signature + 1) < 0)
        return KM_ERR_NOMEM;
    return KM_OK;
}

/* --- reading --- */

enum km_err km_checkpoint_load_ca(const char *path, X509_STORE **ret, struct km_error *error)
{
    struct stat status;

    /* OpenSSL would search all of it for a certificate. */
    if (stat(path, &status) == 0 && status.st_size > CA_FILE_MAX)
        return km_fail(error, KM_ERR_CONF,
                       "%s is too large for CA certificates" KM_REMEDY "give ca.crt", path);

    X509_STORE *trusted = X509_STORE_new();
    if (!trusted || X509_STORE_load_file(trusted, path) != 1) {
        X509_STORE_free(trusted);
        ERR_clear_error();
        return km_fail(error, KM_ERR_CONF, "cannot read a CA certificate from %s", path);
    }

    *ret = trusted;
    return KM_OK;
}

/* Each 4 characters give 3 bytes, less the padding. Free ret->data, also after a failure. */
static bool decode_base64(const json_t *string, ProtobufCBinaryData *ret)
{
    const char *text = json_string_value(string);
    size_t len = json_string_length(string);

    ret->data = len >= 4 ? malloc(len) : NULL;

    int n = ret->data ? EVP_DecodeBlock(ret->data, (const unsigned char *)text, (int)len) : -1;
    if (n < 3)
        return false;

    ret->len = (size_t)n - (text[len - 1] == '=') - (text[len - 2] == '=');
    return true;
}

/* Parses `len` bytes of members as an object. Returns NULL if they are malformed. */
static json_t *parse_members(const char *members, size_t len)
{
    KM_CLEANUP(km_freep) char *text = malloc(len + 2);
    if (!text)
        return NULL;

    text[0] = '{';
    memcpy(text + 1, members, len);
    text[len + 1] = '}';
    return json_loadb(text, len + 2, JSON_REJECT_DUPLICATES, NULL);
}

static bool decode_signature(const char *members, size_t len, struct km_statement *statement)
{
    json_auto_t *object = parse_members(members, len);
    json_t *signature = NULL;
    json_t *list = NULL;

    if (json_unpack(object, "{s:o, s:o!}", "signature", &signature, "certificates", &list) != 0 ||
        json_array_size(list) > KM_STATEMENT_CERTIFICATES_MAX)
        return false;

    for (size_t i = 0; i < json_array_size(list); i++)
        if (!decode_base64(json_array_get(list, i),
                           &statement->certificates[statement->n_certificates++]))
            return false;
    return decode_base64(signature, &statement->signature);
}

static bool decode_head(json_t *object, struct km_audit_anchor *anchor)
{
    json_int_t server;
    json_int_t sequence;
    json_int_t first = 0;
    const char *hash;

    if (json_unpack(object, "{s:I, s:I, s:s, s?I!}", "server", &server, "seq", &sequence, "hash",
                    &hash, "first", &first) != 0)
        return false;

    anchor->server = (uint64_t)server;
    anchor->head.sequence = (uint64_t)sequence;
    anchor->first = (uint64_t)first;
    return server > 0 && sequence >= 0 && first >= 0 && strlen(hash) == 2 * KM_AUDIT_HASH_LEN &&
           km_hex_decode(hash, anchor->head.hash, KM_AUDIT_HASH_LEN);
}

static enum km_err decode_body(json_t *body, struct km_audit_anchors *anchors)
{
    json_int_t format;
    json_int_t signer;
    json_int_t time_ms;
    json_t *heads;
    const char *history = NULL;

    if (json_unpack(body, "{s:I, s:I, s?s, s:I, s:o!}", "checkpoint", &format, "signer", &signer,
                    "history", &history, "time_ms", &time_ms, "heads", &heads) != 0 ||
        format != FORMAT || time_ms < 0 || json_array_size(heads) == 0)
        return KM_ERR_CORRUPT;

    struct km_audit_anchor anchor = {
        .time_ms = (uint64_t)time_ms, .witness = (uint64_t)signer, .source = KM_ANCHOR_CHECKPOINT};
    if (history && (strlen(history) != 2 * KM_AUDIT_HISTORY_LEN ||
                    !km_hex_decode(history, anchor.history, KM_AUDIT_HISTORY_LEN)))
        return KM_ERR_CORRUPT;

    for (size_t i = 0; i < json_array_size(heads); i++) {
        if (!decode_head(json_array_get(heads, i), &anchor))
            return KM_ERR_CORRUPT;
        KM_TRY(km_audit_anchors_add(anchors, &anchor));
    }

    return KM_OK;
}

static enum km_err check_signature(const char *line, size_t len, const char *member,
                                   X509_STORE *trusted, struct km_identity *ret_signer,
                                   struct km_error *error)
{
    const unsigned long flags = X509_V_FLAG_NO_CHECK_TIME | X509_V_FLAG_PARTIAL_CHAIN;
    size_t signed_len = (size_t)(member - line);
    struct km_statement statement = {.purpose = PURPOSE, .data = {signed_len, (uint8_t *)line}};
    enum km_err err = KM_ERR_CORRUPT;

    if (decode_signature(member + 1, len - signed_len - strlen(",}\n"), &statement))
        err = km_statement_verify(&statement, trusted, flags, ret_signer);
    km_statement_fini(&statement);

    if (err == KM_ERR_CORRUPT)
        return km_fail(error, err, "the checkpoint's signature is malformed");
    if (err == KM_ERR_IDENTITY)
        return km_fail(error, KM_ERR_CORRUPT,
                       "the checkpoint's signer has no certificate from this CA" KM_REMEDY
                       "if the CA was replaced, give a file with the old and the new one as --ca");
    if (err)
        return km_fail(error, KM_ERR_CORRUPT, "the checkpoint was changed after it was signed");
    if (ret_signer->role != KM_ROLE_SERVER)
        return km_fail(error, KM_ERR_CORRUPT, "the checkpoint's signer %s is not a server",
                       ret_signer->who);

    return KM_OK;
}

enum km_err km_checkpoint_read(const char *line, size_t len, X509_STORE *trusted,
                               struct km_audit_anchors *anchors, struct km_identity *ret_signer,
                               struct km_error *error)
{
    const char *member = memmem(line, len, SIGNATURE_MEMBER, strlen(SIGNATURE_MEMBER));

    if (!member || len > KM_CHECKPOINT_LINE_MAX || memchr(line, '\n', len) != line + len - 1 ||
        line[len - 2] != '}' ||
        strncmp(line, KM_CHECKPOINT_START, strlen(KM_CHECKPOINT_START)) != 0)
        return km_fail(error, KM_ERR_CORRUPT, "this is not a complete checkpoint");

    KM_TRY(check_signature(line, len, member, trusted, ret_signer, error));

    json_auto_t *body = parse_members(line + 1, (size_t)(member - line) - 1);
    size_t n_before = anchors->n;
    enum km_err err = decode_body(body, anchors);
    if (!err)
        return KM_OK;

    anchors->n = n_before;
    if (err == KM_ERR_CORRUPT)
        return km_fail(error, err, "the checkpoint is malformed or has a newer format");
    return km_fail(error, err, "too many checkpoints: %s" KM_REMEDY "use fewer of them",
                   km_err_text(err));
}
