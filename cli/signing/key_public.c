/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot key public: prints one version's public key, or a JWK set (RFC 7517) of the versions that
 * `keymoot verify` accepts. Main thread.
 */
#include "cli/pki/identity.h"
#include "cli/signing/signing.h"

#include "common/util/array.h"
#include "common/util/log.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/message.h"

#include <arpa/inet.h>
#include <fnmatch.h>
#include <openssl/core_names.h>
#include <openssl/pem.h>
#include <string.h>

#define COMPONENT_MAX 2592 /* bytes of an ML-DSA-87 key, which is longer than any RSA modulus */

struct command {
    struct key_selector selector;
    unsigned version; /* 0: none is selected */
    const Kmw__KeyShowReply *versions;
    struct signer key; /* the selected version, or else the current one */
};

/* The names of keys in other formats. The last row is for all keys that have none. */
static const struct names {
    const char *pattern; /* of a name in algorithm.def */
    const char *jwk_type;
    const char *jwk_curve;
    const char *ssh_type;
} all_names[] = {
    {"rsa-*", "RSA", NULL, "ssh-rsa"},
    {"ec-p256", "EC", "P-256", "ecdsa-sha2-nistp256"},
    {"ec-p384", "EC", "P-384", "ecdsa-sha2-nistp384"},
    {"ec-p521", "EC", "P-521", "ecdsa-sha2-nistp521"},
    {"ec-secp256k1", "EC", "secp256k1", NULL},
    {"ed25519", "OKP", "Ed25519", "ssh-ed25519"},
    {"ed448", "OKP", "Ed448", NULL},
    {"x25519", "OKP", "X25519", NULL},
    {"x448", "OKP", "X448", NULL},
    {"ml-dsa-*", "AKP", NULL, NULL},
    {"*", NULL, NULL, NULL},
};

/* --- the parts of a key --- */

static const struct names *get_names(const struct signer *key)
{
    const struct names *row = all_names;

    while (fnmatch(row->pattern, key->version->algorithm, 0) != 0)
        row++;
    return row;
}

static enum cli_exit refuse_format(const struct signer *key)
{
    return KM_LOG_FAILURE(CLI_USAGE,
                          "this format is not defined for %s keys" KM_REMEDY "use --format pem",
                          key->version->algorithm);
}

/* Returns an integer of an RSA key in big-endian form, with room for `sign_bits`. */
static ProtobufCBinaryData get_integer(const struct signer *key, const char *name, int sign_bits,
                                       uint8_t buffer[COMPONENT_MAX])
{
    KM_CLEANUP(km_bn_freep) BIGNUM *number = NULL;

    km_check_allocation(EVP_PKEY_get_bn_param(key->public_key, name, &number) == 1);
    int len = (BN_num_bits(number) + sign_bits + 7) / 8;
    km_check_allocation(len <= COMPONENT_MAX && BN_bn2binpad(number, buffer, len) == len);
    return km_bytes(buffer, (size_t)len);
}

/* Returns the value of any other key. For ECDSA, that is the byte 4 and both coordinates. */
static ProtobufCBinaryData get_value(const struct signer *key, uint8_t buffer[COMPONENT_MAX])
{
    size_t len = 0;

    km_check_allocation(EVP_PKEY_get_octet_string_param(key->public_key, OSSL_PKEY_PARAM_PUB_KEY,
                                                        buffer, COMPONENT_MAX, &len) == 1);
    return km_bytes(buffer, len);
}

/* --- formats --- */

static enum cli_exit write_pem(const struct command *command, BIO *out)
{
    km_check_allocation(PEM_write_bio_PUBKEY(out, command->key.public_key) == 1);
    return CLI_OK;
}

static enum cli_exit write_der(const struct command *command, BIO *out)
{
    km_check_allocation(i2d_PUBKEY_bio(out, command->key.public_key) == 1);
    return CLI_OK;
}

