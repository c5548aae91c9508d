/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot hsm retire and reset: the commands that take key sets out of use. The servers check
 * the preconditions; this file shows the consequences and asks for confirmation. Main thread.
 */
#include "cli/client/cluster.h"

#include "common/util/log.h"

#include <inttypes.h>
#include <string.h>

#define TIMEOUT_S 30 /* a server waits for peers that are down before it replies */
#define RETIRE_QUESTION "Destroy these key sets?"

/* Parses the options, surveys the HSMs and calls `action` if the log has key sets. */
static enum cli_exit run(const char *help,
                         enum cli_exit (*action)(const Kmw__HsmSurveyReply *survey))
{
    const struct km_option options[] = {
        CLI_TIMEOUT_OPTION("time to wait for a reply (default: 30)"), {0}};
    Kmw__HsmSurvey body = KMW__HSM_SURVEY__INIT;

    cli_options.timeout_s = TIMEOUT_S;
    cli_parse(options, help, "--context prod-operator --dry-run");

    const Kmw__Reply *reply = cluster_call_or_exit(&body.base);
    if (!reply->hsm_survey->listed)
        return KM_LOG_FAILURE(CLI_FAILED, CLUSTER_MALFORMED_REPLY);
    km_result_merge(json_pack("{s:[], s:b}", "key_sets", "changed", false));
    if (reply->hsm_survey->listed->n_sets > 0)
        return action(reply->hsm_survey);

    puts("The cluster has no HSM key sets.");
    return CLI_OK;
}

/* --- retire --- */

static bool has_set(const Kmw__HsmStatus *hsm, unsigned number)
{
    for (size_t i = 0; hsm->key_sets && i < hsm->key_sets->n_sets; i++)
        if (hsm->key_sets->sets[i]->number == number)
            return true;
    return false;
}

static bool is_state_known(const Kmw__HsmStatus *hsm)
{
    return hsm->key_sets && hsm->key_sets->n_sets > 0;
}

/* Prints what would be destroyed: all sets but the last, which is the current one, in each HSM that
 * has them or whose sets are unknown. Returns false if there is nothing. */
static bool print_old_sets(const Kmw__HsmSurveyReply *survey)
{
    bool is_any = false;

    for (size_t i = 0; i + 1 < survey->listed->n_sets; i++) {
        const Kmw__HsmKeySet *set = survey->listed->sets[i];

        if (!set->is_retired) {
            printf("Retire key set %u.\n", set->number);
            is_any = true;
        }

        for (size_t j = 0; j < survey->n_hsms; j++) {
            if (is_state_known(survey->hsms[j]) && !has_set(survey->hsms[j], set->number))
                continue;

            printf("Destroy key set %u in the HSM of server %s.\n", set->number,
                   survey->hsms[j]->server);
            km_result_append("key_sets", "number=%u server=%s", set->number,
                             survey->hsms[j]->server);
            is_any = true;
        }
    }

    return is_any;
}

static enum cli_exit report_nothing_to_retire(const Kmw__HsmSurveyReply *survey, unsigned current)
{
    for (size_t i = 0; i < survey->n_hsms; i++) {
        if (!is_state_known(survey->hsms[i]))
            return KM_LOG_FAILURE(
                CLI_FAILED,
                "key set %u is the current one, but the key sets of server %s are unknown" KM_REMEDY
                "start that server and see keymoot hsm status there, or remove it if it is lost",
                current, survey->hsms[i]->server);

        if (has_set(survey->hsms[i], current + 1))
            return KM_LOG_FAILURE(CLI_FAILED,
                                  "key set %u is still the current one: not all HSMs have the same "
                                  "key set %u" KM_REMEDY "see keymoot hsm status on server %s",
                                  current, current + 1, survey->hsms[i]->server);
    }

    printf("Nothing to retire: key set %u is the only one.\n", current);
    return CLI_OK;
}

static bool has_hsm(const Kmw__HsmSurveyReply *survey, const Kmw__Server *server)
{
    for (size_t i = 0; i < survey->n_hsms; i++)
        if (strcmp(survey->hsms[i]->server, server->name) == 0)
            return true;
    return false;
}

