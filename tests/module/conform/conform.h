/* SPDX-License-Identifier: Apache-2.0
 *
 * The PKCS#11 conformance suite, which runs against any module. It has a test case for each
 * function and return value of the standard that can be triggered. A case consists of the
 * function, the expected return value, a description and a body:
 *
 *     CASE(C_CloseSession, CKR_OK, "an open session")
 *     {
 *         return F->C_CloseSession(open_ro());
 *     }
 *
 * The body starts with an initialized library and no open session, need not clean up, and
 * returns the result of the call under test. Cases run in a child process, so a crash or hang in
 * the module fails only one case.
 */
#pragma once

#include "common/pkcs11/cryptoki.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

struct test_case {
    const char *file;
    int order; /* in the file */
    const char *function;
    const char *description;
    CK_RV want;
    CK_RV also; /* a second result that the standard permits; otherwise equal to `want` */
    CK_RV (*run)(void);
};

/* Registers a case in a linker section. `id` must be unique in the file. */
#define CASE_AS_(id, function_, want_, also_, description_)                                     \
    static CK_RV run_##id(void);                                                                \
    static const struct test_case case_##id = {__FILE__, __COUNTER__, #function_, description_, \
                                               want_,    also_,       run_##id};                \
    static const struct test_case *const entry_##id                                             \
        __attribute__((used, section("conform_cases"))) = &case_##id;                           \
    static CK_RV run_##id(void)
#define CASE_AS(id, function, want, also, description) \
    CASE_AS_(id, function, want, also, description)
#define CASE_OR(function, want, also, description) \
    CASE_AS(__LINE__, function, want, also, description)
#define CASE(function, want, description) CASE_AS(__LINE__, function, want, want, description)

/* --- helpers for test cases (fixture.c) --- */

extern CK_FUNCTION_LIST *F;
/* Return the 3.0 and 3.2 function lists. They skip the case if the module has no such list. */
CK_FUNCTION_LIST_3_0 *list_3_0(void);
CK_FUNCTION_LIST_3_2 *list_3_2(void);
/* Calls the module's C_GetInterface, or skips the case if it is not exported. */
CK_RV get_interface(CK_UTF8CHAR *name, CK_VERSION *version, CK_INTERFACE **ret, CK_FLAGS flags);
#define F30 list_3_0()
#define F32 list_3_2()
extern CK_SLOT_ID test_slot;
extern char *user_pin, *so_pin;

#define TEXT(s) (CK_UTF8CHAR *)(s), strlen(s)
#define TEXT_ONLY(s) (CK_UTF8CHAR *)(s)
#define LEN(array) (sizeof(array) / sizeof((array)[0]))
/* Values that are not a valid handle, slot ID or mechanism. */
#define NO_HANDLE 0x5a5a5a5aUL
#define NO_SLOT 0x5a5a5a5aUL
#define NO_MECHANISM 0x5a5a5a5aUL

/* End the current case as skipped or as failed. */
_Noreturn void case_skip(const char *why);
_Noreturn void case_fail(const char *what, CK_RV rv);
/* MUST fails the case unless `call` returns CKR_OK; CHECK fails it unless `condition` holds. */
#define MUST(call)                     \
    do {                               \
        CK_RV must_rv = (call);        \
        if (must_rv != CKR_OK)         \
            case_fail(#call, must_rv); \
    } while (0)
#define CHECK(condition)                                \
    do {                                                \
        if (!(condition))                               \
            case_fail("not true: " #condition, CKR_OK); \
    } while (0)

/* Open a read-only or read-write session on the token under test. */
CK_SESSION_HANDLE open_ro(void);
CK_SESSION_HANDLE open_rw(void);
/* Open a read-write session and log in as the user or the SO. */
CK_SESSION_HANDLE open_user(void);
CK_SESSION_HANDLE open_so(void);
/* Returns the state that C_GetSessionInfo reports for `s`. */
CK_STATE state_of(CK_SESSION_HANDLE s);

#define SCRATCH_PIN "conform user"
#define SCRATCH_SO_PIN "conform so pin"
/* Returns the slot of a freshly initialized token that the case may lock or erase. Its PINs are
 * SCRATCH_PIN and SCRATCH_SO_PIN, and no session is open. The first call takes a free slot. */
CK_SLOT_ID scratch_slot(void);
/* Returns a slot with an uninitialized token, or skips the case. */
CK_SLOT_ID free_slot(void);
/* Opens a session on `slot` with CKF_SERIAL_SESSION and the flags in `more`. */
CK_SESSION_HANDLE open_at(CK_SLOT_ID slot, CK_FLAGS more);

/* Runs `work` in a forked child and returns its result. Fails the case if the child dies. */
CK_RV in_child(CK_RV (*work)(void *), void *argument);

/* --- helpers for the drivers (conform.c, kat.c) --- */

enum outcome { CASE_NOT_RUN, CASE_PASSED, CASE_FAILED, CASE_SKIPPED };
struct result {
    enum outcome outcome;
    CK_RV got;
    char note[120];
};
struct subject {
    const char *module;
    const char *token;
    const char *slot;
    const char *user_pin;
    const char *so_pin;
};
/* Loads and initializes the module and finds the slot. Prints a message and exits on failure. */
void fixture_open(const struct subject *subject);
/* Destroys the test keys and unloads the module. */
void fixture_close(void);
/* Runs one case without cleaning up. */
void fixture_try(const struct test_case *test, struct result *ret);
/* Runs one case, then reinitializes the library if necessary and closes all sessions. */
void fixture_run(const struct test_case *test, struct result *ret);

/* Prints the return values in returns.def that have neither a test case nor an exemption, and
 * returns false if there are any. `is_verbose` also prints the exemptions. `cases` must be the
 * complete suite. */
bool returns_check(const struct test_case *const *cases, size_t n, bool is_verbose);

/* Returns a name such as "CKR_OK", or the value in hexadecimal in a static buffer. */
const char *rv_name(CK_RV rv);
