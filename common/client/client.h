/* SPDX-License-Identifier: Apache-2.0
 *
 * The cluster client, used by the module, the command line and servers that call their peers. It
 * sends a request to one of the configured servers and fails over to another if that one is
 * down, has no lease or is busy. It has no threads: the calling thread takes or opens a
 * connection, sends the request, reads the reply and returns the connection to the pool. A process
 * that runs for a minute also keeps a spare connection to another zone. A thread must not be
 * canceled during a call.
 *
 * A forked child closes the inherited connections, without writing to them, on its first call.
 * It keeps the configuration, the certificates and what is known about failed servers.
 */
#pragma once

#include "common/wire/channel.h"
#include "common/wire/wire.pb-c.h"

#define KM_WIRE_VERSION 1
#define KM_FIND_PAGE_MAX 256
#define KM_BATCH_MAX 8               /* requests per Batch */
#define KM_BATCH_ENTRY_LEN_MAX 4096u /* bytes per request, so that a Batch fits in one frame */
#define KM_LONG_BATCH_MAX 100        /* requests per Batch with is_for_one_caller */
#define KM_SERVERS_MAX 32

/* The default of timeout_ms, which km_client_call extends if the cluster's timers need that. */
#define KM_CLIENT_TIMEOUT_MS 15000

/* The longest time that a slow request may take, including its time in queues. */
#define KM_PROGRESS_MAX_MS (30 * 60 * 1000)

/* A line of [servers] in client.conf. */
struct km_client_server {
    char name[KM_NAME_MAX + 1];
    char zone[KM_NAME_MAX + 1];
    char address[256]; /* host:port */
};

/* The content of client.conf; conf/client.conf describes the keys. */
struct km_client_conf {
    char *cluster;
    char *history; /* the first 8 bytes of the history id in hexadecimal, or NULL */
    char *zone;
    char *certificate;
    char *key;
    char *ca;
    char *jwt; /* only the command line uses it */
    char *log;
    int log_level;
    char *path;                  /* if set, servers that are added to this file are used too */
    uint64_t stamp;              /* its km_file_stamp when it was last read */
    bool is_failure_expected;    /* log failed calls at debug level; not set by the file */
    bool confirms_lookups;       /* the lease does not suffice for reads; not set by the file */
    bool fails_fast;             /* during an outage (see km_client_call); not set by the file */
    bool may_be_bystander;       /* see km_client_call; not set by the file */
    bool is_pinned;              /* discover no servers, and do not redial; not set by the file */
    bool follows_timers;         /* nobody chose timeout_ms, so a failover may take longer */
    unsigned timeout_ms;         /* for a whole call */
    unsigned connect_timeout_ms; /* for opening one connection */
    unsigned attempt_timeout_ms; /* for one request to one server; at most timeout_ms / 2 */
    struct km_client_server servers[KM_SERVERS_MAX];
    _Atomic size_t n_servers; /* grows when the client discovers servers */
};

/* Reads client.conf. The caller frees `ret` with km_client_conf_fini. Errors: as km_conf_read. */
enum km_err km_client_conf_read(const char *path, struct km_client_conf *ret,
                                struct km_error *error) KM_CHECKED;

/* As km_client_conf_read, for text that was already read from `path`; see km_conf_parse. */
enum km_err km_client_conf_parse(const char *path, const char *text, size_t len,
                                 struct km_client_conf *ret, struct km_error *error) KM_CHECKED;

/* Limits whole calls to `timeout_ms`, whatever the cluster's timers are. */
void km_client_conf_set_timeout(struct km_client_conf *conf, unsigned timeout_ms);

/* Frees the strings in `conf` and zeroes it. */
void km_client_conf_fini(struct km_client_conf *conf);

struct km_client;

/* Creates a client and, on success, takes ownership of the content of `conf`. It reads the
 * certificates and the key now, and connects when it is first used. The client is thread-safe.
 * If `previous`, which may be NULL, has the same cluster and certificate files, its certificates
 * and key are used instead. Errors: as km_tls_new. */
enum km_err km_client_new(struct km_client_conf *conf, struct km_client *previous,
                          struct km_client **ret, struct km_error *error) KM_CHECKED;

/* Switches to renewed certificates, if there are any (km_tls_reload). The client does this itself
 * before it opens a connection, and at the start of a call at most every KM_TLS_RELOAD_MS. */
void km_client_reload_certificates(struct km_client *client, bool may_change_identity);

/* Closes all connections. The next call reconnects. */
void km_client_disconnect(struct km_client *client);

/* Frees a client on which no call is in progress. `client` may be NULL. */
void km_client_free(struct km_client *client);

