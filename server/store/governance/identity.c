/* SPDX-License-Identifier: Apache-2.0
 *
 * The table of identities. A certificate of the offline CA is valid unless the table revokes
 * it. One that the cluster issued is valid only if the table lists its key, so a copy of the
 * issuing key admits nobody. Workloads are not listed; the table only revokes their names and their
 * token issuers. See state/state.h for the locking rules.
 */
#include "server/store/store_identity.h"

#include "common/wire/message.h"
#include "server/store/cluster/cluster.h"
#include "server/store/governance/governance.h"
#include "server/store/state/object.h"

#include <string.h>
#include <sys/param.h>

Kml__Credential km_credential_of(const struct km_identity *identity)
{
    Kml__Credential credential = KML__CREDENTIAL__INIT;

    credential.who = (char *)identity->who;
    credential.key = km_bytes(identity->tls_key, KM_TLS_KEY_LEN);
    credential.is_enrolled = identity->is_enrolled;
    credential.issuer = (char *)identity->workload.issuer;
    credential.issued_s = identity->workload.issued_s;
    return credential;
}

/* Returns the record of the identity `who` (borrowed), or NULL. */
static const Kml__Identity *find_identity(const struct km_state *state, const char *who)
{
    return km_table_get(state, KM_TABLE_IDENTITIES, who, strlen(who));
}

Kml__IdentityKey *km_identity_key(const Kml__Identity *record, ProtobufCBinaryData key)
{
    for (size_t i = 0; record && i < record->n_keys; i++)
        if (km_bytes_cmp(record->keys[i]->key, key) == 0)
            return record->keys[i];
    return NULL;
}

bool km_identity_is_certified_by_ca(const char *who)
{
    return km_has_role(who, KM_ROLE_OPERATOR) || km_has_role(who, KM_ROLE_AUDITOR);
}

/* Revoking a name revokes each of its known keys, so an unrevoked key was enrolled later. */
static bool is_revoked(const struct km_state *state, const char *who, ProtobufCBinaryData key)
{
    const Kml__Identity *record = find_identity(state, who);
    const Kml__IdentityKey *entry = km_identity_key(record, key);

    return entry ? entry->revocation != NULL : record && record->revocation;
}

static bool is_suspended(const struct km_state *state, const char *who)
{
    const Kml__Identity *record = find_identity(state, who);

    return record && record->suspension;
}

/* True unless `invitation` is NULL, has expired, or is from an inviter who has been revoked. */
static bool is_invitation_open(const struct km_state *state, const Kml__Invitation *invitation)
{
    return invitation && state->time_ms < invitation->expires_ms && invitation->inviter &&
           !is_revoked(state, invitation->inviter->who, invitation->inviter->key);
}

static bool is_invited(const struct km_state *state, const Kml__Invitation *invitation,
                       ProtobufCBinaryData key)
{
    return is_invitation_open(state, invitation) && km_bytes_cmp(invitation->key, key) == 0 &&
           !is_suspended(state, invitation->inviter->who);
}

const Kml__ServerInvitation *km_server_invitation_find(const struct km_state *state,
                                                       const Kml__Credential *credential)
{
    struct km_table_cursor cursor = {.table = KM_TABLE_SERVER_INVITATIONS};
    ProtobufCBinaryData current = km_cluster_master_key(state->cluster)->check;
    const Kml__ServerInvitation *record;

    if (!credential->is_enrolled || strcmp(credential->who, KM_JOINING_WHO) != 0)
        return NULL;

    /* A used invitation has given out its master key, and ends with that key. An unused one is
     * refused when it is claimed. */
    while ((record = km_table_next(state, &cursor)))
        if (is_invited(state, record->invitation, credential->key) &&
            (record->invitation->used_by.len == 0 ||
             km_bytes_cmp(record->master_key_check, current) == 0))
            return record;

    return NULL;
}

/* The issuer's clock may be ahead, so this covers every iat that was acceptable at the time. */
static bool covers_jwt(const Kml__IdentityRevocation *revocation, uint64_t issued_s)
{
    return revocation && issued_s <= revocation->time_ms / 1000 + KM_JWT_SKEW_S;
}

