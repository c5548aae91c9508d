/* SPDX-License-Identifier: Apache-2.0
 *
 * Writes a new server's server.conf, certificates and key files, and creates its data directory.
 * Everything that can be checked is checked before the first file is written. Main thread.
 */
#include "config.h"

#include "cli/setup/setup.h"

#include "cli/core/daemon.h"
#include "cli/pki/invitation.h"
#include "common/program/command/pin.h"
#include "common/program/process.h"

#include "common/util/log.h"
#include "common/util/quote.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"
#include "common/seal/master_key_file.h"
#include "common/seal/secret_source.h"
#include "common/config/service_user.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <pwd.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <unistd.h>

#define DATA_DIR "/var/lib/keymoot"
#define SERVICE_USER "keymoot"
#define MEMBERS_HEADING "\n[members]\n"
#define DIR_MAX (PATH_MAX - 128)
#define FILE_MAX (1024 * 1024)
#define TIMEOUT_S 120

/* --- server.conf --- */

struct setup_path setup_path(const struct setup *setup, const char *name)
{
    struct setup_path path;

    snprintf(path.text, sizeof(path.text), "%.*s/%s", DIR_MAX, setup->dir, name);
    return path;
}

bool setup_has_file(const struct setup *setup, const char *name)
{
    return km_file_exists(setup_path(setup, name).text);
}

__attribute__((format(printf, 2, 3))) static void append(BIO *text, const char *format, ...)
{
    va_list args;

    va_start(args, format);
    km_check_allocation(BIO_vprintf(text, format, args) > 0);
    va_end(args);
}

/* Appends nothing if `value` is NULL. */
static void append_setting(BIO *text, const char *key, const char *value)
{
    if (value)
        append(text, "%s = %s\n", key, value);
}

static void append_member(BIO *text, const Kmw__Server *server)
{
    append(text, "%" PRIu64 " = %s %s %s %s\n", server->id, server->name, server->zone,
           server->address, server->peer_address);
}

static void append_members(BIO *text, const Kmw__Server *self, Kmw__Server *const *members,
                           size_t n_members)
{
    append(text, MEMBERS_HEADING);
    for (size_t i = 0; i < n_members; i++)
        if (members[i]->id != self->id)
            append_member(text, members[i]);
    append_member(text, self);
}

static bool has_hsm(const struct setup_options *options)
{
    return options->hsm_preset || options->hsm_library || options->hsm_token ||
           options->hsm_pin_file || options->hsm_env.n > 0 || options->hsm_set.n > 0;
}

/* Each item has the form NAME=VALUE. */
static void append_assignments(BIO *text, const char *prefix, const struct km_option_list *list)
{
    for (size_t i = 0; i < list->n; i++) {
        const char *item = list->items[i];
        int name_len = (int)strcspn(item, "=");

        append(text, "%s%.*s = %s\n", prefix, name_len, item, item + name_len + 1);
    }
}

static void append_hsm(BIO *text, const struct setup *setup)
{
    const struct setup_options *options = &setup->options;

    append(text, "\n[hsm]\n");
    append_setting(text, "preset", options->hsm_preset);
    append_setting(text, "library", options->hsm_library);
    append_setting(text, "token", options->hsm_token);
    append(text, "pin = file:%s\n", setup_path(setup, "server/hsm.pin").text);
    append_assignments(text, "", &options->hsm_set);
    append_assignments(text, "env.", &options->hsm_env);
}

