/* SPDX-License-Identifier: Apache-2.0
 *
 * HSMs that go away and come back, libraries that crash and hang, PINs that are wrong: what the
 * server notices and what it never does.
 */
#include "tests/unit/builtin_fixture.h"
#include "tests/unit/hsm_fixture.h"

#include "common/util/clock.h"

#include <linux/landlock.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define LOAD_THREADS 6

static struct hsm hsm;
static struct km_backend *builtin;
static char bad_library[256];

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

/* Waits until one more process of the library has failed. */
static void wait_for_restart(void)
{
    unsigned before = restarts();

    WAIT_UNTIL(restarts() > before);
}

static void move_token(bool is_away)
{
    char there[96];
    char away[96];

    snprintf(there, sizeof(there), "%s/tokens", hsm.dir);
    snprintf(away, sizeof(away), "%s/away", hsm.dir);
    assert_int_equal(is_away ? rename(there, away) : rename(away, there), 0);
}

/* The key is loaded, and SoftHSMv2 would go on signing with it. */
static void an_hsm_that_is_away_is_out_until_it_returns(void **state)
{
    struct km_error error = {0};
    Kml__Object public = KML__OBJECT__INIT, private = KML__OBJECT__INIT,
                other_public = KML__OBJECT__INIT, other = KML__OBJECT__INIT;

    (void)state;

    backend = hsm_open(&hsm, builtin);
    make_ec(P256_OID, 10, &public, &private);
    make_ec(P256_OID, 10, &other_public, &other);

    for (int round = 0; round < 3; round++) {
        assert_int_equal(sign(backend, &private), KM_BE_OK);
        move_token(true);
        hsm_wait(backend, KM_HSM_UNAVAILABLE);
        assert_int_equal(backend->ops->probe(backend), KM_BE_UNAVAILABLE);
        assert_int_equal(hsm_sign(backend, &private, CKM_ECDSA, &error), KM_BE_UNAVAILABLE);
        assert_true(error.reason[0] != '\0');
        wait_for_restart();
        move_token(false);
        hsm_wait(backend, KM_HSM_UP);
        assert_int_equal(sign(backend, &private), KM_BE_OK);
        assert_int_equal(sign(backend, &other),
                         KM_BE_OK); /* one that was not loaded since the start */
    }

    backend->ops->close(backend);
    object_free(&public);
    object_free(&private);
    object_free(&other_public);
    object_free(&other);
}

static struct km_backend *open_bad(const char *how)
{
    struct hsm bad = hsm;
    struct km_error error = {0};
    struct km_backend *b = NULL;

    softhsm_through(&bad, bad_library, how);
    assert_int_equal(km_hsm_open(&bad.conf, builtin, &b, &error), KM_OK);
    return b;
}

/* A key pair that is thrown away. */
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
    result = backend->ops->generate(backend, km_mech(CKM_EC_KEY_PAIR_GEN), public_metadata,
                                    metadata, &public, &private, error);
    kml__metadata__free_unpacked(public_metadata, NULL);
    kml__metadata__free_unpacked(metadata, NULL);
    object_free(&public);
    object_free(&private);
    return result;
}

static void set_flags(const char *path, CK_FLAGS flags)
{
    FILE *f = fopen(path, "w");

    assert_true(f != NULL && fprintf(f, "%lu", flags) > 0 && fclose(f) == 0);
}

/* Such a token goes on signing for who is logged in; only its flags tell. */
static void a_locked_or_read_only_hsm_is_out_until_that_is_over(void **state)
{
    struct km_error error = {0};
    static const struct {
        CK_FLAGS flag;
        const char *reason;
    } cases[] = {{CKF_USER_PIN_LOCKED, "locked"},
                 {CKF_WRITE_PROTECTED, "read-only"},
                 {CKF_ERROR_STATE, "self-test"}};

    char path[96];
    char how[128];
    (void)state;

    snprintf(path, sizeof(path), "%s/flags", hsm.dir);
    snprintf(how, sizeof(how), "BAD_HSM=flags %s", path);
    backend = open_bad(how);
    hsm_wait(backend, KM_HSM_UP);

    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        set_flags(path, cases[i].flag);
        hsm_wait(backend, KM_HSM_UNAVAILABLE);
        wait_for_restart(); /* the next processes find it so, too */
        assert_int_equal(backend->ops->probe(backend), KM_BE_UNAVAILABLE);

        struct km_hsm_status status;
        km_hsm_status(backend, &status);
        assert_non_null(strstr(status.reason, cases[i].reason));
        set_flags(path, 0);
        hsm_wait(backend, KM_HSM_UP);
        assert_int_equal(try_pair(&error), KM_BE_OK);
    }

    set_flags(path, CKF_WRITE_PROTECTED);
    assert_int_equal(try_pair(&error),
                     KM_BE_UNAVAILABLE); /* who comes before the probe goes elsewhere, too */
    backend->ops->close(backend);
}

