/* SPDX-License-Identifier: Apache-2.0
 *
 * Passes the chunks of a file through a list of stages, on several threads. Each thread takes one
 * chunk at a time through all stages, so memory is bounded and a chunk stays in its core's cache.
 */
#pragma once

#include "common/util/error.h"

#include <stddef.h>
#include <stdint.h>
#include <sys/types.h>

#define PIPELINE_STAGES_MAX 4

struct pipeline;

/* The start of the caller's structure for a chunk. */
struct pipeline_chunk {
    struct pipeline *pipeline;
    uint64_t number; /* from 0 */
    bool is_last;    /* the first stage sets it */
};

/* The first and the last stage must be ordered. */
struct pipeline_stage {
    enum km_err (*run)(void *arg, struct pipeline_chunk *chunk, struct km_error *error);
    bool is_ordered; /* it gets one chunk at a time, in their order */
};

/* Runs the stages until the last chunk has passed them. A chunk that fails skips its later stages.
 * The last stage then gets all chunks before it and none after it, and its error is returned.
 * `chunk_size` is the size of the caller's structure, which is wiped in the end. Errors:
 * KM_ERR_NOMEM, KM_ERR_IO, those of the stages. */
enum km_err pipeline_run(const struct pipeline_stage *stages, size_t n_stages, size_t chunk_size,
                         void *arg, struct km_error *error) KM_CHECKED;

/* As km_file_read_all, for the first stage. It stops waiting for input, and fails, once an earlier
 * chunk has failed. */
ssize_t pipeline_read(const struct pipeline_chunk *chunk, int fd, void *data, size_t len);
