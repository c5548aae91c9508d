# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2016 # the inner shells expand the quoted variables
# Debian hosts for tests: containers that boot systemd, on a bridge without a route to anywhere
# else. The caller must be root, and needs the packages of `contrib/install-deps root`.
#
#     hosts_start bookworm                  also sets a trap on EXIT that calls hosts_stop
#     hosts_download ./*.deb nginx          lets the hosts install these without a mirror
#     host_boot a 1                         boots the host "a" with the address 192.0.2.1
#     host_copy a /root ./*.deb
#     host_run a sh -c 'apt-get install -y ./*.deb'
#
# All hosts, their file systems (overlays in memory) and the bridge are inside the namespaces of one
# process, which dies with the calling shell. Child processes can use the hosts too: they inherit
# $HOSTS_DIR and source this file. KEYMOOT_HOST_ROOT is the prefix of the cached roots' paths.

# shellcheck source=tests/support/debian-root.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../support/debian-root.sh"

hosts_packages=systemd,systemd-sysv,dbus,iproute2,procps,ca-certificates
hosts_network=192.0.2
hosts_timeout_s=300

# hosts_wait COMMAND...: polls until the command succeeds.
hosts_wait() {
    local end=$((SECONDS + hosts_timeout_s))

    until "$@" >/dev/null 2>&1; do
        if [ $SECONDS -ge $end ]; then
            echo "timed out after $hosts_timeout_s s waiting for: $*" >&2
            return 1
        fi
        sleep 0.2
    done
}

# hosts_exec_in_cgroup NAME COMMAND...: replaces a background shell with the command.
hosts_exec_in_cgroup() {
    mkdir -p "$HOSTS_DIR/cgroup/$1" && echo $BASHPID >"$HOSTS_DIR/cgroup/$1/cgroup.procs" &&
        exec "${@:2}"
}