static void a_library_that_lies_is_not_believed(void **state)
{
    struct km_error error = {0};
    static const char *const lies[] = {
        "BAD_HSM=lie 3200",     /* half a pair */
        "BAD_HSM=lie 1000",     /* done, without a key */
        "BAD_HSM=lie 2a003200", /* other objects than were asked for */
    };

    (void)state;

    for (size_t i = 0; i < sizeof(lies) / sizeof(lies[0]); i++) {
        struct hsm liar = hsm;
        softhsm_through(&liar, bad_library, lies[i]);
        liar.conf.sessions = 1;
        backend = hsm_open(&liar, builtin);
        assert_int_equal(try_pair(&error), KM_BE_UNAVAILABLE);
        assert_non_null(strstr(error.reason, "not what it was asked for"));
        backend->ops->close(backend);
    }
}

/* Each process of the library dies or hangs at its 40th signature, again and again. */
static void survive(const char *how)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;
    struct km_hsm_status status;
    unsigned n_good = 0;
    unsigned n_gone = 0;
    int64_t end;

    backend = open_bad(how);
    hsm_wait(backend, KM_HSM_UP);
    make_ec(P256_OID, 10, &public, &private);
    end = km_now_ms() + WAIT_TIMEOUT_MS;

    do {
        enum km_backend_result result = sign(backend, &private);
        assert_true(result == KM_BE_OK || result == KM_BE_UNAVAILABLE);
        n_good += result == KM_BE_OK;
        n_gone += result == KM_BE_UNAVAILABLE;
        if (result == KM_BE_UNAVAILABLE)
            hsm_wait(backend, KM_HSM_UP);
        km_hsm_status(backend, &status);
    } while (status.restarts < 3 && km_now_ms() < end);

    print_message("%s: %u signatures, %u calls failed\n", how, n_good, n_gone);
    assert_true(status.restarts >= 3 && n_good > 0);
    backend->ops->close(backend);
    object_free(&public);
    object_free(&private);
}

static void a_library_that_crashes_is_started_again(void **state)
{
    (void)state;
    survive("BAD_HSM=abort 40");
}

static void a_library_that_hangs_is_started_again(void **state)
{
    (void)state;
    survive("BAD_HSM=hang 40");
}

static void *sign_until_it_fails(void *key)
{
    while (sign(backend, key) == KM_BE_OK)
        ;
    return NULL;
}

/* Every call hangs from one moment on, the question after its health as well. */
static void an_hsm_that_answers_no_more_is_out(void **state)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;
    pthread_t thread;

    (void)state;

    backend = open_bad("BAD_HSM=stall 40");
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

/* A PIN that was refused is not tried again, nor one with which the library died before it ever
 * worked. */
static void a_pin_gets_one_try(void **state)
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
    assert_non_null(strstr(status.reason, "PIN"));
    assert_null(strstr(status.reason, "00000000"));
    assert_int_equal(b->ops->probe(b), KM_BE_UNAVAILABLE);
    b->ops->close(b);

    b = open_bad("BAD_HSM=login");
    hsm_wait(b, KM_HSM_STOPPED);
    usleep(300000); /* leaves time for a second attempt, which must not come */
    km_hsm_status(b, &status);
    assert_int_equal(status.restarts, 1);
    b->ops->close(b);
}

static void a_key_that_fails_once_is_made(void **state)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;

    (void)state;

    backend = open_bad("BAD_HSM=slip");
    hsm_wait(backend, KM_HSM_UP);
    make_ec(P256_OID, 10, &public, &private);
    assert_int_equal(sign(backend, &private), KM_BE_OK);
    backend->ops->close(backend);
    object_free(&public);
    object_free(&private);
}

struct meanwhile {
    const Kml__Object *key;
    atomic_bool stops;
    unsigned n_good, n_bad;
};

static void *sign_meanwhile(void *arg)
{
    struct meanwhile *m = arg;
    struct km_error error = {0};

    while (!atomic_load(&m->stops)) {
        enum km_backend_result result = hsm_sign(backend, m->key, CKM_SHA256_RSA_PKCS, &error);
        m->n_good += result == KM_BE_OK;
        m->n_bad +=
            result != KM_BE_OK && !strstr(error.reason, "busy"); /* the program tries again */
    }

    return NULL;
}

