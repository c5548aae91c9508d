/* SPDX-License-Identifier: Apache-2.0
 *
 * A per-token setting, stored as a list of labels and values. The list is short, so lookups are
 * linear. Immutable once the configuration is loaded; any thread.
 */
#include "server/policy/token_setting.h"

#include "common/util/conf.h"

#include <stdlib.h>
#include <string.h>

#define LABEL_MAX 32 /* bytes of a token's label, PKCS#11 v3.2 3.2 */

struct entry {
    struct entry *next;
    char label[LABEL_MAX + 1];
    int value;
};

struct km_token_setting {
    struct entry *entries;
    const char *const *words;
    const char *expected;
    int default_value;
};

struct km_token_setting *km_token_setting_new(const char *const *words, const char *expected,
                                              int default_value)
{
    struct km_token_setting *setting = calloc(1, sizeof(*setting));
    if (setting)
        *setting = (struct km_token_setting){NULL, words, expected, default_value};
    return setting;
}

void km_token_setting_free(struct km_token_setting *setting)
{
    if (!setting)
        return;

    while (setting->entries) {
        struct entry *entry = setting->entries;

        setting->entries = entry->next;
        free(entry);
    }

    free(setting);
}

enum km_err km_token_setting_add(struct km_token_setting *setting, const char *label,
                                 const char *word, struct km_error *error)
{
    int value = 0;

    while (setting->words[value] && strcmp(setting->words[value], word))
        value++;
    if (!setting->words[value])
        return km_conf_expected(error, setting->expected);
    if (strlen(label) > LABEL_MAX)
        return km_conf_expected(error, "a token's label of at most 32 bytes, or default");
    if (!strcmp(label, "default")) {
        setting->default_value = value;
        return KM_OK;
    }

    struct entry *entry = calloc(1, sizeof(*entry));
    if (!entry)
        return KM_ERR_NOMEM;

    strcpy(entry->label, label);
    entry->value = value;
    entry->next = setting->entries;
    setting->entries = entry;
    return KM_OK;
}

int km_token_setting_get(const struct km_token_setting *setting, const char *label)
{
    for (const struct entry *entry = setting->entries; entry; entry = entry->next)
        if (!strcmp(entry->label, label))
            return entry->value;
    return setting->default_value;
}
