/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster join: uses a server's invitation, sets the server up and has it added.
 *
 * The cluster binds an invitation to the random claim of its first use. So the claim is written to
 * a file before it is sent, and a repeated command continues with it. That file also marks a join
 * as unfinished, which a new invitation may complete. The cluster is asked to add the server only
 * once the server is running. So that the server can ask by itself (server/jobs/join.c), the claim
 * moves to its data directory as soon as that exists. Main thread.
 */
#include "cli/pki/invitation.h"
#include "cli/setup/setup.h"

#include "common/util/log.h"
#include "common/util/quote.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/seal/seal.h"
#include "common/seal/secret_source.h"

#include <fcntl.h>
#include <inttypes.h>
#include <openssl/rand.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <unistd.h>

#define ATTEMPT_MS 5000

struct join {
    struct setup setup;
    Kmw__InvitationFile *invitation;
    struct invitation_files files;
    struct km_client *client;
    struct setup_path claim_path;   /* where the claim is now */
    struct setup_path pending_path; /* KM_PENDING_JOIN */
    int lock_fd;                    /* of that file, or -1 */
    uint8_t claim[KM_CLAIM_LEN];
    bool awaits_start; /* wait even if somebody else has to start the server */
    bool awaits_key_set;
};

static void join_fini(struct join *job)
{
    km_wipe(job->claim, KM_CLAIM_LEN);
    km_closep(&job->lock_fd);
    km_client_free(job->client);
    invitation_files_close(&job->files);
    setup_close(&job->setup);
    km_invitation_free(job->invitation);
}

/* --- the claim --- */

static enum km_err read_claim(struct join *job, struct km_error *error)
{
    uint8_t *data = NULL;
    size_t len = 0;

    enum km_err err = km_file_read(job->claim_path.text, KM_CLAIM_LEN, &data, &len, error);
    if (!err)
        memcpy(job->claim, data, len);

    km_wipe(data, len);
    free(data);
    return err;
}

static enum cli_exit choose_claim(struct join *job)
{
    struct km_error error = {0};
    enum km_err err;

    setup_act_as_server(&job->setup, true /* is_server */);
    if (km_file_exists(job->claim_path.text))
        err = read_claim(job, &error);
    else if (RAND_priv_bytes(job->claim, KM_CLAIM_LEN) != 1)
        err = km_fail(&error, KM_ERR_CRYPTO, "OpenSSL's random number generator failed");
    else
        err = km_file_write(job->claim_path.text, 0600, job->claim, KM_CLAIM_LEN, KM_FILE_CREATE,
                            &error);
    setup_act_as_server(&job->setup, false /* is_server */);

    return err ? cli_fail(CLI_FAILED, &error) : CLI_OK;
}

/* Keeps a running server from asking at the same time, and from removing the file. */
static void lock_pending_join(struct join *job)
{
    job->lock_fd = open(job->pending_path.text, O_RDONLY | O_CLOEXEC | O_NOFOLLOW | O_NONBLOCK);
    if (job->lock_fd >= 0)
        flock(job->lock_fd, LOCK_EX);
}

static void find_claim(struct join *job)
{
    snprintf(job->pending_path.text, PATH_MAX, "%.*s/" KM_PENDING_JOIN,
             (int)(PATH_MAX - sizeof("/" KM_PENDING_JOIN)), job->setup.data_dir);
    job->claim_path = setup_path(&job->setup, SETUP_PENDING_CLAIM);

    if (job->setup.has_conf)
        lock_pending_join(job);
    if (job->lock_fd >= 0 && km_file_exists(job->pending_path.text))
        job->claim_path = job->pending_path;
}

static enum cli_exit leave_claim_to_server(struct join *job)
{
    struct km_error error = {0};
    enum km_err err = KM_OK;

    if (strcmp(job->claim_path.text, job->pending_path.text) != 0) {
        setup_act_as_server(&job->setup, true /* is_server */);
        err = km_file_write(job->pending_path.text, 0600, job->claim, KM_CLAIM_LEN, KM_FILE_REPLACE,
                            &error);
        setup_act_as_server(&job->setup, false /* is_server */);

        km_closep(&job->lock_fd);
        lock_pending_join(job);
    }
    if (err)
        return cli_fail(CLI_FAILED, &error);

