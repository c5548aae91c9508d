/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot sign and keymoot verify. For RSA and ECDSA, the input is hashed here. The other
 * algorithms need all of it in one request, or --prehash. The size of the input never selects that
 * option, because a signature of 64 bytes would then also be valid for a large file. Main thread.
 */
#include "cli/envelope/io.h"
#include "cli/pki/identity.h"
#include "cli/signing/signing.h"
#include "common/program/command/pin.h"
#include "libclient/key_request.h"

#include "common/util/log.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <errno.h>
#include <string.h>
#include <unistd.h>

#define WHOLE_INPUT_MAX (64 * 1024 * 1024) /* bytes, as in the module */
#define LARGE_INPUT_LEN (1024 * 1024)
#define CHUNK_LEN (64 * 1024)

struct command {
    struct key_selector selector;
    unsigned version; /* 0: none is selected */
    struct signer_choice choice;
    bool is_prehashed;
    bool is_jwt;
    unsigned valid_ms;
    struct envelope_io_options files;
    struct envelope_io_options signature_file;

    const Kmw__KeyShowReply *versions;
    struct signer signer; /* of the selected version, or else the current one */
    struct envelope_io io;
};

/* clang-format off */
#define COMMON_OPTIONS(command, version_help) \
    {NULL, KM_OPT_TEXT, &(command)->files.input, "FILE", \
     .help = "the input (default: standard input)"}, \
    {"key", KM_OPT_TEXT, &(command)->selector.label, "LABEL", .help = KEY_NAME_HELP, \
     .alternatives = "@(id|object)"}, \
    {"id", KM_OPT_TEXT, &(command)->selector.id, "HEX", .help = "select by CKA_ID"}, \
    {"object", KM_OPT_TEXT, &(command)->selector.object, "HEX", \
     .help = "select one object by CKA_UNIQUE_ID"}, \
    KEY_VERSION_OPTION(&(command)->version, version_help), \
    SIGNER_CHOICE_OPTIONS(&(command)->choice), \
    {"prehash", KM_OPT_FLAG, &(command)->is_prehashed, NULL, \
     .help = "for keys other than RSA and ECDSA, the message is the input's SHA-512 hash"}
/* clang-format on */

/* --- common steps --- */

/* Writes the input to `sink`. Fails with `remedy` if that holds more than WHOLE_INPUT_MAX. */
static enum cli_exit copy_input(struct envelope_io *io, BIO *sink, const char *remedy)
{
    uint8_t chunk[CHUNK_LEN];
    ssize_t len = CHUNK_LEN;

    if (!pin_reserve_for_data(io->options->input))
        return CLI_USAGE;
    if (!io->options->is_quiet && !isatty(io->input_fd))
        progress_start(&io->progress, "reading", io->input_fd);

    while (len == CHUNK_LEN && BIO_ctrl_pending(sink) <= WHOLE_INPUT_MAX) {
        len = km_file_read_all(io->input_fd, chunk, CHUNK_LEN);
        if (len < 0)
            return KM_LOG_FAILURE(CLI_FAILED, "cannot read %s: %s", io->input_name,
                                  strerror(errno));

        km_check_allocation(BIO_write(sink, chunk, (int)len) == len);
        progress_add(&io->progress, (size_t)len);
    }

    progress_end(&io->progress);
    if (BIO_ctrl_pending(sink) > WHOLE_INPUT_MAX)
        return KM_LOG_FAILURE(CLI_FAILED, "%s has more than 64 MiB" KM_REMEDY "%s", io->input_name,
                              remedy);
    return CLI_OK;
}

/* Writes the input, or the hash that stands for it, to the memory BIO `ret`. */
static enum cli_exit read_input(struct command *command, BIO *ret)
{
    const EVP_MD *md = signer_get_hash(&command->signer);
    char hash[EVP_MAX_MD_SIZE];

    if (command->is_jwt)
        return copy_input(&command->io, ret, "omit --jwt for a file");
    if (!md && !command->is_prehashed)
        return copy_input(&command->io, ret, "with this key, sign and verify it with --prehash");

    BIO *filter = BIO_push(BIO_new(BIO_f_md()), BIO_new(BIO_s_null()));
    km_check_allocation(BIO_set_md(filter, md ? md : EVP_sha512()) == 1);

    enum cli_exit code = copy_input(&command->io, filter, "" /* it holds nothing */);
    int len = BIO_gets(filter, hash, sizeof(hash));

    km_check_allocation(len > 0 && BIO_write(ret, hash, len) == len);
    BIO_free_all(filter);
    return code;
}

/* Never returns NULL, which an empty memory BIO has as its buffer and some libraries refuse. */
static ProtobufCBinaryData get_content(BIO *bio)
{
    return BIO_ctrl_pending(bio) > 0 ? identity_bio_bytes(bio) : km_bytes("", 0);
}

