/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds, generates and destroys key sets, and computes MACs with them. Private and secret keys have
 * separate KEKs, because a KEK whose unwrap template requires a private key cannot be tricked into
 * unwrapping one as a readable secret. Extractable keys have their own KEKs, so that the unwrap
 * templates of the others can forbid extraction. No state; any thread.
 */
#include "server/backend/pkcs11/token/keyset.h"

#include "common/util/sha256.h"
#include "common/util/try.h"
#include "server/backend/builtin/crypto.h"

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define LABEL_FORMAT "keymoot %s %u %s" /* cluster, number, role */
#define MAC_RSA_BITS 2048
#define SIGNATURE_MAX 512
#define NSHIELD_SHA256_HMAC_KEY_GEN 0xde436997UL

static const struct {
    const char *name;
    CK_OBJECT_CLASS unwraps; /* 0 if the key is not a KEK */
    bool is_open;            /* keys that it unwraps can be wrapped again */
    bool wraps;
} roles[KM_KR_COUNT] = {
    [KM_KR_PRIVATE] = {"private", CKO_PRIVATE_KEY, false, true},
    [KM_KR_SECRET] = {"secret", CKO_SECRET_KEY, false, true},
    [KM_KR_PRIVATE_OPEN] = {"private-open", CKO_PRIVATE_KEY, true, true},
    [KM_KR_SECRET_OPEN] = {"secret-open", CKO_SECRET_KEY, true, true},
    [KM_KR_MAC] = {"mac", 0, false, false},
    [KM_KR_PRIVATE_TWIN] = {"private-twin", CKO_PRIVATE_KEY, true, false},
    [KM_KR_SECRET_TWIN] = {"secret-twin", CKO_SECRET_KEY, true, false},
};

static const struct {
    CK_OBJECT_CLASS class;
    CK_KEY_TYPE type;
    CK_MECHANISM_TYPE generator;
    CK_MECHANISM_TYPE signs;
    bool has_len; /* CKA_VALUE_LEN */
} macs[] = {
    [KM_HSM_MAC_GENERIC] = {CKO_SECRET_KEY, CKK_GENERIC_SECRET, CKM_GENERIC_SECRET_KEY_GEN,
                            CKM_SHA256_HMAC, true},
    [KM_HSM_MAC_TYPED] = {CKO_SECRET_KEY, CKK_SHA256_HMAC, CKM_GENERIC_SECRET_KEY_GEN,
                          CKM_SHA256_HMAC, false},
    [KM_HSM_MAC_RSA] = {CKO_PRIVATE_KEY, CKK_RSA, CKM_RSA_PKCS_KEY_PAIR_GEN, CKM_RSA_PKCS, false},
    [KM_HSM_MAC_NSHIELD] = {CKO_SECRET_KEY, CKK_SHA256_HMAC, NSHIELD_SHA256_HMAC_KEY_GEN,
                            CKM_SHA256_HMAC, true},
};

void km_keyset_template(const struct km_hsm_conf *conf, enum km_keyset_role role, unsigned number,
                        bool can_leave, struct km_attrs *ret)
{
    bool is_kek = roles[role].unwraps != 0;
    struct km_attrs unwrap = {.n = 0};

    km_attrs_ulong(ret, CKA_CLASS, is_kek ? CKO_SECRET_KEY : macs[conf->quirks.mac].class);
    km_attrs_ulong(ret, CKA_KEY_TYPE, is_kek ? CKK_AES : macs[conf->quirks.mac].type);
    km_attrs_text(ret, CKA_LABEL, LABEL_FORMAT, conf->cluster, number, roles[role].name);
    /* Some HSMs refuse a second key with the same id, and NSS replaces the first one. */
    km_attrs_text(ret, CKA_ID, "keymoot:%s:%u:%s", conf->cluster, number, roles[role].name);
    km_attrs_bool(ret, CKA_TOKEN, true);
    km_attrs_bool(ret, CKA_PRIVATE, true);
    km_attrs_bool(ret, CKA_SENSITIVE, true);
    km_attrs_bool(ret, CKA_EXTRACTABLE, can_leave);
    km_attrs_bool(ret, CKA_SIGN, !is_kek);
    if (conf->quirks.mode == KM_HSM_NATIVE) /* some of these HSMs reject unknown attributes */
        return;

    km_attrs_bool(ret, CKA_WRAP, roles[role].wraps);
    km_attrs_bool(ret, CKA_UNWRAP, is_kek);
    km_attrs_bool(ret, CKA_VERIFY, !is_kek);
    km_attrs_bool(ret, CKA_ENCRYPT, false);
    km_attrs_bool(ret, CKA_DECRYPT, false);
    km_attrs_bool(ret, CKA_DERIVE, false);
    km_attrs_ulong(ret, CKA_ALLOWED_MECHANISMS,
                   is_kek ? conf->quirks.wrap_mechanism : CKM_SHA256_HMAC);
    km_attrs_bool(ret, CKA_WRAP_WITH_TRUSTED, true);
    if (!is_kek)
        return;

    km_attrs_ulong(&unwrap, CKA_CLASS, roles[role].unwraps);
    km_attrs_bool(&unwrap, CKA_SENSITIVE, true);
    km_attrs_bool(&unwrap, CKA_EXTRACTABLE, roles[role].is_open);
    km_attrs_nest(ret, CKA_UNWRAP_TEMPLATE, &unwrap);
}

