/* SPDX-License-Identifier: Apache-2.0
 *
 * Measures the age of audit records for their retention. Records age only while the server runs, so
 * that a wrong clock expires none. For each hour of CLOCK_BOOTTIME, the file `uptime` gets the time
 * of day. A record is N hours old if it precedes each of the last N entries. Losing entries can
 * only delay a drop. Runs on the maintenance thread.
 */
#include "common/util/file.h"
#include "common/util/log.h"
#include "server/audit/audit_private.h"

#include "common/util/clock.h"

#include <endian.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/param.h>

#define HOUR_MS (3600 * 1000)
#define FILE_MAX (64 * 1024 * 1024)

void km_audit_uptime_load(struct km_audit_uptime *uptime, const char *dir)
{
    struct km_error error = {0};
    uint8_t *data = NULL;
    size_t len = 0;

    snprintf(uptime->path, sizeof(uptime->path), "%.*s/uptime", KM_AUDIT_DIR_LEN_MAX, dir);
    uptime->next_ms = km_boot_ms() + HOUR_MS;

    enum km_err err = km_file_read(uptime->path, FILE_MAX, &data, &len, &error);
    if (!err) {
        uptime->hours = (void *)data;
        uptime->n = len / sizeof(*uptime->hours);
    } else if (err != KM_ERR_NOT_FOUND) {
        km_log(KM_LOG_WARN, "audit: %s; records may outlast their retention",
               KM_ERROR_TEXT(&error));
    }
}

void km_audit_uptime_advance(struct km_audit_uptime *uptime, uint64_t utc_ms)
{
    struct km_error error = {0};

    if (utc_ms == 0 || km_boot_ms() < uptime->next_ms)
        return;

    uint64_t *hours = reallocarray(uptime->hours, uptime->n + 1, sizeof(*hours));
    if (!hours)
        return;

    hours[uptime->n++] = htole64(utc_ms);
    uptime->hours = hours;
    uptime->next_ms = km_boot_ms() + HOUR_MS;

    if (km_file_write(uptime->path, 0600, hours, uptime->n * sizeof(*hours), KM_FILE_REPLACE,
                      &error) != KM_OK)
        km_log(KM_LOG_WARN, "audit: %s; records may outlast their retention",
               KM_ERROR_TEXT(&error));
}

uint64_t km_audit_uptime_cutoff_ms(const struct km_audit_uptime *uptime, uint64_t utc_ms,
                                   uint64_t age_ms)
{
    uint64_t n_entries = howmany(age_ms, HOUR_MS) + 1;

    if (uptime->n < n_entries || utc_ms < age_ms)
        return 0;

    uint64_t cutoff_ms = utc_ms - age_ms;
    for (size_t i = uptime->n - n_entries; i < uptime->n; i++)
        cutoff_ms = MIN(cutoff_ms, le64toh(uptime->hours[i]));
    return cutoff_ms;
}
