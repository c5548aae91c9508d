/* SPDX-License-Identifier: Apache-2.0
 *
 * Records the class of a new object and looks up that of an existing one. No state; any thread.
 */
#include "server/policy/key_class.h"

#include "common/util/try.h"
#include "common/wire/message.h"

#include <string.h>

static const ProtobufCBinaryData no_label = {0, NULL};

static const ProtobufCBinaryData *current_label(const Kml__Metadata *object)
{
    const ProtobufCBinaryData *label = km_metadata_value(object, CKA_LABEL);

    return label ? label : &no_label;
}

static const ProtobufCBinaryData *first_label(const Kml__Metadata *object)
{
    return object->has_first_label ? &object->first_label : current_label(object);
}

const struct km_key_class *km_class_by_label(const struct km_policy *policy,
                                             const struct km_token *token,
                                             const Kml__Metadata *object)
{
    const ProtobufCBinaryData *label = first_label(object);

    return km_policy_classify(policy, token->label, label->len > 0 ? label->data : (void *)"",
                              label->len);
}

const struct km_key_class *km_class_of(const struct km_policy *policy, const struct km_token *token,
                                       const Kml__Metadata *object)
{
    if (object->scope == KML__METADATA__SCOPE__TEMPORARY)
        return NULL;

    for (size_t i = 0; i < policy->n_classes; i++)
        if (strcmp(policy->classes[i].name, object->key_class) == 0)
            return &policy->classes[i];

    return km_class_by_label(policy, token, object);
}

const char *km_class_name_of(const struct km_policy *policy, const struct km_token *token,
                             const Kml__Metadata *object)
{
    const struct km_key_class *class = km_class_of(policy, token, object);

    return class ? class->name : "";
}

uint64_t km_class_destruction_wait_ms(const struct km_policy *policy, const struct km_token *token,
                                      const Kml__Metadata *object)
{
    if (object->is_session ||
        (object->class_ != CKO_PUBLIC_KEY && !km_metadata_has_sealed_value(object)))
        return 0;

    const struct km_key_class *class = km_class_of(policy, token, object);
    return class ? class->destruction_wait_ms : 0;
}

uint64_t km_class_undo_ms(const struct km_policy *policy, const struct km_token *token,
                          const Kml__Metadata *object)
{
    const struct km_key_class *class = km_class_of(policy, token, object);

    if ((class && class->has_no_wait) || km_class_destruction_wait_ms(policy, token, object) > 0)
        return 0;
    return policy->undo_ms;
}

bool km_class_requires_unique(const struct km_policy *policy, const struct km_token *token,
                              const Kml__Metadata *object)
{
    const struct km_key_class *class = km_class_of(policy, token, object);

    return class && class->require.is_unique && object->class_ != CKO_DATA &&
           object->class_ != CKO_CERTIFICATE;
}

/* Unlike a label, an id does not select a class, so it is unique among all keys of the token. */
bool km_class_needs_unused_id(const struct km_policy *policy, const struct km_token *token,
                              const Kml__Metadata *old, const Kml__Metadata *draft)
{
    const ProtobufCBinaryData *id = km_metadata_value(draft, CKA_ID);

    if (!id || id->len == 0 || draft->is_session || draft->class_ == CKO_CERTIFICATE)
        return false;
    if (old && km_attr_is(km_metadata_find(old, CKA_ID), id))
        return false;

    for (size_t i = 0; i < policy->n_classes; i++)
        if (policy->classes[i].require.is_unique &&
            km_class_covers_token(&policy->classes[i], token->label))
            return true;

    return false;
}

enum km_err km_class_assign(const struct km_policy *policy, const struct km_token *token,
                            Kml__Metadata *draft)
{
    return km_metadata_string(&draft->key_class, km_class_name_of(policy, token, draft));
}

enum km_err km_class_inherit(const Kml__Metadata *source, Kml__Metadata *draft)
{
    const ProtobufCBinaryData *label = first_label(source);

    /* An empty first label that is recorded stays so: the key cannot get a class by a later one. */
    draft->has_first_label = !km_bytes_equal(*label, *current_label(draft)) ||
                             (source->has_first_label && label->len == 0);
    if (!draft->has_first_label)
        label = &no_label;

    KM_TRY(km_metadata_bytes(&draft->first_label, label->data, label->len));
    return km_metadata_string(&draft->key_class, source->key_class);
}

enum km_err km_class_pair(Kml__Metadata *public_key, Kml__Metadata *private_key)
{
    bool has_only_public_label =
        current_label(private_key)->len == 0 && current_label(public_key)->len > 0;
    bool has_only_public_class =
        private_key->key_class[0] == '\0' && public_key->key_class[0] != '\0';

    /* Classify both halves of a pair as permanent if either is a token object. */
    if (public_key->scope != private_key->scope)
        public_key->scope = private_key->scope = KML__METADATA__SCOPE__FULL;

    if (has_only_public_label || has_only_public_class)
        return km_class_inherit(public_key, private_key);

    return km_class_inherit(private_key, public_key);
}
