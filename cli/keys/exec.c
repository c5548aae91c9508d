/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot exec: reads secrets into in-memory files, and then replaces itself with a program that
 * gets their paths. Only --env puts a value into the environment, and nothing puts one into the
 * arguments. Main thread.
 */
#include "config.h"

#include "cli/keys/keys.h"

#include "common/program/client/context.h"
#include "common/program/command/pin.h"
#include "common/program/renewal/workload.h"
#include "common/util/array.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <errno.h>
#include <grp.h>
#include <pwd.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <unistd.h>

/* The exit statuses of env(1). */
#define EXIT_NOT_STARTED 125
#define EXIT_NOT_EXECUTABLE 126
#define EXIT_NOT_FOUND 127

#define VARIABLE_CHARACTERS "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789_"
#define TEMPLATE_MAX (1024 * 1024)
#define BLANKS " \t"
#define NO_ID ((id_t) - 1)

enum binding_kind { AS_FILE, AS_VALUE, AS_TEMPLATE, N_KINDS };

/* A file consists of pieces: each is a text, and then the value of a secret. */
struct piece {
    const char *text;
    const char *reference; /* NAME[#FIELD], or NULL */
    bool is_multiline;     /* the value may have line breaks */
};

/* One --secret, --env or --template option. */
struct binding {
    enum binding_kind kind;
    char *variable;
    const char *argument;          /* NAME[#FIELD], or the path of the template */
    char *template;                /* its text */
    char *path;                    /* of the file for the program; NULL with AS_VALUE */
    const struct km_secret *value; /* with AS_VALUE; borrowed from the job */
    struct piece *pieces;
    size_t n_pieces;
};

/* The value of one field of a secret. */
struct field {
    struct field *next;
    struct km_secret bytes;
};

struct job {
    struct binding *bindings;
    size_t n_bindings;

    const char *user; /* --user, or NULL */
    id_t uid;         /* of --user or --owner, or NO_ID */
    id_t gid;         /* NO_ID: the groups of that user */

    /* Each is read once, so that its fields belong to one version and need one approval. */
    struct secret_read *secrets; /* owns the names */
    size_t n_secrets;
    struct field *fields;
};

static char *copy_text(const char *text, size_t len)
{
    char *copy = strndup(text, len);

    km_check_allocation(copy != NULL);
    return copy;
}

static void set_variable(const char *name, const char *value)
{
    km_check_allocation(setenv(name, value, 1) == 0);
}

/* --- options --- */

static const struct binding *find_binding(const struct job *job, const char *variable, size_t len)
{
    for (size_t i = 0; i < job->n_bindings; i++) {
        const struct binding *binding = &job->bindings[i];

        if (strlen(binding->variable) == len && memcmp(binding->variable, variable, len) == 0)
            return binding;
    }

    return NULL;
}

static bool read_template(struct binding *binding)
{
    struct km_error error = {0};
    uint8_t *text = NULL;
    size_t len = 0;

    if (!pin_reserve_for_data(binding->argument))
        return false;
    if (km_file_read(binding->argument, TEMPLATE_MAX, &text, &len, &error) != KM_OK)
        return KM_LOG_FAILURE(false, "%s" KM_REMEDY "check --template", KM_ERROR_TEXT(&error));

    binding->template = (char *)text;
    if (strlen(binding->template) != len)
        return KM_LOG_FAILURE(false, "%s is not text" KM_REMEDY "check --template",
                              binding->argument);
    return true;
}

static bool add_binding(struct job *job, enum binding_kind kind, const char *option)
{
    size_t len = strspn(option, VARIABLE_CHARACTERS);

    if (len == 0 || (option[0] >= '0' && option[0] <= '9') || option[len] != '=' ||
        option[len + 1] == '\0')
        return KM_LOG_FAILURE(false, "expected VARIABLE=%s, not '%s'",
                              kind == AS_TEMPLATE ? "FILE" : "NAME", option);
    if (find_binding(job, option, len))
        return KM_LOG_FAILURE(false, "the variable %.*s is given twice" KM_REMEDY "remove one",
                              (int)len, option);

    struct binding *binding = &job->bindings[job->n_bindings++];
    binding->kind = kind;
    binding->variable = copy_text(option, len);
    binding->argument = option + len + 1;
    return kind != AS_TEMPLATE || read_template(binding);
}

