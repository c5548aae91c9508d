/* SPDX-License-Identifier: Apache-2.0
 *
 * The error table spelled out: texts and CK_RVs by number. No state.
 */
#include "common/util/error.h"

#include "common/pkcs11/cryptoki.h"

#include <openssl/err.h>

static const struct {
    const char *text;
    CK_RV rv;
} table[] = {[KM_OK] = {"success", CKR_OK},
#define KM_ERR_ROW(name, text, rv) [KM_ERR_##name] = {text, rv},
             KM_ERRORS(KM_ERR_ROW)
#undef KM_ERR_ROW
};

const char *km_err_text(enum km_err err)
{
    return (unsigned)err < sizeof(table) / sizeof(table[0]) ? table[err].text : "unknown error";
}

unsigned long km_err_rv(enum km_err err)
{
    return (unsigned)err < sizeof(table) / sizeof(table[0]) ? table[err].rv : CKR_GENERAL_ERROR;
}

void km_err_forget(void)
{
    if (ERR_peek_error() != 0)
        ERR_clear_error();
}
