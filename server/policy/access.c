/* SPDX-License-Identifier: Apache-2.0
 *
 * The access list: one grant for each item in the [access] section. It is short, so lookups are
 * linear. A client cannot see a token unless a grant names it or the client initialized it.
 * Immutable once the configuration is loaded; any thread.
 */
#include "server/policy/access.h"

#include "common/util/conf.h"
#include "common/util/sanitize.h"
#include "server/store/store.h"

#include <stdlib.h>
#include <string.h>

#define LABEL_MAX 32 /* bytes of a token label, PKCS#11 v3.2 3.2 */

struct grant {
    struct grant *next;
    char name[KM_NAME_MAX + 1]; /* "*": every client */
    bool may_create;

    /* With may_create, "" means any label that is not reserved. Without, "*" means every token. */
    char label[LABEL_MAX + 1];
};

struct km_access {
    struct grant *grants;
};

struct km_access *km_access_new(void)
{
    return calloc(1, sizeof(struct km_access));
}

void km_access_free(struct km_access *access)
{
    if (!access)
        return;

    while (access->grants) {
        struct grant *grant = access->grants;

        access->grants = grant->next;
        free(grant);
    }

    free(access);
}

static bool is_name(const char *name)
{
    return strcmp(name, "*") == 0 || km_is_name(name);
}

/* Returns the length of LABEL if `word` is `prefix` followed by a valid LABEL, else 0. */
static size_t label_len_after(const char *prefix, const char *word, size_t len)
{
    size_t prefix_len = strlen(prefix);

    if (len <= prefix_len || len - prefix_len > LABEL_MAX || strncmp(word, prefix, prefix_len) != 0)
        return 0;
    return len - prefix_len;
}

/* Adds the grant for one list item. */
static enum km_err add_word(struct km_access *access, const char *name, const char *word,
                            size_t len, struct km_error *error)
{
    bool is_create = !strncmp(word, "create", strlen("create"));
    size_t label_len = label_len_after(is_create ? "create:" : "token:", word, len);

    if (label_len == 0 && !(is_create && len == strlen("create")))
        return km_conf_expected(
            error,
            "a comma-separated list of create, create:LABEL, token:LABEL (1 to 32 bytes) and "
            "token:*");

    struct grant *grant = calloc(1, sizeof(*grant));
    if (!grant)
        return KM_ERR_NOMEM;

    strcpy(grant->name, name);
    grant->may_create = is_create;
    memcpy(grant->label, word + len - label_len, label_len);
    grant->next = access->grants;
    access->grants = grant;
    return KM_OK;
}

enum km_err km_access_add(struct km_access *access, const char *name, const char *value,
                          struct km_error *error)
{
    if (!is_name(name))
        return km_conf_expected(error,
                                "a client's name of 1 to 64 characters from a-z 0-9 . - _, or *");

    for (const char *p = value;; p++) {
        p += strspn(p, " \t");
        size_t len = strcspn(p, ",");
        size_t trimmed = len;
        while (trimmed > 0 && (p[trimmed - 1] == ' ' || p[trimmed - 1] == '\t'))
            trimmed--;

        enum km_err err = add_word(access, name, p, trimmed, error);
        if (err != KM_OK)
            return err;

        p += len;
        if (!*p)
            return KM_OK;
    }
}

static bool is_for(const struct grant *grant, const struct km_identity *identity)
{
    return !strcmp(grant->name, "*") || !strcmp(grant->name, identity->name);
}

bool km_access_may_create(const struct km_access *access, const struct km_identity *identity)
{
    if (identity->role != KM_ROLE_CLIENT)
        return false;

    for (const struct grant *grant = access->grants; grant; grant = grant->next)
        if (grant->may_create && is_for(grant, identity))
            return true;

    return false;
}

bool km_access_may_use_label(const struct km_access *access, const struct km_identity *identity,
                             const char *label, const char *old_label)
{
    bool may_take_any = false;
    bool is_reserved = false;

    if (identity->role != KM_ROLE_CLIENT)
        return false;
    if (old_label && km_token_label_equal(label, old_label))
        return true;

    for (const struct grant *grant = access->grants; grant; grant = grant->next) {
        if (!grant->may_create)
            continue;

        if (!grant->label[0]) {
            may_take_any |= is_for(grant, identity);
        } else if (km_token_label_equal(grant->label, label)) {
            if (is_for(grant, identity))
                return true;
            is_reserved = true;
        }
    }

    return may_take_any && !is_reserved;
}

bool km_access_may_see(const struct km_access *access, const struct km_identity *identity,
                       const char *label, const char *owner)
{
    if (identity->role != KM_ROLE_CLIENT)
        return false;
    if (!strcmp(identity->uri, owner))
        return true;

    for (const struct grant *grant = access->grants; grant; grant = grant->next)
        if (!grant->may_create && is_for(grant, identity) &&
            (!strcmp(grant->label, "*") || !strcmp(grant->label, label)))
            return true;

    return false;
}
