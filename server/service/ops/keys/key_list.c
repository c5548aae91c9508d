/* SPDX-License-Identifier: Apache-2.0
 *
 * Lists the keys of a token, and shows one key or secret with its versions. A client gets what it
 * could find with its login; other roles need the action `inspect`. Runs on a blocking thread.
 */
#include "common/object/metadata.h"
#include "server/service/objects/key_info.h"
#include "server/service/objects/key_show.h"
#include "server/service/ops/operations.h"

/* --- list --- */

static enum km_flow choose_operation(struct km_call *call)
{
    if (call->identity->role != KM_ROLE_CLIENT)
        call->parsed.operation = KM_OPERATION_KEY_INSPECT;
    return KM_FLOW_CONTINUE;
}

/* A command settles for a public key, or one that waits to be erased, if it finds nothing else. */
static bool has_usable_key(const struct km_page *page)
{
    for (size_t i = 0; i < page->n_objects; i++) {
        const struct km_policy_object *object = &page->objects[i].policy_object;

        if (km_metadata_is_secret_or_private_key(object->metadata) && object->erase_ms == 0)
            return true;
    }

    return false;
}

static enum km_flow show_listed_key(struct km_call *call, Kmw__KeyListReply *out)
{
    const Kmw__KeyInfo *key = NULL;
    size_t n = 0;

    for (size_t i = 0; i < out->n_keys; i++) {
        if (out->keys[i]->class_ == CKO_SECRET_KEY || out->keys[i]->class_ == CKO_PRIVATE_KEY) {
            key = out->keys[i];
            n++;
        }
    }

    return n == 1 ? km_show_found_key(call, call->in->key_list->show, key->id.data, &out->show)
                  : KM_FLOW_CONTINUE;
}

static enum km_flow execute_list(struct km_call *call)
{
    const Kmw__KeyList *in = call->in->key_list;
    struct km_page page;

    /* The lease suffices to find a key by its name, but an inventory must be complete. */
    if (!in->template_ || in->template_->n_attrs == 0)
        KM_STEP(km_call_require_current(call));

    KM_STEP(km_search(call, in->template_, &in->after, in->as_of, KM_FIND_PAGE_MAX, &page));
    if (!has_usable_key(&page))
        KM_STEP(km_call_require_current(call));

    if (km_reply_keys(call, &page) == KM_FLOW_REPLY && call->out.rv == CKR_OK && in->show)
        KM_STEP(show_listed_key(call, call->out.key_list));
    return KM_FLOW_REPLY;
}

KM_DEFINE_OP(km_op_key_list, km_effects_of_operation, .parse = choose_operation,
             .execute = execute_list);

/* --- show --- */

static enum km_flow parse_show(struct km_call *call)
{
    km_call_name_key(call, KM_KEY_MAIN, call->in->key_show->key, CKR_OBJECT_HANDLE_INVALID);
    return choose_operation(call);
}

static enum km_flow execute_show(struct km_call *call)
{
    Kmw__KeyShowReply *out = NULL;

    KM_STEP(km_show_key(call, call->in->key_show, call->resolved.keys[KM_KEY_MAIN], &out));
    return km_call_reply(call, &out->base);
}

KM_DEFINE_OP(km_op_key_show, km_effects_of_operation, .parse = parse_show, .execute = execute_show);
