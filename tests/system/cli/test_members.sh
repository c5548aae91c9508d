#!/bin/bash
# SPDX-License-Identifier: Apache-2.0
# Tests the commands that need a running cluster: status, token list, and membership changes.
# shellcheck source=tests/support/lib.sh
. "$(dirname "$0")/../../support/lib.sh"

port=$test_port
keymoot=$bin/keymoot
c=$scratch/c
output=$scratch/output
config=$c/operator.conf
level=$(sed -n 's/^#define KM_FEATURE_LEVEL \([0-9]*\).*/\1/p' "$src/server/store/store.h")

# expect STATUS TEXT ARGUMENT...: keymoot, run with $config, exits with STATUS and prints TEXT.
expect() {
    local status=$1 text=$2 rc=0
    shift 2

    "$keymoot" "$@" --config "$config" >"$output" 2>&1 || rc=$?
    [ "$rc" -eq "$status" ] ||
        fail_with_log "$output" "keymoot $* exited with $rc, expected $status"
    grep -qF -- "$text" "$output" || fail_with_log "$output" "keymoot $* did not print: $text"
}

# status_has FILTER: the jq filter is true for the cluster's status.
status_has() {
    cluster_status "$c" >"$output"
    jq -e "$1" "$output" >/dev/null || fail_with_log "$output" "the status does not satisfy: $1"
}

the_status_lists_every_server_and_the_leader() {
    local address=127.0.0.1:$((port + 2)) release='[0-9]+\.[^ ]+'
    expect 0 "cluster quickstart, leader $(current_leader)," cluster status
    grep -qE 'ID NAME ZONE ROLE +LEADER UP +SERVING +LAG LEVEL HSM +RELEASE +ADDRESS' "$output"
    grep -qE "^ 2 b +b +voter +(yes|no) +yes +(yes|no) +[0-9]+ +$level none +$release +$address$" \
        "$output"

    status_has '.servers | map([.id, .name, .role]) ==
        [[1, "a", "voter"], [2, "b", "voter"], [3, "c", "voter"]]'
    status_has '[.servers[] | select(.leader == true) | .id] == [.leader_id]'
    status_has '.cluster == "quickstart" and (.reported_by | IN(1, 2, 3)) and .lease_valid == true'
    status_has '[.term, .commit_index, .feature_level] | all(type == "number")'
    status_has '(.digest | test("^[0-9a-f]{64}$")) and (.history | test("^[0-9a-f]{32}$"))'
    status_has '.auto_promote_voters == 0 and .auto_promote_after_s == 0'
    status_has 'has("last_backup") and .last_backup == null and .keys_since_backup == 0'
}

a_new_cluster_starts_at_the_feature_level_of_its_servers() {
    expect 0 "feature level $level" cluster status
    expect 0 "the cluster stays at feature level $level" cluster upgrade
}

administration_requires_an_operator() {
    local config=$c/client.conf advice="an operator may do that"
    advice+="; use --context with one from"
    expect 11 "$advice" cluster status
    expect 11 "$advice" \
        cluster add --id 4 --name d --zone d --address 127.0.0.1:1 --peer 127.0.0.1:2
    expect 11 "$advice" cluster remove --id 3
}

tokens_are_listed_as_applications_see_them() {
    local config=$c/client.conf
    expect 0 "create a token in slot" token list
    "$keymoot" token list --json --config "$config" |
        jq -e '.tokens == [] and .free_slot > 0' >/dev/null
}

adding_a_server_can_be_repeated() {
    local add=(cluster add --id 4 --name d --zone d --address "127.0.0.1:$((port + 4))"
        --peer "127.0.0.1:$((port + 54))")

    "$keymoot" pki issue server/d --ca-dir "$c/pki" >/dev/null
    cluster_server_conf "$c" 3 4 "$port"
    "$keymoot" cluster init --join --server-config "$c/d/server.conf" >/dev/null
    "$keymoot" cluster init --join --server-config "$c/d/server.conf" |
        contains "already initialized"
    echo 4 >"$c/size"
    cluster_start "$c" d

    expect 0 "server d (4) is a voter" "${add[@]}"
    expect 0 "server d (4) is a voter" "${add[@]}"
    wait_member d up true
    wait_member d role voter
    expect 10 "a member already" \
        cluster add --id 4 --name e --zone d --address 127.0.0.1:1 --peer 127.0.0.1:2
}

a_follower_and_then_the_leader_are_removed() {
    local leader follower=a
    expect 9 "the cluster has no server 9" cluster remove --id 9
    leader=$(current_leader)
    [ "$leader" != a ] || follower=b

    expect 9 "the cluster has no server named 1" cluster remove 1 --yes
    expect 2 "either a server's name or --id" cluster remove b --id 1 --yes
    expect 0 "was removed" cluster remove "$follower" --yes
    wait_until not prints . member "$follower" id
    expect 0 "Already removed" cluster remove "$follower" --yes
    expect 0 "was removed" cluster remove --yes --id "$(member "$leader" id)"
    cluster_wait "$c"
    wait_until not prints . member "$leader" id
    status_has '[.servers[] | select(.role == "voter")] | length == 2'
}

# These tests name the leader, so a stall of the machine must not cause an election.
cluster_election_ms=2000
cluster_make "$c" 3 "$port"
start_all_servers
wait_until prints "feature level $level" "$keymoot" cluster status --config "$config"

run_tests \
    the_status_lists_every_server_and_the_leader \
    a_new_cluster_starts_at_the_feature_level_of_its_servers \
    administration_requires_an_operator \
    tokens_are_listed_as_applications_see_them \
    adding_a_server_can_be_repeated \
    a_follower_and_then_the_leader_are_removed
