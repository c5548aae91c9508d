/* SPDX-License-Identifier: Apache-2.0
 *
 * Tells a search without results from one for a name that does not exist. A name exists if a record
 * of any time has it, or if the cluster knows it. Main thread.
 */
#include "cli/audit/audit.h"

#include "common/util/log.h"

#include <string.h>

enum cli_exit audit_fail_unknown(const struct audit_cluster *cluster, const char *what,
                                 const char *name, const char *list)
{
    struct km_error error = {0};

    if (audit_lookups_have_stopped() || audit_cluster_lacks_member(cluster))
        km_error_set(&error,
                     "cannot tell whether the %s '%s' exists: no record that could be read names "
                     "it" KM_REMEDY "check the name, your rights and `keymoot cluster status`",
                     what, name);
    else
        km_error_set(
            &error,
            "no %s that you can see has the name '%s', and no stored record names it" KM_REMEDY
            "see `keymoot %s`",
            what, name, list);
    return cli_fail(CLI_NOT_FOUND, &error);
}

static bool is_recorded(struct audit_cluster *cluster, Kmw__AuditFilter filter)
{
    KM_WAITING_FOR("the audit logs");
    KM_CLEANUP(audit_merge_fini) struct audit_merge merge = audit_merge_quietly(cluster, &filter);

    /* One record is enough, so do not wait for the first one of every log. */
    for (size_t i = 0; i < merge.n; i++)
        if (audit_stream_next(&merge.streams[i]))
            return true;
    return false;
}

static bool is_identity(struct audit_cluster *cluster, char *who)
{
    Kmw__AuditFilter filter = KMW__AUDIT_FILTER__INIT;
    Kmw__IdentityList body = KMW__IDENTITY_LIST__INIT;

    filter.identities = &who;
    filter.n_identities = 1;
    if (!strchr(who, '/') || is_recorded(cluster, filter)) /* system and anonymous have no role */
        return true;

    body.only = who;
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = audit_look_up_body(&body.base);
    return reply && reply->identity_list->n_entries > 0;
}

bool audit_token_has_name(const Kmw__TokenInfo *token, const char *name)
{
    char id[AUDIT_ID_SIZE];

    return strcmp(token->label, name) == 0 || strcmp(audit_id_text(token->id, id), name) == 0;
}

static bool is_token(struct audit_cluster *cluster, char *name)
{
    Kmw__AuditFilter filter = KMW__AUDIT_FILTER__INIT;
    Kmw__TokenList body = KMW__TOKEN_LIST__INIT;

    filter.token = name;
    if (is_recorded(cluster, filter))
        return true;

    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = audit_look_up_body(&body.base);
    for (size_t i = 0; reply && i < reply->token_list->n_tokens; i++)
        if (audit_token_has_name(reply->token_list->tokens[i], name))
            return true;
    return false;
}

enum cli_exit audit_check_names(struct audit_cluster *cluster, const Kmw__AuditFilter *filter)
{
    Kmw__AuditFilter of_workload = KMW__AUDIT_FILTER__INIT;

    if (filter->n_identities > 0 && !is_identity(cluster, filter->identities[0]))
        return audit_fail_unknown(cluster, "identity", filter->identities[0], "identity list");
    if (filter->token[0] != '\0' && !is_token(cluster, filter->token))
        return audit_fail_unknown(cluster, "token", filter->token, "token list");

    /* Only the log knows pods and jobs. */
    of_workload.workload = filter->workload;
    if (filter->workload[0] != '\0' && !is_recorded(cluster, of_workload))
        return KM_LOG_FAILURE(CLI_NOT_FOUND,
                              "no stored record names the workload '%s'" KM_REMEDY
                              "search for its identity to see the recorded names",
                              filter->workload);
    return CLI_OK;
}
