/* SPDX-License-Identifier: Apache-2.0
 *
 * How the back end handles HSMs that disappear and return, libraries that crash, hang or attack
 * the server, and wrong PINs.
 */
#include "tests/unit/builtin_fixture.h"
#include "tests/unit/hsm_fixture.h"

#include "common/util/clock.h"
#include "server/backend/pkcs11/ceremony/ceremony_private.h"
#include "server/backend/process/sandbox.h"

#include <fcntl.h>
#include <linux/landlock.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#define LOAD_THREADS 6

static struct hsm hsm;
static struct hsm bad; /* the same token behind the fake library; see open_bad */
static struct km_backend *builtin;

static enum km_backend_result sign(struct km_backend *at, const Kml__Object *key)
{
    struct km_error error = {0};

    return hsm_sign(at, key, CKM_ECDSA, &error);
}

static unsigned restarts(void)
{
    struct km_hsm_status status;

    km_hsm_status(backend, &status);
    return status.restarts;
}

/* Waits until the HSM process has failed once more. */
static void wait_for_restart(void)
{
    unsigned before = restarts();

    WAIT_UNTIL(restarts() > before);
}

static void move_token(bool is_removed)
{
    char there[96];
    char removed[96];

    snprintf(there, sizeof(there), "%s/tokens", hsm.dir);
    snprintf(removed, sizeof(removed), "%s/removed", hsm.dir);
    assert_int_equal(is_removed ? rename(there, removed) : rename(removed, there), 0);
}

/* After a failed read of its token, SoftHSMv2 silently omits objects, so the search must fail. */
static void a_search_fails_after_the_token_was_unreadable(void **state)
{
    struct km_error error = {0};
    struct km_library library;
    struct km_handles found;
    CK_SESSION_HANDLE session;
    CK_TOKEN_INFO info;

    (void)state;

    assert_int_equal(km_ceremony_connect(&hsm.conf, &library, &error), KM_OK);
    assert_int_equal(km_library_session_take(&library, &session), CKR_OK);

    move_token(true);
    CK_RV read_rv = km_library_read_token(&library, &info);
    move_token(false);
    CK_RV search_rv = km_object_find_all(&library, session, (struct km_attrs){.n = 0}, &found);

    free(found.list);
    km_ceremony_close(&library);
    assert_int_equal(read_rv, CKR_GENERAL_ERROR);
    assert_int_equal(search_rv, CKR_DEVICE_ERROR);
}

/* SoftHSMv2 would continue to sign with the loaded key, so the health check must notice. */
static void a_removed_hsm_is_unavailable_until_it_returns(void **state)
{
    struct km_error error = {0};
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;
    Kml__Object other_public = KML__OBJECT__INIT;
    Kml__Object other = KML__OBJECT__INIT;

    (void)state;

    backend = hsm_open(&hsm, builtin);
    make_ec(P256_OID, 10, &public, &private);
    make_ec(P256_OID, 10, &other_public, &other);

    for (int round = 0; round < 3; round++) {
        assert_int_equal(sign(backend, &private), KM_BE_OK);
        move_token(true);
        hsm_wait(backend, KM_HSM_UNAVAILABLE);
        assert_int_equal(km_backend_probe(backend), KM_BE_UNAVAILABLE);
        assert_int_equal(hsm_sign(backend, &private, CKM_ECDSA, &error), KM_BE_UNAVAILABLE);
        assert_true(error.cause[0] != '\0');
        wait_for_restart();
        move_token(false);
        hsm_wait(backend, KM_HSM_UP);
        assert_int_equal(sign(backend, &private), KM_BE_OK);
        /* This key is not in the cache yet. */
        assert_int_equal(sign(backend, &other), KM_BE_OK);
    }

    backend->ops->close(backend);
    object_free(&public);
    object_free(&private);
    object_free(&other_public);
    object_free(&other);
}

static struct km_backend *open_bad(const char *setting, const char *value)
{
    struct km_error error = {0};
    struct km_backend *b = NULL;