/* Neither the question after its health nor a use has an answer until the key is made. */
static void a_tpm_that_makes_a_key_for_seconds_is_not_lost(void **state)
{
    Kml__Object rsa_public = KML__OBJECT__INIT, rsa = KML__OBJECT__INIT, public = KML__OBJECT__INIT,
                private = KML__OBJECT__INIT;
    struct meanwhile meanwhile = {.key = &rsa};
    struct km_error error = {0};
    struct km_hsm_status status;
    struct hsm tpm;
    pthread_t thread;

    (void)state;

    softhsm_make(&tpm);
    assert_int_equal(km_hsm_preset("tpm2", &tpm.conf.quirks), KM_OK);
    assert_int_equal(km_hsm_init(&tpm.conf, &error), KM_OK);
    softhsm_through(&tpm, bad_library, "BAD_HSM=slow");
    backend = hsm_open(&tpm, builtin);
    make_rsa(2048, &rsa_public, &rsa);
    assert_int_equal(pthread_create(&thread, NULL, sign_meanwhile, &meanwhile), 0);
    make_ec(P256_OID, 10, &public, &private);
    atomic_store(&meanwhile.stops, true);
    pthread_join(thread, NULL);
    assert_int_equal(sign(backend, &private), KM_BE_OK);
    km_hsm_status(backend, &status);
    assert_int_equal(status.restarts, 0);
    assert_true(meanwhile.n_good > 0 && meanwhile.n_bad == 0);
    backend->ops->close(backend);
    softhsm_remove(&tpm);
    object_free(&rsa_public);
    object_free(&rsa);
    object_free(&public);
    object_free(&private);
}

struct load {
    const Kml__Object *keys;
    size_t n;
    atomic_bool stops;
    atomic_uint good, gone, bad;
};

