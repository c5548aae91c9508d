#!/bin/bash
# SPDX-License-Identifier: Apache-2.0
# keymoot drill against running servers: nothing happens unless it is told to, faults happen, reports tell what programs saw.
. "$(dirname "$0")/../lib.sh"

port=$test_port
c=$scratch/c
export KEYMOOT_MODULE=$module
program="--config $c/operator.conf --client-config $c/client.conf --token shared --pin-file $scratch/pin --seconds 5"
no_latency_limits="--use-ms 120000 --change-ms 120000"

# drill NAME OPTION...: leaves what it said in $scratch/said, its report in $scratch/report.
drill() {
    local name=$1
    shift
    "$bin/keymoot" drill "$name" $program --run 'sh -c' \
        --start "setsid $bin/keymootd --config $c/{server}/server.conf </dev/null >>$c/{server}/out 2>&1 & echo \$! >$c/{server}/pid" "$@" </dev/null >"$scratch/report" 2>"$scratch/said"
}
report() { tr -d ' \n' <"$scratch/report" | sed 's/"use":{\([^}]*\)}/"use":[\1]/' | grep -o "$1[^,}]*" | sed -n 1p | cut -d: -f2; }

nothing_happens_without_go_and_yes() {
    local pids
    pids=$(cat "$c"/*/pid)
    drill kill-leader
    grep -q "for server $(current_leader): sh -c 'kill -KILL" "$scratch/said" || {
        cat "$scratch/said"
        fail "it does not say what it would do"
    }
    grep -q "nothing was changed" "$scratch/said"
    drill kill-leader --yes --dry-run
    ! drill kill-leader --go || fail "it ran without confirmation"
    grep -q "add --yes" "$scratch/said"
    [ "$pids" = "$(cat "$c"/*/pid)" ] && [ ! -s "$scratch/report" ]
}

killing_the_leader_is_measured() {
    start_all_servers
    local leader
    leader=$(current_leader)
    drill kill-leader --yes $no_latency_limits --json --html "$scratch/page.html" || {
        cat "$scratch/said" "$scratch/report"
        fail "the drill failed"
    }
    note "$(tr -d ' \n' <"$scratch/report")"
    [ "$(report '"targets"')" = "\"$leader\"" ] || fail "it struck another one"
    [ "$(report '"rpo_changes"')" = 0 ] && [ "$(report '"met"')" = true ]
    [ "$(report '"calls"')" -gt 0 ]
    grep -q '<svg' "$scratch/page.html" && ! grep -qE '(src|href)=' "$scratch/page.html" || fail "no page, or it refers to others"
}

an_objective_that_is_missed_fails_the_drill() {
    start_all_servers
    ! drill pause-server --server "$(current_leader)" --yes --change-ms 1 || fail "a change within a millisecond: $(cat "$scratch/report")"
    grep -q "NOT MET" "$scratch/report" || {
        cat "$scratch/said"
        fail "no verdict"
    }
}

an_outage_ends_by_itself() {
    start_all_servers
    drill lose-quorum --yes $no_latency_limits --json || {
        cat "$scratch/said" "$scratch/report"
        fail "the drill failed"
    }
    note "$(tr -d ' \n' <"$scratch/report")"
    [ "$(report '"rpo_changes"')" = 0 ]
}

a_certificate_that_ran_out_is_refused_until_it_is_renewed() {
    start_all_servers
    local good
    good=$(cksum <"$c/pki/b.crt")
    drill expire-cert --server b --ca-dir "$c/pki" --certificate "$c/pki/{server}" --yes --json $no_latency_limits || {
        cat "$scratch/said" "$scratch/report"
        fail "the drill failed"
    }
    note "$(tr -d ' \n' <"$scratch/report")"
    grep -q "certificate.*expired" "$c"/*/log || fail "no server refused it"
    [ "$(cksum <"$c/pki/b.crt")" = "$good" ] || fail "the good certificate is not back"
}

a_cluster_that_would_not_survive_is_left_alone() {
    start_all_servers
    cluster_kill "$c" b KILL
    wait_member b up false
    ! drill kill-leader --yes || fail "it went on with a server down"
    grep -q "server b is down already" "$scratch/said" || {
        cat "$scratch/said"
        fail "it does not say why"
    }
    cluster_start "$c" b
}

# These tests name the leader, so a stall of the machine must not cause an election.
cluster_extra="election_ms = 1000"
new_cluster 3 "$port"
"$bench" --module "$module" --token shared --pin "$PIN" --setup
echo "$PIN" >"$scratch/pin"
run_tests nothing_happens_without_go_and_yes killing_the_leader_is_measured an_objective_that_is_missed_fails_the_drill an_outage_ends_by_itself \
    a_certificate_that_ran_out_is_refused_until_it_is_renewed a_cluster_that_would_not_survive_is_left_alone
