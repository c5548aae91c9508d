/* SPDX-License-Identifier: Apache-2.0
 *
 * Each message takes one way, which one exchange of the tray's state decides:
 *
 *     EMPTY ◄── the receiver begins, gives up ──► WATCHED ── the sender fills it ──► FULL
 *       └──────── the sender takes the socket ───────┴─────────────────────────────► PASSED
 *
 * It is EMPTY again when its receiver speaks, since nothing comes before that.
 */
#define _GNU_SOURCE /* memfd_create */
#include "server/backend/pkcs11/ipc/mailbox.h"

#include "common/util/secret.h"

#include <fcntl.h>
#include <stdatomic.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

#define WATCH_NS 150000 /* as long as a P-256 signature takes, and to spare */
#define BACK_OFF_MAX 127

enum { EMPTY, WATCHED, FULL, PASSED };

struct km_tray {
    atomic_uint state, len;
    uint8_t message[KM_TRAY_MAX];
};

static size_t pair_size(void)
{
    size_t page = (size_t)sysconf(_SC_PAGESIZE);

    return (2 * sizeof(struct km_tray) + page - 1) / page * page;
}

int km_trays_make(unsigned n)
{
    int memory = memfd_create("keymoot-hsm", MFD_CLOEXEC | MFD_ALLOW_SEALING);

    if (memory < 0)
        return -1;

    /* Memory that the child has cut off would be a SIGBUS in the server. */
    if (ftruncate(memory, (off_t)(n * pair_size())) == 0 &&
        fcntl(memory, F_ADD_SEALS, F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL) == 0)
        return memory;

    close(memory);
    return -1;
}

void km_trays_init(struct km_trays *trays, int memory, unsigned index, bool is_child)
{
    struct km_tray *two = mmap(NULL, pair_size(), PROT_READ | PROT_WRITE, MAP_SHARED, memory,
                               (off_t)(index * pair_size()));

    *trays = (struct km_trays){0};
    if (two == MAP_FAILED)
        return;

    madvise(two, pair_size(), MADV_DONTDUMP);
    trays->in = &two[is_child];
    trays->out = &two[!is_child];
}

void km_trays_fini(struct km_trays *trays)
{
    if (trays->in)
        munmap(trays->in < trays->out ? trays->in : trays->out, pair_size());
    *trays = (struct km_trays){0};
}

static bool change(struct km_tray *tray, unsigned from, unsigned to)
{
    return atomic_compare_exchange_strong(&tray->state, &from, to);
}

bool km_trays_put(struct km_trays *trays, const uint8_t *message, size_t len)
{
    struct km_tray *tray = trays->out;

    if (!tray)
        return false;

    atomic_store(&trays->in->state, EMPTY);
    if (len <= KM_TRAY_MAX && atomic_load(&tray->state) == WATCHED) {
        memcpy(tray->message, message, len);
        atomic_store_explicit(&tray->len, (unsigned)len, memory_order_relaxed);
        if (change(tray, WATCHED, FULL))
            return true;
        km_wipe(tray->message, len);
    }

    atomic_store(&tray->state, PASSED);
    return false;
}

/* Leaves the core to its other hardware thread, which may be the one that is waited for. */
static void relax(void)
{
#ifdef __x86_64__
    for (int i = 0; i < 8; i++)
        __builtin_ia32_pause();
#endif
}

/* False: nothing came, and it is watched no more. */
static bool spin(struct km_tray *tray)
{
    struct timespec start;
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &start);
    while (atomic_load(&tray->state) == WATCHED) {
        relax();
        clock_gettime(CLOCK_MONOTONIC, &now);
        if ((now.tv_sec - start.tv_sec) * 1000000000 + now.tv_nsec - start.tv_nsec >= WATCH_NS)
            return !change(tray, WATCHED, EMPTY);
    }

    return true;
}

size_t km_trays_watch(struct km_trays *trays, uint8_t ret[KM_TRAY_MAX])
{
    struct km_tray *tray = trays->in;
    size_t len;

    if (trays->skips > 0) {
        trays->skips--;
        return 0;
    }

    if (!tray || !change(tray, EMPTY, WATCHED))
        return 0;
    if (!spin(tray)) { /* if that goes on, calls are slow ones or the other end needs this core */
        trays->skips = trays->back_off;
        trays->back_off =
            trays->back_off < BACK_OFF_MAX / 4 ? 4 * trays->back_off + 3 : BACK_OFF_MAX;
        return 0;
    }

    trays->back_off -= trays->back_off > 0;
    len = atomic_load(&tray->len); /* once */
    if (atomic_load(&tray->state) != FULL || len > KM_TRAY_MAX)
        return 0;

    memcpy(ret, tray->message, len);
    km_wipe(tray->message, len);
    return len;
}
