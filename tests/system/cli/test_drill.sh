#!/bin/bash
# SPDX-License-Identifier: Apache-2.0
# Tests `keymoot drill` against running servers: it acts only when confirmed, it injects the faults,
# and its reports show what the application saw.
# shellcheck source=tests/support/lib.sh
. "$(dirname "$0")/../../support/lib.sh"
# shellcheck source=tests/system/cli/drill.sh
. "$src/tests/system/cli/drill.sh"

nothing_happens_without_confirmation() {
    local pids
    pids=$(cat "$c"/*/pid)

    drill kill-leader --dry-run
    grep -q "for server $(current_leader): sh -c '$" "$messages" &&
        grep -q "kill -KILL" "$messages" ||
        fail_with_log "$messages" "the command was not shown"
    grep -q "nothing was changed" "$messages"

    drill kill-leader --yes --dry-run
    ! drill kill-leader || fail "the drill ran without confirmation"
    grep -q "add --yes" "$messages"

    drill all --dry-run
    grep -q "lose-quorum is skipped: it causes an outage" "$messages"
    ! drill partition-zone --zone b --yes || fail "all servers were isolated"
    grep -q "share a machine" "$messages"
    [ "$pids" = "$(cat "$c"/*/pid)" ] && [ ! -s "$report" ]
}

# Prints the server that the plan in $messages names for the drill kill-server.
planned_victim() { sed -n 's/^kill-server, on server \(.\):.*/\1/p' "$messages"; }

# kill-server is meant to hit a follower. After kill-leader, the former leader is one.
kill_server_is_planned_for_a_follower() {
    local leader
    for leader in $(cluster_names "$c"); do
        wait_until all_serve
        "$bin/keymoot" cluster transfer-leader --config "$c/operator.conf" "$leader" \
            >/dev/null

        drill all --dry-run
        [ "$(planned_victim)" = "$leader" ] ||
            fail_with_log "$messages" "the target is not the former leader, $leader"

        drill all --skip kill-leader --dry-run
        planned_victim | contains -vx "$leader" ||
            fail_with_log "$messages" "the target is not a follower of $leader"
    done
}

# plotted_calls KIND: prints the area under the chart of that kind, which is a number of calls.
plotted_calls() {
    awk -v kind="$1" '
        /each bar is/ { is_wanted = index($0, kind); sub(/.*average of /, ""); bar_s = $1 }
        is_wanted && /per second succeeded/ { sub(/.* s: /, ""); calls += $1 * bar_s }
        END { printf "%.0f\n", calls }' "$page"
}

killing_the_leader_is_measured() {
    local leader
    start_all_servers
    leader=$(current_leader)

    passing_drill kill-leader --html "$page"
    report_has ".targets == \"$leader\""
    report_has '.rpo_changes == 0 and .met == true and .use.calls > 0'
    report_has ".leader_before == \"$leader\" and .elections[0].leader != \"$leader\""
    report_has ".elections[-1].leader == \"$(current_leader)\" and .elections[0].after_fault_ms > 0"
    grep -q "$(current_leader) elected leader at" "$page" || fail "the election is not marked"

    # The charts leave out an incomplete interval at each end.
    report_has ".use.calls / $(plotted_calls Signatures) | . >= 1 and . < 2"
    report_has ".change.calls / $(plotted_calls Changes) | . >= 1 and . < 2"
    ! grep -qE '(src|href)=' "$page" || fail "the page is not self-contained"
}

a_missed_objective_fails_the_drill() {
    start_all_servers
    ! drill pause-server --server "$(current_leader)" --yes --use-ms 120000 --change-ms 1 \
        --html "$page" || fail_with_log "$report" "an objective of 1 ms was met"

    [ "$(grep "NOT MET" "$report" | cut -c3-18)" = "Delay of changes" ] ||
        fail_with_log "$report" "the report does not name the objective"
    grep -q "became the leader" "$report" || fail_with_log "$report" "no election is reported"
    [ "$(grep -o "<td>.*>NOT MET" "$page" | cut -c5-20)" = "Delay of changes" ] ||
        fail "the page does not mark the objective"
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

new_drill_cluster

run_tests \
    nothing_happens_without_confirmation \
    kill_server_is_planned_for_a_follower \
    killing_the_leader_is_measured \
    a_missed_objective_fails_the_drill \
    an_outage_ends_when_the_servers_return \
    an_expired_certificate_is_refused_until_it_is_renewed \
    a_drill_is_refused_while_a_server_is_down