static bool is_jwt_revoked(const struct km_state *state, const char *who, uint64_t issued_s)
{
    const Kml__Identity *record = find_identity(state, who);

    return record && (covers_jwt(record->jwt_revocation, issued_s) ||
                      covers_jwt(record->revocation, issued_s));
}

/* A later enrollment under a revoked name does not readmit its workloads. */
static enum km_standing workload_standing(const struct km_state *state,
                                          const Kml__Credential *credential)
{
    const ProtobufCBinaryData no_key = {0};

    if (is_revoked(state, credential->issuer, no_key) || is_revoked(state, credential->who, no_key))
        return KM_STANDING_REVOKED;
    if (is_jwt_revoked(state, credential->issuer, credential->issued_s) ||
        is_jwt_revoked(state, credential->who, credential->issued_s))
        return KM_STANDING_REVOKED;
    return KM_STANDING_ACTIVE;
}

static enum km_standing certificate_standing(const struct km_state *state,
                                             const Kml__Credential *credential)
{
    if (credential->issuer[0] != '\0')
        return workload_standing(state, credential);
    if (!credential->is_enrolled)
        return is_revoked(state, credential->who, credential->key) ? KM_STANDING_REVOKED
                                                                   : KM_STANDING_ACTIVE;

    const Kml__Identity *record = find_identity(state, credential->who);
    const Kml__IdentityKey *entry = km_identity_key(record, credential->key);

    if (entry && entry->revocation)
        return KM_STANDING_REVOKED;
    if (entry && entry->is_enrolled)
        return KM_STANDING_ACTIVE;
    if (record && is_invited(state, record->invitation, credential->key))
        return KM_STANDING_INVITED;
    return km_server_invitation_find(state, credential) ? KM_STANDING_JOINING : KM_STANDING_UNKNOWN;
}

enum km_standing km_identity_standing(const struct km_state *state,
                                      const Kml__Credential *credential)
{
    enum km_standing standing = certificate_standing(state, credential);

    if (standing == KM_STANDING_REVOKED || standing == KM_STANDING_UNKNOWN)
        return standing;
    if (is_suspended(state, credential->who) || is_suspended(state, credential->issuer))
        return KM_STANDING_SUSPENDED;
    return standing;
}

static bool may_be_forgotten(const Kml__Identity *record, const Kml__IdentityKey *entry)
{
    if (entry->is_enrolled)
        return entry->revocation != NULL;
    return !entry->revocation || record->revocation;
}

/* Returns the position in `record` for another key: its end, or that of a key that can be forgotten
 * without admitting anyone. Returns -1 if there is none. */
static int free_position(const Kml__Identity *record)
{
    int oldest = -1;

    if (record->n_keys < KM_IDENTITY_KEYS_MAX)
        return (int)record->n_keys;

    for (int i = 0; i < KM_IDENTITY_KEYS_MAX; i++)
        if (may_be_forgotten(record, record->keys[i]) &&
            (oldest < 0 || record->keys[i]->not_after_s < record->keys[oldest]->not_after_s))
            oldest = i;
    return oldest;
}

/* As km_store_is_sighting_new.
 * A key displaces only one that expires earlier, so that many keys cannot cause endless writes. */
static bool is_sighting_new(const struct km_state *state, const Kml__Sighting *sighting)
{
    const Kml__Credential *credential = sighting->credential;

    if (credential->issuer[0] != '\0' ||
        km_identity_standing(state, credential) != KM_STANDING_ACTIVE)
        return false;

    const Kml__Identity *record = find_identity(state, credential->who);
    if (!record) {
        bool is_client = km_has_role(credential->who, KM_ROLE_CLIENT);

        return km_count(state, KM_COUNT_IDENTITIES, "", 0) <
               (is_client ? KM_IDENTITIES_MAX : KM_IDENTITIES_ADMINISTRATORS_MAX);
    }

    /* A certificate that was issued under a fast clock gives way to an earlier one. */
    const Kml__IdentityKey *entry = km_identity_key(record, credential->key);
    if (entry)
        return entry->not_after_s < sighting->not_after_s ||
               MAX(sighting->not_before_s, state->time_ms / 1000) < entry->not_before_s;

    int position = free_position(record);
    return position >= 0 && ((size_t)position == record->n_keys ||
                             record->keys[position]->not_after_s < sighting->not_after_s);
}

