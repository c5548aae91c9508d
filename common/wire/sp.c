/* SPDX-License-Identifier: Apache-2.0
 *
 * A minimal client for nng's wire protocol (SP), with one socket and one request in flight. The
 * module cannot use libnng, which starts threads and aborts in a forked child. Between two
 * exchanges no received byte is left unread. Runs on the calling thread.
 */
#include "common/wire/sp.h"

#include "common/util/array.h"
#include "common/util/broker.h"
#include "common/util/clock.h"
#include "common/util/fork_barrier.h"
#include "common/util/try.h"

#include <assert.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/tcp.h>
#include <netdb.h>
#include <netinet/in.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/stat.h>
#include <sys/time.h>
#include <sys/uio.h>
#include <unistd.h>

#define BUF_MIN 4096u       /* enough for a typical reply in one recv */
#define SLACK_MS 20u        /* see set_receive_timeout */
#define ID_LAST 0x80000000u /* marks the request id, which ends the header of a message */
#define ACK_WAIT_MS 1000u
#define KEEPALIVE_IDLE_S 30
#define KEEPALIVE_INTERVAL_S 5

/* Keepalive probes keep firewalls and NAT from forgetting an idle connection. */
static const struct {
    int level;
    int name;
    int value;
} socket_options[] = {
    {IPPROTO_TCP, TCP_NODELAY, 1},
    {SOL_SOCKET, SO_KEEPALIVE, 1},
    {IPPROTO_TCP, TCP_KEEPIDLE, KEEPALIVE_IDLE_S},
    {IPPROTO_TCP, TCP_KEEPINTVL, KEEPALIVE_INTERVAL_S},
    {IPPROTO_TCP, TCP_KEEPCNT, 4},
};

/* 0x30 and 0x31 are the numbers of the protocols REQ and REP. */
const uint8_t km_sp_greeting_req[KM_SP_GREETING_LEN] = {0, 'S', 'P', 0, 0, 0x30, 0, 0};
const uint8_t km_sp_greeting_rep[KM_SP_GREETING_LEN] = {0, 'S', 'P', 0, 0, 0x31, 0, 0};

void km_sp_put_length(uint8_t ret[KM_SP_LENGTH_LEN], uint64_t len)
{
    for (int i = KM_SP_LENGTH_LEN - 1; i >= 0; i--, len >>= 8)
        ret[i] = (uint8_t)len;
}

uint64_t km_sp_get_length(const uint8_t at[KM_SP_LENGTH_LEN])
{
    uint64_t len = 0;
    for (int i = 0; i < KM_SP_LENGTH_LEN; i++)
        len = len << 8 | at[i];
    return len;
}

void km_sp_put_id(uint8_t ret[KM_SP_ID_LEN], uint32_t id)
{
    id |= ID_LAST;
    for (int i = KM_SP_ID_LEN - 1; i >= 0; i--, id >>= 8)
        ret[i] = (uint8_t)id;
}

bool km_address_split(const char *address, char *host, size_t host_len, const char **ret_port)
{
    const char *colon = strrchr(address, ':');
    if (!colon || colon == address || colon[1] == '\0')
        return false;

    size_t len = (size_t)(colon - address);
    if (address[0] == '[' && colon[-1] == ']') {
        address++;
        len -= 2;
    }
    if (len == 0 || len >= host_len)
        return false;

    memcpy(host, address, len);
    host[len] = '\0';
    *ret_port = colon + 1;
    return true;
}

static enum km_err net_failure(struct km_sp *sp, int sys_errno)
{
    sp->sys_errno = sys_errno;
    return KM_ERR_NET;
}

uint32_t km_socket_inode(int fd)
{
    struct stat st;

    return fstat(fd, &st) == 0 && S_ISSOCK(st.st_mode) ? (uint32_t)st.st_ino : 0;
}

bool km_sp_owns_fd(const struct km_sp *sp)
{
    return sp->fd >= 0 && km_socket_inode(sp->fd) == sp->inode;
}

/* Avoids the descriptors 0 to 2. If the application has closed them, its output would otherwise go
 * to a server. */