    unlink(setup_path(&job->setup, SETUP_PENDING_CLAIM).text);
    return CLI_OK;
}

static enum km_err send_claim(struct join *job, struct km_client *client, bool is_ready,
                              Kmw__Reply **ret, struct km_error *error)
{
    Kmw__ClusterJoin body = KMW__CLUSTER_JOIN__INIT;
    Kmw__Request request = km_request_of(&body.base);

    body.claim = km_bytes(job->claim, KM_CLAIM_LEN);
    body.is_ready = is_ready;
    if (!is_ready)
        body.admission = job->invitation->admission;
    return cluster_try_call(client, &request, ret, error);
}

/* True for the refusal of a server that has lost the master key's file, or is of an earlier
 * release. */
static bool is_one_servers_fault(const struct km_error *error)
{
    return error->rv == CKR_FUNCTION_FAILED || error->rv == CKR_FUNCTION_NOT_SUPPORTED;
}

static enum cli_exit ask_for_keys(struct join *job, Kmw__Reply **ret)
{
    const Kmw__InvitationFile *invitation = job->invitation;
    struct km_error error = {0};

    enum km_err err = send_claim(job, job->client, false /* is_ready */, ret, &error);
    for (size_t i = 0; err && is_one_servers_fault(&error) && i < invitation->n_servers; i++) {
        const struct km_client_server server = cluster_address_of(invitation->servers[i]);
        KM_CLEANUP(cluster_free_client)
        struct km_client *client =
            cluster_open_server(job->files.config.path, &server, ATTEMPT_MS, true /* is_pinned */);

        if (client && send_claim(job, client, false /* is_ready */, ret, NULL) == KM_OK)
            return CLI_OK;
    }

    return err ? cli_fail(cli_status_of(err), &error) : CLI_OK;
}

/* --- the files --- */

static bool has_invited_certificate(const struct join *job)
{
    return setup_file_equals(setup_path(&job->setup, "server/server.crt").text,
                             job->invitation->server_certificate);
}

static enum cli_exit refuse_earlier_server(const struct setup *setup)
{
    return KM_LOG_FAILURE(
        CLI_CONFLICT,
        "an earlier server %s was set up here" KM_REMEDY
        "to start afresh, stop it and move server.conf, server/ and its data directory to a safe "
        "place; if it has an HSM, give the --hsm- options too",
        setup->self->name);
}

/* Checked first, so that the invitation is not used up on the wrong machine. */
static enum cli_exit check_existing_files(const struct join *job)
{
    const struct setup *setup = &job->setup;
    const char *const ca = "server/ca.crt";

    if (has_invited_certificate(job)) /* the files are from this invitation */
        return CLI_OK;
    if (setup_has_file(setup, ca) &&
        !setup_file_equals(setup_path(setup, ca).text, job->invitation->ca))
        return setup_refuse_file(setup, ca);
    if (km_file_exists(job->claim_path.text)) /* they are from an unfinished join */
        return CLI_OK;
    if (setup->has_conf)
        return refuse_earlier_server(setup);
    if (setup_has_file(setup, "server/server.key"))
        return setup_refuse_file(setup, "server");
    return CLI_OK;
}

static enum cli_exit check_existing_master_key(const struct setup *setup)
{
    struct setup_path path = setup_path(setup, "server/master.key");
    KM_CLEANUP(km_secret_free) struct km_secret existing = KM_SECRET_EMPTY;
    struct km_error error = {0};
    char source[PATH_MAX + 8];

    if (!km_file_exists(path.text))
        return CLI_OK;

    snprintf(source, sizeof(source), "file:%s", path.text);

    enum km_err err = km_master_key_read(source, setup->cluster, &existing, &error);
    if (err == KM_ERR_BUSY)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "%s" KM_REMEDY
                              "fix the cause or move the file away, and repeat this command",
                              KM_ERROR_TEXT(&error));
    if (err || !km_secret_equal(&existing, &setup->master_key))
        return setup_refuse_file(setup, "server/master.key");
    return CLI_OK;
}

static enum cli_exit write_credentials(struct join *job, const Kmw__ClusterJoinReply *answer)
{
    struct setup *setup = &job->setup;

