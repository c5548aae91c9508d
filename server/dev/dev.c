/* SPDX-License-Identifier: Apache-2.0
 *
 * The development server: creates a directory with certificates, configuration files, a log and
 * a token, runs the server, and deletes everything on exit. Main thread, except that a libuv
 * worker creates the token.
 */
#include "config.h"
#include "server/dev/dev.h"

#include "common/util/array.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/seal/master_key_file.h"
#include "server/recovery/data_dir.h"
#include "server/server.h"

#include <arpa/inet.h>
#include <ctype.h>
#include <errno.h>
#include <libgen.h>
#include <limits.h>
#include <openssl/rand.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

struct dev {
    char dir[2048];
    char conf_path[PATH_MAX];
    unsigned port;
    unsigned peer_port;
    char so_pin[KM_DEV_PIN_LEN + 1];
    char pin[KM_DEV_PIN_LEN + 1];
    uv_loop_t loop;
    uv_signal_t terminate;
    uv_signal_t interrupt;
    uv_work_t token_work;
    struct km_server_conf conf;
    struct km_server *server;
    enum km_err token_err;
    struct km_error error;
    bool is_token_work_done;
    bool is_stopping;
    bool is_failed;
};

static int fail(const char *subject, const char *reason)
{
    fprintf(stderr, "keymootd --dev: %s: %s\n", subject, reason);
    return EXIT_FAILURE;
}

/* --- the directory --- */

static int make_dir(struct dev *dev, const char *requested)
{
    const char *temporary = getenv("TMPDIR");
    if (!requested) {
        snprintf(dev->dir, sizeof(dev->dir), "%s/keymoot-dev.XXXXXX",
                 temporary && *temporary ? temporary : "/tmp");
        return mkdtemp(dev->dir) ? 0 : fail(dev->dir, strerror(errno));
    }

    /* The directory is deleted at the end, so refuse one in which someone may be working. */
    if (mkdir(requested, 0700) != 0)
        return fail(requested, errno == EEXIST ? "exists; give --dir a new name" : strerror(errno));

    char full[PATH_MAX];
    if (!realpath(requested, full) || strlen(full) >= sizeof(dev->dir))
        return fail(requested, "path too long");

    strcpy(dev->dir, full);
    return 0;
}

/* Reserves a loopback port for the life of the process; returns 0 on failure. The socket stays
 * bound so that the kernel assigns the port to no other socket before the server listens on it. */
static unsigned reserve_port(void)
{
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr = {htonl(INADDR_LOOPBACK)}};
    socklen_t len = sizeof(address);
    int on = 1;

    int fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);

    if (fd < 0)
        return 0;

    if (bind(fd, (struct sockaddr *)&address, len) != 0 ||
        setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof(on)) != 0 ||
        getsockname(fd, (struct sockaddr *)&address, &len) != 0) {
        close(fd);
        return 0;
    }

    return ntohs(address.sin_port);
}

__attribute__((format(printf, 3, 4))) static enum km_err
write_file(struct dev *dev, const char *name, const char *format, ...)
{
    char path[PATH_MAX];
    char text[2 * PATH_MAX];
    va_list args;

    va_start(args, format);
    vsnprintf(text, sizeof(text), format, args);
    va_end(args);

    snprintf(path, sizeof(path), "%s/%s", dev->dir, name);
    return km_file_write(path, 0600, text, strlen(text), KM_FILE_CREATE, &dev->error);
}

static enum km_err write_client_conf(struct dev *dev, const char *name, const char *identity)
{
    return write_file(dev, name,
                      "# Created by keymootd --dev, and deleted when it exits.\n"
                      "cluster = " KM_DEV_CLUSTER "\n"
                      "zone = dev\n"
                      "certificate = %s.crt\n"
                      "key = %s.key\n"
                      "ca = ca.crt\n"
                      "[servers]\n"
                      "dev = dev 127.0.0.1:%u\n",
                      identity, identity, dev->port);
}

