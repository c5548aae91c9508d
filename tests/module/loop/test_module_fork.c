/* SPDX-License-Identifier: Apache-2.0
 *
 * End-to-end tests of the module across fork(), with many threads, and when it is repeatedly
 * loaded and unloaded.
 */
#include "tests/module/loop/loop.h"
#include "tests/unit/wait.h"

#include <dirent.h>
#include <dlfcn.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <sys/wait.h>
#include <unistd.h>

#define THREADS 24 /* enough to trigger batching (common/client/batch.h) */

static CK_SESSION_HANDLE s;
static CK_OBJECT_HANDLE public;
static CK_OBJECT_HANDLE private;
static CK_MECHANISM ecdsa = {CKM_ECDSA_SHA256, NULL, 0};

static int setup(void **state)
{
    int rv = loop_setup(state);

    s = loop_login();
    loop_ec_pair(s, "forks", true, &public, &private);
    return rv;
}

static int teardown(void **state)
{
    OK(C_DestroyObject(s, public));
    OK(C_DestroyObject(s, private));
    return loop_teardown(state);
}

static CK_RV sign_with_session(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key)
{
    CK_BYTE out[64];
    CK_ULONG n = sizeof(out);
    CK_RV rv = F->C_SignInit(session, &ecdsa, key);

    return rv != CKR_OK ? rv : F->C_Sign(session, BYTES("text"), out, &n);
}

static CK_RV log_in_and_sign(void)
{
    CK_OBJECT_CLASS class = CKO_PRIVATE_KEY;
    CK_ATTRIBUTE template[] = {{CKA_CLASS, &class, sizeof(class)}, {CKA_LABEL, "forks", 5}};
    CK_OBJECT_HANDLE key = 0;
    CK_SESSION_HANDLE t = 0;
    CK_ULONG n = 0;
    /* The slot id is reused without a call to C_GetSlotList. */
    CK_RV rv = F->C_OpenSession(loop_slot, CKF_SERIAL_SESSION, NULL, NULL, &t);

    if (rv == CKR_OK)
        rv = F->C_Login(t, CKU_USER, loop_pin(), loop_pin_len());
    if (rv == CKR_OK)
        rv = F->C_FindObjectsInit(t, template, 2);
    if (rv == CKR_OK)
        rv = F->C_FindObjects(t, &key, 1, &n);
    if (rv == CKR_OK)
        rv = F->C_FindObjectsFinal(t);
    return rv == CKR_OK ? sign_with_session(t, key) : rv;
}

/* --- a child's first calls --- */

static CK_RV use_inherited_session(void)
{
    CK_OBJECT_HANDLE a;
    CK_OBJECT_HANDLE b;
    CK_RV rv = sign_with_session(s, private);

    if (rv != CKR_OK)
        return rv;

    /* A write, which the child must number under its own client registration. */
    loop_ec_pair(s, "by a child", true, &a, &b);
    rv = F->C_DestroyObject(s, a);
    return rv == CKR_OK ? F->C_DestroyObject(s, b) : rv;
}

static CK_RV initialize_first(void)
{
    CK_RV rv = F->C_Initialize(NULL);

    return rv == CKR_OK ? log_in_and_sign() : rv;
}

static CK_RV finalize_first(void)
{
    CK_RV rv = F->C_Finalize(NULL);

    if (rv == CKR_OK)
        rv = F->C_Initialize(&(CK_C_INITIALIZE_ARGS){.flags = CKF_OS_LOCKING_OK});
    return rv == CKR_OK ? log_in_and_sign() : rv;
}

static CK_RV finalize_only(void)
{
    return F->C_Finalize(NULL);
}

static void (*child_exit)(int) = exit; /* exit() runs the exit handlers */

static CK_RV in_child(CK_RV (*run)(void))
{
    CK_RV rv = CKR_GENERAL_ERROR;
    int ends[2];
    int status = 0;
    pid_t pid;

    assert_int_equal(pipe(ends), 0);
    pid = fork();
    if (pid == 0) {
        alarm(WAIT_TIMEOUT_S);
        rv = run();
        if (write(ends[1], &rv, sizeof(rv)) != sizeof(rv))
            _exit(1);
        child_exit(0);
    }

    close(ends[1]);
    assert_int_equal(read(ends[0], &rv, sizeof(rv)), sizeof(rv));
    close(ends[0]);
    assert_int_equal(waitpid(pid, &status, 0), pid);
    assert_true(WIFEXITED(status));
    return rv;
}