static bool parse_bindings(struct job *job, const struct km_option_list options[N_KINDS])
{
    job->bindings = km_calloc((size_t)cli_invocation.argc, sizeof(*job->bindings));

    for (enum binding_kind kind = 0; kind < N_KINDS; kind++)
        for (size_t i = 0; i < options[kind].n; i++)
            if (!add_binding(job, kind, options[kind].items[i]))
                return false;

    if (job->n_bindings == 0 && !workload_is_configured())
        return KM_LOG_FAILURE(false, "--secret, --env or --template is missing" KM_REMEDY
                                     "give at least one");
    return true;
}

static void job_fini(struct job *job)
{
    for (size_t i = 0; i < job->n_bindings; i++) {
        free(job->bindings[i].variable);
        free(job->bindings[i].template);
        free(job->bindings[i].path);
        free(job->bindings[i].pieces);
    }
    free(job->bindings);

    for (size_t i = 0; i < job->n_secrets; i++) {
        km_secret_free(&job->secrets[i].value.bytes);
        free((char *)job->secrets[i].name);
    }
    free(job->secrets);

    while (job->fields) {
        struct field *field = job->fields;

        job->fields = field->next;
        km_secret_free(&field->bytes);
        free(field);
    }
}

/* --- users --- */

static id_t parse_id(const char *text)
{
    char *end = NULL;
    unsigned long id = strtoul(text, &end, 10);

    return end != text && *end == '\0' && id < NO_ID ? (id_t)id : NO_ID;
}

/* Parses the USER[:GROUP] of --user or `owner`. A container's ids need not have names. */
static bool find_user(struct job *job, const char *owner)
{
    const char *text = owner ? owner : job->user;

    if (!text)
        return true;
    if (owner && job->user)
        return KM_LOG_FAILURE(false, "give either --user or --owner");

    KM_CLEANUP(km_freep) char *name = copy_text(text, strcspn(text, ":"));
    const struct passwd *user = getpwnam(name);
    job->uid = user ? user->pw_uid : parse_id(name);

    const char *colon = strchr(text, ':');
    if (colon) {
        const struct group *group = getgrnam(colon + 1);

        job->gid = group ? group->gr_gid : parse_id(colon + 1);
    }

    bool has_group = colon ? job->gid != NO_ID : (owner || getpwuid(job->uid));
    if (job->uid == NO_ID || !has_group)
        return KM_LOG_FAILURE(
            false, "unknown user or group '%s'" KM_REMEDY "give numbers as UID:GID", text);
    return true;
}

static bool switch_user(const struct job *job)
{
    const struct passwd *user = getpwuid(job->uid);
    const bool has_own_groups = user && job->gid == NO_ID;
    const gid_t gid = has_own_groups ? user->pw_gid : job->gid;

    set_variable("HOME", user ? user->pw_dir : "/");
    unsetenv("USER");
    unsetenv("LOGNAME");
    if (user) {
        set_variable("USER", user->pw_name);
        set_variable("LOGNAME", user->pw_name);
    }

    /* An image may be started as its final user, who cannot set groups. */
    if (job->uid != 0 && getuid() == job->uid && geteuid() == job->uid && getegid() == gid)
        return true;

    int result = has_own_groups ? initgroups(user->pw_name, gid) : setgroups(0, NULL);
    if (result != 0 || setgid(gid) != 0 || setuid(job->uid) != 0)
        return KM_LOG_FAILURE(false,
                              "cannot switch to user %s: %s" KM_REMEDY
                              "run as root with CAP_SETUID and CAP_SETGID",
                              job->user, strerror(errno));

    /* setuid drops only root's capabilities. This fails if the kernel has no ambient ones. */
    (void)prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_CLEAR_ALL, 0L, 0L, 0L);
    return true;
}

/* --- secrets --- */

/* Returns the length of the NAME in NAME[#FIELD]. An empty field stands for the whole secret, so
 * that a name can contain '#'. */
static size_t name_len_of(const char *reference)
{
    const char *mark = strrchr(reference, '#');

    return mark ? (size_t)(mark - reference) : strlen(reference);
}

static struct secret_read *find_secret(const struct job *job, const char *reference)
{
    const size_t len = name_len_of(reference);

    for (size_t i = 0; i < job->n_secrets; i++)
        if (strlen(job->secrets[i].name) == len &&
            memcmp(job->secrets[i].name, reference, len) == 0)
            return &job->secrets[i];
    return NULL;
}