/* --- changing a record --- */

/* A record that is being changed. Its pointers borrow from the table and from the command. */
struct draft {
    Kml__Identity record;
    Kml__IdentityKey keys[KM_IDENTITY_KEYS_MAX];
    Kml__IdentityKey *pointers[KM_IDENTITY_KEYS_MAX];
};

static void draft_begin(const struct km_state *state, char *who, struct draft *ret)
{
    const Kml__Identity *old = find_identity(state, who);

    ret->record = old ? *old : (Kml__Identity)KML__IDENTITY__INIT;
    ret->record.who = who;
    ret->record.keys = ret->pointers;
    if (ret->record.n_keys > KM_IDENTITY_KEYS_MAX) /* only in a forged snapshot */
        ret->record.n_keys = KM_IDENTITY_KEYS_MAX;

    for (size_t i = 0; i < KM_IDENTITY_KEYS_MAX; i++)
        ret->pointers[i] = &ret->keys[i];
    for (size_t i = 0; i < ret->record.n_keys; i++)
        ret->keys[i] = *old->keys[i];
}

/* Returns the entry for `key`, which is added if necessary, or NULL if there is no room. */
static Kml__IdentityKey *draft_key(struct draft *draft, ProtobufCBinaryData key)
{
    Kml__IdentityKey *entry = km_identity_key(&draft->record, key);
    if (entry)
        return entry;

    int position = free_position(&draft->record);
    if (position < 0)
        return NULL;
    if ((size_t)position == draft->record.n_keys)
        draft->record.n_keys++;

    entry = &draft->keys[position];
    kml__identity_key__init(entry);
    entry->key = key;
    return entry;
}

static bool draft_commit(struct km_state *state, const struct draft *draft)
{
    const char *who = draft->record.who;

    km_table_put(state, KM_TABLE_IDENTITIES, who, strlen(who), &draft->record.base);
    return true;
}

static Kml__IdentityKey *enrolled_key(const Kml__Identity *record)
{
    for (size_t i = 0; i < record->n_keys; i++)
        if (record->keys[i]->is_enrolled && !record->keys[i]->revocation)
            return record->keys[i];
    return NULL;
}

/* True if the identity has a key, of either issuer, that is neither revoked nor expired. */
static bool has_active_key(const struct km_state *state, const Kml__Identity *record)
{
    for (size_t i = 0; i < record->n_keys; i++)
        if (!record->keys[i]->revocation && record->keys[i]->not_after_s >= state->time_ms / 1000)
            return true;
    return false;
}

static bool is_well_formed(const Kml__Credential *credential)
{
    return credential && km_text_fits(credential->who, KM_WHO_MAX - 1) &&
           credential->key.len == KM_TLS_KEY_LEN;
}

static bool refuse_malformed(struct km_outcome *ret)
{
    return km_refuse(ret, CKR_ARGUMENTS_BAD, "malformed identity command");
}

/* True for the commands that a suspended approver's requests can cause; see KM_ROW_SUSPENDED. */
static bool is_part_of_vote(const Kml__Command *command)
{
    switch (command->body_case) {
    case KML__COMMAND__BODY_APPROVAL_REQUEST:
    case KML__COMMAND__BODY_APPROVAL_USE:
    case KML__COMMAND__BODY_APPROVAL_VOTE:
    case KML__COMMAND__BODY_CLIENT_REGISTER:
        return true;
    case KML__COMMAND__BODY_IDENTITY_REVOKE:
        return command->identity_revoke->kind == KML__IDENTITY_REVOKE__KIND__REVOKE ||
               command->identity_revoke->kind == KML__IDENTITY_REVOKE__KIND__RESUME;
    default:
        return false;
    }
}

