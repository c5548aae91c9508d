/* SPDX-License-Identifier: Apache-2.0
 *
 * Stores contexts. Each is a file NAME.context in the syntax of the configuration files, and the
 * file `current` holds one name. They contain paths, never a key or a PIN. Main thread.
 */
#include "config.h"

#include "common/program/client/context.h"

#include "common/program/command/file_owner.h"
#include "common/util/conf.h"
#include "common/util/file.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <dirent.h>
#include <errno.h>
#include <libgen.h>
#include <openssl/pem.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define SUFFIX ".context"
#define CA_SIZE KM_HEX_SIZE(SHA256_DIGEST_LENGTH)
#define AT(field) .offset = offsetof(struct context, field)

static const struct km_conf_row rows[] = {
    {"default", "config", KM_CONF_PATH, AT(config), .is_required = true},
    {"default", "token", KM_CONF_STRING, AT(token)},
    {"default", "pin_file", KM_CONF_PATH, AT(pin_file)},
    {"default", "cluster", KM_CONF_STRING, AT(cluster), .is_required = true},
    {"default", "ca", KM_CONF_STRING, AT(ca), .is_required = true},
    {0},
};

/* Returns the directory of the caller's contexts, or "" if the caller can have none. */
static const char *find_directory(void)
{
    static char dir[PATH_MAX];
    static bool has_warned;
    const char *chosen = getenv("KEYMOOT_CONTEXT_DIR");
    const char *home = getenv("HOME");

    /* sudo can keep both variables. Another user must not choose the files that root sends. */
    if (chosen)
        snprintf(dir, sizeof(dir), "%s", chosen);
    else if (home && km_file_exists(home))
        snprintf(dir, sizeof(dir), "%s/.config/keymoot", home);

    bool is_home_foreign = !chosen && home && !cli_is_own_file(home);
    const char *checked = is_home_foreign ? home : dir;

    /* If the user's own directory cannot be examined, reading a context fails and says why. */
    bool is_hidden = !is_home_foreign && !chosen && km_file_stamp(dir) == 0;
    if (!km_file_exists(checked) || is_hidden || cli_is_own_file(checked))
        return dir;

    if (!has_warned && km_file_exists(dir))
        km_log(KM_LOG_WARN,
               "ignoring contexts, because another user can change %s; check its owner and mode",
               checked);
    has_warned = true;
    return "";
}

static enum km_err find_path(const char *name, const char *suffix, char ret[PATH_MAX],
                             struct km_error *error)
{
    const char *dir = find_directory();

    if (snprintf(ret, PATH_MAX, "%s/%s%s", dir, name, suffix) >= PATH_MAX || dir[0] == '\0')
        return km_fail(error, KM_ERR_CONF,
                       "this user has no directory for contexts" KM_REMEDY
                       "set KEYMOOT_CONTEXT_DIR to one that nobody else can write to");
    if (!km_is_name(name))
        return km_fail(error, KM_ERR_ARG, "invalid context '%s': expected " KM_NAME_SYNTAX, name);
    return KM_OK;
}

static enum km_err find_existing(const char *name, char ret[PATH_MAX], struct km_error *error)
{
    KM_TRY(find_path(name, SUFFIX, ret, error));

    if (!km_file_exists(ret))
        return km_fail(error, KM_ERR_NOT_FOUND,
                       "there is no context '%s'" KM_REMEDY "see `keymoot context list`", name);
    return KM_OK;
}

bool context_exists(const char *name)
{
    char path[PATH_MAX];

    return find_existing(name, path, NULL) == KM_OK;
}

static enum km_err write_file(const char *name, const char *suffix, const char *text,
                              struct km_error *error)
{
    char path[PATH_MAX];
    char dir[PATH_MAX];

    snprintf(dir, sizeof(dir), "%s", find_directory());

    KM_TRY(find_path(name, suffix, path, error));
    KM_TRY(km_directory_create(dirname(dir), error));
    KM_TRY(km_directory_create(find_directory(), error));
    return km_file_write(path, 0600, text, strlen(text), KM_FILE_REPLACE, error);
}

