/* SPDX-License-Identifier: Apache-2.0
 *
 * Whether the rows are complete: returns.def against them, without a module.
 */
#include "tests/conform/conform.h"

#include <stdio.h>

#define CODE_MAX 64

static const struct {
    const char *function, *codes;
} listed[] = {
#define RETURNS(function, codes) {#function, codes},
#define NEVER(function, code, why)
#define BEYOND(function, code, why)
#include "tests/conform/returns.def"
};
#undef RETURNS
#undef NEVER
#undef BEYOND

static struct reason {
    const char *function, *code, *why;
    bool is_beyond, is_used;
} reasons[] = {
#define RETURNS(function, codes)
#define NEVER(function, code, why) {#function, #code, why, false, false},
#define BEYOND(function, code, why) {#function, #code, why, true, false},
#include "tests/conform/returns.def"
};

static const char *const functions[] = {
#define KM_FUNC(name, args) #name,
#define KM_FUNC_3_0 KM_FUNC
#define KM_FUNC_3_2 KM_FUNC
#include "common/pkcs11/cryptoki_funcs.def"
};

/* The next word of `*at`, or false at the end. */
static bool next_code(const char **at, char code[CODE_MAX])
{
    size_t len = strcspn(*at += strspn(*at, " "), " ");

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

static bool has_row(const struct row *const *rows, size_t n, const char *function, const char *code)
{
    for (size_t i = 0; i < n; i++)
        if (strcmp(rows[i]->function, function) == 0 &&
            (strcmp(short_name(rows[i]->want), code) == 0 ||
             strcmp(short_name(rows[i]->also), code) == 0))
            return true;

    return false;
}

/* One that names the function before one for all. */
static struct reason *find_reason(const char *function, const char *code, bool is_beyond)
{
    struct reason *found = NULL;

    for (size_t i = 0; i < LEN(reasons); i++) {
        bool is_own = strcmp(reasons[i].function, function) == 0;
        if (strcmp(reasons[i].code, code) == 0 && reasons[i].is_beyond == is_beyond &&
            (is_own || (found == NULL && strcmp(reasons[i].function, "ANY") == 0)))
            found = &reasons[i];
    }

    return found;
}

static unsigned complain(const char *function, const char *code, const char *what)
{
    printf("FAIL %s CKR_%s: %s\n", function, code, what);
    return 1;
}

bool returns_check(const struct row *const *rows, size_t n, bool is_loud)
{
    unsigned n_rows = 0;
    unsigned n_reasons = 0;
    unsigned failed = 0;
    char code[CODE_MAX];

    for (size_t i = 0; i < LEN(functions); i++) {
        const char *codes = codes_of(functions[i]);
        const char *at = codes;
        if (codes == NULL)
            failed += complain(functions[i], "ANY", "the function is not in returns.def");

        while (codes != NULL && next_code(&at, code)) {
            struct reason *reason = find_reason(functions[i], code, false);
            bool is_provoked = has_row(rows, n, functions[i], code);
            n_rows += is_provoked;
            n_reasons += !is_provoked && reason != NULL;
            if (!is_provoked && reason == NULL)
                failed +=
                    complain(functions[i], code, "neither a row nor a reason why there is none");
            if (is_provoked && reason != NULL && strcmp(reason->function, "ANY") != 0)
                failed += complain(functions[i], code,
                                   "a row provokes it, and a reason says that none can");
            if (!is_provoked && reason != NULL) {
                reason->is_used = true;
                if (is_loud)
                    printf("%s CKR_%s: %s\n", functions[i], code, reason->why);
            }
        }
    }

    for (size_t i = 0; i < n; i++) {
        const char *codes = codes_of(rows[i]->function);
        snprintf(code, sizeof(code), "%s", short_name(rows[i]->want));
        struct reason *reason = find_reason(rows[i]->function, code, true);
        if (codes == NULL || is_listed(codes, code) || is_listed(codes, short_name(rows[i]->also)))
            continue;
        if (reason == NULL)
            failed += complain(rows[i]->function, code,
                               "a row wants it, and the standard does not list it");
        else
            reason->is_used = true;
    }

    for (size_t i = 0; i < LEN(reasons); i++)
        if (!reasons[i].is_used)
            failed += complain(reasons[i].function, reasons[i].code, "a reason that nothing needs");
    printf("%u return values of %zu functions: %u in rows, %u with a reason, %u wrong or missing\n",
           n_rows + n_reasons + failed, LEN(functions), n_rows, n_reasons, failed);
    return failed == 0;
}
