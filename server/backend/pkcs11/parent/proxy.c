/* SPDX-License-Identifier: Apache-2.0
 *
 * The calling side of the PKCS#11 proxy. The library controls the child, so no length in a
 * result is used before it has been compared with the caller's buffer. One thread.
 */
#include "server/backend/pkcs11/parent/proxy.h"

#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/backend/pkcs11/token/library.h"
#include "server/backend/process/channel.h"
#include "server/backend/process/child_spawn.h"

#include <assert.h>
#include <errno.h>
#include <signal.h>
#include <string.h>

#define ATTRIBUTES_MAX (4 * KM_TEMPLATE_MAX) /* per call, including nested ones */

/* Global, because PKCS#11 functions have no context argument. */
static struct km_ipc_channel channel = {.fd = -1};
static struct km_child child;
static volatile sig_atomic_t is_login_unanswered;

/* The arguments of any function. See ProxyCall in hsm.proto. */
struct arguments {
    Kmh__ProxyCall__Function function;
    CK_ULONG handle;
    CK_ULONG first;
    CK_ULONG second;
    CK_MECHANISM *mechanism;
    CK_BYTE *input;
    CK_ULONG input_len;
    CK_ATTRIBUTE *attrs;
    CK_ULONG n_attrs;
    CK_ATTRIBUTE *private_attrs;
    CK_ULONG n_private_attrs;

    void *output;
    size_t item_size;
    CK_ULONG *n_items; /* the capacity of `output`, then its length; NULL: one item */
};

