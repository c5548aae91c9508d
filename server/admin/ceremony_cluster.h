/* SPDX-License-Identifier: Apache-2.0
 *
 * The information that a ceremony gets from the running cluster. One thread.
 */
#pragma once

#include "common/util/confirm.h"
#include "common/config/conf.h"
#include "server/service/state/peer_hsm_check.h"

struct km_cluster_keysets {
    struct km_keyset_list listed;             /* the log's sets, with their records counted */
    struct km_peer_hsm peers[KM_SERVERS_MAX]; /* the HSMs of the other members */
    size_t n_peers;
    bool needs_restart; /* this server was started before its configuration had an HSM */
};

/* Returns a client for this server if `index` is 0, and else for conf->members[index - 1]. NULL if
 * that server is not listening. Free it with km_client_free. */
struct km_client *km_ceremony_client_new(const struct km_server_conf *conf, size_t index,
                                         unsigned timeout_ms);

/* Asks this server or, if it is not listening, one in [members]. Returns false, with `ret` empty,
 * if there is no answer, and does so at once if no server is listening. Also adds the cluster's
 * revocations to those of this process (km_is_revoked). */
bool km_cluster_keysets_read(const struct km_server_conf *conf, bool with_peers,
                             struct km_cluster_keysets *ret);

/* Prints one line for each set in the log or in `held`. */
void km_cluster_keysets_print(const struct km_cluster_keysets *cluster,
                              const struct km_keyset_list *held);

/* `keymoot hsm discard`: lists the keys in this HSM that conflict with the cluster's, asks for
 * confirmation, and destroys them. A declined confirmation is no error. */
enum km_err km_ceremony_discard(const struct km_server_conf *conf,
                                const struct km_confirm_options *options, bool *ret_is_declined,
                                struct km_error *error) KM_CHECKED;
