/* SPDX-License-Identifier: Apache-2.0
 *
 * The application load of a drill, through the PKCS#11 module. Several threads sign, and one writes
 * a counter to a data object, whose final value shows whether acknowledged changes were lost. Each
 * thread records its calls in its own log, which the main thread reads only after joining it.
 */
#include "cli/drill/workload.h"

#include "common/program/command/pin.h"
#include "common/util/array.h"
#include "common/util/log.h"
#include "common/util/secret.h"
#include "common/util/try.h"

#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define THREADS_MAX 64
#define PAUSE_US 2000 /* between a thread's calls; a drill is not a stress test */
#define LABEL "keymoot drill"
#define POLICY_REMEDY                                                                             \
    "give it a token of its own, where the policy allows it create, modify, export, destroy and " \
    "sign"

struct worker {
    pthread_t thread;
    struct drill_load *load;
    CK_SESSION_HANDLE session;
    struct load_log log;
};

struct drill_load {
    CK_FUNCTION_LIST *p11;
    CK_SLOT_ID slot;
    CK_OBJECT_HANDLE key;
    CK_OBJECT_HANDLE object;
    CK_MECHANISM_TYPE mechanism;
    atomic_bool stop;
    atomic_ulong n_signatures;
    uint64_t acked; /* last acknowledged value; the writing thread owns it until it ends */
    unsigned n;
    struct worker workers[THREADS_MAX + 1]; /* the last one makes the changes */
};

static void record_call(struct worker *w, enum drill_kind kind, uint64_t start_ns, CK_RV rv)
{
    load_record(&w->log, (struct load_call){.start_ns = start_ns, .kind = kind, .rv = rv});
    if (rv == CKR_OK && kind == DRILL_USE)
        atomic_fetch_add(&w->load->n_signatures, 1);
}

static CK_RV sign(struct drill_load *load, CK_SESSION_HANDLE session)
{
    CK_BYTE digest[32] = {1};
    CK_BYTE signature[1024];
    CK_ULONG len = sizeof(signature);
    CK_MECHANISM mechanism = {load->mechanism, NULL, 0};

    KM_TRY(load->p11->C_SignInit(session, &mechanism, load->key));
    return load->p11->C_Sign(session, digest, sizeof(digest), signature, &len);
}

static void *run_signer(void *arg)
{
    struct worker *w = arg;

    while (!atomic_load(&w->load->stop)) {
        uint64_t start = load_now_ns();
        record_call(w, DRILL_USE, start, sign(w->load, w->session));
        usleep(PAUSE_US);
    }

    return NULL;
}

static void *run_writer(void *arg)
{
    struct worker *w = arg;

    for (uint64_t value = 1; !atomic_load(&w->load->stop); value++) {
        CK_ATTRIBUTE t = {CKA_VALUE, &value, sizeof(value)};
        uint64_t start = load_now_ns();
        CK_RV rv = w->load->p11->C_SetAttributeValue(w->session, w->load->object, &t, 1);
        record_call(w, DRILL_CHANGE, start, rv);
        if (rv == CKR_OK)
            w->load->acked = value;
        usleep(PAUSE_US);
    }

    return NULL;
}

static enum cli_exit failed(const char *what, CK_RV rv)
{
    return KM_LOG_FAILURE(CLI_FAILED, "drill: %s: CKR 0x%lx", what, rv);
}

/* A login without a PIN would count as a wrong guess, so this only reads the session's state. */
static enum cli_exit require_logged_in(struct drill_load *load, CK_SESSION_HANDLE session)
{
    CK_SESSION_INFO info;

    CK_RV rv = load->p11->C_GetSessionInfo(session, &info);
    if (rv != CKR_OK)
        return failed("cannot read the session's state", rv);
    if (info.state != CKS_RW_USER_FUNCTIONS)
        return KM_LOG_FAILURE(CLI_USAGE, DRILL_NEEDS_PIN);

    return CLI_OK;
}

static enum cli_exit log_in(struct drill_load *load, CK_SESSION_HANDLE session,
                            const char *pin_file)
{
    static struct km_secret pin; /* each drill logs in, but a pipe can be read only once */
    struct km_error error = {0};

    if (!pin_file)
        return require_logged_in(load, session);

    if (!pin.data && pin_read("user PIN", pin_file, &pin, &error) != KM_OK)
        return cli_fail_in(CLI_FAILED, &error, "drill");

    CK_RV rv = load->p11->C_Login(session, CKU_USER, pin.data, pin.len);
    return rv == CKR_OK ? CLI_OK : failed("cannot log in with the PIN in --pin-file", rv);
}

/* Finds any private key of the token that can sign a digest. */
static enum cli_exit find_key(struct drill_load *load, CK_SESSION_HANDLE session)
{
    CK_OBJECT_CLASS class = CKO_PRIVATE_KEY;
    CK_BBOOL yes = CK_TRUE;
    CK_ATTRIBUTE template[] = {{CKA_CLASS, &class, sizeof(class)}, {CKA_SIGN, &yes, sizeof(yes)}};
    CK_OBJECT_HANDLE found[64];
    CK_ULONG n = 0;
    CK_RV rv = load->p11->C_FindObjectsInit(session, template, KM_COUNT(template));

    if (rv == CKR_OK)
        rv = load->p11->C_FindObjects(session, found, KM_COUNT(found), &n);
    load->p11->C_FindObjectsFinal(session);

