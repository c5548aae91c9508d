/* SPDX-License-Identifier: Apache-2.0
 *
 * Expands the shell commands of drill.def, and runs them on the targets through --run or asks the
 * operator to. Main thread.
 */
#include "cli/drill/drill.h"
#include "cli/core/process.h"
#include "cli/pki/pki.h"

#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/log.h"

#include <openssl/pem.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#define COMMAND_MAX 8192
#define POLL_US 5000
#define TIMED_OUT (-2)

/* An interrupted command could leave a fault half injected or half undone. */
#define IGNORE_INTERRUPTS "trap '' INT HUP; "

#define PID_BY_PORT \
    "ss -Hltnp 'sport = :%s' | sed -n 's/.*\"keymootd\",pid=\\([0-9]*\\).*/\\1/p' | sort -u"

/* A pid file may be stale, and several servers may use one port on different addresses. */
#define VERIFIED_PID                                                         \
    "$(p=$({find-pid}); grep -qsx keymootd \"/proc/$p/comm\" && echo $p || " \
    "echo found no keymootd process, or several >&2)"

/* Another user may have made a symbolic link to a directory of root. That user can also trace the
 * script, so it gets no terminal and no environment. */
#define AS_OWNER                                                                     \
    "as_owner() ( cd \"$1\" && u=$(stat -c %u .) || exit; "                          \
    "if [ $u = 0 ] && [ \"$PWD\" != \"$(pwd -P)\" ]; then "                          \
    "echo \"$1 leads through a symbolic link to a directory of root\"; exit 1; fi; " \
    "as=; [ $u = $(id -u) ] || "                                                     \
    "as=\"setsid -w setpriv --reuid=$u --regid=65534 --clear-groups --reset-env\"; " \
    "umask 077; $as sh -eCc \"$2\" sh \"$3\" </dev/null )"

#define WAIT_FOR_EXIT          \
    "for i in $(seq 600); do " \
    "grep -Eqs '^(State:.[^Z]|Threads:.([2-9]|..))' /proc/$p/status || break; sleep 0.1; done"

/* --- the expired certificate --- */

/* Copies the content of a memory BIO to the string `ret`. Returns false if it does not fit. */
static bool copy_text(BIO *bio, char *ret, size_t size)
{
    char *text;
    long len = BIO_get_mem_data(bio, &text);

    if (len <= 0 || (size_t)len >= size)
        return false;

    snprintf(ret, size, "%.*s", (int)len, text);
    return true;
}

static bool store_expired(struct drill_fault *fault, X509 *cert, EVP_PKEY *key)
{
    BIO *cert_pem = BIO_new(BIO_s_mem());
    BIO *key_pem = BIO_new(BIO_s_mem());

    bool is_stored = cert_pem && key_pem && PEM_write_bio_X509(cert_pem, cert) == 1 &&
                     PEM_write_bio_PKCS8PrivateKey(key_pem, key, NULL, NULL, 0, NULL, NULL) == 1 &&
                     copy_text(cert_pem, fault->expired_cert, sizeof(fault->expired_cert)) &&
                     copy_text(key_pem, fault->expired_key, sizeof(fault->expired_key));

    BIO_free(cert_pem);
    BIO_free(key_pem);
    return is_stored;
}

enum km_err drill_issue_expired(struct drill_fault *fault, struct km_error *error)
{
    char uri[KM_IDENTITY_MAX];
    struct km_identity id;
    struct km_issuer ca = {0};
    EVP_PKEY *key = NULL;
    X509 *cert = NULL;

    snprintf(uri, sizeof(uri), "spiffe://%s/server/%s", fault->status->cluster,
             fault->targets[0]->name);
    if (km_identity_parse(uri, &id) != KM_OK)
        return km_fail(error, KM_ERR_CRYPTO, "invalid identity %s", uri);

    enum km_err err = pki_ca_read(fault->options->ca_dir, &ca, error);
    if (!err)
        err = km_issuer_generate_key(&key, error);
    if (!err)
        err = km_issuer_certify(&ca, &id, key, 0 /* days */, &cert, error);
    if (!err && !store_expired(fault, cert, key))
        err = km_fail(error, KM_ERR_CRYPTO, "cannot encode the expired certificate");

    X509_free(cert);
    EVP_PKEY_free(key);
    km_issuer_fini(&ca);
    return err;
}

/* --- placeholders --- */

