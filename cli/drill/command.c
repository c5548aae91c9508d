/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds shell commands from faults.sh, and runs them on the targets through --run or asks the
 * operator to. Also issues the certificate that expire-cert installs. Main thread.
 */
#include "cli/drill/drill.h"
#include "cli/pki/identity.h"
#include "cli/pki/pki.h"
#include "common/program/process.h"

#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/result.h"
#include "common/util/try.h"

#include <assert.h>
#include <fcntl.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#define POLL_US 5000
#define TIMED_OUT (-2)

/* An interrupted command could leave a fault half injected or half undone. */
#define IGNORE_INTERRUPTS "trap '' INT QUIT HUP; "

/* --- the expired certificate --- */

/* Copies a memory BIO to the string `ret`, and frees the BIO. Returns false if it does not fit. */
static bool take_text(BIO *bio, char *ret, size_t size)
{
    ProtobufCBinaryData text = identity_bio_bytes(bio);

    snprintf(ret, size, "%.*s", (int)text.len, (const char *)text.data);
    BIO_free(bio);
    return text.len < size;
}

enum km_err drill_issue_expired(struct drill_fault *fault, struct km_error *error)
{
    char uri[KM_IDENTITY_MAX];
    struct km_identity id;
    KM_CLEANUP(km_issuer_fini) struct km_issuer ca = {0};
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = NULL;
    KM_CLEANUP(km_x509_freep) X509 *cert = NULL;

    snprintf(uri, sizeof(uri), "spiffe://%s/server/%s", fault->status->cluster,
             fault->targets[0]->name);
    if (km_identity_parse(uri, &id) != KM_OK)
        return km_fail(error, KM_ERR_CRYPTO, "invalid identity %s", uri);

    KM_TRY(pki_ca_read(fault->options->ca_dir, &ca, error));
    KM_TRY(km_issuer_generate_key(&key, error));
    KM_TRY(km_issuer_certify(&ca, &id, key, 0 /* days */, &cert, error));

    if (!take_text(identity_certificate_pem(cert), fault->expired_cert,
                   sizeof(fault->expired_cert)) ||
        !take_text(identity_key_pem(key), fault->expired_key, sizeof(fault->expired_key)))
        return km_fail(error, KM_ERR_CRYPTO, "cannot encode the expired certificate");
    return KM_OK;
}

/* --- building a command --- */

/* The shell functions. One is taken to call each other one whose name occurs in its body. */
static const struct function {
    const char *name;
    const char *body;
} functions[] = {
    {"check_server", "{check}"},
    {"start_server", "{start}"},
    {"keep_down", "{stop}"},
    {"print_pid", "cat {pid-file}"},
    {"print_client_port", "echo {port}"},
    {"print_cluster_ports", "echo {ports}"},
    {"print_seconds", "echo {seconds}"},
    {"print_data_dir", "printf \"%s\\n\" {data}"},
    {"print_certificate_prefix", "printf \"%s\\n\" {cert}"},
    {"print_expired_certificate", "echo \"{expired-cert}\""},
    {"print_expired_key", "echo \"{expired-key}\""},
#include "cli/drill/faults.inc"
};

/* The command for one server, while it is written. */
struct command {
    const struct drill_fault *fault;
    const Kmw__Server *server;
    bool is_preview; /* only shown, so short notes replace the expired certificate and key */

    FILE *out;
    bool is_quoted; /* inside the single quotes of the argument for --run */
    unsigned depth; /* of the placeholders whose values are being written */
    bool is_defined[KM_COUNT(functions)];
};

static const char *body_of(const struct drill_fault *fault, const char *name)
{
    size_t i = 0;

    if (strcmp(name, "print_pid") == 0 && !fault->options->pid_file)
        name = "find_pid_by_port";

    while (strcmp(functions[i].name, name) != 0) {
        i++;
        assert(i < KM_COUNT(functions));
    }

    return functions[i].body;
}

static const char *port_of(const char *address)
{
    const char *colon = strrchr(address, ':');
    return colon ? colon + 1 : "";
}

/* Writes `text` with its {placeholders} replaced. Options are shell code. Names and addresses need
 * no quoting, because km_sanitize_message has validated them. */