static void put_ssh_string(BIO *blob, ProtobufCBinaryData value)
{
    uint32_t len = htonl((uint32_t)value.len);

    km_check_allocation(BIO_write(blob, &len, sizeof(len)) > 0 &&
                        BIO_write(blob, value.data, (int)value.len) > 0);
}

/* RFC 4253 6.6, RFC 5656 3.1 and RFC 8709 4 */
static enum cli_exit write_openssh(const struct command *command, BIO *out)
{
    const struct signer *key = &command->key;
    const char *type = get_names(key)->ssh_type;
    uint8_t buffer[COMPONENT_MAX];

    if (!type)
        return refuse_format(key);

    const char *curve = strstr(type, "nistp");
    KM_CLEANUP(km_bio_freep) BIO *blob = BIO_new(BIO_s_mem());

    put_ssh_string(blob, km_text_bytes(type));
    if (curve)
        put_ssh_string(blob, km_text_bytes(curve));

    if (key->version->key_type == CKK_RSA) {
        put_ssh_string(blob, get_integer(key, OSSL_PKEY_PARAM_RSA_E, 1 /* sign_bits */, buffer));
        put_ssh_string(blob, get_integer(key, OSSL_PKEY_PARAM_RSA_N, 1 /* sign_bits */, buffer));
    } else {
        put_ssh_string(blob, get_value(key, buffer));
    }

    KM_CLEANUP(km_freep) char *text = output_base64(identity_bio_bytes(blob));
    km_check_allocation(BIO_printf(out, "%s %s\n", type, text) > 0);
    return CLI_OK;
}

static void put_member(json_t *jwk, const char *name, ProtobufCBinaryData value)
{
    km_check_allocation(json_object_set_new(jwk, name, jwt_encode(value)) == 0);
}

/* RFC 7518 6 and RFC 8037 2 */
static enum cli_exit append_jwk(const struct signer *key, json_t *keys)
{
    const struct names *names = get_names(key);
    const struct km_mech *mech = signer_find_mechanism(key, (struct signer_choice){0});
    CK_KEY_TYPE type = key->version->key_type;
    uint8_t buffer[COMPONENT_MAX];

    if (!names->jwk_type)
        return refuse_format(key);

    /* Omit `alg` for RSA: verifiers would refuse the key's other algorithms. */
    const char *algorithm = type == CKK_RSA ? NULL : jwt_algorithm(key->version, mech);
    json_t *jwk = json_pack("{s:o, s:s, s:s*, s:s*, s:s*}", "kid", jwt_key_id(key->version), "kty",
                            names->jwk_type, "crv", names->jwk_curve, "use", mech ? "sig" : NULL,
                            "alg", algorithm);

    if (type == CKK_RSA) {
        put_member(jwk, "n", get_integer(key, OSSL_PKEY_PARAM_RSA_N, 0 /* sign_bits */, buffer));
        put_member(jwk, "e", get_integer(key, OSSL_PKEY_PARAM_RSA_E, 0 /* sign_bits */, buffer));
    } else if (type == CKK_EC) {
        size_t len = get_value(key, buffer).len / 2;

        put_member(jwk, "x", km_bytes(buffer + 1, len));
        put_member(jwk, "y", km_bytes(buffer + 1 + len, len));
    } else {
        put_member(jwk, names->jwk_curve ? "x" : "pub", get_value(key, buffer));
    }

    km_check_allocation(json_array_append_new(keys, jwk) == 0);
    return CLI_OK;
}

/* An empty set is not an error, so that a job that publishes it withdraws a revoked key. */
static enum cli_exit write_jwks(const struct command *command, BIO *out)
{
    json_auto_t *set = json_pack("{s:[]}", "keys");

    for (size_t i = 0; i < command->versions->n_versions; i++) {
        const Kmw__KeyInfo *version = command->versions->versions[i];
        KM_CLEANUP(signer_close) struct signer key = {0};

        if (!version->may_verify ||
            (command->version > 0 && command->version != version->key_version))
            continue;

        KM_TRY(signer_open(command->key.login, version, &key));
        KM_TRY(append_jwk(&key, json_object_get(set, "keys")));
    }

