/* SPDX-License-Identifier: Apache-2.0
 *
 * The steps that all ceremonies share, and the two that generate key sets: init and rotate. They
 * only add what is missing and never destroy a key of a set, so repeating an interrupted ceremony
 * completes it. They run in their own single-threaded process, not in the server, because the SO
 * and the user cannot be logged in at the same time.
 */
#include "server/backend/pkcs11/ceremony/ceremony_private.h"

#include "common/util/try.h"
#include "server/backend/pkcs11/ceremony/transport_key.h"
#include "server/backend/pkcs11/parent/proxy.h"
#include "server/backend/pkcs11/token/refusal.h"

#include <string.h>

#define GOOGLE_MODEL "Cloud KMS Token"

/* The library between km_ceremony_connect and km_ceremony_close. There is one proxy per process. */
static struct km_library *connected;

static enum km_err err_of_fault(enum km_fault fault)
{
    switch (fault) {
    case KM_FAULT_UNSUPPORTED:
    case KM_FAULT_INPUT:
        return KM_ERR_UNSUPPORTED;
    case KM_FAULT_DENIED:
        return KM_ERR_DENIED;
    case KM_FAULT_FULL:
        return KM_ERR_FULL;
    default:
        return KM_ERR_IO;
    }
}

enum km_err km_ceremony_step_rv(enum km_hsm_step step, CK_RV rv, const char *action,
                                struct km_error *error)
{
    if (rv == CKR_OK)
        return KM_OK;

    km_refusal_explain(connected, rv, action, true /* can_wait */, error);
    if (error)
        error->hsm.step = step;
    return err_of_fault(km_fault_of(rv));
}

enum km_err km_ceremony_rv(CK_RV rv, const char *action, struct km_error *error)
{
    return km_ceremony_step_rv(KM_HSM_ANY_STEP, rv, action, error);
}

enum km_err km_ceremony_connect(const struct km_hsm_conf *conf, struct km_library *ret,
                                struct km_error *error)
{
    CK_FUNCTION_LIST *functions = NULL;

    memset(ret, 0, sizeof(*ret));
    connected = ret;
    KM_TRY(km_proxy_open(conf, &functions, error));
    KM_TRY(km_library_open(conf, functions, ret, error));

    /* Its keys can have neither keymoot's labels nor any other standard attribute. */
    if (memcmp(ret->token.model, GOOGLE_MODEL, strlen(GOOGLE_MODEL)) == 0)
        return km_fail(error, KM_ERR_UNSUPPORTED,
                       "Google's library for Cloud KMS and Cloud HSM cannot create the keys that "
                       "keymoot needs, in any mode" KM_REMEDY "use another HSM, or none");
    return KM_OK;
}

void km_ceremony_close(struct km_library *library)
{
    km_refusal_clear(); /* a closed library cannot be probed */
    connected = NULL;
    km_library_close(library);
    km_proxy_close();
}

enum km_err km_ceremony_open(const struct km_hsm_conf *conf, struct km_library *ret,
                             struct km_keysets *ret_sets, struct km_error *error)
{
    KM_TRY(km_ceremony_connect(conf, ret, error));
    KM_TRY(km_library_login(ret, CKU_USER, conf->pin, error));
    return km_ceremony_rv(km_keysets_find(ret, ret_sets), "looking for key sets", error);
}

enum km_err km_ceremony_require_set(const struct km_hsm_conf *conf, const struct km_keysets *sets,
                                    struct km_error *error)
{
    if (km_keyset_list_newest(&sets->list) > 0)
        return KM_OK;

    km_keysets_explain_none(sets, conf, error);
    return KM_ERR_NOT_FOUND;
}

enum km_err km_ceremony_prove_sets(struct km_library *library,
                                   const struct km_keyset_list *expected, struct km_error *error)
{
    struct km_keysets sets;

    CK_RV rv = km_keysets_find(library, &sets);
    if (rv != CKR_OK)
        return km_ceremony_step_rv(KM_HSM_KEY_SET, rv, "checking the key sets", error);

    for (size_t i = 0; i < expected->n; i++) {
        const struct km_keyset_info *set = &expected->sets[i];

        if (!set->is_retired && km_keyset_is_complete(set, expected->mode) &&
            !km_keyset_list_has(&sets.list, set))
            return km_fail(error, KM_ERR_CORRUPT,
                           "key set %u does not work in the token after this command" KM_REMEDY
                           "run no ceremony on other HSMs of this kind, and restore the set from "
                           "one of them or from the vendor's backup",
                           set->number);
    }

    return KM_OK;
}