    for (CK_ULONG i = 0; rv == CKR_OK && i < n; i++) {
        static const CK_MECHANISM_TYPE mechanisms[] = {CKM_ECDSA, CKM_RSA_PKCS};
        load->key = found[i];
        for (size_t j = 0; j < KM_COUNT(mechanisms); j++) {
            load->mechanism = mechanisms[j];
            if (sign(load, session) == CKR_OK)
                return CLI_OK;
        }
    }

    return KM_LOG_FAILURE(CLI_FAILED,
                          "drill: the token has no ECDSA or RSA key with which the policy lets the "
                          "load sign" KM_REMEDY "see `keymoot key create --help`");
}

/* Tries each access before the fault: a later refusal would count as an outage or a loss. */
static CK_RV create_and_try_object(struct drill_load *load, CK_SESSION_HANDLE session)
{
    CK_OBJECT_CLASS class = CKO_DATA;
    CK_BBOOL yes = CK_TRUE;
    uint64_t counter = 0;
    CK_ATTRIBUTE value = {CKA_VALUE, &counter, sizeof(counter)};
    CK_ATTRIBUTE template[] = {{CKA_CLASS, &class, sizeof(class)},
                               {CKA_TOKEN, &yes, sizeof(yes)},
                               {CKA_PRIVATE, &yes, sizeof(yes)},
                               {CKA_LABEL, LABEL, strlen(LABEL)},
                               value};

    KM_TRY(load->p11->C_CreateObject(session, template, KM_COUNT(template), &load->object));
    KM_TRY(load->p11->C_GetAttributeValue(session, load->object, &value, 1));
    return load->p11->C_SetAttributeValue(session, load->object, &value, 1);
}

/* An existing object with the label may be another drill's or an application's, so it stays. */
static enum cli_exit create_object(struct drill_load *load, CK_SESSION_HANDLE session)
{
    CK_RV rv = create_and_try_object(load, session);
    if (rv == CKR_OK)
        return CLI_OK;

    load->p11->C_DestroyObject(session, load->object);
    return KM_LOG_FAILURE(
        CLI_FAILED,
        "drill: the load cannot use its data object (CKR 0x%lx)" KM_REMEDY POLICY_REMEDY, rv);
}

static enum cli_exit prepare(struct drill_load *load, const struct drill_load_options *options)
{
    struct km_error error = {0};

    setenv("KEYMOOT_CONF", options->conf, true /* overwrite */);
    if (load_module(options->module, &load->p11, &error) != KM_OK)
        return cli_fail_in(CLI_FAILED, &error, "drill: --module");

    if (!load_slot(load->p11, options->token, &load->slot))
        return KM_LOG_FAILURE(
            CLI_FAILED, "drill: the load's identity sees no token '%s'" KM_REMEDY POLICY_REMEDY,
            options->token);

    load->n = options->threads + 1;
    for (unsigned i = 0; i < load->n; i++) {
        CK_RV rv = load->p11->C_OpenSession(load->slot, CKF_SERIAL_SESSION | CKF_RW_SESSION, NULL,
                                            NULL, &load->workers[i].session);
        if (rv != CKR_OK)
            return failed("cannot open a session", rv);

        load->workers[i].load = load;
    }

    CK_SESSION_HANDLE session = load->workers[0].session;

    KM_TRY(log_in(load, session, options->pin_file));
    KM_TRY(find_key(load, session));
    return create_object(load, session);
}

enum cli_exit drill_load_start(const struct drill_load_options *options, struct drill_load **ret)
{
    struct drill_load *load = km_calloc(1, sizeof(*load));

    enum cli_exit code = prepare(load, options);
    if (code != CLI_OK) {
        free(load);
        return code;
    }

    struct worker *writer = &load->workers[options->threads];
    for (struct worker *w = load->workers; w <= writer; w++) {
        if (pthread_create(&w->thread, NULL, w == writer ? run_writer : run_signer, w) != 0) {
            load->n = (unsigned)(w - load->workers); /* the threads that have started */
            drill_load_stop(load);
            drill_load_free(load);
            return KM_LOG_FAILURE(CLI_FAILED, "drill: cannot start a thread");
        }
    }

    *ret = load;
    return CLI_OK;
}

unsigned long drill_load_signatures(const struct drill_load *load)
{
    return atomic_load(&load->n_signatures);
}

unsigned long drill_load_stop(struct drill_load *load)
{
    uint64_t value = 0;
    CK_ATTRIBUTE t = {CKA_VALUE, &value, sizeof(value)};

    atomic_store(&load->stop, true);
    for (unsigned i = 0; i < load->n; i++)
        pthread_join(load->workers[i].thread, NULL);

    CK_SESSION_HANDLE session = load->workers[0].session;
    CK_RV rv = load->p11->C_GetAttributeValue(session, load->object, &t, 1);
    if (rv != CKR_OK)
        km_log(KM_LOG_ERROR,
               "drill: cannot read the data object (CKR 0x%lx)" KM_REMEDY
               "its changes count as lost",
               rv);

    if (load->p11->C_DestroyObject(session, load->object) != CKR_OK)
        km_log(KM_LOG_WARN, "drill: the data object '" LABEL "' stays in the token");

    return value < load->acked ? (unsigned long)(load->acked - value) : 0;
}

void drill_load_free(struct drill_load *load)
{
    if (!load)
        return;

    load->p11->C_Finalize(NULL);
    for (unsigned i = 0; i < load->n; i++)
        free(load->workers[i].log.calls);
    free(load);
}

const struct load_log *drill_load_log(const struct drill_load *load, unsigned i)
{
    return i < load->n ? &load->workers[i].log : NULL;
}
