/* SPDX-License-Identifier: Apache-2.0 */
#include "tests/unit/hsm_fixture.h"

#include "common/util/clock.h"
#include "server/backend/process/child_spawn.h"

#include "tests/unit/unit.h"

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

static const char *library_path(void)
{
    static char path[PATH_MAX];

    assert_non_null(realpath("tests/support/quick_rsa/libsofthsm2.so", path));
    return path;
}

int hsm_begin(char **argv)
{
    int child = km_hsm_child(argv);

    if (child >= 0)
        return child;

    km_hsm_program_keep("/proc/self/exe");
    if (system("softhsm2-util --version >/dev/null 2>&1") == 0)
        return -1;

    puts("skipped: SoftHSMv2 is not installed");
    return 77;
}

enum km_backend_result hsm_sign(struct km_backend *backend, const Kml__Object *key,
                                CK_MECHANISM_TYPE type, struct km_error *error)
{
    static Kmw__Mechanism mechanism = KMW__MECHANISM__INIT;
    Kmw__CryptoRequest use = KMW__CRYPTO_REQUEST__INIT;
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__USE, key, km_mech(type), NULL);
    ProtobufCBinaryData out = {0, NULL};
    enum km_backend_result result;

    use.mechanism = &mechanism;
    use.data = (ProtobufCBinaryData){32, (uint8_t *)(uintptr_t)"01234567890123456789012345678901"};
    request.use = &use;
    result = km_backend_call(backend, &request, NULL, &out, error);
    free(out.data);
    return result;
}

static void write_file(const char *path, const char *text)
{
    FILE *f = fopen(path, "w");

    assert_non_null(f);
    assert_int_equal(fchmod(fileno(f), 0600), 0);
    fputs(text, f);
    assert_int_equal(fclose(f), 0);
}

void softhsm_make(struct hsm *hsm)
{
    char path[128];
    char text[256];
    char command[512];

    memset(hsm, 0, sizeof(*hsm));
    snprintf(hsm->dir, sizeof(hsm->dir), "/tmp/keymoot-hsm-XXXXXX");
    assert_non_null(mkdtemp(hsm->dir));
    snprintf(path, sizeof(path), "%s/tokens", hsm->dir);
    assert_int_equal(mkdir(path, 0700), 0);
    snprintf(path, sizeof(path), "%s/conf", hsm->dir);
    snprintf(text, sizeof(text),
             "directories.tokendir = %s/tokens\nobjectstore.backend = file\nlog.level = ERROR\n",
             hsm->dir);
    write_file(path, text);
    snprintf(hsm->pin, sizeof(hsm->pin), "file:%s/pin", hsm->dir);
    write_file(hsm->pin + 5, "12345678\n");
    snprintf(hsm->so_pin, sizeof(hsm->so_pin), "file:%s/so-pin", hsm->dir);
    write_file(hsm->so_pin + 5, "87654321\n");
    snprintf(hsm->variable, sizeof(hsm->variable), "SOFTHSM2_CONF=%s/conf", hsm->dir);
    snprintf(command, sizeof(command),
             "%s softhsm2-util --init-token --free --label hsm --pin 12345678 --so-pin 87654321 "
             ">%s/log 2>&1",
             hsm->variable, hsm->dir);
    assert_int_equal(system(command), 0);
    hsm->environment[0] = hsm->variable;
    hsm->conf = (struct km_hsm_conf){.cluster = "test",
                                     .library = library_path(),
                                     .token = "hsm",
                                     .pin = hsm->pin,
                                     .environment = hsm->environment};
    assert_int_equal(km_hsm_preset("softhsm", &hsm->conf.quirks), KM_OK);
}

void softhsm_remove(struct hsm *hsm)
{
    char command[96];

    snprintf(command, sizeof(command), "rm -rf %s", hsm->dir);
    assert_int_equal(system(command), 0);
}

void fake_hsm_install(struct hsm *hsm)
{
    static char library[PATH_MAX];

    assert_non_null(realpath("tests/support/fake_hsm/.libs/fake_hsm.so", library));
    snprintf(hsm->real_library, sizeof(hsm->real_library), "FAKE_HSM_LIBRARY=%s", library_path());
    snprintf(hsm->settings, sizeof(hsm->settings), "FAKE_HSM_SETTINGS=%s/fake-XXXXXX", hsm->dir);
    assert_non_null(mkdtemp(strchr(hsm->settings, '/')));

    hsm->conf.library = library;
    hsm->conf.environment = hsm->environment;
    hsm->environment[1] = hsm->real_library;
    hsm->environment[2] = hsm->settings;
}

void fake_hsm_set(const struct hsm *hsm, const char *name, const char *value)
{
    char path[128];

    snprintf(path, sizeof(path), "%s/%s", strchr(hsm->settings, '/'), name);
    write_file(path, value);
}

void hsm_init(const struct hsm *hsm)
{
    struct km_error error = {0};
    unsigned existing = 0;

    if (km_hsm_init(&hsm->conf, &existing, &error) != KM_OK)
        fail_msg("%s", KM_ERROR_TEXT(&error));
    assert_int_equal(existing, 0);
}

void hsm_wait(struct km_backend *backend, enum km_hsm_state state)
{
    int64_t start = km_now_ms();
    struct km_hsm_status status;

    for (;;) {
        km_hsm_status(backend, &status);
        if (status.state == state)
            return;
        if (km_now_ms() - start > WAIT_TIMEOUT_MS)
            fail_msg("state %d instead of %d: %s", status.state, state,
                     KM_ERROR_TEXT(&status.problem));
        usleep(2000);
    }
}

struct km_backend *hsm_open(const struct hsm *hsm, struct km_backend *builtin)
{
    struct km_error error = {0};
    struct km_backend *backend = NULL;

    if (km_hsm_open(&hsm->conf, builtin, &backend, &error) != KM_OK)
        fail_msg("%s", KM_ERROR_TEXT(&error));
    hsm_wait(backend, KM_HSM_UP);
    return backend;
}
