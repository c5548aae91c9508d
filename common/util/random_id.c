/* SPDX-License-Identifier: Apache-2.0
 *
 * Random ids for clients. arc4random would need glibc 2.36, and aborts the application if it has no
 * source of randomness. In that case this id comes from the pid, time and a counter. Any thread.
 */
#include "common/util/random_id.h"

#include "common/util/clock.h"

#include <sys/random.h>
#include <unistd.h>

uint64_t km_random_id(void)
{
    static _Atomic uint64_t n_fallbacks;
    uint64_t id;

    if (getrandom(&id, sizeof(id), 0) == sizeof(id) && id != 0)
        return id;

    return ((uint64_t)getpid() << 40) + (uint64_t)km_now_us() + n_fallbacks++;
}
