/* SPDX-License-Identifier: Apache-2.0
 *
 * Keeps a client's list of servers current. Any server may have been stolen, so none is simply
 * trusted: a line is added only for a server that answers with its own certificate, a key is
 * revoked only on an operator's signed notice, and the address of a server that answers is never
 * changed. Main thread.
 */
#include "config.h"

#include "common/program/client/server_list.h"

#include "common/client/resolver.h"
#include "common/util/clock.h"
#include "common/util/file.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/util/text.h"
#include "common/util/try.h"
#include "common/wire/revocation.h"

#include <byteswap.h>
#include <inttypes.h>
#include <netdb.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <unistd.h>

#define FILE_MAX (1024 * 1024)
#define CANDIDATES_MAX (2 * KM_SERVERS_MAX)
#define REVOKED_MAX 2048 /* keys in one run */
#define NOTICES_MAX 1024 /* from one server */
#define UPDATE_ATTEMPTS 3
#define LOOKUP_TIMEOUT_S 2
#define KEY_FETCH_WAIT_MS 5000
#define PROBE_PAUSE_US 250000

/* --- the file --- */

struct document {
    struct km_file_edit edit;
    struct km_client_conf conf; /* before any change */
    char *text;                 /* ends with a newline */
    bool is_changed;
};

/* Call close_document afterwards, also after a failure. */
static enum km_err open_document(const char *path, struct document *ret, struct km_error *error)
{
    KM_CLEANUP(km_freep) uint8_t *old = NULL;
    size_t len = 0;

    *ret = (struct document){0};
    KM_TRY(km_file_edit_begin(&ret->edit, path, FILE_MAX, &old, &len, error));
    KM_TRY(km_text_clean(path, old, &len, error));

    /* Another program may be writing the file in place. Check the very text that will be edited,
     * or a fragment would replace the whole configuration. */
    KM_TRY(km_client_conf_parse(path, (const char *)old, len, &ret->conf, error));

    bool has_newline = len > 0 && old[len - 1] == '\n';
    km_check_allocation(asprintf(&ret->text, "%s%s", old, has_newline ? "" : "\n") >= 0);
    return KM_OK;
}

static enum km_err save_document(const struct document *document, struct km_error *error)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    const char *path = document->edit.path;
    size_t len = strlen(document->text);

    if (!document->is_changed)
        return KM_OK;
    if (len >= FILE_MAX)
        return km_fail(error, KM_ERR_TOO_LARGE,
                       "%s would become too large" KM_REMEDY "check its [revoked]", path);

    /* The edits work on single lines, so they can break a setting that is continued. */
    if (km_client_conf_parse(path, document->text, len, &conf, NULL) != KM_OK)
        return km_fail(error, KM_ERR_CONF,
                       "%s would become invalid" KM_REMEDY "write each of its settings on one line",
                       path);
    return km_file_edit_commit(&document->edit, document->text, len, error);
}

static void close_document(struct document *document)
{
    free(document->text);
    km_client_conf_fini(&document->conf);
    km_file_edit_end(&document->edit);
}

/* Replaces the `len` bytes at `at` with `line`. */
static void replace_text(struct document *document, const char *at, size_t len, const char *line)
{
    char *old = document->text;

    if (len == strlen(line) && memcmp(at, line, len) == 0)
        return;

    km_check_allocation(
        asprintf(&document->text, "%.*s%s%s", (int)(at - old), old, line, at + len) >= 0);
    document->is_changed = true;
    free(old);
}

static bool begins_with_word(const char *text, const char *word)
{
    text += strspn(text, " \t");
    return strcspn(text, " \t=]") == strlen(word) && strncmp(text, word, strlen(word)) == 0;
}

/* Returns the line for `key` in `section` with its length or, if there is none, the end of the
 * section's last setting and 0. Returns NULL if there is no such section. */
static const char *find_line(const struct document *document, const char *section, const char *key,
                             size_t *ret_len)
{
    bool is_in_section = strcmp(section, "default") == 0;
    const char *end = NULL;

    *ret_len = 0;
    for (const char *at = document->text, *next; (next = strchr(at, '\n')); at = next) {
        const char *start = at + strspn(at, " \t");

        next++;
        if (*start == '[')
            is_in_section = begins_with_word(start + 1, section);
        if (!is_in_section || strchr("#\n", *start))
            continue;

        end = next;
        if (begins_with_word(start, key)) {
            *ret_len = (size_t)(next - at);
            return at;
        }
    }

    return end;
}