    bad = hsm;
    fake_hsm_install(&bad);
    fake_hsm_set(&bad, setting, value);
    assert_int_equal(km_hsm_open(&bad.conf, builtin, &b, &error), KM_OK);
    return b;
}

/* Generates a key pair and discards it. */
static enum km_backend_result try_pair(struct km_error *error)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;
    Kml__Metadata *public_metadata = NULL;
    Kml__Metadata *metadata = NULL;
    enum km_backend_result result;

    assert_int_equal(generate(TMPL(A_STR(CKA_EC_PARAMS, P256_OID)), CKM_EC_KEY_PAIR_GEN,
                              CKO_PUBLIC_KEY, &public_metadata),
                     CKR_OK);
    assert_int_equal(
        generate(TMPL(A_BOOL(CKA_TOKEN, 1)), CKM_EC_KEY_PAIR_GEN, CKO_PRIVATE_KEY, &metadata),
        CKR_OK);
    result = request_generate(backend, km_mech(CKM_EC_KEY_PAIR_GEN), public_metadata, metadata,
                              &public, &private, error);
    kml__metadata__free_unpacked(public_metadata, NULL);
    kml__metadata__free_unpacked(metadata, NULL);
    object_free(&public);
    object_free(&private);
    return result;
}

static void set_flags(CK_FLAGS flags)
{
    char value[32];

    snprintf(value, sizeof(value), "%lu", flags);
    fake_hsm_set(&bad, "flags", value);
}

/* Such a token continues to sign in existing sessions; only its flags show the problem. */
static void a_locked_or_read_only_hsm_is_unavailable(void **state)
{
    struct km_error error = {0};
    static const struct {
        CK_FLAGS flag;
        const char *reason;
    } cases[] = {{CKF_USER_PIN_LOCKED, "locked"},
                 {CKF_WRITE_PROTECTED, "read-only"},
                 {CKF_ERROR_STATE, "self-test"}};

    (void)state;

    backend = open_bad("flags", "0");
    hsm_wait(backend, KM_HSM_UP);

    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        set_flags(cases[i].flag);
        hsm_wait(backend, KM_HSM_UNAVAILABLE);
        wait_for_restart(); /* a new process sees the flag too */
        assert_int_equal(km_backend_probe(backend), KM_BE_UNAVAILABLE);

        struct km_hsm_status status;
        km_hsm_status(backend, &status);
        assert_non_null(strstr(KM_ERROR_TEXT(&status.problem), cases[i].reason));
        set_flags(0);
        hsm_wait(backend, KM_HSM_UP);
        assert_int_equal(try_pair(&error), KM_BE_OK);
    }

    set_flags(CKF_WRITE_PROTECTED);
    assert_int_equal(try_pair(&error), KM_BE_UNAVAILABLE); /* before the health check notices */
    backend->ops->close(backend);
}

static void forged_replies_are_rejected(void **state)
{
    struct km_error error = {0};
    static const char *const forgeries[] = {
        "3200",     /* half a pair */
        "1000",     /* success without a key */
        "2a003200", /* objects that were not requested */
    };

    (void)state;

    for (size_t i = 0; i < sizeof(forgeries) / sizeof(forgeries[0]); i++) {
        struct hsm forger = hsm;
        fake_hsm_install(&forger);
        fake_hsm_set(&forger, "forge", forgeries[i]);
        forger.conf.sessions = 1;
        backend = hsm_open(&forger, builtin);
        assert_int_equal(try_pair(&error), KM_BE_UNAVAILABLE);
        assert_non_null(strstr(KM_ERROR_TEXT(&error), "does not match the request"));
        backend->ops->close(backend);
    }
}

