/* SPDX-License-Identifier: Apache-2.0
 *
 * SP pipes on sockets. Each pipe belongs to one of a few threads, which alone reads from it and
 * ends it; another thread accepts and deals the new ones out. A request costs three system calls:
 * to hear of it, to read it, to answer it. Sending is done by whoever has the answer, and goes on
 * in the pipe's thread where the socket does not take all of it at once. Events are edge-triggered,
 * so nothing is armed again.
 */
#define _GNU_SOURCE /* accept4 */
#include "server/net/listener.h"

#include "common/util/clock.h"
#include "common/wire/sp.h"
#include "server/util/thread.h"

#include <errno.h>
#include <netdb.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <time.h>
#include <unistd.h>

#define SMALL \
    2048 /* bytes of buffer that a pipe keeps: most requests, and a client's first TLS flight */
#define THREADS_PER_CORE 2 /* one alone gets too little of a core that others want, too */
#define THREADS_MAX 32
#define EVENTS_MAX 64
#define LOOK_NS 50000 /* a program on this machine has its next request sent by then */
#define SLEEPS 16

struct desk { /* one thread and its pipes */
    pthread_t thread;
    int epoll;
    unsigned sleeps; /* that come before it looks again */
};

struct km_listener {
    int socket, end;              /* `end`: an eventfd, readable when the threads are to end */
    struct km_listener_conf conf; /* without its strings */
    struct km_pipe_events events;
    void *arg;
    atomic_bool is_closing;
    pthread_t door; /* accepts */
    bool has_door;
    unsigned n_desks, turn;
    struct desk desks[THREADS_MAX];
};

struct km_pipe {
    atomic_int refs; /* the user's, and its thread's until on_end */
    int fd;
    void *arg;
    atomic_bool is_closed;

    /* its thread's */
    const struct km_listener *listener; /* there until on_end */
    const char *malformed;
    bool is_greeted;
    bool is_backlogged;
    uint8_t *in;
    size_t in_len, in_cap;

    /*   on_message        km_pipe_send          is out
     *   IDLE ------> TAKEN ------------> SENDING ------> IDLE     a message that comes meanwhile
     * ends the pipe */
    /* of the rest; held while the kernel copies, so that who has read our answer finds the pipe
     * IDLE */
    pthread_mutex_t lock;
    enum { IDLE, TAKEN, SENDING } state;
    uint8_t head[KM_SP_LENGTH_LEN + KM_PIPE_HEADER_MAX]; /* of what is being sent */
    struct iovec left[2];
};

/* --- lifetimes */

void km_pipe_unref(struct km_pipe *pipe)
{
    if (!pipe || atomic_fetch_sub(&pipe->refs, 1) != 1)
        return;

    close(pipe->fd);
    pthread_mutex_destroy(&pipe->lock);
    free(pipe->in);
    free(pipe);
}

void km_pipe_close(struct km_pipe *pipe)
{
    atomic_store(&pipe->is_closed, true);
    (void)shutdown(pipe->fd,
                   SHUT_RDWR); /* its thread hears of that, also if the other end was faster */
}

/* Takes the descriptor, also on failure. */
static struct km_pipe *pipe_new(const struct km_listener *listener, int fd)
{
    const int on = 1;
    struct km_pipe *pipe = calloc(1, sizeof(*pipe));
    uint8_t *in = malloc(SMALL);

    if (!pipe || !in) {
        free(pipe);
        free(in);
        close(fd);
        return NULL;
    }

    (void)setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on,
                     sizeof(on)); /* failure costs speed, nothing else */
    (void)setsockopt(fd, SOL_SOCKET, SO_KEEPALIVE, &on,
                     sizeof(on)); /* a program's machine may vanish without a word */
    atomic_init(&pipe->refs, 1);
    pipe->fd = fd;
    pipe->listener = listener;
    pipe->in = in;
    pipe->in_cap = SMALL;
    pthread_mutex_init(&pipe->lock, NULL);
    return pipe;
}

/* --- sending */

/* Sends what the socket takes; the kernel tells when it takes more. With the lock. */
static void push(struct km_pipe *pipe)
{
    while (pipe->left[0].iov_len + pipe->left[1].iov_len > 0) {
        struct msghdr msg = {.msg_iov = pipe->left, .msg_iovlen = 2};
        ssize_t n = sendmsg(pipe->fd, &msg, MSG_NOSIGNAL | MSG_DONTWAIT);
        if (n < 0 && errno == EINTR)
            continue;
        if (n < 0 && errno != EAGAIN)
            km_pipe_close(pipe);
        if (n < 0)
            return;

        for (int i = 0; i < 2; i++) {
            size_t taken = (size_t)n < pipe->left[i].iov_len ? (size_t)n : pipe->left[i].iov_len;
            pipe->left[i].iov_base = (uint8_t *)pipe->left[i].iov_base + taken;
            pipe->left[i].iov_len -= taken;
            n -= (ssize_t)taken;
        }
    }

    pipe->state = IDLE;
}

