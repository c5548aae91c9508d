#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
# Tests keymootd as a daemon: startup errors, readiness, reload, shutdown and monitoring.
set -euo pipefail
# shellcheck source=tests/support/lib.sh
. "$(dirname "$0")/../../support/lib.sh"
port=$test_port
c=$scratch/c
conf=$c/a/server.conf
test_clean_up() { [ -z "${notify_pid:-}" ] || kill "$notify_pid" 2>/dev/null || true; }

# refused CODE TEXT ARGUMENT...: keymootd exits with that status and prints TEXT.
refused() {
    local code=$1 text=$2 rc=0
    shift 2
    timeout 120 "$bin/keymootd" "$@" >"$scratch/output" 2>&1 || rc=$?
    [ "$rc" = "$code" ] || fail "exit code $rc, not $code: $(cat "$scratch/output")"
    grep -q -- "$text" "$scratch/output" || fail "did not print '$text': $(cat "$scratch/output")"
}
with() { sed "$1" "$conf" >"$scratch/changed.conf"; }

wrong_options_and_configurations_are_named() {
    refused 2 'unknown option' --nonsense
    refused 2 '--config' --check
    refused 78 'no/such' --config /no/such/file
    refused 0 'is valid' --config "$conf" --check
    with 's/^zone = .*/colour = red/'
    refused 78 'colour' --config "$scratch/changed.conf" --check
    with '/^ca = /d'
    refused 78 'ca' --config "$scratch/changed.conf"
    with 's/^address = .*/address = 0.0.0.0:1/'
    refused 78 'a wildcard belongs in listen_address' --config "$scratch/changed.conf" --check
    with 's/^id = .*/id = 7/'
    refused 78 'members' --config "$scratch/changed.conf" --init
}

startup_errors_name_their_cause() {
    with "s|^data_dir = .*|data_dir = $scratch/none|; s/^log = .*/log = stderr/"
    refused 1 '--init' --config "$scratch/changed.conf"
    with "s|/pki/a\.|/pki/app.|; s/^log = .*/log = stderr/"
    refused 1 'not a server' --config "$scratch/changed.conf"
    with "s|^master_key = .*|master_key = file:$scratch/none|; s/^log = .*/log = stderr/"
    refused 1 "$scratch/none" --config "$scratch/changed.conf"
    refused 0 'already' --config "$conf" --init
    cluster_start "$c" a
    cluster_wait "$c"
    with 's/^log = .*/log = stderr/'
    refused 1 'in use' --config "$scratch/changed.conf"
    refused 1 'already holds' --config "$conf" --init
    cluster_kill "$c" a TERM
}

readiness_reload_and_stop_are_reported() {
    perl -MIO::Socket::UNIX -e '
        my $socket = IO::Socket::UNIX->new(Type => SOCK_DGRAM, Local => $ARGV[0]) or die;
        $| = 1;
        while (1) { $socket->recv(my $message, 4096); print "$message\n" }
    ' "$scratch/notify" >"$scratch/told" &
    notify_pid=$!
    wait_until test -S "$scratch/notify"
    NOTIFY_SOCKET=$scratch/notify cluster_start "$c" a
    cluster_wait "$c"
    wait_until grep -qx 'READY=1' "$scratch/told"
    cp "$c/pki/a.crt" "$scratch/a.crt"
    echo junk >"$c/pki/a.crt"
    kill -HUP "$(cluster_pid "$c" a)"
    wait_until grep -q 'keeping the previous certificates' "$c/a/log"
    grep -q 'previous certificates: .*a.crt' "$c/a/log" || fail "a broken certificate is not named"
    cluster_wait "$c"
    cp "$scratch/a.crt" "$c/pki/a.crt"
    sed -i 's/^log_level = .*/log_level = debug/' "$conf"
    kill -HUP "$(cluster_pid "$c" a)"
    wait_until grep -q 'reloaded the certificates' "$c/a/log"
    cluster_kill "$c" a TERM
    wait_until grep -qx 'STOPPING=1' "$scratch/told"
    tail -n 1 "$c/a/log" | contains 'stopped$' || fail "did not stop cleanly"
    kill "$notify_pid"
}

# page PORT PATH: prints the HTTP status and then the body.
page() {
    perl -MHTTP::Tiny -e '
        my $response = HTTP::Tiny->new(timeout => 60)->get("http://127.0.0.1:$ARGV[0]$ARGV[1]");
        print "$response->{status}\n$response->{content}"
    ' "$1" "$2"
}

health_and_metrics_show_whether_keys_are_usable() {
    local alone=$scratch/alone web=$port output
    echo "http_address = 127.0.0.1:$web" >"$scratch/web"
    sed -i "1r $scratch/web" "$conf"
    cluster_start "$c" a
    cluster_wait "$c"
    is_healthy() { [ "$(page "$web" /health | tr '\n' ' ')" = "200 ok " ]; }
    wait_until is_healthy
    wait_until prints '^keymoot_healthy 1$' page "$web" /metrics
    output=$(page "$web" /metrics)
    grep -qx 'keymoot_requests_total{operation="cluster.status",outcome="success"} [1-9].*' \
        <<<"$output" ||
        fail "no request was counted: $output"
    cluster_kill "$c" a TERM
    cluster_make "$alone" 3 "$((port + 10))" >/dev/null
    sed -i "1r $scratch/web" "$alone/a/server.conf"
    cluster_start "$alone" a
    wait_until prints 'missing b, c' page "$web" /health
    output=$(page "$web" /health)
    cluster_stop "$alone"
    [ "${output%%$'\n'*}" = 503 ] && grep -q 'missing b, c' <<<"$output" ||
        fail "a server without a quorum reports: $output"
}

# A test of contrib/cluster.sh: the pid of a stopped server may by now be that of another server.
a_stale_pid_file_does_not_stop_another_server() {
    local stopped=$scratch/stopped

    cluster_start "$c" a
    mkdir -p "$stopped/a"
    cp "$c/a/pid" "$stopped/a/pid"

    cluster_kill "$stopped" a KILL
    cluster_is_up "$c" a || fail "the server of another cluster was killed"
}

cluster_make "$c" 1 "$port" >/dev/null
run_tests \
    wrong_options_and_configurations_are_named \
    startup_errors_name_their_cause \
    readiness_reload_and_stop_are_reported \
    health_and_metrics_show_whether_keys_are_usable \
    a_stale_pid_file_does_not_stop_another_server
