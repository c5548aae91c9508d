/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the cluster's key sets for a ceremony. Ceremonies also run before a cluster exists,
 * after it was lost, and on spare HSMs. They compare the HSM with the log if they can reach a
 * server; otherwise the server compares them before it uses the HSM. One thread.
 */
#include "server/admin/ceremony_cluster.h"

#include "common/crypto/invitation.h"
#include "common/util/result.h"
#include "common/wire/message.h"
#include "common/wire/revocation.h"
#include "common/wire/sp.h"

#include <inttypes.h>
#include <netdb.h>
#include <poll.h>
#include <stdio.h>
#include <string.h>

#define CONNECT_MS 1000
#define SURVEY_MS 8000 /* the server may wait for peers that are down */

/* The client would retry a closed port until its deadline. */
static bool is_listening(const char *address)
{
    const struct addrinfo hints = {.ai_socktype = SOCK_STREAM};
    struct addrinfo *list = NULL;
    bool is_connected = false;
    const char *port;
    char host[256];

    if (strcmp(address, KM_SPARE_ADDRESS) == 0 ||
        !km_address_split(address, host, sizeof(host), &port) ||
        getaddrinfo(host, port, &hints, &list) != 0)
        return false;

    for (const struct addrinfo *at = list; at && !is_connected; at = at->ai_next) {
        struct km_sp sp = KM_SP_CLOSED;

        if (km_sp_dial(&sp, at->ai_addr, at->ai_addrlen) != KM_OK)
            continue;

        struct pollfd fd = {.fd = sp.fd, .events = POLLOUT};
        is_connected = poll(&fd, 1, CONNECT_MS) == 1 && fd.revents == POLLOUT;
        km_sp_close(&sp);
    }

    freeaddrinfo(list);
    return is_connected;
}

struct km_client *km_ceremony_client_new(const struct km_server_conf *conf, size_t index,
                                         unsigned timeout_ms)
{
    const struct km_server_credentials self = {conf->cluster, conf->certificate, conf->key,
                                               conf->ca, conf->id};

    /* A connection to a wildcard address reaches this machine. */
    const char *address = index == 0 ? conf->listen_address : conf->members[index - 1].address;
    const char *name = index == 0 ? conf->name : conf->members[index - 1].name;

    return is_listening(address) ? km_server_client_new(&self, name, address, timeout_ms) : NULL;
}

static struct km_client *connect_to_member(const struct km_server_conf *conf, bool *ret_is_self)
{
    struct km_client *client = NULL;

    for (size_t i = 0; i <= conf->n_members && !client; i++) {
        client = km_ceremony_client_new(conf, i, SURVEY_MS);
        *ret_is_self = i == 0;
    }

    return client;
}

static void decode_survey(const Kmw__HsmSurveyReply *survey, const char *self,
                          struct km_cluster_keysets *ret)
{
    km_keyset_list_decode(survey->listed, &ret->listed);

    for (size_t i = 0; i < survey->n_hsms && ret->n_peers < KM_SERVERS_MAX; i++) {
        const Kmw__HsmStatus *hsm = survey->hsms[i];
        if (strcmp(hsm->server, self) == 0)
            continue;

        struct km_peer_hsm *peer = &ret->peers[ret->n_peers++];
        snprintf(peer->server, sizeof(peer->server), "%s", hsm->server);
        snprintf(peer->state, sizeof(peer->state), "%s", hsm->state);
        km_keyset_list_decode(hsm->key_sets, &peer->sets);
    }
}

static void accept_revocations(struct km_client *client, const Kmw__HsmSurveyReply *survey)
{
    struct km_tls *tls = km_client_tls(client);

    for (size_t i = 0; i < survey->n_notices; i++) {
        enum km_err err = tls ? km_revocation_accept(tls, survey->notices[i]) : KM_ERR_NOMEM;
        if (err)
            fprintf(stderr, "keymoot hsm: ignoring the revocation of a removed server: %s\n",
                    km_err_text(err));
    }

    km_tls_unref(tls);
}

bool km_cluster_keysets_read(const struct km_server_conf *conf, bool with_peers,
                             struct km_cluster_keysets *ret)
{
    Kmw__HsmSurvey survey = KMW__HSM_SURVEY__INIT;
    Kmw__Request request = km_request_of(&survey.base);
    Kmw__Reply *reply = NULL;
    bool is_self;

    memset(ret, 0, sizeof(*ret));
    struct km_client *client = connect_to_member(conf, &is_self);
    if (!client)
        return false;

    survey.skips_peers = !with_peers;

    bool is_answered = km_client_call(client, &request, true /* retryable */, &reply) == KM_OK &&
                       reply->result_case == KMW__REPLY__RESULT_HSM_SURVEY;
    if (is_answered) {
        decode_survey(reply->hsm_survey, conf->name, ret);

        /* If the local server reports only its peers' HSMs, it was started without [hsm]. */
        ret->needs_restart = is_self && ret->n_peers == reply->hsm_survey->n_hsms;
        accept_revocations(client, reply->hsm_survey);
    }

    kmw__reply__free_unpacked(reply, NULL);
    km_client_free(client);
    return is_answered;
}

/* Continues the line of `set`. */
static void print_holders(const struct km_cluster_keysets *cluster,
                          const struct km_keyset_list *held, const struct km_keyset_info *set)
{
    printf("; %s this HSM\n", km_keyset_list_has(held, set) ? "in" : "not in");
    for (size_t i = 0; i < cluster->n_peers && !set->is_retired; i++)
        if (!km_keyset_list_has(&cluster->peers[i].sets, set))
            printf("         not confirmed by %s (%s)\n", cluster->peers[i].server,
                   cluster->peers[i].state);
}

void km_cluster_keysets_print(const struct km_cluster_keysets *cluster,
                              const struct km_keyset_list *held)
{
    const struct km_keyset_list *listed = &cluster->listed;
    char fingerprint[KM_KEYSET_FINGERPRINT_SIZE];

    for (size_t i = 0; i < listed->n; i++) {
        const struct km_keyset_info *set = &listed->sets[i];
        const char *status = i + 1 == listed->n ? "current" : "old";

        printf("set %-4u %s %s, %" PRIu64 " key%s", set->number,
               km_keyset_fingerprint(set, fingerprint), set->is_retired ? "retired" : status,
               set->records, set->records == 1 ? "" : "s");
        km_result_append("key_sets", "number=%u fingerprint=%s state=%s is_held=%d keys=%" PRIu64,
                         set->number, fingerprint, set->is_retired ? "retired" : status,
                         km_keyset_list_has(held, set), set->records);
        print_holders(cluster, held, set);
    }

    for (size_t i = 0; i < held->n; i++) {
        const struct km_keyset_info *set = &held->sets[i];

        if (!km_keyset_is_complete(set, held->mode)) {
            printf("set %-4u %s in this HSM\n", set->number,
                   set->is_damaged ? "damaged" : "incomplete");
        } else if (!km_keyset_list_has(listed, set)) {
            printf("set %-4u %s not in the log", set->number,
                   km_keyset_fingerprint(set, fingerprint));
            print_holders(cluster, held, set);
        }
    }
}
