/* SPDX-License-Identifier: Apache-2.0
 *
 * Tells a person what a command is waiting for. It does nothing unless km_terminal_open was called
 * and standard error is a terminal, and nothing on other threads than the main one.
 */
#pragma once

#include <stdbool.h>

/* Prints "waiting for" and the formatted text, if the rest of the enclosing block takes more than a
 * second. Of nested waits, the outermost counts. The block may prompt only with the echo off. */
#define KM_WAITING_FOR(...) \
    __attribute__((cleanup(km_wait_end), unused)) bool is_timed = km_wait_begin(__VA_ARGS__)

/* Prints the message at once, before a program that may ask questions. */
void km_wait_announce(const char *what);

/* For KM_WAITING_FOR. Returns true if it has started the timer. */
bool km_wait_begin(const char *format, ...) __attribute__((format(printf, 1, 2)));

/* For KM_WAITING_FOR. Stops the timer. */
void km_wait_end(const bool *is_timed);
