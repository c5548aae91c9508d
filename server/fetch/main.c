/* SPDX-License-Identifier: Apache-2.0
 *
 * The entry point of keymoot-fetch. It enters its sandbox, makes one HTTPS request with libcurl,
 * sends the answer to the network process, and exits. It has no key and no channel to the monitor.
 */
#include "server/fetch/fetch.h"

#include "common/util/array.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/backend/process/sandbox.h"

#include <config.h>
#include <curl/curl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define HTTP_OK 200

enum { EXIT_USAGE = 2 };

struct body {
    uint8_t data[KM_FETCH_SIZE_MAX];
    size_t len;
};

/* The binary tarball has Debian's libcurl, whose built-in path is wrong on other systems. */
static const char *find_system_cas(void)
{
    static const char *const bundles[] = {
        "/etc/ssl/certs/ca-certificates.crt",                                          /* Debian */
        "/etc/pki/tls/certs/ca-bundle.crt",                                            /* Red Hat */
        "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem", "/etc/ssl/ca-bundle.pem", /* SUSE */
    };
    const char *chosen = getenv("SSL_CERT_FILE");

    for (size_t i = 0; !chosen && i < KM_COUNT(bundles); i++)
        if (access(bundles[i], R_OK) == 0)
            chosen = bundles[i];
    return chosen ? chosen : bundles[0];
}

static size_t append(char *data, size_t size, size_t n, void *arg)
{
    struct body *body = arg;

    if (size * n > sizeof(body->data) - body->len)
        return 0;

    memcpy(body->data + body->len, data, size * n);
    body->len += size * n;
    return n;
}

/* libcurl follows no redirect and decompresses nothing unless it is asked to. */
static CURLcode configure(CURL *curl, const Kmh__FetchRequest *request, const char *system_cas)
{
    struct curl_blob ca = {request->ca, strlen(request->ca), CURL_BLOB_COPY};

    KM_TRY(curl_easy_setopt(curl, CURLOPT_URL, request->url));
    KM_TRY(curl_easy_setopt(curl, CURLOPT_PROTOCOLS_STR, "https"));
    KM_TRY(curl_easy_setopt(curl, CURLOPT_PROXY, ""));
    KM_TRY(curl_easy_setopt(curl, CURLOPT_HTTP_VERSION, (long)CURL_HTTP_VERSION_1_1));
    KM_TRY(curl_easy_setopt(curl, CURLOPT_SSLVERSION, (long)CURL_SSLVERSION_TLSv1_2));
    KM_TRY(curl_easy_setopt(curl, CURLOPT_TIMEOUT_MS, (long)KM_FETCH_MS));
    KM_TRY(curl_easy_setopt(curl, CURLOPT_USERAGENT, "keymoot"));

    /* A CA in the policy replaces those of the system. */
    KM_TRY(curl_easy_setopt(curl, CURLOPT_CAPATH, NULL));
    KM_TRY(curl_easy_setopt(curl, CURLOPT_CAINFO, ca.len > 0 ? NULL : system_cas));
    return ca.len > 0 ? curl_easy_setopt(curl, CURLOPT_CAINFO_BLOB, &ca) : CURLE_OK;
}

static enum km_err download(CURL *curl, const Kmh__FetchRequest *request, const char *system_cas,
                            struct body *ret, struct km_error *error)
{
    static char cause[CURL_ERROR_SIZE];
    long status = 0;

    curl_easy_setopt(curl, CURLOPT_ERRORBUFFER, cause);
    curl_easy_setopt(curl, CURLOPT_WRITEFUNCTION, append);
    curl_easy_setopt(curl, CURLOPT_WRITEDATA, ret);

    CURLcode code = configure(curl, request, system_cas);
    if (code == CURLE_OK)
        code = curl_easy_perform(curl);
    if (code == CURLE_WRITE_ERROR)
        return km_fail(error, KM_ERR_TOO_LARGE, "the answer is larger than %d KiB",
                       KM_FETCH_SIZE_MAX / 1024);
    if (code == CURLE_SSL_CONNECT_ERROR) /* the cause alone can be an obscure code of OpenSSL */
        return km_fail(error, KM_ERR_TLS, "the TLS handshake failed: %s", cause);
    if (code != CURLE_OK)
        return km_fail(error, KM_ERR_NET, "%s", *cause ? cause : curl_easy_strerror(code));

    curl_easy_getinfo(curl, CURLINFO_RESPONSE_CODE, &status);
    if (status != HTTP_OK)
        return km_fail(error, KM_ERR_NET, "HTTP status %ld%s", status,
                       status / 100 == 3 ? ", and redirects are not followed" : "");
    return KM_OK;
}

static int run(const char *system_cas)
{
    static struct body body;
    Kmh__FetchReply reply = KMH__FETCH_REPLY__INIT;
    struct km_ipc_channel channel;
    struct km_error error = {0};

    km_ipc_init(&channel, KM_CHILD_FD);
    const Kmh__FetchRequest *request = km_ipc_next(&channel, &kmh__fetch_request__descriptor);
    CURL *curl = request ? curl_easy_init() : NULL;
    if (!curl)
        return EXIT_FAILURE;

    if (download(curl, request, system_cas, &body, &error) == KM_OK)
        reply.body = km_bytes(body.data, body.len);
    reply.failure = km_error_flatten(&error);
    return km_ipc_send(&channel, &reply.base) == KM_OK ? EXIT_SUCCESS : EXIT_FAILURE;
}

int main(int argc, char **argv)
{
    if (argc != 3 || strcmp(argv[1], KM_FETCH_CHILD) != 0) {
        fputs(KM_FETCH_PROGRAM " " PACKAGE_VERSION " is for internal use by keymootd\n", stderr);
        return EXIT_USAGE;
    }

    const char *system_cas = find_system_cas();
    km_sandbox_enter_fetch_process(system_cas);

    /* libcurl's clean-up would wait for a name lookup that hangs. */
    _exit(run(system_cas));
}
