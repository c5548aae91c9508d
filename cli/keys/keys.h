/* SPDX-License-Identifier: Apache-2.0
 *
 * What the commands for keys, certificates and secrets share. Main thread only.
 */
#pragma once

#include "cli/client/key.h"
#include "cli/client/login.h"
#include "cli/core/cli.h"
#include "cli/keys/key_bundle.h"

#include "libclient/secret.h"

#include <stdbool.h>
#include <sys/types.h>

/* --- certificate_show.c: the rows of `keymoot certificate list` --- */

/* Creates a table for certificate_table_add. Free it with cli_table_free. */
struct cli_table *certificate_table_new(bool has_tokens);

/* Adds a row and returns true, unless `object` is not X.509 or is an issuer in a key's chain.
 * `token` is a label if the table has tokens, and otherwise NULL. */
bool certificate_table_add(struct cli_table *table, const char *token, const Kmw__KeyInfo *object);

/* --- exec_files.c: the files that `keymoot exec` passes to a program --- */

/* They exist only in memory, and only as long as the program. A workload's certificate is renewed
 * for that long. The functions log errors. */

/* Puts all files into a new directory in `parent`, and starts a process that removes it after this
 * one has ended. Without this call, the files have no names. Call it before any secret is read. */
bool exec_files_use_directory(const char *parent);

/* Starts a process that renews a workload's certificate until this one has ended, and logs to
 * syslog. Call it after workload_prepare, and before any secret is read. */
bool exec_files_keep_certificate(void);

/* Creates the empty file `name`. Returns a descriptor, which the caller closes, or -1. */
int exec_file_create(const char *name);

/* Makes that file read-only and gives it to `uid`, or to the caller if that is -1. Returns the path
 * for the program, which the caller frees, or NULL. */
char *exec_file_publish(int fd, const char *name, uid_t uid);

/* --- key_create.c --- */

/* Returns CLI_OK if the secret or private key `stored` has the attributes of `key`, and otherwise
 * CLI_CONFLICT or the status of a failed request, after logging the reason. Needs a client. */
enum cli_exit key_check_existing(struct login *login, const struct new_key *key,
                                 const Kmw__KeyInfo *stored);

/* --- key_file.c. The path "-" stands for standard input. These log their errors. --- */

/* Reads 1 byte to 64 KiB into locked memory. The caller frees `ret`, also after a failure. */
enum cli_exit key_file_read(const char *path, struct km_secret *ret);

/* Reads one key and all certificates of a file into `bundle`, and warns of parts that it skips. The
 * caller sets its `entry`, `label` and `wants_secret`, with which a file in no known format is a
 * secret key. A passphrase comes from `passphrase_file` or, if that is NULL, from the terminal.
 * Call key_bundle_fini afterwards, also after a failure. */
enum cli_exit key_file_decode(const char *path, const char *passphrase_file,
                              struct key_bundle *bundle);

/* Reads only the certificates of such a file, which must have at least one. Free `*ret` with
 * certificate_chain_free. */
enum cli_exit certificate_read_file(const char *path, const char *passphrase_file,
                                    STACK_OF(X509) * *ret);

/* Checks that a chain can be written to `path`, and reads the certificates that it would replace.
 * `*ret` is untouched if `path` is NULL, or the file is absent or empty. */
enum cli_exit certificate_read_output(const char *path, STACK_OF(X509) * *ret);

/* --- key_import_token.c: `keymoot key import` for a SoftHSMv2 token --- */

/* Imports the objects of the token in `directory`, and prints a row for each. `pin_file` is as for
 * softhsm_token_open. Logs errors. Returns CLI_OK if none was left out, or else the exit status. */
enum cli_exit key_import_token(struct login *login, const char *directory, const char *pin_file,
                               bool is_dry_run);

/* --- key_list.c --- */

/* clang-format off */
#define KEY_LIST_JSON_LINES_OPTION(target) \
    {"json-lines", KM_OPT_FLAG, target, NULL, \
     .help = "print a line of JSON for each row as it arrives, unsorted"}
/* clang-format on */

/* Prints the secrets whose names begin with `prefix` as `keymoot key list` prints keys. */
enum cli_exit key_list_print_secrets(const char *prefix, bool is_json_lines);

/* --- key_proof.c: proves that an imported key works like its original --- */

/* Lets the cluster sign or encrypt a fixed text with the private or secret key `key`, and checks
 * the result here: with the key's CKA_PUBLIC_KEY_INFO, or with `value`, the original of a secret
 * key. Sets `*ret_proof` to "signature", "MAC" or "encryption" (static), unless the key's
 * attributes allow none of these. Errors: as login_try_call, or CLI_FAILED for a wrong result. */
enum cli_exit key_prove(struct login *login, const Kmw__Object *key, ProtobufCBinaryData value,
                        const char **ret_proof, struct km_error *error);

/* --- key_rotate.c: the part of rotation that belongs to `keymoot key revoke` --- */

/* Asks for confirmation, and limits a version that is not current to processing old data. Unlike
 * the other changes of a key's state, this is open to clients. Logs errors. Returns CLI_OK or the
 * exit status, or exits. */
enum cli_exit key_retire_version(const struct key_selector *selector, unsigned version);

/* --- key_sorter.c: sorts any number of keys by key_compare in bounded memory --- */

/* A zeroed struct is empty. The process exits if memory runs out or a temporary file fails. */
struct key_sorter {
    Kmw__KeyInfo **keys; /* those that are in no file */
    size_t n_keys;
    bool is_sorted;
    struct key_run *runs;
    size_t n_runs;
};

/* Adds a copy of `key`. Add all keys before taking the first. */
void key_sorter_add(struct key_sorter *sorter, const Kmw__KeyInfo *key);

/* Returns the next key, which the caller frees. At the end, frees the sorter's memory, leaves it
 * empty and returns NULL. */
Kmw__KeyInfo *key_sorter_take(struct key_sorter *sorter);

/* --- secret.c --- */

/* A row for option tables. */
/* clang-format off */
#define SECRET_NAME_OPERAND(target) \
    {NULL, KM_OPT_TEXT, target, "NAME", .help = "name of the secret", .is_required = true}
/* clang-format on */

/* Logs the failure of a secret_* function, and returns the exit status. `name` may be NULL. */
enum cli_exit secret_log_failure(const char *name, enum km_err err, const struct km_error *error);

/* Logs that no secret's name begins with `prefix`, and returns CLI_NOT_FOUND. */
enum cli_exit secret_refuse_prefix(const char *prefix);

/* Copies `field` of the secret `name` to `ret`: a string as it is, and anything else as JSON. A NUL
 * follows, which `len` does not count. The caller frees `ret`. Logs errors. */
bool secret_copy_field(const char *name, const struct secret_value *value, const char *field,
                       struct km_secret *ret);
