/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds the certificates of a machine. The servers are reached through a command such as ssh and
 * not through the cluster, so that this also works after their certificates have expired. Main
 * thread.
 */
#include "config.h"

#include "cli/pki/credentials.h"

#include "cli/pki/identity.h"

#include "cli/core/daemon.h"
#include "common/program/client/server_list.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/config/conf.h"

#include <signal.h>
#include <stdlib.h>
#include <string.h>

#define OUTPUT_MAX (1024 * 1024) /* bytes from one server */

static enum km_err add(struct credentials *list, const char *cert, const char *key, const char *ca,
                       struct km_error *error)
{
    KM_CLEANUP(pki_certs_freep) STACK_OF(X509) *chain = NULL;
    struct credential item = {0};

    KM_TRY(pki_read_certs(cert, &chain, error));
    if (km_identity_of(sk_X509_value(chain, 0), &item.identity) != KM_OK)
        return km_fail(error, KM_ERR_IDENTITY, "%s has no spiffe:// URI", cert);
    if (item.identity.is_enrolled) /* the cluster renews it, not the offline CA */
        return KM_OK;

    item.chain = KM_TAKE(chain);
    snprintf(item.paths.cert, PKI_PATH_MAX, "%s", cert);
    snprintf(item.paths.key, PKI_PATH_MAX, "%s", key);
    snprintf(item.ca, PKI_PATH_MAX, "%s", ca);

    list->items = reallocarray(list->items, list->n + 1, sizeof(item));
    km_check_allocation(list->items != NULL);
    list->items[list->n++] = item;
    return KM_OK;
}

static enum km_err add_server(struct credentials *list, const char *path, struct km_error *error)
{
    KM_CLEANUP(km_server_conf_fini) struct km_server_conf conf = {0};

    KM_TRY(km_server_conf_read(path, &conf, error));

    cli_prepare_key_file(NULL, path);
    return add(list, conf.certificate, conf.key, conf.ca, error);
}

static enum km_err add_client(struct credentials *list, const char *path, struct km_error *error)
{
    struct km_client_conf conf;

    /* The file may belong to another program, so this is not an error. */
    if (km_client_conf_read(path, &conf, error) != KM_OK) {
        if (strcmp(basename(path), "backup.conf") != 0)
            km_log(KM_LOG_WARN, "skipped an invalid client configuration: %s",
                   KM_ERROR_TEXT(error));
        return KM_OK;
    }

    /* --run uses the servers of the first configuration, so update that one and read it again. */
    if (list->updates_servers) {
        list->updates_servers = false;
        km_client_conf_fini(&conf);
        (void)server_list_update(path, false /* is_new */);
        return add_client(list, path, error);
    }

    enum km_err err = add(list, conf.certificate, conf.key, conf.ca, error);
    if (list->conf.cluster)
        km_client_conf_fini(&conf);
    else
        list->conf = conf;
    return err;
}

static enum cli_exit add_custodians(struct credentials *list)
{
    struct km_error error = {0};
    KM_CLEANUP(globfree) glob_t paths = {0};

    if (!pki_list_files(list->dir, "custodians/*.crt", &paths))
        return CLI_CONF;

    for (size_t i = 0; i < paths.gl_pathc; i++)
        if (add(list, paths.gl_pathv[i], "" /* key */, list->conf.ca, &error) != KM_OK)
            km_log(KM_LOG_WARN, "%s", KM_ERROR_TEXT(&error));
    return CLI_OK;
}

enum cli_exit credentials_read(struct credentials *list)
{
    struct km_error error = {0};
    KM_CLEANUP(globfree) glob_t paths = {0};

    if (!list->dir)
        list->dir = CLI_CONF_DIR;
    if (!list->server_dir)
        list->server_dir = CLI_CONF_DIR;
    if (strpbrk(list->server_dir, "'\"\\$`"))
        return KM_LOG_FAILURE(CLI_USAGE, "invalid --server-dir: avoid $ \\ and quotes");

    if (!pki_list_files(list->dir, "{admin/,}*.conf", &paths))
        return CLI_CONF;

    for (size_t i = 0; i < paths.gl_pathc; i++) {
        const char *path = paths.gl_pathv[i];
        enum km_err err;

        if (strcmp(basename(path), "server.conf") == 0)
            err = add_server(list, path, &error);
        else
            err = add_client(list, path, &error);
        if (err)
            return KM_LOG_FAILURE(CLI_CONF, "%s" KM_REMEDY "correct %s, or move it away",
                                  KM_ERROR_TEXT(&error), path);
    }

    if (list->conf.cluster)
        KM_TRY(add_custodians(list));
    else if (list->run)
        return KM_LOG_FAILURE(CLI_CONF,
                              "%s has no configuration that lists the servers for --run" KM_REMEDY
                              "name an administrator's directory with --dir",
                              list->dir);
    return cli_disable_core_dumps();
}

void credentials_fini(struct credentials *list)
{
    for (size_t i = 0; i < list->n; i++)
        sk_X509_pop_free(list->items[i].chain, X509_free);
    free(list->items);
    km_client_conf_fini(&list->conf);
}

/* Names and addresses need no quoting, because they were validated with the configuration. */
static void expand(FILE *out, const char *text, const struct km_client_server *server)
{
    char host[CLUSTER_HOST_SIZE];

    while (*text != '\0') {
        if (strncmp(text, "{host}", strlen("{host}")) == 0) {
            fputs(cluster_host_of(server->address, host), out);
            text += strlen("{host}");
        } else if (strncmp(text, "{server}", strlen("{server}")) == 0) {
            fputs(server->name, out);
            text += strlen("{server}");
        } else {
            fputc(*text++, out);
        }
    }
}

/* Writes `input` to the pipe or, if that is NULL, reads the pipe into `output`. */
static bool exchange(FILE *pipe, BIO *input, BIO *output)
{
    char buffer[4096];
    size_t len;

    if (input) {
        ProtobufCBinaryData text = identity_bio_bytes(input);

        return km_file_write_all(fileno(pipe), text.data, text.len);
    }

    do {
        len = fread(buffer, 1, sizeof(buffer), pipe);
        km_check_allocation(len == 0 || BIO_write(output, buffer, (int)len) > 0);
    } while (len == sizeof(buffer) && BIO_pending(output) < OUTPUT_MAX);

    return feof(pipe);
}

enum cli_exit credentials_run(const struct credentials *list, size_t i, const char *arguments,
                              BIO *input, BIO *output)
{
    const struct km_client_server *server = &list->conf.servers[i];
    KM_CLEANUP(km_freep) char *line = NULL;
    size_t len = 0;
    FILE *text = open_memstream(&line, &len);

    km_check_allocation(text != NULL);
    expand(text, list->run, server);
    fprintf(text, " 'keymoot pki %s --dir \"", arguments);
    expand(text, list->server_dir, server);
    fputs("\"'", text);
    km_check_allocation(fclose(text) == 0);

    /* A server that cannot be reached closes the pipe, which must not end this process. */
    signal(SIGPIPE, SIG_IGN);
    fflush(stdout);
    km_wait_announce(server->name);

    FILE *pipe = popen(line, input ? "we" : "re");
    bool is_complete = pipe && exchange(pipe, input, output);
    if (!pipe || pclose(pipe) != 0 || !is_complete)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "this failed for server %s" KM_REMEDY
                              "fix the cause and repeat the command: `%s`",
                              server->name, line);
    return CLI_OK;
}
