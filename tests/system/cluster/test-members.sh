#!/bin/bash
# SPDX-License-Identifier: Apache-2.0
# Adds, promotes, demotes, replaces and removes servers while an application signs without errors.
command -v pkcs11-tool >/dev/null || {
    echo "skipped: no pkcs11-tool (opensc)"
    exit 77
}
. "$(dirname "$0")/../../support/lib.sh"

port=$test_port
c=$scratch/c

ops() { "$bin/keymoot" cluster "$@" --config "$c/operator.conf"; }

# prepare NUMBER: configures and starts a server that can be added.
prepare() {
    local name
    name=$(cluster_name "$1")
    "$bin/keymoot" pki issue "server/$name" --ca-dir "$c/pki" >/dev/null
    cluster_server_conf "$c" 3 "$1" "$port"
    ops_init "$name"
    [ "$(cat "$c/size")" -ge "$1" ] || echo "$1" >"$c/size"
}
ops_init() {
    "$bin/keymoot" cluster init --join --server-config "$c/$1/server.conf" >/dev/null &&
        cluster_start "$c" "$1"
}
join() {
    local name
    name=$(cluster_name "$1")
    ops add --id "$1" --name "$name" --zone "$name" --address "127.0.0.1:$((port + $1))" \
        --peer "127.0.0.1:$((port + 50 + $1))" "${@:2}"
}

a_failed_join_names_its_cause() {
    prepare 4
    cluster_kill "$c" d KILL
    sed -i.right 's/^\([123]\) = /\1 = x/' "$c/d/server.conf"
    cluster_start "$c" d
    ! join 4 --standby --timeout 1 2>/dev/null || fail "a server with wrong [members] joined"

    # The command can name the cause only after the new server has refused the leader.
    try_to_join() { join 4 --standby --timeout 2 2>&1; }
    wait_until prints 'd (4): .*its \[members\] section is up to date' try_to_join
    wait_until prints 'server d .* is down: .*its \[members\] section is up to date' ops status
    cluster_kill "$c" d KILL
    mv "$c/d/server.conf.right" "$c/d/server.conf"
    cluster_start "$c" d
}

a_standby_serves_clients_without_a_vote() {
    join 4 --standby | contains 'server d (4) is a standby'
    wait_member d role standby
    sed '/^\[servers\]/,$d' "$c/client.conf" >"$scratch/d.conf"
    printf '[servers]\nd = d 127.0.0.1:%s\n' "$((port + 4))" >>"$scratch/d.conf"
    KEYMOOT_CONF=$scratch/d.conf light_load_start ecdsa 2
    load_stop_without_errors
}

a_standby_replaces_a_lost_voter() {
    local victim
    start_all_servers
    ops set --auto-promote 3 --promote-after 4 | contains 'target of 3 voters'
    victim=$(current_leader)
    light_load_start ecdsa 4
    load_wait_calls 200
    cluster_kill "$c" "$victim" KILL
    wait_member d role voter
    wait_member "$victim" role standby
    cluster_start "$c" "$victim"
    wait_member "$victim" up true
    load_stop_without_errors
    ops status | grep 'target of 3 voters'
    ops set --auto-promote 0 | contains 'promotion is off'
    ops promote "$victim" | contains 'is a voter'
    ops demote --id 4 | contains 'server d (4) is a standby'
}

a_server_whose_disk_is_refused_is_replaced_under_a_new_id() {
    cluster_kill "$c" c TERM
    printf 'damaged!' | dd of="$c/c/data/raft/identity" bs=1 seek=4 conv=notrunc status=none
    ! "$bin/keymootd" --config "$c/c/server.conf" 2>"$scratch/why" ||
        fail "a damaged disk was accepted"
    grep -q 'cluster remove' "$scratch/why" || {
        cat "$scratch/why"
        fail "the refusal does not name the remedy"
    }
    rm -rf "$c/c/data"
    sed -i 's/^id = 3$/id = 13/; s/^3 = /13 = /' "$c/c/server.conf"
    "$bin/keymoot" pki issue server/c --ca-dir "$c/pki" --force >/dev/null
    ops_init c
    wait_until prints 'server c .* is down: the server identifies itself as id 13' ops status
    ops remove --yes --id 3 >/dev/null
    ops add --id 13 --name c --zone c --address "127.0.0.1:$((port + 3))" \
        --peer "127.0.0.1:$((port + 53))" | contains 'server c (13) is a voter'
    wait_member c id 13
}

a_client_outlives_all_its_configured_servers() {
    local name
    prepare 5
    prepare 6
    light_load_start ecdsa 4
    load_wait_calls 200
    join 5 >/dev/null
    join 6 >/dev/null
    ops promote --id 4 >/dev/null
    cluster_client_conf "$c" 6 "$port" ops "$c/operator.conf"
    for name in a b c; do
        ops remove --yes --id "$(member $name id)"
    done
    for name in a b c; do
        wait_until not cluster_is_up "$c" "$name" || fail "server $name was removed and still runs"
        grep -q 'was removed from the cluster' "$c/$name/log"
    done
    load_stop_without_errors
    cluster_status "$c" | jq -e '[.servers[] | select(.role == "voter")] | length == 3'
}

new_cluster 3 "$port"
"$bench" --module "$module" --token shared --pin "$PIN" --setup
run_tests \
    a_failed_join_names_its_cause \
    a_standby_serves_clients_without_a_vote \
    a_standby_replaces_a_lost_voter \
    a_server_whose_disk_is_refused_is_replaced_under_a_new_id \
    a_client_outlives_all_its_configured_servers
