/* SPDX-License-Identifier: Apache-2.0
 *
 * Appends three entries to the log of a stopped server: an object with an unknown field, a
 * malformed command, and a valid command that creates the token "later" in slot 2. Prints the
 * index of the first entry.
 *
 * Usage: poison_log SERVER.CONF
 */
#include "common/config/conf.h"
#include "server/disk/disk_sqlite.h"
#include "server/store/store.h"

#include <stdio.h>
#include <stdlib.h>

#define BYTES(text) ((ProtobufCBinaryData){sizeof(text) - 1, (uint8_t[]){text}})
#define COMMAND_MAX 256

static size_t pack_bad_object(uint8_t ret[COMMAND_MAX])
{
    Kml__Object object = KML__OBJECT__INIT;
    Kml__ObjectCreate body = KML__OBJECT_CREATE__INIT;
    Kml__Origin origin = KML__ORIGIN__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    object.metadata = BYTES("\xf8\x07\x01"); /* field 127 */
    object.seal = BYTES("SECRET");
    body.objects = (Kml__Object *[]){&object};
    body.n_objects = 1;
    origin.identity = (char[]){"mallory\033[2J\x9b"};

    command.version = KM_LOG_VERSION;
    command.origin = &origin;
    command.body_case = KML__COMMAND__BODY_OBJECT_CREATE;
    command.object_create = &body;
    return kml__command__pack(&command, ret);
}

static size_t pack_new_token(uint8_t ret[COMMAND_MAX])
{
    Kml__Pin so = KML__PIN__INIT;
    Kml__TokenInit body = KML__TOKEN_INIT__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    so.verifier = BYTES("0123456789abcdef0123456789abcdef");
    body.id = BYTES("0123456789abcdef");
    body.slot = 2;
    body.label = (char[]){"later"};
    body.serial = (char[]){"2"};
    body.owner = (char[]){"spiffe://quickstart/client/app"};
    body.so = &so;

    command.version = KM_LOG_VERSION;
    command.body_case = KML__COMMAND__BODY_TOKEN_INIT;
    command.token_init = &body;
    return kml__command__pack(&command, ret);
}

static void on_done(void *arg)
{
    *(bool *)arg = true;
}

static void append_and_close(struct km_disk *disk, raft_index first, raft_term term)
{
    uint8_t object[COMMAND_MAX];
    uint8_t garbage[] = {0xff, 0xff, 0xff};
    uint8_t token[COMMAND_MAX];
    struct raft_entry entries[] = {
        {.term = term, .type = RAFT_COMMAND, .buf = {object, pack_bad_object(object)}},
        {.term = term, .type = RAFT_COMMAND, .buf = {garbage, sizeof(garbage)}},
        {.term = term, .type = RAFT_COMMAND, .buf = {token, pack_new_token(token)}},
    };
    bool is_written = false;
    bool is_closed = false;

    disk->ops->append(disk, first, entries, 3, on_done, &is_written);
    disk->ops->close(disk, on_done, &is_closed);

    while (!is_written || !is_closed)
        uv_run(uv_default_loop(), UV_RUN_ONCE);
}

int main(int argc, char **argv)
{
    static struct km_server_conf conf;
    static struct km_disk_state state;
    struct km_disk *disk = NULL;
    struct km_error error = {.cause = "usage: poison_log SERVER.CONF"};
    char dir[4096];

    if (argc < 2 || km_server_conf_read(argv[1], &conf, &error))
        goto fail;

    snprintf(dir, sizeof(dir), "%s/raft", conf.data_dir);
    if (km_disk_sqlite_open(dir, NULL, conf.cluster, conf.id, conf.name, uv_default_loop(), &disk,
                            &error))
        goto fail;
    if (disk->ops->load(disk, &state, &error))
        goto fail;

    raft_index first = state.start_index + state.n_entries;
    append_and_close(disk, first, state.term);
    printf("%llu\n", first);
    return EXIT_SUCCESS;

fail:
    fprintf(stderr, "%s\n", KM_ERROR_TEXT(&error));
    return EXIT_FAILURE;
}
