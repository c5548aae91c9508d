/* SPDX-License-Identifier: Apache-2.0
 *
 * Selecting and printing the keys of a token. Functions without a struct km_error log their errors.
 * Those that print or exit are for the main thread only.
 */
#pragma once

#include "cli/client/login.h"
#include "libclient/key_name.h"
#include "libclient/key_template.h"

#define KEY_NAME_HELP "the key's label, or its alias, id, object, fingerprint or URI"

/* clang-format off */
#define KEY_NAME_OPTIONS(selector) \
    KEY_FILTER_OPTIONS(selector, "@(id|object|fingerprint|secret|all)")
#define KEY_FILTER_OPTIONS(selector, alternatives_to_label) \
    {NULL, KM_OPT_TEXT, &(selector)->label, "LABEL", .alias = "label", .help = KEY_NAME_HELP, \
     .alternatives = alternatives_to_label}, \
    {"id", KM_OPT_TEXT, &(selector)->id, "HEX", .help = "select by CKA_ID"}, \
    {"object", KM_OPT_TEXT, &(selector)->object, "HEX", \
     .help = "select one object by CKA_UNIQUE_ID"}
#define KEY_ALL_VERSIONS_OPTION(target) \
    {"all-versions", KM_OPT_FLAG, target, NULL, \
     .help = "the whole key, although an id or a fingerprint names one version"}
#define KEY_VERSION_OPTION(target, text) \
    {"version", KM_OPT_NUMBER, target, "N", .help = text, .min = 1, .max = INT32_MAX}
#define KEY_OUT_OPTION(target) \
    {"out", KM_OPT_OUTPUT, target, "FILE", .help = "the file to write (default: standard output)"}
#define NEW_KEY_OPTIONS(options) \
    {"usage", KM_OPT_TEXT, &(options)->usage, "LIST", \
     .help = "encrypt, decrypt, wrap, sign or derive, or several such as sign,decrypt " \
             "(default: by algorithm)"}, \
    {"mechanisms", KM_OPT_TEXT, &(options)->mechanisms, "LIST", \
     .help = "the only mechanisms that may use the key, such as aes-cbc,aes-cbc-pad; or any"}, \
    {"readable", KM_OPT_FLAG, &(options)->is_readable, NULL, \
     .help = "let applications read the value of this secret key"}, \
    {"readable-results", KM_OPT_FLAG, &(options)->has_readable_results, NULL, \
     .help = "let applications read the keys that this key derives or unwraps"}, \
    {"extractable", KM_OPT_FLAG, &(options)->is_extractable, NULL, \
     .help = "let the key be exported in wrapped form"}, \
    {"id", KM_OPT_TEXT, &(options)->id, "HEX", .help = "the key's CKA_ID (default: random)"}
/* clang-format on */

/* As key_try_find_in, with cluster_try_call. */
enum cli_exit key_find_in(struct km_client *client, ProtobufCBinaryData token,
                          const struct key_selector *selector, struct key_list *ret);

/* As key_try_find, but logs the reason. */
enum cli_exit key_find_with_login(struct login *login, const struct key_selector *selector,
                                  struct key_list *ret);

/* As key_match, but logs the reason. */
enum cli_exit key_match_at(const struct key_source *source, struct key_selector *selector,
                           struct key_list *ret);

/* Returns the key that key_resolve finds, or exits. A command may call this once; the result lives
 * as long as the process. */
const Kmw__KeyInfo *key_require_one(struct login *login, struct key_selector *selector);

/* Describes the key that the object `id` belongs to. The reply's `key_show` has `key` and at least
 * one version. The caller frees it with kmw__reply__free_unpacked. */
enum cli_exit key_fetch_versions(struct login *login, ProtobufCBinaryData id, Kmw__Reply **ret);

/* As key_fetch_versions, but exits on failure. The result is as for key_require_one. */
const Kmw__KeyShowReply *key_require_versions(struct login *login, const Kmw__KeyInfo *key);

/* As key_find_version, but exits if there is none. */
const Kmw__KeyInfo *key_require_version(const Kmw__KeyShowReply *show, unsigned number);

