/* SPDX-License-Identifier: Apache-2.0
 *
 * The gateway's requests about keys. They are the client's, and the servers confine it to its
 * namespace. Nothing is cached. Runs on the connection's thread.
 */
#include "agent/kmip/call.h"

#include "libclient/key_request.h"
#include "libclient/key_template.h"
#include "common/util/random_id.h"
#include "common/util/sanitize.h"

#include <stdio.h>
#include <sys/param.h>

#define LABEL_SIZE (KM_NAME_MAX + 1 + KM_KMIP_NAME_MAX + 1)

static enum kmip_result result_of(struct kmip_call *call, enum km_err err)
{
    call->may_have_changed |= login_may_have_changed();
    if (call->caller)
        call->longest_call_ms = login_longest_call_ms(call->caller->login);

    if (err == KM_OK)
        return KMIP_OK;

    if (call->error.rv == CKR_USER_TYPE_INVALID)
        return KMIP_AUTHENTICATION_FAILED;

    switch (err) {
    case KM_ERR_DENIED:
    case KM_ERR_NAME_TAKEN:
    case KM_ERR_PENDING:
    case KM_ERR_PROHIBITED:
        return KMIP_PERMISSION_DENIED;
    case KM_ERR_ARG:
    case KM_ERR_ALGORITHM:
        return KMIP_INVALID_FIELD;
    default: /* also KM_ERR_NOT_FOUND, which may mean that a new policy hides the key */
        return KMIP_GENERAL_FAILURE;
    }
}

static enum kmip_result send_request(struct kmip_call *call, Kmw__Request request, bool is_change,
                                     Kmw__Reply **ret)
{
    return result_of(call,
                     login_try_call(call->caller->login, &request, is_change, ret, &call->error));
}

enum kmip_result kmip_connect(struct login *login, char ret_name_space[KM_NAME_MAX + 1],
                              struct km_error *error)
{
    Kmw__KmipConnect body = KMW__KMIP_CONNECT__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    struct kmip_call call = {0};

    enum km_err err = login_try_call(login, &request, false /* is_change */, &reply, &call.error);
    *error = call.error;
    KM_TRY(result_of(&call, err));

    if (!km_is_name(reply->kmip_namespace->key_namespace)) {
        km_error_set(error, CLUSTER_MALFORMED_REPLY);
        return KMIP_GENERAL_FAILURE;
    }

    snprintf(ret_name_space, KM_NAME_MAX + 1, "%s", reply->kmip_namespace->key_namespace);
    return KMIP_OK;
}

enum kmip_result kmip_store_level(struct kmip_call *call, unsigned *ret)
{
    Kmw__KmipConnect body = KMW__KMIP_CONNECT__INIT;
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    KM_TRY(send_request(call, km_request_of(&body.base), false /* is_change */, &reply));
    *ret = reply->kmip_namespace->feature_level;
    return KMIP_OK;
}

/* Adds nothing for an empty name. `template` borrows `label`. */
static void add_label(const struct kmip_call *call, ProtobufCBinaryData name,
                      char label[LABEL_SIZE], struct key_template *template)
{
    if (name.len == 0)
        return;

    snprintf(label, LABEL_SIZE, "%s/%.*s", call->caller->name_space, (int)name.len,
             (char *)name.data);
    key_template_add(template, CKA_LABEL, label, strlen(label));
}

/* --- searching --- */

static bool is_in_namespace(const Kmw__Object *key, const char *name_space)
{
    const Kmw__Attr *label = km_attr_find(key->attrs, key->n_attrs, CKA_LABEL);

    return label && km_is_in_namespace(label->value, name_space);
}

static enum kmip_result fetch_page(struct kmip_call *call, struct kmip_search *search)
{
    Kmw__ObjectFind body = KMW__OBJECT_FIND__INIT;
    Kmw__Reply *reply = NULL;
    struct key_template template;
    char label[LABEL_SIZE];

    key_template_init(&template);
    add_label(call, search->name, label, &template);
    if (search->id.len > 0)
        key_template_add(&template, CKA_ID, search->id.data, search->id.len);

    body.template_ = &template.message;
    body.key_namespace = (char *)call->caller->name_space;
    if (search->position > 0) {
        body.after = call->page->objects->objects[search->position - 1]->id;
        body.as_of = call->page->objects->as_of;
    }

    KM_TRY(send_request(call, km_request_of(&body.base), false /* is_change */, &reply));
    kmw__reply__free_unpacked(call->page, NULL);
    call->page = reply;
    search->position = 0;

    if (reply->result_case != KMW__REPLY__RESULT_OBJECTS ||
        (reply->objects->more && reply->objects->n_objects == 0))
        return KMIP_FAIL(call, KMIP_GENERAL_FAILURE, CLUSTER_MALFORMED_REPLY);
    return KMIP_OK;
}

