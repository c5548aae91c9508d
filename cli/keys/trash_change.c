/* SPDX-License-Identifier: Apache-2.0
 *
 * Brings destroyed objects back, or erases them. Each request changes only objects that were shown,
 * and takes them out of the trash, so a command that was interrupted can be repeated. Main thread.
 */
#include "cli/keys/trash.h"

#include "cli/client/key.h"
#include "cli/client/last_use.h"
#include "common/pkcs11/cryptoki.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "libclient/key_name.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

/* After this many objects, a request ends with the current key, or at the maximum. */
#define RESTORED_PER_REQUEST 32
#define RESTORED_MAX 64
#define RESTORED_BYTES_MAX (512 * 1024)
#define ERASED_PER_REQUEST 1024

static const char *plural(size_t n)
{
    return n == 1 ? "" : "s";
}

static bool is_officer(void)
{
    return cluster_has_role(cluster_connect(), KM_ROLE_OFFICER);
}

static enum cli_exit fetch_as_officer(const char *option, struct trash_list *ret)
{
    if (!is_officer())
        return KM_LOG_FAILURE(CLI_DENIED, "%s needs the role officer" KM_REMEDY "check --config",
                              option);
    return trash_fetch(ret);
}

/* Sets `*ret` to the token's id, which lives as long as `*ret_reply`, or to an empty one. */
static enum cli_exit find_token(Kmw__Reply **ret_reply, ProtobufCBinaryData *ret)
{
    struct km_error error = {0};
    Kmw__TokenInfo *token = NULL;
    enum cli_exit code = cli_status_of(
        call_find_token(cluster_connect(), cli_options.token, ret_reply, &token, &error));

    *ret = code == CLI_OK ? token->id : (ProtobufCBinaryData){0};
    return code == CLI_OK || code == CLI_NOT_FOUND ? CLI_OK : cli_fail(code, &error);
}

/* Sets `*ret` if the key waits in its token, for the period of its class. */
static enum cli_exit find_waiting(const struct key_selector *selector, unsigned version, bool *ret)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    KM_CLEANUP(key_list_free) struct key_list list = {0};
    struct key_source source = {.client = cluster_connect(), .token_label = cli_options.token};
    struct key_selector names = *selector;
    struct km_error error = {0};

    KM_TRY(find_token(&reply, &source.token));

    enum cli_exit code =
        source.token.len > 0 ? cli_status_of(key_match(&source, &names, &list, &error)) : CLI_OK;
    if (code != CLI_OK)
        return cli_fail(code, &error);

    *ret = false;
    for (size_t i = 0; i < list.n; i++)
        *ret |=
            list.keys[i]->erase_ms != 0 && (version == 0 || list.keys[i]->key_version == version);
    return CLI_OK;
}

/* --- bringing back --- */

struct cancellation {
    struct trash_list *list; /* an object stays selected unless the servers refuse its key */
    ProtobufCBinaryData token;
    const char *new_label;
    bool is_one_key;       /* all objects return, or none */
    enum cli_exit refusal; /* the last one, or CLI_OK */
    size_t n_restored;
};

/* The other versions of a key depend on its current one and on its first. */
static int rank_of(const Kmw__KeyInfo *info)
{
    if (info->is_current)
        return 0;
    return km_bytes_equal(info->id, info->series) ? 1 : 2;
}

static int compare_for_restore(const void *left, const void *right)
{
    const struct trash_object *a = left;
    const struct trash_object *b = right;
    int order = (a->info->class_ == CKO_CERTIFICATE) - (b->info->class_ == CKO_CERTIFICATE);

    if (order == 0)
        order = key_compare_bytes(a->info->series, b->info->series);
    if (order == 0 && a->listed->destroyed_ms != b->listed->destroyed_ms)
        order = a->listed->destroyed_ms > b->listed->destroyed_ms ? -1 : 1;
    if (order == 0)
        order = rank_of(a->info) - rank_of(b->info);
    if (order == 0 && a->info->key_version != b->info->key_version)
        order = a->info->key_version > b->info->key_version ? -1 : 1;
    return order != 0 ? order : key_compare_bytes(a->info->id, b->info->id);
}

static bool continues_key(const struct trash_list *list, size_t at)
{
    return at > 0 &&
           km_bytes_equal(list->objects[at].info->series, list->objects[at - 1].info->series);
}

