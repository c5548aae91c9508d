/* SPDX-License-Identifier: Apache-2.0
 *
 * Keeps a server's keyring equal to the master key state in its store, using the key files that
 * server.conf names. A server that lacks the cluster's key replicates and votes, but does not
 * serve. Any thread; functions that read files block.
 */
#ifndef KM_SERVICE_MASTER_KEYS_H
#define KM_SERVICE_MASTER_KEYS_H

#include "server/backend/keyring.h"
#include "server/store/store.h"

#define KM_KEY_FILES 2 /* master_key, then next_master_key */

#define KM_MASTER_KEY_ONLY_IN_MEMORY                                                             \
    "the master key is only in memory, because its file was changed or removed; do not restart " \
    "the server; put the key back, or run `keymoot master-key rotate` with a new key on all "    \
    "servers"

/* What a key file held when it was last read. */
struct km_key_file {
    const char *source;
    uint64_t stamp; /* changes with the file */
    bool has_key;
    uint8_t check[KM_MASTER_CHECK_LEN];
    struct km_error error; /* empty if it has a key or does not exist */
};

struct km_master_keys;

/* Borrows all arguments for its lifetime; a NULL source has no file. Reads nothing yet. Returns
 * NULL if out of memory. */
struct km_master_keys *km_master_keys_new(struct km_store *store, struct km_keyring *keyring,
                                          const char *cluster,
                                          const char *const sources[KM_KEY_FILES]);

/* Wipes and frees the keys. NULL is allowed. */
void km_master_keys_free(struct km_master_keys *keys);

/* Brings the keyring up to date with the store. Returns false, with the reason in `error`, if this
 * server must not use the keyring. Lock-free unless the state has changed. */
bool km_master_keys_update(struct km_master_keys *keys, struct km_error *error);

/* Reads the key files again. The keyring keeps its keys even if their files are gone. */
void km_master_keys_read_files(struct km_master_keys *keys);

/* True if a key file was created, changed or removed since it was last read. Reads no content. */
bool km_master_keys_have_files_changed(struct km_master_keys *keys);

/* True if this server has the cluster's key, but neither file held it when last read. */
bool km_master_keys_is_only_in_memory(struct km_master_keys *keys);

/* Describes the key files as they were last read. */
void km_master_keys_files(struct km_master_keys *keys, struct km_key_file ret[KM_KEY_FILES]);

/* km_keyring_rotate_state with the key from the file whose check value is `check`. Errors: those of
 * that function, and KM_ERR_NOT_FOUND. */
enum km_err km_master_keys_rotate_state(struct km_master_keys *keys, ProtobufCBinaryData check,
                                        Kml__MasterKeyState *state) KM_CHECKED;

/* Drops the old keys from `state`, an unpacked message. Their check values stay, so that they
 * cannot become the master key again. */
void km_master_key_state_retire(Kml__MasterKeyState *state);

#endif
