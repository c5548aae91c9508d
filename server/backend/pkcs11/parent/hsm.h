/* SPDX-License-Identifier: Apache-2.0
 *
 * HSMs through their own PKCS#11 library. Two users: a running server opens a back end (struct
 * km_backend, class "hsm"), whose library lives in a child process; and the ceremony (`keymootd
 * --hsm`) makes, hands on and retires the keys that wrap all others.
 *
 * In wrap mode an HSM holds key sets, numbered from 1: a KEK for private keys, a KEK for secret
 * keys, and a key that authenticates records. All HSMs of a cluster hold the same sets; a record
 * names the set that it was wrapped under. In native mode keys are token objects that the HSMs
 * clone among themselves; a set is then the authenticating key alone.
 */
#ifndef KM_BACKEND_PKCS11_PARENT_HSM_H
#define KM_BACKEND_PKCS11_PARENT_HSM_H

#include "server/backend/backend.h"
#include "server/object/keyset_list.h"

#define KM_HSM_MESSAGE_MAX 512    /* bytes of a message to a person */
#define KM_HSM_SESSIONS 16        /* the default of km_hsm_conf.sessions */
#define KM_HSM_SESSIONS_MAX 256   /* of km_hsm_conf.sessions */
#define KM_HSM_FINGERPRINT_LEN 48 /* with the end: eight groups of five digits */

#define KM_HSM_GENERATE_TIMEOUT_S 300

/* What an HSM authenticates records with: HMAC-SHA-256 under a generic secret key (the standard's
 * way), or under a key of the type CKK_SHA256_HMAC; or the hash of a PKCS#1 v1.5 signature, which
 * is always the same for the same text and which nobody can make without the key. The last one in
 * native mode only. */
enum km_hsm_mac { KM_HSM_MAC_GENERIC, KM_HSM_MAC_TYPED, KM_HSM_MAC_RSA };

/* What HSMs disagree about; a preset for each family is in presets.def, and each can be set by its
 * name. */
struct km_hsm_quirks {
    int mode;                     /* "mode": enum km_hsm_mode, "wrap" or "native" */
    unsigned long wrap_mechanism; /* "wrap_mechanism": the number that RFC 5649 has there (0x210b in
                                     the standard) */
    unsigned long oaep_hash;      /* "oaep_hash": "sha1" or "sha256", of key transport */
    bool wants_value_len;     /* "value_len": CKA_VALUE_LEN in templates that unwrap secret keys */
    bool has_unwrap_template; /* "unwrap_template": the HSM enforces CKA_UNWRAP_TEMPLATE */
    bool has_trusted; /* "trusted": the SO can mark a public key CKA_TRUSTED, and the HSM wraps KEKs
                         to no other */
    bool encrypts_private; /* "encrypts_private": a CKA_PRIVATE key is decrypted at each use. Loaded
                              ones, which no other process sees, are not made so then */
    int mac;               /* "mac": enum km_hsm_mac, "generic", "typed" or "rsa" */
    bool clones_by_export; /* "clones_by_export": only CKA_EXTRACTABLE keys can be copied to other
                              HSMs. Native ones are made so then; what programs may do with them
                              does not change */
    bool is_software; /* "software": the library computes on this machine's cores, and waits for no
                         device */
    bool is_tpm;      /* "tpm": it does one thing at a time, for seconds if that is a key, and its
                         library gives no      key's place in it back before its process ends */
};

struct km_hsm_conf {
    const char *cluster;            /* the cluster's name; part of what is authenticated */
    const char *library;            /* absolute path of the vendor's PKCS#11 library */
    const char *token;              /* its label, or "serial:NUMBER" */
    const char *pin;                /* the user PIN: "file:/path" or "credential:NAME" */
    const char *const *environment; /* "NAME=value" for the library, ended by NULL; NULL: none */
    struct km_hsm_quirks quirks;
    unsigned cache;              /* loaded keys that are kept in the HSM; 0: 4096 */
    unsigned sessions;           /* uses of keys at once, and as many calls of other kinds; 0: 16 */
    unsigned generate_timeout_s; /* after which a key generation counts as hung; 0:
                                    KM_HSM_GENERATE_TIMEOUT_S */
    const char *const
        *hidden; /* paths that the library can neither read nor change, ended by NULL; NULL: none */
    const char *const *read_only; /* likewise, paths that it cannot change */
    bool is_sandbox_optional; /* load the library even if the kernel lacks a part of the sandbox */
    const char *program;      /* what the child process executes; NULL: this program */
};

/* The quirks of an HSM family ("softhsm", "luna", ...). Errors: KM_ERR_NOT_FOUND. */
enum km_err km_hsm_preset(const char *name, struct km_hsm_quirks *ret) KM_CHECKED;
/* All presets' names, for messages and docs: static storage, ended by NULL. */
const char *const *km_hsm_presets(void);
/* Sets one quirk by name. Returns NULL, or what was expected instead (static text). */
const char *km_hsm_quirk_set(struct km_hsm_quirks *quirks, const char *name, const char *value);

