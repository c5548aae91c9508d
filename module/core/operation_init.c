/* SPDX-License-Identifier: Apache-2.0
 *
 * Starts an operation. The same checks apply to all kinds. For an operation that is computed
 * locally, this file also checks the key's dates and state, which a server would check
 * otherwise. Runs under the session's lock.
 */
#include "module/core/operation_init.h"

#include "common/pkcs11/attr.h"
#include "common/pkcs11/param_set.h"
#include "common/util/log.h"
#include "module/core/check.h"
#include "module/core/local.h"
#include "module/core/mechanism.h"
#include "module/core/message_param.h"
#include "module/core/remote.h"
#include "module/core/supported_mechanisms.h"
#include "module/core/token_list.h"

#include <openssl/asn1.h>
#include <string.h>
#include <time.h>

static CK_RV check_key(const struct km_operation_row *row, const struct km_mech *mech,
                       const struct km_cached_object *key)
{
    bool is_pair = km_key_type_is_asymmetric(mech->key_type);

    KM_REQUIRE(key->class == CKO_PUBLIC_KEY || key->class == CKO_PRIVATE_KEY ||
                   key->class == CKO_SECRET_KEY,
               CKR_KEY_HANDLE_INVALID);
    if (!km_mech_accepts_key_type(mech, key->key_type) || (is_pair && key->class != row->key_class))
        return KM_REFUSAL(CKR_KEY_TYPE_INCONSISTENT,
                          "%s needs a key of another type or class for this function", mech->name);
    if (!km_cached_bool(key, row->usage, false))
        return KM_REFUSAL(CKR_KEY_FUNCTION_NOT_PERMITTED,
                          "the key lacks %s; create a key whose template sets it",
                          km_attr_name(row->usage));
    if (!km_attr_allows(km_attr_value_of(key->object, CKA_ALLOWED_MECHANISMS), mech->type))
        return KM_REFUSAL(CKR_MECHANISM_INVALID, "%s is not among the key's CKA_ALLOWED_MECHANISMS",
                          mech->name);

    return CKR_OK;
}

/* Checks CKA_START_DATE and CKA_END_DATE. */
static bool is_within_validity_period(const struct km_cached_object *key,
                                      enum km_operation_kind kind)
{
    bool applies_protection = kind == KM_OP_ENCRYPT || kind == KM_OP_SIGN;

    return km_attr_is_within_dates(km_attr_value_of(key->object, CKA_START_DATE),
                                   km_attr_value_of(key->object, CKA_END_DATE),
                                   (uint64_t)time(NULL) * 1000, applies_protection);
}

CK_RV km_operation_check_state(struct km_session *session, const struct km_operation *op)
{
    KM_CLEANUP(km_cached_object_unrefp) struct km_cached_object *key = NULL;

    if (op->token_key == CK_INVALID_HANDLE)
        return CKR_OK;

    CK_RV rv = km_remote_get_object(session, op->token_key, false /* may_be_stale */, &key);
    KM_REQUIRE(rv != CKR_OBJECT_HANDLE_INVALID, CKR_KEY_HANDLE_INVALID);
    KM_TRY(rv);

    bool is_allowed = key->object->state == KMW__KEY_STATE__KEY_ACTIVE;
    if (km_operation_base_kind(op) == KM_OP_VERIFY || op->kind == KM_OP_VERIFY_RECOVER)
        is_allowed = key->object->may_verify;

    if (!is_allowed)
        km_log(KM_LOG_WARN, "the key is %s",
               key->object->state == KMW__KEY_STATE__KEY_SUSPENDED ? "suspended" : "revoked");
    return is_allowed ? CKR_OK : CKR_KEY_FUNCTION_NOT_PERMITTED;
}

/* Message-based encryption takes its parameter with each message. Here the parameter must be
 * absent or have the right size. */
static CK_RV prepare_param(struct km_operation *op, const CK_MECHANISM *mechanism)
{
    if (op->kind == KM_OP_MESSAGE_ENCRYPT || op->kind == KM_OP_MESSAGE_DECRYPT)
        return km_mechanism_explain(op->mech, km_message_param_check(mechanism));
    return km_mechanism_read(op->mech, mechanism, &op->param);
}

/* A parameter without a flag or context selects Ed25519ctx if CKA_EC_PARAMS is a curve name, and
 * pure Ed25519 if it is an OID (PKCS#11 v3.2 6.3.14). OpenSSL cannot compute the former without a
 * context. Verification takes it for pure Ed25519, with which stored signatures were made. */
