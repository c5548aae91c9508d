/* SPDX-License-Identifier: Apache-2.0
 *
 * Sets up a server on this machine, for `cluster create`, `join` and `restore`. server.conf is
 * written last, so a machine that has it is set up, and its keys and data are kept. Functions that
 * return enum cli_exit log the reason for a failure. Main thread only.
 */
#pragma once

#include "cli/client/cluster.h"

#include "common/util/secret.h"
#include "common/seal/storage_key.h"

#include <sys/types.h>

/* Marks an unfinished run, and becomes server.conf at its end. */
#define SETUP_PENDING_CONF "server.conf.pending"

/* Exists until `cluster join` has written its files. The claim then moves to KM_PENDING_JOIN. */
#define SETUP_PENDING_CLAIM "server/claim.pending"

#define SETUP_ADDRESS_SIZE 256
#define SETUP_FOUNDER_ID 1 /* of the server that creates the cluster */

/* --- a new server's name and addresses --- */

struct member_options {
    const char *name;
    const char *zone;
    const char *host;
    unsigned port;
    unsigned peer_port;
    char address[SETUP_ADDRESS_SIZE];
    char peer_address[SETUP_ADDRESS_SIZE];
};

/* clang-format off */
#define MEMBER_OPTIONS(target, name_option, are_required) \
    {name_option, KM_OPT_TEXT, &(target)->name, "SERVER", .help = "name of the server", \
     .is_required = true}, \
    {"zone", KM_OPT_TEXT, &(target)->zone, "ZONE", .help = "its zone (failure domain)", \
     .is_required = are_required}, \
    {"host", KM_OPT_TEXT, &(target)->host, "HOST", \
     .help = "the IP address or host name at which others reach it", \
     .is_required = are_required}, \
    {"port", KM_OPT_NUMBER, &(target)->port, "PORT", \
     .help = "its port for clients (default: 7000)", .min = 1, .max = 65535}, \
    {"peer-port", KM_OPT_NUMBER, &(target)->peer_port, "PORT", \
     .help = "its port for the other servers (default: 7001)", .min = 1, .max = 65535}
/* clang-format on */

/* Validates the options and describes the server in `ret`, which borrows from them. */
enum cli_exit member_options_read(struct member_options *options, Kmw__Server *ret);

/* --- this machine --- */

struct setup_options {
    const char *dir;
    const char *data_dir;
    const char *user;
    const char *listen;
    const char *metrics;
    const char *hsm_preset;
    const char *hsm_library;
    const char *hsm_token;
    const char *hsm_pin_file;
    struct km_option_list hsm_set;
    struct km_option_list hsm_env;
    const char *protection;
    unsigned timeout_s;
};

/* clang-format off */
#define SETUP_OPTIONS(target) \
    {"listen", KM_OPT_TEXT, &(target)->listen, "HOST", \
     .help = "address to listen on, such as 0.0.0.0 behind NAT"}, \
    {"metrics", KM_OPT_TEXT, &(target)->metrics, "HOST:PORT", \
     .help = "serve /metrics and /health at this address"}, \
    {"hsm-preset", KM_OPT_TEXT, &(target)->hsm_preset, "NAME", \
     .help = "the HSM product, such as softhsm"}, \
    {"hsm-library", KM_OPT_TEXT, &(target)->hsm_library, "FILE", \
     .help = "the HSM's PKCS#11 library"}, \
    {"hsm-token", KM_OPT_TEXT, &(target)->hsm_token, "LABEL", .help = "the HSM's token"}, \
    {"hsm-pin-file", KM_OPT_TEXT, &(target)->hsm_pin_file, "FILE", \
     .help = "file with the HSM's user PIN, which is copied"}, \
    {"hsm-set", KM_OPT_LIST, &(target)->hsm_set, "NAME=VALUE", \
     .help = "another setting of [hsm], such as mode=master-key; may be repeated"}, \
    {"hsm-env", KM_OPT_LIST, &(target)->hsm_env, "NAME=VALUE", \
     .help = "environment variable for the HSM's library; may be repeated"}, \
    CLI_PROTECTION_OPTION(&(target)->protection), \
    {"dir", KM_OPT_TEXT, &(target)->dir, "DIR", \
     .help = "directory for the configuration (default: " CLI_CONF_DIR ")"}, \
    {"data-dir", KM_OPT_TEXT, &(target)->data_dir, "DIR", \
     .help = "data directory (default: /var/lib/keymoot; with --dir, DIR/data)"}, \
    {"user", KM_OPT_TEXT, &(target)->user, "USER", \
     .help = "for root: the user that the server runs as (default: keymoot)"}, \
    {"timeout", KM_OPT_NUMBER, &(target)->timeout_s, "SECONDS", \
     .help = "time to wait for the server (default: 120)", .min = 1, .max = 86400}
/* clang-format on */