enum kmip_result kmip_store_next(struct kmip_call *call, struct kmip_search *search,
                                 const Kmw__Object **ret)
{
    if (search->position == 0 ||
        (search->position == call->page->objects->n_objects && call->page->objects->more))
        KM_TRY(fetch_page(call, search));

    *ret = NULL;
    if (search->position < call->page->objects->n_objects)
        *ret = call->page->objects->objects[search->position++];

    if (*ret && !is_in_namespace(*ret, call->caller->name_space))
        return KMIP_FAIL(call, KMIP_GENERAL_FAILURE, CLUSTER_MALFORMED_REPLY);
    return KMIP_OK;
}

/* --- changes --- */

/* Returns the date `name` of `draft`, or an absent item. */
static struct ttlv date_of(struct kmip_draft *draft, const char *name)
{
    return kmip_attribute(ttlv_end(&draft->out, 0 /* start */), name);
}

/* The servers derive the key's state from this attribute. A date that has passed is sent as 0, so
 * that it applies at once even if the cluster's clock is behind. */
static void add_date(struct key_template *template, CK_ATTRIBUTE_TYPE type,
                     const struct kmip_draft *draft, struct ttlv date)
{
    const int64_t seconds = MIN(ttlv_number(date, INT64_MAX), (int64_t)KM_DATE_NEVER);

    key_template_add_ulong(template, type, seconds <= draft->date ? 0 : (CK_ULONG)seconds);
}

/* Adds the date `name` if `draft` changes that of call->object, or if the client has set it. The
 * servers' date may differ from the stored attribute after a theft. */
static void add_changed_date(const struct kmip_call *call, struct key_template *template,
                             CK_ATTRIBUTE_TYPE type, struct kmip_draft *draft, const char *name)
{
    const struct ttlv date = date_of(draft, name);

    if (km_bytes_equal(draft->edited, km_text_bytes(name)) ||
        !km_bytes_equal(date.value, kmip_attribute(call->object.stored, name).value))
        add_date(template, type, draft, date);
}

/* Completes `template`, which belongs to `body`, and sends the change. */
static enum kmip_result commit(struct kmip_call *call, ProtobufCMessage *body,
                               struct key_template *template, struct kmip_draft *draft)
{
    char label[LABEL_SIZE];

    if (!ttlv_end(&draft->out, 0 /* start */).tag)
        return KMIP_FAIL(call, KMIP_INVALID_FIELD,
                         "the object's attributes are too long" KM_REMEDY
                         "use Delete Attribute first");

    add_label(call, draft->name, label, template);
    key_template_add(template, CKA_KEYMOOT_KMIP, draft->out.data, draft->out.len);

    enum kmip_result result = send_request(call, km_request_of(body), true /* is_change */, NULL);
    if (call->error.rv != CKR_ACTION_PROHIBITED || draft->name.len == 0)
        return result;

    /* The policy's denials have the same code, so look whether the name is in use. */
    struct kmip_search search = {.name = draft->name};
    const Kmw__Object *other = NULL;
    const bool is_renaming = body->descriptor == &kmw__object_set__descriptor;
    const enum kmip_result conflict = is_renaming ? KMIP_ILLEGAL_OPERATION : KMIP_INVALID_FIELD;

    KM_TRY(kmip_store_next(call, &search, &other));
    if (other && other->state == KMW__KEY_STATE__KEY_DESTROYED)
        return KMIP_FAIL(
            call, conflict,
            "key '%s' keeps its name until it is erased" KM_REMEDY "choose another name", label);
    if (other)
        return KMIP_FAIL(call, conflict,
                         "key '%s' exists already" KM_REMEDY "locate it, or choose another name",
                         label);
    return result;
}

enum kmip_result kmip_store_create(struct kmip_call *call, const struct kmip_new_key *key,
                                   struct kmip_draft *draft)
{
    const bool is_aes = key->is_aes;
    struct key_template template;

    key_template_init(&template);
    key_template_add_ulong(&template, CKA_CLASS, CKO_SECRET_KEY);
    key_template_add_ulong(&template, CKA_KEY_TYPE, is_aes ? CKK_AES : CKK_GENERIC_SECRET);
    key_template_add(&template, CKA_ID, key->id.data, key->id.len);
    key_template_add(&template, CKA_KEYMOOT_KMIP_FORMAT, key->format.data, key->format.len);
    key_template_add_bool(&template, CKA_TOKEN, true);
    key_template_add_bool(&template, CKA_PRIVATE, true);
    key_template_add_bool(&template, CKA_SENSITIVE, key->is_sensitive);
    key_template_add_bool(&template, CKA_EXTRACTABLE, key->is_extractable);
    key_template_add_bool(&template, CKA_ENCRYPT, is_aes && (key->usage_mask & KMIP_MAY_ENCRYPT));
    key_template_add_bool(&template, CKA_DECRYPT, is_aes && (key->usage_mask & KMIP_MAY_DECRYPT));
    key_template_add_bool(&template, CKA_SIGN, false);
    key_template_add_bool(&template, CKA_VERIFY, false);
    key_template_add_bool(&template, CKA_COPYABLE, is_aes); /* see is_secret_data in the server */
    add_date(&template, CKA_KEYMOOT_ACTIVATION, draft, date_of(draft, "Activation Date"));
    add_date(&template, CKA_KEYMOOT_DEACTIVATION, draft, date_of(draft, "Deactivation Date"));

