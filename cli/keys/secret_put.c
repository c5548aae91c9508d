/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot secret put and rotate. Values come from a file, standard input, the terminal or the
 * cluster, and never from an argument. Main thread.
 */
#include "cli/keys/keys.h"

#include "common/util/array.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/seal/secret_source.h"

#include <string.h>
#include <unistd.h>

#define RANDOM_DEFAULT 32
#define TYPED_MAX 1000 /* bytes; km_pin_read would cut a longer line */
#define NO_EXPECTATION UINT_MAX

/* clang-format off */
#define EXPECTATION_OPTION(target) \
    {"if-version", KM_OPT_NUMBER, target, "N", .min = 0, .max = INT32_MAX, \
     .help = "fail unless this is the newest version; 0: unless the secret is new"}
/* clang-format on */

static const char *const alphabets[] = {
    [KMW__SECRET_FORMAT__ALPHABET__HEX] = "hex",
    [KMW__SECRET_FORMAT__ALPHABET__BASE64] = "base64",
    [KMW__SECRET_FORMAT__ALPHABET__ALPHANUMERIC] = "alphanumeric",
};

struct put_options {
    const char *name;
    const char *file;
    const char *alphabet;
    unsigned len;
    unsigned expected_version;
    bool has_fields;
};

/* --- reading the value; the caller frees `ret`, also after a failure --- */

static enum cli_exit read_terminal(struct km_secret *ret)
{
    KM_CLEANUP(km_secret_free) struct km_secret again = KM_SECRET_EMPTY;

    if (km_pin_read("terminal:value", ret, NULL) != KM_OK ||
        km_pin_read("terminal:value again", &again, NULL) != KM_OK)
        return KM_LOG_FAILURE(CLI_FAILED, "no value was entered" KM_REMEDY "nothing was stored");
    if (ret->len > TYPED_MAX)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "the value is too long for the prompt" KM_REMEDY "use --in");
    if (!km_secret_equal(ret, &again))
        return KM_LOG_FAILURE(CLI_FAILED, "the two entries differ" KM_REMEDY "nothing was stored");
    return CLI_OK;
}

/* The parser's own message would quote the value, so it is not shown. */
static enum cli_exit check_fields(const struct km_secret *value)
{
    json_auto_t *fields =
        json_loadb((const char *)value->data, value->len, JSON_REJECT_DUPLICATES, NULL);

    if (!json_is_object(fields))
        return KM_LOG_FAILURE(CLI_FAILED, "--fields needs a JSON object without duplicate names, "
                                          "and with integers of at most 63 bits" KM_REMEDY
                                          "give larger ones as strings");
    return CLI_OK;
}

static enum cli_exit read_value(const struct put_options *options, struct km_secret *ret)
{
    const char *path = options->file ? options->file : "-";
    bool is_terminal = strcmp(path, "-") == 0 && isatty(STDIN_FILENO);

    KM_TRY(is_terminal ? read_terminal(ret) : key_file_read(path, ret));
    return options->has_fields ? check_fields(ret) : CLI_OK;
}

/* --- the commands --- */

static enum cli_exit read_format(const struct put_options *options, Kmw__SecretFormat *ret)
{
    if (!options->alphabet)
        return options->len == 0 ? CLI_OK : KM_LOG_FAILURE(CLI_USAGE, "--length needs --generate");
    if (options->file || options->has_fields)
        return KM_LOG_FAILURE(CLI_USAGE, "--generate cannot be combined with --in or --fields");

    for (size_t i = 0; i < KM_COUNT(alphabets); i++) {
        if (strcmp(options->alphabet, alphabets[i]) == 0) {
            ret->alphabet = (Kmw__SecretFormat__Alphabet)i;
            ret->len = options->len > 0 ? options->len : RANDOM_DEFAULT;
            return CLI_OK;
        }
    }

    return KM_LOG_FAILURE(CLI_USAGE, "--generate takes hex, base64 or alphanumeric");
}

static enum cli_exit store(struct login *login, const struct put_options *options,
                           struct secret_update update)
{
    struct km_error error = {0};
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    const Kmw__Object *object = NULL;

    update.checks_version = options->expected_version != NO_EXPECTATION;
    update.expected_version = options->expected_version;

    enum km_err err = secret_put(login, options->name, &update, &reply, &object, &error);
    if (err)
        return secret_log_failure(options->name, err, &error);

    bool awaits_backup = object->state == KMW__KEY_STATE__KEY_PRE_ACTIVATION;
    km_result_set("name=%s version=%u awaits_backup=%d changed=%d", options->name,
                  object->key_version, awaits_backup, !reply->is_unchanged);
    printf("%s version %u of secret '%s'.%s\n",
           reply->is_unchanged ? "This value is already" : "Stored", object->key_version,
           options->name,
           awaits_backup ? " It becomes current after the next `keymoot backup create`." : "");

    return CLI_OK;
}

enum cli_exit cli_secret_put(void)
{
    struct put_options put = {.expected_version = NO_EXPECTATION};
    const struct km_option options[] = {
        SECRET_NAME_OPERAND(&put.name),
        {"in", KM_OPT_TEXT, &put.file, "FILE",
         .help = "file with the value (default: standard input, or a prompt)"},
        {"fields", KM_OPT_FLAG, &put.has_fields, NULL, .help = "the value is a JSON object"},
        {"generate", KM_OPT_TEXT, &put.alphabet, "FORMAT",
         .help = "let the cluster generate the value: hex, base64 or alphanumeric"},
        {"length", KM_OPT_NUMBER, &put.len, "N", .min = KM_SECRET_RANDOM_MIN,
         .max = KM_SECRET_RANDOM_MAX,
         .help = "random bytes to encode, or alphanumeric characters (default: 32)"},
        EXPECTATION_OPTION(&put.expected_version),
        {0},
    };
    Kmw__SecretFormat format = KMW__SECRET_FORMAT__INIT;
    KM_CLEANUP(km_secret_free) struct km_secret value = KM_SECRET_EMPTY;

    cli_parse(options,
              "A file or standard input is stored exactly, including a final newline. Older "
              "versions remain readable. The command requires a client certificate or, with "
              "--generate, an officer certificate.",
              "db/password --token web --generate alphanumeric");
    KM_TRY(read_format(&put, &format));

    struct login *login = login_connect();
    if (!put.alphabet)
        KM_TRY(read_value(&put, &value));

    const struct secret_update update = {
        .data = value.data,
        .len = value.len,
        .has_fields = put.has_fields,
        .skips_equal = true,
        .format = put.alphabet ? &format : NULL,
    };
    return store(login, &put, update);
}

enum cli_exit cli_secret_rotate(void)
{
    struct put_options put = {.expected_version = NO_EXPECTATION};
    const struct km_option options[] = {
        SECRET_NAME_OPERAND(&put.name),
        EXPECTATION_OPTION(&put.expected_version),
        {0},
    };

    cli_parse(options,
              "The new version has the format and length of the newest one, which must have been "
              "made with `keymoot secret put --generate`. Older versions remain readable.",
              "db/password --token web");

    return store(login_connect(), &put, (struct secret_update){.rotates = true});
}