struct setup {
    struct setup_options options;
    const char *cluster;
    Kmw__Server *self;
    bool is_restore; /* the master key and the data come after server.conf; set before setup_open */
    bool is_spare;   /* `self` has KM_SPARE_ADDRESS, and gets neither master key nor data */
    const char *conf_name; /* server.conf, or spare.conf in its place */
    bool has_conf;         /* that file existed at the start */
    char dir[PATH_MAX];
    char data_dir[PATH_MAX];
    char listen_address[SETUP_ADDRESS_SIZE];
    char peer_listen_address[SETUP_ADDRESS_SIZE];
    const char *user; /* NULL: the caller */
    uid_t uid;
    gid_t gid;
    bool needs_key_set; /* [hsm] is in native or wrap mode */
    struct km_secret hsm_pin;
    struct km_secret master_key; /* from an invitation; empty: a new one */
    struct km_secret tls_key;    /* PEM, until setup_store_keys */
    enum km_protection protection;
    int lock_fd;
    int64_t deadline_ms; /* of km_boot_ms, from setup_start on */
};

/* A path, as a value that lives until the end of the expression or block. */
struct setup_path {
    char text[PATH_MAX];
};

/* Returns the path of `name` in the configuration directory. */
struct setup_path setup_path(const struct setup *setup, const char *name);

/* True if `name` exists in the configuration directory. */
bool setup_has_file(const struct setup *setup, const char *name);

/* Completes `setup`, which has only its options, for the server `self` of `cluster` (both
 * borrowed). If server.conf exists, it must be of that server, and sets self->id. Otherwise this
 * checks that the server could start with the options, and creates the directories. Call
 * setup_close afterwards, also after a failure. */
enum cli_exit setup_open(struct setup *setup, const char *cluster, Kmw__Server *self);

/* Frees the members of `setup` and its options. */
void setup_close(struct setup *setup);

/* Acts as the server's user, or as the caller again. Files in server/ are written as that user, who
 * owns the directory and could otherwise redirect root's writes. Exits the process on failure. */
void setup_act_as_server(const struct setup *setup, bool is_server);

/* Creates the directory of --dir, unless it exists. Also sets the umask, so that a server or an
 * application that runs as another user can read the public files in it. */
enum cli_exit setup_create_directory(const char *dir);

/* True if the file `path` has exactly this content, which may be a secret. */
bool setup_file_equals(const char *path, ProtobufCBinaryData content);

/* Writes the public file `name`, unless it exists with `content`. Other content is an error. */
enum cli_exit setup_write_file(const struct setup *setup, const char *name,
                               ProtobufCBinaryData content);

/* Logs that the file `name` is in the way, and returns CLI_CONFLICT. */
enum cli_exit setup_refuse_file(const struct setup *setup, const char *name);

/* Logs that `path` is an existing server's, as the predicate `what` says. Returns CLI_CONFLICT. */
enum cli_exit setup_refuse_server(const char *path, const char *what);

/* Writes the PEM texts `ca` and `own` to server/ca.crt and server/server.crt. An existing
 * server.crt is from an unfinished run, and is replaced. */
enum cli_exit setup_store_certificates(const struct setup *setup, ProtobufCBinaryData ca,
                                       ProtobufCBinaryData own);

/* Writes server/master.key unless it exists, and server/server.key in place of any existing one.
 * Both are encrypted as the options say before they reach the disk. */
enum cli_exit setup_store_keys(struct setup *setup);

/* For a restore: writes setup->master_key as above. */
enum cli_exit setup_store_master_key(const struct setup *setup);

/* Once the certificates are in server/, creates the key files, the data directory and
 * server.conf. With `members`, the server joins them; if `n_members` is 0, it founds the cluster.
 */
enum cli_exit setup_finish(struct setup *setup, Kmw__Server *const *members, size_t n_members);

/* Replaces [members] in an existing server.conf. A joining server accepts only those peers. */
enum cli_exit setup_update_members(const struct setup *setup, Kmw__Server *const *members,
                                   size_t n_members);

/* Runs `keymoot hsm COMMAND [OPTION]` for this machine, with its output on standard error. */
enum cli_exit setup_run_ceremony(const struct setup *setup, const char *command,
                                 const char *option);

/* For an `option` that creates or copies a key set: checks that the settings need one. */
enum cli_exit setup_require_key_set(const struct setup *setup, const char *option);

/* --- start.c --- */

/* True if setup_start would start keymootd.service. */
bool setup_uses_systemd(const struct setup *setup);

/* For setup_open: sets the addresses to listen on. */
enum cli_exit setup_choose_listen_addresses(struct setup *setup);

/* For setup_open: checks that those addresses and the one for metrics can be bound. */
enum cli_exit setup_check_ports(const struct setup *setup);

/* Starts keymootd.service if this is the installed layout and systemd is running, and otherwise
 * prints how to start the server. `*ret_is_started` is also set if it was running already. Sets
 * the fields of the JSON result. */
enum cli_exit setup_start(struct setup *setup, bool *ret_is_started);

/* Waits until the server accepts connections. */
enum cli_exit setup_await_listening(const struct setup *setup);

/* Waits until the server has a lease, and asks it with the client configuration `config`. `*ret_n`
 * is the number of members. */
enum cli_exit setup_await_serving(const struct setup *setup, const char *config, size_t *ret_n);

/* Sleeps between two polls. Returns false instead if the time to wait has passed. */
bool setup_pause(const struct setup *setup);
