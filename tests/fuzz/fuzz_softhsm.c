/* SPDX-License-Identifier: Apache-2.0
 *
 * Fuzzes the files of a SoftHSMv2 token. An accepted object fits into a template and has no secret
 * among its metadata, and a refused one has a reason.
 */
#include "tests/fuzz/fuzz.h"

#include "cli/keys/softhsm.h"

#include <stdlib.h>
#include <string.h>

#define PIN "old-pin"
#define TEMPLATE_MAX 40 /* KEY_TEMPLATE_MAX */

/* The key of the test token, with the PIN above, from which SoftHSMv2 2.6.1 made the corpus. */
static const uint8_t token_key[SOFTHSM_KEY_LEN] = {
    0x7a, 0x17, 0x63, 0xf2, 0x29, 0x3d, 0xf3, 0x42, 0x9c, 0x02, 0x92, 0x75, 0x05, 0xbd, 0x88, 0xf1,
    0xa8, 0x50, 0xde, 0xb6, 0x40, 0xd5, 0x20, 0x19, 0x8f, 0xe8, 0x21, 0xf5, 0x9a, 0x8e, 0x31, 0x1c,
};

void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    /* The generation, and CKA_TOKEN as a boolean. */
    static const uint8_t file[] = {[7] = 1, [15] = CKA_TOKEN, [23] = 1, [24] = 0xff};

    fuzz_limit_time(2000);
    add(file, sizeof(file));
}

/* With ordinary memory, ASan sees an access beyond the end. */
static struct km_secret copy_of(const uint8_t *data, size_t len)
{
    return (struct km_secret){.data = fuzz_copy(data, len), .len = len};
}

static void check_accepted(const struct softhsm_object *object)
{
    const Kml__Metadata *metadata = object->metadata;

    assert(metadata->n_attrs + object->n_secrets <= TEMPLATE_MAX);
    for (size_t i = 0; i < metadata->n_attrs; i++) {
        const struct km_attr_row *row =
            km_attr_row(metadata->attrs[i]->type, metadata->class_, metadata->key_type);

        assert(!row || !(row->flags & (KM_AF_SECRET | KM_AF_SEALED | KM_AF_SO)));
    }

    if (metadata->class_ == CKO_SECRET_KEY) {
        assert(object->n_secrets == 1 && km_metadata_find(metadata, CKA_CHECK_VALUE));
        fuzz_report_success(metadata->key_type == CKK_AES ? "aes" : "secret");
    }

    if (metadata->class_ == CKO_PRIVATE_KEY) {
        assert(km_metadata_find(metadata, CKA_PUBLIC_KEY_INFO));
        fuzz_report_success("private");
    }
}

static void decode_object(const uint8_t *data, size_t len)
{
    const struct km_secret key = {.data = (uint8_t *)token_key, .len = SOFTHSM_KEY_LEN};
    struct softhsm_object object = {.file.content = copy_of(data, len)};
    struct km_error error = {0};

    if (softhsm_object_decode(&object, &key, &error) == KM_OK)
        check_accepted(&object);
    else
        assert(error.cause[0] != '\0');

    free(km_secret_take(&object.file.content).data);
    softhsm_object_fini(&object);
}

static void unlock_token(const uint8_t *data, size_t len)
{
    const struct km_secret pin = {.data = (uint8_t *)PIN, .len = strlen(PIN)};
    struct softhsm_file file = {.content = copy_of(data, len)};
    struct km_secret key = KM_SECRET_EMPTY;

    if (softhsm_file_decode(&file, NULL, NULL) == KM_OK &&
        softhsm_file_unlock(&file, &pin, &key, NULL) == KM_OK) {
        assert(key.len == SOFTHSM_KEY_LEN);
        fuzz_report_success("unlock");
    }

    km_secret_free(&key);
    free(file.content.data);
}

int fuzz_input(const uint8_t *data, size_t len)
{
    if (len == 0)
        return 0;

    decode_object(data, len);
    unlock_token(data, len);
    return 0;
}
