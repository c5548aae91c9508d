/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot approval list, show, approve and reject. The server writes the description of a change,
 * and it never changes, so a vote is for exactly what was shown. Main thread.
 */
#include "cli/client/approval_wait.h"
#include "cli/core/diff.h"

#include "common/util/log.h"
#include "common/util/try.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#define ID_DIGITS 16
#define ID_DIGITS_MIN 6 /* so that a mistyped id is unlikely to select another approval */
#define ID_FORMAT "%016" PRIx64

/* --- requests --- */

/* Sends a request about the approval `id`, or exits. Returns that approval, which is valid until
 * the next call. */
static Kmw__ApprovalInfo *call(Kmw__Request__OpCase op, uint64_t id)
{
    static Kmw__Reply *reply;
    Kmw__ApprovalList list = KMW__APPROVAL_LIST__INIT;
    Kmw__ApprovalVote vote = KMW__APPROVAL_VOTE__INIT;
    Kmw__Request request = km_request_of(&list.base);

    list.id = vote.id = id;
    request.op_case = op;
    if (op != KMW__REQUEST__OP_APPROVAL_LIST)
        request.approval_approve = &vote; /* approval_reject has the same type and place */

    kmw__reply__free_unpacked(KM_TAKE(reply), NULL);
    cli_exit_on_failure(CLI_LOGGED(cluster_try_call, cluster_connect(), &request, &reply));
    if (reply->approvals->n_approvals != 1)
        cli_exit(KM_LOG_FAILURE(CLI_FAILED, CLUSTER_MALFORMED_REPLY));
    return reply->approvals->approvals[0];
}

static const Kmw__ApprovalListReply *fetch_all(void)
{
    Kmw__ApprovalList body = KMW__APPROVAL_LIST__INIT;

    return cluster_call_or_exit(&body.base)->approvals;
}

/* Extends the `n_digits` hexadecimal digits in `*id` to the one id that begins with them. */
static enum cli_exit complete_id(const char *text, size_t n_digits, uint64_t *id)
{
    const Kmw__ApprovalListReply *all = fetch_all();
    const uint64_t prefix = *id;
    const size_t missing_bits = 4 * (ID_DIGITS - n_digits);
    size_t n = 0;

    for (size_t i = 0; i < all->n_approvals; i++) {
        uint64_t each = all->approvals[i]->id;

        if (each != 0 && (each >> missing_bits) == prefix) {
            *id = each;
            n++;
        }
    }

    if (n != 1)
        return KM_LOG_FAILURE(n == 0 ? CLI_NOT_FOUND : CLI_REFUSED,
                              "%s approval's id begins with %s" KM_REMEDY
                              "see `keymoot approval list --all`",
                              n == 0 ? "no" : "more than one", text);
    return CLI_OK;
}

/* Parses the command line of a command whose only operand is an id. */
static enum cli_exit parse_id(const char *help, const char *example, uint64_t *ret)
{
    const char *text = NULL;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &text, "ID", .is_required = true,
         .help = "the id from `keymoot approval list`, or at least its first 6 digits"},
        {0},
    };

    cli_parse(options, help, example);

    size_t n_digits = strspn(text, "0123456789abcdefABCDEF");
    *ret = strtoull(text, NULL, 16);

    if (text[n_digits] != '\0' || n_digits < ID_DIGITS_MIN || n_digits > ID_DIGITS || *ret == 0)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "'%s' is not an approval's id" KM_REMEDY
                              "give 6 to 16 hexadecimal digits from `keymoot approval list`",
                              text);

    return n_digits < ID_DIGITS ? complete_id(text, n_digits, ret) : CLI_OK;
}

/* --- output --- */

static bool is_open(const Kmw__ApprovalInfo *approval)
{
    return approval->n_quorums > 0;
}

static bool waits_for_requester(const Kmw__ApprovalInfo *approval)
{
    return is_open(approval) && approval_votes_missing(approval) == 0;
}

static struct cli_table *table_of(Kmw__ApprovalInfo *const *approvals, size_t n, bool is_json)
{
    static const struct cli_column columns[] = {
        {"ID", "id"},
        {"STATE", "state"},
        {"MISSING", "votes_missing"},
        {"REQUESTER", "requester"},
        {"REQUESTED", "requested"},
        {"CHANGE", "change"},
        {NULL, "source"},
        {NULL, "expires"},
        {NULL, "rejected_by"},
        {0},
    };
    struct cli_table *table = cli_table_new("approvals", columns, is_json);