/* Returns the number of objects in the request that begins at `at`. It ends with a key as soon as
 * it has `n_wanted`, so that a repeated command makes the same requests and finds its approvals. */
static size_t request_len(const struct trash_list *list, size_t at, size_t n_wanted)
{
    uint64_t bytes = list->objects[at].listed->size;
    size_t n = 1;

    for (; at + n < list->n && n < RESTORED_MAX; n++) {
        bytes += list->objects[at + n].listed->size;
        if (bytes > RESTORED_BYTES_MAX || (n >= n_wanted && !continues_key(list, at + n)))
            break;
    }

    return n;
}

static Kmw__KeyRestore restore_request(const struct cancellation *job, size_t at, size_t n,
                                       ProtobufCBinaryData ids[RESTORED_MAX])
{
    Kmw__KeyRestore body = KMW__KEY_RESTORE__INIT;

    for (size_t i = 0; i < n; i++)
        ids[i] = job->list->objects[at + i].info->id;

    body.trash_ids = ids;
    body.n_trash_ids = n;
    body.is_continuation = continues_key(job->list, at);
    if (job->new_label)
        body.new_label = (char *)job->new_label;
    return body;
}

/* Says why applications will not get an object as it was. `then` is how the token would list it. */
static void print_obstacle(const struct trash_object *object, const Kmw__KeyInfo *then)
{
    const char *label = KM_LABEL_TEXT(then->label.len > 0 ? then->label : object->alias);

    if (then->class_ == CKO_PUBLIC_KEY)
        return;

    if (then->state != KMW__KEY_STATE__KEY_ACTIVE)
        km_log(KM_LOG_WARN, "version %u of '%s' returns in the state %s", then->key_version, label,
               key_state_name(then->state));
    else if (object->info->is_current && !then->is_current)
        km_log(KM_LOG_WARN, "version %u of '%s' returns as an earlier one, as a newer one exists",
               then->key_version, label);
}

static enum cli_exit try_request(const struct cancellation *job, size_t at, size_t n,
                                 struct km_error *error)
{
    ProtobufCBinaryData ids[RESTORED_MAX];
    Kmw__KeyRestore body = restore_request(job, at, n, ids);
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    request.token = job->token;
    request.dry_run = true;
    KM_TRY(cli_status_of(cluster_try_call(cluster_connect(), &request, &reply, error)));

    if (reply->result_case == KMW__REPLY__RESULT_KEY_RESTORE && reply->key_restore->n_keys == n)
        for (size_t i = 0; i < n; i++)
            print_obstacle(&job->list->objects[at + i], reply->key_restore->keys[i]);
    return CLI_OK;
}

/* Leaves out the whole key of the object at `at`, with its public key and its certificates. */
static void leave_out(struct cancellation *job, size_t at, enum cli_exit code,
                      const struct km_error *error)
{
    const struct trash_object *refused = &job->list->objects[at];
    char id[KM_HEX_SIZE(KEY_ID_MAX)];

    job->refusal = cli_fail(code, error);
    if (refused->is_companion) {
        km_hex_encode(refused->info->id.data, refused->info->id.len, id, sizeof(id));
        km_log(KM_LOG_WARN,
               "nothing was restored; to do without this object, erase it with --object %s --erase",
               id);
    }

    for (size_t i = 0; i < job->list->n; i++) {
        struct trash_object *each = &job->list->objects[i];

        if (job->is_one_key || km_bytes_equal(each->info->series, refused->info->series) ||
            (each->info->class_ != refused->info->class_ &&
             trash_is_same_pair(each->info, refused->info)))
            each->is_selected = false;
    }
}

/* Finds the keys that cannot return, so that they do not hold up the others. */
static enum cli_exit leave_out_refused(struct cancellation *job)
{
    size_t single_until = 0; /* a refused request is repeated one key at a time */

    for (size_t at = 0; at < job->list->n;) {
        struct km_error error = {0};
        bool is_single = at < single_until;
        size_t n = request_len(job->list, at, is_single ? 1 : RESTORED_PER_REQUEST);

        if (!job->list->objects[at].is_selected) {
            at++;
            continue;
        }

        enum cli_exit code = try_request(job, at, n, &error);
        if (code != CLI_OK && !cli_is_refusal(code))
            return cli_fail(code, &error);

        if (code != CLI_OK && !is_single) {
            single_until = at + n;
            continue;
        }
        if (code != CLI_OK)
            leave_out(job, at, code, &error);
        at += n;
    }