void km_pipe_send(struct km_pipe *pipe, const struct km_pipe_header *header, const uint8_t *frame,
                  size_t len)
{
    pthread_mutex_lock(&pipe->lock);
    km_sp_put_length(pipe->head, header->len + len);
    memcpy(pipe->head + KM_SP_LENGTH_LEN, header->bytes, header->len);
    pipe->left[0] = (struct iovec){pipe->head, KM_SP_LENGTH_LEN + header->len};
    pipe->left[1] = (struct iovec){(void *)(uintptr_t)frame, len};
    pipe->state = SENDING;
    push(pipe);
    pthread_mutex_unlock(&pipe->lock);
}

static void send_more(struct km_pipe *pipe)
{
    pthread_mutex_lock(&pipe->lock);
    if (pipe->state == SENDING)
        push(pipe);
    pthread_mutex_unlock(&pipe->lock);
}

/* --- receiving: the pipe's thread. False: the pipe is to end. */

static bool refuse(struct km_pipe *pipe, const char *why)
{
    pipe->malformed = why;
    return false;
}

static void drop_front(struct km_pipe *pipe, size_t n)
{
    memmove(pipe->in, pipe->in + n, pipe->in_len - n);
    pipe->in_len -= n;

    uint8_t *small = pipe->in_cap > SMALL && pipe->in_len <= SMALL ? malloc(SMALL) : NULL;
    if (!small)
        return;

    memcpy(small, pipe->in, pipe->in_len);
    free(pipe->in);
    pipe->in = small;
    pipe->in_cap = SMALL;
}

static bool make_room(struct km_pipe *pipe, size_t size)
{
    if (size <= pipe->in_cap)
        return true;

    uint8_t *grown = realloc(pipe->in, size);
    if (!grown)
        return false;

    pipe->in = grown;
    pipe->in_cap = size;
    return true;
}

/* The request ids: 32 bits each, the last one's top bit set (sp-request-reply-01). */
static bool read_header(struct km_pipe_header *header, const uint8_t *message, size_t len)
{
    for (size_t n = 4; n <= len && n <= KM_PIPE_HEADER_MAX; n += 4) {
        if (!(message[n - 4] & 0x80))
            continue;

        memcpy(header->bytes, message, n);
        header->len = n;
        return true;
    }

    return false;
}

static bool claim_turn(struct km_pipe *pipe)
{
    pthread_mutex_lock(&pipe->lock);
    bool is_idle = pipe->state == IDLE;
    if (is_idle && !pipe->listener->conf.needs_no_answer)
        pipe->state = TAKEN;

    pthread_mutex_unlock(&pipe->lock);
    return is_idle;
}

/* Gives the message at the front of the buffer, if it is whole. */
static bool give(struct km_pipe *pipe)
{
    struct km_pipe_header header;

    if (!pipe->is_greeted) {
        if (memcmp(pipe->in, km_sp_greeting_req,
                   pipe->in_len < KM_SP_GREETING_LEN ? pipe->in_len : KM_SP_GREETING_LEN) != 0)
            return refuse(pipe, "no greeting of an SP REQ socket");
        if (pipe->in_len < KM_SP_GREETING_LEN)
            return true;

        pipe->is_greeted = true;
        drop_front(pipe, KM_SP_GREETING_LEN);
    }

    if (pipe->in_len < KM_SP_LENGTH_LEN)
        return true;

    uint64_t len = km_sp_get_length(pipe->in);
    if (len > pipe->listener->conf.body_max + KM_PIPE_HEADER_MAX ||
        !make_room(pipe, KM_SP_LENGTH_LEN + (size_t)len))
        return refuse(pipe, "a message over the size limit");
    if (pipe->in_len < KM_SP_LENGTH_LEN + len)
        return true;
    if (!read_header(&header, pipe->in + KM_SP_LENGTH_LEN, (size_t)len) ||
        len - header.len > pipe->listener->conf.body_max)
        return refuse(pipe, "a message without a request id");
    if ((pipe->in_len > KM_SP_LENGTH_LEN + len && !pipe->listener->conf.needs_no_answer) ||
        !claim_turn(pipe))
        return refuse(pipe, "a second message before the first was answered");

    pipe->listener->events.on_message(pipe->arg, &header, pipe->in + KM_SP_LENGTH_LEN + header.len,
                                      (size_t)len - header.len);
    drop_front(pipe, KM_SP_LENGTH_LEN + (size_t)len);
    return true;
}

