/* SPDX-License-Identifier: Apache-2.0
 *
 * Fetches the list of the objects in the HSM of this machine's server.
 */
#include "cli/cluster/hsm_objects.h"

#include "cli/client/own_server.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <stdlib.h>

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
    struct own_server server;

    list.min_age_s = min_age_s;
    KM_TRY(own_server_open(config, &server));
    ret->client = server.client;

    do {
        KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

        KM_TRY(CLI_LOGGED(cluster_try_call, ret->client, &request, &reply));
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
