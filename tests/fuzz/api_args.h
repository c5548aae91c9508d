/* SPDX-License-Identifier: Apache-2.0
 *
 * Call arguments, generated from the fuzz input. About one choice in 32 is invalid, so most
 * calls get past argument validation. Buffers are valid until args_end().
 */
#pragma once

#include "tests/fuzz/api_calls.h"

#include <stdbool.h>
#include <string.h>

#define COUNT(array) (sizeof(array) / sizeof((array)[0]))
#define SESSIONS 6
#define OBJECTS 24
/* Exceeds every limit. The module must reject this length before it reads the data. */
#define HUGE (1UL << 40)

/* Starts reading from `data`, which is borrowed. */
void args_begin(const uint8_t *data, size_t len);
/* True until the input is exhausted. */
bool args_left(void);

/* Returns the next input byte, or 0 at the end. */
uint8_t take(void);
/* Returns the next input byte modulo `n`. */
size_t take_below(size_t n);
/* Returns a boundary value or an arbitrary number. */
CK_ULONG take_ulong(void);
/* True for one input byte in 32. Selects an invalid or unusual argument. */
bool rarely(void);

/* Returns an input buffer of exactly `len` bytes, so that a sanitizer detects an overread. */
uint8_t *bytes(size_t len);
/* Returns an output buffer of `len` bytes, followed by guard bytes. */
uint8_t *writable(size_t len);
/* True if the current call should allocate no more buffers. */
bool args_are_full(void);
/* Frees the current call's buffers. Aborts if a guard byte was overwritten. */
void args_end(void);

struct in {
    CK_BYTE *p;
    CK_ULONG len;
};
/* Returns input data, which may be empty or NULL with any length. `can_be_huge` also allows the
 * length HUGE, for functions that must enforce a maximum before reading. */
struct in data(bool can_be_huge);

struct out {
    CK_BYTE *p;
    CK_ULONG len;
    CK_ULONG capacity;
    CK_ULONG *len_p;
};
/* Returns an output buffer, NULL for a length query, or the buffer of `over` for in-place use. */
struct out output(const struct in *over);
/* Returns a pointer to `o->len`, or occasionally NULL. */
CK_ULONG *len_of(struct out *o);
/* Aborts if a successful call reports more output than the buffer holds. */
void check_out(CK_RV rv, const struct out *o);

extern CK_SESSION_HANDLE sessions[SESSIONS];
extern size_t main_session; /* index of the session that most calls use */
extern CK_OBJECT_HANDLE objects[OBJECTS];

/* Return a handle from the arrays above, or occasionally an arbitrary number. */
CK_SESSION_HANDLE session(void);
CK_OBJECT_HANDLE object(void);
/* Returns a place in `objects` for a new handle, or occasionally NULL. */
CK_OBJECT_HANDLE *new_object_slot(void);

/* Keys that exist for every input. */
enum permanent { AES, SECRET, EC_PUBLIC, EC_PRIVATE, RSA_PUBLIC, RSA_PRIVATE, N_PERMANENT };
extern CK_OBJECT_HANDLE permanent[N_PERMANENT];

/* Returns a mechanism and a key that usually suit the operation `what`: 'E' (encrypt), 'D'
 * (decrypt), 'S' (sign), 'V' (verify) or 'G' (digest). */
CK_MECHANISM *suitable_mechanism(char what, CK_OBJECT_HANDLE *ret_key);
/* Returns any mechanism with any parameter, or occasionally NULL. */
CK_MECHANISM *any_mechanism(void);
/* Usually returns a copy of `mech`, and otherwise any_mechanism(). */
CK_MECHANISM *mechanism_or_any(CK_MECHANISM mech);

struct attrs {
    CK_ATTRIBUTE *p;
    CK_ULONG n;
};
/* Returns a random template, nested up to `depth`. With `is_read`, its values are output
 * buffers. */
struct attrs any_attrs(bool is_read, unsigned depth);
/* Returns a copy of `base` in exactly sized buffers, sometimes with more attributes or shortened
 * values. */
struct attrs template_from(const CK_ATTRIBUTE *base, CK_ULONG n);
#define TEMPLATE_FROM(base) template_from(base, COUNT(base))

extern CK_BYTE p256[10];

/* Calls one of the 20 message-based functions (api_calls_v3.c). */
CK_RV call_message(unsigned which);
/* Runs one of the 4 message-based operations as a sequence of calls. */
CK_RV call_messages(unsigned which);
/* Calls one of the 16 other functions of PKCS#11 3.0 and 3.2. */
CK_RV call_v3(unsigned which, CK_OBJECT_HANDLE wrapping);