bool km_identity_check_actor(const struct km_state *state, struct km_outcome *ret)
{
    const Kml__Credential *actor = state->command->actor;
    enum km_standing standing = actor ? km_identity_standing(state, actor) : KM_STANDING_ACTIVE;

    if (standing == KM_STANDING_ACTIVE && state->command->gateway)
        standing = km_identity_standing(state, state->command->gateway);

    if (standing == KM_STANDING_ACTIVE || standing == KM_STANDING_INVITED ||
        standing == KM_STANDING_JOINING)
        return true;
    if (standing == KM_STANDING_SUSPENDED && is_part_of_vote(state->command))
        return true;
    return km_refuse(
        ret, CKR_FUNCTION_REJECTED,
        "the caller's certificate was revoked or suspended, or its invitation has expired");
}

/* --- the table's size --- */

/* True if the record neither admits nor refuses anyone any more. */
static bool has_expired(const struct km_state *state, const Kml__Identity *record)
{
    for (size_t i = 0; i < record->n_keys; i++)
        if (record->keys[i]->revocation || record->keys[i]->not_after_s >= state->time_ms / 1000)
            return false;

    return !record->revocation && !record->suspension && !record->jwt_revocation &&
           !is_invitation_open(state, record->invitation);
}

/* This applies to invitations too, because the officer could revoke the invited names next. */
static bool check_quota(const struct km_state *state, const char *who, struct km_outcome *ret)
{
    const char *officer = state->command->actor->who;

    if (find_identity(state, who) ||
        km_count(state, KM_COUNT_IDENTITIES, officer, strlen(officer)) < KM_REVOCATIONS_PER_OFFICER)
        return true;

    return km_refuse(ret, CKR_DEVICE_MEMORY,
                     "this officer has revoked or suspended %d identities, and can only act on "
                     "those in `keymoot identity list`" KM_REMEDY "ask another officer",
                     KM_REVOCATIONS_PER_OFFICER);
}

static bool make_room(struct km_state *state, const char *who, struct km_outcome *ret)
{
    struct km_table_cursor cursor = {.table = KM_TABLE_IDENTITIES};
    const Kml__Identity *record;

    if (find_identity(state, who) ||
        km_count(state, KM_COUNT_IDENTITIES, "", 0) < KM_IDENTITIES_MAX)
        return true;

    while ((record = km_table_next(state, &cursor)))
        if (has_expired(state, record))
            km_table_remove(state, KM_TABLE_IDENTITIES, cursor.key.data, cursor.key.len);

    if (km_count(state, KM_COUNT_IDENTITIES, "", 0) < KM_IDENTITIES_MAX)
        return true;

    return km_refuse(ret, CKR_DEVICE_MEMORY,
                     "the cluster knows %d identities, which is the limit" KM_REMEDY
                     "revoke those in `keymoot identity list` that are no longer needed",
                     KM_IDENTITIES_MAX);
}

/* --- the commands --- */

/* Stores the draft, or removes its record if nothing is left of it. */
static bool commit_or_remove(struct km_state *state, const struct draft *draft)
{
    const Kml__Identity *record = &draft->record;

    if (record->revocation || record->suspension || record->jwt_revocation || record->invitation ||
        record->n_keys > 0)
        return draft_commit(state, draft);

    km_table_remove(state, KM_TABLE_IDENTITIES, record->who, strlen(record->who));
    return true;
}

void km_identity_withdraw_invitations(struct km_state *state)
{
    struct km_table_cursor cursor = {.table = KM_TABLE_IDENTITIES};
    const Kml__Identity *record;
    struct draft draft;

    while ((record = km_table_next(state, &cursor))) {
        if (!record->invitation || record->invitation->used_by.len > 0)
            continue;

        draft_begin(state, record->who, &draft);
        draft.record.invitation = NULL;
        commit_or_remove(state, &draft);
    }
}

bool km_apply_identity_revoke(struct km_state *state, const Kml__IdentityRevoke *body,
                              struct km_outcome *ret)
{
    Kml__IdentityRevocation revocation = KML__IDENTITY_REVOCATION__INIT;
    struct draft draft;