/* --- the running server --- */

enum km_hsm_state {
    KM_HSM_STARTING, /* not reached yet */
    KM_HSM_UP,
    KM_HSM_UNAVAILABLE, /* tried again until it is back */
    KM_HSM_REFUSED,     /* it works, but its key sets do not match the log */
    KM_HSM_STOPPED, /* the PIN was refused or cannot be read: an operator has to mend that and start
                       the server again */
};

/* Returns the word for `state` in kmw.HsmStatus. */
const char *km_hsm_state_name(enum km_hsm_state state);

struct km_hsm_status {
    bool is_busy; /* up, but blocked by a key generation: other calls fail at once with
                     KM_BE_UNAVAILABLE */
    enum km_hsm_state state;
    char reason[KM_HSM_MESSAGE_MAX]; /* why it is not up; empty: it is */
    char label[33], serial[17], model[17], maker[33],
        firmware[16];           /* as the token says, without padding */
    struct km_keyset_list sets; /* key sets in this HSM */
    unsigned restarts;          /* of the child process */
    uint64_t loaded;            /* keys in the HSM now */
};

/* Starts the child process and returns; an HSM that is away now is used as soon as it is there.
 * `builtin` makes the objects of values that the HSM gives out (what ECDH and key derivation make
 * for a program that wants to read it), and is the caller's. Everything in `conf` is copied. Close
 * with ops->close. Errors: KM_ERR_NOMEM, KM_ERR_IO (no child process) with `error`. */
enum km_err km_hsm_open(const struct km_hsm_conf *conf, struct km_backend *builtin,
                        struct km_backend **ret, struct km_error *error) KM_CHECKED;
/* Whether its library computes on this machine (quirks.is_software), as quickly as the built-in
 * back end. */
bool km_hsm_is_software(const struct km_backend *backend);
/* Any thread; never waits for the HSM. */
void km_hsm_status(struct km_backend *backend, struct km_hsm_status *ret);
struct km_store;
/* From now on, compares the HSM with the key sets in `store` before each call and in km_hsm_status,
 * and puts new records under the store's current set. With NULL, the default, nothing is compared
 * and the HSM's newest set is used. `store` is borrowed. */
void km_hsm_follow_log(struct km_backend *backend, struct km_store *store);
/* Looks for changed key sets now instead of within seconds. Waits for the HSM; ignores errors. */
void km_hsm_rescan(struct km_backend *backend);
/* The set that a record is wrapped under; 0: it is not one of an HSM. */
unsigned km_hsm_set_of(const Kml__Object *object);
/* Whether the key is an object in the HSMs (native mode) and not in its record. */
bool km_hsm_is_native(const Kml__Object *object);
/* Whether the record refers to an object that `keymoot hsm adopt` found. Some HSMs may not have it.
 */
bool km_hsm_is_adopted(const Kml__Object *object);
/* Whether this uses an RSA key that was unwrapped in the HSM. Its primes could not be checked, so a
 * use can take hundreds of times as long as usual: run it on a worker, not by km_hsm_use_later. */
bool km_hsm_may_be_slow(const Kml__Object *object, const struct km_mech *mech);
/* Loads the key and uses it once: the record is good and this HSM can serve it. KM_BE_RETRY_OTHER:
 * this HSM has not got the set (yet) or, in native mode, the key. */
enum km_backend_result km_hsm_prove(struct km_backend *backend, const Kml__Object *object,
                                    struct km_error *error);
/* ops->use for many at once: returns at once, and `used` is called on a thread that it may not hold
 * up. `later` is the caller's until then; the rest is borrowed for this
 * call only. False: nothing was begun; ops->use may wait for what is missing. It is also sooner if
 * the HSM has nothing else to do, and this is refused then, unless `is_one_of_many`. */
struct km_hsm_later {
    void (*used)(struct km_hsm_later *later, enum km_backend_result result, uint8_t *data,
                 size_t len, const struct km_error *error);
};
bool km_hsm_use_later(struct km_backend *backend, const Kml__Object *object,
                      const struct km_mech *mech, const Kmw__Use *use, bool is_one_of_many,
                      struct km_hsm_later *later);
/* True for an HSM that is in use, has nothing to do now, and computes on this machine: waiting for
 * it is short. */
bool km_hsm_is_soon(struct km_backend *backend);
/* For shutdown: from now on no call waits for the HSM longer than about two seconds. */
void km_hsm_interrupt(struct km_backend *backend);
/* Returns once all `used` were called. */
void km_hsm_settle(struct km_backend *backend);
/* Destroys the keys that `listed`, the log's list, has as retired. KM_BE_ARG: the HSM lacks the
 * current set. */