    trash_keep_selected(job->list);
    return CLI_OK;
}

/* Continues after a refusal, so that one run asks for all approvals. */
static enum cli_exit send_restorations(struct cancellation *job)
{
    bool has_last_failed = false;

    for (size_t at = 0, n; at < job->list->n; at += n) {
        ProtobufCBinaryData ids[RESTORED_MAX];

        n = request_len(job->list, at, RESTORED_PER_REQUEST);
        Kmw__KeyRestore body = restore_request(job, at, n, ids);
        Kmw__Request request = km_request_of(&body.base);

        if (has_last_failed && body.is_continuation)
            continue;

        request.token = job->token;
        enum cli_exit code = cluster_call_once(cluster_connect(), &request, NULL);
        if (code != CLI_OK && !cli_is_refusal(code))
            return code;

        has_last_failed = code != CLI_OK;
        if (has_last_failed)
            job->refusal = code;
        else
            job->n_restored += n;
    }

    return CLI_OK;
}

static enum cli_exit bring_back(struct trash_list *list, const char *new_label, bool is_one_key)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    struct cancellation job = {.list = list, .new_label = new_label, .is_one_key = is_one_key};
    const size_t n = list->n;

    KM_TRY(find_token(&reply, &job.token));
    if (job.token.len == 0)
        return KM_LOG_FAILURE(
            CLI_NOT_FOUND,
            "no token has the label '%s' now" KM_REMEDY
            "create it again with `keymoot token create`, and repeat this command",
            cli_options.token);

    qsort(list->objects, list->n, sizeof(*list->objects), compare_for_restore);
    KM_TRY(leave_out_refused(&job));
    if (list->n > 0) {
        printf("This restores to token '%s':\n\n", cli_options.token);
        trash_print(list);
    }

    if (cli_options.confirm.dry_run && job.refusal == CLI_OK)
        return cli_confirm("Restore these objects?");

    enum cli_exit code = cli_options.confirm.dry_run ? CLI_OK : send_restorations(&job);

    km_result_set("canceled=%zu changed=%d", job.n_restored, job.n_restored > 0);
    if (job.n_restored > 0)
        printf("\nCanceled the destruction of %zu of %zu object%s.\n", job.n_restored, n,
               plural(n));
    return code != CLI_OK ? code : job.refusal;
}

enum cli_exit trash_cancel_key(const struct key_selector *selector, unsigned version,
                               const char *new_label)
{
    KM_CLEANUP(trash_list_free) struct trash_list list = {0};
    bool is_waiting = false;

    if (!is_officer())
        return CLI_PROCEED;

    KM_TRY(trash_fetch(&list));
    size_t n_keys = trash_keep_key(&list, selector, version);
    if (list.n > 0)
        KM_TRY(find_waiting(selector, version, &is_waiting));
    if (list.n == 0 || is_waiting)
        return CLI_PROCEED;

    /* All versions of a secret belong to its name, and have different numbers. */
    if (n_keys > 1 && !selector->wants_secrets) {
        trash_print(&list);
        return KM_LOG_FAILURE(
            CLI_REFUSED, "%zu destroyed keys match" KM_REMEDY "select one with --object", n_keys);
    }

    return bring_back(&list, new_label, true /* is_one_key */);
}

enum cli_exit trash_cancel_token(const char *time)
{
    KM_CLEANUP(trash_list_free) struct trash_list list = {0};
    char text[KM_TIME_SIZE];
    char earliest[KM_TIME_SIZE];

    KM_TRY(fetch_as_officer("--cancel", &list));
    for (struct trash_object *each = list.objects; each < list.objects + list.n; each++)
        each->is_selected =
            each->listed->is_with_token &&
            (!time || strcmp(time, km_format_time(each->listed->destroyed_ms, text)) == 0);
    trash_keep_selected(&list);

    if (list.n == 0)
        return KM_LOG_FAILURE(CLI_NOT_FOUND,
                              "no objects that were destroyed with token '%s'%s remain" KM_REMEDY
                              "see `keymoot key list --destroyed`",
                              cli_options.token, time ? " at that time" : "");

    km_format_time(list.objects[0].listed->destroyed_ms, text);
    km_format_time(list.objects[list.n - 1].listed->destroyed_ms, earliest);
    if (strcmp(text, earliest) != 0) {
        trash_print(&list);
        return KM_LOG_FAILURE(CLI_REFUSED,
                              "token '%s' was destroyed several times" KM_REMEDY
                              "select one with --destroyed-at, such as %s",
                              cli_options.token, text);
    }

