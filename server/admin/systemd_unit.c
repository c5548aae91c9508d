/* SPDX-License-Identifier: Apache-2.0
 *
 * The unit's own text is the only source of its limits (systemd.exec(5)), and systemd-analyze
 * expands the groups of system calls. seccomp applies them as systemd does. Where systemd uses
 * read-only mounts and a device filter, which need root, Landlock forbids the same writes. The
 * directories that systemd hides, such as /home and /tmp, stay visible.
 */
#define _GNU_SOURCE /* pipe2 */
#include "server/admin/systemd_unit.h"

#include "common/program/values.h"
#include "common/util/array.h"
#include "common/util/file.h"
#include "common/util/sandbox.h"
#include "common/util/try.h"

#include <errno.h>
#include <fcntl.h>
#include <glob.h>
#include <seccomp.h>
#include <spawn.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#define NAME "keymootd.service"
#define UNIT_MAX (1024 * 1024)
#define BLANKS " \t\r\n"

/* For machines on which the unit is not installed. */
static const char shipped_unit[] = {
#embed "../../contrib/systemd/keymootd.service.in" suffix(, 0)
};

/* In descending order of precedence. */
static const char *const installed_units[] = {
    "/etc/systemd/system/" NAME,           "/run/systemd/system/" NAME,
    "/usr/local/lib/systemd/system/" NAME, "/usr/lib/systemd/system/" NAME,
    "/lib/systemd/system/" NAME,           NULL,
};

/* --- lists of strings --- */

static void append(json_t *list, const char *text)
{
    km_check_allocation(json_array_append_new(list, json_string_nocheck(text)) == 0);
}

static const char *item(const json_t *list, size_t i)
{
    return json_string_value(json_array_get(list, i));
}

/* Returns the list `name` in `object`, borrowed. It is created if necessary. */
static json_t *list_in(json_t *object, const char *name)
{
    if (!json_object_get(object, name))
        km_check_allocation(json_object_set_new_nocheck(object, name, json_array()) == 0);
    return json_object_get(object, name);
}

/* Returns a new list with the parts of `text` between the `separators`. */
static json_t *split(const char *text, const char *separators)
{
    KM_CLEANUP(km_freep) char *copy = strdup(text);
    json_t *parts = json_array();
    char *rest = NULL;

    km_check_allocation(copy && parts);
    for (char *part = strtok_r(copy, separators, &rest); part;
         part = strtok_r(NULL, separators, &rest))
        append(parts, part);
    return parts;
}

/* --- reading --- */

void km_unit_add(struct km_unit *unit, const char *text)
{
    KM_CLEANUP(km_freep) char *copy = strdup(text);
    bool is_in_service = false;
    char *rest = NULL;

    km_check_allocation(copy != NULL);
    for (char *continued = strstr(copy, "\\\n"); continued; continued = strstr(continued, "\\\n"))
        memset(continued, ' ', 2);

    for (char *line = strtok_r(copy, "\n", &rest); line; line = strtok_r(NULL, "\n", &rest)) {
        line += strspn(line, BLANKS);
        if (line[0] == '[')
            is_in_service = strncmp(line, "[Service]", strlen("[Service]")) == 0;

        char *value = strchr(line, '=');
        if (!is_in_service || !value || strchr("#;", line[0]))
            continue;

        value += 1 + strspn(value + 1, BLANKS);
        line[strcspn(line, "=" BLANKS)] = '\0';
        if (value[0] == '\0') /* an empty value resets a setting */
            json_object_del(unit->settings, line);
        else
            append(list_in(unit->settings, line), value);
    }
}

static enum km_err add_file(struct km_unit *unit, const char *path, struct km_error *error)
{
    uint8_t *data = NULL;
    size_t len = 0;

    if (km_file_read(path, UNIT_MAX, &data, &len, error) != KM_OK)
        return KM_ERR_IO;

    KM_CLEANUP(km_freep) char *text = strndup((char *)data, len);
    free(data);
    km_check_allocation(text != NULL);
    km_unit_add(unit, text);
    return KM_OK;
}

/* Drop-ins apply in the order of their names, and the first of several with one name wins. */
static enum km_err add_drop_ins(struct km_unit *unit, const char *const *units,
                                struct km_error *error)
{
    const char *previous = "";
    char pattern[PATH_MAX];
    glob_t found = {0};
    enum km_err err = KM_OK;

