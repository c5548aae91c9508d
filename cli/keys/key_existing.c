/* SPDX-License-Identifier: Apache-2.0
 *
 * For `key create` and `key import`: checks that an existing key is the requested one. Main thread.
 */
#include "cli/keys/key_existing.h"

#include "cli/client/login.h"
#include "libclient/key_request.h"
#include "common/util/log.h"

#define DIFFERENCE_FORMAT                                                                       \
    "the token already has this key, with another %s; give the options that it was made with, " \
    "or choose another label"

/* An officer cannot read the attributes of a key, but can search for them. */
static enum cli_exit check_by_search(struct login *login, struct key_template *template,
                                     const Kmw__KeyInfo *stored)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    Kmw__KeyList body = KMW__KEY_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);
    struct km_error error = {0};

    body.template_ = &template->message;
    body.by_key = true;

    enum cli_exit code = login_try_call(login, &request, false /* is_change */, &reply, &error);
    if (code != CLI_OK)
        return cli_fail(code, &error);

    if (reply->key_list->n_keys != 1 || !km_bytes_equal(reply->key_list->keys[0]->id, stored->id))
        return KM_LOG_FAILURE(CLI_CONFLICT, DIFFERENCE_FORMAT, "attribute");
    return CLI_OK;
}

enum cli_exit key_check_existing(struct login *login, const struct new_key *key,
                                 const Kmw__KeyInfo *stored)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    struct key_template template;
    struct km_error error = {0};

    /* Whoever has the PIN could have renamed the key before the label had its class. */
    if (stored->has_other_class)
        return KM_LOG_FAILURE(CLI_CONFLICT, DIFFERENCE_FORMAT, "policy class");

    new_key_template(key, stored->class_, &template);
    if (key->mechanisms_len == 0)
        key_template_add(&template, CKA_ALLOWED_MECHANISMS, "", 0);

    /* Dates would let the key stop working, and no option sets them. */
    key_template_add(&template, CKA_START_DATE, "", 0);
    key_template_add(&template, CKA_END_DATE, "", 0);

    if (!login_is_client(login))
        return check_by_search(login, &template, stored);

    enum cli_exit code =
        key_request_get(login, key_reference(stored->id, 0 /* version */), &reply, &error);
    if (code != CLI_OK)
        return cli_fail(code, &error);

    const Kmw__Object *object = reply->objects->objects[0];
    for (size_t i = 0; i < template.message.n_attrs; i++) {
        const Kmw__Attr *wanted = &template.attrs[i];
        const Kmw__Attr *found = km_attr_find(object->attrs, object->n_attrs, wanted->type);

        if (!km_bytes_equal(wanted->value, found ? found->value : km_bytes("", 0)))
            return KM_LOG_FAILURE(CLI_CONFLICT, DIFFERENCE_FORMAT, km_attr_name(wanted->type));
    }

    return CLI_OK;
}
