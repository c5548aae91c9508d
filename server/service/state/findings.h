/* SPDX-License-Identifier: Apache-2.0
 *
 * What a person must see to while the cluster still works. `cluster status`, `doctor`, the console
 * and the alert rules show these findings and have no thresholds of their own. Any thread.
 */
#pragma once

#include "common/wire/channel.h"
#include "server/store/store_certificate.h"

struct km_service;

enum km_warning_topic {
    KM_WARNING_CA,
    KM_WARNING_SERVER_CERTIFICATE,
    KM_WARNING_CLIENTS_EXPIRING,
    KM_WARNING_CLIENTS_EXPIRED,
    KM_WARNING_CONNECTION_EXPIRING,
    KM_WARNING_KEY_CERTIFICATES,
    KM_WARNING_ERASURE,
    KM_WARNING_ERASURE_ON_HOLD,
    KM_WARNING_BACKUP,
    KM_WARNING_SPARE_HSM,
    KM_WARNING_VENDOR_BACKUP,
    KM_WARNING_POLICY,
    KM_WARNING_ISSUER_KEY,
    KM_WARNING_ISSUER_FETCH,
    KM_WARNING_HISTORY,
    KM_WARNING_RESTART,
    KM_WARNING_SLOW,
    KM_WARNING_TOPICS
};

struct km_warning {
    const char *topic;       /* static */
    const char *remedy;      /* static */
    struct km_error message; /* its reason is empty if all is well */
};

/* Fills one entry for each topic. Visits every identity and every scheduled destruction. */
void km_service_warnings(struct km_service *service, struct km_warning ret[KM_WARNING_TOPICS]);

/* Examines the certificates in all tokens, which can take seconds, and records the result. */
struct km_certificate_expiry km_service_survey_key_certificates(struct km_service *service);

/* Returns that result. It is brought up to date if there are few certificates. */
struct km_certificate_expiry km_service_key_certificates(struct km_service *service);

/* Records the validity of the server's certificate and of its CA. `tls` is borrowed for the call.
 */
void km_service_set_certificates(struct km_service *service, const struct km_tls *tls);

/* As note_expiring in struct km_client_listener_conf. `identity` is copied. */
void km_service_note_expiring(void *service, const struct km_identity *identity);

/* Records why this server would not work after a restart, or "" if it would, and logs a change.
 * `reason` is copied. */
void km_service_set_restart_problem(struct km_service *service, const char *reason);

/* Returns the recorded validity of the server's certificate, or zeros. */
struct km_validity km_service_certificate(const struct km_service *service);
