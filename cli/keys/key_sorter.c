/* SPDX-License-Identifier: Apache-2.0
 *
 * Sorts listed keys by an external merge sort. Each RUN_KEYS keys go to an unnamed file as a sorted
 * run, so a short list needs no file. The files never hold key material. Main thread.
 */
#include "config.h"

#include "cli/keys/keys.h"

#include "common/util/log.h"
#include "common/wire/message.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define RUN_KEYS 16384 /* the largest store then needs about 500 files */

struct key_run {
    FILE *file;
    Kmw__KeyInfo *next;
};

/* Not /tmp, which is often in memory. */
static const char *directory(void)
{
    const char *path = getenv("TMPDIR");

    return path && path[0] != '\0' ? path : "/var/tmp";
}

static void check_file(bool is_ok)
{
    if (!is_ok)
        cli_exit(KM_LOG_FAILURE(CLI_FAILED,
                                "cannot sort the keys in %s: %s" KM_REMEDY
                                "set TMPDIR, or use --json-lines",
                                directory(), strerror(errno)));
}

/* At the end, closes the file and returns NULL. */
static Kmw__KeyInfo *read_key(FILE *file)
{
    size_t len;

    if (fread(&len, sizeof(len), 1, file) != 1) {
        check_file(!ferror(file));
        fclose(file);
        return NULL;
    }

    KM_CLEANUP(km_freep) uint8_t *packed = km_calloc(len, 1);
    check_file(fread(packed, 1, len, file) == len);

    Kmw__KeyInfo *key = kmw__key_info__unpack(NULL, len, packed);
    km_check_allocation(key != NULL);
    return key;
}

static int compare_descending(const void *a, const void *b)
{
    return key_compare(b, a);
}

/* Puts the next key at the end of the array. */
static void sort(struct key_sorter *sorter)
{
    if (!sorter->is_sorted && sorter->n_keys > 0)
        qsort(sorter->keys, sorter->n_keys, sizeof(*sorter->keys), compare_descending);
    sorter->is_sorted = true;
}

static void write_run(struct key_sorter *sorter)
{
    char path[PATH_MAX];

    snprintf(path, sizeof(path), "%s/keymoot.XXXXXX", directory());
    int fd = mkostemp(path, O_CLOEXEC);
    check_file(fd >= 0 && unlink(path) == 0);

    FILE *file = fdopen(fd, "w+");
    check_file(file != NULL);

    sort(sorter);
    while (sorter->n_keys > 0) {
        Kmw__KeyInfo *key = sorter->keys[--sorter->n_keys];
        ProtobufCBinaryData packed = {0};

        km_check_allocation(km_message_pack(&key->base, &packed) == KM_OK);
        check_file(fwrite(&packed.len, sizeof(packed.len), 1, file) == 1 &&
                   fwrite(packed.data, 1, packed.len, file) == packed.len);
        free(packed.data);
        kmw__key_info__free_unpacked(key, NULL);
    }

    check_file(fseek(file, 0, SEEK_SET) == 0);
    sorter->runs = realloc(sorter->runs, (sorter->n_runs + 1) * sizeof(*sorter->runs));
    km_check_allocation(sorter->runs != NULL);
    sorter->runs[sorter->n_runs++] = (struct key_run){file, read_key(file)};
}

void key_sorter_add(struct key_sorter *sorter, const Kmw__KeyInfo *key)
{
    if (!sorter->keys)
        sorter->keys = km_calloc(RUN_KEYS, sizeof(*sorter->keys));
    if (sorter->n_keys == RUN_KEYS)
        write_run(sorter);

    Kmw__KeyInfo *copy = km_message_dup(&key->base);
    km_check_allocation(copy != NULL);
    sorter->keys[sorter->n_keys++] = copy;
    sorter->is_sorted = false;
}

Kmw__KeyInfo *key_sorter_take(struct key_sorter *sorter)
{
    sort(sorter);

    Kmw__KeyInfo *key = sorter->n_keys > 0 ? sorter->keys[sorter->n_keys - 1] : NULL;
    struct key_run *source = NULL;

    for (size_t i = 0; i < sorter->n_runs; i++) {
        struct key_run *run = &sorter->runs[i];

        if (run->next && (!key || key_compare(&run->next, &key) < 0)) {
            key = run->next;
            source = run;
        }
    }

    if (source) {
        source->next = read_key(source->file);
    } else if (key) {
        sorter->n_keys--;
    } else {
        free(sorter->keys);
        free(sorter->runs);
        *sorter = (struct key_sorter){0};
    }

    return key;
}
