/* SPDX-License-Identifier: Apache-2.0
 *
 * Emulates a faulty link by forwarding packets between two interfaces in both directions.
 *
 *   link_emulator INTERFACE INTERFACE [delay=MS] [jitter=MS] [duplicate=PERCENT] [corrupt=PERCENT]
 *                                     [loss=PERCENT]
 *
 * Jitter reorders packets. The number of affected packets is printed twice a second. Checksum
 * offload must be off at the senders (ethtool -K ... tx off). The program is single-threaded and
 * queues packets in a heap ordered by delivery time.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <linux/if_packet.h>
#include <net/ethernet.h>
#include <net/if.h>
#include <poll.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

enum {
    WAITING_MAX = 65536,
    PACKET_MAX = 2048,
    /* The Ethernet and IP headers are never corrupted, because the packet would not arrive. */
    HEADERS = 14 + 20
};

struct packet {
    uint64_t due_us;
    int to;
    unsigned len;
    uint8_t data[PACKET_MAX];
};
static struct packet *heap[WAITING_MAX];
static unsigned n_waiting;
static unsigned delay_ms;
static unsigned jitter_ms;
static unsigned duplicate;
static unsigned corrupt;
static unsigned loss;
static unsigned long n_affected;

static uint64_t now_us(void)
{
    struct timespec ts;
    clock_gettime(CLOCK_MONOTONIC, &ts);
    return (uint64_t)ts.tv_sec * 1000000 + (uint64_t)ts.tv_nsec / 1000;
}

static void push(const uint8_t *data, unsigned len, int to)
{
    struct packet *p = n_waiting < WAITING_MAX ? malloc(sizeof(*p)) : NULL;
    if (!p)
        return;

    p->due_us =
        now_us() + delay_ms * 1000 + (jitter_ms ? (unsigned)rand() % (jitter_ms * 1000) : 0);
    p->to = to;
    p->len = len;
    memcpy(p->data, data, len);

    unsigned at = n_waiting++;
    for (; at > 0 && heap[(at - 1) / 2]->due_us > p->due_us; at = (at - 1) / 2)
        heap[at] = heap[(at - 1) / 2];
    heap[at] = p;
}

static struct packet *pop(void)
{
    struct packet *first = heap[0];
    struct packet *last = heap[--n_waiting];
    unsigned at = 0;

    for (unsigned child; (child = 2 * at + 1) < n_waiting; at = child) {
        child += child + 1 < n_waiting && heap[child + 1]->due_us < heap[child]->due_us;
        if (heap[child]->due_us >= last->due_us)
            break;
        heap[at] = heap[child];
    }

    heap[at] = last;
    return first;
}

static int open_interface(const char *name)
{
    int fd = socket(AF_PACKET, SOCK_RAW, htons(ETH_P_ALL));
    struct sockaddr_ll at = {.sll_family = AF_PACKET,
                             .sll_protocol = htons(ETH_P_ALL),
                             .sll_ifindex = (int)if_nametoindex(name)};
    struct packet_mreq all = {.mr_ifindex = at.sll_ifindex, .mr_type = PACKET_MR_PROMISC};

    if (fd < 0 || !at.sll_ifindex || bind(fd, (struct sockaddr *)&at, sizeof(at)) != 0 ||
        setsockopt(fd, SOL_PACKET, PACKET_ADD_MEMBERSHIP, &all, sizeof(all)) != 0) {
        perror(name);
        exit(1);
    }

    return fd;
}

static void receive(int from, int to)
{
    uint8_t data[PACKET_MAX];
    struct sockaddr_ll sender;
    socklen_t sender_len = sizeof(sender);
    ssize_t n =
        recvfrom(from, data, sizeof(data), MSG_DONTWAIT, (struct sockaddr *)&sender, &sender_len);

    if (n <= 0 || sender.sll_pkttype == PACKET_OUTGOING)
        return;

    if ((unsigned)rand() % 100 < loss) {
        n_affected++;
        return;
    }

    bool is_corrupt = n > HEADERS && (unsigned)rand() % 100 < corrupt;
    bool is_duplicate = (unsigned)rand() % 100 < duplicate;
    if (is_corrupt)
        data[HEADERS + rand() % (n - HEADERS)] ^= (uint8_t)(1 << rand() % 8);

    for (int i = 0; i <= is_duplicate; i++)
        push(data, (unsigned)n, to);
    n_affected += is_corrupt || is_duplicate || delay_ms || jitter_ms;
}

int main(int argc, char **argv)
{
    static const struct {
        const char *name;
        unsigned *value;
    } settings[] = {{"delay", &delay_ms},
                    {"jitter", &jitter_ms},
                    {"duplicate", &duplicate},
                    {"corrupt", &corrupt},
                    {"loss", &loss}};

    for (int i = 3; i < argc; i++)
        for (unsigned j = 0; j < sizeof(settings) / sizeof(settings[0]); j++) {
            size_t len = strlen(settings[j].name);
            if (!strncmp(argv[i], settings[j].name, len) && argv[i][len] == '=')
                *settings[j].value = (unsigned)atoi(argv[i] + len + 1);
        }

    if (argc < 3)
        return 2;

    srand((unsigned)getpid());
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    struct pollfd ends[2] = {{open_interface(argv[1]), POLLIN, 0},
                             {open_interface(argv[2]), POLLIN, 0}};
    for (uint64_t reported_us = now_us();;) {
        uint64_t now = now_us();
        while (n_waiting > 0 && heap[0]->due_us <= now) {
            struct packet *p = pop();
            if (send(p->to, p->data, p->len, 0) < 0 && errno != ENETDOWN)
                perror("link_emulator: send");
            free(p);
        }

        if (now - reported_us > 500000) {
            printf("%lu\n", n_affected);
            fflush(stdout);
            reported_us = now;
        }

        uint64_t wait_us = n_waiting > 0 ? heap[0]->due_us - now : 200000;
        struct timespec wait = {0, (long)(wait_us < 200000 ? wait_us : 200000) * 1000};
        if (ppoll(ends, 2, &wait, NULL) > 0)
            for (int i = 0; i < 2; i++)
                if (ends[i].revents & (POLLIN | POLLERR)) /* reading clears an error */
                    receive(ends[i].fd, ends[1 - i].fd);
    }
}
