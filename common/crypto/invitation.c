/* SPDX-License-Identifier: Apache-2.0
 *
 * Encodes and decodes invitation files. Their names and addresses end up in client.conf, so they
 * are validated here. No state; any thread.
 */
#define _GNU_SOURCE /* memmem */
#include "common/crypto/invitation.h"

#include "common/util/sanitize.h"
#include "common/util/secret.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <ctype.h>
#include <openssl/pem.h>
#include <stdlib.h>
#include <string.h>

#define PEM_NAME "KEYMOOT INVITATION"
#define PEM_BEGIN "BEGIN " PEM_NAME
#define PEM_END "END"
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

/* Returns the first PEM_END after a hyphen, or after one of the dashes U+2010 to U+2015 that word
 * processors put in its place; or NULL. `at` is at least three bytes into the text. */
static const uint8_t *find_end(const uint8_t *at, const uint8_t *end)
{
    for (; (at = memmem(at, (size_t)(end - at), PEM_END, strlen(PEM_END))); at++)
        if (at[-1] == '-' || (at[-3] == 0xe2 && at[-2] == 0x80 && at[-1] >= 0x90 && at[-1] <= 0x95))
            return at;
    return NULL;
}

/* Mail indents, quotes and wraps text, so everything that is no digit of base64 is skipped. That
 * includes the padding, and escapes of quoted-printable such as =3D. Returns the number of bytes in
 * `ret`, which has room for `len`, or -1. */
static int decode_block(const uint8_t *text, size_t len, uint8_t *ret)
{
    const uint8_t *begin = memmem(text, len, PEM_BEGIN, strlen(PEM_BEGIN));
    const uint8_t *end = begin ? find_end(begin + strlen(PEM_BEGIN), text + len) : NULL;
    EVP_ENCODE_CTX *ctx = EVP_ENCODE_CTX_new();
    bool is_ok = ctx && end;
    size_t n_digits = 0;
    int used = 0;
    int n = 0;

    if (is_ok)
        EVP_DecodeInit(ctx);
    for (size_t i = strlen(PEM_BEGIN); is_ok && begin + i < end; i++) {
        if (begin[i] == '=' && isxdigit(begin[i + 1]) && isxdigit(begin[i + 2])) {
            i += 2;
        } else if (isalnum(begin[i]) || begin[i] == '+' || begin[i] == '/') {
            is_ok = EVP_DecodeUpdate(ctx, ret + used, &n, begin + i, 1) >= 0;
            used += n;
            n_digits++;
        }
    }

    for (; is_ok && n_digits % 4 != 0; n_digits++) {
        is_ok = EVP_DecodeUpdate(ctx, ret + used, &n, (const uint8_t *)"=", 1) >= 0;
        used += n;
    }

    is_ok = is_ok && EVP_DecodeFinal(ctx, ret + used, &n) == 1;
    EVP_ENCODE_CTX_free(ctx);
    return is_ok ? used + n : -1;
}

enum km_err km_invitation_decode(const void *text, size_t len, Kmw__InvitationFile **ret)
{
    uint8_t *packed = len > 0 && len <= KM_INVITATION_TEXT_MAX ? OPENSSL_malloc(len) : NULL;
    int packed_len = packed ? decode_block(text, len, packed) : -1;
    Kmw__InvitationFile *invitation = NULL;

    if (packed_len >= 0)
        invitation =
            km_message_decode(&kmw__invitation_file__descriptor, NULL, packed, (size_t)packed_len);
    OPENSSL_clear_free(packed, len);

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