/* Returns the text of server.conf. Free it with BIO_free. */
static BIO *format_conf(const struct setup *setup, Kmw__Server *const *members, size_t n_members)
{
    const Kmw__Server *self = setup->self;
    BIO *text = BIO_new(BIO_s_mem());

    km_check_allocation(text != NULL);
    append(text, "# Written by keymoot. The sample server.conf describes all settings.\n");
    if (setup->is_spare)
        append(text, "# For `keymoot hsm` and `keymoot backup verify`. No server runs here.\n");
    append_setting(text, "cluster", setup->cluster);
    append_setting(text, "name", self->name);
    append(text, "id = %" PRIu64 "\n", self->id);
    append_setting(text, "zone", self->zone);
    append_setting(text, "address", self->address);
    append_setting(text, "peer_address", self->peer_address);
    if (strcmp(setup->listen_address, self->address) != 0) {
        append_setting(text, "listen_address", setup->listen_address);
        append_setting(text, "peer_listen_address", setup->peer_listen_address);
    }
    append_setting(text, "http_address", setup->options.metrics);

    append(text, "\ndata_dir = %s\n", setup->data_dir);
    append_setting(text, "certificate", setup_path(setup, "server/server.crt").text);
    append_setting(text, "key", setup_path(setup, "server/server.key").text);
    append_setting(text, "ca", setup_path(setup, "server/ca.crt").text);
    append(text, "master_key = file:%s\n", setup_path(setup, "server/master.key").text);

    append_members(text, self, members, n_members);
    if (has_hsm(&setup->options))
        append_hsm(text, setup);
    return text;
}

/* Refuses a value that the file's syntax would change. NULL is fine. */
static bool is_plain(const char *value)
{
    if (!value || (km_is_printable(value) && !strpbrk(value, "#$\"'\\")))
        return true;
    return KM_LOG_FAILURE(false, "cannot write '%s' to server.conf: avoid # $ \\ and quotes",
                          value);
}

static bool are_assignments(const char *option, const struct km_option_list *list)
{
    for (size_t i = 0; i < list->n; i++) {
        const char *item = list->items[i];

        if (!strchr(item, '='))
            return KM_LOG_FAILURE(false, "invalid %s '%s': expected NAME=VALUE", option, item);
        if (!is_plain(item))
            return false;
    }

    return true;
}

static bool are_options_valid(const struct setup *setup)
{
    const struct setup_options *options = &setup->options;

    if (has_hsm(options) && !(options->hsm_library && options->hsm_token && options->hsm_pin_file))
        return KM_LOG_FAILURE(false, "an HSM needs --hsm-library, --hsm-token and --hsm-pin-file");
    if (options->hsm_library && access(options->hsm_library, R_OK) != 0)
        return KM_LOG_FAILURE(false, "cannot read %s: %s" KM_REMEDY "check --hsm-library",
                              options->hsm_library, strerror(errno));

    if (!are_assignments("--hsm-set", &options->hsm_set) ||
        !are_assignments("--hsm-env", &options->hsm_env))
        return false;

    return is_plain(setup->dir) && is_plain(setup->data_dir) && is_plain(options->metrics) &&
           is_plain(options->hsm_preset) && is_plain(options->hsm_library) &&
           is_plain(options->hsm_token);
}

/* `name` is the configuration that names the HSM while the master key is stored. */
static enum cli_exit choose_protection(struct setup *setup, const char *name, bool uses_hsm)
{
    struct km_error error = {0};

    cli_prepare_key_file(NULL, setup_path(setup, name).text);
    if (km_protection_choose(setup->options.protection, setup_path(setup, "server.conf").text,
                             uses_hsm, &setup->protection, &error) != KM_OK)
        return cli_fail(CLI_USAGE, &error);
    return CLI_OK;
}

/* Reads the settings as the server would. A joining server gets its real id later. */
static enum cli_exit check_settings(struct setup *setup)
{
    KM_CLEANUP(memory_file_close) struct memory_file file = {0};
    KM_CLEANUP(km_server_conf_fini) struct km_server_conf conf = {0};
    struct km_error error = {0};

    if (!are_options_valid(setup))
        return CLI_USAGE;

    setup->self->id = SETUP_FOUNDER_ID;
    KM_CLEANUP(km_bio_freep) BIO *text = format_conf(setup, NULL, 0);

    KM_TRY(memory_file_open(identity_bio_bytes(text), &file));
    if (km_server_conf_read(file.path, &conf, &error) != KM_OK)
        return cli_fail_in(CLI_USAGE, &error, "the options make an invalid server.conf");
    if (km_hsm_check_cluster_name(&conf.hsm.conf, &error) != KM_OK)
        return cli_fail(CLI_USAGE, &error);

    setup->needs_key_set = km_conf_hsm_holds_keys(&conf.hsm);
    return CLI_OK;
}