static const char *port_of(const char *address)
{
    const char *colon = strrchr(address, ':');
    return colon ? colon + 1 : "";
}

/* Appends `text` to `ret` with its {placeholders} replaced. A command that does not fit is
 * truncated, and run_shell refuses it. Names and addresses need no quoting, because
 * km_sanitize_message has validated them. A preview omits the PEM text. */
static void expand(char ret[COMMAND_MAX], const char *text, const struct drill_fault *fault,
                   const Kmw__Server *server, bool is_preview)
{
    const struct drill_options *options = fault->options;
    const Kmw__ClusterStatusReply *status = fault->status;
    char seconds[16];
    char pid_by_port[128];
    char host[CLUSTER_HOST_SIZE];
    char ports[1024] = "";

    snprintf(seconds, sizeof(seconds), "%u", options->seconds);
    snprintf(pid_by_port, sizeof(pid_by_port), PID_BY_PORT, port_of(server->address));
    for (size_t i = 0; i < status->n_servers; i++)
        snprintf(ports + strlen(ports), sizeof(ports) - strlen(ports), "%s%s, %s", i ? ", " : "",
                 port_of(status->servers[i]->address), port_of(status->servers[i]->peer_address));

    const struct {
        const char *name;
        const char *value;
    } placeholders[] = {
        {"{pid}", VERIFIED_PID},
        {"{find-pid}", options->pid_file ? "cat {pid-file}" : pid_by_port},
        {"{as-owner}", AS_OWNER},
        {"{check}", options->check},
        {"{pid-file}", options->pid_file ? options->pid_file : ""},
        {"{keep-down}", options->stop ? " && {stop}" : ""},
        {"{stop}", options->stop ? options->stop : ""},
        {"{wait}", WAIT_FOR_EXIT},
        {"{ports}", ports},
        {"{server}", server->name},
        {"{host}", cluster_host_of(server->address, host)},
        {"{seconds}", seconds},
        {"{data}", options->data},
        {"{start}", options->start},
        {"{cert}", options->certificate},
        {"{expired-cert}", is_preview ? "(expired certificate)" : fault->expired_cert},
        {"{expired-key}", is_preview ? "(its key)" : fault->expired_key},
    };
    const size_t n = KM_COUNT(placeholders);

    for (const char *at = text; *at;) {
        size_t used = strlen(ret);
        size_t i = 0;

        while (i < n && strncmp(at, placeholders[i].name, strlen(placeholders[i].name)) != 0)
            i++;
        if (i < n) {
            expand(ret, placeholders[i].value, fault, server, is_preview);
            at += strlen(placeholders[i].name);
        } else if (used + 1 < COMMAND_MAX) {
            ret[used] = *at++;
            ret[used + 1] = '\0';
        } else {
            return;
        }
    }
}

/* Appends `command` to `ret`, quoted as one shell word. */
static void quote(char ret[COMMAND_MAX], const char *command)
{
    size_t n = strlen(ret);

    for (const char *at = command; *at && n + 8 < COMMAND_MAX; at++) {
        if (at == command)
            ret[n++] = '\'';
        if (*at == '\'')
            n += (size_t)snprintf(ret + n, COMMAND_MAX - n, "'\\''");
        else
            ret[n++] = *at;
    }

    ret[n++] = '\'';
    ret[n] = '\0';
}

/* Appends the command for `server` to `ret`, behind the prefix from --run if there is one. */
static void build_line(char ret[COMMAND_MAX], const char *text, const struct drill_fault *fault,
                       const Kmw__Server *server, bool is_preview)
{
    char command[COMMAND_MAX] = "";

    if (!fault->options->run) {
        expand(ret, text, fault, server, is_preview);
        return;
    }

    expand(command, text, fault, server, is_preview);
    expand(ret, fault->options->run, fault, server, is_preview);
    if (strlen(ret) + 16 < COMMAND_MAX) {
        strcat(ret, " ");
        quote(ret, command);
    }
}

/* --- running --- */

static void print_command(const struct drill_fault *fault, const char *text, bool is_preview)
{
    for (size_t i = 0; i < fault->n_targets; i++) {
        char line[COMMAND_MAX] = "";

        build_line(line, text, fault, fault->targets[i], is_preview);
        fprintf(stderr, "  %s server %s: %s\n", fault->options->run ? "for" : "on",
                fault->targets[i]->name, line);
    }
}

static bool needs_restart(const struct drill *drill)
{
    return strstr(drill->undo, "{start}") != NULL;
}

