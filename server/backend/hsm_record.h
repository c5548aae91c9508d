/* SPDX-License-Identifier: Apache-2.0
 *
 * Inspects the records of HSM keys and the names of token objects, without calling an HSM.
 * Nothing is authenticated here. Any thread.
 */
#pragma once

#include "common/pkcs11/mech.h"
#include "common/wire/wire.pb-c.h"
#include "common/config/hsm_conf.h"
#include "common/object/hsm_seal_format.h"

#include <stdbool.h>

#define KM_NATIVE_LABEL_SIZE 160

/* What the CKA_ID and CKA_LABEL of an object say about its creator. */
enum km_creator {
    KM_CREATOR_FOREIGN,   /* not keymoot */
    KM_CREATOR_RESERVED,  /* a key set, or any object of another cluster */
    KM_CREATOR_TRANSPORT, /* this cluster's `hsm join` */
    KM_CREATOR_NATIVE,    /* this cluster in native mode; CKA_ID is the object id */
};

/* Writes the CKA_LABEL of a native key, and returns `ret`. `mark` may be NULL. */
const char *km_native_label(const struct km_hsm_conf *conf, const Kml__CreationMark *mark,
                            char ret[KM_NATIVE_LABEL_SIZE]);

/* Classifies an object by its names. `ret_mark` (may be NULL) gets a native key's mark, or zeros.
 */
enum km_creator km_creator_of(const char *cluster, const Kmw__HsmObject *object,
                              Kml__CreationMark *ret_mark);

/* Returns the number of the record's key set, or 0 if it is not the record of an HSM key. */
unsigned km_hsm_set_of(const Kml__Object *object);

/* True if the key is a token object that keymoot created in native mode. */
bool km_hsm_is_native(const Kml__Object *object);

/* True if the key is a token object that `keymoot hsm adopt` found. Some HSMs may lack it. */
bool km_hsm_is_adopted(const Kml__Object *object);

/* True if `mech` (may be NULL) uses an RSA key that was unwrapped in the HSM. Its primes could not
 * be checked, so an operation can take hundreds of times as long as usual. */
bool km_hsm_may_be_slow(const Kml__Object *object, const struct km_mech *mech);