const char *km_keyset_role_name(enum km_keyset_role role)
{
    return roles[role].name;
}

enum km_keyset_role km_keyset_original_role(enum km_keyset_role role)
{
    if (role == KM_KR_PRIVATE_TWIN)
        return KM_KR_PRIVATE;
    return role == KM_KR_SECRET_TWIN ? KM_KR_SECRET : role;
}

/* --- finding --- */

/* Parses "keymoot CLUSTER NUMBER ROLE". */
static bool parse_label(const struct km_hsm_conf *conf, const char *label,
                        struct km_keyset_key *key)
{
    char name[32];
    char prefix[96];
    int prefix_len = snprintf(prefix, sizeof(prefix), "keymoot %s ", conf->cluster);

    if (strncmp(label, prefix, (size_t)prefix_len) != 0 ||
        sscanf(label + prefix_len, "%9u %31s", &key->number, name) != 2 || key->number == 0)
        return false;

    for (key->role = 0; key->role < KM_KR_COUNT; key->role++)
        if (strcmp(name, roles[key->role].name) == 0)
            return true;

    return false;
}

/* Adds the object to `sets` if it has the label of a key set's key. */
static CK_RV add_key(struct km_library *library, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE handle,
                     struct km_keysets *sets)
{
    char label[160] = "";
    CK_ATTRIBUTE attr = {CKA_LABEL, label, sizeof(label) - 1};
    struct km_keyset_key key = {.handle = handle};

    /* Ignoring any other error would hide a key, and a ceremony would then create it twice. */
    CK_RV rv = library->f->C_GetAttributeValue(session, handle, &attr, 1);
    if (rv == CKR_OBJECT_HANDLE_INVALID || rv == CKR_BUFFER_TOO_SMALL ||
        rv == CKR_ATTRIBUTE_TYPE_INVALID)
        return CKR_OK;

    if (rv == CKR_OK && sets->n_keys < KM_KEYSET_KEYS_MAX &&
        parse_label(library->conf, label, &key))
        sets->keys[sets->n_keys++] = key;
    return rv;
}

/* PKCS#11 cannot search for a prefix, so this reads labels. */
static CK_RV find_all_keys(struct km_library *library, CK_SESSION_HANDLE session,
                           struct km_keysets *ret)
{
    struct km_attrs attrs = {.n = 0};
    KM_CLEANUP(km_handles_fini) struct km_handles found = {0};

    km_attrs_ulong(&attrs, CKA_CLASS, macs[library->conf->quirks.mac].class);
    KM_TRY(km_object_find_all(library, session, attrs, &found));
    for (size_t i = 0; i < found.n; i++)
        KM_TRY(add_key(library, session, found.list[i], ret));
    return CKR_OK;
}

/* Adds the keys that have the label of this set and role. */
static CK_RV find_role(struct km_library *library, CK_SESSION_HANDLE session, unsigned number,
                       enum km_keyset_role role, struct km_keysets *sets)
{
    const struct km_hsm_conf *conf = library->conf;
    struct km_attrs attrs = {.n = 0};
    KM_CLEANUP(km_handles_fini) struct km_handles found = {0};

    km_attrs_ulong(&attrs, CKA_CLASS, macs[conf->quirks.mac].class);
    km_attrs_text(&attrs, CKA_LABEL, LABEL_FORMAT, conf->cluster, number, roles[role].name);
    KM_TRY(km_object_find_all(library, session, attrs, &found));