    for (size_t i = 0; units[i]; i++) {
        snprintf(pattern, sizeof(pattern), "%s.d/*.conf", units[i]);
        glob(pattern, i > 0 ? GLOB_APPEND : 0, NULL, &found);
    }

    while (!err) {
        const char *next = NULL;

        for (size_t i = 0; i < found.gl_pathc; i++) {
            const char *name = strrchr(found.gl_pathv[i], '/');

            if (strcmp(name, previous) > 0 && (!next || strcmp(name, strrchr(next, '/')) < 0))
                next = found.gl_pathv[i];
        }
        if (!next)
            break;

        err = add_file(unit, next, error);
        previous = strrchr(next, '/');
    }

    globfree(&found);
    return err;
}

/* A group's name begins a line, and its members follow on indented lines. */
static void parse_groups(FILE *listing, json_t *groups)
{
    json_t *group = NULL;
    char line[256];

    while (fgets(line, sizeof(line), listing)) {
        char *word = line + strspn(line, BLANKS);

        word[strcspn(word, BLANKS)] = '\0';
        if (word == line)
            group = word[0] == '@' ? list_in(groups, word) : NULL;
        else if (group && word[0] != '#' && word[0] != '\0')
            append(group, word);
    }
}

static enum km_err read_groups(struct km_unit *unit, struct km_error *error)
{
    char *arguments[] = {(char *)"systemd-analyze", (char *)"syscall-filter", NULL};
    char *no_variables[] = {NULL}; /* so that it uses no colors */
    posix_spawn_file_actions_t actions;
    int fds[2];
    pid_t pid;

    if (pipe2(fds, O_CLOEXEC) != 0)
        return km_fail(error, KM_ERR_IO, "cannot create a pipe: %s", strerror(errno));

    posix_spawn_file_actions_init(&actions);
    posix_spawn_file_actions_adddup2(&actions, fds[1], STDOUT_FILENO);
    posix_spawn_file_actions_addopen(&actions, STDERR_FILENO, "/dev/null", O_WRONLY, 0);
    int rc = posix_spawn(&pid, "/usr/bin/systemd-analyze", &actions, NULL, arguments, no_variables);
    posix_spawn_file_actions_destroy(&actions);
    close(fds[1]);

    FILE *listing = fdopen(fds[0], "r");
    km_check_allocation(listing != NULL);
    parse_groups(listing, unit->groups);
    fclose(listing);
    if (rc == 0)
        waitpid(pid, NULL, 0);

    if (rc == ENOENT)
        return km_fail(error, KM_ERR_NOT_FOUND, "this machine has no systemd");
    if (json_object_size(unit->groups) == 0)
        return km_fail(error, KM_ERR_IO, "`systemd-analyze syscall-filter` has failed");
    return KM_OK;
}

enum km_err km_unit_read(const char *path, struct km_unit *ret, struct km_error *error)
{
    const char *const given[] = {path, NULL};
    const char *const *units = path ? given : installed_units;

    *ret = (struct km_unit){.settings = json_object(), .groups = json_object()};
    km_check_allocation(ret->settings && ret->groups);
    KM_TRY(read_groups(ret, error));

    for (size_t i = 0; !path && units[i]; i++)
        if (km_file_exists(units[i]))
            path = units[i];

    ret->limits_files = path != NULL;
    if (path)
        KM_TRY(add_file(ret, path, error));
    else
        km_unit_add(ret, shipped_unit);
    return add_drop_ins(ret, units, error);
}

void km_unit_fini(struct km_unit *unit)
{
    json_decref(unit->settings);
    json_decref(unit->groups);
    *unit = (struct km_unit){0};
}

/* --- the settings' values --- */

/* True if the last value of a setting is one of the `words`, which end with NULL. */
static bool is_one_of(const struct km_unit *unit, const char *name, const char *const *words)
{
    const json_t *values = json_object_get(unit->settings, name);
    json_auto_t *last = values ? split(item(values, json_array_size(values) - 1), BLANKS) : NULL;

    for (; last && *words; words++)
        if (strcmp(item(last, 0), *words) == 0)
            return true;
    return false;
}