static enum km_err write_server_conf(struct dev *dev)
{
    snprintf(dev->conf_path, sizeof(dev->conf_path), "%s/server.conf", dev->dir);
    return write_file(dev, "server.conf",
                      "cluster = " KM_DEV_CLUSTER "\n"
                      "name = dev\n"
                      "id = 1\n"
                      "zone = dev\n"
                      "address = 127.0.0.1:%u\n"
                      "peer_address = 127.0.0.1:%u\n"
                      "data_dir = data\n"
                      "certificate = dev.crt\n"
                      "key = dev.key\n"
                      "ca = ca.crt\n"
                      "master_key = file:%s/master.key\n"
                      "log_level = warn\n"
                      "[members]\n"
                      "1 = dev dev 127.0.0.1:%u 127.0.0.1:%u\n",
                      dev->port, dev->peer_port, dev->dir, dev->port, dev->peer_port);
}

/* Generates the PINs, and generates and writes the master key. */
static enum km_err create_secrets(struct dev *dev)
{
    const struct km_storage_key plain = {0};
    uint8_t pins[2][KM_DEV_PIN_LEN];
    char path[PATH_MAX];

    if (RAND_bytes(pins[0], sizeof(pins)) != 1)
        return km_fail(&dev->error, KM_ERR_CRYPTO, "OpenSSL's random number generator failed");

    for (size_t i = 0; i < KM_DEV_PIN_LEN; i++) {
        dev->so_pin[i] = (char)('0' + pins[0][i] % 10);
        dev->pin[i] = (char)('0' + pins[1][i] % 10);
    }

    snprintf(path, sizeof(path), "%s/master.key", dev->dir);
    return km_master_key_write(path, NULL /* a new key */, &plain, KM_FILE_CREATE, &dev->error);
}

static enum km_err create_files(struct dev *dev)
{
    KM_TRY(km_dev_create_certificates(dev->dir, &dev->error));
    KM_TRY(create_secrets(dev));
    KM_TRY(write_client_conf(dev, "client.conf", "app"));
    KM_TRY(write_client_conf(dev, "operator.conf", "ops"));
    return write_server_conf(dev);
}

/* --- running --- */

/* Looks for the PKCS#11 module in the build tree, and where `make install` puts it. */
static void find_module(char ret[PATH_MAX])
{
    static const char *const places[] = {
        ".libs/keymoot-pkcs11.so", "../.libs/keymoot-pkcs11.so", "../lib/keymoot-pkcs11.so",
        "../lib/keymoot/keymoot-pkcs11.so", "../lib/pkcs11/keymoot-pkcs11.so"};
    char self[PATH_MAX];
    char path[2 * PATH_MAX];
    ssize_t n = readlink("/proc/self/exe", self, sizeof(self) - 1);

    self[n > 0 ? n : 0] = '\0';
    const char *directory = dirname(self);
    for (size_t i = 0; i < KM_COUNT(places); i++) {
        snprintf(path, sizeof(path), "%s/%s", directory, places[i]);
        if (realpath(path, ret))
            return;
    }

    strcpy(ret, "keymoot-pkcs11.so");
}

/* Prints a shell command that sets a variable, with a backslash before each special character. */
static void print_export(const char *name, const char *value)
{
    printf("export %s=", name);
    for (const char *c = value; *c; c++) {
        if (isblank((unsigned char)*c) || strchr("!\"$&'();<>\\`|*?[]{}~", *c))
            putchar('\\');
        putchar(*c);
    }
    putchar('\n');
}

static void print_banner(struct dev *dev)
{
    char conf[PATH_MAX];
    char module[PATH_MAX];

    snprintf(conf, sizeof(conf), "%s/client.conf", dev->dir);
    find_module(module);
    printf("# keymoot server for development only: all keys are deleted when it exits.\n"
           "# token \"dev\", user PIN %s, SO PIN %s, at 127.0.0.1:%u\n",
           dev->pin, dev->so_pin, dev->port);
    print_export("KEYMOOT_CONF", conf);
    print_export("KEYMOOT_MODULE", module);
    fflush(stdout);
}

