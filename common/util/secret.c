/* SPDX-License-Identifier: Apache-2.0
 *
 * Each secret has its own mapping between two guard pages. It is locked, excluded from core
 * dumps and wiped before it is unmapped.
 *
 * MADV_WIPEONFORK and MADV_DONTFORK are not used, because forked children of applications such
 * as nginx and PostgreSQL continue to use the module's secrets. Memory locks are not inherited,
 * so a child's copy may be swapped out. Any thread; one thread at a time uses a secret.
 */
#include "common/util/secret.h"

#include "common/util/log.h"
#include "common/util/try.h"

#include <assert.h>
#include <errno.h>
#include <openssl/crypto.h>
#include <stdatomic.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#define SECRET_MAX (1u << 30)

static atomic_bool allows_unlocked;
static atomic_bool has_warned;

static size_t page_size(void)
{
    return (size_t)sysconf(_SC_PAGESIZE);
}

void km_secret_allow_unlocked(void)
{
    allows_unlocked = true;
}

/* Replaces the pages by new, locked ones. mlock is avoided because the seccomp filter of an
 * application that never calls it may end the process. The same limit applies to both. */
static bool lock_pages(void *data, size_t len)
{
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED | MAP_LOCKED;

    if (mmap(data, len, PROT_READ | PROT_WRITE, flags, -1, 0) != MAP_FAILED)
        return true;

    if (allows_unlocked && !atomic_exchange(&has_warned, true))
        km_log(KM_LOG_WARN,
               "cannot lock memory: %s; secrets may be written to swap; raise `ulimit -l`",
               strerror(errno));
    return allows_unlocked;
}

enum km_err km_secret_new(struct km_secret *secret, size_t len)
{
    if (len > SECRET_MAX)
        return KM_ERR_NOMEM;

    size_t page = page_size();
    size_t cap = len == 0 ? page : (len + page - 1) / page * page;

    uint8_t *map = mmap(NULL, cap + 2 * page, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);

    if (map == MAP_FAILED)
        return KM_ERR_NOMEM;

    uint8_t *data = map + page;
    if (mprotect(data, cap, PROT_READ | PROT_WRITE) != 0 || !lock_pages(data, cap) ||
        madvise(data, cap, MADV_DONTDUMP) != 0) {
        munmap(map, cap + 2 * page);
        return KM_ERR_NOMEM;
    }

    *secret = (struct km_secret){data, len, cap};
    return KM_OK;
}

enum km_err km_secret_new_from(struct km_secret *secret, const void *data, size_t len)
{
    KM_TRY(km_secret_new(secret, len));
    if (len > 0)
        memcpy(secret->data, data, len);
    return KM_OK;
}

void km_secret_shrink(struct km_secret *secret, size_t len)
{
    assert(len <= secret->len);
    if (secret->data)
        km_wipe(secret->data + len, secret->len - len);
    secret->len = len;
}

struct km_secret km_secret_take(struct km_secret *from)
{
    struct km_secret taken = *from;
    *from = KM_SECRET_EMPTY;
    return taken;
}

bool km_secret_equal(const struct km_secret *a, const struct km_secret *b)
{
    return a->len == b->len && CRYPTO_memcmp(a->data, b->data, a->len) == 0;
}

void km_secret_free(struct km_secret *secret)
{
    if (!secret->data)
        return;

    size_t page = page_size();
    km_wipe(secret->data, secret->cap);
    munmap(secret->data - page, secret->cap + 2 * page);
    *secret = KM_SECRET_EMPTY;
}

#ifdef __x86_64__
[[gnu::target("avx512f,avx512vl"), gnu::zero_call_used_regs("all"), gnu::noinline]]
static void wipe_avx512_registers(void)
{
    __asm__ volatile("");
}
#endif

[[gnu::zero_call_used_regs("all"), gnu::noinline]]
void km_wipe_registers(void)
{
#ifdef __x86_64__
    if (__builtin_cpu_supports("avx512vl"))
        wipe_avx512_registers();
#endif
    __asm__ volatile("");
}

void km_wipe(void *data, size_t len)
{
    if (!data)
        return;

    OPENSSL_cleanse(data, len);
    km_wipe_registers();
}
