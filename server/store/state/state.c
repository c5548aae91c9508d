/* SPDX-License-Identifier: Apache-2.0
 *
 * Creates and frees a state. No other thread may have access to it.
 */
#include "server/store/state/client.h"
#include "server/store/state/object.h"

#include <openssl/evp.h>
#include <stdlib.h>

struct km_state *km_state_new(void)
{
    struct km_state *state = calloc(1, sizeof(*state));
    if (!state)
        return NULL;

    state->feature_level = KM_FEATURE_LEVEL_MIN;
    state->next_slot = 1; /* 0 means "none" on the wire */
    state->sha256 = EVP_MD_fetch(NULL, "SHA256", NULL);
    state->hash = EVP_MD_CTX_new();
    state->cluster = kml__cluster_state__unpack(NULL, 0, NULL);
    if (!state->sha256 || !state->hash || !state->cluster) {
        km_state_free(state);
        return NULL;
    }

    return state;
}

static void free_token(void *arg, struct km_tree_node *node)
{
    (void)arg;
    km_token_free(KM_TREE_OF(node, struct km_token_state, by_id));
}

static void free_record(void *arg, struct km_tree_node *node)
{
    (void)arg;
    km_object_unref(&KM_TREE_OF(node, struct km_record, by_id)->object);
}

void km_state_free(struct km_state *state)
{
    if (!state)
        return;

    km_tree_drain(&state->objects, free_record, NULL);
    km_tree_drain(&state->removed, free_record, NULL);
    km_tree_drain(&state->tokens, free_token, NULL);
    km_tree_drain(&state->erased, free_token, NULL);
    km_counts_free(state);
    km_client_free_all(state);
    km_tables_free(state);
    kml__cluster_state__free_unpacked(state->cluster, NULL);
    free(state->cluster_packed.data);
    EVP_MD_CTX_free(state->hash);
    EVP_MD_free(state->sha256);
    free(state);
}