/* Writes the fingerprint of the first CA in the file `path` that has the fingerprint `wanted`, or
 * of the very first if that is NULL. Returns false if there is none. */
static bool find_ca(const char *path, const char *wanted, char ret[CA_SIZE])
{
    BIO *file = BIO_new_file(path, "re");
    bool is_found = false;
    X509 *cert;

    while (file && !is_found && (cert = PEM_read_bio_X509_AUX(file, NULL, NULL, NULL))) {
        uint8_t digest[SHA256_DIGEST_LENGTH];

        km_check_allocation(X509_pubkey_digest(cert, EVP_sha256(), digest, NULL) == 1);
        km_hex_encode(digest, sizeof(digest), ret, CA_SIZE);
        is_found = !wanted || strcmp(ret, wanted) == 0;
        X509_free(cert);
    }

    BIO_free(file);
    return is_found;
}

enum km_err context_read(const char *name, struct context *ret, struct km_error *error)
{
    char path[PATH_MAX];

    KM_TRY(find_existing(name, path, error));

    if (!cli_is_own_file(path))
        return km_fail(error, KM_ERR_CONF, "another user can change %s" KM_REMEDY "remove it",
                       path);
    return km_conf_read(path, rows, ret, error);
}

void context_fini(struct context *context)
{
    km_conf_fini(rows, context);
}

enum km_err context_check(const struct context *context, struct km_error *error)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    char ca[CA_SIZE];

    KM_TRY(km_client_conf_read(context->config, &conf, error));

    /* Two clusters can have one name, so tie a token and its PIN to the CA as well. */
    if (strcmp(conf.cluster, context->cluster) != 0 ||
        (context->token && !find_ca(conf.ca, context->ca, ca)))
        return km_fail(error, KM_ERR_CONF, "%s now has another cluster or CA", context->config);
    return KM_OK;
}

bool context_is_other_cluster(const struct context *context, const char *config)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    char ca[CA_SIZE];

    if (km_client_conf_read(config, &conf, NULL) != KM_OK)
        return false;
    return strcmp(conf.cluster, context->cluster) != 0 || !find_ca(conf.ca, context->ca, ca);
}

static void print_setting(FILE *out, const char *key, const char *value)
{
    if (!value)
        return;

    fprintf(out, "%s = \"", key);
    for (; *value != '\0'; value++)
        fprintf(out, strchr("\"\\'`", *value) ? "\\%c" : "%c", *value);
    fputs("\"\n", out);
}

enum km_err context_write(const char *name, const struct context *context, struct km_error *error)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    char config[PATH_MAX];
    char pin_file[PATH_MAX];
    char ca[CA_SIZE] = "";
    KM_CLEANUP(km_freep) char *text = NULL;
    size_t len = 0;

    if (!km_path_absolute(context->config, config) ||
        (context->pin_file && !km_path_absolute(context->pin_file, pin_file)))
        return km_fail(error, KM_ERR_IO, "cannot make a path absolute: %s", strerror(errno));

    KM_TRY(km_client_conf_read(config, &conf, error));
    if (!find_ca(conf.ca, NULL, ca))
        return km_fail(error, KM_ERR_CONF, "cannot read a CA from %s" KM_REMEDY "correct %s",
                       conf.ca, config);

    FILE *out = open_memstream(&text, &len);
    km_check_allocation(out != NULL);
    print_setting(out, "config", config);
    print_setting(out, "token", context->token);
    print_setting(out, "pin_file", context->pin_file ? pin_file : NULL);
    print_setting(out, "cluster", conf.cluster);
    print_setting(out, "ca", ca);
    km_check_allocation(fclose(out) == 0);

    return write_file(name, SUFFIX, text, error);
}

enum km_err context_remove(const char *name, struct km_error *error)
{
    char path[PATH_MAX];

    if (strcmp(name, context_current()) == 0)
        KM_TRY(context_use("", error));
    KM_TRY(find_existing(name, path, error));
    if (unlink(path) != 0)
        return km_fail(error, KM_ERR_IO, "cannot remove %s: %s", path, strerror(errno));
    return KM_OK;
}

enum km_err context_use(const char *name, struct km_error *error)
{
    return write_file("current", "", name, error);
}

