/* SPDX-License-Identifier: Apache-2.0
 *
 * Fuzzes the HSM data that is read from outside: the signed files of a key ceremony, and sealed
 * key records. A signed file with a modified body must be rejected.
 */
#include "tests/fuzz/fuzz.h"

#include "server/backend/pkcs11/ceremony/signed_file.h"
#include "tests/unit/pki.h"

#include "server/backend/process/hsm.pb-c.h"

#include <stdlib.h>
#include <string.h>

static const char purpose[] = "keymoot hsm request v1";
static struct km_tls *self;
static ProtobufCBinaryData genuine; /* the body of the only file that was signed */

void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    static uint8_t modulus[384] = {0xc5, 1, 2, 3};
    Kmh__TransportKey key = KMH__TRANSPORT_KEY__INIT;
    Kmh__Seal seal = KMH__SEAL__INIT;
    uint8_t record[33 + 128] = {2};
    struct km_error error = {0};
    ProtobufCBinaryData file;
    struct pki pki;

    pki_init(&pki);
    pki_issue(&pki, "a", "spiffe://c1/server/a", 10);
    self = pki_tls(&pki, "a", &pki, true);
    pki_fini(&pki); /* removes the files; the loaded credentials stay valid */
    key.modulus = (ProtobufCBinaryData){sizeof(modulus), modulus};
    key.exponent = (ProtobufCBinaryData){3, modulus};
    key.oaep_hash = 0x250;
    genuine.len = kmh__transport_key__get_packed_size(&key);
    genuine.data = malloc(genuine.len);
    assert(genuine.data != NULL && kmh__transport_key__pack(&key, genuine.data) == genuine.len);
    assert(km_signed_make(self, purpose, &key.base, &file, &error) == KM_OK);
    add(file.data, file.len);
    free(file.data);

    seal.set = 7;
    seal.key = (ProtobufCBinaryData){80, modulus};
    add(record, 33 + kmh__seal__pack(&seal, record + 33));
    add("", 0);

    fuzz_limit_time(1000 /* ms */);
}

int fuzz_input(const uint8_t *data, size_t len)
{
    const ProtobufCBinaryData file = {len, (uint8_t *)(uintptr_t)data};
    Kml__Object object = KML__OBJECT__INIT;
    struct km_error error = {0};
    ProtobufCBinaryData body = {0, NULL};
    struct km_identity identity;

    object.seal = file;
    (void)km_hsm_set_of(&object);
    if (km_signed_read(self, purpose, &file, &identity, &body, &error) == KM_OK) {
        assert(body.len == genuine.len && memcmp(body.data, genuine.data, body.len) == 0);
        free(body.data);
    } else {
        assert(error.cause[0] != '\0');
    }

    return 0;
}
