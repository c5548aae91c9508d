/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds the gaps that a stream cannot notice, because no record's number is missing: a restore
 * begins new logs, and the last records of a server that is down may have no copy. Main thread.
 */
#include "cli/audit/audit.h"

#include "common/audit/fields.h"

static bool has_log_that_begins_after(struct audit_cluster *cluster, uint64_t time_ms)
{
    bool is_found = false;

    for (size_t i = 0; i < cluster->n_logs && !is_found; i++) {
        struct audit_stream stream = audit_stream_of(cluster, cluster->logs[i]);

        stream.is_quiet = true;
        stream.end = stream.end > 0;
        is_found = audit_stream_next(&stream) && stream.record.link.time_ms >= time_ms;
        audit_stream_fini(&stream);
    }

    return is_found;
}

static void note_restores(struct audit_cluster *cluster, uint64_t since_ms, uint64_t until_ms)
{
    Kmw__AuditFilter filter = KMW__AUDIT_FILTER__INIT;
    char *identity = (char *)KM_AUDIT_ORIGIN_IDENTITY;
    char time[KM_TIME_SIZE];

    filter.identities = &identity;
    filter.n_identities = 1;
    filter.since_ms = since_ms;

    /* A later restore loses records of the period too. Its servers then have new logs. */
    if (until_ms != 0 && !has_log_that_begins_after(cluster, until_ms))
        filter.until_ms = until_ms;

    KM_CLEANUP(audit_merge_fini) struct audit_merge merge = audit_merge_quietly(cluster, &filter);

    for (const struct audit_record *record; (record = audit_merge_next(&merge));) {
        bool is_restore = km_audit_line_has_op(record->line, record->len, "cluster.restore");

        if (is_restore || km_audit_line_has_op(record->line, record->len, "cluster.recover"))
            audit_cluster_add_gap(cluster,
                                  "the cluster was %s at %s, so earlier records may be missing; "
                                  "look for them in your exports",
                                  is_restore ? "restored" : "recovered",
                                  km_format_time(record->link.time_ms, time));
    }
}

void audit_check_coverage(struct audit_cluster *cluster, uint64_t since_ms, uint64_t until_ms)
{
    KM_WAITING_FOR("the audit logs");
    note_restores(cluster, since_ms, until_ms);

    for (size_t i = 0; i < cluster->n_sources; i++)
        if (cluster->sources[i].member_id != 0 && !cluster->sources[i].is_up)
            audit_cluster_add_gap(cluster,
                                  "server %s does not answer, so its last records may be missing",
                                  cluster->sources[i].server.name);
}