static bool differs(const char *option, const char *setting)
{
    return option && (!setting || strcmp(option, setting) != 0);
}

static bool has_variable(const struct km_conf_hsm *hsm, const char *assignment)
{
    for (char *const *line = hsm->environment; *line; line++)
        if (strcmp(*line, assignment) == 0)
            return true;
    return false;
}

/* Returns the name of an option that was given but that `conf` does not have, or NULL. */
static const char *find_unmet_option(const struct setup *setup, const struct km_server_conf *conf)
{
    const struct setup_options *options = &setup->options;

    if (differs(options->metrics, conf->http_address))
        return "--metrics";
    if (options->listen && differs(setup->listen_address, conf->listen_address))
        return "--listen";
    if (options->data_dir && differs(setup->data_dir, conf->data_dir))
        return "--data-dir";
    if (differs(options->hsm_library, conf->hsm.library))
        return "--hsm-library";
    if (differs(options->hsm_token, conf->hsm.token))
        return "--hsm-token";
    if (differs(options->hsm_preset, conf->hsm.preset))
        return "--hsm-preset";

    for (size_t i = 0; i < options->hsm_env.n; i++)
        if (!has_variable(&conf->hsm, options->hsm_env.items[i]))
            return "--hsm-env";
    return NULL;
}

static enum cli_exit check_existing_protection(const struct setup *setup, const char *source)
{
    struct km_storage_key storage;
    char path[PATH_MAX];

    if (!setup->options.protection ||
        (setup->is_restore && !setup_has_file(setup, "server/master.key")))
        return CLI_OK;
    if (!km_source_path(source, path) || km_master_key_file_storage(path, &storage, NULL) != KM_OK)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "cannot read the master key %s to check --protection" KM_REMEDY
                              "run `keymoot doctor`, or leave out the option",
                              source);
    if (storage.protection == setup->protection)
        return CLI_OK;

    return KM_LOG_FAILURE(
        CLI_CONFLICT,
        "%s exists already and is %s" KM_REMEDY
        "to change that, run `keymoot master-key protect --protection %s --server-config %s`",
        path, km_protection_text(storage.protection), setup->options.protection,
        KM_SHELL_WORD(setup_path(setup, "server.conf").text));
}

static enum cli_exit check_existing_conf(struct setup *setup)
{
    struct setup_path path = setup_path(setup, setup->conf_name);
    Kmw__Server *self = setup->self;
    KM_CLEANUP(km_server_conf_fini) struct km_server_conf conf = {0};
    struct km_error error = {0};

    if (km_server_conf_read(path.text, &conf, &error) != KM_OK)
        return KM_LOG_FAILURE(CLI_CONF, "%s" KM_REMEDY "correct that file, or move it away",
                              KM_ERROR_TEXT(&error));

    const char *unmet = find_unmet_option(setup, &conf);
    if (strcmp(conf.cluster, setup->cluster) != 0 || strcmp(conf.name, self->name) != 0 ||
        strcmp(conf.zone, self->zone) != 0 || strcmp(conf.address, self->address) != 0 ||
        strcmp(conf.peer_address, self->peer_address) != 0)
        return KM_LOG_FAILURE(
            CLI_CONFLICT,
            "%s exists already, for server %s of cluster %s in zone %s at %s" KM_REMEDY
            "nothing was changed; %s",
            path.text, conf.name, conf.cluster, conf.zone, conf.address,
            setup->is_restore ? "after a failed restore, move that file and server/ aside"
                              : "choose another --dir for another server");
    if (unmet)
        return KM_LOG_FAILURE(
            CLI_CONFLICT,
            "%s exists already and does not match %s" KM_REMEDY
            "nothing was changed; leave out the option, or edit the file and restart the server",
            path.text, unmet);

    printf("%s exists already and is kept as it is.%s\n", path.text,
           setup->options.hsm_set.n > 0 ? " --hsm-set has no effect on it." : "");
    self->id = conf.id;
    setup->needs_key_set = km_conf_hsm_holds_keys(&conf.hsm);
    snprintf(setup->listen_address, SETUP_ADDRESS_SIZE, "%s", conf.listen_address);
    snprintf(setup->data_dir, sizeof(setup->data_dir), "%s", conf.data_dir);

