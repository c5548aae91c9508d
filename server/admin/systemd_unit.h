/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads keymootd.service, and confines this process as systemd would confine the server, so that
 * `keymoot hsm check` meets the same limits. Call these functions before the process has threads.
 */
#pragma once

#include "common/util/error.h"

#include <jansson.h>
#include <stdbool.h>

/* What a library needs in order to reach a USB device. libusb watches for devices over netlink. */
#define KM_UNIT_USB_LINES              \
    "[Service]\n"                      \
    "PrivateDevices=no\n"              \
    "DeviceAllow=char-usb_device rw\n" \
    "RestrictAddressFamilies=AF_NETLINK\n"

struct km_unit {
    json_t *settings;  /* of [Service]: each name has an array of its values, in order */
    json_t *groups;    /* each group of system calls, such as "@mount", has an array of members */
    bool limits_files; /* false if the unit's paths do not apply to this installation */
};

/* Reads the unit in `path`, and the drop-ins in the directory `path`.d. Without `path`, it reads
 * the installed keymootd.service or, if there is none, the one of this release. Errors: KM_ERR_IO;
 * KM_ERR_NOT_FOUND if this machine has no systemd. Free `ret` in any case. */
enum km_err km_unit_read(const char *path, struct km_unit *ret, struct km_error *error) KM_CHECKED;

/* Adds the settings in `text`, as a drop-in would. */
void km_unit_add(struct km_unit *unit, const char *text);

/* Permanently limits the system calls, address families, executable memory and writable files and
 * devices of this process and its children. Errors: KM_ERR_UNSUPPORTED. */
enum km_err km_unit_enter(const struct km_unit *unit, struct km_error *error) KM_CHECKED;

/* Frees the contents of `unit`. */
void km_unit_fini(struct km_unit *unit);
