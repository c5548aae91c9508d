# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2016 # apt and the inner shell expand the quoted variables
# Minimal Debian roots, which are created once and kept for later runs. The caller must be root.

# Prints the Debian mirror that apt uses on this machine.
debian_mirror() {
    apt-get indextargets --format '$(SITE) $(COMPONENT)' 'Created-By: Packages' |
        awk '$2 == "main" && $1 !~ /security|backports/ && !found++ {print $1}' | grep . && return
    echo "no Debian mirror is configured for apt; add one and run apt-get update" >&2
    return 1
}

# debian_root_create PREFIX VERSION SUITE PACKAGE,...: creates the root PREFIX-VERSION unless it
# exists, and removes its other versions.
debian_root_create() {
    local prefix=$1 root=$1-$2 suite=$3 packages=$4
    local mirror

    flock 9
    [ ! -f "$root/.complete" ] || return 0

    mirror=$(debian_mirror) || return
    rm -rf --one-file-system "$prefix"-*
    unshare --mount debootstrap --variant=minbase --include="$packages" "$suite" "$root" \
        "$mirror" >"$prefix.log" 2>&1 || {
        tail "$prefix.log" >&2
        return 1
    }
    if [ -f /etc/apt/apt.conf.d/99proxy ]; then
        cp /etc/apt/apt.conf.d/99proxy "$root/etc/apt/apt.conf.d/"
    fi
    : >"$root/.complete"
} 9>"$1.lock"

# debian_root_run ROOT COMMAND...: runs a command in the root, with this machine's network. The
# mount and PID namespaces ensure that no mount or process is left behind. It uses pivot_root,
# because a test that returns to this mount namespace with setns(2) would leave a chroot.
debian_root_run() {
    cp /etc/resolv.conf "$1/etc/resolv.conf" 2>/dev/null || true
    unshare --mount --pid --kill-child sh -ec '
        root=$1
        shift
        mount --bind "$root" "$root"
        mount -t proc proc "$root/proc"
        mount --rbind /dev "$root/dev"
        mount -t tmpfs tmpfs "$root/tmp"
        cd "$root"
        pivot_root . .
        umount --lazy .
        cd /
        exec env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LANG=C.UTF-8 "$@"
    ' sh "$@"
}
