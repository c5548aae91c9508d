/* SPDX-License-Identifier: Apache-2.0
 *
 * keymootd --dev: a single development server in a new directory that is deleted on exit. It
 * listens only on loopback, and creates its own cluster "dev" with certificates and a token
 * "dev", whose random PINs it prints. It accepts no configuration file, so it cannot touch the
 * data, members or HSMs of a real cluster.
 */
#pragma once

#include "common/util/error.h"

#define KM_DEV_CLUSTER "dev"
#define KM_DEV_PIN_LEN 8

struct km_dev_options {
    const char *dir; /* must not exist; NULL: a temporary one */
    unsigned port;   /* for clients; 0: any free port */
};

/* Runs the server until SIGTERM or SIGINT, and returns the exit status. Main thread. */
int km_dev_run(const struct km_dev_options *options);

/* Writes ca.crt to `dir`, and a certificate and key each for the server "dev", the client "app" and
 * the operator "ops". Errors: KM_ERR_CRYPTO, KM_ERR_IO. */
enum km_err km_dev_create_certificates(const char *dir, struct km_error *error) KM_CHECKED;

/* Initializes the free slot as token "dev", as the client of the configuration file `config`.
 * Blocks, so it must not run on the event loop thread. Errors: KM_ERR_DENIED, and those of
 * km_client_conf_read and km_client_new. */
enum km_err km_dev_create_token(const char *config, const char *so_pin, const char *pin,
                                struct km_error *error) KM_CHECKED;