    KM_TRY(invitation_unseal(job->invitation, answer, setup->is_spare ? NULL : &setup->master_key,
                             &setup->tls_key));
    KM_TRY(check_existing_master_key(setup));
    if (setup->has_conf) /* otherwise setup_finish stores them */
        KM_TRY(setup_store_keys(setup));

    /* Where server.conf exists, the certificate marks the end of this step, so it comes last. */
    return setup_store_certificates(setup, job->invitation->ca,
                                    job->invitation->server_certificate);
}

static enum cli_exit create_files(struct join *job)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    KM_TRY(ask_for_keys(job, &reply));

    const Kmw__ClusterJoinReply *answer =
        reply->result_case == KMW__REPLY__RESULT_CLUSTER_JOIN ? reply->cluster_join : NULL;
    if (!answer || answer->seal_key.len != KM_MASTER_KEY_LEN || answer->n_members == 0)
        return KM_LOG_FAILURE(CLI_FAILED, CLUSTER_MALFORMED_REPLY);

    /* The cluster assigns an unused id, so a server.conf with another id is an earlier member's. */
    if (job->setup.has_conf && job->setup.self->id != answer->id)
        return refuse_earlier_server(&job->setup);

    job->setup.self->id = answer->id;

    enum cli_exit code = write_credentials(job, answer);
    km_wipe(answer->seal_key.data, answer->seal_key.len);
    if (code != CLI_OK)
        return code;

    if (job->setup.has_conf)
        return setup_update_members(&job->setup, answer->members, answer->n_members);
    return setup_finish(&job->setup, answer->members, answer->n_members);
}

/* --- the membership --- */

static void print_manual_addition(const struct join *job)
{
    const Kmw__Server *self = job->setup.self;

    km_print(stderr,
             "The server is set up, so an operator can still add it, with a copy of its "
             "certificate:\n  keymoot cluster add --id %" PRIu64
             " --name %s --zone %s --address %s "
             "--peer %s --certificate %s%s\n",
             self->id, self->name, self->zone, self->address, self->peer_address,
             KM_SHELL_WORD(setup_path(&job->setup, "server/server.crt").text),
             strcmp(self->role, "standby") == 0 ? " --standby" : "");
}

/* Each request takes one step, and fails until the server has its role. */
static enum cli_exit await_role(struct join *job)
{
    KM_WAITING_FOR("server %s to join and catch up", job->setup.self->name);
    struct km_error error = {0};
    enum cli_exit code;

    do {
        code = cli_status_of(send_claim(job, job->client, true /* is_ready */, NULL, &error));
    } while (code == CLI_UNREACHABLE && setup_pause(&job->setup));

    if (code == CLI_OK)
        return CLI_OK;

    cli_fail_in(code, &error, "server %s has not joined", job->setup.self->name);
    if (code == CLI_UNREACHABLE)
        km_print(
            stderr,
            "Fix the cause. The server keeps trying while the invitation is valid. If that has "
            "expired and `keymoot cluster status` lists the server as a standby, run "
            "`keymoot cluster promote --id %" PRIu64 "`.\n",
            job->setup.self->id);
    else
        print_manual_addition(job);
    return code;
}

static void print_outcome(const struct join *job, size_t n_members)
{
    const struct setup *setup = &job->setup;
    const Kmw__Server *self = setup->self;

    printf("Server %s (%" PRIu64 ") is a %s and serves at %s.\n", self->name, self->id, self->role,
           self->address);
    km_result_set("role=%s members=%zu joined=%d changed=%d", self->role, n_members, true, true);
    if (n_members == 2)
        printf("Two servers do not survive the loss of a voter; invite a third.\n");
    if (setup->needs_key_set && !job->awaits_key_set)
        km_print(stdout,
                 "If its HSM is new, copy the key sets to it with `keymoot hsm join "
                 "--server-config %s`.\n",
                 KM_SHELL_WORD(setup_path(setup, "server.conf").text));
}

/* Writes the files, unless an earlier run has done so with this invitation. */
static enum cli_exit use_invitation(struct join *job)
{
    KM_TRY(choose_claim(job));
    KM_TRY(invitation_files_open(job->invitation, &job->files));
    KM_TRY(cluster_open(job->files.config.path, 0 /* timeout_s */, &job->client));

