/* SPDX-License-Identifier: Apache-2.0
 *
 * The conditions for changing a key's current version. They hold for a rotation, whether a user or
 * the schedule asks for it, and for a promotion. Runs on the call's thread.
 */
#include "server/service/objects/promotion.h"

#include "common/object/metadata.h"
#include "server/policy/rotation.h"
#include "server/service/state/state_private.h"
#include "server/store/store_certificate.h"

#include <sys/param.h>

#define GUARDED_LEVEL 2 /* the feature level from which the conditions apply */

static bool is_guarded(const struct km_call *call)
{
    return km_store_feature_level(call->service->store) >= GUARDED_LEVEL;
}

/* What a version's certificate is for. If two versions differ, the later value counts. */
enum purpose { NO_CERTIFICATE, FOR_SIGNING, FOR_DATA };

/* Here and below, `version` may be NULL. */
static enum purpose purpose_of(const struct km_call *call, const struct km_resolved_object *version)
{
    KM_CLEANUP(km_object_unrefp) const struct km_object *certificate = NULL;

    if (version && version->stored)
        certificate = km_store_key_certificate(call->service->store, version->stored);
    if (!certificate)
        return NO_CERTIFICATE;

    return km_certificate_is_for_data(km_store_certificate_value(certificate)) ? FOR_DATA
                                                                               : FOR_SIGNING;
}

static bool has_certificate(const struct km_call *call, const struct km_resolved_object *version)
{
    return purpose_of(call, version) != NO_CERTIFICATE;
}

/* What a key has done counts for more than what its certificate says. TLS's RSA key exchange counts
 * too, because it is the same request as the decryption of stored data. */
static bool has_processed_data(const struct km_call *call, const struct km_resolved_object *version)
{
    return version && version->stored &&
           km_store_has_processed_data(call->service->store, version->stored->id);
}

static bool is_backed_up(const struct km_call *call, const struct km_resolved_object *version)
{
    if (!version || !version->stored)
        return false;

    return version->policy_object.metadata->is_restored ||
           km_store_is_backed_up(call->service->store, version->stored);
}

static const Kml__Metadata *metadata_of(const struct km_resolved_object *current,
                                        const struct km_resolved_object *next)
{
    return next ? next->policy_object.metadata : current->policy_object.metadata;
}

bool km_promotion_protects_data(const struct km_call *call,
                                const struct km_resolved_object *current,
                                const struct km_resolved_object *next)
{
    enum purpose before = purpose_of(call, current);
    enum purpose after = purpose_of(call, next);
    bool is_for_signing = MAX(before, after) == FOR_SIGNING && !has_processed_data(call, current) &&
                          !has_processed_data(call, next);

    return km_rotation_protects_data(metadata_of(current, next), is_for_signing);
}

/* Data may have been encrypted to the public key and not yet been decrypted, which no server sees.
 */
bool km_promotion_only_signs(const struct km_call *call, const struct km_resolved_object *current,
                             const struct km_resolved_object *next)
{
    return km_store_feature_level(call->service->store) >= 3 &&
           km_rotation_wrong_result(metadata_of(current, next)) &&
           !km_promotion_protects_data(call, current, next);
}

/* A version that is out of use takes no new data, so waiting would only stop the applications. */
static bool keeps_new_data_safe(const struct km_call *call,
                                const struct km_resolved_object *current)
{
    return is_guarded(call) && is_backed_up(call, current) &&
           !(current->policy_object.restrictions & KM_OUT_OF_USE);
}

bool km_promotion_needs_backup(const struct km_call *call, const struct km_resolved_object *current,
                               const struct km_resolved_object *next)
{
    return keeps_new_data_safe(call, current) && !is_backed_up(call, next) &&
           km_promotion_protects_data(call, current, next);
}

bool km_promotion_of_secret_needs_backup(const struct km_call *call,
                                         const struct km_resolved_object *current,
                                         const Kmw__SecretFormat *format)
{
    /* Random bytes may be an encryption key. Alphanumeric characters are a password. */
    if (!format || format->alphabet == KMW__SECRET_FORMAT__ALPHABET__ALPHANUMERIC)
        return false;

    return keeps_new_data_safe(call, current);
}

bool km_promotion_may_end_wait(const struct km_call *call, const struct km_key_class *class)
{
    return km_store_feature_level(call->service->store) >= 3 &&
           !(class && class->rotation.needs_backup);
}

const char *km_promotion_harm_to_data(const struct km_call *call,
                                      const struct km_resolved_object *current,
                                      const struct km_resolved_object *next)
{
    if (!is_guarded(call) || !km_promotion_protects_data(call, current, next))
        return NULL;
    return km_rotation_wrong_result(metadata_of(current, next));
}

/* OpenSSL's provider and engine find a key again in each new worker process: by its id, or else by
 * its label. */
static bool is_found_only_by_label(const struct km_resolved_object *version)
{
    if (!version->stored || version->stored->class != CKO_PRIVATE_KEY ||
        version->policy_object.restrictions != 0)
        return false;

    const ProtobufCBinaryData *id = km_metadata_value(version->policy_object.metadata, CKA_ID);

    return !id || id->len == 0;
}

struct km_harm km_promotion_harm(const struct km_call *call,
                                 const struct km_resolved_object *current,
                                 const struct km_resolved_object *next)
{
    const char *effect = km_promotion_harm_to_data(call, current, next);

    if (effect)
        return (struct km_harm){effect, "create a new key instead"};

    if (is_guarded(call) && has_certificate(call, current) && !has_certificate(call, next))
        return (struct km_harm){"Java, NSS and others would no longer find the key's certificate",
                                "first import one for this version"};

    /* No server with a certificate changes to a version that does not exist yet. */
    if (next && is_found_only_by_label(current))
        return (struct km_harm){"the current version has no CKA_ID, so running servers would get "
                                "the wrong key",
                                "stop them and give it an id"};

    return (struct km_harm){0};
}