static void stop(struct dev *dev)
{
    dev->is_stopping = true;

    /* The worker that creates the token would wait for a stopped server. If it is still running,
     * its completion callback stops the server. */
    if (dev->server && dev->is_token_work_done)
        km_server_stop(dev->server);
}

static void on_signal(uv_signal_t *handle, int signal)
{
    (void)signal;
    alarm(KM_SERVER_STOP_MAX_S);
    stop(handle->data);
}

static void on_stopped(void *arg, bool is_failed)
{
    struct dev *dev = arg;

    dev->server = NULL;
    dev->is_failed |= is_failed;
    uv_close((uv_handle_t *)&dev->terminate, NULL);
    uv_close((uv_handle_t *)&dev->interrupt, NULL);
}

static void create_token(uv_work_t *work)
{
    struct dev *dev = work->data;
    char config[PATH_MAX];

    snprintf(config, sizeof(config), "%s/client.conf", dev->dir);
    dev->token_err = km_dev_create_token(config, dev->so_pin, dev->pin, &dev->error);
}

static void on_token_created(uv_work_t *work, int status)
{
    struct dev *dev = work->data;

    (void)status;
    dev->is_token_work_done = true;
    if (dev->token_err) {
        fail("cannot create the token", KM_ERROR_TEXT(&dev->error));
        dev->is_failed = true;
        stop(dev);
    } else if (dev->is_stopping || !dev->server) {
        stop(dev);
    } else {
        print_banner(dev);
    }
}

static void watch(struct dev *dev, uv_signal_t *handle, int signal)
{
    uv_signal_init(&dev->loop, handle);
    handle->data = dev;
    uv_signal_start(handle, on_signal, signal);
}

static int serve(struct dev *dev)
{
    enum km_err err = km_server_conf_read(dev->conf_path, &dev->conf, &dev->error);
    if (err)
        return fail("configuration", KM_ERROR_TEXT(&dev->error));

    dev->conf.model = "DEV";
    if (km_log_open("keymootd", "stderr", KM_LOG_WARN))
        return fail("stderr", "cannot open the log");

    /* A sandbox would keep this process from removing its directory at the end. */
    if (km_server_separate(&dev->conf, false /* is_sandboxed */, &dev->error) != KM_OK)
        return fail("cannot start", KM_ERROR_TEXT(&dev->error));

    uv_loop_init(&dev->loop);
    err = km_data_dir_init(&dev->conf, false /* join */, &(bool){false} /* ret_is_repeat */,
                           &dev->error);
    if (!err)
        err = km_server_start(&dev->conf, &dev->loop, true /* first start */, on_stopped, dev,
                              &dev->server, &dev->error);
    if (!err) {
        watch(dev, &dev->terminate, SIGTERM);
        watch(dev, &dev->interrupt, SIGINT);
        dev->token_work.data = dev;
        uv_queue_work(&dev->loop, &dev->token_work, create_token, on_token_created);
    }

    uv_run(&dev->loop, UV_RUN_DEFAULT);
    uv_loop_close(&dev->loop);
    km_server_conf_fini(&dev->conf);
    if (err)
        return fail("cannot start", KM_ERROR_TEXT(&dev->error));

    return dev->is_failed ? EXIT_FAILURE : EXIT_SUCCESS;
}

int km_dev_run(const struct km_dev_options *options)
{
    static struct dev dev;

    signal(SIGPIPE, SIG_IGN);
    dev.port = options->port ? options->port : reserve_port();
    dev.peer_port = reserve_port();
    if (!dev.port || !dev.peer_port)
        return fail("127.0.0.1", "no free port");
    if (make_dir(&dev, options->dir))
        return EXIT_FAILURE;

    int code =
        create_files(&dev) == KM_OK ? serve(&dev) : fail("setup failed", KM_ERROR_TEXT(&dev.error));

    km_wipe(dev.pin, sizeof(dev.pin));
    km_wipe(dev.so_pin, sizeof(dev.so_pin));

    if (km_directory_remove(dev.dir, &dev.error) != KM_OK)
        fail("cleanup failed", KM_ERROR_TEXT(&dev.error));
    return code;
}