static enum cli_exit open_key(struct command *command)
{
    if (command->is_jwt && command->is_prehashed)
        return KM_LOG_FAILURE(CLI_USAGE, "a JWT cannot be prehashed" KM_REMEDY "omit --prehash");

    struct login *login = signer_connect();
    const Kmw__KeyInfo *key =
        key_require_selected(login, &command->selector, &command->version, &command->versions);

    KM_TRY(signer_open(login, key, &command->signer));
    command->signer.is_for_jwt = command->is_jwt;
    return signer_choose(&command->signer, command->choice);
}

static enum cli_exit run(struct command *command, enum output_kind kind,
                         enum cli_exit (*step)(struct command *, ProtobufCBinaryData input))
{
    KM_TRY(open_key(command));
    KM_TRY(output_open(&command->io, &command->files, kind));

    KM_CLEANUP(km_bio_freep) BIO *input = BIO_new(BIO_s_mem());
    km_check_allocation(input != NULL);
    KM_TRY(read_input(command, input));

    enum cli_exit code = step(command, get_content(input));
    if (code == CLI_UNREACHABLE && BIO_ctrl_pending(input) > LARGE_INPUT_LEN)
        km_log(KM_LOG_WARN, "sending the whole input may have taken too long; raise --timeout");
    return code;
}

static void command_fini(struct command *command)
{
    envelope_io_close(&command->io);
    signer_close(&command->signer);
}

static void report_signer(const struct signer *signer)
{
    km_result_set("version=%u mechanism=%s", signer->version->key_version, signer->mech->name);
}

/* --- sign --- */

static enum cli_exit sign_file(struct command *command, ProtobufCBinaryData input)
{
    ProtobufCBinaryData signature;

    enum cli_exit code = signer_sign(&command->signer, input, &signature);
    if (code == CLI_OK)
        code = output_write(&command->io, OUTPUT_BINARY, "signature_base64", signature);

    report_signer(&command->signer);
    OPENSSL_free(signature.data);
    return code;
}

static enum cli_exit sign_jwt(struct command *command, ProtobufCBinaryData claims)
{
    json_auto_t *token = NULL;

    KM_TRY(jwt_sign(&command->signer, claims, command->valid_ms, &token));

    report_signer(&command->signer);
    return output_write(&command->io, OUTPUT_CREDENTIAL, "jwt",
                        km_bytes(json_string_value(token), json_string_length(token)));
}

enum cli_exit cli_sign(void)
{
    KM_CLEANUP(command_fini) struct command command = {0};
    const struct km_option options[] = {
        COMMON_OPTIONS(&command, "use this version (default: the current one)"),
        {"jwt", KM_OPT_FLAG, &command.is_jwt, NULL,
         .help = "read claims in JSON, and write a JWT with the version as its kid"},
        {"valid", KM_OPT_DURATION, &command.valid_ms, "DURATION",
         .help = "set the JWT's iat to now, and its exp this much later", .min = 1000,
         .max = 30u * 24 * 3600 * 1000},
        ENVELOPE_IO_OPTIONS(&command.files),
        {0},
    };

    cli_parse(options,
              "The signature has the form that `openssl dgst` or `openssl pkeyutl` verifies. A "
              "secret key makes an HMAC or CMAC. Keys other than RSA and ECDSA need --prehash for "
              "more than 64 MiB.",
              "app.tar --key releases --out app.tar.sig");
    if (command.is_jwt)
        return run(&command, OUTPUT_CREDENTIAL, sign_jwt);
    if (command.valid_ms > 0)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "only a JWT can expire" KM_REMEDY "add --jwt, or omit --valid");

    return run(&command, OUTPUT_BINARY, sign_file);
}

/* --- verify --- */

/* Tries the versions, newest first, except those that verify in `tried`, which may be NULL. Sets
 * `*ret` if one of them made `signature`. */
static enum cli_exit try_versions(const struct command *command, const Kmw__KeyShowReply *versions,
                                  const Kmw__KeyShowReply *tried, ProtobufCBinaryData input,
                                  ProtobufCBinaryData signature, uint32_t *ret)
{
    for (size_t i = versions->n_versions; i-- > 0;) {
        const Kmw__KeyInfo *version = versions->versions[i];
        const Kmw__KeyInfo *known = tried ? key_find_version(tried, version->key_version) : NULL;
        KM_CLEANUP(signer_close) struct signer signer = {0};
        struct km_error error = {0};
        bool is_valid = false;

        bool is_selected = command->version == 0 || command->version == version->key_version;
        bool was_tried = known && known->may_verify;
        if (!is_selected || !version->may_verify || was_tried)
            continue;

        KM_TRY(signer_open(command->signer.login, version, &signer));
        signer.mech = command->signer.mech;
        signer.is_for_jwt = command->is_jwt;

        enum cli_exit code =
            cli_status_of(signer_verify(&signer, input, signature, &is_valid, &error));
        if (code != CLI_OK)
            return cli_fail(code, &error);

        if (is_valid) {
            report_signer(&signer);
            *ret = version->key_version;
            return CLI_OK;
        }
    }

    return CLI_OK;
}

