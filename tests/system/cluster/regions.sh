# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2154,SC2034 # shares variables with tests/support/lib.sh
# A cluster with default settings in three regions: a, b and c. Each is a namespace with one server
# and the applications that use it. Each pair of regions has a link of its own, through
# link_emulator.c. The script itself reaches every server without delay.
. "$(dirname "${BASH_SOURCE[0]}")/namespaces.sh"

c=$scratch/c
cluster_client_extra=
cluster_election_ms=
cluster_launcher() { echo "ip netns exec $(ns "$1")"; }

address_of() { cluster_host "$(tr abc 123 <<<"$1")"; }

# add_route FROM TO: makes FROM send its packets for TO through their link. Both ends have the same
# hardware address, so that no ARP request adds a round trip.
add_route() {
    add_port "$1" "to-$2" "$1-$2" address 02:00:00:00:00:01 arp off
    ip -n "$(ns "$1")" route add "$(address_of "$2")" dev "to-$2" src "$(address_of "$1")"
}

# enter_regions ARGUMENT...: see enter_namespaces.
enter_regions() {
    local pair

    enter_namespaces "$@"
    for pair in ab ac bc; do
        add_route "${pair:0:1}" "${pair:1}"
        add_route "${pair:1}" "${pair:0:1}"
    done
}

# link_regions ONE OTHER ROUND_TRIP_MS [SETTING...]: starts or replaces their link. It lasts until
# the calling shell exits.
link_regions() {
    local pid_file=$scratch/link.$1$2.pid

    if [ -s "$pid_file" ] && grep -qsx link_emulator "/proc/$(cat "$pid_file")/comm"; then
        kill "$(cat "$pid_file")"
    fi
    ip netns exec "$prefix" "$build/tests/system/cluster/link_emulator" "$1-$2" "$2-$1" \
        "delay=$(($3 / 2))" "${@:4}" >/dev/null &
    echo $! >"$pid_file"
    disown
}

# link_all_regions AB_MS BC_MS AC_MS [SETTING...]
link_all_regions() {
    link_regions a b "$1" "${@:4}"
    link_regions b c "$2" "${@:4}"
    link_regions a c "$3" "${@:4}"
}

# region_conf REGION client|operator|officer: prints the path of a configuration for that region.
region_conf() { echo "$c/$2.$1.conf"; }

# in_region REGION COMMAND...: runs an application there.
in_region() { KEYMOOT_CONF=$(region_conf "$1" client) ip netns exec "$(ns "$1")" "${@:2}"; }

# bench_in REGION OPTION...: runs keymoot-bench there.
bench_in() { in_region "$1" "$bench" --module "$module" --token shared --pin "$PIN" "${@:2}"; }

# keymoot_in REGION ARGUMENT...: runs an operator's command there.
keymoot_in() { in_region "$1" "$bin/keymoot" "${@:2}" --config "$(region_conf "$1" operator)"; }

# officer_in REGION ARGUMENT...: runs an officer's command there.
officer_in() { in_region "$1" "$bin/keymoot" "${@:2}" --config "$(region_conf "$1" officer)"; }

# Replaces the cluster with a new one, which has the token "shared" and the keys of keymoot-bench.
new_regional_cluster() {
    local name role

    [ ! -f "$c/size" ] || cluster_stop "$c"
    ! sanitizer_reports "$c"/*/out 2>/dev/null || fail "a sanitizer reported an error in a server"
    rm -rf "$c"
    new_cluster 3 "$port"

    for name in a b c; do
        for role in client operator officer; do
            sed "s/^zone = .*/zone = $name/" "$c/$role.conf" >"$(region_conf $name $role)"
        done
    done
    bench_in a --setup
    wait_until all_serve
}
