/* SPDX-License-Identifier: Apache-2.0
 *
 * Collects everything that has a certificate, and prints it in the order of expiry. Main thread.
 */
#include "config.h"

#include "cli/keys/expiry_list.h"

#include "cli/client/certificate.h"
#include "cli/client/identity_list.h"
#include "cli/keys/keys.h"
#include "common/crypto/cert.h"
#include "common/util/clock.h"
#include "common/util/hex.h"
#include "common/util/sanitize.h"
#include "common/wire/x509.h"

#include <stdarg.h>
#include <stdlib.h>
#include <string.h>

struct expiry {
    uint64_t end_ms;
    const char *kind; /* static */
    char *token;
    char *name; /* any bytes */
    size_t name_len;
    char *detail;
};

static const struct cli_column columns[] = {
    {"EXPIRES", "expires"},
    {"STATUS", "status"},
    {"KIND", "kind"},
    {"TOKEN", "token"},
    {"NAME", "name"},
    {"DETAIL", "detail"},
    {0},
};

static char *copy_of(ProtobufCBinaryData bytes)
{
    char *copy = km_calloc(bytes.len + 1, 1);

    return bytes.len > 0 ? memcpy(copy, bytes.data, bytes.len) : copy;
}

static void add(struct expiry_list *list, long long end_s, const char *kind, const char *token,
                ProtobufCBinaryData name, const char *detail)
{
    const uint64_t end_ms = end_s > 0 ? (uint64_t)end_s * 1000 : 1; /* 0 would print no time */

    if (list->before_ms != 0 && end_ms >= list->before_ms)
        return;

    list->rows = reallocarray(list->rows, list->n + 1, sizeof(*list->rows));
    km_check_allocation(list->rows != NULL);
    list->rows[list->n++] = (struct expiry){
        .end_ms = end_ms,
        .kind = kind,
        .token = copy_of(km_text_bytes(token)),
        .name = copy_of(name),
        .name_len = name.len,
        .detail = copy_of(km_text_bytes(detail)),
    };
}

void expiry_list_add_gap(struct expiry_list *list, const char *format, ...)
{
    char *text = NULL;
    va_list args;

    va_start(args, format);
    km_check_allocation(vasprintf(&text, format, args) >= 0);
    va_end(args);

    km_sanitize_text(text);
    list->gaps = reallocarray(list->gaps, list->n_gaps + 1, sizeof(*list->gaps));
    km_check_allocation(list->gaps != NULL);
    list->gaps[list->n_gaps++] = text;
}

/* --- certificates in tokens --- */

void expiry_list_add_certificate(struct expiry_list *list, const char *token,
                                 const Kmw__KeyInfo *object)
{
    X509 *certificate = km_x509_decode(object->certificate, KM_X509_STORED);
    if (!certificate)
        return;

    const long long end_s = km_validity_of(certificate).end_s;
    const bool has_key = !km_bytes_equal(object->series, object->id);
    const bool is_replaced = has_key && !object->is_current && !object->is_prepared;
    char subject[CERTIFICATE_NAME_SIZE];
    char detail[CERTIFICATE_NAME_SIZE + 64];
    char object_id[KM_HEX_SIZE(KEY_ID_MAX)];

    certificate_name_text(X509_get_subject_name(certificate), subject);
    X509_free(certificate);
    if (object->erase_ms != 0 || (is_replaced && end_s < (long long)(km_utc_ms() / 1000)))
        return;

    if (has_key)
        snprintf(detail, sizeof(detail), "%s, %s version %u", subject, key_position_name(object),
                 object->key_version);
    else
        snprintf(detail, sizeof(detail), "%s", subject);

    /* An issuer has no label, so its row names the key whose chain it is in. */
    km_hex_encode(object->series.data, object->series.len, object_id, sizeof(object_id));
    add(list, end_s, has_key && km_cert_issuer_key(object->cka_id) ? "issuer" : "certificate",
        token, object->label.len > 0 ? object->label : km_text_bytes(object_id), detail);
}

/* --- the cluster's own certificates --- */

static enum cli_exit add_authorities(struct expiry_list *list)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    KM_CLEANUP(certificate_chain_freep) STACK_OF(X509) *all = NULL;
    char subject[CERTIFICATE_NAME_SIZE];

    KM_TRY(cluster_read_conf(cli_options.config, &conf));
    KM_TRY(certificate_read_file(conf.ca, NULL /* passphrase_file */, &all));

    for (int i = 0; i < sk_X509_num(all); i++) {
        const X509 *ca = sk_X509_value(all, i);

        certificate_name_text(X509_get_subject_name(ca), subject);
        add(list, km_validity_of(ca).end_s, "ca", "", km_text_bytes(subject), "");
    }

    return CLI_OK;
}

/* Only a server itself knows which certificate it has. */
static enum cli_exit add_server(struct expiry_list *list, const Kmw__Server *server)
{
    Kmw__ServerList body = KMW__SERVER_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    enum cli_exit code = cluster_try_call_server(server, &request, &reply, NULL);
    if (code != CLI_OK)
        expiry_list_add_gap(list, "server %s, which does not answer", server->name);
    else if (reply->server_list->certificate_end_s == 0)
        expiry_list_add_gap(list, "server %s, which runs an older release", server->name);
    else
        add(list, (long long)reply->server_list->certificate_end_s, "server", "",
            km_text_bytes(server->name), "");
    return code;
}

