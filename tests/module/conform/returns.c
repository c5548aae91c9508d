/* SPDX-License-Identifier: Apache-2.0
 *
 * Checks that the test cases cover the return values in returns.def. No module is loaded.
 */
#include "tests/module/conform/conform.h"

#include <stdio.h>

#define CODE_MAX 64

static const struct {
    const char *function;
    const char *codes;
} listed[] = {
#define RETURNS(function, codes) {#function, codes},
#define NEVER(function, code, why)
#define BEYOND(function, code, why)
#include "tests/module/conform/returns.def"
};
#undef RETURNS
#undef NEVER
#undef BEYOND

static struct exemption {
    const char *function;
    const char *code;
    const char *why;
    bool is_beyond;
    bool is_used;
} exemptions[] = {
#define RETURNS(function, codes)
#define NEVER(function, code, why) {#function, #code, why, false, false},
#define BEYOND(function, code, why) {#function, #code, why, true, false},
#include "tests/module/conform/returns.def"
};

static const char *const functions[] = {
#define KM_FUNC(name, args) #name,
#define KM_FUNC_3_0 KM_FUNC
#define KM_FUNC_3_2 KM_FUNC
#include "common/pkcs11/cryptoki_funcs.def"
};

/* Copies the next word of `*at` to `code` and advances `*at`. Returns false at the end. */
static bool next_code(const char **at, char code[CODE_MAX])
{
    *at += strspn(*at, " ");
    size_t len = strcspn(*at, " ");

    snprintf(code, CODE_MAX, "%.*s", (int)len, *at);
    *at += len;
    return len > 0;
}

static bool is_listed(const char *codes, const char *code)
{
    char each[CODE_MAX];

    while (next_code(&codes, each))
        if (strcmp(each, code) == 0)
            return true;

    return false;
}

static const char *codes_of(const char *function)
{
    for (size_t i = 0; i < LEN(listed); i++)
        if (strcmp(listed[i].function, function) == 0)
            return listed[i].codes;
    return NULL;
}

static const char *short_name(CK_RV rv)
{
    return rv_name(rv) + strlen("CKR_");
}

static bool has_case(const struct test_case *const *cases, size_t n, const char *function,
                     const char *code)
{
    for (size_t i = 0; i < n; i++)
        if (strcmp(cases[i]->function, function) == 0 &&
            (strcmp(short_name(cases[i]->want), code) == 0 ||
             strcmp(short_name(cases[i]->also), code) == 0))
            return true;

    return false;
}

/* An exemption for this function takes precedence over one for ANY. */
static struct exemption *find_exemption(const char *function, const char *code, bool is_beyond)
{
    struct exemption *found = NULL;

    for (size_t i = 0; i < LEN(exemptions); i++) {
        bool is_own = strcmp(exemptions[i].function, function) == 0;
        if (strcmp(exemptions[i].code, code) == 0 && exemptions[i].is_beyond == is_beyond &&
            (is_own || (found == NULL && strcmp(exemptions[i].function, "ANY") == 0)))
            found = &exemptions[i];
    }

    return found;
}

static unsigned report_failure(const char *function, const char *code, const char *what)
{
    printf("FAIL %s CKR_%s: %s\n", function, code, what);
    return 1;
}

bool returns_check(const struct test_case *const *cases, size_t n, bool is_verbose)
{
    unsigned n_tested = 0;
    unsigned n_exempt = 0;
    unsigned failed = 0;
    char code[CODE_MAX];

    for (size_t i = 0; i < LEN(functions); i++) {
        const char *codes = codes_of(functions[i]);
        const char *at = codes;
        if (codes == NULL)
            failed += report_failure(functions[i], "ANY", "the function is not in returns.def");

        while (codes != NULL && next_code(&at, code)) {
            struct exemption *exemption = find_exemption(functions[i], code, false);
            bool is_tested = has_case(cases, n, functions[i], code);
            n_tested += is_tested;
            n_exempt += !is_tested && exemption != NULL;
            if (!is_tested && exemption == NULL)
                failed +=
                    report_failure(functions[i], code, "has neither a test case nor an exemption");
            if (is_tested && exemption != NULL && strcmp(exemption->function, "ANY") != 0)
                failed +=
                    report_failure(functions[i], code, "has both a test case and an exemption");
            if (!is_tested && exemption != NULL) {
                exemption->is_used = true;
                if (is_verbose)
                    printf("%s CKR_%s: %s\n", functions[i], code, exemption->why);
            }
        }
    }

    for (size_t i = 0; i < n; i++) {
        const char *codes = codes_of(cases[i]->function);
        snprintf(code, sizeof(code), "%s", short_name(cases[i]->want));
        struct exemption *exemption = find_exemption(cases[i]->function, code, true);
        if (codes == NULL || is_listed(codes, code) || is_listed(codes, short_name(cases[i]->also)))
            continue;
        if (exemption == NULL)
            failed += report_failure(cases[i]->function, code,
                                     "expected by a test case, but not listed in the standard");
        else
            exemption->is_used = true;
    }

    for (size_t i = 0; i < LEN(exemptions); i++)
        if (!exemptions[i].is_used)
            failed +=
                report_failure(exemptions[i].function, exemptions[i].code, "unused exemption");
    printf("%u return values of %zu functions: %u tested, %u exempt, %u wrong or missing\n",
           n_tested + n_exempt + failed, LEN(functions), n_tested, n_exempt, failed);
    return failed == 0;
}
