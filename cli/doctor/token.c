/* SPDX-License-Identifier: Apache-2.0
 *
 * The check of `keymoot doctor` that does what an application does first: it finds its token and
 * logs in. Main thread.
 */
#include "cli/doctor/doctor.h"

#include "cli/client/login.h"
#include "common/pkcs11/cryptoki.h"
#include "common/pkcs11/waiver.h"
#include "common/program/client/context.h"
#include "common/util/file.h"
#include "common/util/try.h"

#include <string.h>

#define EXPLAIN_REMEDY \
    "ask an officer to run `keymoot policy explain %s`, and to add what is missing"

static void check_login(struct doctor *doctor, const struct doctor_view *view,
                        const Kmw__TokenInfo *token, const char *pin_file)
{
    Kmw__Random body = KMW__RANDOM__INIT;
    Kmw__Request request = km_request_of(&body.base);
    struct km_error error = {.cause = "the PIN cannot be read"};
    struct login *login = NULL;

    if (!pin_file && !km_is_pin_waived(token)) {
        doctor_add(doctor, DOCTOR_SKIPPED, "the PIN of token '%s': no context names its file",
                   token->label);
        return;
    }

    /* A diagnosis must not be what locks the application out. */
    if (token->flags & (CKF_USER_PIN_FINAL_TRY | CKF_USER_PIN_LOCKED)) {
        doctor_add(doctor, DOCTOR_SKIPPED, "the PIN of token '%s': too many attempts have failed",
                   token->label);
        return;
    }

    /* The first request logs in. This one needs no rule, and touches no key. */
    body.len = 1;
    cli_options.config = view->path;

    enum cli_exit code = login_open(token->label, pin_file, &login);
    if (code == CLI_OK)
        code = cli_status_of(login_try_call(login, &request, false /* is_change */, NULL, &error));
    login_close(login);

    if (code == CLI_OK) {
        doctor_add(doctor, DOCTOR_OK, "the login to token '%s' works", token->label);
    } else if (code == CLI_UNREACHABLE) {
        doctor_add(doctor, DOCTOR_SKIPPED, "the PIN of token '%s': %s", token->label,
                   KM_ERROR_TEXT(&error));
    } else {
        doctor_add(doctor, DOCTOR_ERROR, "%s", KM_ERROR_TEXT(&error));
        doctor_remedy(doctor, "get the current PIN from an officer, and correct the PIN file");
    }
}

/* `context` has the token and the PIN file that commands use with the view's configuration. */
static void check_tokens(struct doctor *doctor, const struct doctor_view *view,
                         const Kmw__TokenListReply *list, const struct context *context)
{
    const char *who = km_tls_self(view->tls)->who;

    for (size_t i = 0; context->token && i < list->n_tokens; i++) {
        if (strcmp(list->tokens[i]->label, context->token) == 0) {
            doctor_add(doctor, DOCTOR_OK, "%s sees token '%s'", who, context->token);
            check_login(doctor, view, list->tokens[i], context->pin_file);
            return;
        }
    }

    if (context->token) {
        doctor_add(doctor, DOCTOR_ERROR,
                   "token '%s' does not exist, or the policy hides it from %s", context->token,
                   who);
        doctor_remedy(doctor, EXPLAIN_REMEDY, who);
    } else if (list->n_tokens == 0 && list->free_slot == 0) {
        doctor_add(doctor, DOCTOR_ERROR, "%s sees no token, and may create none", who);
        doctor_remedy(doctor, EXPLAIN_REMEDY, who);
    } else {
        doctor_add(doctor, DOCTOR_OK, "tokens that %s sees: %zu%s", who, list->n_tokens,
                   list->free_slot != 0 ? "; it may create one" : "");
    }
}

static void check_with_defaults(struct doctor *doctor, const struct doctor_view *view,
                                const Kmw__TokenListReply *list)
{
    uint64_t config = km_file_stamp(view->path);
    KM_CLEANUP(context_fini) struct context current = {0};
    struct context chosen = {0};

    /* A token and its PIN belong to one configuration, and may be meant for another cluster. */
    bool is_commands_config = km_file_stamp(cluster_find_config(cli_options.config)) == config;
    if (cli_options.token && is_commands_config) {
        chosen.token = cli_options.token;
        chosen.pin_file = login_pin_file(cli_options.pin_file);
    } else if (context_read(context_current(), &current, NULL) == KM_OK &&
               context_check(&current, NULL) == KM_OK && km_file_stamp(current.config) == config) {
        chosen = current;
    }

    /* If no token is named, commands take the only one. */
    if (!chosen.token && is_commands_config && list->n_tokens == 1) {
        chosen.token = list->tokens[0]->label;
        chosen.pin_file = login_pin_file(cli_options.pin_file);
    }

    check_tokens(doctor, view, list, &chosen);
}

void doctor_check_token(struct doctor *doctor)
{
    const struct doctor_view *view = &doctor->views[DOCTOR_APPLICATION];

    DOCTOR_EACH_PROBE (probe, view) {
        if (probe->tokens_reply) {
            check_with_defaults(doctor, view, probe->tokens_reply->token_list);
            return;
        }
    }

    if (view->tls)
        doctor_add(doctor, DOCTOR_SKIPPED, "the application's token: no server has listed it");
}