    KM_TRY(choose_protection(setup, setup->conf_name, conf.hsm.is_there));
    return setup->is_spare ? CLI_OK : check_existing_protection(setup, conf.master_key);
}

/* --- directories and files --- */

/* Makes `path` absolute and removes trailing slashes. Returns false if it is too long. */
static bool normalize_path(const char *path, char ret[PATH_MAX])
{
    if (!km_path_absolute(path, ret))
        return false;

    for (size_t len = strlen(ret); len > 1 && ret[len - 1] == '/'; len--)
        ret[len - 1] = '\0';
    return strlen(ret) <= DIR_MAX;
}

static enum cli_exit choose_directories(struct setup *setup)
{
    const struct setup_options *options = &setup->options;

    if (!normalize_path(options->dir ? options->dir : CLI_CONF_DIR, setup->dir))
        return KM_LOG_FAILURE(CLI_USAGE, "the path of --dir is too long");

    struct setup_path inside = setup_path(setup, "data");
    const char *usual = strcmp(setup->dir, CLI_CONF_DIR) == 0 ? DATA_DIR : inside.text;

    if (!normalize_path(options->data_dir ? options->data_dir : usual, setup->data_dir))
        return KM_LOG_FAILURE(CLI_USAGE, "the path of --data-dir is too long");
    return CLI_OK;
}

static enum cli_exit choose_user(struct setup *setup)
{
    const struct setup_options *options = &setup->options;
    const char *name = options->user ? options->user : SERVICE_USER;
    const struct passwd *user = getpwnam(name);

    if (geteuid() != 0 && !options->dir)
        return KM_LOG_FAILURE(CLI_FAILED, "only root can set up " CLI_CONF_DIR KM_REMEDY
                                          "use sudo, or choose another directory with --dir");
    if (!user && (options->user || !options->dir))
        return KM_LOG_FAILURE(
            CLI_FAILED,
            "there is no user %s" KM_REMEDY
            "install the server's package, create the user, or name another with --user",
            name);
    if (geteuid() != 0 && options->user && user->pw_uid != geteuid())
        return KM_LOG_FAILURE(
            CLI_FAILED,
            "only root can set up a server for user %s" KM_REMEDY "run this command as root", name);
    if (setup_uses_systemd(setup) && strcmp(name, SERVICE_USER) != 0)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "keymootd.service runs as user " SERVICE_USER
                              ", who could not read the files of %s" KM_REMEDY
                              "leave out --user, or choose another --dir",
                              name);

    if (geteuid() == 0 && user && user->pw_uid != 0) {
        setup->user = name;
        setup->uid = user->pw_uid;
        setup->gid = user->pw_gid;
    }

    return CLI_OK;
}

enum cli_exit setup_refuse_server(const char *path, const char *what)
{
    return KM_LOG_FAILURE(
        CLI_CONFLICT,
        "%s %s" KM_REMEDY
        "nothing was changed; if its server.conf was lost, put a copy back or write it after the "
        "sample, and start the server; another server needs directories of its own for "
        "configuration and data; to restore a backup, follow docs/guides/restore.md",
        path, what);
}

/* An earlier run fills the pending server.conf before it creates the log. */
static enum cli_exit check_data_dir(const struct setup *setup)
{
    char log[PATH_MAX];
    struct stat st;

    snprintf(log, sizeof(log), "%.*s/raft", DIR_MAX, setup->data_dir);
    if (km_file_exists(log) &&
        (stat(setup_path(setup, SETUP_PENDING_CONF).text, &st) != 0 || st.st_size == 0))
        return setup_refuse_server(
            setup->data_dir, "already holds a server's data, possibly the only copy of its keys");
    return CLI_OK;
}

enum cli_exit setup_create_directory(const char *dir)
{
    umask(022);
    if (mkdir(dir, 0755) != 0 && errno != EEXIST)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot create %s: %s" KM_REMEDY "choose another --dir",
                              dir, strerror(errno));
    return CLI_OK;
}

