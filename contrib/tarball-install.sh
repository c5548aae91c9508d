#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# The binary tarball's install.sh. It installs or upgrades keymoot at the paths of the Debian
# packages, so that the guides apply, and sets up the users and the units as those packages do.
# It changes no configuration and no keys.
set -eu
top=$(cd "$(dirname "$0")" && pwd -P)

# The list of the installed files, relative to /usr.
FILES=share/keymoot/files

# This file exists from the start of a first installation until the units are enabled.
UNFINISHED=/usr/share/keymoot/unfinished

die() {
    echo "install.sh: $*" >&2
    exit 1
}

# refuse_if_found ARGUMENTS...: the arguments are those of find.
refuse_if_found() {
    found=$(find "$@" -print -quit)
    [ -z "$found" ] || die "a user other than root owns or can write $found;" \
        "unpack the tarball as root in a new directory from mktemp -d"
}

check_that_only_root_can_change_the_tree() {
    refuse_if_found "$top" \( ! -user 0 -o -perm /022 \)

    # In a sticky directory such as /tmp, other users cannot replace root's entries.
    parent=$top
    while [ "$parent" != / ]; do
        parent=$(dirname "$parent")
        refuse_if_found "$parent" -maxdepth 0 \( ! -user 0 -o -perm /022 ! -perm -1000 \)
    done
}

is_owned_by_dpkg() {
    dpkg-query --search /usr/bin/keymoot /usr/sbin/keymootd /usr/lib/keymoot/keymoot-pkcs11.so \
        2>/dev/null | grep -q .
}

# Renaming leaves the old file to the processes that use it.
install_file() {
    # `test -x` is always false on a file system that is mounted with noexec.
    mode=644
    [ -z "$(find "$top/$1" -perm -100)" ] || mode=755
    install -D -m $mode "$top/$1" "/usr/$1.new"
    mv -f "/usr/$1.new" "/usr/$1"
}

[ $# -eq 0 ] || die "this command takes no arguments; it installs keymoot in /usr"
[ -f "$top/$FILES" ] || die "$top/$FILES is missing; run this command in an unpacked tarball"
[ "$(id -u)" -eq 0 ] || die "only root can install in /usr; use sudo, or run $top/bin/keymoot"
check_that_only_root_can_change_the_tree

if is_owned_by_dpkg; then
    die "keymoot is installed from Debian packages; upgrade those, or remove them first"
elif [ -f /usr/$FILES ]; then
    grep -vxFf "$top/$FILES" /usr/$FILES | while read -r file; do rm -f "/usr/$file"; done
elif [ -e /usr/bin/keymoot ] || [ -e /usr/lib/keymoot/keymoot-pkcs11.so ]; then
    die "keymoot is installed in /usr, but not from a tarball; remove its packages first"
fi

# These two files come first, so that this command can be repeated after an interruption.
umask 022
[ -e /usr/bin/keymoot ] || install -D -m 644 /dev/null $UNFINISHED
install_file $FILES
while read -r file; do install_file "$file"; done <"$top/$FILES"
mkdir -p /etc/keymoot

if [ -d /run/systemd/system ]; then
    systemd-sysusers keymoot-server.conf keymoot-tools.conf
    systemd-tmpfiles --create keymoot-server.conf keymoot-tools.conf
    systemctl daemon-reload
    systemctl try-restart keymootd keymoot-agent keymoot-kmip keymoot-kms

    # An upgrade leaves disabled units disabled.
    if [ -e $UNFINISHED ]; then
        systemctl enable --quiet --now keymootd keymoot-renew.timer keymoot-backup.timer
        rm $UNFINISHED
    fi
else
    echo "systemd is not running, so no users were created and no units enabled."
fi

version=$(/usr/bin/keymoot --version)
echo "Installed $version in /usr."