/* Every HSM process crashes or hangs at its 40th signature. */
static void survive(const char *fault)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;
    struct km_hsm_status status;
    unsigned n_good = 0;
    unsigned n_unavailable = 0;
    int64_t end;

    backend = open_bad(fault, "40");
    hsm_wait(backend, KM_HSM_UP);
    make_ec(P256_OID, 10, &public, &private);
    end = km_now_ms() + WAIT_TIMEOUT_MS;

    do {
        enum km_backend_result result = sign(backend, &private);
        assert_true(result == KM_BE_OK || result == KM_BE_UNAVAILABLE);
        n_good += result == KM_BE_OK;
        n_unavailable += result == KM_BE_UNAVAILABLE;
        if (result == KM_BE_UNAVAILABLE)
            hsm_wait(backend, KM_HSM_UP);
        km_hsm_status(backend, &status);
    } while (status.restarts < 3 && km_now_ms() < end);

    print_message("%s: %u signatures, %u calls failed\n", fault, n_good, n_unavailable);
    assert_true(status.restarts >= 3 && n_good > 0);
    backend->ops->close(backend);
    object_free(&public);
    object_free(&private);
}

static void a_library_that_crashes_is_started_again(void **state)
{
    (void)state;
    survive("abort");
}

static void a_library_that_hangs_is_started_again(void **state)
{
    (void)state;
    survive("hang");
}

static void *sign_until_it_fails(void *key)
{
    while (sign(backend, key) == KM_BE_OK)
        ;
    return NULL;
}

/* From one moment on every call hangs, including the health check. */
static void an_unresponsive_hsm_is_unavailable(void **state)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;
    pthread_t thread;

    (void)state;

    backend = open_bad("stall", "40");
    hsm_wait(backend, KM_HSM_UP);
    make_ec(P256_OID, 10, &public, &private);

    for (int round = 0; round < 3; round++) {
        assert_int_equal(pthread_create(&thread, NULL, sign_until_it_fails, &private), 0);
        hsm_wait(backend, KM_HSM_UNAVAILABLE);
        pthread_join(thread, NULL);
        hsm_wait(backend, KM_HSM_UP);
    }

    backend->ops->close(backend);
    object_free(&public);
    object_free(&private);
}

/* A rejected PIN is not retried. Nor is a PIN that never worked and crashed the library. */
static void a_rejected_pin_is_not_retried(void **state)
{
    struct hsm wrong = hsm;
    struct km_hsm_status status;
    struct km_error error = {0};
    char path[96];
    struct km_backend *b = NULL;
    FILE *f;

    (void)state;

    snprintf(path, sizeof(path), "file:%s/wrong", hsm.dir);
    f = fopen(path + 5, "w");
    assert_true(f != NULL && fputs("00000000", f) > 0 && fclose(f) == 0 &&
                chmod(path + 5, 0600) == 0);
    wrong.conf.pin = path;
    assert_int_equal(km_hsm_open(&wrong.conf, builtin, &b, &error), KM_OK);
    hsm_wait(b, KM_HSM_STOPPED);
    usleep(300000); /* leaves time for a second attempt, which must not come */
    km_hsm_status(b, &status);
    assert_int_equal(status.restarts, 1);
    assert_non_null(strstr(KM_ERROR_TEXT(&status.problem), "PIN"));
    assert_null(strstr(KM_ERROR_TEXT(&status.problem), "00000000"));
    assert_int_equal(km_backend_probe(b), KM_BE_UNAVAILABLE);
    b->ops->close(b);

    b = open_bad("abort-login", "");
    hsm_wait(b, KM_HSM_STOPPED);
    usleep(300000); /* leaves time for a second attempt, which must not come */
    km_hsm_status(b, &status);
    assert_int_equal(status.restarts, 1);
    b->ops->close(b);
}

__typeof__(km_library_session_take) __real_km_library_session_take, __wrap_km_library_session_take;

/* In the child, fails once for a request after the setting "no-session" was written. The library
 * cannot do that, because idle sessions are reused. */
