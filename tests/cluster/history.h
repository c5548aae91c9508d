/* SPDX-License-Identifier: Apache-2.0
 *
 * A history: what programs asked of a cluster and what they heard, a line "OBJECT VERB START END
 * VALUE HEARD" for each call. Times are in ns of one clock; HEARD is ok, no (refused, not done) or
 * lost (nobody knows). load.c writes it, explain.c judges it.
 */
#ifndef KM_TESTS_HISTORY_H
#define KM_TESTS_HISTORY_H

/* verb, what VALUE is */
#define HISTORY_VERBS(X)                                           \
    X(create)    /* a key is generated under a label of its own */ \
    X(destroy)   /* it is destroyed */                             \
    X(count)     /* VALUE objects were found under the label */    \
    X(use)       /* the key is used */                             \
    X(write)     /* VALUE is written to a data object */           \
    X(read)      /* VALUE was read from it */                      \
    X(wrong_pin) /* a wrong PIN; VALUE 0: incorrect, 1: locked */  \
    X(reset_pin) /* the SO sets a new PIN */
enum verb {
#define HISTORY_ENUM(name) VERB_##name,
    HISTORY_VERBS(HISTORY_ENUM)
#undef HISTORY_ENUM
        N_VERBS
};
enum heard { HEARD_ok, HEARD_no, HEARD_lost, N_HEARD };

#define PIN_TRIES 10 /* wrong ones, then it is locked */

#endif