    if (!is_well_formed(state->command->actor) || !km_text_fits(body->who, KM_WHO_MAX - 1) ||
        (body->key.len != 0 && body->key.len != KM_TLS_KEY_LEN) ||
        strlen(body->reason) > KM_REVOCATION_REASON_MAX)
        return refuse_malformed(ret);

    for (size_t i = 0; i < body->n_needed; i++)
        if (km_identity_standing(state, body->needed[i]) == KM_STANDING_REVOKED)
            return km_refuse(ret, CKR_FUNCTION_REJECTED, "an officer was revoked concurrently");
    if (!check_quota(state, body->who, ret))
        return false;

    revocation.by = state->command->actor->who;
    revocation.reason = body->reason;
    revocation.time_ms = state->time_ms;
    draft_begin(state, body->who, &draft);

    /* An unknown key would take the place of one that may have to be revoked. */
    Kml__IdentityKey *entry = NULL;
    if (body->kind == KML__IDENTITY_REVOKE__KIND__REVOKE && body->key.len > 0) {
        entry = body->is_pinned ? draft_key(&draft, body->key)
                                : km_identity_key(&draft.record, body->key);
        if (!entry)
            return km_refuse(
                ret, CKR_ARGUMENTS_BAD,
                "the cluster has not seen this key for this identity" KM_REMEDY
                "check `keymoot identity list --json`, or omit --fingerprint to revoke the name");
    }

    if (ret->trial)
        return true;
    if (body->kind == KML__IDENTITY_REVOKE__KIND__RESUME) {
        draft.record.suspension = NULL;
        return commit_or_remove(state, &draft);
    }

    if (body->kind == KML__IDENTITY_REVOKE__KIND__SUSPEND) {
        /* Keep the first suspension, because a new one would void the votes to end it. */
        if (!draft.record.suspension)
            draft.record.suspension = &revocation;
        return draft_commit(state, &draft);
    }

    if (body->kind == KML__IDENTITY_REVOKE__KIND__JWTS) {
        draft.record.jwt_revocation = &revocation;
        return draft_commit(state, &draft);
    }

    /* Without this custodian's share, nobody may be able to open the earlier backups. */
    if (strncmp(body->who, "custodian/", strlen("custodian/")) == 0)
        km_backup_forget_master_key(state);

    if (entry) {
        if (!entry->revocation)
            entry->revocation = &revocation;
        return draft_commit(state, &draft);
    }

    for (size_t i = 0; i < draft.record.n_keys; i++)
        if (!draft.keys[i].revocation)
            draft.keys[i].revocation = &revocation;
    if (!draft.record.revocation)
        draft.record.revocation = &revocation;
    draft.record.invitation = NULL;
    draft.record.suspension = NULL;
    return draft_commit(state, &draft);
}

bool km_apply_identity_invite(struct km_state *state, const Kml__IdentityInvite *body,
                              struct km_outcome *ret)
{
    Kml__Invitation invitation = KML__INVITATION__INIT;
    struct draft draft;

    if (!is_well_formed(state->command->actor) || !km_text_fits(body->who, KM_WHO_MAX - 1) ||
        body->key.len != KM_TLS_KEY_LEN)
        return refuse_malformed(ret);
    if (!check_quota(state, body->who, ret) || !make_room(state, body->who, ret))
        return false;

    draft_begin(state, body->who, &draft);

    if (has_active_key(state, &draft.record) && !body->may_replace)
        return KM_REFUSE_TAKEN(ret, CKR_ACTION_PROHIBITED,
                               "%s has a key already" KM_REMEDY
                               "use another name for another machine, or add --replace to revoke "
                               "its key when the invitation is used",
                               body->who);

    /* The earlier invitation may have been claimed since the server checked the name. */
    if (km_identity_is_certified_by_ca(body->who) && draft.record.invitation &&
        draft.record.invitation->used_by.len > 0)
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "the name %s has been used" KM_REMEDY "choose another", body->who);
    if (km_identity_key(&draft.record, body->key))
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "an invitation needs a key of its own");

    invitation.key = body->key;
    invitation.expires_ms = state->time_ms + (uint64_t)body->valid_s * 1000;
    invitation.inviter = state->command->actor;
    invitation.days = body->days;
    invitation.may_replace = body->may_replace;
    draft.record.invitation = &invitation;
    return draft_commit(state, &draft);
}

