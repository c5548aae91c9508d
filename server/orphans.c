/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot hsm orphans: compares the objects in an HSM with the records of the running server.
 */
#include "orphans.h"

#include "../common/client.h"
#include "../common/cryptoki.h"
#include "service/witness.h"

#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define LATE_RECORD_S 10 /* after its request's deadline: other HSMs that are slow to prove the key, an election */

struct work {
    const struct km_server_conf *conf;
    char message[KM_HSM_MESSAGE_MAX];
};

__attribute__((format(printf, 1, 2))) static int failed(const char *format, ...)
{
    va_list args;
    fprintf(stderr, "keymoot hsm: ");
    va_start(args, format);
    vfprintf(stderr, format, args);
    va_end(args);
    fputc('\n', stderr);
    return EXIT_FAILURE;
}

static struct km_client *server(struct work *w)
{
    const struct km_witness_conf self = {w->conf->cluster, w->conf->certificate, w->conf->key, w->conf->ca, w->conf->id};
    struct km_client *client = km_witness_courier(&self, w->conf->name, w->conf->address);
    if (!client)
        failed("the server's certificate (%s) cannot be read", w->conf->certificate);
    return client;
}

/* The answer, unless it is a refusal; NULL: it was said why. */
static Kmw__Reply *ask(struct work *w, struct km_client *client, Kmw__Request *request, Kmw__Reply__ResultCase expected)
{
    Kmw__Reply *reply = NULL;
    enum km_err err = km_client_call(client, request, true /* retryable */, &reply);
    if (!err && reply->rv == CKR_OK && reply->result_case == expected)
        return reply;
    failed("server %s at %s has to run for this, and be in touch with its cluster: %s", w->conf->name, w->conf->address,
           err ? km_err_text(err) : reply->reason);
    if (reply)
        kmw__reply__free_unpacked(reply, NULL);
    return NULL;
}

typedef void on_key_fn(void *arg, const Kmw__KeyInfo *key);

static bool each_key_of(struct work *w, struct km_client *client, const Kmw__TokenInfo *token, on_key_fn *on_key,
                        void *arg)
{
    uint8_t next[16];
    size_t len = 0;
    do {
        Kmw__KeyList list = KMW__KEY_LIST__INIT;
        Kmw__Request request = KMW__REQUEST__INIT;
        list.after = (ProtobufCBinaryData){len, next};
        request.token = token->id;
        request.op_case = KMW__REQUEST__OP_KEY_LIST;
        request.key_list = &list;
        Kmw__Reply *reply = ask(w, client, &request, KMW__REPLY__RESULT_KEY_LIST);
        if (!reply)
            return false;
        for (size_t i = 0; i < reply->key_list->n_keys; i++)
            on_key(arg, reply->key_list->keys[i]);
        len = reply->key_list->next.len <= sizeof(next) ? reply->key_list->next.len : 0;
        if (len)
            memcpy(next, reply->key_list->next.data, len);
        kmw__reply__free_unpacked(reply, NULL);
    } while (len > 0);
    return true;
}

/* Each key of the cluster. False: the server did not answer; it was said. */
static bool each_key(struct work *w, on_key_fn *on_key, void *arg)
{
    Kmw__TokenList list = KMW__TOKEN_LIST__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;
    struct km_client *client = server(w);
    if (!client)
        return false;
    request.op_case = KMW__REQUEST__OP_TOKEN_LIST;
    request.token_list = &list;
    Kmw__Reply *tokens = ask(w, client, &request, KMW__REPLY__RESULT_TOKEN_LIST);
    bool is_good = tokens != NULL;
    for (size_t i = 0; is_good && i < tokens->token_list->n_tokens; i++)
        is_good = each_key_of(w, client, tokens->token_list->tokens[i], on_key, arg);
    if (tokens)
        kmw__reply__free_unpacked(tokens, NULL);
    km_client_free(client);
    return is_good;
}

struct ids {
    uint8_t (*list)[16];
    size_t n, cap;
    bool is_sorted;
    bool is_short; /* of memory */
};

static void ids_add(struct ids *ids, const uint8_t id[16])
{
    if (ids->n == ids->cap) {
        size_t cap = ids->cap ? 2 * ids->cap : 1024;
        void *more = realloc(ids->list, cap * sizeof(ids->list[0]));
        ids->is_short |= !more;
        if (!more)
            return;
        ids->list = more;
        ids->cap = cap;
    }
    memcpy(ids->list[ids->n++], id, sizeof(ids->list[0]));
    ids->is_sorted = false;
}

static int compare(const void *a, const void *b)
{
    return memcmp(a, b, 16);
}

static bool ids_have(struct ids *ids, const uint8_t id[16])
{
    if (ids->n == 0)
        return false;
    if (!ids->is_sorted)
        qsort(ids->list, ids->n, sizeof(ids->list[0]), compare);
    ids->is_sorted = true;
    return bsearch(id, ids->list, ids->n, sizeof(ids->list[0]), compare);
}

/* A new key is in its HSM before its record is in the log. So the first look only names suspects, and an orphan is one
 * of them that still has no record when the request that made it is long over. */
struct search {
    struct ids recorded, suspects;
    bool is_first, removes;
    unsigned n_orphans;
};

static void note_key(void *arg, const Kmw__KeyInfo *key)
{
    struct ids *recorded = arg;
    if (key->id.len == sizeof(recorded->list[0]))
        ids_add(recorded, key->id.data);
}

static bool is_known(void *arg, const uint8_t id[16])
{
    struct search *search = arg;
    if (ids_have(&search->recorded, id))
        return true;
    if (!search->is_first)
        return !ids_have(&search->suspects, id);
    ids_add(&search->suspects, id);
    return false;
}

static bool on_orphan(void *arg, const char *text)
{
    const struct search *search = arg;
    if (search->is_first)
        return false;
    printf("%s%s\n", text, search->removes ? ": removed" : "");
    return search->removes;
}

static int look(struct work *w, struct search *search)
{
    const struct km_hsm_orphans ask = {is_known, on_orphan, search};
    if (!each_key(w, note_key, &search->recorded))
        return EXIT_FAILURE;
    if (search->recorded.is_short || search->suspects.is_short)
        return failed("out of memory");
    return km_hsm_orphans(&w->conf->hsm.conf, &ask, &search->n_orphans, w->message) ? failed("%s", w->message)
                                                                                   : EXIT_SUCCESS;
}

static int look_again(struct work *w, struct search *search)
{
    unsigned seconds = w->conf->request_deadline_ms / 1000 + LATE_RECORD_S;
    if (search->suspects.n > 0) {
        printf("Waiting %u s, since a key without a record may be one that is just being made.\n", seconds);
        fflush(stdout);
        sleep(seconds);
    }
    search->is_first = false;
    return look(w, search);
}

int km_orphans_run(const struct km_server_conf *conf, bool removes)
{
    struct work work = {.conf = conf};
    struct work *w = &work;
    struct search search = {.is_first = true, .removes = removes};
    int code = look(w, &search);
    if (code == EXIT_SUCCESS && search.n_orphans > 0)
        code = look_again(w, &search);
    free(search.recorded.list);
    free(search.suspects.list);
    if (code != EXIT_SUCCESS)
        return code;
    if (search.n_orphans == 0)
        printf("The token %s holds nothing that no record needs.\n", w->conf->hsm.token);
    else if (!search.removes)
        printf("%u in all; --remove destroys them.\n", search.n_orphans);
    return EXIT_SUCCESS;
}