CK_RV __wrap_km_library_session_take(struct km_library *library, CK_SESSION_HANDLE *ret)
{
    const char *settings = getenv("FAKE_HSM_SETTINGS");
    char path[PATH_MAX];

    snprintf(path, sizeof(path), "%s/no-session", settings ? settings : "/nonexistent");
    if (syscall(SYS_gettid) != getpid() && unlink(path) == 0)
        return CKR_GENERAL_ERROR;
    return __real_km_library_session_take(library, ret);
}

/* Unwraps the example of RFC 3394 4.1, and discards the key. */
static enum km_backend_result unwrap_example(const Kml__Object *kek)
{
    uint8_t bytes[24];
    ProtobufCBinaryData wrapped =
        BYTES(bytes, unhex("1FA68B0A8112B447AEF34BD8FB5A7B829D3E862371D2CFE5", bytes));
    Kmw__Template *t = TMPL(A_ULONG(CKA_CLASS, CKO_SECRET_KEY), A_ULONG(CKA_KEY_TYPE, CKK_AES));
    Kmw__Mechanism none = KMW__MECHANISM__INIT;
    Kml__Object key = KML__OBJECT__INIT;
    Kml__Metadata *metadata = NULL;
    struct km_error error = {0};

    assert_int_equal(new_metadata(t, KM_PHASE_UNWRAP, 0, 0, &metadata, NULL, NULL), CKR_OK);
    enum km_backend_result result = request_unwrap(backend, kek, km_mech(CKM_AES_KEY_WRAP), &none,
                                                   &wrapped, metadata, &key, &error);

    kml__metadata__free_unpacked(metadata, NULL);
    object_free(&key);
    return result;
}

static void an_unwrap_without_a_session_does_not_blame_the_input(void **state)
{
    Kml__Object kek = KML__OBJECT__INIT;

    (void)state;

    backend = open_bad("other-model", "");
    hsm_wait(backend, KM_HSM_UP);
    assert_int_equal(import(TMPL(A_ULONG(CKA_CLASS, CKO_SECRET_KEY), A_ULONG(CKA_KEY_TYPE, CKK_AES),
                                 A_BOOL(CKA_UNWRAP, 1), A_BOOL(CKA_SENSITIVE, 1),
                                 A_STR(CKA_VALUE, "\0\1\2\3\4\5\6\7\10\11\12\13\14\15\16\17")),
                            &kek),
                     CKR_OK);
    assert_int_equal(unwrap_example(&kek), KM_BE_OK);

    fake_hsm_set(&bad, "no-session", "");
    assert_int_equal(unwrap_example(&kek), KM_BE_UNAVAILABLE);

    backend->ops->close(backend);
    object_free(&kek);
}

static void a_failed_key_generation_is_retried(void **state)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;

    (void)state;

    backend = open_bad("fail-once", "");
    hsm_wait(backend, KM_HSM_UP);
    make_ec(P256_OID, 10, &public, &private);
    assert_int_equal(sign(backend, &private), KM_BE_OK);
    backend->ops->close(backend);
    object_free(&public);
    object_free(&private);
}

struct signer {
    const Kml__Object *key;
    atomic_bool stops;
    atomic_uint n_good;
    unsigned n_bad;
};

static void *run_signer(void *arg)
{
    struct signer *m = arg;
    struct km_error error = {0};

    while (!atomic_load(&m->stops)) {
        enum km_backend_result result = hsm_sign(backend, m->key, CKM_SHA256_RSA_PKCS, &error);
        m->n_good += result == KM_BE_OK;

        /* "busy" is not a failure: the application retries. */
        m->n_bad += result != KM_BE_OK && !strstr(KM_ERROR_TEXT(&error), "busy");
    }

    return NULL;
}

/* Makes key generation exceed the call timeout, and block signing meanwhile. */
static void delay_generation(const struct hsm *slow)
{
    fake_hsm_set(slow, "blocks", "");
    fake_hsm_set(slow, "on-generate", "sleep 2.7");
}