    for (size_t i = 0; i < found.n && sets->n_keys < KM_KEYSET_KEYS_MAX; i++)
        sets->keys[sets->n_keys++] =
            (struct km_keyset_key){.number = number, .role = role, .handle = found.list[i]};
    return CKR_OK;
}

/* Each search is costly, so most roles are looked for only if there is a sign of the set. Its first
 * KEK is created first and destroyed last. In native mode, that KEK shows a set of wrap mode. */
static CK_RV find_set(struct km_library *library, CK_SESSION_HANDLE session, unsigned number,
                      struct km_keysets *sets)
{
    bool is_native = library->conf->quirks.mode == KM_HSM_NATIVE;
    size_t n_keys = sets->n_keys;

    KM_TRY(find_role(library, session, number, KM_KR_MAC, sets));
    if (is_native && sets->n_keys == n_keys)
        return CKR_OK;
    if (is_native)
        n_keys = sets->n_keys;

    KM_TRY(find_role(library, session, number, KM_KR_PRIVATE, sets));
    for (enum km_keyset_role role = 0; role < KM_KR_COUNT && sets->n_keys > n_keys; role++)
        if (role != KM_KR_MAC && role != KM_KR_PRIVATE)
            KM_TRY(find_role(library, session, number, role, sets));
    return CKR_OK;
}

/* Returns the lowest number above `number` that is in `list` or follows its last set, or `limit` if
 * that is lower. */
static unsigned next_in(const struct km_keyset_list *list, unsigned number, unsigned limit)
{
    for (size_t i = 0; i < list->n; i++)
        if (list->sets[i].number > number)
            return MIN(list->sets[i].number, limit);

    return list->n > 0 && list->sets[list->n - 1].number == number ? number + 1 : limit;
}

static CK_RV find_likely_keys(struct km_library *library, CK_SESSION_HANDLE session,
                              const struct km_keyset_list *previous,
                              const struct km_keyset_list *expected, struct km_keysets *ret)
{
    for (unsigned number = 1; number != UINT_MAX;) {
        size_t n_keys = ret->n_keys;

        KM_TRY(find_set(library, session, number, ret));
        if (ret->n_keys > n_keys)
            number++;
        else
            number = next_in(previous, number, next_in(expected, number, UINT_MAX));
    }

    return CKR_OK;
}

/* Sorts by set and then by descending role, which is the order of destruction. */
static int compare_keys(const void *left, const void *right)
{
    const struct km_keyset_key *a = left;
    const struct km_keyset_key *b = right;

    if (a->number != b->number)
        return a->number < b->number ? -1 : 1;
    return (int)b->role - (int)a->role;
}

static bool recall_check_value(const struct km_keysets *previous, struct km_keyset_key *key)
{
    for (size_t i = 0; previous && i < previous->n_keys; i++) {
        const struct km_keyset_key *old = &previous->keys[i];

        if (old->has_check && old->handle == key->handle && compare_keys(old, key) == 0) {
            *key = *old;
            return true;
        }
    }

    return false;
}

/* An unusable key leads to the advice to discard it, so an error that may pass is no evidence. */
static bool shows_defect(struct km_library *library, const struct km_keyset_key *key, CK_RV rv)
{
    uint8_t check[KM_KEYSET_CHECK_LEN];

    if (km_fault_of(rv) != KM_FAULT_AMBIGUOUS)
        return km_fault_may_be_refusal(rv);

    /* SoftHSMv2 fails like this with a KEK whose creation was cut short. */
    return key->role != KM_KR_MAC && km_keyset_can_check_kek(library) &&
           km_keyset_check_value(library, key->role, key->handle, check) == rv;
}

/* Fails if the HSM is at fault. A defective key is left without a check value. */
static CK_RV add_check_value(struct km_library *library, const struct km_keysets *previous,
                             struct km_keyset_key *key)
{
    if (library->conf->quirks.is_tpm && recall_check_value(previous, key)) /* too slow to repeat */
        return CKR_OK;

    if (key->role != KM_KR_MAC)
        KM_TRY(km_keyset_prepare_checks(library));

    CK_RV rv = km_keyset_check_value(library, key->role, key->handle, key->check);
    key->has_check = rv == CKR_OK;
    if (key->has_check || recall_check_value(previous, key))
        return CKR_OK;

    return shows_defect(library, key, rv) ? CKR_OK : rv;
}