static void expand(struct command *command, const char *text)
{
    const struct drill_fault *fault = command->fault;
    const Kmw__Server *server = command->server;
    const struct drill_options *options = fault->options;
    const Kmw__ClusterStatusReply *status = fault->status;
    char seconds[16];
    char host[CLUSTER_HOST_SIZE];
    char ports[1024] = "";

    snprintf(seconds, sizeof(seconds), "%u", options->seconds);
    for (size_t i = 0; i < status->n_servers; i++)
        snprintf(ports + strlen(ports), sizeof(ports) - strlen(ports), "%s%s, %s", i ? ", " : "",
                 port_of(status->servers[i]->address), port_of(status->servers[i]->peer_address));

    const struct {
        const char *name;
        const char *value;
    } placeholders[] = {
        {"{server}", server->name},
        {"{host}", cluster_host_of(server->address, host)},
        {"{check}", options->check},
        {"{pid-file}", options->pid_file ? options->pid_file : ""},
        {"{stop}", options->stop ? options->stop : "true"},
        {"{port}", port_of(server->address)},
        {"{ports}", ports},
        {"{seconds}", seconds},
        {"{data}", options->data ? options->data : ""},
        {"{start}", options->start},
        {"{cert}", options->certificate ? options->certificate : ""},
        {"{expired-cert}", command->is_preview ? "(expired certificate)" : fault->expired_cert},
        {"{expired-key}", command->is_preview ? "(its key)" : fault->expired_key},
    };
    const size_t n = command->depth == 0 ? KM_COUNT(placeholders) : 2 /* {server} and {host} */;

    for (const char *at = text; *at;) {
        size_t i = 0;

        while (i < n && strncmp(at, placeholders[i].name, strlen(placeholders[i].name)) != 0)
            i++;
        if (i < n) {
            command->depth++;
            expand(command, placeholders[i].value);
            command->depth--;
            at += strlen(placeholders[i].name);
        } else if (*at == '\'' && command->is_quoted) {
            fputs("'\\''", command->out);
            at++;
        } else {
            fputc(*at++, command->out);
        }
    }
}

/* Defines the functions that `code` uses, directly or not. */
static void define_functions(struct command *command, const char *code)
{
    for (size_t i = 0; i < KM_COUNT(functions); i++) {
        const char *name = functions[i].name;
        const char *body = body_of(command->fault, name);

        if (command->is_defined[i] || !strstr(code, name))
            continue;

        command->is_defined[i] = true;
        define_functions(command, body);

        fprintf(command->out, "\n%s", name);
        if (strncmp(name, "owner_", strlen("owner_")) == 0) { /* a variable; see faults.sh */
            assert(!strchr(body, '\''));
            expand(command, "='");
            expand(command, body);
            expand(command, "'");
        } else {
            expand(command, body[0] == '\n' ? "() {" : "() {\n    ");
            expand(command, body);
            expand(command, "\n}");
        }
    }
}

/* Writes the command that runs `function` on target `i`, behind the prefix from --run if any. */
static void write_command(FILE *out, const struct drill_fault *fault, size_t i,
                          const char *function, bool is_preview)
{
    struct command command = {fault, fault->targets[i], is_preview, .out = out};
    const char *body = body_of(fault, function);

    if (fault->options->run) {
        expand(&command, fault->options->run);
        fputs(" '", out);
        command.is_quoted = true;
    }

    define_functions(&command, body);
    expand(&command, body);
    fputs(command.is_quoted ? "'\n" : "\n", out);
}

/* --- running --- */

static void print_command(const struct drill_fault *fault, const char *function, bool is_preview)
{
    for (size_t i = 0; i < fault->n_targets; i++) {
        fprintf(stderr, "  %s server %s: ", fault->options->run ? "for" : "on",
                fault->targets[i]->name);
        write_command(stderr, fault, i, function, is_preview);
    }
}

/* Returns the function that checks whether a target would start again, or NULL if it need not. */
static const char *restart_check_of(const struct drill_fault *fault)
{
    const char *undo = fault->drill->undo;

    if (strcmp(undo, "start_server") != 0 && !strstr(body_of(fault, undo), "start_server"))
        return NULL;
    return fault->options->is_unit ? "check_unit" : "check_server";
}