/* Sends `request` and returns the reply, which the caller frees with kmw__reply__free_unpacked.
 * The client fills in version, id, min_index, program and uid. request->timeout_ms limits the
 * attempt on one server; 0 selects the configured value.
 *
 * After RETRY_OTHER, BUSY, UNDECIDED or a broken connection, the same bytes go to another server
 * until one answers or conf.timeout_ms has passed. If `is_retryable` is false, the request is
 * not repeated once a server may have received it. A request for TokenList.hsm_mechanisms fails
 * as soon as every reachable server has reported that it has no HSM.
 *
 * With conf.follows_timers, the call continues beyond conf.timeout_ms while it reaches servers that
 * have a quorum, for as long as the loss of one server can delay it.
 *
 * With conf.fails_fast, a call that times out while every server is unreachable, is silent or has
 * no lease begins an outage. Later calls of the same process fail at once with KM_ERR_NET, and some
 * of them probe the servers, until one serves again. Until a call has been answered, one that finds
 * no server in reach times out after 65% of conf.connect_timeout_ms.
 *
 * With conf.may_be_bystander, the process may want only another module. Until it does more than
 * list public objects, its calls wait beyond that time only while a server with a quorum replies.
 *
 * On failure, one log line lists the servers that were tried and the cause for each. Errors:
 * KM_ERR_TIMEOUT, KM_ERR_NET, KM_ERR_TLS, KM_ERR_TOO_LARGE, KM_ERR_NOMEM; KM_ERR_UNDECIDED if
 * the request may have been executed; KM_ERR_NOT_LEADER for a change when the cluster has no
 * quorum.
 *
 * When a reply shows that the membership has changed, the client fetches the list of servers.
 * New servers are then used like configured ones, and servers missing from the list are tried
 * last. A listed address of a configured server is used only if the configured one fails. */
enum km_err km_client_call(struct km_client *client, Kmw__Request *request, bool is_retryable,
                           Kmw__Reply **ret) KM_CHECKED;

/* As km_client_call. If no server answers and `error` is not NULL, it gets the cause for each
 * server, and nothing is logged. Other failures leave it unchanged. */
enum km_err km_client_try_call(struct km_client *client, Kmw__Request *request, bool is_retryable,
                               Kmw__Reply **ret, struct km_error *error) KM_CHECKED;

/* Fills in `request` as km_client_call does, and packs it to be sent inside another request. The
 * caller wipes and frees `ret->data`. Errors: KM_ERR_TOO_LARGE, KM_ERR_NOMEM. */
enum km_err km_client_pack(struct km_client *client, Kmw__Request *request,
                           ProtobufCBinaryData *ret) KM_CHECKED;

/* Decodes the reply to such a request. Returns NULL if the request must be sent on its own. */
Kmw__Reply *km_client_unpack(const ProtobufCBinaryData *message);

#define KM_CONFIGURED_TIMEOUT UINT32_MAX /* as `timeout_ms`: only conf.timeout_ms applies */

/* As km_client_call for a retryable request, with `timeout_ms` in place of conf.timeout_ms if it is
 * shorter. A call that reaches it can begin an outage too. */
enum km_err km_client_call_within(struct km_client *client, Kmw__Request *request,
                                  unsigned timeout_ms, Kmw__Reply **ret) KM_CHECKED;

/* Sends `request` once to the first configured server, without failover, and logs nothing. The
 * caller frees `*ret`. `ret_server` gets the identity in the server's certificate, unless the
 * connection has ended. Errors: the cause of the failure, such as KM_ERR_NET, KM_ERR_TIMEOUT,
 * KM_ERR_TLS or KM_ERR_IDENTITY. */
enum km_err km_client_probe(struct km_client *client, Kmw__Request *request, Kmw__Reply **ret,
                            struct km_identity *ret_server, struct km_error *error) KM_CHECKED;

/* Returns how long a change may take when a server is lost, by the timers in the last reply. */
unsigned km_client_longest_call_ms(const struct km_client *client);

/* True for requests that generate a key or check a private key. km_client_call sends them to one
 * server at a time, and waits beyond its deadlines while that server reports progress
 * (docs/formats/wire.md, "Slow requests"). */
bool km_request_may_be_slow(const Kmw__Request *request);

/* Fetches revocations from a majority of the configured servers, and from at least two, unless
 * that was done within the last second. If too few answer, it uses those that did.
 * km_client_call calls this before it sends a PIN; the time counts against the call's timeout only
 * if no server replies. `may_give_up` is for a client without connections: if no server completes a
 * handshake, the check ends early and does not count as done. */
void km_client_check_servers(struct km_client *client, bool may_give_up);

/* Returns a new reference to the client's certificates (km_tls_unref), or NULL if out of memory. */
struct km_tls *km_client_tls(struct km_client *client);
