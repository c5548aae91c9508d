/* SPDX-License-Identifier: Apache-2.0
 *
 * A repeated command sets no attributes, so it must ask for those that the key has. Main thread.
 */
#include "cli/keys/key_existing.h"

#include "cli/client/login.h"
#include "libclient/key_request.h"
#include "common/util/log.h"

enum cli_exit key_check_existing(struct login *login, const struct new_key *key,
                                 const Kmw__KeyInfo *stored)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    struct key_template template;
    struct km_error error = {0};

    enum cli_exit code =
        key_request_get(login, key_reference(stored->id, 0 /* version */), &reply, &error);
    if (code != CLI_OK)
        return cli_fail(code, &error);

    new_key_template(key, stored->class_, &template);
    if (key->mechanisms_len == 0)
        key_template_add(&template, CKA_ALLOWED_MECHANISMS, "", 0);

    /* Whoever has the PIN could have read a key's value, and protected the key afterwards. */
    if (strcmp(stored->origin, "generated") == 0 && !key->options->is_readable) {
        key_template_add_bool(&template, CKA_ALWAYS_SENSITIVE, true);
        if (!key->options->is_extractable)
            key_template_add_bool(&template, CKA_NEVER_EXTRACTABLE, true);
    }

    const Kmw__Object *object = reply->objects->objects[0];
    for (size_t i = 0; i < template.message.n_attrs; i++) {
        const Kmw__Attr *wanted = &template.attrs[i];
        const Kmw__Attr *found = km_attr_find(object->attrs, object->n_attrs, wanted->type);

        if (!km_bytes_equal(wanted->value, found ? found->value : km_bytes("", 0)))
            return KM_LOG_FAILURE(CLI_CONFLICT,
                                  "the token already has this key, with another %s; give the "
                                  "options that it was made with, or choose another label",
                                  km_attr_name(wanted->type));
    }

    return CLI_OK;
}
