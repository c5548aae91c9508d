/* SPDX-License-Identifier: Apache-2.0
 *
 * The policy's actions: their names, their roles and other properties. No state; any thread.
 */
#include "common/policy/action.h"

#include <stdio.h>
#include <string.h>

const char *km_action_name(enum km_action action)
{
    static const char *const names[] = {
#define KM_ACTION(id, name) name,
#include "common/policy/actions.def"
#undef KM_ACTION
        [KM_ACTION_NONE] = "none",
    };

    return names[action];
}

const char *km_actions_text(uint64_t actions, char ret[KM_ACTIONS_TEXT_SIZE])
{
    char *end = stpcpy(ret, "");

    for (enum km_action each = 0; each < KM_N_ACTIONS; each++) {
        if (!(actions & KM_ACTION_BIT(each)))
            continue;

        if (end > ret)
            *end++ = ' ';
        end = stpcpy(end, km_action_name(each));
    }

    return ret;
}

bool km_action_protects(enum km_action action)
{
    return action != KM_ACTION_VERIFY && action != KM_ACTION_DECRYPT && action != KM_ACTION_UNWRAP;
}

/* The words in the roles column of operations.def, as sets with one bit for each role. */
enum {
#define KM_ROLE_ROW(name, text) name = 1 << KM_ROLE_##name,
    KM_ROLES(KM_ROLE_ROW)
#undef KM_ROLE_ROW
        SELF = SERVER,
    SYSTEM = 0,
    REVIEWER = 0,
    ADMINS = OPERATOR | OFFICER | AUDITOR,
};

uint64_t km_role_actions(enum km_role role)
{
    uint64_t actions = 0;

#define KM_OPERATION_TYPE(id, name, roles, action, function) \
    actions |= (uint64_t)(((roles) >> role) & 1) << KM_ACTION_##action;
#include "common/policy/operations.def"
#undef KM_OPERATION_TYPE

    return actions & KM_ACTIONS_ALL;
}

uint64_t km_who_actions(const struct km_patterns *who)
{
    uint64_t actions = 0;

    for (size_t i = 0; i < who->n; i++) {
        char name[KM_NAME_MAX + 1];
        enum km_role role;

        snprintf(name, sizeof(name), "%.*s", (int)strcspn(who->items[i], "/"), who->items[i]);
        if (km_role_parse(name, &role) != KM_OK)
            return KM_ACTIONS_ALL; /* anyone */

        actions |= km_role_actions(role);
    }

    return actions;
}

const char *km_action_skips_wait(enum km_action action, bool is_implied, enum km_role role)
{
    if (action == KM_ACTION_DELETE_TOKEN)
        return "the token has keys or secrets with a waiting period; destroy them first, and "
               "repeat this once they are erased";
    if (action == KM_ACTION_REVOKE && role == KM_ROLE_CLIENT)
        return "retiring cannot be undone, and the key's class has a waiting period for "
               "destruction; ask an officer";
    if (action == KM_ACTION_DESTROY && is_implied)
        return "the change cannot be undone, and the object's class has a waiting period for "
               "destruction; change a copy instead";

    return NULL;
}
