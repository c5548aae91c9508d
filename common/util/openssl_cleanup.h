/* SPDX-License-Identifier: Apache-2.0
 *
 * Functions for KM_CLEANUP that free OpenSSL's objects. Numbers are wiped, since some are secret.
 */
#pragma once

#include <openssl/bn.h>
#include <openssl/ec.h>
#include <openssl/evp.h>
#include <openssl/param_build.h>
#include <openssl/x509.h>

#include "common/util/try.h"

KM_DEFINE_CLEANUP(km_bio_freep, BIO, BIO_free)
KM_DEFINE_CLEANUP(km_bn_freep, BIGNUM, BN_clear_free)
KM_DEFINE_CLEANUP(km_bn_ctx_freep, BN_CTX, BN_CTX_free)
KM_DEFINE_CLEANUP(km_cipher_ctx_freep, EVP_CIPHER_CTX, EVP_CIPHER_CTX_free)
KM_DEFINE_CLEANUP(km_ec_group_freep, EC_GROUP, EC_GROUP_free)
KM_DEFINE_CLEANUP(km_ec_point_freep, EC_POINT, EC_POINT_free)
KM_DEFINE_CLEANUP(km_mac_ctx_freep, EVP_MAC_CTX, EVP_MAC_CTX_free)
KM_DEFINE_CLEANUP(km_md_ctx_freep, EVP_MD_CTX, EVP_MD_CTX_free)
KM_DEFINE_CLEANUP(km_param_bld_freep, OSSL_PARAM_BLD, OSSL_PARAM_BLD_free)
KM_DEFINE_CLEANUP(km_pkey_freep, EVP_PKEY, EVP_PKEY_free)
KM_DEFINE_CLEANUP(km_pkey_ctx_freep, EVP_PKEY_CTX, EVP_PKEY_CTX_free)
KM_DEFINE_CLEANUP(km_x509_freep, X509, X509_free)