    KM_CLEANUP(km_freep) char *text = json_dumps(set, JSON_INDENT(2));
    km_check_allocation(text && BIO_printf(out, "%s\n", text) > 0);
    return CLI_OK;
}

static const struct format {
    const char *name;
    const char *field; /* for --json */
    enum output_kind kind;
    enum cli_exit (*write)(const struct command *command, BIO *out);
} formats[] = {
    {"pem", "pem", OUTPUT_TEXT, write_pem},
    {"der", "der_base64", OUTPUT_BINARY, write_der},
    {"openssh", "openssh", OUTPUT_TEXT, write_openssh},
    {"jwks", "jwks", OUTPUT_TEXT, write_jwks},
};

/* --- the command --- */

static enum cli_exit write_key(struct command *command, const Kmw__KeyInfo *key,
                               const struct format *format, struct envelope_io_options *files)
{
    KM_CLEANUP(km_bio_freep) BIO *out = BIO_new(BIO_s_mem());
    KM_CLEANUP(envelope_io_close) struct envelope_io io = {0};

    /* Do not open this version for a set, because it cannot be read if it waits to be erased. */
    if (format->write != write_jwks)
        KM_TRY(signer_open(command->key.login, key, &command->key));

    KM_TRY(format->write(command, out));
    KM_TRY(output_open(&io, files, format->kind));
    return output_write(&io, format->kind, format->field, identity_bio_bytes(out));
}

static enum cli_exit run(struct command *command, const struct format *format,
                         struct envelope_io_options *files)
{
    bool has_version = command->version > 0;
    struct login *login = signer_connect();
    const Kmw__KeyInfo *key =
        key_require_selected(login, &command->selector, &command->version, &command->versions);

    if (key->class_ == CKO_SECRET_KEY)
        return KM_LOG_FAILURE(CLI_REFUSED,
                              "a secret %s key has no public key" KM_REMEDY
                              "name a key pair from `keymoot key list`",
                              key->algorithm);

    /* Fail, since a job that publishes the key would ignore a warning. --version overrides that. */
    if (!key->may_verify && !has_version && format->write != write_jwks)
        return KM_LOG_FAILURE(
            CLI_REFUSED,
            "version %u has the state %s, so do not trust its signatures" KM_REMEDY
            "to print its public key anyway, add --version %u",
            key->key_version, key_state_name(key->state), key->key_version);
    if (!key->may_verify)
        km_log(KM_LOG_WARN, "version %u has the state %s; see `keymoot key show`", key->key_version,
               key_state_name(key->state));

    command->key.login = login;
    enum cli_exit code = write_key(command, key, format, files);

    km_result_set("version=%u", key->key_version);
    signer_close(&command->key);
    return code;
}

enum cli_exit cli_key_public(void)
{
    struct command command = {0};
    struct envelope_io_options files = {0};
    const char *format = "pem";
    const struct km_option options[] = {
        KEY_NAME_OPTIONS(&command.selector),
        KEY_VERSION_OPTION(&command.version, "print this version (default: the current one)"),
        {"format", KM_OPT_TEXT, &format, "FORMAT", .help = "pem (default), der, openssh or jwks"},
        KEY_OUT_OPTION(&files.output),
        {"force", KM_OPT_FLAG, &files.is_forced, NULL, .help = "replace that file if it exists"},
        {0},
    };

    cli_parse(options,
              "A JWK set has all versions that may verify, including a prepared one, with their "
              "numbers as kid. The command requires a client certificate and the user PIN.",
              "releases --out releases.pub");
    for (size_t i = 0; i < KM_COUNT(formats); i++)
        if (strcmp(format, formats[i].name) == 0)
            return run(&command, &formats[i], &files);

    return KM_LOG_FAILURE(
        CLI_USAGE, "there is no format '%s'" KM_REMEDY "choose pem, der, openssh or jwks", format);
}
