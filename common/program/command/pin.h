/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the PINs, passphrases and bearer tokens of client commands. A *source* is the path of a
 * file or pipe, or env:VARIABLE. A server's secrets have stricter rules (secret_source.h). Main
 * thread only, except that any thread may read a regular file.
 */
#pragma once

#include "common/program/command/command.h"

#include "common/util/secret.h"

/* OpenSSL's pkcs11-provider 1.0 reads only this many bytes of a PIN file. */
#define PIN_PORTABLE_LEN_MAX 31

/* clang-format off */
#define PIN_GENERATE_OPTION(target) \
    {"generate", KM_OPT_FLAG, target, NULL, \
     .help = "if a PIN file does not exist, create it with a random PIN and mode 0600"}
/* clang-format on */

/* Remembers the environment, and removes KEYMOOT_PIN from it. Call it before the others. */
void pin_init(void);

/* Returns the environment as it was at pin_init (borrowed). */
char **pin_get_environment(void);

/* Returns the value that a variable had at pin_init (borrowed), or NULL if it was empty. */
const char *pin_get_variable(const char *name);

/* Returns the inherited descriptor that a source such as /dev/fd/3 names, or -1. */
int pin_descriptor(const char *source);

/* Announces that the command reads data from `path`; NULL and "-" are standard input. One inherited
 * descriptor cannot supply both data and a credential, so the later of this call and pin_read
 * fails. Returns false after logging that. */
bool pin_reserve_for_data(const char *path) KM_CHECKED;

/* Returns `source` for a message, or a description if it may be a PIN that was given by mistake. */
const char *pin_source_name(const char *source);

/* Keeps other programs from inheriting the variable that `source` names, if any. */
void pin_hide(const char *source);

/* Reads `source` without its final line ending, and hides it. If `source` is NULL, asks for `name`,
 * such as "user PIN", on the terminal. Warns of a file that is open to every user. The caller frees
 * `ret`. An existing PIN may consist of any bytes, so all others are kept; whoever checks it also
 * tries its km_text_forms. Errors: KM_ERR_CONF, KM_ERR_IO, KM_ERR_NOMEM. */
enum km_err pin_read(const char *name, const char *source, struct km_secret *ret,
                     struct km_error *error) KM_CHECKED;

/* As pin_read, but keeps the final line ending, and takes a longer file. It is for a passphrase
 * that another program has read from `source` by its own rules. */
enum km_err pin_read_whole(const char *name, const char *source, struct km_secret *ret,
                           struct km_error *error) KM_CHECKED;

/* Warns if `secret`, the `name` from `source`, is not UTF-8 or has a blank at either end. That is
 * no error, because another program can set a PIN or passphrase to any bytes. `source` may be NULL.
 */
void pin_warn_of_form(const char *name, const char *source, const struct km_secret *secret);

/* As pin_read, but `source` must be UTF-8, and the result is its km_text_line. */
enum km_err pin_read_text(const char *name, const char *source, struct km_secret *ret,
                          struct km_error *error) KM_CHECKED;

/* As pin_read_text, for a credential of up to `len_max` bytes. */
enum km_err pin_read_up_to(size_t len_max, const char *name, const char *source,
                           struct km_secret *ret, struct km_error *error) KM_CHECKED;

/* Reduces `pin`, from pin_read, to its text. Refuses what nobody would see, and so could not type
 * again. Errors: KM_ERR_CONF. */
enum km_err pin_make_new(const char *name, const char *source, struct km_secret *pin,
                         struct km_error *error) KM_CHECKED;

/* Reads a new PIN from the source `path`, or asks for it twice on the terminal if that is NULL.
 * With `generates`, a missing file is first created with a random PIN. An existing file is never
 * changed, so an interrupted command can be repeated. `name`, such as "user PIN", is for the
 * `messages`. The caller frees `ret`, also after a failure. Logs errors. */
enum cli_exit pin_obtain(const char *name, const char *path, bool generates, FILE *messages,
                         struct km_secret *ret);
