/* SPDX-License-Identifier: Apache-2.0
 *
 * Gathers the findings that `keymoot doctor` displays. Only an administrator or a server gets them
 * from the servers, so it also applies the health rules to what any other certificate learns. Main
 * thread.
 */
#include "config.h"

#include "cli/doctor/doctor.h"

#include "common/util/quote.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <string.h>

const Kmw__ClusterStatusReply *doctor_status_of(const struct doctor_probe *probe)
{
    return probe->status_reply ? probe->status_reply->cluster_status : NULL;
}

static bool is_answering_member(const struct doctor_view *view, const struct doctor_probe *probe)
{
    return probe->list && !doctor_is_former_member(view, probe);
}

static void check_serving(const struct doctor_view *view, const struct km_findings *findings)
{
    DOCTOR_EACH_PROBE (probe, view) {
        const Kmw__ClusterStatusReply *status = doctor_status_of(probe);

        if (is_answering_member(view, probe) && !probe->list->is_serving)
            km_health_report_not_serving(findings, probe->server.name,
                                         status ? status->problem : probe->list->problem);
    }
}

static void check_histories(const struct doctor *doctor, const struct km_findings *findings)
{
    DOCTOR_EACH_VIEW (view, doctor)
        if (view->dissenter)
            km_health_report_with(findings, KM_HEALTH_HISTORY, CLUSTER_TWO_HISTORIES_ADVICE,
                                  "servers %s and %s have different histories",
                                  view->reference->server.name, view->dissenter->server.name);
}

/* --- HSMs --- */

const struct doctor_view *doctor_hsm_view(const struct doctor *doctor)
{
    return doctor->report.status ? doctor->reporter : &doctor->views[DOCTOR_SERVER];
}

/* Returns NULL unless the server is a member that has answered and has an HSM. */
static const Kmw__HsmStatus *hsm_of(const struct doctor_view *view,
                                    const struct doctor_probe *probe)
{
    if (!is_answering_member(view, probe))
        return NULL;
    return doctor_status_of(probe) ? doctor_status_of(probe)->hsm : probe->list->hsm;
}

struct cluster_hsms doctor_working_hsms(const struct doctor *doctor)
{
    const struct doctor_view *view = doctor_hsm_view(doctor);
    struct cluster_hsms working = {0};

    DOCTOR_EACH_PROBE (probe, view)
        cluster_hsms_add(&working, probe->server.name, hsm_of(view, probe));
    return working;
}

static void check_hsms(const struct doctor *doctor, const struct km_findings *findings)
{
    const struct doctor_view *view = doctor_hsm_view(doctor);
    const struct cluster_hsms working = doctor_working_hsms(doctor);

    DOCTOR_EACH_PROBE (probe, view) {
        const Kmw__HsmStatus *hsm = hsm_of(view, probe);

        if (hsm)
            km_health_check_hsm(findings, probe->server.name, hsm->state, hsm->reason);
    }

    cluster_check_hsms(&working, findings);
}

/* --- all findings --- */

/* Without --config, the command in a remedy would use an application's configuration. */
static void add_operator_config(const struct doctor *doctor, json_t *finding)
{
    const struct doctor_view *admin = doctor->reporter;
    const struct km_health_rule *rule = km_health_find_rule(km_json_text(finding, "topic"));
    const char *remedy = km_json_text(finding, "remedy");
    int len = (int)strlen(remedy);

    if (!rule || !rule->needs_operator || len == 0)
        return;

    const char *path =
        km_tls_self(admin->tls)->role == KM_ROLE_OPERATOR ? admin->path : "OPERATOR.CONF";
    KM_CLEANUP(km_freep) char *text = NULL;

    /* The option goes before the closing backquote. */
    km_check_allocation(
        asprintf(&text, "%.*s --config %s`", len - 1, remedy, KM_SHELL_WORD(path)) >= 0);
    km_sanitize_text(text);
    km_check_allocation(json_object_set_new(finding, "remedy", json_string(text)) == 0);
}

json_t *doctor_find(const struct doctor *doctor)
{
    json_t *findings = json_array();
    const struct km_findings list = cluster_findings_in(findings);

    if (doctor->report.status)
        cluster_find_all(&doctor->report, findings);
    for (size_t i = 0; i < json_array_size(findings); i++)
        add_operator_config(doctor, json_array_get(findings, i));

    if (doctor->best)
        check_serving(doctor->best, &list);
    check_histories(doctor, &list);
    check_hsms(doctor, &list);
    return findings;
}