void drill_print_commands(const struct drill_fault *fault)
{
    km_print(stderr, "%s: %s.\n", fault->drill->name, fault->drill->description);
    if (restart_check_of(fault)) {
        fputs("The drill continues only if this succeeds:\n", stderr);
        print_command(fault, restart_check_of(fault), true /* is_preview */);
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
    KM_CLEANUP(km_fclosep) FILE *children = fopen(path, "re");
    while (children && fscanf(children, "%15s", word) == 1)
        kill_command((pid_t)strtol(word, NULL, 10));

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
        km_program_wait(pid);
    return TIMED_OUT;
}

/* Runs `line`, and returns as wait_for_command. Unlike system(), this lets the drill see signals
 * meanwhile, and keeps the command's output out of the report. */
static int run_shell(const char *line, unsigned timeout_s)
{
    const char *arguments[] = {"/bin/sh", "-c", line, NULL};
    struct km_error error = {0};

    pid_t pid = km_program_spawn(arguments, (struct km_streams){.out = STDERR_FILENO}, &error);
    if (pid < 0)
        return KM_LOG_REASON(-1, &error);
    return wait_for_command(pid, timeout_s);
}

/* Ctrl-C also ends a `tee` that reads standard error, and a command that then prints would die of
 * SIGPIPE. Switches to the terminal or to /dev/null in that case, and returns whether it has. */
static bool replace_broken_output(void)
{
    struct pollfd output = {.fd = STDERR_FILENO};

    if (poll(&output, 1, 0 /* timeout */) != 1)
        return false;

    KM_CLEANUP(km_closep)
    int fd = isatty(STDERR_FILENO) ? -1 : open("/dev/tty", O_WRONLY | O_CLOEXEC);
    if (fd < 0)
        fd = open("/dev/null", O_WRONLY | O_CLOEXEC);
    return fd >= 0 && dup2(fd, STDERR_FILENO) >= 0;
}

/* A SIGTERM to the process group ends the command too. It cannot ignore that signal, because a
 * server that it starts would inherit the setting, so an interrupted undo is repeated. */
static int run_undo(const char *line, unsigned timeout_s)
{
    replace_broken_output();

    for (;;) {
        int interrupts = drill_interrupts;
        int status = run_shell(line, timeout_s);
        bool is_interrupted = replace_broken_output() || drill_interrupts != interrupts;

        if (status == 0 || status == TIMED_OUT || !is_interrupted)
            return status;
    }
}

static bool run_on_target(const struct drill_fault *fault, size_t i, const char *function)
{
    const char *name = fault->targets[i]->name;
    KM_CLEANUP(km_freep) char *line = NULL;
    size_t len = 0;
    FILE *out = open_memstream(&line, &len);

    km_check_allocation(out != NULL);
    fputs(IGNORE_INTERRUPTS, out);
    write_command(out, fault, i, function, false /* is_preview */);
    km_check_allocation(!ferror(out) && fclose(out) == 0);

    int status;
    if (strcmp(function, fault->drill->undo) == 0)
        status = run_undo(line, fault->options->timeout_s);
    else
        status = run_shell(line, fault->options->timeout_s);
    if (status == 0)
        return true;

    if (status == TIMED_OUT)
        km_log(KM_LOG_ERROR,
               "drill: command for server %s did not end within %u s (--timeout):", name,
               fault->options->timeout_s);
    else
        km_log(KM_LOG_ERROR, "drill: command for server %s failed with status %d:", name, status);
    fputs(line + strlen(IGNORE_INTERRUPTS), stderr);
    return false;
}

/* Returns true at the end of a line or of the input. On a terminal, it waits only briefly. */
static bool read_enter(void)
{
    struct pollfd input = {.fd = STDIN_FILENO, .events = POLLIN};
    int c;

    if (isatty(STDIN_FILENO) && poll(&input, 1, POLL_US / 1000) != 1)
        return false;

    do
        c = getchar();
    while (c != '\n' && c != EOF);
    return true;
}

/* Returns false if a signal ends the wait. An earlier one does not, so that the operator can still
 * end the fault. The request is repeated if it may have gone into a pipe that then broke. */
static bool ask_operator(const struct drill_fault *fault, const char *function)
{
    const int interrupts = drill_interrupts;
    bool is_shown = false;

    do {
        if (replace_broken_output() || !is_shown) {
            print_command(fault, function, false /* is_preview */);
            fputs("Press Enter when that is done. ", stderr);
            is_shown = true;
        }
    } while (!read_enter() && drill_interrupts == interrupts);

    return drill_interrupts == interrupts;
}

void drill_print_undo(const struct drill_fault *fault, const char *introduction)
{
    replace_broken_output();
    km_print(stderr, "%s: %s:\n", fault->drill->name, introduction);
    print_command(fault, fault->drill->undo, true /* is_preview */);
}

bool drill_run_command(const struct drill_fault *fault, const char *function)
{
    bool has_succeeded = true;

    if (!fault->options->run)
        return ask_operator(fault, function);

    for (size_t i = 0; i < fault->n_targets; i++)
        has_succeeded &= run_on_target(fault, i, function);

    return has_succeeded;
}

enum km_err drill_check_restart(const struct drill_fault *fault, struct km_error *error)
{
    if (!restart_check_of(fault))
        return KM_OK;

    if (!fault->options->run)
        fputs("Run this check, and press Ctrl-C if it fails:\n", stderr);
    if (!drill_run_command(fault, restart_check_of(fault)))
        return km_fail(error, KM_ERR_DENIED,
                       "a target might not start again, because its check failed" KM_REMEDY
                       "correct the server, or the command in --check");
    return KM_OK;
}