    /* The value may be a password, and a check value would confirm a guess without an export. */
    if (!is_aes)
        key_template_add(&template, CKA_CHECK_VALUE, "", 0);

    if (key->value.data) {
        Kmw__ObjectCreate import = KMW__OBJECT_CREATE__INIT;

        key_template_add(&template, CKA_VALUE, key->value.data, key->value.len);
        import.template_ = &template.message;
        return commit(call, &import.base, &template, draft);
    }

    Kmw__Mechanism mechanism = KMW__MECHANISM__INIT;
    Kmw__KeyGenerate generate = KMW__KEY_GENERATE__INIT;

    key_template_add_ulong(&template, CKA_VALUE_LEN, key->value.len);
    mechanism.type = CKM_AES_KEY_GEN;
    generate.mechanism = &mechanism;
    generate.template_ = &template.message;
    return commit(call, &generate.base, &template, draft);
}

static Kmw__Key reference_of(const struct kmip_call *call)
{
    return key_reference(call->object.key->id, 0 /* version */);
}

enum kmip_result kmip_store_update(struct kmip_call *call, struct kmip_draft *draft)
{
    Kmw__ObjectSet body = KMW__OBJECT_SET__INIT;
    Kmw__Key key = reference_of(call);
    struct key_template template;

    if (km_bytes_equal(draft->name, call->object.name))
        draft->name.len = 0;

    key_template_init(&template);
    if (draft->revocation != KMW__KEY_STATE__KEY_ACTIVE)
        key_template_add_ulong(&template, CKA_KEYMOOT_REVOCATION, draft->revocation);
    else
        add_changed_date(call, &template, CKA_KEYMOOT_DEACTIVATION, draft, "Deactivation Date");
    if (call->object.state == KMIP_PRE_ACTIVE)
        add_changed_date(call, &template, CKA_KEYMOOT_ACTIVATION, draft, "Activation Date");

    body.key = &key;
    body.template_ = &template.message;
    body.expect_version = call->object.key->version;
    return commit(call, &body.base, &template, draft);
}

enum kmip_result kmip_store_destroy(struct kmip_call *call)
{
    uint64_t erase_ms = 0;

    return result_of(call, key_request_destroy(call->caller->login, reference_of(call),
                                               false /* cancels */, &erase_ms, &call->error));
}

/* --- uses --- */

static enum kmip_result refusal_of_export(const struct kmip_call *call)
{
    if (call->minor < 4)
        return KMIP_PERMISSION_DENIED;
    return kmip_has_flag(&call->object, CKA_EXTRACTABLE) ? KMIP_SENSITIVE : KMIP_NOT_EXTRACTABLE;
}

enum kmip_result kmip_store_export(struct kmip_call *call)
{
    Kmw__ObjectGet body = KMW__OBJECT_GET__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    Kmw__Key key = reference_of(call);

    body.key = &key;
    body.with_secrets = true;
    request.export_id = km_random_id(); /* retries share an approval */

    KM_TRY(send_request(call, request, false /* is_change */, &reply));
    if (reply->objects->n_objects != 1)
        return KMIP_FAIL(call, KMIP_GENERAL_FAILURE, CLUSTER_MALFORMED_REPLY);

    const Kmw__Object *object = reply->objects->objects[0];
    const Kmw__Attr *attr = km_attr_find(object->attrs, object->n_attrs, CKA_VALUE);
    if (!attr)
        return KMIP_FAIL(call, refusal_of_export(call),
                         "key %s cannot leave the cluster" KM_REMEDY
                         "use Encrypt and Decrypt, or a key that was created with --readable",
                         call->object.uid);

    ttlv_put_item(call->out, TAG_KEY_MATERIAL,
                  (struct ttlv){TAG_KEY_MATERIAL, TTLV_BYTES, attr->value});
    km_wipe(attr->value.data, attr->value.len);
    return KMIP_OK;
}

enum kmip_result kmip_store_use(struct kmip_call *call, Kmw__CryptoRequest body,
                                ProtobufCBinaryData *ret)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    Kmw__Key key = reference_of(call);

    body.key = &key;

    enum kmip_result result =
        result_of(call, key_request_use(call->caller->login, &body, call->object.key->needs_hsm,
                                        &reply, &call->error));
    if (result == KMIP_INVALID_FIELD)
        return KMIP_CRYPTOGRAPHIC_FAILURE;
    if (result != KMIP_OK)
        return result;

    *ret = reply->use->data;
    reply->use->data = (ProtobufCBinaryData){0};
    return KMIP_OK;
}
