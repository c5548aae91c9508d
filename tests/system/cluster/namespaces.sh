# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2154 # uses the variables of tests/support/lib.sh
# Network namespaces for a cluster: one for each of the servers a, b and c, one for the test itself
# (x), and one for the switch that connects them. Source this file after lib.sh, and call
# enter_namespaces.

port=${KEYMOOT_NAMESPACES_PORT:-$test_port} # the inner run uses the outer run's ports
net=10.86.0
prefix=kmf$port

ns() { echo "$prefix$1"; }
in_switch() { ip netns exec "$prefix" "$@"; }
cluster_host() { echo "$net.$1"; }

# add_port NAME INTERFACE SWITCH_INTERFACE [OPTION...]: connects a namespace to the switch's.
add_port() {
    ip -n "$prefix" link add "$3" type veth peer name "$2" netns "$(ns "$1")"
    ip -n "$prefix" link set "$3" up
    ip -n "$(ns "$1")" link set "$2" "${@:4}" up

    # link_emulator.c forwards packets verbatim, so checksum offload must be off.
    ip netns exec "$(ns "$1")" ethtool -K "$2" tx off >/dev/null
}

create_namespaces() {
    local name i=0

    ip netns add "$prefix"
    ip -n "$prefix" link add br0 type bridge
    ip -n "$prefix" link set br0 up

    for name in a b c x; do
        i=$((i + 1))
        [ $name != x ] || i=100
        ip netns add "$(ns $name)"
        add_port $name eth0 "to-$name"
        ip -n "$prefix" link set "to-$name" master br0
        ip -n "$(ns $name)" addr add $net.$i/24 dev eth0
        ip -n "$(ns $name)" link set lo up
    done
}

delete_namespaces() {
    local name

    for name in $(ip netns list | awk -v p="^$prefix" '$1 ~ p {print $1}'); do
        ip netns del "$name"
    done
}

# enter_namespaces ARGUMENT...: creates the namespaces, runs this script again with the arguments
# in namespace x, and exits with its status. Returns only in that inner run. Exits with 77 if
# namespaces are not available.
enter_namespaces() {
    local tool status=0

    [ -z "${KEYMOOT_NAMESPACES_PORT:-}" ] || return 0
    [ "$(id -u)" = 0 ] || skip "needs root for network namespaces" || exit
    for tool in nft ethtool; do
        command -v $tool >/dev/null || skip "no $tool (contrib/install-deps test faults)" || exit
    done

    test_clean_up() { delete_namespaces; }
    delete_namespaces
    create_namespaces
    KEYMOOT_NAMESPACES_PORT=$port ip netns exec "$(ns x)" "$0" "$@" || status=$?
    exit $status
}
