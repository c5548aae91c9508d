/* SPDX-License-Identifier: Apache-2.0
 *
 * Collects the samples of one scrape as a kmw.MetricsReply, and writes such a reply in Prometheus's
 * text format. One thread at a time.
 */
#pragma once

#include "common/util/arena.h"
#include "common/wire/wire.pb-c.h"

#include <stdio.h>

/* Names and values of labels, in turns: KM_LABELS("zone", zone, "member", name). */
#define KM_LABELS(...) ((const char *const[]){__VA_ARGS__, NULL})

struct km_samples {
    struct km_arena *arena; /* borrowed; holds everything that `reply` points to */
    Kmw__MetricsReply reply;
    bool has_failed; /* out of memory, so `reply` is incomplete and must be discarded */
};

/* Initializes an empty collection. It needs no cleanup besides that of `arena`. */
void km_samples_init(struct km_samples *samples, struct km_arena *arena);

/* Begins the family keymoot_`name`. `type` ("counter", "gauge" or "histogram") and `help` must be
 * static. */
void km_samples_begin(struct km_samples *samples, const char *name, const char *type,
                      const char *help);

/* Adds a sample to the latest family. `labels` comes from KM_LABELS or is NULL. The names must be
 * static; the values are copied and must satisfy km_is_printable. */
void km_samples_add(struct km_samples *samples, const char *const *labels, double value);

/* As km_samples_add, for the part of a histogram whose name ends in `suffix`, such as "_sum". */
void km_samples_add_part(struct km_samples *samples, const char *suffix, const char *const *labels,
                         double value);

/* Adds a gauge that has one sample without labels. */
void km_samples_gauge(struct km_samples *samples, const char *name, const char *help, double value);

/* Adds a counter that has one sample without labels. */
void km_samples_counter(struct km_samples *samples, const char *name, const char *help,
                        double value);

/* Writes `reply` to `out` in Prometheus's text format, version 0.0.4. */
void km_samples_print(const Kmw__MetricsReply *reply, FILE *out);
