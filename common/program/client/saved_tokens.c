/* SPDX-License-Identifier: Apache-2.0
 *
 * Fetches a client's list of tokens and saves it. Main thread.
 */
#include "common/program/client/saved_tokens.h"

#include "common/client/token_file.h"
#include "common/program/client/connect.h"
#include "common/util/log.h"
#include "common/util/try.h"

#define TIMEOUT_S 3 /* the next `keymoot renew` tries again */

void saved_tokens_update(const char *config)
{
    Kmw__TokenList body = KMW__TOKEN_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_client) struct km_client *client = NULL;
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    struct km_error error = {0};

    if (cluster_open(config, TIMEOUT_S, &client) != CLI_OK)
        return;
    if (cluster_try_call(client, &request, &reply, &error) != KM_OK ||
        km_token_file_write(config, reply->token_list, &error) != KM_OK)
        km_log(KM_LOG_DEBUG, "cannot save the list of tokens: %s", KM_ERROR_TEXT(&error));
}
