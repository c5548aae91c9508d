/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot audit checkpoint: has each server sign the heads of all logs, and appends the signed
 * lines to a file. Main thread.
 */
#include "cli/audit/cluster.h"
#include "cli/audit/audit.h"

#include "common/audit/checkpoint.h"
#include "common/util/clock.h"
#include "common/util/try.h"

#include <openssl/x509.h>
#include <string.h>
#include <sys/stat.h>

#define DATE_LEN 10 /* of 2027-01-15 */

/* A certificate has only a server's name, but the verifier trusts the id in a checkpoint. True if
 * other servers list that name, and none of them with the id that `source` claims. */
static bool has_false_id(const struct audit_cluster *cluster, const struct audit_source *source)
{
    bool is_listed = false;

    for (size_t i = 0; i < cluster->n_sources; i++) {
        const struct audit_source *other = &cluster->sources[i];

        /* Include a server whose checkpoint was refused, or a liar could silence its accuser. */
        if (other == source || !other->reply || other->code != CLI_OK)
            continue;

        for (size_t k = 0; k < other->reply->audit_heads->n_members; k++) {
            const Kmw__Server *member = other->reply->audit_heads->members[k];

            if (strcmp(member->name, source->server.name) != 0)
                continue;
            if (member->id == source->reply->audit_heads->own->server)
                return false;
            is_listed = true;
        }
    }

    return is_listed;
}

/* One invalid line would make every later verification fail, so none is written. */
static bool is_valid(struct audit_source *source, const struct km_client_conf *conf,
                     X509_STORE *trusted)
{
    const Kmw__AuditHeadsReply *heads = source->reply->audit_heads;
    KM_CLEANUP(km_audit_anchors_fini) struct km_audit_anchors anchors = {0};
    struct km_error error = {0};
    struct km_identity signer;
    const char *line = heads->checkpoint.len > 0 ? (const char *)heads->checkpoint.data : "";

    if (km_checkpoint_read(line, heads->checkpoint.len, trusted, &anchors, &signer, &error))
        audit_source_fail_from(source, &error);
    else if (strcmp(signer.cluster, conf->cluster) != 0 ||
             strcmp(signer.name, source->server.name) != 0 ||
             anchors.list[0].witness != heads->own->server)
        audit_source_fail(source, "it sent the checkpoint of another server");

    return source->is_up;
}

KM_DEFINE_CLEANUP(store_freep, X509_STORE, X509_STORE_free)

static enum cli_exit write_checkpoints(struct audit_cluster *cluster, FILE *file, const char *path)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    KM_CLEANUP(store_freep) X509_STORE *trusted = NULL;
    struct km_error error = {0};

    KM_TRY(cluster_read_conf(cli_options.config, &conf));
    if (km_checkpoint_load_ca(conf.ca, &trusted, &error) != KM_OK)
        return cli_fail(CLI_CONF, &error);

    for (size_t i = 0; i < cluster->n_sources; i++) {
        struct audit_source *source = &cluster->sources[i];

        if (source->is_up && has_false_id(cluster, source))
            audit_source_fail(source, "the other servers know it under another id" KM_REMEDY
                                      "one may be compromised");
        if (source->is_up && is_valid(source, &conf, trusted))
            fwrite(source->reply->audit_heads->checkpoint.data, 1,
                   source->reply->audit_heads->checkpoint.len, file);
    }

    cluster->is_incomplete |= audit_cluster_lacks_member(cluster);
    return audit_file_sync(file, path) ? CLI_OK : CLI_FAILED;
}

static enum cli_exit append_checkpoints(struct audit_cluster *cluster, const char *path)
{
    char now[KM_UTC_TEXT_MAX];
    char daily[PATH_MAX];
    struct stat status;

    if (stat(path, &status) == 0 && S_ISDIR(status.st_mode)) {
        snprintf(daily, sizeof(daily), "%s/%.*s.jsonl", path, DATE_LEN,
                 km_utc_format(km_utc_ms(), now));
        path = daily;
    }

    KM_CLEANUP(km_fclosep) FILE *file = audit_file_open(path, KM_CHECKPOINT_START);
    if (!file)
        return CLI_FAILED;

    enum cli_exit code = write_checkpoints(cluster, file, path);
    km_result_set("file=%s", path);
    return code;
}

enum cli_exit cli_audit_checkpoint(void)
{
    struct audit_cluster cluster = {.wants_checkpoints = true};
    const char *path = NULL;
    const struct km_option options[] = {
        {"out", KM_OPT_OUTPUT, &path, "PATH",
         .help = "append to this file, or to a file for each day in this directory (default: "
                 "standard output)"},
        AUDIT_TIMEOUT_OPTION,
        {0},
    };

    cli_parse(options,
              "Each server signs the last record of every log, and the command writes one line for "
              "each server. Run it from a timer, and keep the lines where the servers' "
              "administrators cannot change them. `keymoot audit verify` needs them to verify an "
              "export.\n"
              "If a server does not answer, the lines of the others are written and the exit "
              "status is 3.",
              "--context prod-auditor --out checkpoints.jsonl");

    enum cli_exit code = audit_cluster_open(&cluster);
    if (code == CLI_OK)
        code = path ? append_checkpoints(&cluster, path)
                    : write_checkpoints(&cluster, km_result_stream(), NULL);

    return audit_cluster_close(&cluster, code);
}