static void need_secret(struct job *job, const char *reference)
{
    if (find_secret(job, reference))
        return;

    job->secrets = reallocarray(job->secrets, job->n_secrets + 1, sizeof(*job->secrets));
    km_check_allocation(job->secrets != NULL);
    job->secrets[job->n_secrets++] =
        (struct secret_read){.name = copy_text(reference, name_len_of(reference))};
}

/* Returns the value of NAME[#FIELD], which lives as long as `job`. Returns NULL if the secret could
 * not be read or lacks the field; both have been logged by then. */
static const struct km_secret *look_up(struct job *job, const char *reference)
{
    const struct secret_read *secret = find_secret(job, reference);
    const char *mark = reference + name_len_of(reference);

    if (secret->err)
        return NULL;
    if (mark[0] == '\0' || mark[1] == '\0')
        return &secret->value.bytes;

    struct field *field = km_calloc(1, sizeof(*field));
    field->next = job->fields;
    job->fields = field;
    return secret_copy_field(secret->name, &secret->value, mark + 1, &field->bytes) ? &field->bytes
                                                                                    : NULL;
}

static bool write_bytes(int fd, const void *data, size_t len)
{
    if (!km_file_write_all(fd, data, len))
        return KM_LOG_FAILURE(false, "cannot write an in-memory file: %s", strerror(errno));
    return true;
}

static bool write_secret(struct job *job, const char *reference, int fd)
{
    const struct km_secret *value = look_up(job, reference);

    return value && write_bytes(fd, value->data, value->len);
}

/* Advances `*at` past `word` and the blanks after it, if both are there. */
static bool take_word(char **at, const char *word)
{
    size_t len = strlen(word);

    if (strncmp(*at, word, len) != 0 || strspn(*at + len, BLANKS) == 0)
        return false;

    *at += len + strspn(*at + len, BLANKS);
    return true;
}

/* Returns the next "{{ secret " or "{{ multiline secret " in `text` and sets `*ret_reference` to
 * what follows, or returns NULL. Other braces may belong to the program's own syntax. */
static char *find_placeholder(char *text, char **ret_reference, bool *ret_is_multiline)
{
    for (char *at = strstr(text, "{{"); at; at = strstr(at + 1, "{{")) {
        *ret_reference = at + 2 + strspn(at + 2, BLANKS);
        *ret_is_multiline = take_word(ret_reference, "multiline");
        if (take_word(ret_reference, "secret"))
            return at;
    }

    return NULL;
}

/* YAML and Python also end a line at the rarer breaks, and a zero byte ends a C string. */
static bool ends_line(const struct km_secret *value)
{
    static const char *const breaks[] = {"\n", "\r", "\v", "\f", "\xc2\x85", "\u2028", "\u2029"};

    for (size_t i = 0; i < KM_COUNT(breaks); i++)
        if (memmem(value->data, value->len, breaks[i], strlen(breaks[i])))
            return true;
    return memchr(value->data, '\0', value->len) != NULL;
}

/* Whoever can write a secret must not be able to add settings to the program's file. */
static bool write_in_line(struct job *job, const struct binding *binding, const char *reference,
                          int fd)
{
    const struct km_secret *value = look_up(job, reference);

    if (value && ends_line(value))
        return KM_LOG_FAILURE(
            false,
            "secret '%s' has a line break or zero byte, which would split its line in %s" KM_REMEDY
            "store it without one, or write {{ multiline secret %s }}",
            reference, binding->argument, reference);
    return value && write_bytes(fd, value->data, value->len);
}

static void add_piece(struct binding *binding, struct piece piece)
{
    binding->pieces = reallocarray(binding->pieces, binding->n_pieces + 1, sizeof(piece));
    km_check_allocation(binding->pieces != NULL);
    binding->pieces[binding->n_pieces++] = piece;
}

/* Divides the template into its pieces, and so modifies it. */
static bool parse_template(struct binding *binding)
{
    char *rest = binding->template;
    char *reference = NULL;
    bool is_multiline = false;

    for (char *start; (start = find_placeholder(rest, &reference, &is_multiline));) {
        char *end = memmem(reference, strcspn(reference, "\n"), "}}", 2);

        if (!end)
            return KM_LOG_FAILURE(false,
                                  "%s: a {{ secret is not closed on its line" KM_REMEDY "add }}",
                                  binding->argument);

        struct piece piece = {.text = rest, .is_multiline = is_multiline};

        *start = '\0';
        rest = end + 2;
        while (end > reference && strchr(BLANKS, end[-1]))
            end--;
        if (end - reference >= 2 && reference[0] == '"' && end[-1] == '"') {
            reference++;
            end--;
        }
        *end = '\0';
        piece.reference = reference;
        add_piece(binding, piece);
    }

    add_piece(binding, (struct piece){.text = rest});
    return true;
}