/* Finds the version that made `signature`. `*ret` must be 0. */
static enum cli_exit find_version(const struct command *command, ProtobufCBinaryData input,
                                  ProtobufCBinaryData signature, uint32_t *ret)
{
    Kmw__Key key = key_reference(command->versions->key->id, 0 /* version */);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    struct km_error error = {0};

    KM_TRY(try_versions(command, command->versions, NULL /* tried */, input, signature, ret));
    if (*ret != 0)
        return CLI_OK;

    /* The server may lag, so the leader may know a further version. */
    enum cli_exit code =
        cli_status_of(key_request_show_as(command->signer.login, key_show_for_signing(&key),
                                          true /* is_confirmed */, &reply, &error));
    if (code != CLI_OK)
        return cli_fail_in(code, &error, "cannot verify %s", command->io.input_name);

    KM_TRY(try_versions(command, reply->key_show, command->versions, input, signature, ret));
    if (*ret != 0)
        return CLI_OK;

    return KM_LOG_FAILURE(CLI_FAILED,
                          "the signature of %s is not valid: the data was changed, or signed with "
                          "another key, other options or a disabled version" KM_REMEDY
                          "do not trust it",
                          command->io.input_name);
}

static enum cli_exit verify_file(struct command *command, ProtobufCBinaryData input)
{
    KM_CLEANUP(km_bio_freep) BIO *signature = BIO_new(BIO_s_mem());
    KM_CLEANUP(envelope_io_close) struct envelope_io io = {0};
    uint32_t version = 0;

    km_check_allocation(signature != NULL);

    KM_TRY(envelope_io_open(&io, &command->signature_file));
    KM_TRY(copy_input(&io, signature, "give --signature the signature, not the data"));
    KM_TRY(find_version(command, input, get_content(signature), &version));

    printf("The signature is valid (version %u).\n", version);
    return CLI_OK;
}

static enum cli_exit check_jwt(struct command *command, const struct jwt *jwt)
{
    struct signer *signer = &command->signer;
    uint8_t hash[EVP_MAX_MD_SIZE];
    uint32_t version = 0;

    if (!command->choice.hash && !command->choice.is_pss)
        signer->mech = signer_find_mechanism(signer, jwt->choice);

    const char *algorithm = jwt_algorithm(signer->version, signer->mech);
    if (!algorithm || strcmp(algorithm, jwt->algorithm) != 0)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "the JWT's algorithm does not fit the key or the options" KM_REMEDY
                              "do not trust it");

    KM_TRY(find_version(command, signer_input(signer, jwt->signed_part, hash), jwt->signature,
                        &version));
    return jwt_check_times(jwt);
}

static enum cli_exit verify_jwt(struct command *command, ProtobufCBinaryData text)
{
    KM_CLEANUP(jwt_fini) struct jwt jwt = {0};

    KM_TRY(jwt_decode(text, &jwt));
    KM_TRY(check_jwt(command, &jwt));

    if (cli_options.is_json) {
        km_result_set_precision(km_json_precision(jwt.claims));
        cli_json_print(json_pack("{s:O}", "claims", jwt.claims));
    } else {
        json_dumpf(jwt.claims, stdout, JSON_ENSURE_ASCII | km_json_precision(jwt.claims));
        putchar('\n');
    }

    return CLI_OK;
}

enum cli_exit cli_verify(void)
{
    KM_CLEANUP(command_fini) struct command command = {0};
    const struct km_option options[] = {
        COMMON_OPTIONS(&command, "accept only this version (default: any usable one)"),
        {"signature", KM_OPT_TEXT, &command.signature_file.input, "FILE",
         .help = "the file with the signature", .alternatives = "jwt"},
        {"jwt", KM_OPT_FLAG, &command.is_jwt, NULL,
         .help = "read a JWT, check its signature, exp and nbf, and print its claims"},
        {"quiet", KM_OPT_FLAG, &command.files.is_quiet, NULL, .help = "do not show progress"},
        {0},
    };

    cli_parse(options,
              "Give the same --hash, --pss and --prehash as for signing. Retired versions verify, "
              "but suspended and compromised ones do not. The exit status is 1 for an invalid "
              "signature.",
              "app.tar --key releases --signature app.tar.sig");
    if (command.is_jwt && command.signature_file.input)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "a JWT contains its signature" KM_REMEDY "omit --signature");

    return run(&command, OUTPUT_TEXT, command.is_jwt ? verify_jwt : verify_file);
}