/* Calls the three key_require functions above. Returns version `*number` or, if that is 0, the one
 * that `selector` names. If it names one by an id, that sets `*number`. A public key without its
 * private key must be named by --object. */
const Kmw__KeyInfo *key_require_selected(struct login *login, const struct key_selector *selector,
                                         unsigned *number, const Kmw__KeyShowReply **ret_versions);

/* Writes `pem`, blocks of `type`, to standard output if `path` is NULL. Otherwise it writes that
 * file, and replaces an existing one only if it is of the same type, keeping its owner and mode. */
enum cli_exit key_write_pem(const char *path, ProtobufCBinaryData pem, const char *type);

/* Fails if key_write_pem would fail for the file `path`, whose content stays the same. */
enum cli_exit key_check_pem_output(const char *path, const char *type);

/* Adds the cells ID, LABEL, CLASS and TYPE of an object to `table`. */
void key_name_cells(struct cli_table *table, const ProtobufCBinaryData *id,
                    const ProtobufCBinaryData *label, uint64_t class, uint64_t key_type);

#define KEY_ERASURE_TEXT_SIZE (KM_TIME_SIZE + 16)

/* Describes KeyInfo.erase_ms. Returns `ret` or a static text, which is empty for 0. */
const char *key_erasure_text(uint64_t erase_ms, char ret[KEY_ERASURE_TEXT_SIZE]);

/* Returns "public", "private", "secret", "certificate" or "data" for a CKO_ class (static). */
const char *object_class_name(uint64_t class);

/* Adds a cell with at most KEY_ID_MAX bytes in hexadecimal. */
void key_hex_cell(struct cli_table *table, const ProtobufCBinaryData *data);

/* Adds a cell with the key's state, and whether it may process data or waits to be erased. */
void key_state_cell(struct cli_table *table, const Kmw__KeyInfo *key);

/* Creates a table for key_table_add. Free it with cli_table_free. */
struct cli_table *key_table_new(bool has_tokens, bool is_json);

/* Adds a row. `token` is a label if the table has tokens, and otherwise NULL. */
void key_table_add(struct cli_table *table, const char *token, const Kmw__KeyInfo *key,
                   bool is_json);

/* Returns "current", "prepared" or "previous" (static). */
const char *key_position_name(const Kmw__KeyInfo *version);

/* Prints a row of a JSON table with these `columns` as "Heading: value" lines. */
void key_print_properties(const struct cli_column *columns, const json_t *row);

/* Creates a table for key_versions_add, as in `keymoot key show`. Free it with cli_table_free. */
struct cli_table *key_versions_new(bool is_json);

/* Adds a row for one version. */
void key_versions_add(struct cli_table *table, const Kmw__KeyInfo *version, bool is_json);

/* Prints `n` keys as a table or as JSON. */
void key_print(Kmw__KeyInfo *const *keys, size_t n, bool is_json);

/* As new_key_try_init, but logs the reason. Returns CLI_OK or the exit status. */
enum cli_exit new_key_init(const struct new_key_options *options, CK_KEY_TYPE type,
                           struct new_key *ret);

/* Prints the result. `verb` begins the sentence, such as "Created". */
void new_key_print(const struct new_key *key, const char *verb, const char *algorithm);

#define KEY_VERSION_OPTIONS_CONFLICT "give either --version or --all-versions"

/* Logs that a command for a whole key was given the id or fingerprint of only its version `number`,
 * and returns CLI_REFUSED. */
enum cli_exit key_refuse_one_version(uint32_t number);

/* Logs that an id or a fingerprint names version `named`, and --version another one. Returns
 * CLI_REFUSED. */
enum cli_exit key_refuse_other_version(uint32_t named, uint32_t wanted);

/* Exits if `name` is the cut form of both labels, and they differ. `name` may be NULL. */
void key_require_one_label(const char *name, ProtobufCBinaryData a, ProtobufCBinaryData b);

/* True if `selector` singles out one of the versions in `show`. A transparent key's share an id. */
bool key_singles_out_version(const struct key_selector *selector, const Kmw__KeyShowReply *show);
