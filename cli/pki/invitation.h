/* SPDX-License-Identifier: Apache-2.0
 *
 * What the invitations of applications and of servers share. Functions that return enum cli_exit
 * log the reason for a failure. All exit the process if memory runs out. Main thread only.
 */
#pragma once

#include "cli/pki/identity.h"
#include "cli/pki/pki.h"

#include "common/crypto/invitation.h"
#include "common/util/secret.h"

#define INVITATION_VALID_DEFAULT_MS (3600 * 1000)

/* clang-format off */
#define INVITATION_OUT_OPTION(target) \
    {"out", KM_OPT_TEXT, target, "FILE", \
     .help = "the file to write, or - for standard output (default: NAME.invitation)"}
#define INVITATION_VALID_OPTION(target) \
    {"valid", KM_OPT_DURATION, target, "DURATION", \
     .help = "time in which it can be used (default: 1h)", .min = 1000, \
     .max = 7 * 24 * 3600 * 1000}
/* clang-format on */

/* --- inviting --- */

/* An invitation that is being made, and what its parts borrow from. */
struct invitation_draft {
    Kmw__InvitationFile file;
    char out[PKI_PATH_MAX];
    char pending[PKI_PATH_MAX]; /* holds the key that an approval binds */
    FILE *messages;             /* standard error if the invitation goes to standard output */
    bool is_forced;
    struct km_client_conf conf;
    struct km_client *client;
    Kmw__Reply *servers;
    BIO *ca;
};

/* Begins the invitation of `name`, and connects as cluster_open does. `out` is the value of --out,
 * or NULL; an existing file is an error unless `is_forced`. Call invitation_draft_close afterwards,
 * also after a failure. */
enum cli_exit invitation_draft_open(struct invitation_draft *draft, const char *name,
                                    const char *out, bool is_forced);

/* Returns a new private key, or the same one as in an earlier run that wrote no invitation. Free it
 * with EVP_PKEY_free. A server's key outlasts its invitation, so its file is encrypted under
 * `secret`, of 32 bytes, which is NULL for an application. */
enum cli_exit invitation_draft_pending_key(const struct invitation_draft *draft,
                                           const struct km_secret *secret, EVP_PKEY **ret);

/* Adds the holder's certificate and key and the cluster's servers, and writes the invitation. */
enum cli_exit invitation_draft_write(struct invitation_draft *draft, X509 *cert, EVP_PKEY *key);

/* Frees the members of `draft`. */
void invitation_draft_close(struct invitation_draft *draft);

/* --- using an invitation --- */

/* Reads the invitation in the file `source`, or from standard input if that is "-". It must be for
 * a server if `is_for_server`, and else for an application. `ret_holder` is the identity in its
 * certificate. Free `*ret` with km_invitation_free. */
enum cli_exit invitation_read(const char *source, bool is_for_server, Kmw__InvitationFile **ret,
                              struct km_identity *ret_holder);

/* As invitation_read for any invitation in the regular file `path`, but logs nothing. Returns false
 * if there is none. */
bool invitation_peek(const char *path, Kmw__InvitationFile **ret, struct km_identity *ret_holder);

/* A file that only this process can open, so that its content does not reach a disk. */
struct memory_file {
    int fd;
    char path[32];
};

/* Creates a file with `content`. Call memory_file_close afterwards, also after a failure. */
enum cli_exit memory_file_open(ProtobufCBinaryData content, struct memory_file *ret);

/* Closes a file. A zeroed struct is fine. */
void memory_file_close(struct memory_file *file);

/* The files of a client that uses an invitation's certificate. */
struct invitation_files {
    struct memory_file key;
    struct memory_file certificate;
    struct memory_file ca;
    struct memory_file config; /* its path is for cluster_open */
};

/* Fills the zeroed `ret`. The client trusts only the invitation's CA. Call invitation_files_close
 * afterwards, also after a failure. */
enum cli_exit invitation_files_open(const Kmw__InvitationFile *invitation,
                                    struct invitation_files *ret);

/* Closes the files. A zeroed struct is fine. */
void invitation_files_close(struct invitation_files *files);

/* The settings of a client.conf. Everything is borrowed. */
struct client_settings {
    const char *comment;
    const char *cluster;
    const char *certificate;
    const char *key;
    const char *ca;
    const char *jwt;  /* NULL: none */
    const char *zone; /* NULL: none */
    uint64_t history; /* as in kmw.Reply; 0: none */
    Kmw__Server *const *servers;
    size_t n_servers;
};

/* Returns the text of a client.conf. Free it with BIO_free. */
BIO *client_settings_format(const struct client_settings *settings);

/* --- the secrets in a server's invitation --- */

/* Seals `key` and `tls_key` under the cluster's `seal_key`, and binds them to
 * file->server_certificate. `key` is the recipient of file->admission, or without that the master
 * key. The caller frees file->sealed.data. */
enum cli_exit invitation_seal(Kmw__InvitationFile *file, ProtobufCBinaryData seal_key,
                              const struct km_secret *key, EVP_PKEY *tls_key);

/* As invitation_seal for the master key, which also yields the seal's key for `nonce`. */
enum cli_exit invitation_seal_master_key(Kmw__InvitationFile *file, ProtobufCBinaryData nonce,
                                         const struct km_secret *master_key, EVP_PKEY *tls_key);

/* Opens the invitation's secrets with what the cluster has released in `reply`. `ret_tls_key` is
 * PEM text. `ret_master_key` is NULL for a spare HSM. The caller frees both secrets, also after a
 * failure. */
enum cli_exit invitation_unseal(const Kmw__InvitationFile *file, const Kmw__ClusterJoinReply *reply,
                                struct km_secret *ret_master_key, struct km_secret *ret_tls_key);