static enum cli_exit destroy_everywhere(const Kmw__HsmSurveyReply *survey, Kmw__Request *request)
{
    const Kmw__ClusterStatusReply *status = cluster_require_status();
    enum cli_exit code = CLI_OK;

    for (size_t i = 0; i < status->n_servers; i++) {
        const Kmw__Server *server = status->servers[i];
        struct km_error error = {0};

        if (!has_hsm(survey, server))
            continue;

        request->timeout_ms = cli_options.timeout_s * 1000;
        if (cluster_try_call_server(server, request, NULL, &error) == CLI_OK)
            printf("server %s: the retired key sets are destroyed\n", server->name);
        else
            code = KM_LOG_FAILURE(
                CLI_FAILED,
                "server %s may still have retired key sets: %s" KM_REMEDY
                "repeat this command when that server runs, or remove it if it is lost",
                server->name, KM_ERROR_TEXT(&error));
    }

    return code;
}

/* The servers check the preconditions, mark the old sets as retired in the log, and destroy them.
 * If the newest old set has that mark, this repeats an earlier run, and only destroys. */
static enum cli_exit retire(const Kmw__HsmSurveyReply *survey)
{
    const Kmw__HsmKeySets *listed = survey->listed;
    bool needs_commit = listed->n_sets > 1 && !listed->sets[listed->n_sets - 2]->is_retired;
    Kmw__HsmRetire body = KMW__HSM_RETIRE__INIT;
    Kmw__Request request = km_request_of(&body.base);

    body.step = KMW__HSM_RETIRE__STEP__CHECK;
    body.current = listed->sets[listed->n_sets - 1]->number;
    km_result_set("current=%u", body.current);

    if (needs_commit)
        cluster_call_or_exit(&body.base);

    if (!print_old_sets(survey))
        return report_nothing_to_retire(survey, body.current);

    printf("All backups and applications' session keys that need these sets become unusable.\n"
           "After a restore, that can include backups newer than the restored one.\n"
           "Every spare HSM must have key set %u: check each with keymoot backup verify.\n",
           body.current);

    if (needs_commit) {
        cluster_confirm_or_exit(RETIRE_QUESTION);
        body.step = KMW__HSM_RETIRE__STEP__COMMIT;
        cluster_call_or_exit(&body.base);
    } else {
        /* The servers have accepted the retirement, so a dry run has nothing to ask them. */
        cli_confirm_or_exit(RETIRE_QUESTION);
    }

    km_result_set("changed=%d", true);
    body.step = KMW__HSM_RETIRE__STEP__DESTROY;
    return destroy_everywhere(survey, &request);
}

enum cli_exit cli_hsm_retire(void)
{
    return run("This is the last step of `keymoot hsm rotate`. Every key must have been rewrapped "
               "under the new key set, every HSM and a confirmed spare must have that set, and a "
               "backup must have been taken since. Repeat the command if it is interrupted. It "
               "requires an operator certificate.",
               retire);
}

/* --- reset --- */

static enum cli_exit reset(const Kmw__HsmSurveyReply *survey)
{
    const Kmw__HsmKeySets *listed = survey->listed;
    Kmw__HsmReset body = KMW__HSM_RESET__INIT;

    for (size_t i = 0; i < listed->n_sets; i++) {
        if (listed->sets[i]->records > 0)
            return KM_LOG_FAILURE(CLI_FAILED,
                                  "%" PRIu64 " keys need key set %u" KM_REMEDY
                                  "join an HSM that has it, or destroy them first",
                                  listed->sets[i]->records, listed->sets[i]->number);
    }

    for (size_t i = 0; i < listed->n_sets; i++) {
        printf("Remove key set %u from the log.\n", listed->sets[i]->number);
        km_result_append("key_sets", "number=%u", listed->sets[i]->number);
    }
    km_print(
        stdout,
        "No HSM is changed. The cluster then takes the key sets of the first HSM that has any.\n");

    cluster_confirm_or_exit("Forget these key sets?");
    cluster_call_or_exit(&body.base);
    km_result_set("changed=%d", true);
    return CLI_OK;
}

enum cli_exit cli_hsm_reset(void)
{
    return run("Use this to start again with new HSMs or another HSM mode (wrap or native). It "
               "changes no HSM, and is refused while any stored key needs a key set. It "
               "requires an operator certificate.",
               reset);
}
