/* SPDX-License-Identifier: Apache-2.0
 *
 * The large system headers that most files use. Parsing them for each file is slow, so
 * with --enable-precompiled-headers, the compiler reads this file once and puts it before every
 * source file. Each file must still include what it uses, as clang-tidy and the packages' build
 * check. Add no header of keymoot, because nothing is recompiled when this file's includes change.
 */
#define _GNU_SOURCE

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <limits.h>
#include <openssl/err.h>
#include <openssl/evp.h>
#include <openssl/pem.h>
#include <openssl/x509v3.h>
#include <protobuf-c/protobuf-c.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>
