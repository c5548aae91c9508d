/* SPDX-License-Identifier: Apache-2.0
 *
 * A list of labels and their settings, searched from front to back: there are a handful.
 */
#include "server/policy/token_setting.h"

#include <stdlib.h>
#include <string.h>

#define LABEL_MAX 32 /* bytes of a token's label, PKCS#11 v3.2 3.2 */

struct line {
    struct line *next;
    char label[LABEL_MAX + 1];
    int setting;
};

struct km_token_setting {
    struct line *lines;
    const char *const *words;
    const char *expected;
    int otherwise;
};

struct km_token_setting *km_token_setting_new(const char *const *words, const char *expected,
                                              int otherwise)
{
    struct km_token_setting *labels = calloc(1, sizeof(*labels));
    if (labels)
        *labels = (struct km_token_setting){NULL, words, expected, otherwise};
    return labels;
}

void km_token_setting_free(struct km_token_setting *labels)
{
    if (!labels)
        return;

    for (struct line *l = labels->lines, *next; l; l = next) {
        next = l->next;
        free(l);
    }

    free(labels);
}

const char *km_token_setting_add(struct km_token_setting *labels, const char *label,
                                 const char *value)
{
    int setting = 0;

    while (labels->words[setting] && strcmp(labels->words[setting], value))
        setting++;
    if (!labels->words[setting])
        return labels->expected;
    if (strlen(label) > LABEL_MAX)
        return "a token's label of at most 32 bytes, or default";
    if (!strcmp(label, "default")) {
        labels->otherwise = setting;
        return NULL;
    }

    struct line *l = calloc(1, sizeof(*l));
    if (!l)
        return "more memory";

    strcpy(l->label, label);
    l->setting = setting;
    l->next = labels->lines;
    labels->lines = l;
    return NULL;
}

int km_token_setting_get(const struct km_token_setting *labels, const char *label)
{
    for (const struct line *l = labels->lines; l; l = l->next)
        if (!strcmp(l->label, label))
            return l->setting;
    return labels->otherwise;
}