static enum cli_exit add_servers(struct expiry_list *list)
{
    Kmw__ServerList body = KMW__SERVER_LIST__INIT;
    const Kmw__ServerListReply *members = cluster_call_or_exit(&body.base)->server_list;
    enum cli_exit result = CLI_OK;

    if (members->n_servers == 0) {
        expiry_list_add_gap(list, "the servers, because the one that answered has no lease");
        return CLI_UNREACHABLE;
    }

    for (size_t i = 0; i < members->n_servers; i++)
        if (add_server(list, members->servers[i]) != CLI_OK)
            result = CLI_UNREACHABLE;
    return result;
}

static bool is_in_service(const Kmw__IdentityInfo *entry)
{
    return entry->key.len > 0 && entry->expires_s != 0 && strcmp(entry->state, "revoked") != 0;
}

/* True if the key at `at` has expired, and its identity has one that lasts longer. */
static bool is_superseded(const struct identity_list *all, size_t at)
{
    const Kmw__IdentityInfo *entry = all->entries[at];

    for (size_t i = 0; entry->expires_s < km_utc_ms() / 1000 && i < all->n; i++)
        if (all->entries[i]->expires_s > entry->expires_s && is_in_service(all->entries[i]) &&
            strcmp(all->entries[i]->who, entry->who) == 0)
            return true;
    return false;
}

static enum cli_exit add_identities(struct expiry_list *list)
{
    KM_CLEANUP(identity_list_fini) struct identity_list all = {0};
    struct km_error error = {0};
    char key[KM_HEX_SIZE(IDENTITY_SHORT_KEY_LEN)];
    char detail[sizeof(key) + 32];

    enum cli_exit code = identity_list_try_fetch(NULL /* only */, &all, &error);
    if (code != CLI_OK) {
        struct km_tls *tls = km_client_tls(cluster_connect());

        km_check_allocation(tls != NULL);
        add(list, km_tls_self(tls)->not_after, "identity", "", km_text_bytes(km_tls_self(tls)->who),
            "");
        km_tls_unref(tls);
        expiry_list_add_gap(list, "other identities: %s", error.cause);
        return code == CLI_DENIED ? CLI_OK : code;
    }

    for (size_t i = 0; i < all.n; i++) {
        const Kmw__IdentityInfo *entry = all.entries[i];

        if (!is_in_service(entry) || is_superseded(&all, i))
            continue;

        snprintf(detail, sizeof(detail), "key %s%s",
                 km_hex_encode(entry->key.data, entry->key.len, key, sizeof(key)),
                 strcmp(entry->state, "suspended") == 0 ? ", suspended" : "");
        add(list, (long long)entry->expires_s, "identity", entry->token, km_text_bytes(entry->who),
            detail);
    }

    expiry_list_add_gap(list, "certificates of the offline CA that have not been used yet");
    return CLI_OK;
}

enum cli_exit expiry_list_add_cluster(struct expiry_list *list)
{
    KM_TRY(add_authorities(list));

    enum cli_exit servers = add_servers(list);
    enum cli_exit identities = add_identities(list);

    return servers != CLI_OK ? servers : identities;
}

/* --- printing --- */

static int compare_rows(const void *left, const void *right)
{
    const struct expiry *a = left;
    const struct expiry *b = right;

    if (a->end_ms != b->end_ms)
        return a->end_ms < b->end_ms ? -1 : 1;
    return key_compare_bytes(km_bytes(a->name, a->name_len), km_bytes(b->name, b->name_len));
}

static void add_cells(struct cli_table *table, const struct expiry *row, uint64_t now_ms)
{
    char age[KM_TIME_SIZE];

    cli_table_time(table, row->end_ms);
    if (row->end_ms < now_ms)
        cli_table_cell(table, "expired");
    else if (cli_options.is_json)
        cli_table_cell(table, "valid");
    else
        cli_table_cell(table, "in %s", km_format_age(row->end_ms - now_ms, age));

    cli_table_cell(table, "%s", row->kind);
    cli_table_cell(table, "%s", row->token);
    cli_table_label(table, row->name, row->name_len);
    cli_table_cell(table, "%s", row->detail);
}

void expiry_list_print(struct expiry_list *list)
{
    struct cli_table *table = cli_table_new("expiring", columns, cli_options.is_json);
    json_auto_t *gaps = json_array();

    if (list->n > 0)
        qsort(list->rows, list->n, sizeof(*list->rows), compare_rows);
    for (size_t i = 0; i < list->n; i++)
        add_cells(table, &list->rows[i], km_utc_ms());

    cli_table_set_optional(table, "DETAIL,STATUS");
    if (list->n > 0 || cli_options.is_json)
        cli_table_print(table);
    else
        puts("nothing that this list covers expires in that time");
    cli_table_free(table);

    for (size_t i = 0; i < list->n_gaps; i++) {
        km_check_allocation(json_array_append_new(gaps, json_string(list->gaps[i])) == 0);
        if (!cli_options.is_json)
            km_print_hanging(stdout, 2, "%sNot covered: %s.\n", i == 0 ? "\n" : "", list->gaps[i]);
    }

    cli_json_print(json_pack("{s:O}", "not_covered", gaps));
}

void expiry_list_fini(struct expiry_list *list)
{
    for (size_t i = 0; i < list->n; i++) {
        free(list->rows[i].token);
        free(list->rows[i].name);
        free(list->rows[i].detail);
    }
    for (size_t i = 0; i < list->n_gaps; i++)
        free(list->gaps[i]);

    free(list->rows);
    free(list->gaps);
    *list = (struct expiry_list){0};
}