enum km_err context_read_current(const char **ret, struct km_error *error)
{
    static char name[KM_NAME_MAX + 1];
    char path[PATH_MAX];
    KM_CLEANUP(km_freep) uint8_t *text = NULL;
    size_t len = 0;

    *ret = "";
    if (find_path("current", "", path, NULL) != KM_OK || !km_file_exists(path))
        return KM_OK;
    if (km_file_read(path, sizeof(name), &text, &len, error) != KM_OK)
        return km_fail_amended(error, KM_ERR_CONF,
                               "the current context is unknown: %s" KM_REMEDY
                               "make the file readable, or add --context or --config",
                               error->cause);

    snprintf(name, sizeof(name), "%.*s", (int)strcspn((char *)text, "\n"), (char *)text);
    *ret = name;
    return KM_OK;
}

const char *context_current(void)
{
    struct km_error ignored = {0};
    const char *name;

    return context_read_current(&name, &ignored) == KM_OK ? name : "";
}

enum km_err context_each(void (*visit)(const char *name), struct km_error *error)
{
    struct dirent **entries = NULL;
    const char *dir = find_directory();

    int n = scandir(dir, &entries, NULL, alphasort);
    if (n < 0 && errno != ENOENT && errno != ENOTDIR)
        return km_fail(error, KM_ERR_IO, "cannot list %s: %s", dir, strerror(errno));

    for (int i = 0; i < n; i++) {
        char *suffix = strrchr(entries[i]->d_name, '.');

        if (suffix && strcmp(suffix, SUFFIX) == 0) {
            *suffix = '\0';
            visit(entries[i]->d_name);
        }
        free(entries[i]);
    }

    free(entries);
    return KM_OK;
}

/* True if `path` leads to an existing file other than `config`. */
static bool is_other_file(const char *path, const char *config)
{
    return km_file_stamp(path) != 0 && km_file_stamp(path) != km_file_stamp(config);
}

bool context_is_default(const char *config)
{
    KM_CLEANUP(context_fini) struct context current = {0};
    struct km_error ignored = {0};
    const char *name;

    if (is_other_file(cluster_find_config(NULL), config))
        return false;
    if (context_read_current(&name, &ignored) != KM_OK)
        return false;
    if (context_read(name, &current, NULL) != KM_OK)
        return true;
    return !is_other_file(current.config, config);
}

/* Never redirects a context, not even if its file is missing: that may be on removable media. Keeps
 * its token and PIN file, unless there are new ones or the cluster is new. */
static enum km_err add_or_update(const char *name, const struct context *context,
                                 struct km_error *error)
{
    KM_CLEANUP(context_fini) struct context old = {0};

    if (!context_exists(name))
        return context_write(name, context, error);

    KM_TRY(context_read(name, &old, error));
    if (km_file_stamp(old.config) != km_file_stamp(context->config))
        return km_fail(error, KM_ERR_EXISTS, "it stands for %s", old.config);

    bool adds_token = context->token &&
                      (context->pin_file || !old.token || strcmp(old.token, context->token) != 0);
    if (adds_token || context_check(&old, NULL) != KM_OK)
        return context_write(name, context, error);
    return KM_OK;
}

void context_set_up(const char *cluster, const char *name, const struct context *context)
{
    struct km_error error = {0};
    char full[KM_NAME_MAX + 1];

    const char *chosen = getenv("KEYMOOT_CONTEXT_DIR");
    if (chosen && chosen[0] == '\0') /* the user has turned contexts off */
        return;

    snprintf(full, sizeof(full), CONTEXT_NAME_FORMAT, cluster, name);

    enum km_err err = add_or_update(full, context, &error);
    if (!err && context_current()[0] == '\0' && context_is_default(context->config))
        err = context_use(full, &error);

    fflush(stdout);
    if (err)
        km_print(stderr, "Context %s was not set up: %s; see `keymoot context add --help`.\n", full,
                 KM_ERROR_TEXT(&error));
    else if (strcmp(full, context_current()) == 0)
        fprintf(stderr, "The current context is %s.\n", full);
    else
        fprintf(stderr, "To act as %s, add --context %s.\n", name, full);
}
