/* SPDX-License-Identifier: Apache-2.0
 *
 * Fuzzes the offline verification of audit logs. An input is an export, which is verified against a
 * genuine checkpoint; each of its lines is also tried as a checkpoint. A line that starts with '+'
 * first gets a correct `prev` and `hash`, as from an attacker who recomputes the chain.
 *
 * If verification passes, the export must start with the genuine records, or with those that the
 * genuine "audit.drop" record leaves.
 */
#include "tests/fuzz/fuzz.h"

#include "common/audit/checkpoint.h"
#include "common/audit/verifier.h"
#include "tests/unit/pki.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define CHECKPOINT_MS 1000
#define DROPPED 2 /* records that the genuine log says were dropped */

#define FORGED "+\"server\":1,\"time_ms\":2000,"

static const char *const bodies[] = {
    "\"server\":1,\"time_ms\":1,\"op\":\"login.user\"",
    "\"server\":1,\"time_ms\":2,\"op\":\"use.sign\"",
    "\"server\":1,\"time_ms\":3,\"op\":\"use.sign\"",
    "\"server\":1,\"time_ms\":4,\"op\":\"audit.drop\",\"args\":{\"last\":2,\"cause\":\"quota\"}",
    "\"server\":1,\"time_ms\":5,\"op\":\"use.decrypt\"",
};

static char genuine[ARRAY_LEN(bodies)][KM_AUDIT_LINE_MAX];
static char checkpoint[KM_CHECKPOINT_LINE_MAX];
static X509_STORE *trusted;
static struct km_audit_anchors anchors;

struct run {
    struct km_verifier *verifier;
    struct km_audit_chain chain; /* the latest valid line */
    size_t next;                 /* the genuine record that must follow */
    bool has_begun;
    bool is_tampered;
    bool has_failed;
};

static void make_checkpoint(const struct km_audit_chain *head)
{
    const uint8_t history[KM_AUDIT_HISTORY_LEN] = {1};
    struct km_audit_anchor anchor = {.server = 1, .head = *head};
    struct km_audit_anchors heads = {&anchor, 1, 1};
    struct km_identity signer;
    char *line = NULL;
    struct pki pki;

    pki_init(&pki);
    pki_issue(&pki, "a", "spiffe://c1/server/a", 10);
    struct km_tls *tls = pki_tls(&pki, "a", &pki, true);
    assert(km_checkpoint_load_ca(pki.ca_path, &trusted, NULL) == KM_OK);
    pki_fini(&pki);

    assert(km_checkpoint_make(tls, 1, history, CHECKPOINT_MS, &heads, &line) == KM_OK);
    assert(km_checkpoint_read(line, strlen(line), trusted, &anchors, &signer, NULL) == KM_OK);
    km_audit_anchors_sort(&anchors);
    strcpy(checkpoint, line);
    free(line);
    km_tls_unref(tls);
}

/* `order` has the numbers of genuine records, and `rest` follows them. */
static void add_seed(void (*add)(const void *data, size_t len), const char *order, const char *rest)
{
    char seed[8192] = "";

    for (; *order; order++)
        strcat(seed, genuine[*order - '1']);
    strcat(seed, rest);
    add(seed, strlen(seed));
}

void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    static const char *const orders[] = {"12345", "345",    "45",   "1245",
                                         "13245", "122345", "1234", ""};
    struct km_audit_chain chain = {0};

    for (size_t i = 0; i < ARRAY_LEN(bodies); i++)
        km_audit_line_make(&chain, bodies[i], strlen(bodies[i]), genuine[i]);
    make_checkpoint(&chain);

    for (size_t i = 0; i < ARRAY_LEN(orders); i++)
        add_seed(add, orders[i], "");

    add_seed(add, "1234", FORGED "\"op\":\"use.sign\"\n");
    add_seed(add, "5", FORGED "\"op\":\"audit.drop\",\"args\":{\"last\":4}\n");
    add_seed(add, "12345", FORGED "\"op\":\"audit.damage\",\"reason\":\"\\u00e9\\u0000\"\n");
    add_seed(add, "12", "\n" FORGED "\"op\":\"cluster.restore\"\n");
    add_seed(add, "", checkpoint);

    fuzz_limit_time(1000 /* ms */);
}

static void note_finding(void *arg, const struct km_audit_finding *finding)
{
    struct run *run = arg;

    assert(strlen(finding->text) > 0 && finding->first <= finding->last);
    run->has_failed |= km_finding_is_failure(finding->kind);
}

static bool is_genuine(size_t i, const char *line, size_t len)
{
    return len == strlen(genuine[i]) && memcmp(line, genuine[i], len) == 0;
}

/* Records of other servers, and those after the checkpoint, are reported as not covered. */
static void compare_with_genuine(struct run *run, const struct km_audit_link *link,
                                 const char *line, size_t len)
{
    if (link->server != 1 || link->time_ms > CHECKPOINT_MS || run->next == ARRAY_LEN(bodies))
        return;

    if (!run->has_begun && link->previous.sequence <= DROPPED)
        run->next = link->previous.sequence;
    run->has_begun = true;
    run->is_tampered |= !is_genuine(run->next++, line, len);
}

static void try_as_checkpoint(const char *line, size_t len)
{
    struct km_audit_anchors read = {0};
    struct km_identity signer;

    if (km_checkpoint_read(line, len, trusted, &read, &signer, NULL) == KM_OK)
        assert(read.n == 1 && km_audit_chain_equal(&read.list->head, &anchors.list->head));
    km_audit_anchors_fini(&read);
}

static void add_line(struct run *run, const char *data, size_t len)
{
    static char made[KM_AUDIT_LINE_MAX];
    struct km_audit_link link;

    if (data[0] == '+' && len >= 2 && len <= KM_AUDIT_BODY_MAX) {
        len = km_audit_line_make(&run->chain, data + 1, len - 2, made);
        data = made;
    }

    char *line = (char *)fuzz_copy(data, len);
    km_verifier_add(run->verifier, line, len);
    try_as_checkpoint(line, len);

    if (km_audit_line_parse(line, len, &link, NULL) == KM_OK) {
        run->chain = link.self;
        compare_with_genuine(run, &link, line, len);
    }

    free(line);
}

int fuzz_input(const uint8_t *data, size_t len)
{
    struct run run = {0};
    const struct km_verifier_conf conf = {
        .anchors = &anchors, .is_export = true, .report = note_finding, .arg = &run};

    run.verifier = km_verifier_new(&conf);
    assert(run.verifier != NULL);

    for (size_t at = 0, line_len; at < len; at += line_len) {
        const uint8_t *newline = memchr(data + at, '\n', len - at);

        /* An empty line begins a new chain. */
        line_len = newline ? (size_t)(newline + 1 - (data + at)) : len - at;
        if (newline == data + at)
            run.chain = (struct km_audit_chain){0};
        else
            add_line(&run, (const char *)data + at, line_len);
    }

    km_verifier_finish(run.verifier);
    if (!run.has_failed && (run.is_tampered || run.next != ARRAY_LEN(bodies)))
        fuzz_fail("verification passed although the export is not the genuine one");
    return 0;
}
