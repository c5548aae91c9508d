/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot kmip setup: writes a gateway's files. Its key and certificates share one file, so that an
 * interrupted renewal leaves a working gateway. Main thread.
 */
#include "cli/kmip/setup.h"

#include "cli/client/signer.h"
#include "cli/core/pin.h"
#include "cli/kmip/ca.h"
#include "agent/kmip/listener.h"
#include "cli/pki/identity.h"
#include "cli/pki/pki.h"
#include "common/policy/syntax.h"
#include "common/util/conf.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"

#include <errno.h>
#include <libgen.h>
#include <openssl/pem.h>
#include <sys/stat.h>
#include <unistd.h>

/* This is static, so that its memory stays reachable if a step exits. */
static struct {
    struct km_option_list hosts;
    const char *address;
    const char *dir;
    unsigned days;
    bool is_forced;

    char config[PATH_MAX];
    char certificate_file[PATH_MAX];
    char pin_file[PATH_MAX];
    char alt_names[4096];
    STACK_OF(X509) * old;
    struct kmip_credential credential;
    BIO *pem;
} job = {.days = KMIP_DEFAULT_DAYS};

const char *kmip_path(const char *dir, const char *name, const char *suffix, char ret[PATH_MAX])
{
    if (snprintf(ret, PATH_MAX, "%s/%s%s", dir, name, suffix) >= PATH_MAX)
        cli_exit(KM_LOG_FAILURE(CLI_USAGE, "the directory's path is too long; choose another"));
    return ret;
}

bool kmip_is_own_directory(const char *dir)
{
    struct stat st;

    return stat(dir, &st) == 0 && st.st_uid == geteuid();
}

enum km_err kmip_environment_read(const char *dir, struct kmip_environment *ret,
                                  struct km_error *error)
{
    static const struct km_conf_row rows[] = {
        {"default", "TOKEN", KM_CONF_STRING, offsetof(struct kmip_environment, token),
         .is_required = true},
        {"default", "LISTEN", KM_CONF_STRING, .offset = offsetof(struct kmip_environment, address)},
        {0},
    };
    static struct kmip_environment settings;
    char path[PATH_MAX];

    enum km_err err =
        km_conf_read(kmip_path(dir, KMIP_ENVIRONMENT_FILE, "", path), rows, &settings, error);

    *ret = settings;
    return err;
}

static void add_alt_name(const char *host)
{
    uint8_t ip[KM_ADDRESS_LEN];
    char address[2 * CLUSTER_HOST_SIZE];
    bool is_ip = km_parse_address(host, ip);
    size_t len = strlen(job.alt_names);

    snprintf(address, sizeof(address), "%s:1", host); /* km_is_address needs some port */
    if (!is_ip && (host[0] == '[' || !km_is_address(address)))
        cli_exit(KM_LOG_FAILURE(
            CLI_USAGE, "invalid --host '%s': expected a DNS name or an IP address, without a port",
            host));
    if (len + sizeof(address) > sizeof(job.alt_names))
        cli_exit(KM_LOG_FAILURE(CLI_USAGE, "there are too many names; give fewer --host options"));

    snprintf(job.alt_names + len, sizeof(job.alt_names) - len, "%s%s:%s", len > 0 ? "," : "",
             is_ip ? "IP" : "DNS", host);
}

static void prepare_directory(void)
{
    static char path[PATH_MAX];
    char settings_file[PATH_MAX];
    struct kmip_environment old = {0};
    struct km_error error = {0};

    if (!km_path_absolute(cluster_find_config(cli_options.config), job.config))
        cli_exit(KM_LOG_FAILURE(CLI_FAILED, "cannot find the configuration: %s", strerror(errno)));
    if (!job.dir)
        job.dir = dirname(memcpy(path, job.config, sizeof(path)));

    kmip_path(job.dir, KMIP_CERTIFICATE_FILE, "", job.certificate_file);
    kmip_path(job.dir, cli_options.token, ".pin", job.pin_file);

    if (km_directory_create(job.dir, &error) != KM_OK)
        cli_exit(cli_fail(CLI_FAILED, &error));
    if (!kmip_is_own_directory(job.dir))
        cli_exit(KM_LOG_FAILURE(CLI_REFUSED,
                                "%s belongs to another user; run the command as its owner, such as "
                                "with `runuser -u keymoot-kmip --`, or choose another --dir",
                                job.dir));

    if (km_file_exists(kmip_path(job.dir, KMIP_ENVIRONMENT_FILE, "", settings_file)) &&
        kmip_environment_read(job.dir, &old, &error) != KM_OK)
        cli_exit(cli_fail(CLI_FAILED, &error));

    if (!job.address)
        job.address = old.address;
}

/* A wrong --token, or a rotation of the CA's key, must not cut off the clients unnoticed. */
static void check_old_certificate(const X509 *ca)
{
    if (job.is_forced || !km_file_exists(job.certificate_file))
        return;

    if (certificate_read_file(job.certificate_file, &job.old) != CLI_OK || !ca ||
        !certificate_has_signed(ca, sk_X509_value(job.old, 0)))
        cli_exit(KM_LOG_FAILURE(CLI_REFUSED,
                                "%s is not from the current CA of token '%s'; check --token, or "
                                "add --force, after which the old CA's clients need new files",
                                job.certificate_file, cli_options.token));
}

/* Clients that use a name which a renewal has left out refuse the gateway. */
static void warn_of_other_names(void)
{
    KM_CLEANUP(km_freep) char *old = certificate_alt_names_text(sk_X509_value(job.old, 0));
    KM_CLEANUP(km_freep) char *new = certificate_alt_names_text(job.credential.cert);

    if (strcmp(new, old) != 0)
        km_log(KM_LOG_WARN,
               "the old certificate was for %s; if clients use a name that is now missing, repeat "
               "the command with it",
               old);
}