/* Values are not searched for placeholders, so whoever writes one secret cannot include another. */
static bool write_pieces(struct job *job, const struct binding *binding, int fd)
{
    bool has_all = true;

    for (size_t i = 0; i < binding->n_pieces; i++) {
        const struct piece *piece = &binding->pieces[i];

        if (!write_bytes(fd, piece->text, strlen(piece->text)))
            return false;
        if (piece->reference)
            has_all &= piece->is_multiline ? write_secret(job, piece->reference, fd)
                                           : write_in_line(job, binding, piece->reference, fd);
    }

    return has_all;
}

/* Fills job->secrets with the names that the bindings use. False if a template is malformed. */
static bool list_secrets(struct job *job)
{
    for (size_t i = 0; i < job->n_bindings; i++) {
        struct binding *binding = &job->bindings[i];

        if (!binding->template)
            add_piece(binding, (struct piece){"", binding->argument, .is_multiline = true});
        else if (!parse_template(binding))
            return false;

        for (size_t k = 0; k < binding->n_pieces; k++)
            if (binding->pieces[k].reference)
                need_secret(job, binding->pieces[k].reference);
    }

    return true;
}

/* False if the login cannot be set up. A secret that cannot be read keeps its logged error. */
static bool read_secrets(struct job *job)
{
    struct login *login = NULL;

    context_require_token();
    if (login_open(cli_options.token, cli_options.pin_file, &login) != CLI_OK)
        return false;

    secret_get_all(login, job->secrets, job->n_secrets);
    login_close(login);

    for (size_t i = 0; i < job->n_secrets; i++)
        if (job->secrets[i].err && job->secrets[i].error.cause[0] != '\0')
            secret_log_failure(job->secrets[i].name, job->secrets[i].err, &job->secrets[i].error);
    return true;
}

static bool provide_file(struct job *job, struct binding *binding)
{
    KM_CLEANUP(km_closep) int fd = exec_file_create(binding->variable);
    if (fd < 0)
        return false;

    if (write_pieces(job, binding, fd))
        binding->path = exec_file_publish(fd, binding->variable, job->uid);
    return binding->path != NULL;
}

static bool provide_value(struct job *job, struct binding *binding)
{
    binding->value = look_up(job, binding->argument);
    if (binding->value && memchr(binding->value->data, '\0', binding->value->len))
        return KM_LOG_FAILURE(false,
                              "secret '%s' has a zero byte, which no variable can hold" KM_REMEDY
                              "use --secret",
                              binding->argument);
    return binding->value != NULL;
}

/* Continues after a refusal, so that one run reports all missing secrets and requests all
 * approvals. */
static bool provide_all(struct job *job)
{
    bool has_all = true;

    if (job->n_bindings == 0)
        return true;
    if (!list_secrets(job) || !read_secrets(job))
        return false;

    for (size_t i = 0; i < job->n_bindings; i++) {
        struct binding *binding = &job->bindings[i];

        if (binding->kind == AS_VALUE)
            has_all &= provide_value(job, binding);
        else
            has_all &= provide_file(job, binding);
    }

    return has_all;
}

/* --- the program --- */

/* Returns a copy of `argument` with each {VARIABLE} of a file replaced by its path. Other braces
 * stay, including a shell's ${VARIABLE}. */
static char *expand(const struct job *job, const char *argument)
{
    char *result = NULL;
    size_t size = 0;
    FILE *out = open_memstream(&result, &size);

    km_check_allocation(out != NULL);

    for (const char *at = argument; *at != '\0'; at++) {
        bool is_opening = *at == '{' && (at == argument || at[-1] != '$');
        size_t len = is_opening ? strspn(at + 1, VARIABLE_CHARACTERS) : 0;
        const struct binding *binding = at[len + 1] == '}' ? find_binding(job, at + 1, len) : NULL;

        if (binding && binding->path) {
            fputs(binding->path, out);
            at += len + 1;
        } else {
            fputc(*at, out);
        }
    }

    km_check_allocation(fclose(out) == 0);
    return result;
}

