/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster add and move. A server that was prepared with `cluster init --join` becomes a
 * voter or a standby once it has caught up. The cluster's status decides the outcome, so the
 * commands can be repeated. Main thread.
 */
#include "cli/client/cluster.h"

#include "cli/pki/pki.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/wire/message.h"

#include <inttypes.h>
#include <stdarg.h>
#include <string.h>

#define TIMEOUT_S 60
#define LAG_MAX 1000 /* log entries that a new standby may still lack */
#define MESSAGE_SIZE 400

struct joining {
    const Kmw__Server *server;
    char *last_message; /* MESSAGE_SIZE bytes */
};

/* Prints a progress message, unless it is the same as the previous one. */
__attribute__((format(printf, 2, 3))) static void print_progress(const struct joining *joining,
                                                                 const char *format, ...)
{
    char line[MESSAGE_SIZE];
    va_list args;
    va_start(args, format);
    vsnprintf(line, sizeof(line), format, args);
    va_end(args);
    if (strcmp(line, joining->last_message) == 0)
        return;

    memcpy(joining->last_message, line, sizeof(line));
    fprintf(stderr, "server %s (%" PRIu64 "): %s\n", joining->server->name, joining->server->id,
            line);
}

static bool is_same_server(const Kmw__Server *a, const Kmw__Server *b)
{
    return strcmp(a->name, b->name) == 0 && strcmp(a->zone, b->zone) == 0 &&
           strcmp(a->address, b->address) == 0 && strcmp(a->peer_address, b->peer_address) == 0 &&
           km_bytes_equal(a->first_key, b->first_key);
}

static enum cluster_progress progress_of(const Kmw__ClusterStatusReply *status, const void *arg)
{
    const struct joining *joining = arg;
    const Kmw__Server *wanted = joining->server;
    const Kmw__Server *s = cluster_find(status, wanted->id);

    if (!s)
        return CLUSTER_NOT_BEGUN;
    if (!is_same_server(s, wanted)) {
        print_progress(joining,
                       "this id belongs to a member with a different name, zone, address or "
                       "--certificate; remove that member first, and use a new id");
        return CLUSTER_IMPOSSIBLE;
    }

    /* A server gets its vote only after catching up, so check that only for a standby. */
    bool has_caught_up = s->is_up && s->applied + LAG_MAX >= status->commit_index;
    if (strcmp(s->role, wanted->role) == 0 && (strcmp(s->role, "voter") == 0 || has_caught_up))
        return CLUSTER_DONE;
    if (!s->is_up)
        print_progress(joining, "%s, unreachable: %s", s->role,
                       s->problem[0] != '\0' ? s->problem : "check that it is running");
    else
        print_progress(joining, "%s, has %" PRIu64 " of %" PRIu64 " entries", s->role, s->applied,
                       status->commit_index);
    return CLUSTER_PENDING;
}

static bool is_address_valid(const char *address)
{
    if (!km_is_address(address))
        return KM_LOG_FAILURE(false, "invalid address '%s': expected " KM_ADDRESS_SYNTAX, address);
    if (km_is_wildcard_address(address))
        return KM_LOG_FAILURE(false,
                              "invalid address '%s': others cannot connect to a wildcard" KM_REMEDY
                              "use the address or peer_address in the server's server.conf",
                              address);
    return true;
}

static bool is_name_valid(const char *name)
{
    if (!km_is_name(name))
        return KM_LOG_FAILURE(false, "invalid name '%s': expected " KM_NAME_SYNTAX, name);
    return true;
}

/* Sets the first key of `server` from the certificate in `path`. `key` is the storage for it. */
static bool read_first_key(const char *path, Kmw__Server *server, uint8_t key[KM_TLS_KEY_LEN])
{
    KM_CLEANUP(pki_certs_freep) STACK_OF(X509) *chain = NULL;
    struct km_error error = {0};
    struct km_identity identity;

    if (pki_read_certs(path, &chain, &error) != KM_OK)
        return KM_LOG_REASON(false, &error);
    if (km_identity_of(sk_X509_value(chain, 0), &identity) != KM_OK ||
        identity.role != KM_ROLE_SERVER || strcmp(identity.name, server->name) != 0)
        return KM_LOG_FAILURE(
            false, "%s is not a certificate of server %s" KM_REMEDY "see `keymoot pki show`", path,
            server->name);

    memcpy(key, identity.tls_key, KM_TLS_KEY_LEN);
    server->first_key = km_bytes(key, KM_TLS_KEY_LEN);
    return true;
}

/* Adds `server`, and prints the outcome. */
static enum cli_exit add(Kmw__Server *server, unsigned timeout_s)
{
    Kmw__ClusterAdd add = KMW__CLUSTER_ADD__INIT;
    Kmw__Request request = km_request_of(&add.base);

    add.server = server;
    km_result_set("server=%s id=%" PRIu64 " role=%s", server->name, server->id, server->role);