static CK_RV check_ed25519_context(const struct km_operation *op, const CK_MECHANISM *mechanism)
{
    const ProtobufCBinaryData *curve = km_attr_value_of(op->key->object, CKA_EC_PARAMS);

    if (mechanism->ulParameterLen == 0 || op->param->is_prehashed || op->param->context.len > 0 ||
        !curve || curve->len == 0 || curve->data[0] != V_ASN1_PRINTABLESTRING)
        return CKR_OK;

    const struct km_param_set *set = km_param_set_find(CKK_EC_EDWARDS, curve->data, curve->len);
    if (set && strcmp(set->name, "ED25519") == 0)
        return KM_REFUSAL(CKR_MECHANISM_PARAM_INVALID,
                          "CKM_EDDSA: this parameter selects Ed25519ctx, which needs a context; "
                          "for Ed25519, pass no parameter");
    return CKR_OK;
}

static bool is_supported(const struct km_mech *mech, CK_FLAGS function)
{
    CK_MECHANISM_INFO info;

    return km_supported_mechanism_info(NULL, mech, &info) == CKR_OK && (info.flags & function);
}

/* The policy may have changed since the servers listed their mechanisms. */
static CK_RV require_support(const struct km_mech *mech, CK_FLAGS function)
{
    if (!is_supported(mech, function))
        KM_TRY(km_tokens_refresh(KM_FETCH_NOW));
    if (is_supported(mech, function))
        return CKR_OK;

    if (mech->digest == CKM_SHA_1)
        return KM_REFUSAL(CKR_MECHANISM_INVALID,
                          "%s: the policy does not allow the algorithm sha1-signatures "
                          "(rule algorithms.allow)",
                          mech->name);
    return KM_REFUSAL(CKR_MECHANISM_INVALID,
                      "the servers or their policy do not offer %s for this function", mech->name);
}

/* For an operation that is computed locally: checks the key's dates and state, and loads it. */
static CK_RV prepare_public_key(struct km_session *session, struct km_operation *op,
                                CK_OBJECT_HANDLE handle)
{
    if (!is_within_validity_period(op->key, km_operation_base_kind(op)))
        return KM_REFUSAL(CKR_KEY_FUNCTION_NOT_PERMITTED,
                          "today is outside the key's CKA_START_DATE and CKA_END_DATE");

    km_module_lock();
    op->token_key = op->key->is_token ? handle : km_object_entry_original(handle);
    km_module_unlock();

    KM_TRY(km_operation_check_state(session, op));
    KM_REQUIRE(km_local_public_key(op->key->object, &op->public_key, NULL) == CKR_OK,
               CKR_KEY_TYPE_INCONSISTENT);
    return CKR_OK;
}

static CK_RV prepare(struct km_session *session, struct km_operation *op,
                     const CK_MECHANISM *mechanism, CK_OBJECT_HANDLE handle)
{
    const struct km_operation_row *row = &km_operation_rows[op->kind];
    bool is_signature = row->base_kind == KM_OP_SIGN || row->base_kind == KM_OP_VERIFY;

    KM_TRY(km_mechanism_find(mechanism, row->flag, &op->mech));
    if (op->kind == KM_OP_DIGEST)
        return km_local_digest(op->mech->md, &op->digest);

    bool is_local = km_local_computes(op->mech, row->base_kind);
    if (!is_local)
        KM_TRY(require_support(op->mech, row->flag));
    CK_RV rv = km_remote_get_object(session, handle, !is_local /* may_be_stale */, &op->key);
    KM_REQUIRE(rv != CKR_OBJECT_HANDLE_INVALID, CKR_KEY_HANDLE_INVALID);
    KM_TRY(rv);
    KM_TRY(check_key(row, op->mech, op->key));
    KM_TRY(prepare_param(op, mechanism));
    op->needs_pin = km_cached_bool(op->key, CKA_ALWAYS_AUTHENTICATE, false);
    if (is_local)
        KM_TRY(prepare_public_key(session, op, handle));
    if (op->mech->scheme == KM_MS_MESSAGE || op->mech->scheme == KM_MS_PREHASH)
        KM_TRY(km_mechanism_explain(op->mech, km_local_check_param(op)));
    if (op->mech->type == CKM_EDDSA && row->base_kind == KM_OP_SIGN)
        KM_TRY(check_ed25519_context(op, mechanism));
    if (is_signature && op->mech->digest != CK_UNAVAILABLE_INFORMATION)
        KM_TRY(km_local_digest(op->mech->md, &op->digest));
    return CKR_OK;
}

CK_RV km_operation_begin(struct km_session *session, enum km_operation_kind kind,
                         const CK_MECHANISM *mechanism, CK_OBJECT_HANDLE key)
{
    struct km_operation *op = &session->operations[kind];

    if (!mechanism) {
        /* With nothing to cancel, a NULL mechanism is an error, as it was before v3.0. */
        KM_REQUIRE(op->is_active, CKR_ARGUMENTS_BAD);
        km_operation_end(op);
        return CKR_OK;
    }

    if (op->is_interrupted)
        km_operation_end(op);

    KM_REQUIRE(!op->is_active, CKR_OPERATION_ACTIVE);
    CK_RV rv = prepare(session, op, mechanism, key);
    if (rv == CKR_OK)
        op->is_active = true;
    else
        km_operation_end(op);
    return rv;
}
