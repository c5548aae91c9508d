/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds and prints keys for the `keymoot key` commands. Only labels, ids, states and
 * fingerprints reach this program, never key material. Main thread.
 */
#include "cli/key.h"

#include "common/pkcs11/attr.h"
#include "common/pkcs11/cryptoki.h"
#include "common/util/hex.h"
#include "common/util/log.h"

#include <stdlib.h>
#include <string.h>
#include <time.h>

#define ID_MAX 256 /* the longest CKA_ID that can be given or shown, in bytes */

static const struct cli_column columns[] = {
    {"ID", "id"},
    {"LABEL", "label"},
    {"CLASS", "class"},
    {"TYPE", "type"},
    {"POLICY CLASS", "policy_class"},
    {"STATE", "state"},
    {"SINCE", "since"},
    {"BACK END", "backend"},
    {"KEY SET", "key_set"},
    {"OBJECT", "object"},
    {"FINGERPRINT", "fingerprint"},
    {0},
};

static const struct {
    CK_KEY_TYPE type;
    const char *name;
} types[] = {
    {CKK_RSA, "RSA"},
    {CKK_EC, "EC"},
    {CKK_EC_EDWARDS, "EdDSA"},
    {CKK_EC_MONTGOMERY, "X25519/X448"},
    {CKK_ML_KEM, "ML-KEM"},
    {CKK_ML_DSA, "ML-DSA"},
    {CKK_SLH_DSA, "SLH-DSA"},
    {CKK_AES, "AES"},
    {CKK_CHACHA20, "ChaCha"},
    {CKK_HKDF, "HKDF"},
    {CKK_GENERIC_SECRET, "secret"},
};

static const char *const states[] = {
    [KMW__KEY_STATE__KEY_ACTIVE] = "active",
    [KMW__KEY_STATE__KEY_SUSPENDED] = "suspended",
    [KMW__KEY_STATE__KEY_DEACTIVATED] = "retired",
    [KMW__KEY_STATE__KEY_COMPROMISED] = "compromised",
};

/* --- finding --- */

bool key_read_hex(const char *text, uint8_t *ret, size_t max, size_t *ret_len)
{
    size_t len = strlen(text);
    if (len == 0 || len % 2 != 0 || len / 2 > max || !km_hex_decode(text, ret, len / 2))
        return false;

    *ret_len = len / 2;
    return true;
}

/* Converts the selector to a search template. Logs an error and returns false if --id is
 * invalid. */
static bool build_template(const struct key_selector *selector, Kmw__Template *template,
                           Kmw__Attr *attrs, uint8_t id[ID_MAX])
{
    size_t len = 0;

    if (selector->id && !key_read_hex(selector->id, id, ID_MAX, &len)) {
        km_log(KM_LOG_ERROR, "--id takes the key's CKA_ID in hexadecimal, not '%s'", selector->id);
        return false;
    }

    const struct {
        CK_ATTRIBUTE_TYPE type;
        const void *data;
        size_t len;
    } given[] = {
        {CKA_ID, selector->id ? id : NULL, len},
        {CKA_LABEL, selector->label, selector->label ? strlen(selector->label) : 0},
        {CKA_UNIQUE_ID, selector->object, selector->object ? strlen(selector->object) : 0},
    };

    for (size_t i = 0; i < sizeof(given) / sizeof(given[0]); i++) {
        if (!given[i].data)
            continue;

        Kmw__Attr *attr = &attrs[template->n_attrs];
        kmw__attr__init(attr);
        attr->type = given[i].type;
        attr->value = (ProtobufCBinaryData){given[i].len, (uint8_t *)(uintptr_t)given[i].data};
        template->attrs[template->n_attrs++] = attr;
    }

    return true;
}

/* Appends the keys in `reply` to the list, which takes ownership of the reply. */
static void add_page(struct key_list *list, Kmw__Reply *reply)
{
    const Kmw__KeyListReply *page = reply->key_list;
    Kmw__Reply **replies = realloc(list->replies, (list->n_replies + 1) * sizeof(*replies));
    Kmw__KeyInfo **keys = realloc(list->keys, (list->n + page->n_keys + 1) * sizeof(*keys));

    cli_check_allocation(replies && keys);
    list->replies = replies;
    list->keys = keys;
    list->replies[list->n_replies++] = reply;

    for (size_t i = 0; i < page->n_keys; i++)
        list->keys[list->n++] = page->keys[i];
}