    return job->setup.has_conf && has_invited_certificate(job) ? CLI_OK : create_files(job);
}

static enum cli_exit join(struct join *job)
{
    struct setup *setup = &job->setup;
    struct km_error error = {0};
    bool is_started = false;
    size_t n_members = 0;

    if (job->awaits_key_set)
        KM_TRY(setup_require_key_set(setup, "--hsm-join"));
    KM_TRY(check_existing_files(job));
    if (setup->has_conf && !km_file_exists(job->claim_path.text)) {
        printf("Server %s has joined already.\n", setup->self->name);
        km_result_set("joined=%d", true);
        return setup_start(setup, &is_started);
    }

    /* The key set comes first. Until the server is a member, it can be invited again. */
    KM_TRY(use_invitation(job));
    if (job->awaits_key_set)
        KM_TRY(setup_run_ceremony(setup, "join", "--wait"));
    KM_TRY(leave_claim_to_server(job));
    KM_TRY(setup_start(setup, &is_started));

    if (!is_started && !job->awaits_start) {
        km_print(stdout, "Server %s joins by itself, if it starts while the invitation is valid.\n",
                 setup->self->name);
        km_result_set("joined=%d", false);
        return CLI_OK;
    }

    if (!is_started)
        fprintf(stderr, "Waiting %u s for it; it also joins by itself if it starts later.\n",
                setup->options.timeout_s);
    KM_TRY(setup_await_listening(setup));
    KM_TRY(await_role(job));
    KM_TRY(setup_await_serving(setup, job->files.config.path, &n_members));

    /* If the file came back, the server could undo a later `cluster demote`. */
    if (unlink(job->pending_path.text) == 0 && km_file_sync_parent(job->pending_path.text, &error))
        return cli_fail(CLI_FAILED, &error);

    print_outcome(job, n_members);
    return CLI_OK;
}

/* A spare that is set up keeps its certificate, and needs only the key sets. */
static enum cli_exit join_as_spare(struct join *job)
{
    struct setup *setup = &job->setup;
    struct setup_path config = setup_path(setup, setup->conf_name);

    KM_TRY(setup_require_key_set(setup, "a spare's invitation"));
    if (!setup->has_conf) {
        KM_TRY(check_existing_files(job));
        KM_TRY(use_invitation(job));
    }

    unlink(job->claim_path.text);
    KM_TRY(setup_run_ceremony(setup, "join", "--wait"));

    km_print(stdout,
             "The spare HSM is set up. Check a backup against it with `keymoot backup verify FILE "
             "--header-only --server-config %s`.\n",
             KM_SHELL_WORD(config.text));
    km_result_set("cluster=%s server=%s role=%s config=%s changed=%d", setup->cluster,
                  setup->self->name, "spare", config.text, true);
    return CLI_OK;
}

enum cli_exit cli_cluster_join(void)
{
    KM_CLEANUP(join_fini) struct join job = {.lock_fd = -1};
    struct km_identity holder;
    const char *source = NULL;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &source, "FILE",
         .help = "the invitation from `keymoot cluster invite`, or - for standard input",
         .is_required = true},
        {"hsm-join", KM_OPT_FLAG, &job.awaits_key_set, NULL,
         .help = "also get the key sets from a sponsor, as `keymoot hsm join --wait` does"},
        SETUP_OPTIONS(&job.setup.options),
        {0},
    };

    cli_parse(options,
              "Run it as root on the new server. It writes the certificate, the master key, "
              "server.conf and the data directory, and starts keymootd.service or prints how to "
              "start the server. The server gets its vote once it is running and has caught up. "
              "A server that you start yourself completes the join on its own; with --timeout, the "
              "command waits for that. Repeat the command if it is interrupted.\n"
              "With the invitation of a spare HSM, it writes spare.conf and gets the key sets.",
              "b.invitation");
    job.awaits_start = job.setup.options.timeout_s != 0;

    KM_TRY(invitation_read(source, true /* is_for_server */, &job.invitation, &holder));
    KM_TRY(setup_open(&job.setup, job.invitation->cluster, job.invitation->invited));
    find_claim(&job);
    return job.setup.is_spare ? join_as_spare(&job) : join(&job);
}