static enum cli_exit create_directories(struct setup *setup)
{
    struct km_error error = {0};
    struct stat st;

    KM_TRY(setup_create_directory(setup->dir));

    setup->lock_fd = open(setup->dir, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    if (setup->lock_fd < 0 || fstat(setup->lock_fd, &st) != 0)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot open %s: %s", setup->dir, strerror(errno));

    /* Keys from an interrupted run are used again, so nobody else may have put them there. */
    if (st.st_uid != geteuid() || (st.st_mode & (S_IWGRP | S_IWOTH)))
        return KM_LOG_FAILURE(
            CLI_FAILED,
            "another user can write to %s and could supply the keys" KM_REMEDY
            "check its contents and correct its owner and mode, or choose another --dir",
            setup->dir);
    if (flock(setup->lock_fd, LOCK_EX | LOCK_NB) != 0 || setup_has_file(setup, "server.conf"))
        return KM_LOG_FAILURE(CLI_FAILED,
                              "another command is setting up %s" KM_REMEDY "wait for it to end",
                              setup->dir);

    if (km_file_sync_parent(setup->dir, &error) != KM_OK ||
        km_service_directory_create(setup_path(setup, "server").text, setup->uid, setup->gid,
                                    &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);
    return CLI_OK;
}

enum cli_exit setup_open(struct setup *setup, const char *cluster, Kmw__Server *self)
{
    const char *pin_file = setup->options.hsm_pin_file;
    struct km_error error = {0};

    setup->cluster = cluster;
    setup->self = self;
    setup->is_spare = strcmp(self->address, KM_SPARE_ADDRESS) == 0;
    setup->conf_name = setup->is_spare ? "spare.conf" : "server.conf";
    if (setup->options.timeout_s == 0)
        setup->options.timeout_s = TIMEOUT_S;

    KM_TRY(cli_disable_core_dumps());
    KM_TRY(choose_directories(setup));
    KM_TRY(choose_user(setup));
    KM_TRY(setup_choose_listen_addresses(setup));

    if (setup->is_spare && setup_has_file(setup, "server.conf"))
        return KM_LOG_FAILURE(CLI_CONFLICT,
                              "%s shows that this machine is a server" KM_REMEDY
                              "a spare HSM must outlast the servers, so use another machine",
                              setup_path(setup, "server.conf").text);

    setup->has_conf = setup_has_file(setup, setup->conf_name);
    if (setup->has_conf)
        return check_existing_conf(setup);

    KM_TRY(check_settings(setup));
    KM_TRY(choose_protection(setup, SETUP_PENDING_CONF, has_hsm(&setup->options)));
    KM_TRY(check_data_dir(setup));
    if (!setup->is_spare)
        KM_TRY(setup_check_ports(setup));
    if (pin_file && pin_read("HSM's user PIN", pin_file, &setup->hsm_pin, &error) != KM_OK)
        return cli_fail_in(CLI_FAILED, &error, "--hsm-pin-file");

    pin_warn_of_form("HSM's PIN", pin_file, &setup->hsm_pin);
    return create_directories(setup);
}

void setup_close(struct setup *setup)
{
    if (setup->lock_fd > 0)
        close(setup->lock_fd);
    km_secret_free(&setup->hsm_pin);
    km_secret_free(&setup->master_key);
    km_secret_free(&setup->tls_key);
    free(setup->options.hsm_set.items);
    free(setup->options.hsm_env.items);
}

void setup_act_as_server(const struct setup *setup, bool is_server)
{
    if (!setup->user)
        return;

    bool has_switched = is_server ? setegid(setup->gid) == 0 && seteuid(setup->uid) == 0
                                  : seteuid(0) == 0 && setegid(getgid()) == 0;
    if (!has_switched)
        exit(KM_LOG_FAILURE(CLI_FAILED, "cannot act as user %s: %s", setup->user, strerror(errno)));
    if (cli_disable_core_dumps() != CLI_OK) /* seteuid resets this */
        exit(CLI_FAILED);
}

bool setup_file_equals(const char *path, ProtobufCBinaryData content)
{
    uint8_t *data = NULL;
    size_t len = 0;
    bool is_equal = km_file_read(path, FILE_MAX, &data, &len, NULL) == KM_OK &&
                    len == content.len && CRYPTO_memcmp(data, content.data, len) == 0;

    km_wipe(data, len);
    free(data);
    return is_equal;
}

enum cli_exit setup_refuse_file(const struct setup *setup, const char *name)
{
    return KM_LOG_FAILURE(CLI_CONFLICT,
                          "%s is from another setup and was left as it is" KM_REMEDY
                          "move it to a safe place, or choose another --dir",
                          setup_path(setup, name).text);
}

enum cli_exit setup_write_file(const struct setup *setup, const char *name,
                               ProtobufCBinaryData content)
{
    struct km_error error = {0};

    if (setup_file_equals(setup_path(setup, name).text, content))
        return CLI_OK;

    enum km_err err = km_file_write(setup_path(setup, name).text, 0644, content.data, content.len,
                                    KM_FILE_CREATE, &error);
    if (err == KM_ERR_EXISTS)
        return setup_refuse_file(setup, name);
    return err ? cli_fail(CLI_FAILED, &error) : CLI_OK;
}

enum cli_exit setup_store_certificates(const struct setup *setup, ProtobufCBinaryData ca,
                                       ProtobufCBinaryData own)
{
    struct km_error error = {0};

    setup_act_as_server(setup, true /* is_server */);
    enum cli_exit code = setup_write_file(setup, "server/ca.crt", ca);
    if (code == CLI_OK && km_file_write(setup_path(setup, "server/server.crt").text, 0644, own.data,
                                        own.len, KM_FILE_REPLACE, &error) != KM_OK)
        code = cli_fail(CLI_FAILED, &error);

    setup_act_as_server(setup, false /* is_server */);
    return code;
}

/* Writes the private file `name` as the server's user, in place of any existing one. */
static enum km_err write_secret(const struct setup *setup, const char *name,
                                const struct km_secret *secret, struct km_error *error)
{
    setup_act_as_server(setup, true /* is_server */);
    enum km_err err = km_file_write(setup_path(setup, name).text, 0600, secret->data, secret->len,
                                    KM_FILE_REPLACE, error);
    setup_act_as_server(setup, false /* is_server */);
    return err;
}

static enum km_err store_master_key(const struct setup *setup, const char *path,
                                    struct km_error *error)
{
    const struct km_secret *key = setup->master_key.data ? &setup->master_key : NULL;
    struct km_storage_key storage;
    char sources[KM_KEY_FILES][PATH_MAX + 16];

    snprintf(sources[0], sizeof(sources[0]), "file:%s", path);
    snprintf(sources[1], sizeof(sources[1]), "file:%s.next", path);
    if (km_file_exists(path))
        return km_master_key_protect((char *[]){sources[0], sources[1]}, setup->protection,
                                     false /* renews */, &(bool){false} /* was_plain */, error);

    enum km_err err = km_storage_key_new(setup->protection, &storage, error);
    if (err) {
        km_error_advise(error, "%s--protection none writes a plain file",
                        has_hsm(&setup->options) ? "--hsm-set changes [hsm], and " : "");
        return err;
    }

    setup_act_as_server(setup, true /* is_server */);
    err = km_master_key_write(path, key, &storage, KM_FILE_CREATE, error);
    setup_act_as_server(setup, false /* is_server */);
    return err;
}

static enum km_err store_tls_key(struct setup *setup, const char *master_key_path,
                                 struct km_error *error)
{
    struct km_storage_key storage;

    if (setup->is_restore || setup->is_spare)
        KM_TRY(km_storage_key_new(setup->protection, &storage, error));
    else
        KM_TRY(km_master_key_file_storage(master_key_path, &storage, error));

    KM_TRY(km_storage_seal(&storage, &setup->tls_key, error));
    return write_secret(setup, "server/server.key", &setup->tls_key, error);
}

static enum cli_exit advise_repetition(const struct km_error *error)
{
    return KM_LOG_FAILURE(CLI_FAILED, "%s" KM_REMEDY "fix the cause and repeat this command",
                          KM_ERROR_TEXT(error));
}

enum cli_exit setup_store_master_key(const struct setup *setup)
{
    struct km_error error = {0};

    if (store_master_key(setup, setup_path(setup, "server/master.key").text, &error) != KM_OK)
        return advise_repetition(&error);
    return CLI_OK;
}

enum cli_exit setup_store_keys(struct setup *setup)
{
    struct setup_path path = setup_path(setup, "server/master.key");
    struct km_error error = {0};

    if (!setup->is_restore && !setup->is_spare)
        KM_TRY(setup_store_master_key(setup));
    return store_tls_key(setup, path.text, &error) ? advise_repetition(&error) : CLI_OK;
}

enum cli_exit setup_finish(struct setup *setup, Kmw__Server *const *members, size_t n_members)
{
    struct setup_path pending = setup_path(setup, SETUP_PENDING_CONF);
    const char *init[] = {KM_ADMIN_PROGRAM,
                          "cluster",
                          "init",
                          "--server-config",
                          pending.text,
                          n_members ? "--join" : NULL,
                          NULL};
    struct km_error error = {0};

    if (setup->hsm_pin.data && write_secret(setup, "server/hsm.pin", &setup->hsm_pin, &error))
        return advise_repetition(&error);
    if (pki_write_text(pending.text, format_conf(setup, members, n_members), &error) != KM_OK)
        return advise_repetition(&error);
    KM_TRY(setup_store_keys(setup));

    if (!setup->is_restore && !setup->is_spare && !km_program_run(init)) {
        km_error_set(&error, "cannot create the data directory %s", setup->data_dir);
        return advise_repetition(&error);
    }
    if (km_file_rename(pending.text, setup_path(setup, setup->conf_name).text, &error) != KM_OK)
        return advise_repetition(&error);

    /* A restore reports the data and the master key itself, and a spare has neither. */
    if (setup->is_restore || setup->is_spare)
        return CLI_OK;

    printf("Set up server %s (%" PRIu64 ") of cluster %s.\n"
           "  configuration: %s\n"
           "  data:          %s\n"
           "  master key:    %s\n",
           setup->self->name, setup->self->id, setup->cluster,
           setup_path(setup, "server.conf").text, setup->data_dir,
           km_protection_text(setup->protection));
    return CLI_OK;
}

enum cli_exit setup_update_members(const struct setup *setup, Kmw__Server *const *members,
                                   size_t n_members)
{
    struct setup_path path = setup_path(setup, setup->conf_name);
    KM_CLEANUP(pki_file_close) struct pki_file file = {0};
    struct km_error error = {0};

    if (pki_file_open(&file, path.text, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    const char *old = (const char *)file.data;
    const char *section = strstr(old, MEMBERS_HEADING);
    if (!section)
        return CLI_OK;

    const char *next = strstr(section + 1, "\n[");
    KM_CLEANUP(km_bio_freep) BIO *text = BIO_new(BIO_s_mem());

    km_check_allocation(text != NULL);
    append(text, "%.*s", (int)(section - old), old);
    append_members(text, setup->self, members, n_members);
    if (next)
        append(text, "%s", next);

    if (km_bytes_equal(identity_bio_bytes(text), km_bytes(old, file.len)))
        return CLI_OK;
    if (pki_file_write(&file, 0644, identity_bio_bytes(text), &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    km_print(stdout,
             "Updated [members] in %s. If the server is running and does not join, restart it.\n",
             path.text);
    return CLI_OK;
}

/* --- the key set --- */

enum cli_exit setup_require_key_set(const struct setup *setup, const char *option)
{
    if (setup->needs_key_set)
        return CLI_OK;
    return KM_LOG_FAILURE(CLI_USAGE,
                          "%s needs an HSM in wrap or native mode" KM_REMEDY
                          "give --hsm-library, --hsm-token and --hsm-pin-file",
                          option);
}

enum cli_exit setup_run_ceremony(const struct setup *setup, const char *command, const char *option)
{
    struct setup_path config = setup_path(setup, setup->conf_name);
    const char *arguments[] = {KM_ADMIN_PROGRAM, "hsm",  command, "--server-config",
                               config.text,      option, NULL};

    return cli_run_admin(arguments);
}