static void write_file(const char *path, ProtobufCBinaryData content)
{
    struct km_error error = {0};

    if (km_file_write(path, 0600, content.data, content.len, KM_FILE_REPLACE, &error) != KM_OK)
        cli_exit(cli_fail(CLI_FAILED, &error));
}

/* An existing file is never replaced, because it may be the only copy of another PIN. */
static void write_pin(const struct km_secret *pin)
{
    struct km_secret old = KM_SECRET_EMPTY;
    struct km_error error = {0};

    if (!km_file_exists(job.pin_file))
        write_file(job.pin_file, km_bytes(pin->data, pin->len));

    bool is_same =
        pin_read("user PIN", job.pin_file, &old, &error) == KM_OK && km_secret_equal(&old, pin);

    km_secret_free(&old);
    if (!is_same)
        cli_exit(KM_LOG_FAILURE(CLI_REFUSED, "%s does not have the token's PIN; move the file away",
                                job.pin_file));
}

static void write_files(X509 *ca)
{
    struct kmip_client subject = {0};
    char path[PATH_MAX];
    char settings[1024];

    snprintf(subject.name, sizeof(subject.name), "%s", job.hosts.items[0]);
    kmip_ca_issue(&subject, job.alt_names, job.days, &job.credential);

    job.pem = identity_key_pem(job.credential.key);
    km_check_allocation(PEM_write_bio_X509(job.pem, job.credential.cert) == 1 &&
                        PEM_write_bio_X509(job.pem, ca) == 1);
    write_file(job.certificate_file, identity_bio_bytes(job.pem));

    snprintf(settings, sizeof(settings), "# Written by keymoot kmip setup.\nTOKEN=%s%s%s\n",
             cli_options.token, job.address ? "\nLISTEN=" : "", job.address ? job.address : "");
    write_file(kmip_path(job.dir, KMIP_ENVIRONMENT_FILE, "", path), km_text_bytes(settings));
}

static void print_result(bool has_pin)
{
    char end[PKI_TIME_SIZE];

    pki_format_time(X509_get0_notAfter(job.credential.cert), end);
    km_result_set("token=%s certificate=%s expires=%s listen=%s", cli_options.token,
                  job.certificate_file, end, job.address);
    km_print(stdout,
             "Wrote %s, valid until %.10s.\n"
             "A running gateway needs a restart only for a new address or token.\nTo start it:\n",
             job.certificate_file, end);

    if (strcmp(job.config, KMIP_DIR "/client.conf") == 0 &&
        km_file_stamp(job.dir) == km_file_stamp(KMIP_DIR))
        km_print(stdout, "  systemctl enable --now keymoot-kmip\n");
    else
        km_print(stdout, "  keymoot agent --config %s --token %s%s%s --kmip-certificate %s%s%s\n",
                 job.config, cli_options.token, has_pin ? " --pin-file " : "",
                 has_pin ? job.pin_file : "", job.certificate_file,
                 job.address ? " --kmip-listen " : "", job.address ? job.address : "");

    km_print(stdout, "Admit each client once, for all gateways, with `keymoot kmip add`.\n");
}

enum cli_exit cli_kmip_setup(void)
{
    const struct km_option options[] = {
        {"host", KM_OPT_LIST, &job.hosts, "NAME",
         .help = "a DNS name or IP address by which clients reach this gateway; may be repeated",
         .is_required = true},
        {"listen", KM_OPT_TEXT, &job.address, "HOST:PORT",
         .help = "where it listens (default: as before, or port " KMIP_PORT " on all addresses)"},
        {"dir", KM_OPT_PATH, &job.dir, "DIR",
         .help = "where its files go (default: beside the configuration)"},
        KMIP_DAYS_OPTION(&job.days),
        {"force", KM_OPT_FLAG, &job.is_forced, NULL,
         .help = "replace a certificate from another CA, whose clients then need new files"},
        {0},
    };
    const struct cli_usage usage = {
        options,
        "Run it on each gateway as its user, after `keymoot enroll --dir " KMIP_DIR "`. It creates "
        "the token's KMIP CA if there is none, and writes kmip.pem, kmip.env and TOKEN.pin for "
        "keymoot-kmip.service. Repeating it renews the certificate, and clients need no change. It "
        "requires a client certificate and the user PIN.",
        "--token kmip --host kmip-1.example.com --host 192.0.2.7",
    };

    cli_parse(&usage);
    for (size_t i = 0; i < job.hosts.n; i++)
        add_alt_name(job.hosts.items[i]);

    if (job.address && !km_is_address(job.address))
        return KM_LOG_FAILURE(CLI_USAGE, "--listen takes " KM_ADDRESS_SYNTAX);
    if (!km_is_name(cli_options.token))
        return KM_LOG_FAILURE(CLI_USAGE, "a gateway's token needs a label of " KM_NAME_SYNTAX);

    /* Check the directory before the login, which may read the PIN from it. */
    prepare_directory();

    struct login *login = signer_connect();
    const struct km_secret *pin = login_get_pin(login);

    /* The search proves the PIN before it is stored. A workload may have none. */
    check_old_certificate(kmip_ca_find(login));
    if (pin->len > 0)
        write_pin(pin);

    write_files(kmip_ca_ensure());
    if (job.old)
        warn_of_other_names();

    print_result(pin->len > 0);
    return CLI_OK;
}
