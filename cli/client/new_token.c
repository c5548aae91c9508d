/* SPDX-License-Identifier: Apache-2.0
 *
 * Sends the request that creates a token with its PINs. Main thread.
 */
#include "cli/client/new_token.h"

#include "common/util/log.h"
#include "common/wire/message.h"

#include <inttypes.h>

enum cli_exit new_token_create(struct new_token *token, FILE *messages)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    Kmw__TokenCreate body = KMW__TOKEN_CREATE__INIT;
    Kmw__Request request = km_request_of(&body.base);

    body.label = (char *)token->label;
    body.owner = (char *)token->owner;
    body.so_pin = km_bytes(token->so_pin.data, token->so_pin.len);
    body.user_pin = km_bytes(token->user_pin.data, token->user_pin.len);

    KM_TRY(cluster_call_once(cluster_connect(), &request, &reply));
    if (!reply->token_init->token)
        return KM_LOG_FAILURE(CLI_FAILED, CLUSTER_MALFORMED_REPLY);

    token->slot = reply->token_init->token->slot;
    fprintf(messages, "Created token '%s' for %s in slot %" PRIu64 ".\n", token->label,
            token->owner, token->slot);
    if (reply->token_init->is_owner_revoked)
        km_log(KM_LOG_WARN,
               "%s is revoked, and cannot use the token until it has enrolled again; see `keymoot "
               "identity invite`",
               token->owner);

    return CLI_OK;
}

void new_token_fini(struct new_token *token)
{
    km_secret_free(&token->so_pin);
    km_secret_free(&token->user_pin);
}
