#!/bin/bash
# SPDX-License-Identifier: Apache-2.0
# Tests `keymoot drill` against running servers: it acts only when confirmed, it injects the faults,
# and its reports show what the application saw.
# shellcheck source=tests/lib.sh
. "$(dirname "$0")/../lib.sh"

c=$scratch/c
messages=$scratch/messages
report=$scratch/report
no_latency_limits=(--use-ms 120000 --change-ms 120000)
export KEYMOOT_MODULE=$module

# drill NAME OPTION...: leaves standard error in $messages and standard output in $report.
drill() {
    local dir="$c/{server}"
    local start="setsid $bin/keymootd --config $dir/server.conf </dev/null >>$dir/out 2>&1 &"

    "$bin/keymoot" drill "$1" --config "$c/operator.conf" --client-config "$c/client.conf" \
        --token shared --pin-file "$scratch/pin" --seconds 5 \
        --run 'sh -c' --start "$start echo \$! >$dir/pid" "${@:2}" \
        </dev/null >"$report" 2>"$messages"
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
report_has() { jq -e "$1" "$report" >/dev/null || fail "the report does not satisfy: $1"; }

nothing_happens_without_confirmation() {
    local pids
    pids=$(cat "$c"/*/pid)

    drill kill-leader
    grep -q "for server $(current_leader): sh -c 'kill -KILL" "$messages" ||
        fail_with_log "$messages" "the command was not shown"
    grep -q "nothing was changed" "$messages"

    drill kill-leader --yes --dry-run
    ! drill kill-leader --go || fail "the drill ran without confirmation"
    grep -q "add --yes" "$messages"
    [ "$pids" = "$(cat "$c"/*/pid)" ] && [ ! -s "$report" ]
}

killing_the_leader_is_measured() {
    local leader
    start_all_servers
    leader=$(current_leader)

    passing_drill kill-leader --html "$scratch/page.html"
    report_has ".targets == \"$leader\""
    report_has '.rpo_changes == 0 and .met == true and .use.calls > 0'
    grep -q '<svg' "$scratch/page.html" || fail "the page has no chart"
    ! grep -qE '(src|href)=' "$scratch/page.html" || fail "the page is not self-contained"
}

a_missed_objective_fails_the_drill() {
    start_all_servers
    ! drill pause-server --server "$(current_leader)" --yes --change-ms 1 ||
        fail_with_log "$report" "an objective of 1 ms was met"
    grep -q "NOT MET" "$report" || fail_with_log "$messages" "the report has no verdict"
}

an_outage_ends_when_the_servers_return() {
    start_all_servers
    passing_drill lose-quorum
    report_has '.rpo_changes == 0'
}

an_expired_certificate_is_refused_until_it_is_renewed() {
    local original
    start_all_servers
    original=$(cksum <"$c/pki/b.crt")

    passing_drill expire-cert --server b --ca-dir "$c/pki" --certificate "$c/pki/{server}"
    grep -q "certificate.*expired" "$c"/*/log || fail "no server refused the certificate"
    [ "$(cksum <"$c/pki/b.crt")" = "$original" ] || fail "the certificate was not restored"
}

a_drill_is_refused_while_a_server_is_down() {
    start_all_servers
    cluster_kill "$c" b KILL
    wait_member b up false

    ! drill kill-leader --yes || fail "the drill ran with a server down"
    grep -q "server b is down already" "$messages" || fail_with_log "$messages" "no reason given"
    cluster_start "$c" b
}

# These tests name the leader, so a stall of the machine must not cause an election.
cluster_election_ms=1000
new_cluster 3 "$test_port"
"$bench" --module "$module" --token shared --pin "$PIN" --setup
echo "$PIN" >"$scratch/pin"

run_tests \
    nothing_happens_without_confirmation \
    killing_the_leader_is_measured \
    a_missed_objective_fails_the_drill \
    an_outage_ends_when_the_servers_return \
    an_expired_certificate_is_refused_until_it_is_renewed \
    a_drill_is_refused_while_a_server_is_down
