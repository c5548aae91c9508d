/* SPDX-License-Identifier: Apache-2.0
 *
 * The names of the policy's actions, and the roles that can perform them. No state; any thread.
 */
#include "common/policy/permission.h"

#include <stdio.h>
#include <string.h>

const char *km_permission_name(enum km_permission permission)
{
    static const char *const names[] = {
#define KM_PERMISSION(id, name) name,
#include "common/policy/permissions.def"
#undef KM_PERMISSION
        [KM_PERMISSION_NONE] = "none",
    };

    return names[permission];
}

const char *km_permissions_text(uint64_t permissions, char ret[KM_PERMISSIONS_TEXT_SIZE])
{
    char *end = stpcpy(ret, "");

    for (enum km_permission each = 0; each < KM_N_PERMISSIONS; each++) {
        if (!(permissions & KM_PERMISSION_BIT(each)))
            continue;

        if (end > ret)
            *end++ = ' ';
        end = stpcpy(end, km_permission_name(each));
    }

    return ret;
}

bool km_permission_protects(enum km_permission permission)
{
    return permission != KM_PERMISSION_VERIFY && permission != KM_PERMISSION_DECRYPT &&
           permission != KM_PERMISSION_UNWRAP;
}

/* The words in the roles column of actions.def. */
enum {
#define KM_ROLE_ROW(name, text) name = 1 << KM_ROLE_##name,
    KM_ROLES(KM_ROLE_ROW)
#undef KM_ROLE_ROW
        SELF = SERVER,
    SYSTEM = 0,
    ADMINS = OPERATOR | OFFICER | AUDITOR,
};

uint64_t km_role_permissions(enum km_role role)
{
    uint64_t permissions = 0;

#define KM_ACTION(id, name, roles, permission, function) \
    permissions |= (uint64_t)(((roles) >> role) & 1) << KM_PERMISSION_##permission;
#include "common/policy/actions.def"
#undef KM_ACTION

    return permissions & KM_PERMISSIONS_ALL;
}

uint64_t km_who_permissions(const struct km_patterns *who)
{
    uint64_t permissions = 0;

    for (size_t i = 0; i < who->n; i++) {
        char name[KM_NAME_MAX + 1];
        enum km_role role;

        snprintf(name, sizeof(name), "%.*s", (int)strcspn(who->items[i], "/"), who->items[i]);
        if (km_role_parse(name, &role) != KM_OK)
            return KM_PERMISSIONS_ALL; /* anyone */

        permissions |= km_role_permissions(role);
    }

    return permissions;
}

const char *km_permission_skips_wait(enum km_permission permission, bool is_implied,
                                     enum km_role role)
{
    if (permission == KM_PERMISSION_DELETE_TOKEN)
        return "the token has keys or secrets with a waiting period; destroy them first, and "
               "repeat this once they are erased";
    if (permission == KM_PERMISSION_REVOKE && role == KM_ROLE_CLIENT)
        return "retiring cannot be undone, and the key's class has a waiting period for "
               "destruction; ask an officer";
    if (permission == KM_PERMISSION_DESTROY && is_implied)
        return "the change cannot be undone, and the object's class has a waiting period for "
               "destruction; change a copy instead";

    return NULL;
}