/* Makes `line`, which may be empty, the line for `key` in `section`. */
static void set_line(struct document *document, const char *section, const char *key,
                     const char *line)
{
    char with_heading[1024];
    size_t len;
    const char *at = find_line(document, section, key, &len);

    snprintf(with_heading, sizeof(with_heading), "\n[%s]\n%s", section, line);
    if (at)
        replace_text(document, at, len, line);
    else if (line[0] != '\0')
        replace_text(document, strchr(document->text, '\0'), 0, with_heading);
}

static void set_server(struct document *document, const char *name,
                       const struct km_client_server *server)
{
    char line[sizeof(*server) + sizeof(" =  \n")] = "";

    if (server)
        snprintf(line, sizeof(line), "%s = %s %s\n", name, server->zone, server->address);
    set_line(document, "servers", name, line);
}

void server_list_set(const char *path, const char *name, const struct km_client_server *server)
{
    struct km_error error = {0};
    struct document document;

    enum km_err err = open_document(path, &document, &error);
    if (!err) {
        set_server(&document, name, server);
        err = save_document(&document, &error);
    }

    if (err)
        km_log(KM_LOG_WARN, "%s; update server %s under [servers] there", KM_ERROR_TEXT(&error),
               name);
    close_document(&document);
}

static void set_history(struct document *document, uint64_t history)
{
    char line[32];

    snprintf(line, sizeof(line), "history = %016" PRIx64 "\n", bswap_64(history));
    if (history != 0)
        set_line(document, "default", "history", line);
}

enum km_err server_list_replace(const char *path, Kmw__Server *const *servers, size_t n,
                                uint64_t history, struct km_error *error)
{
    KM_CLEANUP(close_document) struct document document;

    KM_TRY(open_document(path, &document, error));

    for (size_t i = 0; i < document.conf.n_servers; i++)
        set_server(&document, document.conf.servers[i].name, NULL);
    for (size_t i = 0; i < n; i++) {
        struct km_client_server server = cluster_address_of(servers[i]);

        set_server(&document, server.name, &server);
    }

    set_history(&document, history);
    return save_document(&document, error);
}

/* Replaces a host name by an address. Returns false if it has none. */
static bool resolve_server(struct km_client_server *server)
{
    struct km_address_list found;
    char host[INET6_ADDRSTRLEN];
    char port[sizeof("65535")];
    unsigned chosen = 0;

    if (!km_resolve(server->address, LOOKUP_TIMEOUT_S, &found))
        return false;

    /* A line has room for one address, and a server that has both kinds listens on IPv4 too. */
    while (chosen + 1 < found.n && found.items[chosen].any.sa_family != AF_INET)
        chosen++;

    const union km_address *address = &found.items[chosen];
    if (getnameinfo(&address->any, sizeof(*address), host, sizeof(host), port, sizeof(port),
                    NI_NUMERICHOST | NI_NUMERICSERV) != 0)
        return false;

    snprintf(server->address, sizeof(server->address), strchr(host, ':') ? "[%s]:%s" : "%s:%s",
             host, port);
    return km_is_address(server->address);
}

char *server_list_resolve(const char *path)
{
    KM_CLEANUP(close_document) struct document document;

    if (open_document(path, &document, &(struct km_error){0}) != KM_OK)
        return NULL;

    for (size_t i = 0; i < document.conf.n_servers; i++) {
        struct km_client_server server = document.conf.servers[i];

        if (resolve_server(&server))
            set_server(&document, server.name, &server);
    }

    return KM_TAKE(document.text);
}

/* --- asking the servers --- */

struct candidate {
    struct km_client_server server;
    struct km_identity identity; /* in its certificate */
    Kmw__Reply *reply;           /* a list of servers, or NULL */
    bool has_notice;             /* some server with its name was removed */
};

struct survey {
    const char *path;
    struct candidate candidates[CANDIDATES_MAX]; /* those of the file come first */
    size_t n;
    size_t n_configured;
    json_t *revoked;         /* maps fingerprints to names */
    struct km_error failure; /* why there is no list, if no server gives one */
};

static bool is_running(const struct candidate *candidate)
{
    return candidate->reply && !km_is_revoked(candidate->server.name, candidate->identity.tls_key);
}

/* Only a server with a lease lists the members. */
static bool is_serving(const struct candidate *candidate)
{
    return is_running(candidate) && candidate->reply->server_list->n_servers > 0;
}

