/* SPDX-License-Identifier: Apache-2.0
 *
 * Command handlers for the table of invited servers. Event loop thread, under the store's write
 * lock.
 */
#include "server/store/governance/governance.h"
#include "server/store/store_members.h"

#include <openssl/sha.h>
#include <string.h>
#include <sys/param.h>

#define INVITATIONS_MAX 64
#define ADDRESS_MAX 767 /* bytes of a member's address string */

static bool refuse_malformed(struct km_outcome *ret)
{
    return km_refuse(ret, CKR_ARGUMENTS_BAD, "malformed invitation command");
}

static bool is_member_name(const struct km_state *state, const char *name)
{
    for (size_t i = 0; i < state->cluster->n_servers; i++) {
        const Kml__ServerRecord *record = state->cluster->servers[i];

        if (record->id != 0 && !record->is_removed && strcmp(record->name, name) == 0)
            return true;
    }

    return false;
}

static bool is_master_key(const struct km_state *state, ProtobufCBinaryData check)
{
    return check.len > 0 && km_bytes_cmp(km_cluster_master_key(state->cluster)->check, check) == 0;
}

static void remove_expired(struct km_state *state)
{
    struct km_table_cursor cursor = {.table = KM_TABLE_SERVER_INVITATIONS};
    const Kml__ServerInvitation *record;

    while ((record = km_table_next(state, &cursor)))
        if (!record->invitation || record->invitation->expires_ms <= state->time_ms)
            km_table_remove(state, KM_TABLE_SERVER_INVITATIONS, cursor.key.data, cursor.key.len);
}

static const Kml__ServerInvitation *find(const struct km_state *state, const char *name)
{
    return km_table_get(state, KM_TABLE_SERVER_INVITATIONS, name, strlen(name));
}

static bool withdraw(struct km_state *state, const char *name, struct km_outcome *ret)
{
    if (!find(state, name))
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "there is no invitation for server %s", name);

    km_table_remove(state, KM_TABLE_SERVER_INVITATIONS, name, strlen(name));
    return true;
}

bool km_apply_server_invite(struct km_state *state, const Kml__ServerInvite *body,
                            struct km_outcome *ret)
{
    Kml__ServerInvitation record = KML__SERVER_INVITATION__INIT;
    Kml__Invitation invitation = KML__INVITATION__INIT;

    if (!state->command->actor || !km_text_fits(body->name, KM_NAME_MAX))
        return refuse_malformed(ret);
    if (body->valid_s == 0) /* this encodes a withdrawal; see kml.ServerInvite */
        return withdraw(state, body->name, ret);
    if (body->key.len != KM_TLS_KEY_LEN || body->nonce.len != KM_ID_LEN ||
        !km_text_fits(body->address, ADDRESS_MAX))
        return refuse_malformed(ret);

    if (is_member_name(state, body->name))
        return KM_REFUSE_TAKEN(ret, CKR_ARGUMENTS_BAD,
                               "server %s is a member already" KM_REMEDY
                               "if it is lost, first run `keymoot cluster remove`; if its join "
                               "ended as a standby, run `keymoot cluster promote`",
                               body->name);
    if (!is_master_key(state, body->master_key_check))
        return km_refuse(
            ret, CKR_ARGUMENTS_BAD,
            "the master key is not the cluster's" KM_REMEDY
            "see `keymoot master-key status`, and name the right file with --master-key");

    /* Keep the id of an unfinished join, which may be in that server's files already. */
    const Kml__ServerInvitation *old = find(state, body->name);
    if (old && !km_server_record(state->cluster, old->id))
        record.id = old->id;

    remove_expired(state);
    if (!find(state, body->name) && state->tables[KM_TABLE_SERVER_INVITATIONS].n >= INVITATIONS_MAX)
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "%d servers are invited already" KM_REMEDY "withdraw an invitation",
                         INVITATIONS_MAX);

    invitation.key = body->key;
    invitation.expires_ms = state->time_ms + (uint64_t)body->valid_s * 1000;
    invitation.inviter = state->command->actor;
    record.invitation = &invitation;
    record.name = body->name;
    record.address = body->address;
    record.is_voter = body->is_voter;
    record.nonce = body->nonce;
    record.master_key_check = body->master_key_check;

    km_table_put(state, KM_TABLE_SERVER_INVITATIONS, body->name, strlen(body->name), &record.base);
    km_outcome_add_id(ret, body->nonce.data);
    return true;
}

/* Returns an id above those of all present, former and joining members. */
static uint64_t next_id(const struct km_state *state)
{
    struct km_table_cursor heads = {.table = KM_TABLE_AUDIT_HEADS};
    struct km_table_cursor invitations = {.table = KM_TABLE_SERVER_INVITATIONS};
    const Kml__AuditHead *head;
    const Kml__ServerInvitation *invitation;
    uint64_t highest = 0;

    for (size_t i = 0; i < state->cluster->n_servers; i++)
        highest = MAX(highest, state->cluster->servers[i]->id);

    /* A recovery clears the ids in those records, but keeps the former members' audit logs. */
    while ((head = km_table_next(state, &heads)))
        highest = MAX(highest, head->server);

    while ((invitation = km_table_next(state, &invitations)))
        highest = MAX(highest, invitation->id);
    return highest + 1;
}

bool km_apply_server_claim(struct km_state *state, const Kml__ServerClaim *body,
                           struct km_outcome *ret)
{
    const Kml__Credential *actor = state->command->actor;
    const Kml__ServerInvitation *old = actor ? km_server_invitation_find(state, actor) : NULL;

    if (!old || body->claim_hash.len != SHA256_DIGEST_LENGTH)
        return refuse_malformed(ret);
    if (old->invitation->used_by.len > 0)
        return true; /* the caller compares the claims */
    if (!is_master_key(state, old->master_key_check))
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "the master key was replaced after this invitation was made" KM_REMEDY
                         "ask for a new one");

    Kml__ServerInvitation record = *old;
    Kml__Invitation invitation = *old->invitation;

    invitation.used_by = body->claim_hash;
    record.invitation = &invitation;
    if (record.id == 0)
        record.id = next_id(state);
    km_table_put(state, KM_TABLE_SERVER_INVITATIONS, old->name, strlen(old->name), &record.base);
    return true;
}