enum km_err km_hsm_list_keysets(const struct km_hsm_conf *conf, struct km_keyset_list *ret,
                                struct km_error *error)
{
    KM_CLEANUP(km_ceremony_close) struct km_library library = {0};
    struct km_keysets sets;

    KM_TRY(km_ceremony_open(conf, &library, &sets, error));
    *ret = sets.list;
    return KM_OK;
}

/* True unless the set has keys that an interrupted km_keyset_generate cannot have left. */
static bool can_generate(const struct km_keyset_list *held, unsigned number)
{
    const struct km_keyset_info *set = km_keyset_list_find(held, number);

    return !set ||
           (held->mode == KM_HSM_WRAP && !set->is_damaged && !km_keyset_has_role(set, KM_KR_MAC));
}

/* Completes set `number` and reads it back into `sets`. */
static enum km_err complete_set(struct km_library *library, struct km_keysets *sets,
                                unsigned number, struct km_error *error)
{
    struct km_keyset set;

    if (can_generate(&sets->list, number)) {
        KM_TRY(km_ceremony_step_rv(KM_HSM_KEY_SET, km_keyset_generate(library, sets, number),
                                   "generating the key set", error));
        KM_TRY(km_ceremony_step_rv(KM_HSM_KEY_SET_TEST, km_keysets_find(library, sets),
                                   "testing the key set", error));

        /* The search only marks a key that the HSM refuses to use. */
        if (!km_keyset_get(sets, number, &set) && km_refusal_last_rv() != CKR_OK)
            return km_ceremony_step_rv(KM_HSM_KEY_SET_TEST, km_refusal_last_rv(),
                                       "testing the key set", error);
    }

    if (km_keyset_get(sets, number, &set))
        return KM_OK;

    km_keysets_explain_none(sets, library->conf, error);
    return KM_ERR_CORRUPT;
}

enum km_err km_hsm_init(const struct km_hsm_conf *conf, unsigned *ret_existing,
                        struct km_error *error)
{
    KM_CLEANUP(km_ceremony_close) struct km_library library = {0};
    struct km_keysets sets;

    KM_TRY(km_ceremony_open(conf, &library, &sets, error));

    *ret_existing = km_keyset_list_newest(&sets.list);
    if (*ret_existing > 0)
        return KM_OK;
    if (sets.list.n > 0 && sets.list.sets[sets.list.n - 1].number > 1)
        return km_ceremony_require_set(conf, &sets, error);

    KM_TRY(km_hsm_check_cluster_name(conf, error));
    return complete_set(&library, &sets, 1, error);
}

/* --- rotation --- */

/* Lists the twins that the sets below `number` lack, each with the handle of its original. */
static size_t find_missing_twins(const struct km_keysets *sets, unsigned number,
                                 struct km_keyset_key ret[KM_KEYSET_KEYS_MAX])
{
    struct km_keyset set;
    size_t n = 0;

    for (size_t i = 0; i < sets->list.n && sets->list.mode == KM_HSM_WRAP; i++) {
        if (!km_keyset_get(sets, sets->list.sets[i].number, &set) || set.number >= number)
            continue;

        for (enum km_keyset_role role = KM_KR_OF_SET; role < KM_KR_COUNT; role++)
            if (set.keys[role] == KM_NO_OBJECT)
                ret[n++] =
                    (struct km_keyset_key){.number = set.number,
                                           .role = role,
                                           .handle = set.keys[km_keyset_original_role(role)]};
    }

    return n;
}

/* Transfers the KEKs from the HSM to itself, because the unwrap template of an existing object
 * cannot be changed. */
