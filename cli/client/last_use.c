/* SPDX-License-Identifier: Apache-2.0
 *
 * The log records a key's use only once an hour, so that signing writes nothing. Each server keeps
 * the exact times of its own uses in memory, and this file combines them. Main thread.
 */
#include "cli/client/last_use.h"

#include "common/pkcs11/cryptoki.h"
#include "common/util/result.h"
#include "common/util/try.h"

#include <stdlib.h>
#include <sys/param.h>

#define SERVER_TIMEOUT_MS 3000

struct survey {
    Kmw__KeyInfo **objects; /* sorted by id */
    size_t n;

    size_t n_answered;       /* objects that the present server has listed */
    uint64_t known_since_ms; /* the latest among them; see kmw.KeyInfo */
};

static int compare_ids(const void *a, const void *b)
{
    return key_compare_bytes((*(Kmw__KeyInfo *const *)a)->id, (*(Kmw__KeyInfo *const *)b)->id);
}

static void take_page(void *arg, Kmw__KeyInfo *const *keys, size_t n)
{
    struct survey *survey = arg;

    for (size_t i = 0; i < n; i++) {
        const Kmw__KeyInfo *answer = keys[i];
        Kmw__KeyInfo **own =
            bsearch(&keys[i], survey->objects, survey->n, sizeof(*own), compare_ids);

        if (!own || answer->uses_known_since_ms == 0)
            continue;

        survey->n_answered++;
        (*own)->last_use_ms = MAX((*own)->last_use_ms, answer->last_use_ms);
        if (answer->uses_known_since_ms > answer->created_ms)
            survey->known_since_ms = MAX(survey->known_since_ms, answer->uses_known_since_ms);
    }
}

/* Returns false unless the server has told the times of all objects. */
static bool ask_server(struct survey *survey, struct key_source source, const Kmw__Server *server)
{
    const struct km_client_server entry = cluster_address_of(server);
    KM_CLEANUP(cluster_free_client)
    struct km_client *client =
        cluster_open_server(cli_options.config, &entry, SERVER_TIMEOUT_MS, true /* is_pinned */);
    KM_CLEANUP(key_list_free) struct key_list list = {.consume = take_page, .arg = survey};
    struct key_selector keys = {.series = survey->objects[0]->series};
    struct km_error error = {0};
    size_t n_secrets = 0;

    for (size_t i = 0; i < survey->n; i++) {
        n_secrets += survey->objects[i]->class_ == CKO_DATA;
        if (!km_bytes_equal(survey->objects[i]->series, keys.series))
            keys.series = (ProtobufCBinaryData){0};
    }

    const struct key_selector secrets = {.series = keys.series, .wants_secrets = true};
    enum cli_exit code = client ? CLI_OK : CLI_FAILED;

    source.client = client;
    survey->n_answered = 0;
    if (code == CLI_OK && n_secrets < survey->n)
        code = cli_status_of(key_try_find_at(&source, &keys, &list, &error));
    if (code == CLI_OK && n_secrets > 0)
        code = cli_status_of(key_try_find_at(&source, &secrets, &list, &error));

    return code == CLI_OK && survey->n_answered >= survey->n;
}

struct last_use last_use_fetch(const struct key_source *source, Kmw__KeyInfo *const *objects,
                               size_t n)
{
    KM_CLEANUP(km_freep) Kmw__KeyInfo **sorted = km_calloc(n + 1, sizeof(*sorted));
    struct survey survey = {.objects = sorted};
    Kmw__ServerList body = KMW__SERVER_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    struct last_use use = {0};
    char time[KM_TIME_SIZE];

    for (size_t i = 0; i < n; i++)
        if (objects[i]->state != KMW__KEY_STATE__KEY_DESTROYED)
            sorted[survey.n++] = objects[i];
    if (survey.n == 0)
        return use;

    qsort(sorted, survey.n, sizeof(*sorted), compare_ids);

    /* A login has a client of its own, and a second one would have to connect first. */
    if (source->login)
        cli_exit_on_failure(
            CLI_LOGGED(login_try_call, source->login, &request, false /* is_change */, &reply));
    else
        cli_exit_on_failure(CLI_LOGGED(cluster_try_call, cluster_connect(), &request, &reply));

    const Kmw__ServerListReply *list = reply->server_list;

    for (size_t i = 0; i < list->n_servers; i++)
        if (!ask_server(&survey, *source, list->servers[i]))
            snprintf(use.doubt, sizeof(use.doubt), "server %s did not report its uses",
                     list->servers[i]->name);

    for (size_t i = 0; i < survey.n; i++)
        use.time_ms = MAX(use.time_ms, sorted[i]->last_use_ms);

    if (use.doubt[0] == '\0' && use.time_ms < survey.known_since_ms)
        snprintf(use.doubt, sizeof(use.doubt),
                 "it was not used since %s, but earlier uses were recorded only once an hour",
                 km_format_time(survey.known_since_ms, time));
    return use;
}

struct last_use last_use_fetch_versions(struct login *login, const Kmw__KeyShowReply *show,
                                        unsigned number)
{
    const struct key_source source = {.login = login};

    if (show->key->class_ == CKO_PUBLIC_KEY)
        return (struct last_use){
            .time_ms = show->key->last_use_ms,
            .doubt = "this is a public key, so the uses of its private key are not counted"};

    for (size_t i = 0; i < show->n_versions; i++)
        if (show->versions[i]->key_version == number)
            return last_use_fetch(&source, &show->versions[i], 1);

    return last_use_fetch(&source, show->versions, show->n_versions);
}

void last_use_print(FILE *out, const struct last_use *use)
{
    char time[KM_TIME_SIZE] = "";
    bool is_exact = use->doubt[0] == '\0';

    if (use->time_ms > 0)
        km_format_time(use->time_ms, time);
    km_result_set("last_use=%s is_last_use_exact=%d", time, is_exact);

    if (is_exact)
        km_print(out, "Last use on any server: %s.\n", use->time_ms > 0 ? time : "never");
    else
        km_print(out, "Last known use: %s. This is not exact: %s.\n",
                 use->time_ms > 0 ? time : "unknown", use->doubt);
}