#define CALL(name, ...) \
    call(&(struct arguments){.function = KMH__PROXY_CALL__FUNCTION__##name, __VA_ARGS__})
#define OUTPUT(pointer) .output = (pointer), .item_size = sizeof(*(pointer))

struct attribute_storage {
    Kmh__ProxyAttribute items[ATTRIBUTES_MAX];
    Kmh__ProxyAttribute *pointers[ATTRIBUTES_MAX];
    size_t n;
};

static bool is_template(CK_ATTRIBUTE_TYPE type)
{
    return type == CKA_WRAP_TEMPLATE || type == CKA_UNWRAP_TEMPLATE || type == CKA_DERIVE_TEMPLATE;
}

/* The buffers of a query are uninitialized memory of this process, so only their sizes are sent. */
static Kmh__ProxyAttribute **encode_template(struct attribute_storage *storage,
                                             const CK_ATTRIBUTE *attrs, size_t n, bool is_query)
{
    size_t start = storage->n;

    assert(n <= ATTRIBUTES_MAX - start);
    storage->n += n;

    for (size_t i = 0; i < n; i++) {
        Kmh__ProxyAttribute *item = &storage->items[start + i];

        storage->pointers[start + i] = item;
        kmh__proxy_attribute__init(item);
        item->type = attrs[i].type;
        if (!attrs[i].pValue)
            continue;

        if (is_template(attrs[i].type)) {
            assert(!is_query);
            item->n_nested = attrs[i].ulValueLen / sizeof(CK_ATTRIBUTE);
            item->nested = encode_template(storage, attrs[i].pValue, item->n_nested, is_query);
        } else if (is_query) {
            item->len = attrs[i].ulValueLen;
        } else {
            item->value = km_bytes(attrs[i].pValue, attrs[i].ulValueLen);
        }
    }

    return storage->pointers + start;
}

static bool copy_attributes(const struct arguments *args, const Kmh__ProxyResult *result)
{
    if (result->n_attrs != args->n_attrs)
        return false;

    for (size_t i = 0; i < args->n_attrs; i++) {
        const Kmh__ProxyAttribute *from = result->attrs[i];
        CK_ATTRIBUTE *to = &args->attrs[i];
        bool is_unavailable = result->rv != CKR_OK && from->len == CK_UNAVAILABLE_INFORMATION;

        if (to->pValue && from->len > 0 && !is_unavailable) {
            if (from->len > to->ulValueLen || from->len != from->value.len)
                return false;
            memcpy(to->pValue, from->value.data, from->len);
        }

        to->ulValueLen = from->len;
    }

    return true;
}

static bool copy_output(const struct arguments *args, CK_ULONG capacity,
                        const Kmh__ProxyResult *result)
{
    CK_ULONG n_items = args->n_items ? result->n_items : 1;

    if (result->rv != CKR_OK)
        return true;

    if (args->output && n_items > 0) {
        if (n_items > capacity || result->output.len != n_items * args->item_size)
            return false;
        memcpy(args->output, result->output.data, result->output.len);
    }

    if (args->n_items)
        *args->n_items = n_items;
    return true;
}

static CK_RV call(const struct arguments *args)
{
    bool is_query = args->function == KMH__PROXY_CALL__FUNCTION__GET_ATTRIBUTE_VALUE;
    struct attribute_storage storage = {.n = 0};
    Kmh__ProxyCall request = KMH__PROXY_CALL__INIT;

    request.function = args->function;
    request.handle = args->handle;
    request.first = args->first;
    request.second = args->second;
    request.input = km_bytes(args->input, args->input_len);
    request.attrs = encode_template(&storage, args->attrs, args->n_attrs, is_query);
    request.n_attrs = args->n_attrs;
    request.private_attrs =
        encode_template(&storage, args->private_attrs, args->n_private_attrs, is_query);
    request.n_private_attrs = args->n_private_attrs;
    if (args->mechanism) {
        request.mechanism = args->mechanism->mechanism;
        request.parameter = km_bytes(args->mechanism->pParameter, args->mechanism->ulParameterLen);
    }

    if (args->output) {
        request.item_size = args->item_size;
        request.capacity = args->n_items ? *args->n_items : 1;
    }

    if (args->function == KMH__PROXY_CALL__FUNCTION__LOGIN)
        is_login_unanswered = true;

    if (km_ipc_send(&channel, &request.base) != KM_OK)
        return CKR_DEVICE_REMOVED;

    Kmh__ProxyResult *result = km_ipc_next(&channel, &kmh__proxy_result__descriptor);
    if (!result)
        return CKR_DEVICE_REMOVED;
    is_login_unanswered = false;

    bool is_valid =
        is_query ? copy_attributes(args, result) : copy_output(args, request.capacity, result);
    CK_RV rv = is_valid ? result->rv : CKR_DEVICE_ERROR;

    km_wipe(result->output.data, result->output.len); /* may be a storage key */
    kmh__proxy_result__free_unpacked(result, NULL);
    return rv;
}

/* --- the functions --- */

static CK_RV proxy_initialize(void *args)
{
    return CALL(INITIALIZE, .first = ((CK_C_INITIALIZE_ARGS *)args)->flags);
}

static CK_RV proxy_finalize(void *reserved)
{
    (void)reserved;
    return CALL(FINALIZE, .handle = 0);
}

static CK_RV proxy_get_slot_list(CK_BBOOL has_token, CK_SLOT_ID *ret, CK_ULONG *ret_n)
{
    return CALL(GET_SLOT_LIST, .first = has_token, OUTPUT(ret), .n_items = ret_n);
}

static CK_RV proxy_get_token_info(CK_SLOT_ID slot, CK_TOKEN_INFO *ret)
{
    return CALL(GET_TOKEN_INFO, .handle = slot, OUTPUT(ret));
}

static CK_RV proxy_open_session(CK_SLOT_ID slot, CK_FLAGS flags, void *application,
                                CK_NOTIFY notify, CK_SESSION_HANDLE *ret)
{
    assert(!application && !notify);
    return CALL(OPEN_SESSION, .handle = slot, .first = flags, OUTPUT(ret));
}

static CK_RV proxy_close_session(CK_SESSION_HANDLE session)
{
    return CALL(CLOSE_SESSION, .handle = session);
}

static CK_RV proxy_close_all_sessions(CK_SLOT_ID slot)
{
    return CALL(CLOSE_ALL_SESSIONS, .handle = slot);
}

static CK_RV proxy_login(CK_SESSION_HANDLE session, CK_USER_TYPE user, CK_UTF8CHAR *pin,
                         CK_ULONG len)
{
    return CALL(LOGIN, .handle = session, .first = user, .input = pin, .input_len = len);
}

static CK_RV proxy_logout(CK_SESSION_HANDLE session)
{
    return CALL(LOGOUT, .handle = session);
}

static CK_RV proxy_create_object(CK_SESSION_HANDLE session, CK_ATTRIBUTE *attrs, CK_ULONG n,
                                 CK_OBJECT_HANDLE *ret)
{
    return CALL(CREATE_OBJECT, .handle = session, .attrs = attrs, .n_attrs = n, OUTPUT(ret));
}

static CK_RV proxy_destroy_object(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE object)
{
    return CALL(DESTROY_OBJECT, .handle = session, .first = object);
}

static CK_RV proxy_get_attribute_value(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE object,
                                       CK_ATTRIBUTE *attrs, CK_ULONG n)
{
    return CALL(GET_ATTRIBUTE_VALUE, .handle = session, .first = object, .attrs = attrs,
                .n_attrs = n);
}

static CK_RV proxy_find_objects_init(CK_SESSION_HANDLE session, CK_ATTRIBUTE *attrs, CK_ULONG n)
{
    return CALL(FIND_OBJECTS_INIT, .handle = session, .attrs = attrs, .n_attrs = n);
}

static CK_RV proxy_find_objects(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE *ret, CK_ULONG max,
                                CK_ULONG *ret_n)
{
    CK_ULONG n = max;

    KM_TRY(CALL(FIND_OBJECTS, .handle = session, OUTPUT(ret), .n_items = &n));

    *ret_n = n;
    return CKR_OK;
}

static CK_RV proxy_find_objects_final(CK_SESSION_HANDLE session)
{
    return CALL(FIND_OBJECTS_FINAL, .handle = session);
}

static CK_RV proxy_sign_init(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism,
                             CK_OBJECT_HANDLE key)
{
    return CALL(SIGN_INIT, .handle = session, .mechanism = mechanism, .first = key);
}

static CK_RV proxy_sign(CK_SESSION_HANDLE session, CK_BYTE *input, CK_ULONG len, CK_BYTE *ret,
                        CK_ULONG *ret_len)
{
    return CALL(SIGN, .handle = session, .input = input, .input_len = len, OUTPUT(ret),
                .n_items = ret_len);
}

static CK_RV proxy_encrypt_init(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism,
                                CK_OBJECT_HANDLE key)
{
    return CALL(ENCRYPT_INIT, .handle = session, .mechanism = mechanism, .first = key);
}

static CK_RV proxy_encrypt(CK_SESSION_HANDLE session, CK_BYTE *input, CK_ULONG len, CK_BYTE *ret,
                           CK_ULONG *ret_len)
{
    return CALL(ENCRYPT, .handle = session, .input = input, .input_len = len, OUTPUT(ret),
                .n_items = ret_len);
}

static CK_RV proxy_decrypt_init(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism,
                                CK_OBJECT_HANDLE key)
{
    return CALL(DECRYPT_INIT, .handle = session, .mechanism = mechanism, .first = key);
}

static CK_RV proxy_decrypt(CK_SESSION_HANDLE session, CK_BYTE *input, CK_ULONG len, CK_BYTE *ret,
                           CK_ULONG *ret_len)
{
    return CALL(DECRYPT, .handle = session, .input = input, .input_len = len, OUTPUT(ret),
                .n_items = ret_len);
}

static CK_RV proxy_generate_key(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism,
                                CK_ATTRIBUTE *attrs, CK_ULONG n, CK_OBJECT_HANDLE *ret)
{
    return CALL(GENERATE_KEY, .handle = session, .mechanism = mechanism, .attrs = attrs,
                .n_attrs = n, OUTPUT(ret));
}

static CK_RV proxy_generate_key_pair(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism,
                                     CK_ATTRIBUTE *attrs, CK_ULONG n, CK_ATTRIBUTE *private_attrs,
                                     CK_ULONG n_private, CK_OBJECT_HANDLE *ret_public,
                                     CK_OBJECT_HANDLE *ret_private)
{
    CK_OBJECT_HANDLE pair[2] = {KM_NO_OBJECT, KM_NO_OBJECT};
    CK_RV rv = CALL(GENERATE_KEY_PAIR, .handle = session, .mechanism = mechanism, .attrs = attrs,
                    .n_attrs = n, .private_attrs = private_attrs, .n_private_attrs = n_private,
                    OUTPUT(&pair));

    *ret_public = pair[0];
    *ret_private = pair[1];
    return rv;
}

static CK_RV proxy_wrap_key(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism,
                            CK_OBJECT_HANDLE wrapping_key, CK_OBJECT_HANDLE key, CK_BYTE *ret,
                            CK_ULONG *ret_len)
{
    return CALL(WRAP_KEY, .handle = session, .mechanism = mechanism, .first = wrapping_key,
                .second = key, OUTPUT(ret), .n_items = ret_len);
}

static CK_RV proxy_unwrap_key(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism,
                              CK_OBJECT_HANDLE key, CK_BYTE *input, CK_ULONG len,
                              CK_ATTRIBUTE *attrs, CK_ULONG n, CK_OBJECT_HANDLE *ret)
{
    return CALL(UNWRAP_KEY, .handle = session, .mechanism = mechanism, .first = key, .input = input,
                .input_len = len, .attrs = attrs, .n_attrs = n, OUTPUT(ret));
}

static CK_FUNCTION_LIST functions = {
    .C_Initialize = proxy_initialize,
    .C_Finalize = proxy_finalize,
    .C_GetSlotList = proxy_get_slot_list,
    .C_GetTokenInfo = proxy_get_token_info,
    .C_OpenSession = proxy_open_session,
    .C_CloseSession = proxy_close_session,
    .C_CloseAllSessions = proxy_close_all_sessions,
    .C_Login = proxy_login,
    .C_Logout = proxy_logout,
    .C_CreateObject = proxy_create_object,
    .C_DestroyObject = proxy_destroy_object,
    .C_GetAttributeValue = proxy_get_attribute_value,
    .C_FindObjectsInit = proxy_find_objects_init,
    .C_FindObjects = proxy_find_objects,
    .C_FindObjectsFinal = proxy_find_objects_final,
    .C_SignInit = proxy_sign_init,
    .C_Sign = proxy_sign,
    .C_EncryptInit = proxy_encrypt_init,
    .C_Encrypt = proxy_encrypt,
    .C_DecryptInit = proxy_decrypt_init,
    .C_Decrypt = proxy_decrypt,
    .C_GenerateKey = proxy_generate_key,
    .C_GenerateKeyPair = proxy_generate_key_pair,
    .C_WrapKey = proxy_wrap_key,
    .C_UnwrapKey = proxy_unwrap_key,
};

/* --- the child --- */

enum km_err km_proxy_open(const struct km_hsm_conf *conf, CK_FUNCTION_LIST **ret,
                          struct km_error *error)
{
    KM_CLEANUP(km_message_freep) Kmh__Conf *settings = km_child_conf(conf);
    int rc = ENOMEM;

    assert(child.pid == 0);
    KM_TRY(km_hsm_program_open(error));
    if (settings) {
        settings->is_proxy = true;
        rc = km_child_spawn(settings, 1, &channel, &child);
    }
    if (rc != 0)
        return km_fail(error, KM_ERR_IO, "cannot start a process for the HSM's library: %s",
                       strerror(rc));

    KM_CLEANUP(km_message_freep) Kmh__Reply *reply = km_ipc_next(&channel, &kmh__reply__descriptor);
    if (!reply)
        return km_fail(error, KM_ERR_IO,
                       "%s: the library crashed or exited while it was being loaded",
                       conf->library);
    if (reply->result != KM_BE_OK) {
        km_error_assign(error, reply->reason, reply->remedy);
        return KM_ERR_CONF;
    }

    *ret = &functions;
    return KM_OK;
}

bool km_proxy_is_login_unanswered(void)
{
    return is_login_unanswered;
}

void km_proxy_close(void)
{
    km_child_end(&child, channel.fd);
    km_ipc_fini(&channel);
}