void key_list_free(struct key_list *list)
{
    for (size_t i = 0; i < list->n_replies; i++)
        kmw__reply__free_unpacked(list->replies[i], NULL);
    free(list->replies);
    free(list->keys);
    *list = (struct key_list){0};
}

enum cli_exit key_find_token(struct km_client *client, const char *label, uint8_t ret[16])
{
    Kmw__Reply *tokens = NULL;
    Kmw__TokenInfo *token = NULL;

    enum cli_exit code = cluster_find_token(client, label, &tokens, &token);

    if (code != CLI_OK)
        return code;

    memcpy(ret, token->id.data, 16);
    kmw__reply__free_unpacked(tokens, NULL);
    return CLI_OK;
}

enum cli_exit key_find(struct km_client *client, const struct key_selector *selector,
                       uint8_t ret_token[16], struct key_list *ret)
{
    Kmw__Template template = KMW__TEMPLATE__INIT;
    Kmw__Attr attrs[3];
    Kmw__Attr *pointers[3];
    Kmw__KeyList list = KMW__KEY_LIST__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;
    uint8_t id[ID_MAX];

    template.attrs = pointers;
    if (!build_template(selector, &template, attrs, id))
        return CLI_USAGE;

    enum cli_exit code = key_find_token(client, selector->token, ret_token);
    if (code != CLI_OK)
        return code;

    list.template_ = &template;
    request.op_case = KMW__REQUEST__OP_KEY_LIST;
    request.key_list = &list;
    request.token = (ProtobufCBinaryData){16, ret_token};

    do {
        Kmw__Reply *reply = NULL;
        code = cluster_call(client, &request, &reply);
        if (code == CLI_OK && !reply->key_list) {
            km_log(KM_LOG_ERROR, "the server's reply is not a key list; check its version");
            kmw__reply__free_unpacked(reply, NULL);
            code = CLI_FAILED;
        }

        if (code != CLI_OK) {
            key_list_free(ret);
            return code;
        }

        list.after = reply->key_list->next;
        add_page(ret, reply);
    } while (list.after.len > 0);

    return CLI_OK;
}

/* --- printing --- */

static const char *type_name(uint64_t type)
{
    for (size_t i = 0; i < sizeof(types) / sizeof(types[0]); i++) {
        if (types[i].type == type)
            return types[i].name;
    }

    return "other";
}

static void hex_cell(struct cli_table *table, const ProtobufCBinaryData *data)
{
    char text[2 * ID_MAX + 1] = "";
    km_hex_encode(data->data, data->len, text, sizeof(text));
    cli_table_cell(table, "%s", text);
}

void key_name_cells(struct cli_table *table, const ProtobufCBinaryData *id,
                    const ProtobufCBinaryData *label, uint64_t class, uint64_t key_type)
{
    static const char *const classes[] = {
        [CKO_DATA] = "data",         [CKO_CERTIFICATE] = "certificate",
        [CKO_PUBLIC_KEY] = "public", [CKO_PRIVATE_KEY] = "private",
        [CKO_SECRET_KEY] = "secret",
    };

    hex_cell(table, id);
    cli_table_label(table, label->data, label->len);
    cli_table_cell(table, "%s", class <= CKO_SECRET_KEY ? classes[class] : "other");
    cli_table_cell(table, "%s", class == CKO_CERTIFICATE ? "" : type_name(key_type));
}

void key_print(Kmw__KeyInfo *const *keys, size_t n, bool is_json)
{
    struct cli_table *table = cli_table_new("keys", columns, is_json);

    for (size_t i = 0; i < n; i++) {
        const Kmw__KeyInfo *key = keys[i];
        const char *state = (unsigned)key->state < sizeof(states) / sizeof(states[0])
                                ? states[key->state]
                                : "unknown";

        key_name_cells(table, &key->cka_id, &key->label, key->class_, key->key_type);
        cli_table_label(table, (const uint8_t *)key->key_class, strlen(key->key_class));
        cli_table_cell(table, "%s%s", state, key->may_process ? ", may process" : "");
        cli_table_time(table, key->since_ms);
        cli_table_cell(table, "%s", key->backend);
        if (is_json || key->key_set > 0)
            cli_table_number(table, key->key_set);
        else
            cli_table_cell(table, "%s", "");

        hex_cell(table, &key->id);
        hex_cell(table, &key->fingerprint);
    }

    if (n > 0 || is_json)
        cli_table_print(table);
    else
        puts("no keys");
    cli_table_free(table);
}
