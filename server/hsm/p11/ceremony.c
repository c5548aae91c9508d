/* SPDX-License-Identifier: Apache-2.0
 *
 * The ceremony at one HSM: the first key set is made, what is left over is found. Runs in a process of its
 * own beside a running server, since the SO and the user cannot be logged in at once. Moving a set to another HSM is
 * transport.c.
 */
#include "ceremony.h"

#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum km_err km_ceremony_fail(enum km_err err, char *message, const char *format, ...)
{
    va_list args;

    va_start(args, format);
    vsnprintf(message, KM_HSM_MESSAGE_MAX, format, args);
    va_end(args);
    return err;
}

enum km_err km_ceremony_rv(CK_RV rv, char *message, const char *what)
{
    enum km_fault fault = km_fault_of(rv);

    if (rv == CKR_OK)
        return KM_OK;
    return km_ceremony_fail(fault == KM_FAULT_UNSUPPORTED || fault == KM_FAULT_INPUT ? KM_ERR_UNSUPPORTED
                            : fault == KM_FAULT_DENIED                               ? KM_ERR_DENIED
                            : fault == KM_FAULT_FULL                                 ? KM_ERR_FULL
                                                                                     : KM_ERR_IO,
                            message, "%s: the HSM says %s", what, km_fault_text(rv));
}

enum km_err km_ceremony_open(const struct km_hsm_conf *conf, struct km_library *ret, struct km_keysets *ret_sets,
                             char *message)
{
    enum km_err err = km_library_open(conf, ret, message);

    if (err == KM_OK)
        err = km_library_login(ret, CKU_USER, conf->pin, message);
    if (err == KM_OK)
        err = km_ceremony_rv(km_keysets_find(ret, ret_sets), message, "looking for key sets");
    if (err != KM_OK)
        km_library_close(ret);
    return err;
}

enum km_err km_hsm_init(const struct km_hsm_conf *conf, char *ret_message)
{
    struct km_library library;
    struct km_keysets sets;
    enum km_err err = km_ceremony_open(conf, &library, &sets, ret_message);

    if (err != KM_OK)
        return err;
    if (sets.n > 0)
        err = km_ceremony_fail(KM_ERR_EXISTS, ret_message, "this HSM has key set %u of cluster %s already",
                               sets.list[sets.n - 1].number, conf->cluster);
    else
        err = km_ceremony_rv(km_keyset_make(&library, 1), ret_message, "making the first key set");
    km_library_close(&library);
    return err;
}