static bool give_all(struct km_pipe *pipe)
{
    size_t before;

    do {
        before = pipe->in_len;
        if (!give(pipe))
            return false;
    } while (pipe->in_len > 0 && pipe->in_len < before);

    return true;
}

/* `is_ending`: the other end has closed, behind what is to be read. */
static bool take_in(struct km_pipe *pipe, bool is_ending)
{
    for (;;) {
        size_t room = pipe->in_cap - pipe->in_len;
        ssize_t n = recv(pipe->fd, pipe->in + pipe->in_len, room, MSG_DONTWAIT);
        if (n < 0 && errno == EINTR)
            continue;
        if (n < 0 && errno == EAGAIN)
            return true;
        if (n <= 0 || atomic_load(&pipe->is_closed))
            return false;

        pipe->in_len += (size_t)n;
        if (!give_all(pipe))
            return false;
        if ((size_t)n < room && !is_ending)
            return true; /* that was all, and what comes now is another event */
    }
}

/* --- threads */

static void attend(const struct desk *desk, struct km_pipe *pipe, uint32_t events)
{
    if (events & EPOLLOUT)
        send_more(pipe);
    if (take_in(pipe, (events & (EPOLLRDHUP | EPOLLHUP | EPOLLERR)) != 0))
        return;

    (void)epoll_ctl(desk->epoll, EPOLL_CTL_DEL, pipe->fd, NULL);
    km_pipe_close(pipe);
    pipe->listener->events.on_end(pipe->arg, pipe->malformed);
    km_pipe_unref(pipe);
}

/* Who sleeps is woken late, and a program that signs one thing after another asks again at once: so
 * the next event is looked for. Where that was in vain it is not tried for a while. */
static int wait_for_events(struct desk *desk, struct epoll_event *events)
{
    struct timespec start;
    struct timespec now;
    int n = 0;

    if (desk->sleeps > 0) {
        desk->sleeps--;
        return epoll_wait(desk->epoll, events, EVENTS_MAX, -1);
    }

    clock_gettime(CLOCK_MONOTONIC, &start);
    do {
        n = epoll_wait(desk->epoll, events, EVENTS_MAX, 0);
        clock_gettime(CLOCK_MONOTONIC, &now);
    } while (n == 0 &&
             (now.tv_sec - start.tv_sec) * 1000000000 + now.tv_nsec - start.tv_nsec < LOOK_NS);

    if (n != 0)
        return n;

    desk->sleeps = SLEEPS;
    return epoll_wait(desk->epoll, events, EVENTS_MAX, -1);
}

bool km_pipe_is_backlogged(const struct km_pipe *pipe)
{
    return pipe->is_backlogged;
}

static void *sit(void *arg)
{
    struct desk *desk = arg;
    struct epoll_event events[EVENTS_MAX];

    for (;;) {
        int n = wait_for_events(desk, events);
        for (int i = 0; i < n; i++) {
            struct km_pipe *pipe = events[i].data.ptr;
            if (!pipe)
                return NULL;

            pipe->is_backlogged = n == EVENTS_MAX;
            attend(desk, pipe, events[i].events);
        }
    }
}

static void welcome(struct km_listener *listener, int fd, const struct sockaddr *from)
{
    const struct desk *desk = &listener->desks[listener->turn++ % listener->n_desks];
    struct km_pipe *pipe = pipe_new(listener, fd);

    if (!pipe)
        return;

    atomic_fetch_add(&pipe->refs, 1); /* its thread's */
    pipe->arg = listener->events.on_open(listener->arg, pipe, from);
    if (!pipe->arg) {
        km_pipe_unref(pipe);
        km_pipe_unref(pipe);
        return;
    }

    struct epoll_event event = {.events = EPOLLIN | EPOLLOUT | EPOLLRDHUP | EPOLLET,
                                .data.ptr = pipe};

    /* A fresh socket takes 8 bytes. */
    if (send(fd, km_sp_greeting_rep, KM_SP_GREETING_LEN, MSG_NOSIGNAL | MSG_DONTWAIT) !=
        KM_SP_GREETING_LEN)
        km_pipe_close(pipe);
    if (epoll_ctl(desk->epoll, EPOLL_CTL_ADD, fd, &event) == 0)
        return;

    pipe->listener->events.on_end(pipe->arg, NULL);
    km_pipe_unref(pipe);
}

