/* SPDX-License-Identifier: Apache-2.0
 *
 * The part of the status that other commands print too. Main thread.
 */
#pragma once

#include "cli/client/cluster.h"

/* Prints the settings as one line. */
void cluster_print_settings(const Kmw__ClusterSettings *settings);