/* Neither health checks nor signatures complete until the key is generated. */
static void a_slow_tpm_key_generation_causes_no_restart(void **state)
{
    Kml__Object rsa_public = KML__OBJECT__INIT;
    Kml__Object rsa = KML__OBJECT__INIT;
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;
    struct signer signer = {.key = &rsa};
    struct km_hsm_status status;
    struct hsm tpm;
    pthread_t thread;

    (void)state;

    softhsm_make(&tpm);
    assert_int_equal(km_hsm_preset("tpm2", &tpm.conf.quirks), KM_OK);
    hsm_init(&tpm);
    fake_hsm_install(&tpm);
    backend = hsm_open(&tpm, builtin);
    make_rsa(2048, &rsa_public, &rsa);
    delay_generation(&tpm);
    assert_int_equal(pthread_create(&thread, NULL, run_signer, &signer), 0);
    WAIT_UNTIL(signer.n_good > 0);
    make_ec(P256_OID, 10, &public, &private);
    atomic_store(&signer.stops, true);
    pthread_join(thread, NULL);
    assert_int_equal(sign(backend, &private), KM_BE_OK);
    km_hsm_status(backend, &status);
    assert_int_equal(status.restarts, 0);
    assert_true(signer.n_good > 0 && signer.n_bad == 0);
    backend->ops->close(backend);
    softhsm_remove(&tpm);
    object_free(&rsa_public);
    object_free(&rsa);
    object_free(&public);
    object_free(&private);
}

static bool is_busy(void)
{
    struct km_hsm_status status;

    km_hsm_status(backend, &status);
    return status.is_busy;
}

static void *run_generation(void *ret_result)
{
    struct km_error error = {0};

    *(enum km_backend_result *)ret_result = try_pair(&error);
    return NULL;
}

static void a_key_destroyed_while_the_hsm_is_busy_is_removed_later(void **state)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;
    enum km_backend_result generated = KM_BE_UNAVAILABLE;
    struct km_error error = {0};
    struct hsm native;
    pthread_t thread;

    (void)state;

    softhsm_make(&native);
    native.conf.quirks.mode = KM_HSM_NATIVE;
    hsm_init(&native);
    fake_hsm_install(&native);
    backend = hsm_open(&native, builtin);
    make_rsa(2048, &public, &private);
    delay_generation(&native);

    assert_int_equal(pthread_create(&thread, NULL, run_generation, &generated), 0);
    WAIT_UNTIL(is_busy());
    enum km_backend_result destroyed = km_hsm_destroy(backend, &private, &error);
    pthread_join(thread, NULL);
    assert_int_equal(generated, KM_BE_OK);
    assert_int_equal(destroyed, KM_BE_UNAVAILABLE);

    WAIT_UNTIL(km_hsm_check_key(backend, &private, &error) == KM_BE_RETRY_OTHER &&
               strstr(KM_ERROR_TEXT(&error), "does not have the key"));
    assert_int_equal(restarts(), 0);

    backend->ops->close(backend);
    softhsm_remove(&native);
    object_free(&public);
    object_free(&private);
}

struct load {
    const Kml__Object *keys;
    size_t n;
    atomic_bool stops;
    atomic_uint good;
    atomic_uint unavailable;
    atomic_uint bad;
};

static void *run_load(void *arg)
{
    struct km_error error = {0};
    struct load *load = arg;
    unsigned seed = (unsigned)(uintptr_t)&seed;

    while (!atomic_load(&load->stops)) {
        enum km_backend_result result =
            hsm_sign(backend, &load->keys[(size_t)rand_r(&seed) % load->n], CKM_ECDSA, &error);

        if (result == KM_BE_OK)
            load->good++;
        else if (result == KM_BE_UNAVAILABLE)
            load->unavailable++;
        else
            load->bad++;
        if (result == KM_BE_UNAVAILABLE)
            usleep(5000);
        else if (result != KM_BE_OK)
            print_message("%d: %s\n", result, KM_ERROR_TEXT(&error));
    }

    return NULL;
}

