/* SPDX-License-Identifier: Apache-2.0
 *
 * Helpers for PKCS#11 load generators. The functions may run on any thread, but each log belongs
 * to one thread. This file links against no other part of keymoot.
 */
#include "cli/drill/load.h"

#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#define SLOTS_MAX 1024

static enum km_err fail_module(const char *reason, struct km_error *error)
{
    snprintf(error->cause, sizeof(error->cause), "%s", reason);
    return KM_ERR_IO;
}

enum km_err load_module(const char *path, CK_FUNCTION_LIST **ret, struct km_error *error)
{
    CK_C_INITIALIZE_ARGS args = {.flags = CKF_OS_LOCKING_OK};
    CK_RV (*get)(CK_FUNCTION_LIST_PTR_PTR) = NULL;
    CK_FUNCTION_LIST *p11 = NULL;
    void *so = dlopen(path, RTLD_NOW | RTLD_LOCAL);

    if (!so)
        return fail_module(dlerror(), error);

    *(void **)&get = dlsym(so, "C_GetFunctionList");
    if (!get || get(&p11) != CKR_OK)
        return fail_module("not a PKCS#11 module", error);
    if (p11->C_Initialize(&args) != CKR_OK)
        return fail_module("C_Initialize failed", error);

    *ret = p11;
    return KM_OK;
}

bool load_slot(CK_FUNCTION_LIST *p11, const char *label, CK_SLOT_ID *ret)
{
    CK_SLOT_ID slots[SLOTS_MAX];
    CK_ULONG n = SLOTS_MAX;
    CK_TOKEN_INFO info;
    char padded[sizeof(info.label) + 1];

    snprintf(padded, sizeof(padded), "%-*s", (int)sizeof(info.label), label);
    if (p11->C_GetSlotList(CK_TRUE, slots, &n) != CKR_OK)
        return false;

    for (CK_ULONG i = 0; i < n; i++) {
        if (p11->C_GetTokenInfo(slots[i], &info) != CKR_OK)
            continue;

        bool is_free = !(info.flags & CKF_TOKEN_INITIALIZED);
        bool has_label = memcmp(info.label, padded, sizeof(info.label)) == 0;
        bool wants_free = label[0] == '\0';

        if (wants_free ? is_free : !is_free && has_label) {
            *ret = slots[i];
            return true;
        }
    }

    return false;
}

uint64_t load_now_ns(void)
{
    struct timespec ts;
    clock_gettime(CLOCK_MONOTONIC, &ts);
    return (uint64_t)ts.tv_sec * 1000000000u + (uint64_t)ts.tv_nsec;
}

void load_record(struct load_log *log, struct load_call call)
{
    call.end_ns = load_now_ns();
    if (log->n == log->max) {
        log->max = log->max ? log->max * 2 : 4096;
        log->calls = realloc(log->calls, log->max * sizeof(*log->calls));
        if (!log->calls) {
            perror("cannot record a call");
            exit(1);
        }
    }

    log->calls[log->n++] = call;
}
