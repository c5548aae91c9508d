/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads and writes the watermark file. It has two slots, each smaller than a sector and in its
 * own page. They are written alternately, so one always survives a torn write.
 * docs/formats/storage.md describes the format. After startup, only the storage thread uses it.
 */
#include "server/disk/watermark.h"

#include "common/util/try.h"
#include "server/disk/crc32c.h"
#include "server/disk/disk_full.h"

#include <endian.h>
#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define SLOT_DISTANCE 4096
#define FORMAT_VERSION 1

[[gnu::nonstring]] static const char magic[8] = "KMMARK\r\n";

struct slot {
    char magic[8];
    uint32_t version;
    uint32_t reserved;
    uint8_t instance[KM_DISK_INSTANCE_LEN];
    uint64_t sequence;
    uint64_t term;
    uint64_t vote;
    uint64_t last;
    uint64_t last_term;
    uint32_t crc; /* of the preceding fields */
    uint32_t end;
};
_Static_assert(sizeof(struct slot) == 80 && offsetof(struct slot, crc) == 72,
               "struct slot must have no padding");

static struct slot encode_slot(uint64_t sequence, const struct km_watermark_state *state)
{
    struct slot slot = {
        .version = htole32(FORMAT_VERSION),
        .sequence = htole64(sequence),
        .term = htole64(state->term),
        .vote = htole64(state->vote),
        .last = htole64(state->last),
        .last_term = htole64(state->last_term),
    };

    memcpy(slot.magic, magic, sizeof(magic));
    memcpy(slot.instance, state->instance, sizeof(slot.instance));
    slot.crc = htole32(km_crc32c(0, &slot, offsetof(struct slot, crc)));
    return slot;
}

static off_t slot_offset(const struct slot *slot)
{
    return (off_t)(le64toh(slot->sequence) % 2 * SLOT_DISTANCE);
}

static bool write_slot(int fd, const struct slot *slot)
{
    ssize_t n;

    do
        n = km_disk_full_pwrite(fd, slot, sizeof(*slot), slot_offset(slot));
    while (n < 0 && errno == EINTR);
    if (n >= 0 && n != (ssize_t)sizeof(*slot))
        errno = ENOSPC;
    return n == (ssize_t)sizeof(*slot);
}