static pid_t child_of_this_process(void)
{
    char line[64] = "";
    FILE *f = popen("pgrep -P $PPID -x keymoot-hsm", "r");

    assert_non_null(f);
    assert_non_null(fgets(line, sizeof(line), f));
    pclose(f);
    return (pid_t)atoi(line);
}

/* The HSM may have counted the PIN of a login that ends without a reply. */
static void a_changed_pin_is_not_taken_for_one_that_has_worked(void **state)
{
    (void)state;

    backend = open_bad("other-model", "");
    hsm_wait(backend, KM_HSM_UP);

    /* The same file is tried again. */
    fake_hsm_set(&bad, "abort-login", "");
    assert_int_equal(kill(child_of_this_process(), SIGKILL), 0);
    WAIT_UNTIL(restarts() >= 3);

    assert_int_equal(utimensat(AT_FDCWD, bad.conf.pin + strlen("file:"), NULL, 0), 0);
    hsm_wait(backend, KM_HSM_STOPPED);
    backend->ops->close(backend);
}

static void the_sandbox_protects_the_parent_process(void **state)
{
    char path[64];
    char line[128];
    int n_found = 0;
    FILE *f;

    (void)state;

    backend = open_bad("probe-parent", "");
    hsm_wait(backend, KM_HSM_UP);
    snprintf(path, sizeof(path), "/proc/%d/status", (int)child_of_this_process());
    f = fopen(path, "r");
    assert_non_null(f);

    while (fgets(line, sizeof(line), f) != NULL)
        n_found += strcmp(line, "NoNewPrivs:\t1\n") == 0 || strcmp(line, "Seccomp:\t2\n") == 0;
    fclose(f);
    assert_int_equal(n_found, 2);
    backend->ops->close(backend);
}

static void system_calls_are_filtered_after_another_restriction_failed(void **state)
{
    int status;

    (void)state;

    pid_t pid = fork();
    if (pid == 0) {
        close(STDERR_FILENO); /* so that standard output cannot be redirected to it */
        km_sandbox_enter_key_process();
        _exit(socket(AF_INET, SOCK_STREAM, 0) >= 0);
    }

    assert_int_equal(waitpid(pid, &status, 0), pid);
    assert_int_equal(status, 0);
}

static void the_sandbox_hides_the_servers_files(void **state)
{
    char directory[96];
    char secret[112];
    struct km_error error = {0};
    const char *hidden[] = {directory, NULL};
    struct hsm probing = hsm;
    FILE *f;

    (void)state;

    if (syscall(SYS_landlock_create_ruleset, NULL, 0, LANDLOCK_CREATE_RULESET_VERSION) < 1) {
        print_message("this kernel has no Landlock\n");
        skip();
    }

    /* Next to the HSM's own files, to which the library has full access. */
    snprintf(directory, sizeof(directory), "%s/own", hsm.dir);
    snprintf(secret, sizeof(secret), "%s/secret", directory);
    assert_int_equal(mkdir(directory, 0700), 0);
    f = fopen(secret, "w");
    assert_non_null(f);
    fclose(f);
    fake_hsm_install(&probing);
    fake_hsm_set(&probing, "probe-files", directory);
    probing.conf.hidden = hidden;
    assert_int_equal(km_hsm_open(&probing.conf, builtin, &backend, &error), KM_OK);
    hsm_wait(backend, KM_HSM_UP);
    backend->ops->close(backend);
    probing.conf.hidden = NULL; /* control: without the rule, the library gets in */
    assert_int_equal(km_hsm_open(&probing.conf, builtin, &backend, &error), KM_OK);
    hsm_wait(backend, KM_HSM_UNAVAILABLE);
    backend->ops->close(backend);
}

/* There are more keys than the cache holds, so keys are loaded and evicted while other threads
 * use them. */
