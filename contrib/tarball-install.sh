#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# The binary tarball's install.sh. It installs or upgrades keymoot at the paths of the Debian
# packages, so that the guides apply, and sets up the users and the units as those packages do.
# It changes no configuration and no keys.
set -eu
top=$(cd "$(dirname "$0")" && pwd)

# The list of the installed files, relative to /usr.
FILES=share/keymoot/files

die() {
    echo "install.sh: $*" >&2
    exit 1
}

# Renaming leaves the old file to the processes that use it.
install_file() {
    mode=644
    [ ! -x "$top/$1" ] || mode=755
    install -D -m $mode "$top/$1" "/usr/$1.new"
    mv -f "/usr/$1.new" "/usr/$1"
}

[ $# -eq 0 ] || die "this command takes no arguments; it installs keymoot in /usr"
[ -f "$top/$FILES" ] || die "$top/$FILES is missing; run this command in an unpacked tarball"
[ "$(id -u)" -eq 0 ] || die "only root can install in /usr; use sudo, or run $top/bin/keymoot"

is_upgrade=
if [ -f /usr/$FILES ]; then
    is_upgrade=yes
    grep -vxFf "$top/$FILES" /usr/$FILES | while read -r file; do rm -f "/usr/$file"; done
elif [ -e /usr/bin/keymoot ] || [ -e /usr/lib/keymoot/keymoot-pkcs11.so ]; then
    die "keymoot is installed in /usr, but not from a tarball; remove its packages first"
fi

# The list comes first, so that this command can be repeated after an interruption.
umask 022
install_file $FILES
while read -r file; do install_file "$file"; done <"$top/$FILES"
mkdir -p /etc/keymoot

if [ -d /run/systemd/system ]; then
    systemd-sysusers keymoot-server.conf keymoot-tools.conf
    systemd-tmpfiles --create keymoot-server.conf keymoot-tools.conf
    systemctl daemon-reload
    systemctl try-restart keymootd keymoot-agent keymoot-kmip keymoot-kms

    # An upgrade leaves disabled units disabled.
    [ -n "$is_upgrade" ] ||
        systemctl enable --quiet --now keymootd keymoot-renew.timer keymoot-backup.timer
else
    echo "systemd is not running, so no users were created and no units enabled."
fi

echo "Installed $(/usr/bin/keymoot --version) in /usr."