enum km_err km_watermark_create(int dir_fd, const struct km_watermark_state *state)
{
    KM_CLEANUP(km_closep)
    int fd = openat(dir_fd, KM_WATERMARK_FILE, O_RDWR | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
    if (fd < 0)
        return KM_ERR_IO;

    struct slot slots[] = {encode_slot(0, state), encode_slot(1, state)};
    bool is_ok = ftruncate(fd, 2 * SLOT_DISTANCE) == 0 && write_slot(fd, &slots[0]) &&
                 write_slot(fd, &slots[1]) && fsync(fd) == 0;
    return is_ok ? KM_OK : KM_ERR_IO;
}

/* The result of reading both slots of a file. */
struct slots {
    int n_readable;
    bool has_newer_format;
    uint64_t sequence;
    struct km_watermark_state state; /* from the newest valid slot */
};

static bool read_slots(int fd, struct slots *ret)
{
    struct slots slots = {0};

    for (int i = 0; i < 2; i++) {
        struct slot slot;
        ssize_t n = pread(fd, &slot, sizeof(slot), i * SLOT_DISTANCE);
        if (n < 0)
            return false;
        if (n != (ssize_t)sizeof(slot) || memcmp(slot.magic, magic, sizeof(magic)) != 0 ||
            le32toh(slot.crc) != km_crc32c(0, &slot, offsetof(struct slot, crc)) ||
            le64toh(slot.sequence) % 2 != (uint64_t)i)
            continue;
        if (le32toh(slot.version) != FORMAT_VERSION) {
            slots.has_newer_format = true;
            continue;
        }

        if (slots.n_readable++ > 0 && le64toh(slot.sequence) < slots.sequence)
            continue;

        slots.sequence = le64toh(slot.sequence);
        memcpy(slots.state.instance, slot.instance, sizeof(slot.instance));
        slots.state.term = le64toh(slot.term);
        slots.state.vote = le64toh(slot.vote);
        slots.state.last = le64toh(slot.last);
        slots.state.last_term = le64toh(slot.last_term);
    }

    *ret = slots;
    return true;
}

/* Opens the external copy, and adopts its state if it has the same instance id and is newer. */
static void open_copy(const char *copy_dir, int flags, struct km_watermark *watermark)
{
    struct slots slots;
    KM_CLEANUP(km_closep) int dir_fd = -1;

    if (!(flags & O_CREAT) || mkdir(copy_dir, 0700) == 0 || errno == EEXIST)
        dir_fd = open(copy_dir, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    if (dir_fd < 0)
        return;

    watermark->copy_fd = openat(dir_fd, KM_WATERMARK_FILE, flags | O_NOFOLLOW | O_CLOEXEC, 0600);
    if (watermark->copy_fd >= 0 && !read_slots(watermark->copy_fd, &slots)) {
        close(watermark->copy_fd);
        watermark->copy_fd = -1;
    }

    if (watermark->copy_fd < 0 || slots.n_readable == 0)
        return;
    if (slots.sequence <= watermark->sequence ||
        memcmp(slots.state.instance, watermark->state.instance, KM_DISK_INSTANCE_LEN) != 0)
        return;

    watermark->sequence = slots.sequence;
    watermark->state = slots.state;
    watermark->is_from_copy = true;
}

enum km_err km_watermark_open(int dir_fd, const char *copy_dir, bool creates_copy,
                              struct km_watermark *ret, struct km_error *error)
{
    KM_CLEANUP(km_closep) int fd = openat(dir_fd, KM_WATERMARK_FILE, O_RDWR | O_CLOEXEC);
    struct slots slots;

    if (fd < 0 && errno == ENOENT)
        return km_fail(error, KM_ERR_CORRUPT,
                       "mark: file missing: votes and entries may be missing too" KM_REMEDY
                       "rebuild this server under a new id");
    if (fd < 0)
        return km_fail(error, KM_ERR_IO, "mark: %s", strerror(errno));

    if (!read_slots(fd, &slots))
        return km_fail(error, KM_ERR_IO, "mark: cannot read: %s", strerror(errno));
    if (slots.has_newer_format)
        return km_fail(error, KM_ERR_VERSION,
                       "mark: the watermark file was written by a newer keymoot" KM_REMEDY
                       "install that release");
    if (slots.n_readable == 0)
        return km_fail(error, KM_ERR_CORRUPT,
                       "mark: checksum differs in both slots: the file is damaged" KM_REMEDY
                       "rebuild this server under a new id");

    *ret = (struct km_watermark){
        .fd = fd,
        .copy_fd = -1,
        .sequence = slots.sequence,
        .state = slots.state,
        .is_damaged = slots.n_readable < 2,
    };
    fd = -1; /* NOLINT(clang-analyzer-deadcode.DeadStores): it keeps the cleanup from closing it */

    if (copy_dir)
        open_copy(copy_dir, creates_copy ? O_RDWR | O_CREAT : O_RDWR, ret);
    return KM_OK;
}

enum km_err km_watermark_write(struct km_watermark *watermark,
                               const struct km_watermark_state *state, bool is_synced)
{
    struct slot slot = encode_slot(watermark->sequence + 1, state);
    if (!write_slot(watermark->fd, &slot))
        return KM_ERR_IO;

    watermark->sequence++;

    /* Ignore a failure: the copy is then older than the watermark, and has no effect. */
    if (watermark->copy_fd >= 0)
        (void)!pwrite(watermark->copy_fd, &slot, sizeof(slot), slot_offset(&slot));
    watermark->is_from_copy = false;
    watermark->state = *state;
    watermark->is_dirty = true;
    return is_synced ? km_watermark_sync(watermark) : KM_OK;
}

enum km_err km_watermark_lower(struct km_watermark *watermark, uint64_t last, uint64_t last_term)
{
    struct km_watermark_state state = watermark->state;

    state.last = last;
    state.last_term = last_term;

    /* Sync each write separately, so that a power failure cannot tear both slots. */
    KM_TRY(km_watermark_write(watermark, &state, true));
    return km_watermark_write(watermark, &state, true);
}

enum km_err km_watermark_sync(struct km_watermark *watermark)
{
    if (fdatasync(watermark->fd) != 0)
        return KM_ERR_IO;

    watermark->is_dirty = false;
    return KM_OK;
}

const char *km_watermark_name(const struct km_watermark *watermark)
{
    return watermark->is_from_copy ? "the external watermark" : "the watermark";
}

enum km_err km_watermark_check_vote(const struct km_watermark *watermark,
                                    const uint8_t instance[KM_DISK_INSTANCE_LEN], uint64_t term,
                                    uint64_t vote, struct km_error *error)
{
    const struct km_watermark_state *state = &watermark->state;

    if (memcmp(state->instance, instance, KM_DISK_INSTANCE_LEN) != 0)
        return km_fail(
            error, KM_ERR_CORRUPT,
            "mark: belongs to another data directory than raft.db and the identity file");
    if (term < state->term)
        return km_fail(
            error, KM_ERR_CORRUPT,
            "raft.db: the term is %llu, but %s says %llu: " KM_WATERMARK_DATA_LOST KM_REMEDY
            "rebuild this server under a new id",
            (unsigned long long)term, km_watermark_name(watermark),
            (unsigned long long)state->term);
    if (term == state->term && state->vote != 0 && vote != state->vote)
        return km_fail(error, KM_ERR_CORRUPT,
                       "raft.db: the vote of term %llu is %llu, but %s says "
                       "%llu: " KM_WATERMARK_DATA_LOST KM_REMEDY
                       "rebuild this server under a new id",
                       (unsigned long long)term, (unsigned long long)vote,
                       km_watermark_name(watermark), (unsigned long long)state->vote);

    return KM_OK;
}

void km_watermark_close(struct km_watermark *watermark)
{
    km_closep(&watermark->fd);
    km_closep(&watermark->copy_fd);
    watermark->fd = watermark->copy_fd = -1;
}
