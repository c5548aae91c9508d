/* SPDX-License-Identifier: Apache-2.0
 *
 * Encodes and decodes invitation files. Their names and addresses end up in client.conf, so they
 * are validated here. No state; any thread.
 */
#include "common/crypto/invitation.h"

#include "common/util/sanitize.h"
#include "common/util/secret.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <openssl/err.h>
#include <openssl/pem.h>
#include <stdlib.h>
#include <string.h>

#define PEM_NAME "KEYMOOT INVITATION"
#define SERVERS_MAX 32
#define LABEL_MAX 32

enum km_err km_invitation_encode(const Kmw__InvitationFile *invitation, BIO *out)
{
    ProtobufCBinaryData packed;

    KM_TRY(km_message_pack(&invitation->base, &packed));
    bool is_written = PEM_write_bio(out, PEM_NAME, "", packed.data, (long)packed.len) > 0;

    km_wipe(packed.data, packed.len);
    free(packed.data);
    return is_written ? KM_OK : KM_ERR_NOMEM;
}

static bool is_server_valid(const Kmw__Server *server)
{
    return km_is_name(server->name) && km_is_name(server->zone) && km_is_address(server->address);
}

static bool is_invited_valid(const Kmw__InvitationFile *invitation)
{
    const Kmw__Server *invited = invitation->invited;

    return is_server_valid(invited) && km_is_address(invited->peer_address) &&
           km_is_name(invited->role) && invitation->server_certificate.len > 0 &&
           invitation->sealed.len > 0;
}

bool km_invitation_is_label_valid(const char *label)
{
    return strlen(label) <= LABEL_MAX && km_is_printable(label) && !strchr(label, '/');
}

static bool is_valid(const Kmw__InvitationFile *invitation)
{
    if (!km_is_name(invitation->cluster) || invitation->n_servers == 0 ||
        invitation->n_servers > SERVERS_MAX)
        return false;

    for (size_t i = 0; i < invitation->n_servers; i++)
        if (!is_server_valid(invitation->servers[i]))
            return false;
    if (!km_invitation_is_label_valid(invitation->token))
        return false;
    if (invitation->invited && !is_invited_valid(invitation))
        return false;

    return invitation->ca.len > 0 && invitation->certificate.len > 0 && invitation->key.len > 0;
}

enum km_err km_invitation_decode(const void *text, size_t len, Kmw__InvitationFile **ret)
{
    BIO *in = len > 0 && len <= KM_INVITATION_TEXT_MAX ? BIO_new_mem_buf(text, (int)len) : NULL;
    Kmw__InvitationFile *invitation = NULL;
    char *name = NULL;
    char *header = NULL;
    uint8_t *packed = NULL;
    long packed_len = 0;

    if (in && PEM_read_bio(in, &name, &header, &packed, &packed_len) == 1 &&
        strcmp(name, PEM_NAME) == 0)
        invitation =
            km_message_decode(&kmw__invitation_file__descriptor, NULL, packed, (size_t)packed_len);

    OPENSSL_clear_free(packed, (size_t)packed_len);
    OPENSSL_free(header);
    OPENSSL_free(name);
    BIO_free(in);
    ERR_clear_error();

    if (!invitation || !is_valid(invitation)) {
        km_invitation_free(invitation);
        return KM_ERR_PROTO;
    }

    *ret = invitation;
    return KM_OK;
}

void km_invitation_free(Kmw__InvitationFile *invitation)
{
    if (!invitation)
        return;

    km_wipe(invitation->key.data, invitation->key.len);
    km_wipe(invitation->pin.data, invitation->pin.len);
    kmw__invitation_file__free_unpacked(invitation, NULL);
}