    cli_table_set_optional(table, "REQUESTED,MISSING");
    for (size_t i = 0; i < n; i++) {
        const Kmw__ApprovalInfo *approval = approvals[i];

        cli_table_cell(table, ID_FORMAT, approval->id);
        cli_table_cell(table, "%s", approval->state);
        cli_table_number(table, approval_votes_missing(approval));
        cli_table_cell(table, "%s", approval->requester);
        cli_table_time(table, approval->created_ms);
        cli_table_cell(table, "%s", approval->n_description > 0 ? approval->description[0] : "");
        cli_table_cell(table, "%s", approval->source);
        cli_table_time(table, is_open(approval) ? approval->expires_ms : 0);
        cli_table_cell(table, "%s", approval->rejected_by);
    }

    return table;
}

static json_t *json_of_texts(char *const *texts, size_t n)
{
    json_t *array = json_array();

    for (size_t i = 0; i < n; i++)
        km_check_allocation(json_array_append_new(array, json_string(texts[i])) == 0);
    return array;
}

/* The parser accepts only UTF-8, so anything else is from a faulty server and yields NULL. */
static json_t *json_of_policy(ProtobufCBinaryData text)
{
    return text.len > 0 ? json_stringn((const char *)text.data, text.len) : NULL;
}

static void print_json(Kmw__ApprovalInfo *approval)
{
    struct cli_table *table = table_of(&approval, 1, true /* is_json */);
    json_t *object = json_incref(json_array_get(cli_table_get_json(table), 0));
    json_t *quorums = json_array();

    for (size_t i = 0; i < approval->n_quorums; i++) {
        const Kmw__ApprovalQuorum *quorum = approval->quorums[i];
        json_t *row = json_pack(
            "{s:s, s:I, s:o, s:o}", "rule", quorum->rule, "need", (json_int_t)quorum->need,
            "approved_by", json_of_texts(quorum->approved_by, quorum->n_approved_by), "may_approve",
            json_of_texts(quorum->may_approve, quorum->n_may_approve));

        km_check_allocation(json_array_append_new(quorums, row) == 0);
    }

    json_t *details = json_pack("{s:o, s:o, s:o, s:o?, s:o?}", "description",
                                json_of_texts(approval->description, approval->n_description),
                                "voters", json_of_texts(approval->voters, approval->n_voters),
                                "quorums", quorums, "policy", json_of_policy(approval->new_policy),
                                "old_policy", json_of_policy(approval->old_policy));

    km_check_allocation(json_object_update_new(object, details) == 0);
    cli_table_free(table);
    cli_json_print(object);
}

static void print_names(const char *heading, char *const *names, size_t n)
{
    for (size_t i = 0; i < n; i++)
        printf("%s%s%s", i == 0 ? heading : ", ", names[i], i + 1 == n ? "\n" : "");
}

static enum cli_exit print_text(const Kmw__ApprovalInfo *approval)
{
    char time[KM_TIME_SIZE];

    printf("approval    " ID_FORMAT "\n", approval->id);
    printf("state       %s%s%s\n", approval->state,
           approval->rejected_by[0] != '\0' ? "; rejected by " : "", approval->rejected_by);
    printf("requester   %s, from %s\n", approval->requester, approval->source);
    printf("requested   %s\n", km_format_time(approval->created_ms, time));
    if (waits_for_requester(approval))
        printf("next step   the requester repeats the command or call\n");
    if (is_open(approval))
        printf("expires     %s\n", km_format_time(approval->expires_ms, time));
    else
        print_names("approved by ", approval->voters, approval->n_voters);

    for (size_t i = 0; i < approval->n_quorums; i++) {
        const Kmw__ApprovalQuorum *quorum = approval->quorums[i];

        printf("rule        %s: %zu of %u votes\n", quorum->rule, quorum->n_approved_by,
               quorum->need);
        print_names("approved by ", quorum->approved_by, quorum->n_approved_by);
        print_names("may approve ", quorum->may_approve, quorum->n_may_approve);
    }

    for (size_t i = 0; i < approval->n_description; i++)
        km_print_hanging(stdout, 14, "%-12s%s\n", i == 0 ? "change" : "", approval->description[i]);

    if (approval->new_policy.len == 0)
        return CLI_OK;

    putchar('\n');
    return cli_print_diff((struct cli_text){"old policy", approval->old_policy},
                          (struct cli_text){"new policy", approval->new_policy});
}

/* --- list --- */