static int open_socket(int family)
{
    int fd = socket(family, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (fd < 0 || fd > STDERR_FILENO)
        return fd;

    int moved = fcntl(fd, F_DUPFD_CLOEXEC, STDERR_FILENO + 1);
    close(fd);
    return moved;
}

enum km_err km_sp_dial(struct km_sp *sp, const struct sockaddr *addr, socklen_t addr_len)
{
    *sp = KM_SP_CLOSED;
    sp->fd = open_socket(addr->sa_family);
    if (sp->fd < 0)
        return net_failure(sp, errno);

    sp->inode = km_socket_inode(sp->fd);

    /* A failure here only affects latency. */
    for (size_t i = 0; i < KM_COUNT(socket_options); i++)
        (void)setsockopt(sp->fd, socket_options[i].level, socket_options[i].name,
                         &socket_options[i].value, sizeof(int));

    if (connect(sp->fd, addr, addr_len) != 0 && errno != EINPROGRESS && errno != EINTR) {
        int sys_errno = errno;
        km_sp_close(sp);
        return net_failure(sp, sys_errno);
    }

    sp->state = KM_SP_DIALING;
    sp->request_id = (uint32_t)km_now_ms();
    return KM_OK;
}

short km_sp_events(const struct km_sp *sp)
{
    return sp->state == KM_SP_DIALING ? POLLOUT : POLLIN;
}

static enum km_err send_greeting(struct km_sp *sp)
{
    int sys_errno = 0;
    socklen_t len = sizeof(sys_errno);

    if (getsockopt(sp->fd, SOL_SOCKET, SO_ERROR, &sys_errno, &len) != 0)
        return net_failure(sp, errno);
    if (sys_errno != 0)
        return net_failure(sp, sys_errno);

    ssize_t n = send(sp->fd, km_sp_greeting_req, KM_SP_GREETING_LEN, MSG_NOSIGNAL);
    if (n < 0 && (errno == EAGAIN || errno == EINTR || errno == ENOTCONN))
        return KM_OK;
    if (n != KM_SP_GREETING_LEN) /* a new socket always has room for 8 bytes */
        return net_failure(sp, n < 0 ? errno : EIO);

    sp->state = KM_SP_GREETING;
    return KM_OK;
}

static enum km_err take_greeting(struct km_sp *sp)
{
    ssize_t n = recv(sp->fd, sp->greeting + sp->n_greeting, KM_SP_GREETING_LEN - sp->n_greeting, 0);
    if (n < 0 && (errno == EAGAIN || errno == EINTR))
        return KM_OK;
    if (n <= 0)
        return net_failure(sp, n < 0 ? errno : 0);

    sp->n_greeting += (size_t)n;
    if (sp->n_greeting < KM_SP_GREETING_LEN)
        return KM_OK;
    if (memcmp(sp->greeting, km_sp_greeting_rep, KM_SP_GREETING_LEN) != 0)
        return KM_ERR_PROTO;

    int flags = fcntl(sp->fd, F_GETFL);
    if (flags < 0 || fcntl(sp->fd, F_SETFL, flags & ~O_NONBLOCK) != 0)
        return net_failure(sp, errno);

    sp->state = KM_SP_OPEN;
    return KM_OK;
}

enum km_err km_sp_advance(struct km_sp *sp)
{
    assert(sp->fd >= 0);
    switch (sp->state) {
    case KM_SP_DIALING:
        return send_greeting(sp);
    case KM_SP_GREETING:
        return take_greeting(sp);
    case KM_SP_OPEN:
        break;
    }

    return KM_OK;
}

/* Sets SO_RCVTIMEO for `deadline`. To save a system call, a similar value that is already set is
 * kept: the caller retries after an early timeout, and SLACK_MS of lateness is harmless. */
static enum km_err set_receive_timeout(struct km_sp *sp, int64_t deadline)
{
    int64_t left = deadline - km_now_ms();
    if (left <= 0)
        return KM_ERR_TIMEOUT;

    unsigned wanted = (unsigned)MIN(left, INT_MAX);
    if (sp->timeout_ms != 0 && sp->timeout_ms <= wanted + SLACK_MS &&
        wanted <= sp->timeout_ms + sp->timeout_ms / 4 + SLACK_MS)
        return KM_OK;

    struct timeval tv = {.tv_sec = wanted / 1000, .tv_usec = (suseconds_t)(wanted % 1000) * 1000};
    if (setsockopt(sp->fd, SOL_SOCKET, SO_RCVTIMEO, &tv, sizeof(tv)) != 0)
        return net_failure(sp, errno);

    sp->timeout_ms = wanted;
    return KM_OK;
}

static enum km_err wait_until_writable(const struct km_sp *sp, int64_t deadline)
{
    struct pollfd at = {.fd = sp->fd, .events = POLLOUT};
    int64_t left = deadline - km_now_ms();

    if (left <= 0)
        return KM_ERR_TIMEOUT;

    km_fork_barrier_suspend();
    (void)poll(&at, 1, (int)MIN(left, INT_MAX)); /* the next send reports any error */
    km_fork_barrier_resume();
    return KM_OK;
}

static enum km_err send_all(struct km_sp *sp, struct iovec *iov, size_t n_iov, int64_t deadline)
{
    while (n_iov > 0) {
        struct msghdr msg = {.msg_iov = iov, .msg_iovlen = n_iov};
        ssize_t n = sendmsg(sp->fd, &msg, MSG_NOSIGNAL | MSG_DONTWAIT);
        if (n < 0 && errno == EINTR)
            continue;
        if (n < 0 && errno == EAGAIN) {
            KM_TRY(wait_until_writable(sp, deadline));
            continue;
        }

        if (n < 0)
            return net_failure(sp, errno);

        for (size_t sent = (size_t)n; n_iov > 0;) {
            size_t part = MIN(sent, iov->iov_len);
            iov->iov_base = (uint8_t *)iov->iov_base + part;
            iov->iov_len -= part;
            sent -= part;
            if (iov->iov_len > 0)
                break;

            iov++;
            n_iov--;
        }
    }

    return KM_OK;
}

static enum km_err reserve(struct km_sp *sp, size_t size)
{
    if (size <= sp->cap)
        return KM_OK;

    uint8_t *buf = realloc(sp->buf, size);
    if (!buf)
        return KM_ERR_NOMEM;

    sp->buf = buf;
    sp->cap = size;
    return KM_OK;
}

/* Reads until `want` bytes of the message have arrived, and more only if `may_read_ahead`. */
static enum km_err receive_until(struct km_sp *sp, size_t want, bool may_read_ahead,
                                 int64_t deadline)
{
    size_t end = may_read_ahead ? sp->cap : want;

    while (sp->n_received < want) {
        KM_TRY(set_receive_timeout(sp, deadline));

        km_fork_barrier_suspend();
        ssize_t n = recv(sp->fd, sp->buf + sp->n_received, end - sp->n_received, 0);
        km_fork_barrier_resume();
        if (n < 0 && (errno == EINTR || errno == EAGAIN))
            continue;
        if (n <= 0)
            return net_failure(sp, n < 0 ? errno : 0);
        sp->n_received += (size_t)n;
    }

    return KM_OK;
}

enum km_err km_sp_send(struct km_sp *sp, const uint8_t *data, size_t len, int64_t deadline)
{
    assert(sp->state != KM_SP_DIALING);
    uint8_t header[KM_SP_LENGTH_LEN + KM_SP_ID_LEN];
    km_sp_put_length(header, KM_SP_ID_LEN + len);
    km_sp_put_id(header + KM_SP_LENGTH_LEN, ++sp->request_id);

    struct iovec iov[2] = {{header, sizeof(header)}, {(void *)data, len}};
    sp->n_received = 0;
    return send_all(sp, iov, len > 0 ? 2 : 1, deadline);
}

static enum km_err receive(struct km_sp *sp, size_t reply_max, bool may_read_ahead,
                           int64_t deadline, const uint8_t **ret, size_t *ret_len)
{
    uint8_t id[KM_SP_ID_LEN];

    KM_TRY(reserve(sp, BUF_MIN));

    KM_TRY(receive_until(sp, KM_SP_LENGTH_LEN, may_read_ahead, deadline));

    uint64_t len = km_sp_get_length(sp->buf);
    if (len < KM_SP_ID_LEN || len > KM_SP_ID_LEN + reply_max)
        return KM_ERR_PROTO;

    size_t whole = KM_SP_LENGTH_LEN + (size_t)len;
    KM_TRY(reserve(sp, whole));

    KM_TRY(receive_until(sp, whole, may_read_ahead, deadline));

    km_sp_put_id(id, sp->request_id);

    /* Refuse extra bytes and replies to other requests. */
    if (sp->n_received != whole || memcmp(sp->buf + KM_SP_LENGTH_LEN, id, KM_SP_ID_LEN) != 0)
        return KM_ERR_PROTO;

    *ret = sp->buf + KM_SP_LENGTH_LEN + KM_SP_ID_LEN;
    *ret_len = (size_t)len - KM_SP_ID_LEN;
    return KM_OK;
}

enum km_err km_sp_receive(struct km_sp *sp, size_t reply_max, int64_t deadline, const uint8_t **ret,
                          size_t *ret_len)
{
    return receive(sp, reply_max, true /* may_read_ahead */, deadline, ret, ret_len);
}

enum km_err km_sp_receive_first(struct km_sp *sp, size_t reply_max, int64_t deadline,
                                const uint8_t **ret, size_t *ret_len)
{
    KM_TRY(receive(sp, reply_max, false /* may_read_ahead */, deadline, ret, ret_len));
    sp->n_received = 0;
    return KM_OK;
}

enum km_err km_sp_receive_next(struct km_sp *sp, size_t reply_max, int64_t deadline,
                               const uint8_t **ret, size_t *ret_len)
{
    sp->n_received = 0;
    return receive(sp, reply_max, false /* may_read_ahead */, deadline, ret, ret_len);
}

int km_sp_wait_readable(const struct km_sp *first, const struct km_sp *second, int64_t deadline)
{
    struct pollfd fds[2] = {{.fd = first ? first->fd : -1, .events = POLLIN},
                            {.fd = second ? second->fd : -1, .events = POLLIN}};

    for (;;) {
        int64_t left = deadline - km_now_ms();
        km_fork_barrier_suspend();
        int n = poll(fds, 2, (int)MIN(MAX(left, 0), INT_MAX)); /* the loop handles EINTR */
        km_fork_barrier_resume();
        if (n > 0)
            return fds[0].revents != 0 ? 0 : 1;
        if (left <= 0)
            return -1;
    }
}

bool km_sp_is_idle(const struct km_sp *sp)
{
    /* Unlike recv, poll leaves the socket's error for the next receive to report. */
    return sp->fd >= 0 && poll(&(struct pollfd){.fd = sp->fd, .events = POLLIN}, 1, 0) <= 0;
}

unsigned km_sp_rtt_us(const struct km_sp *sp)
{
    struct tcp_info info = {.tcpi_min_rtt = 0};
    socklen_t len = sizeof(info);

    if (getsockopt(sp->fd, IPPROTO_TCP, TCP_INFO, &info, &len) != 0)
        return 0;
    return info.tcpi_min_rtt == UINT32_MAX ? 0 : info.tcpi_min_rtt; /* nothing measured yet */
}

void km_sp_set_waiting(const struct km_sp *sp, bool is_waiting)
{
    const struct linger linger = {.l_onoff = is_waiting};
    int idle_s = is_waiting ? KEEPALIVE_INTERVAL_S : KEEPALIVE_IDLE_S;

    (void)setsockopt(sp->fd, SOL_SOCKET, SO_LINGER, &linger, sizeof(linger));
    (void)setsockopt(sp->fd, IPPROTO_TCP, TCP_KEEPIDLE, &idle_s, sizeof(idle_s));
}

void km_sp_limit_ack_wait(const struct km_sp *sp, bool is_limited)
{
    unsigned ms = is_limited ? ACK_WAIT_MS + 2 * (km_sp_rtt_us(sp) / 1000) : 0;

    /* If this fails, the request's own timeout still applies. */
    (void)setsockopt(sp->fd, IPPROTO_TCP, TCP_USER_TIMEOUT, &ms, sizeof(ms));
}

void km_sp_close(struct km_sp *sp)
{
    if (km_sp_owns_fd(sp))
        close(sp->fd);
    free(sp->buf);
    *sp = KM_SP_CLOSED;
}

enum km_err km_sp_probe(const char *address, unsigned timeout_ms, struct km_error *error)
{
    const struct addrinfo hints = {.ai_socktype = SOCK_STREAM, .ai_flags = AI_NUMERICSERV};
    struct km_sp sp = KM_SP_CLOSED;
    struct addrinfo *found = NULL;
    char host[NI_MAXHOST];
    const char *port;

    if (!km_address_split(address, host, sizeof(host), &port) ||
        km_getaddrinfo(host, port, &hints, timeout_ms, &found) != 0)
        return km_fail(error, KM_ERR_NET, "cannot resolve the host name");

    const int64_t deadline_ms = km_now_ms() + timeout_ms;
    enum km_err err = km_sp_dial(&sp, found->ai_addr, found->ai_addrlen);
    while (!err && sp.state != KM_SP_OPEN) {
        struct pollfd event = {.fd = sp.fd, .events = km_sp_events(&sp)};
        int64_t left_ms = deadline_ms - km_now_ms();

        if (left_ms > 0 && poll(&event, 1, (int)left_ms) == 1)
            err = km_sp_advance(&sp);
        else
            err = KM_ERR_TIMEOUT;
    }

    if (err)
        km_error_set(error, "%s", sp.sys_errno ? strerror(sp.sys_errno) : km_err_text(err));
    km_sp_close(&sp);
    freeaddrinfo(found);
    return err;
}
