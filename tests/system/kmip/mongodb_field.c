/* SPDX-License-Identifier: Apache-2.0
 *
 * An application of MongoDB's C driver, for test_kmip_applications.py. It stores TEXT, if given, in
 * a field that is encrypted under a new master key, and then prints all stored fields decrypted.
 */
#include <mongoc/mongoc.h>

#include <err.h>

static bson_error_t error;

static void require(bool has_succeeded)
{
    if (!has_succeeded)
        errx(1, "%s", error.message);
}

static bson_t *parse(const char *json)
{
    bson_t *document = bson_new_from_json((const uint8_t *)json, -1, &error);

    require(document);
    return document;
}

static void store(mongoc_client_encryption_t *encryption, mongoc_collection_t *cards, char *text)
{
    mongoc_client_encryption_datakey_opts_t *key = mongoc_client_encryption_datakey_opts_new();
    mongoc_client_encryption_encrypt_opts_t *options = mongoc_client_encryption_encrypt_opts_new();
    bson_value_t plain = {.value_type = BSON_TYPE_UTF8, .value.v_utf8 = {text, strlen(text)}};
    bson_value_t key_id, encrypted;
    bson_t card = BSON_INITIALIZER;

    /* Without a keyId, the driver registers and activates a master key. */
    mongoc_client_encryption_datakey_opts_set_masterkey(key, parse("{}"));
    require(mongoc_client_encryption_create_datakey(encryption, "kmip", key, &key_id, &error));

    mongoc_client_encryption_encrypt_opts_set_keyid(options, &key_id);
    mongoc_client_encryption_encrypt_opts_set_algorithm(
        options, MONGOC_AEAD_AES_256_CBC_HMAC_SHA_512_RANDOM);
    require(mongoc_client_encryption_encrypt(encryption, &plain, options, &encrypted, &error));

    BSON_APPEND_VALUE(&card, "number", &encrypted);
    require(mongoc_collection_insert_one(cards, &card, NULL, NULL, &error));
}

static void print_all(mongoc_client_encryption_t *encryption, mongoc_collection_t *cards)
{
    mongoc_cursor_t *cursor = mongoc_collection_find_with_opts(cards, parse("{}"), NULL, NULL);
    const bson_t *card = NULL;

    while (mongoc_cursor_next(cursor, &card)) {
        bson_iter_t field;
        bson_value_t plain;

        require(bson_iter_init_find(&field, card, "number"));
        require(
            mongoc_client_encryption_decrypt(encryption, bson_iter_value(&field), &plain, &error));
        puts(plain.value.v_utf8.str);
    }

    require(!mongoc_cursor_error(cursor, &error));
}

int main(int argc, char **argv)
{
    if (argc < 4)
        errx(2, "usage: mongodb_field URI KMS_PROVIDERS TLS_OPTIONS [TEXT]");

    mongoc_init();
    mongoc_client_t *client = mongoc_client_new(argv[1]);
    mongoc_collection_t *cards = mongoc_client_get_collection(client, "shop", "cards");
    mongoc_client_encryption_opts_t *options = mongoc_client_encryption_opts_new();

    mongoc_client_encryption_opts_set_keyvault_client(options, client);
    mongoc_client_encryption_opts_set_keyvault_namespace(options, "shop", "keys");
    mongoc_client_encryption_opts_set_kms_providers(options, parse(argv[2]));
    mongoc_client_encryption_opts_set_tls_opts(options, parse(argv[3]));

    mongoc_client_encryption_t *encryption = mongoc_client_encryption_new(options, &error);
    require(encryption);

    if (argv[4])
        store(encryption, cards, argv[4]);
    print_all(encryption, cards);
    return 0;
}