void drill_print_commands(const struct drill_fault *fault)
{
    fprintf(stderr, "%s: %s.\n", fault->drill->name, fault->drill->description);
    if (needs_restart(fault->drill)) {
        fputs("The drill continues only if this succeeds:\n", stderr);
        print_command(fault, "{check}", true /* is_preview */);
    }

    fprintf(stderr, "With load on token '%s', the drill runs:\n", fault->options->load.token);
    print_command(fault, fault->drill->inject, true /* is_preview */);
    fprintf(stderr, "After %u s, it runs:\n", fault->options->seconds);
    print_command(fault, fault->drill->undo, true /* is_preview */);
}

/* Kills a command and its descendants, except for daemons that it has started. A command has no
 * process group of its own, because ssh could then not prompt on the terminal. */
static void kill_command(pid_t pid)
{
    char path[64];
    char word[16];

    if (getpgid(pid) != getpgrp())
        return;

    kill(pid, SIGSTOP);
    snprintf(path, sizeof(path), "/proc/%d/task/%d/children", (int)pid, (int)pid);
    FILE *children = fopen(path, "re");
    while (children && fscanf(children, "%15s", word) == 1)
        kill_command((pid_t)strtol(word, NULL, 10));

    if (children)
        fclose(children);
    kill(pid, SIGKILL);
}

/* Returns the exit status of the child `pid`, TIMED_OUT or -1. */
static int wait_for_command(pid_t pid, unsigned timeout_s)
{
    const int64_t deadline_ms = km_now_ms() + (int64_t)timeout_s * 1000;
    int status = 0;
    pid_t ended;

    while ((ended = waitpid(pid, &status, WNOHANG)) == 0 && km_now_ms() < deadline_ms)
        usleep(POLL_US);
    if (ended != 0)
        return ended == pid && WIFEXITED(status) ? WEXITSTATUS(status) : -1;

    /* The shell may have become a program that this user cannot kill, such as sudo. */
    kill_command(pid);
    if (kill(pid, SIGKILL) == 0)
        cli_wait(pid);
    return TIMED_OUT;
}

/* Runs `line`, and returns as wait_for_command. Unlike system(), this lets the drill see signals
 * meanwhile, and keeps the command's output out of the report. */
static int run_shell(char *line, unsigned timeout_s)
{
    const char *arguments[] = {"/bin/sh", "-c", line, NULL};
    struct km_error error = {0};

    if (strlen(line) + 16 >= COMMAND_MAX)
        return -1;

    pid_t pid = cli_spawn(arguments, (struct cli_streams){.out = STDERR_FILENO}, &error);
    if (pid < 0)
        return KM_LOG_FAILURE(-1, "%s", error.reason);
    return wait_for_command(pid, timeout_s);
}

bool drill_run_command(const struct drill_fault *fault, const char *text)
{
    bool has_succeeded = true;

    if (!fault->options->run) {
        print_command(fault, text, false /* is_preview */);
        fputs("Press Enter when that is done. ", stderr);
        while (!drill_interrupts && !feof(stdin) && getchar() != '\n')
            ;
        return true;
    }

    for (size_t i = 0; i < fault->n_targets; i++) {
        char line[COMMAND_MAX] = IGNORE_INTERRUPTS;

        build_line(line, text, fault, fault->targets[i], false /* is_preview */);
        int status = run_shell(line, fault->options->timeout_s);
        if (status == TIMED_OUT)
            has_succeeded = KM_LOG_FAILURE(
                false, "drill: command for server %s did not end within %u s (--timeout): %s",
                fault->targets[i]->name, fault->options->timeout_s,
                line + strlen(IGNORE_INTERRUPTS));
        else if (status != 0)
            has_succeeded =
                KM_LOG_FAILURE(false, "drill: command for server %s failed with status %d: %s",
                               fault->targets[i]->name, status, line + strlen(IGNORE_INTERRUPTS));
    }

    return has_succeeded;
}

enum km_err drill_check_restart(const struct drill_fault *fault, struct km_error *error)
{
    if (!needs_restart(fault->drill))
        return KM_OK;

    if (!fault->options->run)
        fputs("Run this check, and press Ctrl-C if it fails:\n", stderr);
    if (!drill_run_command(fault, "{check}"))
        return km_fail(error, KM_ERR_DENIED,
                       "a target might not start again, because its check failed; correct the "
                       "server, or the command in --check");
    return KM_OK;
}