    char last_message[MESSAGE_SIZE] = "";
    enum cli_exit code = cluster_reconfigure(&request, timeout_s, progress_of,
                                             &(struct joining){server, last_message});
    if (code == CLI_OK)
        printf("server %s (%" PRIu64 ") is a %s\n", server->name, server->id, server->role);
    else if (code == CLI_UNREACHABLE && last_message[0] != '\0')
        km_print(stderr,
                 "fix the problem above and repeat the command, or undo it with "
                 "`keymoot cluster remove --id %" PRIu64 "`\n",
                 server->id);
    return code;
}

enum cli_exit cli_cluster_add(void)
{
    Kmw__Server server = KMW__SERVER__INIT;
    const char *certificate = NULL;
    uint8_t key[KM_TLS_KEY_LEN];
    unsigned id = 0;
    unsigned timeout_s = TIMEOUT_S;
    bool is_standby = false;
    const struct km_option options[] = {
        {"id", KM_OPT_NUMBER, &id, "ID", .help = "id of the new server; ids cannot be reused",
         .is_required = true, .min = 1, .max = UINT_MAX},
        {"name", KM_OPT_TEXT, &server.name, "NAME", .help = "server name, as in its certificate",
         .is_required = true},
        {"zone", KM_OPT_TEXT, &server.zone, "ZONE", .help = "zone (failure domain) of the server",
         .is_required = true},
        {"address", KM_OPT_TEXT, &server.address, "HOST:PORT", .help = "address for clients",
         .is_required = true},
        {"peer", KM_OPT_TEXT, &server.peer_address, "HOST:PORT",
         .help = "address for the other servers", .is_required = true},
        {"certificate", KM_OPT_TEXT, &certificate, "FILE",
         .help = "the new server's certificate; only its key can then join"},
        {"standby", KM_OPT_FLAG, &is_standby, NULL,
         .help = "add a standby, which serves clients but does not vote"},
        {"timeout", KM_OPT_NUMBER, &timeout_s, "SECONDS",
         .help = "time to wait for the server to catch up (default: 60)", .min = 1, .max = 86400},
        {0},
    };

    cli_parse(options,
              "`keymoot cluster invite` and `join` are simpler, but with this command the new "
              "server's TLS key need not leave its machine.\n"
              "First run `keymoot cluster init --join` on the new server and start keymootd there. "
              "The command is safe to repeat. It requires an operator certificate.",
              "--id 4 --name d --zone d --address 10.0.4.1:7000 --peer 10.0.4.1:7001 --certificate "
              "d.crt");
    if (!is_name_valid(server.name) || !is_name_valid(server.zone) ||
        !is_address_valid(server.address) || !is_address_valid(server.peer_address))
        return CLI_USAGE;

    server.id = id;
    server.role = is_standby ? "standby" : "voter";
    if (certificate && !read_first_key(certificate, &server, key))
        return CLI_USAGE;

    cluster_connect_for_reconfigure(timeout_s);
    return add(&server, timeout_s);
}

/* An address that is NULL stays as it is. */
static void move(const Kmw__Server *server, const char *address, const char *peer)
{
    Kmw__ClusterMove body = KMW__CLUSTER_MOVE__INIT;

    body.id = server->id;
    body.address = address ? (char *)address : server->address;
    body.peer_address = peer ? (char *)peer : server->peer_address;
    km_result_set("server=%s id=%" PRIu64 " address=%s peer_address=%s", server->name, server->id,
                  body.address, body.peer_address);

    cluster_call_or_exit(&body.base);
    km_print(stdout, "server %s (%" PRIu64 ") is advertised at %s, peer address %s\n", server->name,
             server->id, body.address, body.peer_address);
    km_result_set("changed=%d", strcmp(body.address, server->address) != 0 ||
                                    strcmp(body.peer_address, server->peer_address) != 0);
}

enum cli_exit cli_cluster_move(void)
{
    const char *address = NULL;
    const char *peer = NULL;
    struct cluster_selector selector = {0};
    const struct km_option options[] = {
        CLUSTER_MEMBER_OPTIONS(&selector),
        {"address", KM_OPT_TEXT, &address, "HOST:PORT", .help = "new address for clients"},
        {"peer", KM_OPT_TEXT, &peer, "HOST:PORT", .help = "new address for the other servers"},
        {0},
    };

    cli_parse(options,
              "The server keeps its id, its data and its certificate. After this command, change "
              "the addresses in its server.conf and restart it. The command is safe to repeat.",
              "c --address 10.0.5.1:7000 --peer 10.0.5.1:7001");
    if (!address && !peer)
        return KM_LOG_FAILURE(CLI_USAGE, "--address or --peer is required");
    if ((address && !is_address_valid(address)) || (peer && !is_address_valid(peer)))
        return CLI_USAGE;

    move(cluster_require_server(&selector, NULL), address, peer);
    return CLI_OK;
}