static CK_RV second_generation(void)
{
    CK_RV rv = in_child(use_inherited_session);

    if (rv == CKR_OK)
        rv = in_child(finalize_first);
    return rv == CKR_OK ? sign_with_session(s, private) : rv;
}

static void a_child_may_continue_reinitialize_or_finalize(void **state)
{
    (void)state;
    assert_int_equal(in_child(use_inherited_session), CKR_OK);
    assert_int_equal(in_child(initialize_first), CKR_OK);
    assert_int_equal(in_child(finalize_first), CKR_OK);
    assert_int_equal(in_child(finalize_only), CKR_OK);
    assert_int_equal(in_child(second_generation), CKR_OK);

    /* The children have not disturbed the parent's connection. */
    for (int i = 0; i < 20; i++)
        assert_int_equal(sign_with_session(s, private), CKR_OK);
}

/* Finishes the multi-part signature that was in progress at the fork. */
static CK_RV finish_inherited(void)
{
    CK_BYTE out[64];
    CK_ULONG n = sizeof(out);

    return F->C_SignFinal(s, out, &n);
}

static void each_process_has_its_own_operation(void **state)
{
    (void)state;
    OK(C_SignInit(s, &ecdsa, private));
    OK(C_SignUpdate(s, BYTES("te")));
    assert_int_equal(in_child(finish_inherited), CKR_OK);
    OK(C_SignUpdate(s, BYTES("xt")));
    assert_int_equal(finish_inherited(), CKR_OK);
}

/* --- threads --- */

static atomic_int n_started;

static void *sign_repeatedly(void *arg)
{
    CK_SESSION_HANDLE t = 0;
    CK_RV rv = CKR_OK;

    n_started++;
    for (int i = 0; i < 10 && rv == CKR_OK; i++) {
        rv = F->C_OpenSession(loop_slot, CKF_SERIAL_SESSION, NULL, NULL, &t);
        if (rv == CKR_OK)
            rv = sign_with_session(t, private);
        if (rv == CKR_OK)
            rv = F->C_CloseSession(t);
    }

    *(CK_RV *)arg = rv;
    return NULL;
}

static CK_RV sign_once(void)
{
    return sign_with_session(s, private);
}

static void find_again(void)
{
    CK_OBJECT_CLASS classes[] = {CKO_PUBLIC_KEY, CKO_PRIVATE_KEY};
    CK_OBJECT_HANDLE *found[] = {&public, &private};
    CK_ULONG n = 0;

    for (int i = 0; i < 2; i++) {
        CK_ATTRIBUTE template[] = {{CKA_CLASS, &classes[i], sizeof(classes[i])},
                                   {CKA_LABEL, "forks", 5}};
        OK(C_FindObjectsInit(s, template, 2));
        OK(C_FindObjects(s, found[i], 1, &n));
        assert_int_equal(n, 1);
        OK(C_FindObjectsFinal(s));
    }
}

/* The parent forks while its threads are in TLS handshakes, and the child needs a handshake too.
 * An OpenSSL lock held at the fork would block the child forever. Without
 * common/util/fork_barrier.c, some of these children hang in the random number generator. */
static void children_of_a_busy_parent_work(void **state)
{
    pthread_t threads[THREADS];
    CK_RV rvs[THREADS];

    (void)state;

#ifdef __SANITIZE_ADDRESS__
    skip(); /* ASan's allocator is not fork-safe in a threaded process */
#endif
    child_exit = _exit; /* skips the leak check: the child cannot free other threads' memory */

    for (int round = 0; round < 30; round++) {
        OK(C_Finalize(NULL)); /* closes all connections */
        OK(C_Initialize(NULL));
        s = loop_login();
        find_again();
        n_started = 0;
        for (int i = 0; i < THREADS; i++)
            pthread_create(&threads[i], NULL, sign_repeatedly, &rvs[i]);

        while (n_started < THREADS / 2)
            usleep(10);
        usleep(round * 50);
        assert_int_equal(in_child(sign_once), CKR_OK);
        for (int i = 0; i < THREADS; i++)
            pthread_join(threads[i], NULL);

        for (int i = 0; i < THREADS; i++)
            assert_int_equal(rvs[i], CKR_OK);
    }

    child_exit = exit;
}

