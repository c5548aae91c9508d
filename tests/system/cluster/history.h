/* SPDX-License-Identifier: Apache-2.0
 *
 * The format of a history, which load.c writes and check_history.c checks. Each call is one
 * line:
 *
 *   OBJECT VERB START END VALUE OUTCOME
 *
 * START and END are nanoseconds on a common clock. OUTCOME is ok, refused (the call had no
 * effect) or unknown.
 */
#pragma once

/* The verbs and the meaning of their VALUE. */
#define HISTORY_VERBS(X)                                             \
    X(create)    /* a key is generated with a unique label */        \
    X(destroy)   /* the key is destroyed */                          \
    X(count)     /* VALUE objects were found with the key's label */ \
    X(use)       /* the key is used */                               \
    X(write)     /* VALUE is written to a data object */             \
    X(read)      /* VALUE was read from a data object */             \
    X(wrong_pin) /* a wrong PIN; VALUE 0: incorrect, 1: locked */    \
    X(locked)    /* the PIN was reported as locked */                \
    X(reset_pin) /* the SO sets a new PIN */
enum verb {
#define HISTORY_ENUM(name) VERB_##name,
    HISTORY_VERBS(HISTORY_ENUM)
#undef HISTORY_ENUM
        N_VERBS
};
enum outcome { OUTCOME_OK, OUTCOME_REFUSED, OUTCOME_UNKNOWN, N_OUTCOMES };

#define PIN_TRIES 10 /* wrong attempts that lock a PIN */
