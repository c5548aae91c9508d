/* SPDX-License-Identifier: Apache-2.0
 *
 * Chooses and checks a new server's addresses, starts it, and waits for it. Main thread.
 */
#include "config.h"

#include "cli/setup/setup.h"
#include "common/program/process.h"

#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/quote.h"
#include "common/util/sanitize.h"
#include "common/util/systemd.h"

#include <arpa/inet.h>
#include <errno.h>
#include <netdb.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define ATTEMPT_MS 3000
#define POLL_US 250000

/* --- addresses --- */

/* Writes HOST:PORT, with brackets around an IPv6 address. Returns false if that is invalid. */
static bool format_address(const char *host, unsigned port, char ret[SETUP_ADDRESS_SIZE])
{
    struct in6_addr ipv6;
    bool needs_brackets = inet_pton(AF_INET6, host, &ipv6) == 1;
    int len = snprintf(ret, SETUP_ADDRESS_SIZE, needs_brackets ? "[%s]:%u" : "%s:%u", host, port);

    return len < SETUP_ADDRESS_SIZE && km_is_address(ret);
}

/* `address` must be valid. */
static unsigned port_of(const char *address)
{
    return (unsigned)strtoul(strrchr(address, ':') + 1, NULL, 10);
}

/* Resolves a valid address. Free the result with freeaddrinfo. Returns NULL on failure. */
static struct addrinfo *resolve(const char *address, int flags)
{
    const struct addrinfo hints = {.ai_socktype = SOCK_STREAM, .ai_flags = flags};
    const char *port = strrchr(address, ':') + 1;
    char host[CLUSTER_HOST_SIZE];
    struct addrinfo *list = NULL;

    return getaddrinfo(cluster_host_of(address, host), port, &hints, &list) == 0 ? list : NULL;
}

/* Tries to bind `address`, or to connect to it. Returns 0 or an errno value. */
static int try_address(const char *address, bool connects)
{
    const int on = 1;
    const struct timeval timeout = {.tv_sec = 1};
    struct addrinfo *list = resolve(address, 0);
    int result = EADDRNOTAVAIL;

    for (const struct addrinfo *at = list; at && result != 0; at = at->ai_next) {
        int fd = socket(at->ai_family, SOCK_STREAM | SOCK_CLOEXEC, 0);

        /* An address family that the kernel lacks says nothing about the other addresses. */
        if (fd < 0) {
            if (errno != EAFNOSUPPORT)
                result = errno;
            continue;
        }

        setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof(on));
        setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &timeout, sizeof(timeout));
        if (connects)
            result = connect(fd, at->ai_addr, at->ai_addrlen) == 0 ? 0 : errno;
        else
            result = bind(fd, at->ai_addr, at->ai_addrlen) == 0 ? 0 : errno;
        close(fd);
    }

    if (list)
        freeaddrinfo(list);
    return result;
}

enum cli_exit member_options_read(struct member_options *options, Kmw__Server *ret)
{
    unsigned port = options->port ? options->port : 7000;
    unsigned peer_port = options->peer_port ? options->peer_port : 7001;

    if (!options->zone || !options->host)
        return KM_LOG_FAILURE(CLI_USAGE, "--zone and --host are required" KM_REMEDY "see --help");
    if (!km_is_name(options->name) || !km_is_name(options->zone))
        return KM_LOG_FAILURE(CLI_USAGE, "invalid name '%s': expected " KM_NAME_SYNTAX,
                              km_is_name(options->name) ? options->zone : options->name);
    if (!format_address(options->host, port, options->address) ||
        !format_address(options->host, peer_port, options->peer_address))
        return KM_LOG_FAILURE(CLI_USAGE,
                              "invalid host '%s': expected an IP address or a host name" KM_REMEDY
                              "the port belongs in --port",
                              options->host);
    if (km_is_wildcard_address(options->address))
        return KM_LOG_FAILURE(CLI_USAGE,
                              "invalid host '%s': others cannot connect to a wildcard" KM_REMEDY
                              "that belongs in --listen",
                              options->host);
    if (port == peer_port)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--port and --peer-port are both %u" KM_REMEDY "choose two", port);

    kmw__server__init(ret);
    ret->name = (char *)options->name;
    ret->zone = (char *)options->zone;
    ret->address = options->address;
    ret->peer_address = options->peer_address;
    return CLI_OK;
}

/* A server with a host name listens on all addresses, because many machines resolve their own name
 * to a loopback address. */
enum cli_exit setup_choose_listen_addresses(struct setup *setup)
{
    const Kmw__Server *self = setup->self;
    const char *host = setup->options.listen;
    struct addrinfo *numeric = resolve(self->address, AI_NUMERICHOST);

    if (numeric)
        freeaddrinfo(numeric);
    else if (setup->is_spare)
        host = NULL;
    else if (!host && strncmp(self->address, "localhost:", strlen("localhost:")) != 0)
        host = try_address("[::]:0", false /* connects */) == 0 ? "::" : "0.0.0.0";