static bool is_on(const struct km_unit *unit, const char *name)
{
    return is_one_of(unit, name, (const char *[]){"yes", "true", "on", "1", NULL});
}

/* The names that SystemCallFilter or RestrictAddressFamilies permits. */
struct selection {
    bool allows_others;
    json_t *names; /* each is true if it is allowed, and false if it is forbidden */
};

static void select_name(const struct km_unit *unit, struct selection *selection, const char *name,
                        bool is_allowed)
{
    const json_t *group = json_object_get(unit->groups, name);

    if (!group)
        km_check_allocation(
            json_object_set_new_nocheck(selection->names, name, json_boolean(is_allowed)) == 0);
    for (size_t i = 0; i < json_array_size(group); i++)
        select_name(unit, selection, item(group, i), is_allowed);
}

/* A value lists what is allowed or, after "~", what is forbidden. The first decides about the rest.
 * The caller releases `names`. */
static struct selection select_names(const struct km_unit *unit, const char *setting)
{
    const json_t *values = json_object_get(unit->settings, setting);
    struct selection selection = {!values || item(values, 0)[0] == '~', json_object()};

    km_check_allocation(selection.names != NULL);
    if (!selection.allows_others)
        select_name(unit, &selection, "@default", true /* is_allowed */);

    for (size_t i = 0; i < json_array_size(values); i++) {
        json_auto_t *names = split(item(values, i), "~:" BLANKS);

        for (size_t j = 0; j < json_array_size(names); j++)
            select_name(unit, &selection, item(names, j), item(values, i)[0] != '~');
    }

    return selection;
}

/* --- confinement --- */

/* Loads and frees `filter`, unless `rc`, the result of building it, is an error. */
static int load(scmp_filter_ctx filter, int rc)
{
    if (rc == 0)
        rc = seccomp_load(filter);
    seccomp_release(filter);
    return rc;
}

static int limit_calls(const struct km_unit *unit)
{
    struct selection calls = select_names(unit, "SystemCallFilter");
    bool returns_error = json_object_get(unit->settings, "SystemCallErrorNumber") &&
                         !is_one_of(unit, "SystemCallErrorNumber", (const char *[]){"kill", NULL});
    uint32_t refusal = returns_error ? SCMP_ACT_ERRNO(EPERM) : SCMP_ACT_KILL_PROCESS;
    scmp_filter_ctx filter = seccomp_init(calls.allows_others ? SCMP_ACT_ALLOW : refusal);
    const char *name;
    json_t *is_allowed;
    int rc = filter ? 0 : -ENOMEM;

    /* The service has no capabilities, but the child of a command that runs as root drops its. */
    select_name(unit, &calls, "capset", true /* is_allowed */);
#ifdef __SANITIZE_ADDRESS__ /* LeakSanitizer traces its own process */
    select_name(unit, &calls, "ptrace", true /* is_allowed */);
#endif

    json_object_foreach(calls.names, name, is_allowed)
    {
        int number = seccomp_syscall_resolve_name(name); /* negative on other architectures */

        if (rc == 0 && number >= 0 && json_is_true(is_allowed) != calls.allows_others)
            rc =
                seccomp_rule_add(filter, calls.allows_others ? refusal : SCMP_ACT_ALLOW, number, 0);
    }

    json_decref(calls.names);
    return load(filter, rc);
}

static int limit_families(const struct km_unit *unit)
{
    static const char *const names[AF_MAX] = {
        [AF_UNIX] = "AF_UNIX",       [AF_INET] = "AF_INET",     [AF_INET6] = "AF_INET6",
        [AF_NETLINK] = "AF_NETLINK", [AF_PACKET] = "AF_PACKET", [AF_ALG] = "AF_ALG",
        [AF_VSOCK] = "AF_VSOCK",
    };
    struct selection families = select_names(unit, "RestrictAddressFamilies");
    scmp_filter_ctx filter = seccomp_init(SCMP_ACT_ALLOW);
    int rc = filter ? 0 : -ENOMEM;

    for (unsigned family = 0; family < AF_MAX && rc == 0; family++) {
        const json_t *listed = json_object_get(families.names, names[family]);

        if (listed ? json_is_false(listed) : !families.allows_others)
            rc = seccomp_rule_add(filter, SCMP_ACT_ERRNO(EAFNOSUPPORT), SCMP_SYS(socket), 1,
                                  SCMP_A0(SCMP_CMP_EQ, family));
    }

    json_decref(families.names);
    return load(filter, rc);
}