static void read_notice(struct survey *survey, const struct km_tls *tls, ProtobufCBinaryData packed)
{
    char key[KM_HEX_SIZE(KM_TLS_KEY_LEN)];

    if (json_object_size(survey->revoked) >= REVOKED_MAX ||
        km_revocation_verify(tls, packed) != KM_OK)
        return;

    Kmw__Revocation *notice = kmw__revocation__unpack(NULL, packed.len, packed.data);
    km_check_allocation(notice && km_revoke(notice->name, notice->tls_keys) == KM_OK);

    for (size_t at = 0; at + KM_TLS_KEY_LEN <= notice->tls_keys.len; at += KM_TLS_KEY_LEN) {
        km_hex_encode(notice->tls_keys.data + at, KM_TLS_KEY_LEN, key, sizeof(key));
        json_object_set_new(survey->revoked, key, json_string(notice->name));
    }

    for (size_t i = 0; i < survey->n_configured; i++)
        survey->candidates[i].has_notice |=
            strcmp(survey->candidates[i].server.name, notice->name) == 0;
    kmw__revocation__free_unpacked(notice, NULL);
}

static void ask(struct survey *survey, struct km_client *client, struct candidate *candidate)
{
    Kmw__ServerList body = KMW__SERVER_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);
    struct km_error error = {0};
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    if (km_client_probe(client, &request, &reply, &candidate->identity, &error) != KM_OK)
        return;

    if (reply->reason[0] != '\0')
        km_error_set(&survey->failure, "%s", reply->reason);

    /* A server that closes the connection at once hides its key, which may be revoked. */
    if (reply->result_case != KMW__REPLY__RESULT_SERVER_LIST || candidate->identity.name[0] == '\0')
        return;

    const Kmw__ServerListReply *list = reply->server_list;
    struct km_tls *tls = km_client_tls(client);

    km_check_allocation(tls != NULL);
    for (size_t i = list->n_notices - MIN(list->n_notices, NOTICES_MAX); i < list->n_notices; i++)
        read_notice(survey, tls, list->notices[i]);

    km_tls_unref(tls);
    candidate->reply = KM_TAKE(reply);
}

static void probe(struct survey *survey, struct candidate *candidate)
{
    KM_WAITING_FOR("server %s", candidate->server.name);
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    struct km_client *client = NULL;
    struct km_error error = {0};

    if (km_client_conf_read(survey->path, &conf, NULL) != KM_OK)
        return;

    conf.servers[0] = candidate->server;
    conf.n_servers = 1;
    conf.is_pinned = conf.is_failure_expected = true;
    if (km_client_new(&conf, NULL /* previous */, &client, &error) == KM_OK)
        ask(survey, client, candidate);
    else
        km_error_copy(&survey->failure, &error);

    km_client_free(client);
}

/* A server turns a workload away until it has fetched its issuer's newest key. */
static void probe_new(struct survey *survey, struct candidate *candidate, bool is_workload)
{
    const int64_t until_ms = km_now_ms() + (is_workload ? KEY_FETCH_WAIT_MS : 0);

    probe(survey, candidate);
    while (!candidate->reply && km_now_ms() < until_ms) {
        usleep(PROBE_PAUSE_US);
        probe(survey, candidate);
    }
}

static bool is_worth_asking(const struct survey *survey, const struct km_client_server *server)
{
    for (const struct candidate *each = survey->candidates; each < survey->candidates + survey->n;
         each++)
        if (strcmp(each->server.name, server->name) == 0 &&
            (is_running(each) || strcmp(each->server.address, server->address) == 0))
            return false;

    return survey->n < CANDIDATES_MAX && km_is_name(server->name) && km_is_name(server->zone) &&
           km_is_address(server->address);
}

static void ask_all(struct survey *survey, const struct km_client_conf *conf)
{
    survey->n = survey->n_configured = conf->n_servers;
    for (size_t i = 0; i < conf->n_servers; i++)
        survey->candidates[i].server = conf->servers[i];
    for (size_t i = 0; i < conf->n_servers; i++)
        probe(survey, &survey->candidates[i]);

    for (size_t i = 0; i < survey->n_configured; i++) {
        const struct candidate *source = &survey->candidates[i];

        for (size_t j = 0; is_running(source) && j < source->reply->server_list->n_servers; j++) {
            struct km_client_server server =
                cluster_address_of(source->reply->server_list->servers[j]);

            if (is_worth_asking(survey, &server)) {
                survey->candidates[survey->n].server = server;
                probe_new(survey, &survey->candidates[survey->n++], conf->jwt != NULL);
            }
        }
    }
}

/* --- the result --- */

static bool is_answered(const struct survey *survey)
{
    for (size_t i = 0; i < survey->n; i++)
        if (is_running(&survey->candidates[i]))
            return true;

    return false;
}