/* The keys arrive sorted by set. */
static void add_to_list(struct km_keyset_list *list, const struct km_keyset_key *key)
{
    if (!km_keyset_list_find(list, key->number)) {
        if (list->n == KM_KEYSETS_MAX)
            return;
        list->sets[list->n++].number = key->number;
    }

    struct km_keyset_info *set = &list->sets[list->n - 1];
    if (!key->has_check || km_keyset_has_role(set, key->role))
        set->is_damaged = true;
    else
        memcpy(set->checks[key->role], key->check, sizeof(key->check));
}

/* Without `previous`, it finds all sets. */
static CK_RV find_sets(struct km_library *library, const struct km_keysets *previous,
                       const struct km_keyset_list *expected, struct km_keysets *ret)
{
    CK_SESSION_HANDLE session;

    memset(ret, 0, sizeof(*ret));
    ret->list.mode = library->conf->quirks.mode;

    KM_TRY(km_library_session_take(library, &session));

    CK_RV rv = previous ? find_likely_keys(library, session, &previous->list, expected, ret)
                        : find_all_keys(library, session, ret);
    km_library_session_release(library, session, rv);

    qsort(ret->keys, ret->n_keys, sizeof(ret->keys[0]), compare_keys);
    for (size_t i = 0; i < ret->n_keys && rv == CKR_OK; i++) {
        if (ret->keys[i].role >= KM_KR_OF_SET)
            continue;

        rv = add_check_value(library, previous, &ret->keys[i]);
        add_to_list(&ret->list, &ret->keys[i]);
    }

    return rv;
}

CK_RV km_keysets_find(struct km_library *library, struct km_keysets *ret)
{
    return find_sets(library, NULL, NULL, ret);
}

CK_RV km_keysets_update(struct km_library *library, const struct km_keysets *previous,
                        const struct km_keyset_list *expected, struct km_keysets *ret)
{
    return find_sets(library, previous, expected, ret);
}

bool km_keyset_get(const struct km_keysets *sets, unsigned number, struct km_keyset *ret)
{
    if (number == KM_KEYSET_NEWEST)
        number = km_keyset_list_newest(&sets->list);

    const struct km_keyset_info *info = km_keyset_list_find(&sets->list, number);
    if (!km_keyset_is_complete(info, sets->list.mode))
        return false;

    *ret = (struct km_keyset){.number = number};
    memcpy(ret->id, info->checks[KM_KR_MAC], sizeof(ret->id));

    for (size_t i = 0; i < sets->n_keys; i++)
        if (sets->keys[i].number == number)
            ret->keys[sets->keys[i].role] = sets->keys[i].handle;
    return true;
}

void km_keysets_explain_none(const struct km_keysets *sets, const struct km_hsm_conf *conf,
                             struct km_error *error)
{
    if (sets->list.n == 0) {
        km_error_set(error,
                     "the HSM has no keys of cluster %s: run keymoot hsm join or, only for the "
                     "cluster's first HSM, keymoot hsm init",
                     conf->cluster);
        return;
    }

    const struct km_keyset_info *set = &sets->list.sets[sets->list.n - 1];
    const char *problem =
        "is incomplete" KM_REMEDY "repeat the interrupted command, or run keymoot hsm join";

    if (set->is_damaged)
        problem = "has a duplicate label or an unusable key" KM_REMEDY
                  "check wrap_mechanism in [hsm], or run keymoot hsm discard";
    else if (km_keyset_is_complete(set, KM_HSM_WRAP))
        problem = "was made in wrap mode" KM_REMEDY "set mode = wrap in [hsm] and restart";
    else if (km_keyset_is_complete(set, KM_HSM_NATIVE))
        problem = "was made in native mode" KM_REMEDY "set mode = native in [hsm] and restart";
    km_error_set_constant(error, problem);
    km_error_amend(error, "key set %u in this HSM %s", set->number, error->cause);
}

/* --- generating and destroying --- */

static CK_RV make_key(struct km_library *library, CK_SESSION_HANDLE session,
                      enum km_keyset_role role, unsigned number, CK_OBJECT_HANDLE *ret)
{
    const struct km_hsm_quirks *quirks = &library->conf->quirks;
    int mac = quirks->mac;
    CK_MECHANISM mechanism = {role == KM_KR_MAC ? macs[mac].generator : CKM_AES_KEY_GEN, NULL, 0};
    bool can_leave = quirks->mode == KM_HSM_WRAP;
    struct km_attrs attrs = {.is_cloned = quirks->mode == KM_HSM_NATIVE};