    if (!host) {
        snprintf(setup->listen_address, SETUP_ADDRESS_SIZE, "%s", self->address);
        snprintf(setup->peer_listen_address, SETUP_ADDRESS_SIZE, "%s", self->peer_address);
    } else if (!format_address(host, port_of(self->address), setup->listen_address) ||
               !format_address(host, port_of(self->peer_address), setup->peer_listen_address)) {
        return KM_LOG_FAILURE(CLI_USAGE, "invalid --listen '%s': expected an IP address", host);
    }

    return CLI_OK;
}

enum cli_exit setup_check_ports(const struct setup *setup)
{
    const char *const addresses[] = {setup->listen_address, setup->peer_listen_address,
                                     setup->options.metrics, NULL};

    for (size_t i = 0; addresses[i]; i++) {
        int problem = try_address(addresses[i], false /* connects */);

        if (problem == EADDRNOTAVAIL)
            return KM_LOG_FAILURE(
                CLI_FAILED,
                "cannot listen on %s: this machine does not have that address" KM_REMEDY
                "check it, or behind NAT add --listen 0.0.0.0",
                addresses[i]);
        if (problem != 0)
            return KM_LOG_FAILURE(
                CLI_FAILED, "cannot listen on %s: %s" KM_REMEDY "free the port or choose another",
                addresses[i], strerror(problem));
    }

    return CLI_OK;
}

/* --- starting --- */

bool setup_uses_systemd(const struct setup *setup)
{
    return strcmp(setup->dir, CLI_CONF_DIR) == 0 && geteuid() == 0 && km_has_systemd();
}

static const char *log_hint(const struct setup *setup)
{
    return setup_uses_systemd(setup) ? "`journalctl -u keymootd`" : "the server's log";
}

enum cli_exit setup_start(struct setup *setup, bool *ret_is_started)
{
    const char *start[] = {"systemctl", "enable", "--quiet", "--now", "keymootd.service", NULL};

    km_result_set("cluster=%s server=%s id=%" PRIu64 " address=%s config=%s changed=%d",
                  setup->cluster, setup->self->name, setup->self->id, setup->self->address,
                  setup_path(setup, "server.conf").text, !setup->has_conf);

    setup->deadline_ms = km_boot_ms() + (int64_t)setup->options.timeout_s * 1000;
    *ret_is_started = try_address(setup->listen_address, true /* connects */) == 0;
    if (*ret_is_started)
        return CLI_OK;

    if (!setup_uses_systemd(setup)) {
        /* The server need not be in PATH, for example in an unpacked tarball. */
        char resolved[PATH_MAX];
        const char *daemon = km_find_daemon();

        if (strchr(daemon, '/') && realpath(daemon, resolved))
            daemon = resolved;

        printf("Start the server with:\n  ");
        if (setup->user)
            printf("runuser -u %s -- ", setup->user);
        printf("%s --config %s\n", KM_SHELL_WORD(daemon),
               KM_SHELL_WORD(setup_path(setup, "server.conf").text));
        fflush(stdout);
        return CLI_OK;
    }

    if (!km_program_run(start))
        return KM_LOG_FAILURE(
            CLI_FAILED, "cannot start keymootd.service" KM_REMEDY "see %s, and repeat this command",
            log_hint(setup));

    km_result_set("changed=%d", true);
    printf("Started keymootd.service.\n");
    fflush(stdout);
    *ret_is_started = true;
    return CLI_OK;
}

bool setup_pause(const struct setup *setup)
{
    if (km_boot_ms() >= setup->deadline_ms)
        return false;

    usleep(POLL_US);
    return true;
}

enum cli_exit setup_await_listening(const struct setup *setup)
{
    KM_WAITING_FOR("server %s to start", setup->self->name);
    while (try_address(setup->listen_address, true /* connects */) != 0)
        if (!setup_pause(setup))
            return KM_LOG_FAILURE(CLI_UNREACHABLE,
                                  "server %s is not running after %u s" KM_REMEDY
                                  "start it or see %s, and repeat this command",
                                  setup->self->name, setup->options.timeout_s, log_hint(setup));
    return CLI_OK;
}

enum cli_exit setup_await_serving(const struct setup *setup, const char *config, size_t *ret_n)
{
    KM_WAITING_FOR("server %s to serve", setup->self->name);
    struct km_client_server server = cluster_address_of(setup->self);
    Kmw__ServerList body = KMW__SERVER_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);

    snprintf(server.address, sizeof(server.address), "%s", setup->listen_address);

    /* A server without a lease lists no members. */
    do {
        KM_CLEANUP(cluster_free_client)
        struct km_client *client =
            cluster_open_server(config, &server, ATTEMPT_MS, true /* is_pinned */);
        KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

        if (!client)
            return CLI_CONF;

        bool has_replied = cluster_try_call(client, &request, &reply, NULL) == KM_OK;
        *ret_n = has_replied ? reply->server_list->n_servers : 0;
        if (*ret_n > 0)
            return CLI_OK;
    } while (setup_pause(setup));

    return KM_LOG_FAILURE(CLI_UNREACHABLE,
                          "server %s does not serve after %u s" KM_REMEDY
                          "see %s, and repeat this command",
                          setup->self->name, setup->options.timeout_s, log_hint(setup));
}