static int limit_memory(const struct km_unit *unit)
{
    static const struct {
        int call;
        unsigned protection;
    } forbidden[] = {
        {SCMP_SYS(mmap), PROT_EXEC | PROT_WRITE},
        {SCMP_SYS(mprotect), PROT_EXEC},
        {SCMP_SYS(pkey_mprotect), PROT_EXEC},
    };

    if (!is_on(unit, "MemoryDenyWriteExecute"))
        return 0;

    scmp_filter_ctx filter = seccomp_init(SCMP_ACT_ALLOW);
    int rc = filter ? 0 : -ENOMEM;

    for (size_t i = 0; i < KM_COUNT(forbidden) && rc == 0; i++) {
        scmp_datum_t bits = forbidden[i].protection;

        rc = seccomp_rule_add(filter, SCMP_ACT_ERRNO(EPERM), forbidden[i].call, 1,
                              SCMP_A2(SCMP_CMP_MASKED_EQ, bits, bits));
    }

    return load(filter, rc);
}

/* Appends each word of a setting to `paths`, after `prefix`. */
static void add_paths(const struct km_unit *unit, const char *setting, const char *prefix,
                      json_t *paths)
{
    const json_t *values = json_object_get(unit->settings, setting);
    char path[PATH_MAX];

    for (size_t i = 0; i < json_array_size(values); i++) {
        json_auto_t *words = split(item(values, i), "\"" BLANKS);

        for (size_t j = 0; j < json_array_size(words); j++) {
            snprintf(path, sizeof(path), "%s%s", prefix,
                     item(words, j) + strspn(item(words, j), "-+"));
            append(paths, path);
        }
    }
}

/* The files of a group of devices are known only for USB, so any other group opens all devices. */
static void add_devices(const struct km_unit *unit, json_t *paths)
{
    const json_t *allowed = json_object_get(unit->settings, "DeviceAllow");

    if (!allowed)
        append(paths, "/dev");

    for (size_t i = 0; i < json_array_size(allowed); i++) {
        json_auto_t *words = split(item(allowed, i), BLANKS);
        const char *device = item(words, 0);

        if (device[0] == '/')
            append(paths, device);
        else
            append(paths, strcmp(device, "char-usb_device") == 0 ? "/dev/bus/usb" : "/dev");
    }
}

/* A kernel without Landlock is reported by the library's own sandbox. */
static void limit_files(const struct km_unit *unit)
{
    json_auto_t *paths = split("/proc /tmp /var/tmp /dev/shm /dev/mqueue /dev/pts /dev/null "
                               "/dev/zero /dev/random /dev/urandom",
                               BLANKS);

    add_paths(unit, "StateDirectory", "/var/lib/", paths);
    add_paths(unit, "CacheDirectory", "/var/cache/", paths);
    add_paths(unit, "LogsDirectory", "/var/log/", paths);
    add_paths(unit, "RuntimeDirectory", "/run/", paths);
    add_paths(unit, "ReadWritePaths", "", paths);
    if (!is_on(unit, "PrivateDevices"))
        add_devices(unit, paths);

    KM_CLEANUP(km_freep) const char **writable = calloc(json_array_size(paths) + 1, sizeof(char *));
    km_check_allocation(writable != NULL);
    for (size_t i = 0; i < json_array_size(paths); i++)
        writable[i] = item(paths, i);
    km_sandbox_allow_only((const char *[]){"/", NULL}, writable);
}

enum km_err km_unit_enter(const struct km_unit *unit, struct km_error *error)
{
    int rc = prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0 ? 0 : -errno;

    if (unit->limits_files && is_one_of(unit, "ProtectSystem", (const char *[]){"strict", NULL}))
        limit_files(unit);

    /* The last filter may forbid adding another. */
    if (rc == 0)
        rc = limit_families(unit);
    if (rc == 0)
        rc = limit_memory(unit);
    if (rc == 0)
        rc = limit_calls(unit);
    if (rc != 0)
        return km_fail(error, KM_ERR_UNSUPPORTED, "cannot apply the limits of " NAME ": %s",
                       strerror(-rc));
    return KM_OK;
}