# hosts_start SUITE: prepares for hosts with that release of Debian, bookworm or trixie.
hosts_start() {
    local suite=$1
    local prefix=${KEYMOOT_HOST_ROOT:-/var/tmp/keymoot-host}-$suite
    local version cgroups

    cgroups=$(findmnt -nft cgroup2 -o TARGET) || {
        echo "cannot boot hosts: systemd needs a mounted cgroup2 file system" >&2
        return 1
    }

    version=$(sha256sum <<<"$hosts_packages" | cut -c1-12)
    debian_root_create "$prefix" "$version" "$suite" "$hosts_packages" || return
    if [ "$suite" = bookworm ]; then
        echo "deb $(debian_mirror) bookworm-backports main" \
            >"$prefix-$version/etc/apt/sources.list.d/backports.list"
    fi

    HOSTS_DIR=$(mktemp -d "${TMPDIR:-/tmp}/keymoot-hosts.XXXXXX")
    export HOSTS_DIR
    trap hosts_stop EXIT
    trap 'exit 130' INT TERM
    ln -s "$prefix-$version" "$HOSTS_DIR/root"
    cgroups+=$(sed -n 's/^0:://p' /proc/self/cgroup)/${HOSTS_DIR##*/}
    mkdir "$cgroups" || return
    ln -s "$cgroups" "$HOSTS_DIR/cgroup"

    # The hosts see only their own cgroups, and only version 2, whatever this machine has mounted.
    hosts_exec_in_cgroup . setpriv --pdeathsig KILL \
        unshare --net --mount --cgroup --pid --mount-proc --kill-child bash -ec '
        umount --lazy /sys/fs/cgroup
        mount -t cgroup2 cgroup2 /sys/fs/cgroup
        mount -t tmpfs tmpfs /run
        ip link set lo up
        ip link add hosts up type bridge
        : >"$HOSTS_DIR/ready"
        sleep infinity &
        wait
    ' </dev/null >"$HOSTS_DIR/log" 2>&1 &
    hosts_holder=$!
    hosts_wait test -e "$HOSTS_DIR/ready" && pgrep -P $hosts_holder >"$HOSTS_DIR/pid"
}

# Kills all hosts and removes their traces. A test that sets its own trap on EXIT must call this.
hosts_stop() {
    [ -d "${HOSTS_DIR:-}" ] || return 0

    if [ -s "$HOSTS_DIR/pid" ]; then
        kill -KILL "$(cat "$HOSTS_DIR/pid")" 2>/dev/null || true
        wait "$hosts_holder" 2>/dev/null || true
    fi
    if [ -e "$HOSTS_DIR/cgroup" ]; then
        hosts_wait find "$(readlink "$HOSTS_DIR/cgroup")" -depth -type d -delete
    fi
    rm -rf "$HOSTS_DIR"
}

# hosts_download PACKAGE_OR_FILE...: downloads the packages, the dependencies of the .deb files, and
# what they recommend, into apt's cache in the root. Call it before host_boot.
hosts_download() (
    local root
    local wanted=()

    root=$(readlink "$HOSTS_DIR/root")
    exec 9>"${root%-*}.lock"
    flock 9

    mkdir -p "$root/var/tmp/download"
    trap 'rm -rf "$root/var/tmp/download"' EXIT
    for package in "$@"; do
        if [[ $package == *.deb ]]; then
            cp "$package" "$root/var/tmp/download/" || return
            package=/var/tmp/download/${package##*/}
        fi
        wanted+=("$package")
    done

    debian_root_run "$root" sh -ec '
        apt-get update -qq
        apt-get install -qq --download-only "$@"
    ' sh "${wanted[@]}"
)

# hosts_enter COMMAND...: runs a command in the namespaces that contain the bridge and the hosts.
hosts_enter() { nsenter --target "$(cat "$HOSTS_DIR/pid")" --all "$@"; }

# host_boot NAME NUMBER: boots a new host with the address 192.0.2.NUMBER, and waits until systemd
# has started its units.
host_boot() {
    local name=$1 address=$hosts_network.$2

    hosts_enter sh -ec '
        name=$1 address=$2 dir=/run/hosts/$1
        mkdir -p "$dir/upper" "$dir/work" "$dir/root"
        mount -t overlay overlay "$dir/root" \
            -o "lowerdir=$HOSTS_DIR/root,upperdir=$dir/upper,workdir=$dir/work"
        echo "$name" >"$dir/root/etc/hostname"
        printf "127.0.0.1 localhost\n%s %s\n" "$address" "$name" >"$dir/root/etc/hosts"
        : >"$dir/root/etc/resolv.conf"
        systemd-id128 new >"$dir/root/etc/machine-id"

        ip netns add "$name"
        ip link add "to-$name" master hosts type veth peer name eth0 netns "$name"
        ip -n "$name" address add "$address/24" dev eth0
        ip -n "$name" link set eth0 up
        ip -n "$name" link set lo up
    ' sh "$name" "$address" || return

    host_power_on "$name"
    hosts_wait host_has_booted "$name" && return
    cat "$HOSTS_DIR/$name.console" >&2
    return 1
}

# host_power_on NAME: starts the host's systemd, and does not wait for it.
host_power_on() {
    local name=$1

    hosts_enter ip link set "to-$name" up || return

    # By default, systemd-nspawn forbids Landlock, which the sandbox of an HSM's library needs, and
    # bpf, without which systemd does not enforce a unit's restrictions on devices.
    hosts_exec_in_cgroup "$name" nsenter --target "$(cat "$HOSTS_DIR/pid")" --all sh -ec '
        echo $$ >"/run/hosts/$1/pid"
        exec systemd-nspawn --boot --directory "/run/hosts/$1/root" --machine "$1" \
            --network-namespace-path "/run/netns/$1" --register no --keep-unit --link-journal no \
            --resolv-conf off --timezone off --console read-only \
            --capability CAP_IPC_LOCK,CAP_NET_ADMIN --system-call-filter bpf \
            --system-call-filter "landlock_create_ruleset landlock_add_rule landlock_restrict_self"
    ' sh "$name" </dev/null >"$HOSTS_DIR/$name.console" 2>&1 &
    disown
}

# host_power_off NAME: kills all processes of the host. Its files stay, and its peers get no notice.
host_power_off() {
    hosts_enter sh -ec '
        ip link set "to-$1" down
        kill -KILL "$(pgrep --exact systemd --parent "$(cat "/run/hosts/$1/pid")")"
    ' sh "$1" || return
    hosts_wait find "$HOSTS_DIR/cgroup/$1" -depth -type d -delete
}

host_has_booted() { [[ $(host_run "$1" systemctl is-system-running) =~ ^(running|degraded)$ ]]; }

# host_run NAME COMMAND...: runs a command on the host, as root in /root, with a clean environment.
host_run() {
    hosts_enter sh -ec '
        init=$(pgrep --exact systemd --parent "$(cat "/run/hosts/$1/pid")")
        shift
        exec nsenter --target "$init" --all env --ignore-environment --chdir /root HOME=/root \
            PATH=/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 DEBIAN_FRONTEND=noninteractive "$@"
    ' sh "$@"
}

# host_copy NAME DIRECTORY FILE...: copies files of this machine to a directory of the host.
host_copy() {
    local file

    for file in "${@:3}"; do
        host_run "$1" install -D -m "$(stat -Lc %a "$file")" /dev/null "$2/${file##*/}" &&
            host_run "$1" tee "$2/${file##*/}" <"$file" >/dev/null || return
    done
}