static int compare_age(const void *a, const void *b)
{
    const Kmw__ApprovalInfo *left = *(Kmw__ApprovalInfo *const *)a;
    const Kmw__ApprovalInfo *right = *(Kmw__ApprovalInfo *const *)b;

    return (left->created_ms > right->created_ms) - (left->created_ms < right->created_ms);
}

enum cli_exit cli_approval_list(void)
{
    bool shows_all = false;
    const struct km_option options[] = {
        {"all", KM_OPT_FLAG, &shows_all, NULL,
         .help = "also list recent approvals that are used, rejected, expired or void"},
        {0},
    };

    cli_parse(options,
              "A command or PKCS#11 call that the policy makes subject to approval is refused and "
              "appears here. MISSING is the number of votes that it still needs. Once it is "
              "approved, the requester repeats it; a command with --wait does so by itself.",
              "--context prod-officer");

    const Kmw__ApprovalListReply *list = fetch_all();
    KM_CLEANUP(km_freep)
    Kmw__ApprovalInfo **shown = km_calloc(list->n_approvals + 1, sizeof(*shown));
    size_t n = 0;
    bool has_approved = false;

    for (size_t i = 0; i < list->n_approvals; i++) {
        has_approved |= waits_for_requester(list->approvals[i]);
        if (shows_all || is_open(list->approvals[i]))
            shown[n++] = list->approvals[i];
    }
    qsort(shown, n, sizeof(*shown), compare_age);

    struct cli_table *table = table_of(shown, n, cli_options.is_json);
    if (n > 0 || cli_options.is_json)
        cli_table_print(table);
    else
        printf("no %sapproval is visible to this identity; see `keymoot status`\n",
               shows_all ? "" : "pending ");

    if (has_approved && !cli_options.is_json)
        puts("\nAn approved change is made when its requester repeats the command or call.");

    cli_table_free(table);
    return CLI_OK;
}

/* --- show, approve and reject --- */

enum cli_exit cli_approval_show(void)
{
    const char *help =
        "The server writes the description; a policy change is shown as a diff. "
        "Labels and lines that begin with \"the requester states\" are not verified.";
    uint64_t id = 0;

    KM_TRY(parse_id(help, "5f0c2a91d3e8b746", &id));

    Kmw__ApprovalInfo *approval = call(KMW__REQUEST__OP_APPROVAL_LIST, id);
    print_json(approval);
    return cli_options.is_json ? CLI_OK : print_text(approval);
}

enum cli_exit cli_approval_approve(void)
{
    const char *help =
        "The command shows the change and asks for confirmation. It requires the certificate key "
        "that the policy pins under `approvers`. The last vote does not make the change: the "
        "requester repeats the command or call, unless it is waiting with --wait.";
    uint64_t id = 0;

    KM_TRY(parse_id(help, "5f0c2a91d3e8b746 --context prod-officer", &id));

    /* An officer must see the change before confirming a vote, so print it even with --json. */
    Kmw__ApprovalInfo *approval = call(KMW__REQUEST__OP_APPROVAL_LIST, id);
    print_json(approval);
    KM_TRY(print_text(approval));
    cluster_confirm_or_exit("Approve this change?");

    approval = call(KMW__REQUEST__OP_APPROVAL_APPROVE, id);
    unsigned missing = approval_votes_missing(approval);

    print_json(approval);
    printf("\napproval " ID_FORMAT " is %s", id, approval->state);
    if (missing > 0)
        printf("; it needs %u more vote%s", missing, missing == 1 ? "" : "s");
    else if (is_open(approval))
        printf(".\nA command with --wait continues by itself.\n"
               "Otherwise, %s can now repeat the change.",
               approval->requester);
    putchar('\n');

    return CLI_OK;
}

enum cli_exit cli_approval_reject(void)
{
    const char *help =
        "One rejection, by an approver or by the requester, ends the approval whatever votes it "
        "has. If the requester repeats the change, it gets a new approval without votes.";
    uint64_t id = 0;

    KM_TRY(parse_id(help, "5f0c2a91d3e8b746 --context prod-officer", &id));

    Kmw__ApprovalInfo *approval = call(KMW__REQUEST__OP_APPROVAL_REJECT, id);
    print_json(approval);
    if (strcmp(approval->state, "used") == 0)
        return KM_LOG_FAILURE(CLI_REFUSED,
                              "approval " ID_FORMAT " was already used" KM_REMEDY
                              "it now allows no retries, but the change has probably been made",
                              id);

    printf("approval " ID_FORMAT " is rejected\n", id);
    return CLI_OK;
}
