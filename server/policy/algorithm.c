/* SPDX-License-Identifier: Apache-2.0
 *
 * Applies the policy's `algorithms` section and the algorithms of classes. No state; any thread.
 */
#include "server/policy/algorithm.h"

#include "common/policy/algorithm_table.h"
#include "common/util/clock.h"
#include "common/object/pubkey.h"
#include "server/policy/key_class.h"
#include "server/policy/rules.h"

#include <sys/param.h>

#define RSA_LEGACY_BITS 1024
#define RSA_MODERN_BITS 2048

/* What a request does with an algorithm. A retiring algorithm loses these in this order. */
enum purpose {
    NEW_KEY,
    PROTECT, /* sign, encrypt, wrap, derive */
    PROCESS, /* verify, decrypt, unwrap */
};

/* --- keys --- */

static size_t modulus_bits(const Kml__Metadata *key)
{
    const ProtobufCBinaryData *modulus = km_metadata_value(key, CKA_MODULUS);

    for (size_t i = 0; modulus && i < modulus->len; i++) {
        size_t bits = 8 * (modulus->len - i - 1);

        for (unsigned top = modulus->data[i]; top != 0; top >>= 1)
            bits++;
        if (modulus->data[i] != 0)
            return bits;
    }

    return km_metadata_ulong(key, CKA_MODULUS_BITS, 0);
}

/* Returns NULL for an object that is not a key, and for a draft whose size only the back end will
 * know. */
static const struct km_algorithm *algorithm_of(const Kml__Metadata *key)
{
    CK_KEY_TYPE type = key->key_type;

    if (key->class_ == CKO_SECRET_KEY) {
        bool is_cipher = type == CKK_AES || type == CKK_AES_XTS || type == CKK_CHACHA20;

        return km_algorithm_find(is_cipher ? type : CKK_GENERIC_SECRET,
                                 8 * km_metadata_ulong(key, CKA_VALUE_LEN, 0), "");
    }

    if (key->class_ != CKO_PRIVATE_KEY && key->class_ != CKO_PUBLIC_KEY)
        return NULL;
    if (type == CKK_RSA)
        return km_algorithm_find(type, modulus_bits(key), "");

    const struct km_param_set *param_set = km_metadata_param_set(key);
    return param_set ? km_algorithm_find(type, 0, param_set->name) : NULL;
}

const char *km_algorithm_name_of(const Kml__Metadata *key)
{
    const struct km_algorithm *algorithm = algorithm_of(key);

    return algorithm ? algorithm->name : "";
}

/* --- decisions --- */

static struct km_decision deny(const struct km_algorithm *algorithm, CK_RV rv, const char *rule,
                               const char *reason)
{
    return KM_POLICY_DENY(rv, rule, reason, algorithm->name);
}

/* Returns the `retiring` entry with the earliest date that names the algorithm, or NULL. */
static const struct km_retiring_algorithm *find_retiring(const struct km_policy *policy,
                                                         const struct km_algorithm *algorithm)
{
    const struct km_retiring_algorithm *earliest = NULL;

    for (size_t i = 0; i < policy->n_retiring; i++) {
        const struct km_retiring_algorithm *entry = &policy->retiring[i];

        if (km_algorithm_matches(algorithm, entry->pattern) &&
            (!earliest || entry->until_ms < earliest->until_ms))
            earliest = entry;
    }

    return earliest;
}

static bool class_allows(const struct km_key_class *class, const struct km_algorithm *algorithm)
{
    return !class || class->algorithms.n == 0 ||
           km_algorithm_is_listed(algorithm, &class->algorithms);
}

static struct km_decision check(const struct km_policy *policy,
                                const struct km_algorithm *algorithm, enum purpose purpose,
                                uint64_t now_ms, CK_RV rv)
{
    const struct km_retiring_algorithm *retiring = find_retiring(policy, algorithm);

    if (retiring && purpose == NEW_KEY)
        return deny(algorithm, rv, "algorithms.retiring",
                    "the policy allows no new keys of the algorithm");
    if (retiring && purpose == PROTECT && now_ms >= retiring->until_ms)
        return deny(algorithm, rv, "algorithms.retiring",
                    "the policy allows only old data to be processed with the algorithm");
    if (!retiring && !km_algorithm_is_listed(algorithm, &policy->algorithms))
        return deny(algorithm, rv, "algorithms.allow", "the policy does not allow the algorithm");

    return KM_ALLOW;
}

static struct km_decision check_class(const struct km_policy *policy,
                                      const struct km_policy_request *request,
                                      const Kml__Metadata *key,
                                      const struct km_algorithm *algorithm, CK_RV rv)
{
    /* A class of EC keys need not list the session keys that ECDH derives from them. */
    if (key->is_session && !algorithm->is_legacy)
        return KM_ALLOW;

    const struct km_key_class *class = key->scope == KML__METADATA__SCOPE__TEMPORARY
                                           ? km_class_by_label(policy, request->token, key)
                                           : km_class_of(policy, request->token, key);
    if (!class_allows(class, algorithm))
        return deny(algorithm, rv, "classes.algorithms",
                    "the key's class does not allow the algorithm");

    return KM_ALLOW;
}

