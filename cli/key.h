/* SPDX-License-Identifier: Apache-2.0
 *
 * Selecting and printing the keys of a token. All functions log their own errors. Main thread
 * only.
 */
#ifndef KM_CLI_KEY_H
#define KM_CLI_KEY_H

#include "cli/cluster.h"

/* The options that select keys. Each is NULL if it was not given. */
struct key_selector {
    const char *token;       /* label */
    const char *label;       /* CKA_LABEL */
    const char *id;          /* CKA_ID in hexadecimal */
    const char *object;      /* CKA_UNIQUE_ID */
    const char *fingerprint; /* in hexadecimal; only for state changes */
};

/* clang-format off */
#define KEY_SELECTOR_OPTIONS(selector) \
    {"token", KM_OPT_TEXT, &(selector)->token, "LABEL", .help = "token label", \
     .is_required = true}, \
    {"id", KM_OPT_TEXT, &(selector)->id, "HEX", .help = "select by CKA_ID"}, \
    {"label", KM_OPT_TEXT, &(selector)->label, "LABEL", .help = "select by CKA_LABEL"}, \
    {"object", KM_OPT_TEXT, &(selector)->object, "HEX", \
     .help = "select one object by CKA_UNIQUE_ID"}
/* clang-format on */

struct key_list {
    Kmw__KeyInfo **keys; /* point into `replies` */
    size_t n;
    Kmw__Reply **replies;
    size_t n_replies;
};

/* Fetches the keys that match `selector` into the zeroed list `ret`, in the server's order, and the
 * token's id into `ret_token`. Free the list with key_list_free. Returns CLI_OK or the exit status.
 */
enum cli_exit key_find(struct km_client *client, const struct key_selector *selector,
                       uint8_t ret_token[16], struct key_list *ret);

/* Frees the list's content and zeroes it. */
void key_list_free(struct key_list *list);

/* Looks up the id of the token with this label. Errors: those of cluster_find_token. */
enum cli_exit key_find_token(struct km_client *client, const char *label, uint8_t ret[16]);

/* Decodes 1 to `max` bytes of hexadecimal. Returns false, without logging, for any other text. */
bool key_read_hex(const char *text, uint8_t *ret, size_t max, size_t *ret_len);

/* Adds the cells ID, LABEL, CLASS and TYPE of an object to `table`. */
void key_name_cells(struct cli_table *table, const ProtobufCBinaryData *id,
                    const ProtobufCBinaryData *label, uint64_t class, uint64_t key_type);

/* Prints `n` keys as a table or as JSON. */
void key_print(Kmw__KeyInfo *const *keys, size_t n, bool is_json);

#endif
