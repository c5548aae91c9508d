/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds objects that keymoot created in an HSM and no longer needs.
 */
#include "ceremony.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define OBJECTS_USUAL 4096
#define ID_LEN 16

/* A line about an object that is an orphan, or false. Only what keymoot makes is looked at: native keys have an id of
 * 16 bytes and the label below, transport keys their own name. */
static bool is_orphan(struct km_library *library, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE object,
                      const struct km_hsm_orphans *orphans, char *text, size_t size)
{
    char label[160] = "", transport[112], prefix[96];
    uint8_t id[112];
    CK_ATTRIBUTE attrs[] = {{CKA_ID, id, sizeof(id)}, {CKA_LABEL, label, sizeof(label) - 1}};
    int transport_len = snprintf(transport, sizeof(transport), "keymoot:%s:transport", library->conf->cluster), at = 0;

    if (library->f->C_GetAttributeValue(session, object, attrs, 2) != CKR_OK)
        return false;
    if (attrs[0].ulValueLen == (CK_ULONG)transport_len && memcmp(id, transport, attrs[0].ulValueLen) == 0) {
        snprintf(text, size, "a transport key of a join that was not finished");
        return true;
    }
    snprintf(prefix, sizeof(prefix), "keymoot %s key", library->conf->cluster);
    if (attrs[0].ulValueLen != ID_LEN || strcmp(label, prefix) != 0 || orphans->is_known(orphans->arg, id))
        return false;
    at = snprintf(text, size, "key ");
    for (int i = 0; i < ID_LEN; i++)
        at += snprintf(text + at, size - (size_t)at, "%02x", id[i]);
    snprintf(text + at, size - (size_t)at, ", which no record names");
    return true;
}

/* The caller frees `*ret`, also on failure. */
static CK_RV find_token_objects(struct km_library *library, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE **ret,
                                CK_ULONG *ret_n)
{
    struct km_attrs attrs = {.n = 0};

    km_attrs_bool(&attrs, CKA_TOKEN, true);
    for (CK_ULONG max = OBJECTS_USUAL;; max *= 4) {
        *ret = calloc(max, sizeof(**ret));
        CK_RV rv = *ret ? km_object_find(library, session, attrs.list, attrs.n, *ret, max, ret_n) : CKR_HOST_MEMORY;
        if (rv != CKR_OK || *ret_n < max)
            return rv;
        free(*ret);
    }
}

enum km_err km_hsm_orphans(const struct km_hsm_conf *conf, const struct km_hsm_orphans *orphans, unsigned *ret_n,
                           char *ret_message)
{
    CK_OBJECT_HANDLE *objects = NULL;
    struct km_library library;
    struct km_keysets sets;
    CK_SESSION_HANDLE session;
    CK_ULONG n = 0;
    char text[160];
    enum km_err err = km_ceremony_open(conf, &library, &sets, ret_message);
    CK_RV rv;

    *ret_n = 0;
    if (err != KM_OK)
        return err;
    rv = km_session_take(&library, &session);
    if (rv == CKR_OK) {
        rv = find_token_objects(&library, session, &objects, &n);
        for (CK_ULONG i = 0; i < n && rv == CKR_OK; i++) {
            if (!is_orphan(&library, session, objects[i], orphans, text, sizeof(text)))
                continue;
            ++*ret_n;
            if (orphans->found(orphans->arg, text))
                rv = library.f->C_DestroyObject(session, objects[i]);
        }
        km_session_give(&library, session, rv);
    }
    err = km_ceremony_rv(rv, ret_message, "looking for orphans");
    km_library_close(&library);
    free(objects);
    return err;
}
