/* SPDX-License-Identifier: Apache-2.0
 *
 * What `keymoot restore` reads. Each input is tried as a backup file and as the text of a share.
 * Only the genuine file may decrypt. The snapshot inside a backup is covered by fuzz_store.
 */
#define _GNU_SOURCE /* memfd_create */
#include "fuzz.h"

#include "../../cli/backup.h"
#include "../../common/log.h"

#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

static struct km_secret key;
static struct backup genuine;

void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    uint8_t payload[] = "master key and snapshot";
    Kmw__BackupShare share = KMW__BACKUP_SHARE__INIT;
    Kmw__BackupShare *shares[] = {&share, &share};
    Kmw__BackupHead head = KMW__BACKUP_HEAD__INIT;
    char text[BACKUP_SHARE_TEXT];
    char path[PATH_MAX];

    assert(km_log_open("fuzz_backup", "none", KM_LOG_ERROR) == KM_OK);
    assert(km_secret_new(&key, BACKUP_KEY_LEN) == KM_OK);
    memset(key.data, 7, key.len);

    share.number = 1;
    share.custodian = "custodian.crt";
    head.version = 1;
    head.cluster = "fuzz";
    head.quorum = 2;
    head.shares = shares;
    head.n_shares = ARRAY_LEN(shares);

    snprintf(path, sizeof(path), "%s/backup", fuzz_directory());
    assert(backup_write(path, &head, &key, payload, sizeof(payload)) == KM_OK);
    assert(backup_read(path, &genuine) == KM_OK);
    add(genuine.data, genuine.len);

    backup_share_print(1, key.data, text);
    add(text, strlen(text));
}

static void read_as_file(const uint8_t *data, size_t len)
{
    bool is_genuine = len == genuine.len && !memcmp(data, genuine.data, len);
    int fd = memfd_create("backup", MFD_CLOEXEC);
    struct backup backup = {0};
    char path[64];

    assert(fd >= 0 && write(fd, data, len) == (ssize_t)len);
    snprintf(path, sizeof(path), "/proc/self/fd/%d", fd);

    bool is_accepted = backup_read(path, &backup) == KM_OK && backup_open(&backup, &key) == KM_OK;
    assert(is_accepted == is_genuine);

    backup_free(&backup);
    close(fd);
}

static void read_as_share(const uint8_t *data, size_t len)
{
    char *text = strndup((const char *)data, len);
    uint8_t share[BACKUP_KEY_LEN];
    unsigned number;

    if (backup_share_read(text, &number, share) == KM_OK)
        assert(number >= 1 && number <= BACKUP_SHARES_MAX);
    free(text);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t len)
{
    read_as_file(data, len);
    read_as_share(data, len);
    return 0;
}
