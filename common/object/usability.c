/* SPDX-License-Identifier: Apache-2.0
 *
 * The table of restrictions (NIST SP 800-57 part 1 rev. 5, section 7). No state; any thread.
 */
#include "common/object/usability.h"

#include "common/pkcs11/attr.h"
#include "common/util/array.h"
#include "common/object/metadata.h"

#define PROCESS (KM_USE_PROCESS | KM_USE_VERIFY)
#define EXPORT (KM_USE_READ | KM_USE_BE_WRAPPED)
#define STATE(name) KMW__KEY_STATE__KEY_##name

static const char compromised[] = "the key is revoked: compromised" KM_REMEDY
                                  "use another key or version from `keymoot key list`";
static const char deactivated[] = "the key is revoked: deactivated" KM_REMEDY
                                  "use another key or version from `keymoot key list`";
static const char suspended[] =
    "the key is suspended" KM_REMEDY "see `keymoot key list`, and ask an officer about resuming it";
static const char outside_dates[] = "today is not within the key's CKA_START_DATE and CKA_END_DATE";

/* In the order of enum km_restriction. */
static const struct {
    enum km_restriction restriction;
    Kmw__KeyState state;
    unsigned leaves; /* a set of enum km_use */
    const char *reason;
} rows[] = {
    /* An application that reads a key needs a revoked version to decrypt old data. Revocation is
     * permanent, so refusing that would lose the data. A compromised key's signatures prove
     * nothing. */
    {KM_COMPROMISED, STATE(COMPROMISED), 0, compromised},
    {KM_COMPROMISED_MAY_PROCESS, STATE(COMPROMISED), KM_USE_PROCESS | KM_USE_READ, compromised},
    {KM_DEACTIVATED, STATE(DEACTIVATED), 0, deactivated},
    {KM_DEACTIVATED_MAY_PROCESS, STATE(DEACTIVATED), PROCESS | KM_USE_READ, deactivated},
    {KM_REVOKED_BY_CLIENT, STATE(DEACTIVATED), PROCESS | KM_USE_READ, deactivated},

    {KM_SUSPENDED, STATE(SUSPENDED), 0, suspended},
    {KM_SUSPENDED_MAY_PROCESS, STATE(SUSPENDED), PROCESS, suspended},
    {KM_SOURCE_DISABLED, STATE(SUSPENDED), 0,
     "the session key equals, or was made from, a token key that is suspended, revoked or "
     "destroyed"},
    {KM_DELETED, STATE(DELETED), 0,
     "this version of the secret is deleted" KM_REMEDY
     "`keymoot secret history --undelete` restores it"},
    {KM_AWAITS_ERASURE, STATE(SUSPENDED), 0,
     "the key is scheduled for destruction" KM_REMEDY "`keymoot key destroy --cancel` restores it"},

    {KM_AWAITS_BACKUP, STATE(PRE_ACTIVATION), 0,
     "this version is in the pre-activation state until it is backed up" KM_REMEDY
     "run `keymoot backup create`"},

    /* Most KMIP clients fetch a key without ever activating it. */
    {KM_AWAITS_ACTIVATION, STATE(PRE_ACTIVATION), EXPORT,
     "the key is not activated yet" KM_REMEDY "send KMIP's Activate first"},

    {KM_BEFORE_START_DATE, STATE(PRE_ACTIVATION), EXPORT | KM_USE_COPY, outside_dates},
    {KM_AFTER_END_DATE, STATE(DEACTIVATED), PROCESS | EXPORT | KM_USE_COPY, outside_dates},
};

unsigned km_restrictions_of_status(Kml__KeyStatus status)
{
    switch (status.state) {
    case KML__KEY_STATUS__STATE__ACTIVE:
        return 0;
    case KML__KEY_STATUS__STATE__SUSPENDED:
        return status.may_process ? KM_SUSPENDED_MAY_PROCESS : KM_SUSPENDED;
    case KML__KEY_STATUS__STATE__DEACTIVATED:
        return status.may_process ? KM_DEACTIVATED_MAY_PROCESS : KM_DEACTIVATED;
    default:
        return status.may_process ? KM_COMPROMISED_MAY_PROCESS : KM_COMPROMISED;
    }
}

unsigned km_restrictions_at(unsigned restrictions, const Kml__Metadata *metadata, uint64_t now_ms)
{
    if (!km_metadata_is_key(metadata))
        return restrictions;

    const ProtobufCBinaryData *start = km_metadata_value(metadata, CKA_START_DATE);
    const ProtobufCBinaryData *end = km_metadata_value(metadata, CKA_END_DATE);

    if (!km_attr_is_within_dates(start, NULL, now_ms, false /* checks_end */))
        restrictions |= KM_BEFORE_START_DATE;
    if (!km_attr_is_within_dates(NULL, end, now_ms, true /* checks_end */))
        restrictions |= KM_AFTER_END_DATE;

    if (metadata->class_ != CKO_SECRET_KEY || !km_metadata_find(metadata, CKA_KEYMOOT_KMIP))
        return restrictions;

    uint64_t now_s = now_ms / 1000;

    if (now_s >= km_metadata_ulong(metadata, CKA_KEYMOOT_DEACTIVATION, KM_DATE_NEVER))
        restrictions |= KM_REVOKED_BY_CLIENT;

    /* A revoked key will never be activated. */
    if (now_s < km_metadata_ulong(metadata, CKA_KEYMOOT_ACTIVATION, 0) &&
        !(restrictions & KM_REVOKED))
        restrictions |= KM_AWAITS_ACTIVATION;

    return restrictions;
}

struct km_use_refusal km_use_refusal(unsigned restrictions, enum km_use use)
{
    for (size_t i = 0; restrictions != 0 && i < KM_COUNT(rows); i++)
        if ((restrictions & rows[i].restriction) && !(rows[i].leaves & use))
            return (struct km_use_refusal){
                .restriction = rows[i].restriction,
                .rule = rows[i].restriction & KM_OUTSIDE_DATES ? "key-dates" : "key-state",
                .reason = rows[i].reason,
            };

    return (struct km_use_refusal){0};
}

bool km_use_is_allowed(unsigned restrictions, enum km_use use)
{
    return km_use_refusal(restrictions, use).restriction == 0;
}

Kmw__KeyState km_listed_state(unsigned restrictions)
{
    for (size_t i = 0; i < KM_COUNT(rows); i++)
        if (restrictions & rows[i].restriction)
            return rows[i].state;

    return STATE(ACTIVE);
}