/* Checks that the invitation of `record`, which the actor holds, may enroll the command's key. */
static bool may_enroll(const Kml__Identity *record, const Kml__IdentityEnroll *body,
                       struct km_outcome *ret)
{
    const Kml__Invitation *invitation = record->invitation;
    const Kml__IdentityKey *known = km_identity_key(record, body->key);

    if (known && known == enrolled_key(record) && km_bytes_cmp(invitation->used_by, body->key) == 0)
        return true;

    if (km_identity_is_certified_by_ca(record->who) &&
        km_bytes_cmp(invitation->used_by, body->key) == 0)
        return true;

    if (body->is_retry)
        return km_refuse(ret, CKR_KEY_CHANGED, "this invitation has not enrolled this key");
    if (invitation->used_by.len > 0)
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "the invitation has been used" KM_REMEDY
                         "if not by you, have an officer run `keymoot identity revoke %s`",
                         record->who);
    if (known || km_bytes_cmp(invitation->key, body->key) == 0)
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "this key has been used" KM_REMEDY "enroll a new one");

    return true;
}

bool km_apply_identity_enroll(struct km_state *state, const Kml__IdentityEnroll *body,
                              struct km_outcome *ret)
{
    const Kml__Credential *actor = state->command->actor;
    Kml__IdentityRevocation replacement = KML__IDENTITY_REVOCATION__INIT;
    struct draft draft;

    if (!is_well_formed(actor) || km_identity_standing(state, actor) != KM_STANDING_INVITED ||
        body->key.len != KM_TLS_KEY_LEN ||
        !(km_text_fits(body->serial, KM_SERIAL_MAX - 1) ||
          km_identity_is_certified_by_ca(actor->who)))
        return refuse_malformed(ret);

    draft_begin(state, actor->who, &draft);
    if (!may_enroll(&draft.record, body, ret))
        return false;

    Kml__Invitation invitation = *draft.record.invitation;
    Kml__IdentityKey *previous = enrolled_key(&draft.record);

    /* body->key is the hash of a claim. The CA's certificate is recorded at its first use. */
    if (km_identity_is_certified_by_ca(actor->who)) {
        invitation.used_by = body->key;
        draft.record.invitation = &invitation;
        return draft_commit(state, &draft);
    }

    replacement.by = invitation.inviter->who;
    replacement.reason = (char *)"replaced by another enrollment";
    replacement.time_ms = state->time_ms;
    if (previous && invitation.used_by.len == 0)
        previous->revocation = &replacement;

    Kml__IdentityKey *entry = draft_key(&draft, body->key);
    if (!entry)
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "%d keys of this identity are revoked already" KM_REMEDY
                         "revoke the whole identity",
                         KM_IDENTITY_KEYS_MAX);

    for (size_t i = 0; i < draft.record.n_keys; i++)
        if (invitation.may_replace && &draft.keys[i] != entry && !draft.keys[i].revocation)
            draft.keys[i].revocation = &replacement;

    entry->is_enrolled = true;
    entry->serial = body->serial;
    entry->not_before_s = body->not_before_s;
    entry->not_after_s = body->not_after_s;
    entry->invited_by = invitation.inviter->who;
    entry->days = invitation.days;
    entry->certificate = body->certificate;

    invitation.used_by = body->key;
    draft.record.invitation = &invitation;
    return draft_commit(state, &draft);
}

/* A second key is for a renewal, so a mistaken name must not give a client two namespaces. */
static bool may_admit(const Kml__Identity *record, const Kml__KmipAdmit *body,
                      struct km_outcome *ret)
{
    const Kml__IdentityKey *known = km_identity_key(record, body->key);