static void *stand_at_the_door(void *arg)
{
    struct km_listener *listener = arg;
    int64_t next = km_now_ms() + KM_LISTENER_TICK_MS;

    while (!atomic_load(&listener->is_closing)) {
        int64_t now = km_now_ms();
        if (now >= next) {
            listener->events.on_tick(listener->arg);
            next = now + KM_LISTENER_TICK_MS;
        }

        struct pollfd at = {.fd = listener->socket, .events = POLLIN};
        if (poll(&at, 1, next > now ? (int)(next - now) : 0) <= 0)
            continue;

        struct sockaddr_storage from = {.ss_family = AF_UNSPEC};
        socklen_t len = sizeof(from);
        int fd = accept4(listener->socket, (struct sockaddr *)&from, &len, SOCK_CLOEXEC);
        if (fd >= 0)
            welcome(listener, fd, (struct sockaddr *)&from);
        else if (errno == EMFILE || errno == ENFILE || errno == ENOBUFS || errno == ENOMEM)
            (void)poll(NULL, 0, KM_LISTENER_TICK_MS); /* not at once */
    }

    return NULL;
}

/* --- listening */

int km_listen_on(const char *address, struct km_error *error)
{
    const int on = 1;
    char host[256];
    const char *port;
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM, .ai_flags = AI_PASSIVE | AI_NUMERICSERV},
                    *found = NULL;
    int gai = km_address_split(address, host, sizeof(host), &port)
                  ? getaddrinfo(host, port, &hints, &found)
                  : EAI_NONAME;

    if (gai != 0) {
        km_error_set(error, "%s: %s", address, gai_strerror(gai));
        return -1;
    }

    int fd = socket(found->ai_family, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
    if (fd < 0 || setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof(on)) != 0 ||
        bind(fd, found->ai_addr, found->ai_addrlen) != 0 || listen(fd, SOMAXCONN) != 0) {
        km_error_set(error, "%s: %s", address, strerror(errno));
        if (fd >= 0)
            close(fd);
        fd = -1;
    }

    freeaddrinfo(found);
    return fd;
}

static bool open_desk(struct km_listener *listener, const char *name)
{
    struct desk *desk = &listener->desks[listener->n_desks];
    struct epoll_event end = {.events = EPOLLIN, .data.ptr = NULL};

    desk->epoll = epoll_create1(EPOLL_CLOEXEC);
    if (desk->epoll >= 0 && epoll_ctl(desk->epoll, EPOLL_CTL_ADD, listener->end, &end) == 0 &&
        km_thread_start(&desk->thread, NULL, name, sit, desk)) {
        listener->n_desks++;
        return true;
    }

    if (desk->epoll >= 0)
        close(desk->epoll);
    return false;
}

unsigned km_listener_threads(void)
{
    long cores = sysconf(_SC_NPROCESSORS_ONLN);
    return cores < 2                                ? 2 * THREADS_PER_CORE
           : cores > THREADS_MAX / THREADS_PER_CORE ? THREADS_MAX
                                                    : (unsigned)cores * THREADS_PER_CORE;
}

enum km_err km_listener_open(const struct km_listener_conf *conf,
                             const struct km_pipe_events *events, void *arg,
                             struct km_listener **ret, struct km_error *error)
{
    struct km_listener *listener = calloc(1, sizeof(*listener));
    if (!listener) {
        km_error_set(error, "out of memory");
        return KM_ERR_NOMEM;
    }

    listener->conf = *conf;
    listener->conf.address = listener->conf.thread = NULL;
    listener->events = *events;
    listener->arg = arg;
    listener->end = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    listener->socket = km_listen_on(conf->address, error);

    bool is_open = listener->socket >= 0 && listener->end >= 0;
    while (is_open && listener->n_desks < conf->n_threads)
        is_open = open_desk(listener, conf->thread);
    listener->has_door =
        is_open && km_thread_start(&listener->door, NULL, "km-door", stand_at_the_door, listener);
    if (listener->has_door) {
        *ret = listener;
        return KM_OK;
    }

    if (listener->socket >= 0)
        km_error_set(error, "%s: no thread or no file descriptor is left", conf->address);
    km_listener_close(listener);
    return KM_ERR_NET;
}

void km_listener_stop(struct km_listener *listener)
{
    if (!listener->has_door)
        return;

    atomic_store(&listener->is_closing, true);
    (void)shutdown(listener->socket, SHUT_RDWR); /* wakes it */
    pthread_join(listener->door, NULL);
    listener->has_door = false;
}

void km_listener_close(struct km_listener *listener)
{
    const uint64_t one = 1;

    if (!listener)
        return;

    km_listener_stop(listener);
    if (listener->end >= 0)
        (void)!write(listener->end, &one, sizeof(one));

    for (unsigned i = 0; i < listener->n_desks; i++) {
        pthread_join(listener->desks[i].thread, NULL);
        close(listener->desks[i].epoll);
    }

    if (listener->socket >= 0)
        close(listener->socket);
    if (listener->end >= 0)
        close(listener->end);
    free(listener);
}
