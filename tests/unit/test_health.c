/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests of the health rules' thresholds that a real disk cannot cheaply reach.
 */
#include "common/health/rules.h"

#include "common/util/array.h"
#include "tests/unit/unit.h"

#define NO_FINDING KM_HEALTH_RULES

static void record(void *id, const struct km_finding *finding)
{
    *(enum km_health_id *)id = finding->id;
}

static void a_disk_needs_a_tenth_free_within_bounds(void **state)
{
    static const struct {
        uint64_t free_mib;
        uint64_t size_mib;
        enum km_health_id id;
    } rows[] = {
        {63, 50'000, KM_HEALTH_DISK_FULL},       {64, 50'000, KM_HEALTH_DISK_LOW},
        {1023, 2000, KM_HEALTH_DISK_LOW},        {1024, 2000, NO_FINDING},
        {4999, 50'000, KM_HEALTH_DISK_LOW},      {5000, 50'000, NO_FINDING},
        {10'239, 1'000'000, KM_HEALTH_DISK_LOW}, {10'240, 1'000'000, NO_FINDING},
        {1023, 0, KM_HEALTH_DISK_LOW},           {1024, 0, NO_FINDING},
    };

    (void)state;
    for (size_t i = 0; i < KM_COUNT(rows); i++) {
        enum km_health_id id = NO_FINDING;

        km_health_check_disk(&(struct km_findings){record, &id}, "a", rows[i].free_mib << 20,
                             rows[i].size_mib << 20);
        assert_int_equal(id, rows[i].id);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_disk_needs_a_tenth_free_within_bounds),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
