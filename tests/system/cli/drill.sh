# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2034,SC2154 # lib.sh and the tests share these variables
# Runs `keymoot drill` against the cluster in $scratch/c.

c=$scratch/c
messages=$scratch/messages
report=$scratch/report
page=$scratch/page.html
no_latency_limits=(--use-ms 120000 --change-ms 120000)
export KEYMOOT_MODULE=$module

# The tests may change these. The last holds words to put before the command.
start_command="$src/tests/support/start-server $scratch/crashes $c/{server}"
start_command+=" $bin/keymootd --config $c/{server}/server.conf"
check_command="$bin/keymootd --config $c/{server}/server.conf --check"
run_prefix='sh -c'
fault_s=5
drill_launcher=

# drill NAME OPTION...: leaves standard error in $messages and standard output in $report.
drill() {
    KEYMOOT_CONF=$c/operator.conf $drill_launcher "$bin/keymoot" drill run "$1" \
        --client-config "$c/client.conf" --token shared --pin-file "$scratch/pin" \
        --seconds $fault_s --run "$run_prefix" --start "$start_command" \
        --check "$check_command" "${@:2}" \
        <"${drill_input:-/dev/null}" >"$report" 2>"$messages"
}

# passing_drill NAME OPTION...: runs a drill that must succeed, with a JSON report.
passing_drill() {
    if ! drill "$@" --yes --json "${no_latency_limits[@]}"; then
        cat "$messages" "$report"
        fail "the drill failed"
    fi
    note "$(jq -c . "$report")"
}

# report_has FILTER: the jq filter is true for the report.
report_has() {
    jq -e "$1" "$report" >/dev/null || fail_with_log "$report" "the report does not satisfy: $1"
}

# Starts three servers, with a token that can sign.
new_drill_cluster() {
    # The tests name the leader, so a stall of the machine must not cause an election.
    cluster_election_ms=1000
    new_cluster 3 "$test_port"
    "$bench" --module "$module" --token shared --pin "$PIN" --setup
    echo "$PIN" >"$scratch/pin"
}