enum km_backend_result km_hsm_retire(struct km_backend *backend,
                                     const struct km_keyset_list *listed, struct km_error *error);
/* The record is gone for good, or never came about: what an HSM in native mode holds for it is
 * destroyed. An HSM that is away keeps it, and it is an orphan then. KM_BE_OK also if there was
 * nothing to destroy. */
enum km_backend_result km_hsm_destroy(struct km_backend *backend, const Kml__Object *object,
                                      struct km_error *error);
/* The same key under the current set and under `metadata`, which is the record's metadata with a
 * new version; needs the old set's twin, which `km_hsm_rotate` left in the HSM where it ran:
 * KM_BE_RETRY_OTHER on the others. */
enum km_backend_result km_hsm_rewrap(struct km_backend *backend, const Kml__Object *old,
                                     const Kml__Metadata *metadata, Kml__Object *ret,
                                     struct km_error *error);

/* --- the ceremony --- */
/* Each function opens the library in a sandbox, logs in and closes it again, and may run beside a
 * running server. All errors come with a message for the operator in `error`: KM_ERR_CONF (library,
 * token, PIN), KM_ERR_EXISTS, KM_ERR_NOT_FOUND, KM_ERR_DENIED, KM_ERR_UNSUPPORTED (the HSM cannot),
 * KM_ERR_CORRUPT (a file is not what it should be), KM_ERR_IO (the HSM fails). `so_pin`: a source
 * like `conf->pin`; needed where quirks.has_trusted. */

/* Who acts: PEM files of this server's certificate and key, and of the cluster's CA. */
struct km_hsm_party {
    const char *certificate, *key, *ca;
};

/* Reads the check values of all key sets in the HSM. */
enum km_err km_hsm_list_keysets(const struct km_hsm_conf *conf, struct km_keyset_list *ret,
                                struct km_error *error) KM_CHECKED;

/* Generates key set 1, or the rest of it after an interruption. KM_ERR_EXISTS: this HSM has a
 * complete set. */
enum km_err km_hsm_init(const struct km_hsm_conf *conf, struct km_error *error) KM_CHECKED;

/* The new server: makes a transport key in its HSM and a request, signed with its certificate;
 * public, malloc'ed. Show the fingerprint. */
enum km_err km_hsm_request(const struct km_hsm_conf *conf, const struct km_hsm_party *party,
                           ProtobufCBinaryData *ret_request,
                           char ret_fingerprint[KM_HSM_FINGERPRINT_LEN],
                           struct km_error *error) KM_CHECKED;
/* Two files of X.509 certificates, in PEM or as PKCS#7 in DER: what the new HSM says of its
 * transport key, and whom the operator believes. */
struct km_hsm_attestation {
    ProtobufCBinaryData chain, anchors;
};
/* Reads a request: who made it (its certificate must be a server's of this cluster), and the
 * fingerprint to compare. Needs no HSM. `ret_name` has KM_NAME_MAX + 1 bytes. With an `attestation`
 * (NULL: none), that has to be for the request's key, and `error` names who issued it. */
enum km_err km_hsm_request_read(const struct km_hsm_conf *conf, const struct km_hsm_party *party,
                                const ProtobufCBinaryData *request,
                                const struct km_hsm_attestation *attestation, char *ret_name,
                                char ret_fingerprint[KM_HSM_FINGERPRINT_LEN],
                                struct km_error *error) KM_CHECKED;
/* The sponsor: wraps every key set to the request's transport key. `fingerprint`: what the operator
 * read at the new server; KM_ERR_DENIED when the request has another one. `ret_grant`: malloc'ed,
 * no secret in the clear. */
enum km_err km_hsm_sponsor(const struct km_hsm_conf *conf, const struct km_hsm_party *party,
                           const ProtobufCBinaryData *request, const char *fingerprint,
                           const char *so_pin, ProtobufCBinaryData *ret_grant,
                           struct km_error *error) KM_CHECKED;
/* The new server again: imports the keys that its HSM lacks and verifies their check values.
 * Changes nothing if the grant conflicts with the HSM or with `listed`, the log's list (empty if
 * unknown). Without `can_sponsor`, the keys can never leave this HSM. `ret_sets`: how many sets
 * were added or completed. */
enum km_err km_hsm_join(const struct km_hsm_conf *conf, const struct km_hsm_party *party,
                        const ProtobufCBinaryData *grant, const struct km_keyset_list *listed,
                        bool can_sponsor, unsigned *ret_sets, struct km_error *error) KM_CHECKED;

/* Creates whatever is missing of key set `number`, and of the twins that km_hsm_rewrap needs for
 * older sets. */
enum km_err km_hsm_rotate(const struct km_hsm_conf *conf, const char *so_pin, unsigned number,
                          struct km_error *error) KM_CHECKED;

#endif
