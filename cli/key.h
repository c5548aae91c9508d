/* SPDX-License-Identifier: Apache-2.0
 *
 * Which keys of which token a command is about, and how they are shown. All functions log their own
 * errors.
 */
#ifndef KM_CLI_KEY_H
#define KM_CLI_KEY_H

#include "cli/cluster.h"

/* What a person says about a key; NULL: nothing. */
struct key_choice {
    const char *token;       /* label */
    const char *label;       /* CKA_LABEL */
    const char *id;          /* CKA_ID in hexadecimal */
    const char *object;      /* CKA_UNIQUE_ID */
    const char *fingerprint; /* in hexadecimal; only for state changes */
};
#define KEY_CHOICE_OPTIONS(choice)                                                     \
    {"token",                                                                          \
     CLI_TEXT,                                                                         \
     &(choice)->token,                                                                 \
     "LABEL",                                                                          \
     .help = "the token's label",                                                      \
     .is_required = true},                                                             \
        {"id", CLI_TEXT, &(choice)->id, "HEX", .help = "the key's CKA_ID"},            \
        {"label", CLI_TEXT, &(choice)->label, "LABEL", .help = "the key's CKA_LABEL"}, \
        {"object", CLI_TEXT, &(choice)->object, "HEX", .help = "one object's CKA_UNIQUE_ID"}

/* The keys that the choice fits, in the order of the servers. `ret_token` is the token's id, 16
 * bytes. The caller frees with key_list_free. */
struct key_list {
    Kmw__KeyInfo **keys;
    size_t n;
    Kmw__Reply **replies; /* that hold them */
    size_t n_replies;
};
enum cli_exit key_find(struct km_client *client, const struct key_choice *choice,
                       uint8_t ret_token[16], struct key_list *ret);
void key_list_free(struct key_list *list);

/* Looks up the id of the token with this label. Errors: those of cluster_find_token. */
enum cli_exit key_find_token(struct km_client *client, const char *label, uint8_t ret[16]);

/* Decodes 1 to `max` bytes of hexadecimal. Returns false, without logging, for any other text. */
bool key_read_hex(const char *text, uint8_t *ret, size_t max, size_t *ret_len);

/* Adds the cells ID, LABEL, CLASS and TYPE of an object to `table`. */
void key_name_cells(struct cli_table *table, const ProtobufCBinaryData *id,
                    const ProtobufCBinaryData *label, uint64_t class, uint64_t key_type);

/* Prints them as a table, or as JSON. */
void key_print(Kmw__KeyInfo *const *keys, size_t n, bool is_json);

#endif