static void *run_load(void *arg)
{
    struct km_error error = {0};
    struct load *load = arg;
    unsigned seed = (unsigned)(uintptr_t)&seed;

    while (!atomic_load(&load->stops)) {
        enum km_backend_result result =
            hsm_sign(backend, &load->keys[(size_t)rand_r(&seed) % load->n], CKM_ECDSA, &error);
        atomic_fetch_add(result == KM_BE_OK            ? &load->good
                         : result == KM_BE_UNAVAILABLE ? &load->gone
                                                       : &load->bad,
                         1);
        if (result == KM_BE_UNAVAILABLE)
            usleep(5000);
        else if (result != KM_BE_OK)
            print_message("%d: %s\n", result, error.reason);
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

struct posted {
    struct km_hsm_later base;
    struct load *load;
};

static void on_used(struct km_hsm_later *base, enum km_backend_result result, uint8_t *data,
                    size_t len, const struct km_error *error)
{
    struct load *load = ((struct posted *)base)->load;

    atomic_fetch_add(result == KM_BE_OK && len == 64 && error->rv == CKR_OK ? &load->good
                     : result == KM_BE_UNAVAILABLE                          ? &load->gone
                                                                            : &load->bad,
                     1);
    free(data);
}

static void uses_that_nobody_waits_for_are_all_answered(void **state)
{
    enum { POSTED = 1200 };
    static struct posted posted[POSTED];
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;
    struct load load = {.keys = &private, .n = 1};
    struct load heard = {.n = 0};
    Kmw__Mechanism mechanism = KMW__MECHANISM__INIT;
    Kmw__Use use = KMW__USE__INIT;
    pthread_t thread;

    (void)state;

    use.mechanism = &mechanism;
    use.data = (ProtobufCBinaryData){32, (uint8_t *)(uintptr_t)"01234567890123456789012345678901"};
    backend = hsm_open(&hsm, builtin);
    make_ec(P256_OID, 10, &public, &private);
    assert_int_equal(pthread_create(&thread, NULL, run_load, &load),
                     0); /* who is alone has to wait by himself */

    for (int i = 0; i < POSTED; i++) {
        posted[i] = (struct posted){{on_used}, &heard};
        while (
            !km_hsm_use_later(backend, &private, km_mech(CKM_ECDSA), &use, false, &posted[i].base))
            usleep(100);
        if (i % 500 == 400)
            assert_int_equal(kill(child_of_this_process(), SIGKILL), 0);
    }

    km_hsm_settle(backend);
    atomic_store(&load.stops, true);
    pthread_join(thread, NULL);
    print_message("%u signatures, %u lost with their process\n", heard.good, heard.gone);
    assert_int_equal(heard.good + heard.gone, POSTED);
    assert_true(heard.good > POSTED / 2);
    backend->ops->close(backend);
    object_free(&public);
    object_free(&private);
}

static void the_librarys_process_may_do_less_than_the_server(void **state)
{
    char path[64];
    char line[128];
    int n_found = 0;
    FILE *f;

    (void)state;

    backend = open_bad("BAD_HSM=poke");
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

static void the_library_finds_no_way_to_the_servers_own_files(void **state)
{
    char folder[96];
    char secret[112];
    char how[128];
    struct km_error error = {0};
    const char *hidden[] = {folder, NULL};
    struct hsm prying = hsm;
    FILE *f;

    (void)state;

    if (syscall(SYS_landlock_create_ruleset, NULL, 0, LANDLOCK_CREATE_RULESET_VERSION) < 1) {
        print_message("this kernel has no Landlock\n");
        skip();
    }

    snprintf(folder, sizeof(folder), "%s/own",
             hsm.dir); /* beside the HSM's, where it can do what it likes */
    snprintf(secret, sizeof(secret), "%s/secret", folder);
    snprintf(how, sizeof(how), "BAD_HSM=pry %s", folder);
    assert_int_equal(mkdir(folder, 0700), 0);
    f = fopen(secret, "w");
    assert_non_null(f);
    fclose(f);
    softhsm_through(&prying, bad_library, how);
    prying.conf.hidden = hidden;
    assert_int_equal(km_hsm_open(&prying.conf, builtin, &backend, &error), KM_OK);
    hsm_wait(backend, KM_HSM_UP);
    backend->ops->close(backend);
    prying.conf.hidden = NULL; /* it does look */
    assert_int_equal(km_hsm_open(&prying.conf, builtin, &backend, &error), KM_OK);
    hsm_wait(backend, KM_HSM_UNAVAILABLE);
    backend->ops->close(backend);
}

/* More keys than the cache keeps, so that keys are loaded and destroyed all the time while others
 * use them. */
static void keys_come_and_go_under_load_and_kills(void **state)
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
    WAIT_UNTIL(load.good + load.gone + load.bad >= 10 * KEYS);
    assert_int_equal(atomic_load(&load.gone) + atomic_load(&load.bad),
                     0); /* evictions alone hurt nobody */

    for (unsigned i = 0; i < 5; i++) {
        assert_int_equal(kill(child_of_this_process(), SIGKILL), 0);
        WAIT_UNTIL(restarts() > i);

        unsigned before = load.good;
        WAIT_UNTIL(load.good >= before + 100);
    }

    atomic_store(&load.stops, true);
    for (int i = 0; i < LOAD_THREADS; i++)
        pthread_join(threads[i], NULL);
    print_message("%u signatures, %u calls found the HSM away\n", load.good, load.gone);
    assert_int_equal(load.bad, 0);
    assert_true(load.gone > 0);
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

    softhsm_through(&full, bad_library, "BAD_HSM=full");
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
        cmocka_unit_test(an_hsm_that_is_away_is_out_until_it_returns),
        cmocka_unit_test(cached_keys_make_room_for_new_ones),
        cmocka_unit_test(a_locked_or_read_only_hsm_is_out_until_that_is_over),
        cmocka_unit_test(a_library_that_lies_is_not_believed),
        cmocka_unit_test(a_library_that_crashes_is_started_again),
        cmocka_unit_test(a_library_that_hangs_is_started_again),
        cmocka_unit_test(an_hsm_that_answers_no_more_is_out),
        cmocka_unit_test(a_pin_gets_one_try),
        cmocka_unit_test(a_key_that_fails_once_is_made),
        cmocka_unit_test(a_tpm_that_makes_a_key_for_seconds_is_not_lost),
        cmocka_unit_test(uses_that_nobody_waits_for_are_all_answered),
        cmocka_unit_test(the_librarys_process_may_do_less_than_the_server),
        cmocka_unit_test(the_library_finds_no_way_to_the_servers_own_files),
        cmocka_unit_test(keys_come_and_go_under_load_and_kills),
    };
    int code = hsm_begin(argv);
    int failed;
    struct km_error error = {0};
    char here[200];

    (void)argc;
    if (code >= 0)
        return code;

    assert_non_null(getcwd(here, sizeof(here)));
    snprintf(bad_library, sizeof(bad_library), "%s/tests/unit/.libs/bad_hsm.so", here);
    softhsm_make(&hsm);
    if (km_hsm_init(&hsm.conf, &error) != KM_OK) {
        puts(error.reason);
        return 1;
    }

    builtin = open_with(7);
    failed = cmocka_run_group_tests(tests, NULL, NULL);
    builtin->ops->close(builtin);
    softhsm_remove(&hsm);
    return failed;
}