    if (known && known->revocation)
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "this key of %s is revoked" KM_REMEDY "issue a certificate for a new key",
                         body->who);

    /* An admission covers every certificate for its key, including a stolen one. */
    if (known && body->replaces)
        return km_refuse(
            ret, CKR_ACTION_PROHIBITED,
            "%s has this key already, so all certificates for it would stay valid" KM_REMEDY
            "issue a certificate for a new key, or omit --replace to renew only",
            body->who);

    for (size_t i = 0; i < record->n_keys && !body->replaces; i++) {
        const Kml__IdentityKey *other = record->keys[i];

        if (!other->revocation && (strcmp(other->token, body->token) != 0 ||
                                   strcmp(other->key_namespace, body->key_namespace) != 0))
            return km_refuse(
                ret, CKR_ACTION_PROHIBITED,
                "%s is admitted to namespace '%s' of token '%s'" KM_REMEDY
                "keep those, choose another name, or add --replace to revoke its other keys",
                body->who, other->key_namespace, other->token);
    }

    return true;
}

bool km_apply_kmip_admit(struct km_state *state, const Kml__KmipAdmit *body, struct km_outcome *ret)
{
    Kml__IdentityRevocation replacement = KML__IDENTITY_REVOCATION__INIT;
    struct draft draft;

    if (!is_well_formed(state->command->actor) || !km_text_fits(body->who, KM_WHO_MAX - 1) ||
        !km_is_kmip_client(body->who) || body->key.len != KM_TLS_KEY_LEN ||
        strlen(body->serial) >= KM_SERIAL_MAX || !km_text_fits(body->token, KM_NAME_MAX) ||
        !km_text_fits(body->key_namespace, KM_NAME_MAX))
        return refuse_malformed(ret);

    draft_begin(state, body->who, &draft);
    if (!check_quota(state, body->who, ret) || !may_admit(&draft.record, body, ret))
        return false;

    replacement.by = state->command->actor->who;
    replacement.reason = (char *)"replaced by another certificate";
    replacement.time_ms = state->time_ms;
    for (size_t i = 0; i < draft.record.n_keys && body->replaces; i++)
        if (!draft.keys[i].revocation)
            draft.keys[i].revocation = &replacement;

    Kml__IdentityKey *entry = draft_key(&draft, body->key);
    if (!entry)
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "%s has %d keys already" KM_REMEDY "revoke those that it no longer uses",
                         body->who, KM_IDENTITY_KEYS_MAX);
    if (ret->trial)
        return true;

    /* This removes records only if the client has none, so the draft borrows from none of them. */
    if (!make_room(state, body->who, ret))
        return false;

    entry->is_enrolled = true;
    entry->serial = body->serial;
    entry->not_before_s = body->not_before_s;
    entry->not_after_s = body->not_after_s;
    entry->invited_by = state->command->actor->who;
    entry->token = body->token;
    entry->key_namespace = body->key_namespace;
    return draft_commit(state, &draft);
}

bool km_apply_identity_seen(struct km_state *state, const Kml__IdentitySeen *body,
                            struct km_outcome *ret)
{
    for (size_t i = 0; i < body->n_sightings; i++)
        if (!is_well_formed(body->sightings[i]->credential) ||
            strlen(body->sightings[i]->serial) >= KM_SERIAL_MAX)
            return refuse_malformed(ret);

    for (size_t i = 0; i < body->n_sightings; i++) {
        const Kml__Sighting *sighting = body->sightings[i];
        struct draft draft;

        if (!is_sighting_new(state, sighting))
            continue;

        draft_begin(state, sighting->credential->who, &draft);

        Kml__IdentityKey *entry = draft_key(&draft, sighting->credential->key);
        if (!entry)
            continue;

        entry->serial = sighting->serial;
        entry->not_before_s = sighting->not_before_s;
        entry->not_after_s = sighting->not_after_s;
        draft_commit(state, &draft);
    }

    return true;
}

/* --- for readers --- */

enum km_standing km_store_standing(struct km_store *store, const Kml__Credential *credential)
{
    pthread_rwlock_rdlock(&store->lock);
    enum km_standing standing = km_identity_standing(store->state, credential);
    pthread_rwlock_unlock(&store->lock);
    return standing;
}

