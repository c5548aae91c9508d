/* SPDX-License-Identifier: Apache-2.0
 *
 * The table of variables. Entries are never removed, so that the mutator knows all names.
 */
#include "tests/fuzz/variables.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define VARIABLES_MAX 128
#define NAME_LEN 32
#define HISTORY_LEN 3

static struct variable {
    char name[NAME_LEN];
    size_t name_len;
    ProtobufCBinaryData value;
    bool is_history;
} variables[VARIABLES_MAX];
static size_t n_variables;

static struct variable *find(const char *name, size_t len)
{
    if (len == 0 || name[0] != '$')
        return NULL;

    for (size_t i = 0; i < n_variables; i++)
        if (variables[i].name_len == len && !memcmp(variables[i].name, name, len))
            return &variables[i];

    return NULL;
}

static struct variable *find_or_add(const char *name)
{
    struct variable *variable = find(name, strlen(name));

    if (variable)
        return variable;

    assert(n_variables < VARIABLES_MAX && strlen(name) < NAME_LEN);
    variable = &variables[n_variables++];
    variable->name_len = strlen(name);
    memcpy(variable->name, name, variable->name_len);
    return variable;
}

void variable_define(const char *name, ProtobufCBinaryData value)
{
    struct variable *variable = find_or_add(name);

    free(variable->value.data);
    variable->value = (ProtobufCBinaryData){value.len, fuzz_copy(value.data, value.len)};
}

void variable_push(const char *kind, ProtobufCBinaryData value)
{
    if (value.len == 0)
        return;

    value.data = fuzz_copy(value.data, value.len);
    for (int age = 0; age < HISTORY_LEN; age++) {
        char name[NAME_LEN];

        snprintf(name, sizeof(name), "$%s.%d", kind, age);
        struct variable *variable = find_or_add(name);
        ProtobufCBinaryData older = variable->value;

        variable->is_history = true;
        variable->value = value;
        value = older;
    }

    free(value.data);
}

void variables_reset(void)
{
    for (size_t i = 0; i < n_variables; i++) {
        if (!variables[i].is_history)
            continue;

        free(variables[i].value.data);
        variables[i].value = (ProtobufCBinaryData){0, NULL};
    }
}

const ProtobufCBinaryData *variable_get(ProtobufCBinaryData name)
{
    const struct variable *variable = find((const char *)name.data, name.len);

    return variable ? &variable->value : NULL;
}

const char *variable_pick(ProtobufCBinaryData like, uint64_t random)
{
    const struct variable *model = find((const char *)like.data, like.len);
    const char *names[VARIABLES_MAX];
    size_t n = 0;

    for (size_t i = 0; i < n_variables; i++)
        if (!model || !strncmp(variables[i].name, model->name, strcspn(model->name, ".")))
            names[n++] = variables[i].name;
    return n > 0 ? names[random % n] : "";
}