    return bring_back(&list, NULL /* new_label */, false /* is_one_key */);
}

/* --- erasing --- */

static void print_last_use(const struct trash_list *list)
{
    struct last_use use = {.doubt = "uses are recorded only once an hour"};

    for (size_t i = 0; i < list->n; i++)
        use.time_ms = MAX(use.time_ms, list->objects[i].info->last_use_ms);
    last_use_print(stdout, &use);
}

static enum cli_exit erase(const struct trash_list *list)
{
    ProtobufCBinaryData ids[ERASED_PER_REQUEST];
    enum cli_exit result = CLI_OK;
    size_t n_erased = 0;

    printf("This erases destroyed objects of token '%s'. It cannot be undone.\n\n",
           cli_options.token);
    trash_print(list);
    putchar('\n');
    print_last_use(list);
    cluster_confirm_or_exit("Erase them?");

    for (size_t at = 0; at < list->n && (result == CLI_OK || cli_is_refusal(result));) {
        Kmw__TrashErase body = KMW__TRASH_ERASE__INIT;
        Kmw__Request request = km_request_of(&body.base);

        body.token = (char *)cli_options.token;
        body.ids = ids;
        while (at < list->n && body.n_ids < ERASED_PER_REQUEST)
            ids[body.n_ids++] = list->objects[at++].info->id;

        enum cli_exit code = cluster_call_once(cluster_connect(), &request, NULL);
        if (code == CLI_OK)
            n_erased += body.n_ids;
        else
            result = code;
    }

    km_result_set("erased=%zu changed=%d", n_erased, n_erased > 0);
    if (n_erased > 0)
        printf("Erased %zu object%s.\n", n_erased, plural(n_erased));
    return result;
}

/* Refuses if the list has a key that is not named, because only another of its versions is. A label
 * names them all, also if it is that of one version's certificate. */
static enum cli_exit check_whole_key(const struct trash_list *list,
                                     const struct key_selector *selector)
{
    const Kmw__KeyInfo *named = NULL;
    bool has_other = false;

    for (const struct trash_object *each = list->objects; each < list->objects + list->n; each++) {
        if (each->is_named && !key_selects_version(selector) &&
            (key_name_is_label(selector->label, each->info->label) ||
             key_name_is_label(selector->label, each->alias)))
            return CLI_OK;
        if (each->is_named)
            named = each->info;
    }

    for (const struct trash_object *each = list->objects; named && each < list->objects + list->n;
         each++)
        has_other |= !each->is_named && km_bytes_equal(each->info->series, named->series) &&
                     each->info->key_version != named->key_version;

    return has_other ? key_refuse_one_version(named->key_version) : CLI_OK;
}

enum cli_exit trash_erase_key(const struct key_selector *selector, unsigned version,
                              bool has_all_versions)
{
    KM_CLEANUP(trash_list_free) struct trash_list list = {0};
    const char *kind = selector->wants_secrets ? "secret" : "key";
    bool is_waiting = false;

    KM_TRY(fetch_as_officer("--erase", &list));
    trash_keep_key(&list, selector, version);
    if (version == 0 && !has_all_versions)
        KM_TRY(check_whole_key(&list, selector));
    if (list.n > 0)
        return erase(&list);

    KM_TRY(find_waiting(selector, version, &is_waiting));
    if (is_waiting)
        return KM_LOG_FAILURE(
            CLI_REFUSED,
            "the %s's class has a waiting period, which nobody can shorten" KM_REMEDY
            "`keymoot %s list` shows when it will be erased",
            kind, kind);

    return KM_LOG_FAILURE(CLI_NOT_FOUND,
                          "no such %s of token '%s' is destroyed and not yet erased" KM_REMEDY
                          "destroy it first, or see `keymoot key list --destroyed`",
                          kind, cli_options.token);
}

enum cli_exit trash_erase_token(void)
{
    KM_CLEANUP(trash_list_free) struct trash_list list = {0};

    KM_TRY(fetch_as_officer("--erase", &list));
    if (list.n == 0)
        return KM_LOG_FAILURE(CLI_NOT_FOUND,
                              "no object of token '%s' is destroyed and not yet erased" KM_REMEDY
                              "see `keymoot key list --destroyed`",
                              cli_options.token);
    return erase(&list);
}
