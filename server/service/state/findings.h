/* SPDX-License-Identifier: Apache-2.0
 *
 * What this server finds wrong with itself and with the replicated state, by the rules in
 * common/health/rules.def. Any thread.
 */
#pragma once

#include "common/health/rules.h"
#include "common/wire/channel.h"
#include "server/store/store_certificate.h"

struct km_service;

/* Applies all rules that are not observed. Each adds at most one finding, except those for lag and
 * the audit log. Visits every identity, failed PIN and scheduled destruction. */
void km_service_find(struct km_service *service, const struct km_findings *findings);

/* Returns the number of pairs of a PIN and an identity that is locked out of it. */
uint64_t km_service_count_pin_lockouts(struct km_service *service);

/* Examines the certificates in all tokens, which can take seconds, and records the result. */
struct km_certificate_expiry km_service_survey_key_certificates(struct km_service *service);

/* Returns that result. It is brought up to date if there are few certificates. */
struct km_certificate_expiry km_service_key_certificates(struct km_service *service);

/* Records how many keys the leader's check has counted for KM_HEALTH_RETIREMENT. */
void km_service_set_keys_near_retirement(struct km_service *service, uint64_t n);

/* Records that someone has read the metrics at the monitoring port. */
void km_service_note_scrape(struct km_service *service);

/* True if that was within the last hour. */
bool km_service_is_scraped(const struct km_service *service);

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