static void signing_survives_cache_evictions_and_kills(void **state)
{
    enum { KEYS = 48 };
    Kml__Object public[KEYS];
    Kml__Object private[KEYS];
    struct hsm small = hsm;
    struct load load = {.keys = private, .n = KEYS};
    pthread_t threads[LOAD_THREADS];

    (void)state;

    small.conf.cache = 16;
    backend = hsm_open(&small, builtin);

    for (int i = 0; i < KEYS; i++) {
        kml__object__init(&public[i]);
        kml__object__init(&private[i]);
        make_ec(P256_OID, 10, &public[i], &private[i]);
    }

    for (int i = 0; i < LOAD_THREADS; i++)
        assert_int_equal(pthread_create(&threads[i], NULL, run_load, &load), 0);
    WAIT_UNTIL(load.good + load.unavailable + load.bad >= 10 * KEYS);
    /* Evictions alone must not cause failures. */
    assert_int_equal(atomic_load(&load.unavailable) + atomic_load(&load.bad), 0);

    for (unsigned i = 0; i < 5; i++) {
        assert_int_equal(kill(child_of_this_process(), SIGKILL), 0);
        WAIT_UNTIL(restarts() > i);

        unsigned before = load.good;
        WAIT_UNTIL(load.good >= before + 100);
    }

    atomic_store(&load.stops, true);
    for (int i = 0; i < LOAD_THREADS; i++)
        pthread_join(threads[i], NULL);
    print_message("%u signatures, %u calls found the HSM unavailable\n", load.good,
                  load.unavailable);
    assert_int_equal(load.bad, 0);
    assert_true(load.unavailable > 0);
    backend->ops->close(backend);

    for (int i = 0; i < KEYS; i++) {
        object_free(&public[i]);
        object_free(&private[i]);
    }
}

static void cached_keys_make_room_for_new_ones(void **state)
{
    struct hsm full = hsm;

    (void)state;

    fake_hsm_install(&full);
    fake_hsm_set(&full, "full", "");
    backend = hsm_open(&full, builtin);

    for (int i = 0; i < 2; i++) {
        Kml__Object public = KML__OBJECT__INIT;
        Kml__Object private = KML__OBJECT__INIT;

        make_ec(P256_OID, 10, &public, &private);
        assert_int_equal(sign(backend, &private), KM_BE_OK);
        object_free(&public);
        object_free(&private);
    }

    backend->ops->close(backend);
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_removed_hsm_is_unavailable_until_it_returns),
        cmocka_unit_test(a_search_fails_after_the_token_was_unreadable),
        cmocka_unit_test(cached_keys_make_room_for_new_ones),
        cmocka_unit_test(a_locked_or_read_only_hsm_is_unavailable),
        cmocka_unit_test(forged_replies_are_rejected),
        cmocka_unit_test(a_library_that_crashes_is_started_again),
        cmocka_unit_test(a_library_that_hangs_is_started_again),
        cmocka_unit_test(an_unresponsive_hsm_is_unavailable),
        cmocka_unit_test(a_rejected_pin_is_not_retried),
        cmocka_unit_test(a_changed_pin_is_not_taken_for_one_that_has_worked),
        cmocka_unit_test(an_unwrap_without_a_session_does_not_blame_the_input),
        cmocka_unit_test(a_failed_key_generation_is_retried),
        cmocka_unit_test(a_slow_tpm_key_generation_causes_no_restart),
        cmocka_unit_test(a_key_destroyed_while_the_hsm_is_busy_is_removed_later),
        cmocka_unit_test(the_sandbox_protects_the_parent_process),
        cmocka_unit_test(system_calls_are_filtered_after_another_restriction_failed),
        cmocka_unit_test(the_sandbox_hides_the_servers_files),
        cmocka_unit_test(signing_survives_cache_evictions_and_kills),
    };
    int code = hsm_begin(argv);
    int failed;

    (void)argc;
    if (code >= 0)
        return code;

    softhsm_make(&hsm);
    hsm_init(&hsm);

    builtin = open_with(7);
    failed = cmocka_run_group_tests(tests, NULL, NULL);
    builtin->ops->close(builtin);
    softhsm_remove(&hsm);
    return failed;
}
