/* SPDX-License-Identifier: Apache-2.0
 *
 * The first and last steps of `keymoot hsm check`. The steps between them are the ordinary
 * ceremonies, for a scratch cluster whose name is in the label of every token object. One thread.
 */
#include "server/backend/pkcs11/ceremony/ceremony_private.h"

#include "server/backend/pkcs11/token/refusal.h"

#include <assert.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum km_err km_hsm_test_login(const struct km_hsm_conf *conf, CK_USER_TYPE user, const char *pin,
                              CK_TOKEN_INFO *ret, struct km_error *error)
{
    struct km_library library;

    enum km_err err = km_ceremony_connect(conf, &library, error);
    if (err == KM_OK)
        err = km_library_login(&library, user, pin, error);
    if (err == KM_OK)
        *ret = library.token;

    km_ceremony_close(&library);
    return err;
}

static CK_RV destroy_by_prefix(struct km_library *library, CK_SESSION_HANDLE session,
                               const char *prefix, unsigned *ret_n)
{
    struct km_handles objects;

    CK_RV rv = km_object_find_all(library, session, (struct km_attrs){.n = 0}, &objects);
    for (size_t i = 0; i < objects.n && rv == CKR_OK; i++) {
        char label[KM_NATIVE_LABEL_SIZE] = "";
        CK_ATTRIBUTE attr = {CKA_LABEL, label, sizeof(label) - 1};

        /* Another program's object may have disappeared, or have a long label or none. */
        rv = library->f->C_GetAttributeValue(session, objects.list[i], &attr, 1);
        if (rv == CKR_OBJECT_HANDLE_INVALID || km_fault_of(rv) == KM_FAULT_INPUT) {
            rv = CKR_OK;
        } else if (rv == CKR_OK && (strncmp(label, prefix, strlen(prefix)) == 0 ||
                                    strcmp(label, KM_PROBE_LABEL) == 0)) {
            rv = km_object_destroy(library, objects.list[i]);
            ++*ret_n;
        }
    }

    free(objects.list);
    return rv;
}

enum km_err km_hsm_remove_scratch(const struct km_hsm_conf *conf, unsigned *ret_n,
                                  struct km_error *error)
{
    char prefix[KM_NATIVE_LABEL_SIZE];
    struct km_library library;
    CK_SESSION_HANDLE session;

    assert(strncmp(conf->cluster, KM_HSM_SCRATCH, strlen(KM_HSM_SCRATCH)) == 0);
    snprintf(prefix, sizeof(prefix), "keymoot %s", conf->cluster);
    *ret_n = 0;

    enum km_err err = km_ceremony_connect(conf, &library, error);
    if (err == KM_OK)
        err = km_library_login(&library, CKU_USER, conf->pin, error);
    if (err == KM_OK) {
        CK_RV rv = km_library_session_take(&library, &session);
        if (rv == CKR_OK)
            rv = destroy_by_prefix(&library, session, prefix, ret_n);
        err = km_ceremony_rv(rv, "removing the test objects", error);
    }

    km_ceremony_close(&library);
    return err;
}