static struct km_decision check_key(const struct km_policy *policy,
                                    const struct km_policy_request *request,
                                    const Kml__Metadata *key, enum purpose purpose, uint64_t now_ms)
{
    const struct km_algorithm *algorithm = algorithm_of(key);
    CK_RV rv = CKR_KEY_FUNCTION_NOT_PERMITTED;

    if (!algorithm)
        return KM_ALLOW;
    if (purpose == NEW_KEY)
        rv = request->operation == KM_OPERATION_UNWRAP ? CKR_WRAPPED_KEY_LEN_RANGE
                                                       : CKR_KEY_SIZE_RANGE;

    KM_RETURN_IF_DENIED(check(policy, algorithm, purpose, now_ms, rv));
    return check_class(policy, request, key, algorithm, rv);
}

static bool signs_with_sha1(const struct km_policy_request *request)
{
    if (km_operation_function(request->operation) != CKF_SIGN)
        return false;

    return request->mech->digest == CKM_SHA_1 ||
           (request->mech->scheme == KM_MS_PSS && request->param->hash == CKM_SHA_1);
}

struct km_decision km_algorithm_decide_use(const struct km_policy *policy,
                                           const struct km_policy_request *request,
                                           bool applies_protection, uint64_t now_ms)
{
    enum purpose purpose = applies_protection ? PROTECT : PROCESS;

    /* Applications verify the signatures of old certificates. */
    if (request->operation == KM_OPERATION_VERIFY &&
        request->key->metadata->class_ == CKO_PUBLIC_KEY)
        return KM_ALLOW;

    if (signs_with_sha1(request)) {
        CK_RV rv = request->mech->digest == CKM_SHA_1 ? CKR_MECHANISM_INVALID
                                                      : CKR_MECHANISM_PARAM_INVALID;

        KM_RETURN_IF_DENIED(check(policy, &km_sha1_signatures, PROTECT, now_ms, rv));
        KM_RETURN_IF_DENIED(
            check_class(policy, request, request->key->metadata, &km_sha1_signatures, rv));
    }

    if (request->other)
        KM_RETURN_IF_DENIED(check_key(policy, request, request->other->metadata, purpose, now_ms));

    return check_key(policy, request, request->key->metadata, purpose, now_ms);
}

struct km_decision km_algorithm_decide_drafts(const struct km_policy *policy,
                                              const struct km_policy_request *request,
                                              uint64_t now_ms)
{
    bool is_copy = request->operation == KM_OPERATION_OBJECT_COPY;

    if (request->operation == KM_OPERATION_OBJECT_SET && !km_request_changes_class(policy, request))
        return KM_ALLOW;
    if (is_copy && !request->key->metadata->is_session)
        return KM_ALLOW;
    if (request->made)
        return check_key(policy, request, request->made, NEW_KEY, now_ms);

    for (size_t i = 0; i < request->n_drafts; i++) {
        const Kml__Metadata *draft = request->drafts[i];

        /* Until a pair is generated, only its public key has a size. */
        if (km_metadata_is_secret_or_private_key(draft) || request->n_drafts > 1)
            KM_RETURN_IF_DENIED(check_key(policy, request, draft, NEW_KEY, now_ms));
    }

    return KM_ALLOW;
}

void km_algorithm_limit_mechanism(const struct km_policy *policy, const struct km_mech *mech,
                                  uint64_t now_ms, CK_MECHANISM_INFO *info)
{
    const struct km_algorithm *small_rsa = km_algorithm_find(CKK_RSA, RSA_LEGACY_BITS, "");
    enum purpose purpose = (mech->flags & CKF_GENERATE_KEY_PAIR) ? NEW_KEY : PROTECT;

    if (mech->digest == CKM_SHA_1 &&
        check(policy, &km_sha1_signatures, PROTECT, now_ms, CKR_MECHANISM_INVALID).rv != CKR_OK)
        info->flags &= ~CKF_SIGN;

    if (mech->key_type == CKK_RSA &&
        check(policy, small_rsa, purpose, now_ms, CKR_KEY_SIZE_RANGE).rv != CKR_OK)
        info->ulMinKeySize = MAX(info->ulMinKeySize, RSA_MODERN_BITS);
}

/* --- compliance --- */

uint64_t km_algorithm_retires_ms(const struct km_policy *policy, const struct km_key_class *class,
                                 const Kml__Metadata *key, uint64_t now_ms)
{
    const struct km_algorithm *algorithm = algorithm_of(key);

    if (!algorithm || !class_allows(class, algorithm))
        return 0;

    const struct km_retiring_algorithm *retiring = find_retiring(policy, algorithm);
    return retiring && now_ms < retiring->until_ms ? retiring->until_ms : 0;
}

bool km_algorithm_complies(const struct km_policy *policy, const struct km_key_class *class,
                           const Kml__Metadata *key, uint64_t now_ms, struct km_error *error)
{
    const struct km_algorithm *algorithm = algorithm_of(key);
    char last_day[KM_UTC_TEXT_MAX];

    if (!algorithm)
        return true;

    const struct km_retiring_algorithm *retiring = find_retiring(policy, algorithm);

    if (!class_allows(class, algorithm))
        km_error_set(error, "the class does not allow %s", algorithm->name);
    else if (retiring)
        km_error_set(error, "%s %s on %s", algorithm->name,
                     now_ms < retiring->until_ms ? "retires" : "was retired",
                     km_utc_format_date(retiring->until_ms - 1, last_day));
    else if (!km_algorithm_is_listed(algorithm, &policy->algorithms))
        km_error_set(error, "the policy does not allow %s", algorithm->name);
    else
        return true;

    return false;
}
