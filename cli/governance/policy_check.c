/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot policy check, and the reading of policy files. Main thread.
 */
#include "cli/governance/policy_file.h"

#include "common/policy/check.h"
#include "common/policy/spelling.h"
#include "common/util/clock.h"
#include "common/util/file.h"
#include "common/util/text.h"
#include "common/wire/message.h"

/* A km_finding_fn. `name` points to the name of the text. */
static void print_finding(void *name, const struct km_error *finding)
{
    km_print_hanging(stderr, 2, "%s:%s\n", *(const char **)name, KM_ERROR_TEXT(finding));
}

/* A km_finding_fn like print_finding, which also records the error for --json. */
static void print_error(void *name, const struct km_error *finding)
{
    char text[PATH_MAX + KM_ERROR_TEXT_MAX];

    snprintf(text, sizeof(text), "%s:%s", *(const char **)name, KM_ERROR_TEXT(finding));
    km_result_set_error(text, km_error_remedy(finding), NULL /* request */);
    print_finding(name, finding);
}

enum cli_exit policy_file_read(const char *path, uint8_t **ret, size_t *ret_len)
{
    struct km_error error = {0};

    if (km_file_read(path, KM_POLICY_TEXT_MAX, ret, ret_len, &error) != KM_OK)
        return cli_fail(CLI_CONF, &error);
    if (km_text_clean(path, *ret, ret_len, &error) == KM_OK)
        return CLI_OK;

    free(KM_TAKE(*ret));
    return cli_fail(CLI_CONF, &error);
}

enum cli_exit policy_parse(const char *name, const uint8_t *text, size_t len,
                           struct km_policy **ret)
{
    struct km_error error = {0};

    if (km_policy_parse((const char *)text, len, ret, &error) == KM_OK)
        return CLI_OK;

    print_error(&name, &error);
    return CLI_CONF;
}

enum cli_exit policy_load(const char *name, ProtobufCBinaryData text, struct km_policy **ret)
{
    struct km_error error = {0};

    if (km_policy_load((const char *)text.data, text.len, ret, &error) == KM_OK)
        return CLI_OK;

    print_error(&name, &error);
    return CLI_CONF;
}

enum cli_exit policy_file_load(const char *path, struct km_policy **ret)
{
    KM_CLEANUP(km_freep) uint8_t *text = NULL;
    size_t len = 0;

    KM_TRY(policy_file_read(path, &text, &len));
    return policy_parse(path, text, len, ret);
}

static enum cli_exit check(const char *name, const struct km_policy *policy)
{
    return km_policy_report_errors(policy, km_utc_ms(), print_error, &name) ? CLI_FAILED : CLI_OK;
}

enum cli_exit policy_check_text(const char *name, const uint8_t *text, size_t len)
{
    KM_CLEANUP(policy_freep) struct km_policy *policy = NULL;

    KM_TRY(policy_parse(name, text, len, &policy));
    return check(name, policy);
}

enum cli_exit policy_check_tokens(const char *name, const struct km_policy *policy)
{
    Kmw__TokenList body = KMW__TOKEN_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    struct km_near_match match;
    struct km_error error = {0};

    /* The servers check it in any case. */
    if (cluster_try_call(cluster_connect(), &request, &reply, NULL) != KM_OK)
        return CLI_OK;

    size_t n = reply->token_list->n_tokens;
    KM_CLEANUP(km_freep) const char **labels = km_calloc(n + 1, sizeof(*labels));

    for (size_t i = 0; i < n; i++)
        labels[i] = reply->token_list->tokens[i]->label;

    enum km_err err = km_policy_match_tokens(policy, &(struct km_patterns){labels, n}, &match);
    km_check_allocation(err != KM_ERR_NOMEM);
    if (!err)
        return CLI_OK;

    km_near_match_fail(&match, "token", &error);
    print_error(&name, &error);
    return CLI_FAILED;
}

size_t policy_warn(const char *name, const struct km_policy *policy)
{
    return km_policy_report_warnings(policy, km_utc_ms(), print_finding, &name);
}

void policy_print_custodians(const struct km_policy *policy)
{
    if (policy->custodians.n > 0)
        printf("A backup for pinned custodians needs no approval if its quorum is at least %u.\n",
               policy->custodians.quorum);
}

static const char *plural(size_t n)
{
    return n == 1 ? "" : "s";
}

enum cli_exit cli_policy_check(void)
{
    const char *path = NULL;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &path, "FILE", .help = "policy file", .is_required = true},
        {0},
    };
    KM_CLEANUP(policy_freep) struct km_policy *policy = NULL;

    cli_parse(options,
              "The command needs no cluster and no certificate. It parses the file, runs its "
              "tests, and checks that the officers could still change the policy. It warns of "
              "entries that have expired or can never apply, and of approvals that one officer can "
              "remove.\n"
              "The exit status is 5 if the file cannot be parsed, and 1 if a test or the check "
              "fails. Warnings do not affect it.",
              "policy.yaml");
    KM_TRY(policy_file_load(path, &policy));

    size_t n_tests = km_policy_count_tests(policy);
    size_t n_warnings = policy_warn(path, policy);

    km_result_set("file=%s rules=%zu tests=%zu warnings=%zu", path, policy->n_rules, n_tests,
                  n_warnings);
    KM_TRY(check(path, policy));

    policy_print_custodians(policy);
    printf("%s is valid: %zu rule%s, %zu test%s passed, %zu warning%s\n", path, policy->n_rules,
           plural(policy->n_rules), n_tests, plural(n_tests), n_warnings, plural(n_warnings));
    return CLI_OK;
}