bool km_store_is_jwt_revoked(struct km_store *store, const char *who, uint64_t issued_s)
{
    pthread_rwlock_rdlock(&store->lock);
    bool is_revoked = is_jwt_revoked(store->state, who, issued_s);
    pthread_rwlock_unlock(&store->lock);
    return is_revoked;
}

enum km_err km_store_check_enrolled(struct km_store *store, const struct km_identity *identity,
                                    uint64_t now_s)
{
    const Kml__Credential credential = km_credential_of(identity);
    enum km_err err = KM_OK;

    pthread_rwlock_rdlock(&store->lock);
    const struct km_state *state = store->state;
    const Kml__IdentityKey *entry =
        km_identity_key(find_identity(state, identity->who), credential.key);

    if (km_identity_standing(state, &credential) == KM_STANDING_UNKNOWN) {
        err = KM_ERR_NOT_FOUND;
    } else if (entry) {
        /* Allow a day for the issuer's clock. */
        int64_t issued_s = identity->not_after - (entry->days + 1ll) * 24 * 3600;
        uint64_t restored_s = state->cluster->restored_ms / 1000;

        if (state->cluster->restored_index > 0 && restored_s == 0) /* not yet recorded */
            restored_s = now_s;

        /* The log learns of a renewal only at its first use, and a restore forgets renewals. */
        if (issued_s > (int64_t)now_s)
            err = KM_ERR_IDENTITY;
        else if (issued_s > (int64_t)MAX(entry->not_after_s, restored_s))
            err = KM_ERR_NOT_FOUND;
    }

    pthread_rwlock_unlock(&store->lock);
    return err;
}

Kml__ServerInvitation *km_store_server_invitation(struct km_store *store,
                                                  const Kml__Credential *credential)
{
    pthread_rwlock_rdlock(&store->lock);
    const Kml__ServerInvitation *record = km_server_invitation_find(store->state, credential);
    Kml__ServerInvitation *copy = record ? km_message_dup(&record->base) : NULL;
    pthread_rwlock_unlock(&store->lock);
    return copy;
}

struct km_validity km_identity_validity(const Kml__Identity *record, const uint8_t *pinned)
{
    const ProtobufCBinaryData key = km_bytes(pinned, KM_TLS_KEY_LEN);
    struct km_validity last = {0};

    for (size_t i = 0; i < record->n_keys; i++) {
        const Kml__IdentityKey *entry = record->keys[i];
        const struct km_validity validity = {(long long)entry->not_before_s,
                                             (long long)entry->not_after_s};

        if (entry->revocation)
            continue;
        if (pinned && km_bytes_cmp(entry->key, key) == 0)
            return validity;
        if (validity.end_s > last.end_s)
            last = validity;
    }

    return last;
}

bool km_store_is_revoked(struct km_store *store, const char *who, const uint8_t key[KM_TLS_KEY_LEN])
{
    ProtobufCBinaryData bytes = km_bytes(key, key ? KM_TLS_KEY_LEN : 0);

    pthread_rwlock_rdlock(&store->lock);
    bool result = is_revoked(store->state, who, bytes);
    pthread_rwlock_unlock(&store->lock);
    return result;
}

bool km_store_is_generation_recent(struct km_store *store, uint32_t generation, uint64_t since_ms)
{
    pthread_rwlock_rdlock(&store->lock);
    const Kml__MasterKeyState *keys = km_cluster_master_key(store->state->cluster);
    int64_t age = (int64_t)keys->mac_generation - generation;
    bool is_recent = age == 0;

    if (age > 0 && (size_t)age <= keys->n_old_keys) {
        const Kml__OldMasterKey *old = keys->old_keys[age - 1];

        is_recent = old->sealed.len > 0 && old->replaced_ms > since_ms;
    }

    pthread_rwlock_unlock(&store->lock);
    return is_recent;
}

bool km_store_is_sighting_new(struct km_store *store, const Kml__Sighting *sighting)
{
    pthread_rwlock_rdlock(&store->lock);
    bool is_new = is_sighting_new(store->state, sighting);
    pthread_rwlock_unlock(&store->lock);
    return is_new;
}