static enum km_err make_twins(const struct km_hsm_conf *conf, const Kmh__TransportKey *transport,
                              const char *so_pin, unsigned number, struct km_error *error)
{
    struct km_keyset_key twins[KM_KEYSET_KEYS_MAX];
    KM_CLEANUP(km_ceremony_close) struct km_library library = {0};
    struct km_keysets sets;
    CK_OBJECT_HANDLE public;
    CK_OBJECT_HANDLE private;

    KM_TRY(km_transport_open(conf, transport, so_pin, &library, &sets, &public, error));

    size_t n = find_missing_twins(&sets, number, twins);
    CK_RV rv = km_transport_find(&library, KM_TRANSPORT_ROTATION, &transport->modulus, &private);
    for (size_t i = 0; i < n && rv == CKR_OK; i++) {
        uint8_t buffer[KM_TRANSPORT_WRAPPED_MAX];
        ProtobufCBinaryData wrapped = {.data = buffer};

        rv = km_transport_wrap(&library, public, transport->oaep_hash, twins[i].handle, &wrapped);
        if (rv == CKR_OK)
            rv = km_transport_unwrap(&library, private, transport->oaep_hash, &wrapped,
                                     false /* can_leave */, &twins[i]);
    }

    return km_ceremony_rv(
        rv, "copying the old KEKs (an HSM that joined with --no-sponsor cannot rotate)", error);
}

/* Checks the preconditions, lists the sets, and generates `transport` if twins are missing. */
static enum km_err begin_rotation(const struct km_hsm_conf *conf, const char *so_pin,
                                  unsigned number, Kmh__TransportKey *transport,
                                  struct km_keyset_list *ret_held, struct km_error *error)
{
    struct km_keyset_key twins[KM_KEYSET_KEYS_MAX];
    KM_CLEANUP(km_ceremony_close) struct km_library library = {0};
    struct km_keysets sets;

    KM_TRY(km_ceremony_open(conf, &library, &sets, error));

    *ret_held = sets.list;
    KM_TRY(km_ceremony_require_set(conf, &sets, error));
    if (sets.list.n == KM_KEYSETS_MAX && !km_keyset_list_find(&sets.list, number))
        return km_fail(error, KM_ERR_FULL,
                       "this HSM has %d key sets" KM_REMEDY "run keymoot hsm retire",
                       KM_KEYSETS_MAX);
    if (find_missing_twins(&sets, number, twins) == 0)
        return KM_OK;

    KM_TRY(km_transport_check_so_pin(conf, so_pin, error));
    return km_transport_generate(&library, KM_TRANSPORT_ROTATION, transport, error);
}

/* Destroys the transport keys, completes the set, and proves that those in `held` have survived. */
static enum km_err end_rotation(const struct km_hsm_conf *conf, unsigned number,
                                const struct km_keyset_list *held, struct km_error *error)
{
    KM_CLEANUP(km_ceremony_close) struct km_library library = {0};
    struct km_keysets sets;

    KM_TRY(km_ceremony_open(conf, &library, &sets, error));
    KM_TRY(km_ceremony_rv(km_transport_clean(&library), "destroying the transport key", error));
    KM_TRY(complete_set(&library, &sets, number, error));
    return km_ceremony_prove_sets(&library, held, error);
}

static void abort_rotation(const struct km_hsm_conf *conf)
{
    KM_CLEANUP(km_ceremony_close) struct km_library library = {0};
    struct km_keysets sets;

    if (km_ceremony_open(conf, &library, &sets, NULL) == KM_OK)
        km_transport_clean(&library);
}

enum km_err km_hsm_rotate(const struct km_hsm_conf *conf, const char *so_pin, unsigned number,
                          struct km_error *error)
{
    KM_CLEANUP(km_transport_key_fini) Kmh__TransportKey transport = KMH__TRANSPORT_KEY__INIT;
    struct km_keyset_list held = {0};

    enum km_err err = begin_rotation(conf, so_pin, number, &transport, &held, error);
    if (err == KM_OK && transport.modulus.len > 0)
        err = make_twins(conf, &transport, so_pin, number, error);
    if (err == KM_OK)
        return end_rotation(conf, number, &held, error);

    /* The transport key must not stay in the HSM after a failure either. */
    if (transport.modulus.len > 0)
        abort_rotation(conf);
    return err;
}