/* --- loading --- */

static int count_fds(void)
{
    DIR *dir = opendir("/proc/self/fd");
    int n = 0;

    while (readdir(dir) != NULL)
        n++;
    closedir(dir);
    return n;
}

static int count_threads(void)
{
    DIR *dir = opendir("/proc/self/task");
    int n = 0;

    while (readdir(dir) != NULL)
        n++;
    closedir(dir);
    return n;
}

struct late_thread {
    CK_RV rv; /* CKR_CANCEL until the thread has used the module */
    pthread_barrier_t closed;
};

static void *use_then_outlive_module(void *arg)
{
    struct late_thread *late_thread = arg;
    CK_SESSION_HANDLE t = 0;
    CK_BYTE bytes[8];
    CK_RV rv = F->C_OpenSession(loop_slot, CKF_SERIAL_SESSION, NULL, NULL, &t);

    if (rv == CKR_OK)
        rv = F->C_GenerateRandom(t, bytes, sizeof(bytes));
    __atomic_store_n(&late_thread->rv, rv, __ATOMIC_RELEASE);
    pthread_barrier_wait(&late_thread->closed);

    /* The thread exits after dlclose(). Its thread-local destructors must not crash. */
    return NULL;
}

/* Runs in a child, so that the parent's module remains initialized. */
static CK_RV load_and_unload(void)
{
    CK_RV (*get)(CK_FUNCTION_LIST **);
    struct late_thread late_thread;
    int fds = 0;
    int tasks = count_threads();

    pthread_barrier_init(&late_thread.closed, NULL, 2);
    OK(C_Finalize(NULL));

    for (int i = 0; i < 20; i++) {
        void *library = dlopen(getenv("KEYMOOT_MODULE"), RTLD_NOW | RTLD_LOCAL);
        pthread_t thread;
        *(void **)&get = dlsym(library, "C_GetFunctionList");
        if (get(&F) != CKR_OK || F->C_Initialize(NULL) != CKR_OK)
            return CKR_GENERAL_ERROR;

        late_thread.rv = CKR_CANCEL;
        pthread_create(&thread, NULL, use_then_outlive_module, &late_thread);
        while (__atomic_load_n(&late_thread.rv, __ATOMIC_ACQUIRE) == CKR_CANCEL)
            usleep(100);
        if (late_thread.rv != CKR_OK)
            return late_thread.rv;
        if (i % 2 == 0 && F->C_Finalize(NULL) != CKR_OK)
            return CKR_GENERAL_ERROR;

        dlclose(library);
        pthread_barrier_wait(&late_thread.closed);
        pthread_join(thread, NULL);
        if (i % 2 == 1 && F->C_Finalize(NULL) != CKR_OK) /* still mapped (-z nodelete) */
            return CKR_GENERAL_ERROR;
        if (i == 0)
            fds = count_fds();
    }

    /* /proc lists a joined thread for a moment longer. The child's alarm bounds the wait. */
    while (count_threads() != tasks)
        usleep(1000);
    return count_fds() <= fds ? CKR_OK : CKR_GENERAL_ERROR;
}

static void repeated_loading_leaks_no_descriptors_or_threads(void **state)
{
    (void)state;
    assert_int_equal(in_child(load_and_unload), CKR_OK);
}

static CK_RV reinitialize_repeatedly(void)
{
    CK_RV rv = CKR_OK;

    for (int i = 0; i < 100 && rv == CKR_OK; i++) {
        rv = F->C_Finalize(NULL);
        if (rv == CKR_OK)
            rv = F->C_Initialize(NULL);
    }

    return rv == CKR_OK ? log_in_and_sign() : rv;
}

static void repeated_initialization_works(void **state)
{
    (void)state;
    assert_int_equal(in_child(reinitialize_repeatedly), CKR_OK);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_child_may_continue_reinitialize_or_finalize),
        cmocka_unit_test(each_process_has_its_own_operation),
        cmocka_unit_test(children_of_a_busy_parent_work),
        cmocka_unit_test(repeated_loading_leaks_no_descriptors_or_threads),
        cmocka_unit_test(repeated_initialization_works),
    };

    return cmocka_run_group_tests(tests, setup, teardown);
}
