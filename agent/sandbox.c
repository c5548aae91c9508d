/* SPDX-License-Identifier: Apache-2.0
 *
 * A Landlock rule belongs to an inode. Certificates, PINs and JWTs are replaced by renaming while
 * the agent runs, so the rules are for their directories. Main thread.
 */
#include "agent/sandbox.h"

#include "cli/client/login.h"
#include "cli/core/pin.h"
#include "common/util/conf.h"
#include "common/util/log.h"
#include "common/util/sandbox.h"
#include "common/util/try.h"

#include <errno.h>
#include <libgen.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define DIRECTORIES_MAX 64 /* also ends a loop of links */

struct directories {
    const char *paths[DIRECTORIES_MAX + 1]; /* ends with NULL */
    size_t n;
};

static void directories_fini(struct directories *list)
{
    while (list->n > 0)
        free((char *)list->paths[--list->n]);
}

/* Adds the directory of `file`, and that of each link's target on the way to its content. Ignores
 * NULL, and the sources of pin.h that are not files. */
static void add_directory_of(struct directories *list, const char *file)
{
    char path[PATH_MAX];
    char target[PATH_MAX] = "";

    if (!file || km_conf_variable(file) || pin_descriptor(file) >= 0 || list->n == DIRECTORIES_MAX)
        return;

    snprintf(path, sizeof(path), "%s", file);
    const char *directory = strdup(dirname(path));
    cli_check_allocation(directory != NULL);
    list->paths[list->n++] = directory;

    if (readlink(file, target, sizeof(target) - 1) < 0)
        return;
    if (target[0] == '/')
        add_directory_of(list, target);
    else if (snprintf(path, sizeof(path), "%s/%s", directory, target) < PATH_MAX)
        add_directory_of(list, path);
}

static void warn_without(const char *part)
{
    km_log(KM_LOG_WARN,
           "the agent runs without %s (%s), so an intruder in it could do all that its user can; "
           "enable %s in the kernel or the container",
           part, strerror(errno), part);
}

enum cli_exit agent_sandbox_enter(const struct agent_options *options)
{
    KM_CLEANUP(directories_fini) struct directories readable = {0};
    KM_CLEANUP(directories_fini) struct directories writable = {0};
    struct km_client_conf conf;

    KM_TRY(cluster_read_conf(cli_options.config, &conf));

    /* A renewal writes the list of servers, the certificate, and a workload's missing key. */
    add_directory_of(&writable, cluster_find_config(cli_options.config));
    add_directory_of(&writable, conf.certificate);
    add_directory_of(conf.jwt ? &writable : &readable, conf.key);

    add_directory_of(&readable, conf.ca);
    add_directory_of(&readable, conf.jwt);
    add_directory_of(&readable, login_pin_file(cli_options.pin_file));
    add_directory_of(&readable, options->kmip.certificate_file);
    add_directory_of(&readable, "/etc/resolv.conf");
    add_directory_of(&readable, "/etc/hosts");
    km_client_conf_fini(&conf);

    if (!km_sandbox_restrict_calls(KM_SANDBOX_AGENT))
        warn_without("seccomp");
    if (!km_sandbox_allow_only(readable.paths, writable.paths))
        warn_without("Landlock");
    return CLI_OK;
}