/* True if some server lists the members, and none lists `name`. */
static bool has_left(const struct survey *survey, const char *name)
{
    bool has_list = false;

    for (const struct candidate *each = survey->candidates; each < survey->candidates + survey->n;
         each++) {
        for (size_t i = 0; is_running(each) && i < each->reply->server_list->n_servers; i++) {
            if (strcmp(each->reply->server_list->servers[i]->name, name) == 0)
                return false;
            has_list = true;
        }
    }

    return has_list;
}

/* Returns the history that more than half of the servers serve, or 0. The silent ones count too,
 * because they may be the real cluster during an outage. */
static uint64_t prevailing_history(const struct survey *survey)
{
    const struct candidate *all = survey->candidates;

    for (size_t i = 0; i < survey->n; i++) {
        size_t n = 0;

        for (size_t j = 0; j < survey->n && is_serving(&all[i]); j++)
            n += is_serving(&all[j]) && all[j].reply->history == all[i].reply->history;
        if (2 * n > survey->n)
            return all[i].reply->history;
    }

    return 0;
}

/* Takes a server's zone from its own reply. Keeps the address, which may be a forwarded port. */
static void complete_zone(const struct candidate *candidate, struct document *document)
{
    const Kmw__ServerListReply *list = candidate->reply->server_list;
    struct km_client_server server = candidate->server;

    for (size_t i = 0; i < list->n_servers; i++)
        if (strcmp(list->servers[i]->name, server.name) == 0 && km_is_name(list->servers[i]->zone))
            strcpy(server.zone, list->servers[i]->zone);

    set_server(document, server.name, &server);
}

/* Removes the servers that have left, adds the new ones, and completes unknown zones. Then records
 * the history and the revoked keys. */
static void apply_survey(const struct survey *survey, struct document *document)
{
    char line[KM_HEX_SIZE(KM_TLS_KEY_LEN) + KM_NAME_MAX + sizeof(" = \n")];
    size_t n_lines = survey->n_configured; /* under [servers]; a replaced line counts twice */
    size_t len;
    const char *key;
    json_t *name;

    for (size_t i = 0; i < survey->n; i++) {
        const struct candidate *each = &survey->candidates[i];
        bool is_in_file = i < survey->n_configured;

        if (each->has_notice && !is_running(each) && has_left(survey, each->server.name)) {
            set_server(document, each->server.name, NULL);
            n_lines--;
        } else if (!is_in_file && is_serving(each) && n_lines < KM_SERVERS_MAX) {
            set_server(document, each->server.name, &each->server);
            n_lines++;
        } else if (is_in_file && is_serving(each) &&
                   strcmp(each->server.zone, SERVER_LIST_NO_ZONE) == 0) {
            complete_zone(each, document);
        }
    }

    set_history(document, prevailing_history(survey));

    json_object_foreach(survey->revoked, key, name)
    {
        snprintf(line, sizeof(line), "%s = %s\n", key, json_string_value(name));

        /* Keep an existing line. A revocation holds for one name, so another name would undo it. */
        if (!find_line(document, "revoked", key, &len) || len == 0)
            set_line(document, "revoked", key, line);
    }
}

static enum km_err survey_and_save(struct document *document, bool *ret_has_answer,
                                   struct km_error *error)
{
    struct survey survey = {.path = document->edit.path, .revoked = json_object()};

    km_error_set(&survey.failure, "none answers" KM_REMEDY "run `keymoot doctor`");
    ask_all(&survey, &document->conf);
    *ret_has_answer = is_answered(&survey);
    if (!*ret_has_answer)
        km_log(KM_LOG_WARN, "cannot update the list of servers in %s: %s", survey.path,
               KM_ERROR_TEXT(&survey.failure));

    apply_survey(&survey, document);
    for (size_t i = 0; i < survey.n; i++)
        kmw__reply__free_unpacked(survey.candidates[i].reply, NULL);
    json_decref(survey.revoked);

    return save_document(document, error);
}

enum cli_exit server_list_update(const char *config, bool is_new)
{
    const char *path = cluster_find_config(config);

    /* If someone edits the file while the servers are being asked, start again: the new file may
     * name other servers. */
    for (int attempt = 1;; attempt++) {
        KM_CLEANUP(close_document) struct document document;
        struct km_error error = {0};
        bool has_answer = false;

        enum km_err err = open_document(path, &document, &error);
        if (!err)
            err = survey_and_save(&document, &has_answer, &error);
        if (err == KM_ERR_EXISTS && attempt < UPDATE_ATTEMPTS)
            continue;
        if (err)
            return cli_fail_in(CLI_FAILED, &error, "cannot update the list of servers");

        if (document.is_changed && !is_new)
            printf("Updated the list of servers in %s.\n", path);
        return is_new && !has_answer ? CLI_UNREACHABLE : CLI_OK;
    }
}
