/* SPDX-License-Identifier: Apache-2.0
 *
 * Creates clients from a configuration. `config` is the path of client.conf; NULL stands for
 * $KEYMOOT_CONF or the default path. The functions log their errors. Main thread only.
 */
#pragma once

#include "common/program/command/command.h"
#include "libclient/call.h"

#define CLUSTER_ANY_REPLY "a reply from the cluster" /* for KM_WAITING_FOR */

/* Returns `config`, or if that is NULL the path in $KEYMOOT_CONF or the default (borrowed). */
const char *cluster_find_config(const char *config);

/* Reads `config`. Free `ret` with km_client_conf_fini. */
enum cli_exit cluster_read_conf(const char *config, struct km_client_conf *ret);

/* Replaces the timeout of client.conf for this process. Unlike --timeout, it is extended while the
 * cluster fails over. Call it before the process has threads. */
void cluster_set_default_timeout(unsigned timeout_s);

/* Creates a client for the running command from `conf`, whose content it may take, and which was
 * read from `config`. */
enum cli_exit cluster_open_conf(const char *config, struct km_client_conf *conf,
                                struct km_client **ret);

/* Reads `config` and creates a client. `timeout_s` replaces the configured timeouts unless it is
 * 0. Free the client with km_client_free. */
enum cli_exit cluster_open(const char *config, unsigned timeout_s, struct km_client **ret);

KM_DEFINE_CLEANUP(cluster_free_client, struct km_client, km_client_free)

/* Returns the name, zone and address of `server` as a line of client.conf. */
struct km_client_server cluster_address_of(const Kmw__Server *server);

/* Lists the tokens that the caller can see. Sets `*ret`, whose `token_list` is not NULL, only on
 * success. */
enum cli_exit cluster_list_tokens(struct km_client *client, Kmw__Reply **ret);