/* Closes an inherited PIN file, which the program could read even as another user. */
static bool withhold_pin(void)
{
    const char *source = login_pin_file(cli_options.pin_file);
    int fd = source ? pin_descriptor(source) : -1;

    unsetenv("KEYMOOT_PIN_FILE");
    if (fd > STDERR_FILENO)
        close(fd);
    if (fd == STDIN_FILENO && !freopen("/dev/null", "r", stdin))
        return KM_LOG_FAILURE(false, "cannot open /dev/null: %s", strerror(errno));
    return true;
}

/* Returns only if the program could not be started. */
static int run_program(const struct job *job, struct km_option_list *command)
{
    if (!withhold_pin() || (job->user && !switch_user(job)))
        return EXIT_NOT_STARTED;

    /* The program gets this command's identity instead of the current context. */
    if (cli_options.context) {
        set_variable("KEYMOOT_CONF", cli_options.config);
        if (cli_options.token)
            set_variable("KEYMOOT_TOKEN", cli_options.token);
    }

    for (size_t i = 0; i < job->n_bindings; i++) {
        const struct binding *binding = &job->bindings[i];

        set_variable(binding->variable,
                     binding->value ? (const char *)binding->value->data : binding->path);
    }

    for (size_t i = 1; i < command->n; i++)
        command->items[i] = expand(job, command->items[i]);

    execvp(command->items[0], command->items);

    int status = errno == ENOENT ? EXIT_NOT_FOUND : EXIT_NOT_EXECUTABLE;
    km_log(KM_LOG_ERROR, "cannot run %s: %s", command->items[0], strerror(errno));
    for (size_t i = 1; i < command->n; i++)
        free(command->items[i]);
    return status;
}

enum cli_exit cli_exec(void)
{
    struct job job = {.uid = NO_ID, .gid = NO_ID};
    struct km_option_list bindings[N_KINDS] = {0};
    struct km_option_list command = {0};
    const char *owner = NULL;
    const char *dir = NULL;
    const struct km_option options[] = {
        {"secret", KM_OPT_LIST, &bindings[AS_FILE], "VARIABLE=NAME",
         .help = "set VARIABLE to the path of a file with the secret NAME"},
        {"template", KM_OPT_LIST, &bindings[AS_TEMPLATE], "VARIABLE=FILE",
         .help =
             "set VARIABLE to the path of a copy of FILE with each {{ secret NAME }} filled in"},
        {"env", KM_OPT_LIST, &bindings[AS_VALUE], "VARIABLE=NAME",
         .help = "set VARIABLE to the value itself, which all subprocesses inherit"},
        {"user", KM_OPT_TEXT, &job.user, "USER[:GROUP]", .help = "run the program as this user"},
        {"owner", KM_OPT_TEXT, &owner, "USER",
         .help = "give the files to this user, for a program that drops root itself"},
        {"dir", KM_OPT_TEXT, &dir, "DIR",
         .help = "put the files under this tmpfs, such as /dev/shm, for a program that closes "
                 "descriptors or resolves paths"},
        {"token", KM_OPT_TEXT, &cli_options.token, "LABEL",
         .help = "the secrets' token (default: $KEYMOOT_TOKEN, the context's, or the only one)"},
        {NULL, KM_OPT_LIST, &command, "-- PROGRAM [ARGUMENT]...", .is_required = true,
         .help = "in an argument, {VARIABLE} is replaced by the path of its file"},
        {0},
    };
    int status = EXIT_NOT_STARTED;

    cli_invocation.usage_status = EXIT_NOT_STARTED;
    cli_parse(options,
              "NAME#FIELD selects a field. --secret, --template and --env may be repeated. A value "
              "with line breaks needs {{ multiline secret NAME }} in a template. The "
              "files are read-only and exist only in memory. If a secret cannot be read, the "
              "program is not started. A workload's certificate is renewed as long as the program "
              "runs, also without any secret.\n"
              "The exit status is that of the program, or else 125 if keymoot fails, 126 if the "
              "program cannot be run and 127 if it is not found.",
              "--token web --secret PASSWORD=db/password -- shop --password-file {PASSWORD}");
    if (parse_bindings(&job, bindings) && find_user(&job, owner) && exec_files_keep_certificate() &&
        (!dir || exec_files_use_directory(dir)) && provide_all(&job))
        status = run_program(&job, &command);

    job_fini(&job);
    for (size_t i = 0; i < N_KINDS; i++)
        free(bindings[i].items);
    free(command.items);
    return (enum cli_exit)status;
}