    km_keyset_template(library->conf, role, number, can_leave, &attrs);
    if (role == KM_KR_MAC && macs[mac].class == CKO_PRIVATE_KEY)
        return km_library_generate_rsa(library, session, MAC_RSA_BITS, attrs, ret);
    if (role != KM_KR_MAC || macs[mac].has_len)
        km_attrs_ulong(&attrs, CKA_VALUE_LEN, KM_KEYSET_KEY_LEN);
    return km_library_generate(library, session, &mechanism, attrs, ret);
}

CK_RV km_keyset_generate(struct km_library *library, const struct km_keysets *sets, unsigned number)
{
    const struct km_keyset_info *existing = km_keyset_list_find(&sets->list, number);
    CK_SESSION_HANDLE session;
    CK_OBJECT_HANDLE key;

    KM_TRY(km_library_session_take(library, &session));

    CK_RV rv = CKR_OK;
    for (enum km_keyset_role role = 0; role < KM_KR_OF_SET && rv == CKR_OK; role++) {
        bool is_needed = role == KM_KR_MAC || library->conf->quirks.mode == KM_HSM_WRAP;

        if (is_needed && !km_keyset_has_role(existing, role))
            rv = make_key(library, session, role, number, &key);
    }

    km_library_session_release(library, session, rv);
    return rv;
}

/* True if `key` is that of a retired set in the log, and does not merely have its label. */
static bool is_retired(const struct km_keysets *sets, const struct km_keyset_key *key,
                       const struct km_keyset_list *listed)
{
    const struct km_keyset_info *set = km_keyset_list_find(listed, key->number);

    if (!set || !set->is_retired)
        return false;

    /* A twin has no check value, so the other keys of its set must show that it is the log's. */
    if (key->role >= KM_KR_OF_SET)
        return !km_keyset_conflicts(set, km_keyset_list_find(&sets->list, key->number));

    return km_keyset_has_key(set, key->role, key->check);
}

CK_RV km_keysets_destroy_retired(struct km_library *library, const struct km_keysets *sets,
                                 const struct km_keyset_list *listed)
{
    for (size_t i = 0; i < sets->n_keys; i++)
        if (is_retired(sets, &sets->keys[i], listed))
            KM_TRY(km_object_destroy(library, sets->keys[i].handle));

    /* A key without a check value was kept, but may be a retired one. */
    for (size_t i = 0; i < sets->n_keys; i++) {
        const struct km_keyset_key *key = &sets->keys[i];
        const struct km_keyset_info *set = km_keyset_list_find(listed, key->number);

        if (set && set->is_retired && key->role < KM_KR_OF_SET && !key->has_check)
            return CKR_FUNCTION_FAILED;
    }

    return CKR_OK;
}

/* --- authenticating --- */

static CK_RV sign(struct km_library *library, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key,
                  const void *data, size_t len, uint8_t *ret, CK_ULONG *ret_len)
{
    CK_MECHANISM mechanism = {macs[library->conf->quirks.mac].signs, NULL, 0};

    KM_TRY(library->f->C_SignInit(session, &mechanism, key));
    return library->f->C_Sign(session, (CK_BYTE *)data, len, ret, ret_len);
}

static CK_RV hash_signature(struct km_library *library, CK_SESSION_HANDLE session,
                            CK_OBJECT_HANDLE key, const void *text, size_t len,
                            uint8_t ret[KM_TAG_LEN])
{
    uint8_t info[KM_DIGEST_INFO_MAX + KM_TAG_LEN];
    uint8_t signature[SIGNATURE_MAX];
    size_t info_len = km_digest_info(&km_hashes[km_algorithms_hash_index(CKM_SHA256)], info);
    CK_ULONG signature_len = sizeof(signature);

    km_sha256(text, len, info + info_len);
    KM_TRY(sign(library, session, key, info, info_len + KM_TAG_LEN, signature, &signature_len));
    km_sha256(signature, signature_len, ret);
    return CKR_OK;
}

CK_RV km_keyset_mac(struct km_library *library, CK_SESSION_HANDLE session,
                    const struct km_keyset *set, const void *text, size_t len,
                    uint8_t ret[KM_TAG_LEN])
{
    CK_ULONG ret_len = KM_TAG_LEN;

    if (library->conf->quirks.mac == KM_HSM_MAC_RSA)
        return hash_signature(library, session, set->keys[KM_KR_MAC], text, len, ret);

    KM_TRY(sign(library, session, set->keys[KM_KR_MAC], text, len, ret, &ret_len));
    return ret_len == KM_TAG_LEN ? CKR_OK : CKR_DEVICE_ERROR;
}
