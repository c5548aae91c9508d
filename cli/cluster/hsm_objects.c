/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads a server's identity from server.conf and fetches the list of its HSM's objects.
 */
#include "cli/cluster/hsm_objects.h"

#include "cli/core/daemon.h"
#include "common/util/conf.h"
#include "common/util/hex.h"
#include "common/util/try.h"

#include <stdlib.h>

#define TIMEOUT_MS 30000
#define CONNECT_MS 5000

struct identity {
    struct km_client_conf client;
    char *name;
    char *address;
};

/* clang-format off */
#define SETTING(text, type, field) \
    {.section = "default", .key = text, .kind = type, \
     .offset = offsetof(struct identity, field), .is_required = true}
/* clang-format on */

static const struct km_conf_row settings[] = {
    SETTING("cluster", KM_CONF_STRING, client.cluster),
    SETTING("name", KM_CONF_STRING, name),
    SETTING("address", KM_CONF_STRING, address),
    SETTING("certificate", KM_CONF_PATH, client.certificate),
    SETTING("key", KM_CONF_PATH, client.key),
    SETTING("ca", KM_CONF_PATH, client.ca),
    {0},
};

static enum cli_exit open_client(const char *config, struct km_client **ret)
{
    struct identity self = {.client = {.timeout_ms = TIMEOUT_MS,
                                       .attempt_timeout_ms = TIMEOUT_MS,
                                       .connect_timeout_ms = CONNECT_MS,
                                       .n_servers = 1}};
    struct km_client_server *server = &self.client.servers[0];
    struct km_error error = {0};

    if (km_conf_read_subset(config, settings, &self, &error) != KM_OK)
        return KM_LOG_FAILURE(CLI_CONF,
                              "%s; this command needs the server.conf of a server with an HSM",
                              error.reason);

    snprintf(server->name, sizeof(server->name), "%s", self.name);
    snprintf(server->address, sizeof(server->address), "%s", self.address);
    cli_prepare_key_file(NULL, config);

    enum km_err err = km_client_new(&self.client, NULL /* previous */, ret, &error);
    if (err)
        km_log(KM_LOG_ERROR, "%s: %s", config, error.reason);

    km_conf_fini(settings, &self);
    return err ? CLI_CONF : CLI_OK;
}

/* Moves the objects out of `page`. */
static void take_page(Kmw__HsmListReply *page, struct hsm_objects *objects)
{
    Kmw__HsmObject **list =
        realloc(objects->list, (objects->n + page->n_objects + 1) * sizeof(*list));

    km_check_allocation(list != NULL);

    objects->list = list;
    for (size_t i = 0; i < page->n_objects; i++)
        list[objects->n++] = page->objects[i];
    page->n_objects = 0;
}

enum cli_exit hsm_objects_open(const char *config, unsigned min_age_s, struct hsm_objects *ret)
{
    Kmw__HsmList list = KMW__HSM_LIST__INIT;
    Kmw__Request request = km_request_of(&list.base);

    list.min_age_s = min_age_s;
    KM_TRY(open_client(config, &ret->client));

    do {
        KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

        KM_TRY(cluster_call(ret->client, &request, &reply));
        list.after = reply->hsm_list->next;
        take_page(reply->hsm_list, ret);
    } while (list.after != 0);

    return CLI_OK;
}

void hsm_objects_close(struct hsm_objects *objects)
{
    for (size_t i = 0; i < objects->n; i++)
        kmw__hsm_object__free_unpacked(objects->list[i], NULL);
    free(objects->list);
    km_client_free(objects->client);
}

void hsm_object_log(enum km_log_level level, const Kmw__HsmObject *object, const char *text)
{
    const ProtobufCBinaryData *label = &object->cka_label;
    char id[KM_HEX_SIZE(64)];

    km_hex_encode(object->id.data, object->id.len, id, sizeof(id));
    km_log(level, "object '%.*s' (id %s): %s", (int)label->len,
           label->len ? (const char *)label->data : "", id[0] ? id : "empty", text);
}
