/* SPDX-License-Identifier: Apache-2.0
 *
 * Test helpers that turn a list of attributes into a wire template or into object metadata.
 */
#pragma once

#include "common/pkcs11/attr.h"
#include "common/object/metadata.h"
#include "server/service/objects/template.h"

#include <stdarg.h>
#include <setjmp.h>
#include <cmocka.h>
#include <stdlib.h>

#define A_BOOL(type, v) {type, &(CK_BBOOL){v}, 1}
#define A_ULONG(type, v) {type, &(CK_ULONG){v}, sizeof(CK_ULONG)}
#define A_BYTES(type, p, n) {type, (void *)(p), n}
#define A_STR(type, s) {type, (void *)(s), sizeof(s) - 1}

#define P256_OID "\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07"
#define P384_OID "\x06\x05\x2b\x81\x04\x00\x22"
#define K256_OID "\x06\x05\x2b\x81\x04\x00\x0a"
#define B256_OID "\x06\x09\x2b\x24\x03\x03\x02\x08\x01\x01\x07"
#define B384_OID "\x06\x09\x2b\x24\x03\x03\x02\x08\x01\x01\x0b"
#define B512_OID "\x06\x09\x2b\x24\x03\x03\x02\x08\x01\x01\x0d"
#define ED25519_OID "\x06\x03\x2b\x65\x70"
#define ED448_OID "\x06\x03\x2b\x65\x71"
#define X25519_OID "\x06\x03\x2b\x65\x6e"
#define X448_OID "\x06\x03\x2b\x65\x6f"
#define P521_OID "\x06\x05\x2b\x81\x04\x00\x23"

#define TMPL(...)                             \
    tmpl((const CK_ATTRIBUTE[]){__VA_ARGS__}, \
         sizeof((const CK_ATTRIBUTE[]){__VA_ARGS__}) / sizeof(CK_ATTRIBUTE))

static inline Kmw__Template *tmpl(const CK_ATTRIBUTE *attrs, size_t n)
{
    Kmw__Template *t = NULL;
    CK_RV rv = km_template_from_ck(attrs, n, &t, NULL);

    assert_int_equal(rv, CKR_OK);
    return t;
}

/* Calls km_template_new and frees the template. The outputs may be NULL. */
static inline CK_RV new_metadata(Kmw__Template *t, enum km_template_phase phase,
                                 CK_MECHANISM_TYPE mech, CK_OBJECT_CLASS class,
                                 Kml__Metadata **ret_metadata, Kml__Attr ***ret_secrets,
                                 size_t *ret_n)
{
    Kml__Metadata *metadata = NULL;
    Kml__Attr **secrets = NULL;
    struct km_error error = {0};
    size_t n = 0;
    CK_RV rv =
        km_template_new(t, phase, km_mech(mech), class, false, &metadata, &secrets, &n, &error);

    kmw__template__free_unpacked(t, NULL);
    if (rv != CKR_OK) {
        assert_true(error.cause[0] != 0);
        assert_null(metadata);
        return rv;
    }
    if (ret_secrets != NULL) {
        *ret_secrets = secrets;
        *ret_n = n;
    } else {
        km_secret_attrs_free(secrets, n);
    }
    if (ret_metadata != NULL)
        *ret_metadata = metadata;
    else
        kml__metadata__free_unpacked(metadata, NULL);
    return rv;
}

static inline CK_RV create(Kmw__Template *t, Kml__Metadata **ret_metadata)
{
    return new_metadata(t, KM_PHASE_CREATE, 0, 0, ret_metadata, NULL, NULL);
}

static inline CK_RV generate(Kmw__Template *t, CK_MECHANISM_TYPE mech, CK_OBJECT_CLASS class,
                             Kml__Metadata **ret_metadata)
{
    return new_metadata(t, KM_PHASE_GENERATE, mech, class, ret_metadata, NULL, NULL);
}
