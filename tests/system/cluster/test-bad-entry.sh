#!/bin/bash
# SPDX-License-Identifier: Apache-2.0
# A log with entries that cannot be applied: the server stops, and `keymoot recover` gets past them.
command -v pkcs11-tool >/dev/null || {
    echo "skipped: no pkcs11-tool (opensc)"
    exit 77
}
. "$(dirname "$0")/../../support/lib.sh"

c=$scratch/c
output=$scratch/output
export KEYMOOTD=$bin/keymootd

# recover ANSWER...
recover() {
    printf '%s\n' "$@" | "$bin/keymoot" recover --server-config "$c/a/server.conf" >"$output" 2>&1
}

the_server_stops_and_names_the_remedy() {
    local rc=0

    : >"$c/a/log"
    timeout 60 "$bin/keymootd" --config "$c/a/server.conf" || rc=$?
    [ "$rc" = 1 ] || fail "exit status $rc instead of 1"
    grep "entry $bad of the log cannot be applied.*keymoot recover" "$c/a/log"
}

the_check_names_the_cause() {
    ! "$bin/keymootd" --check --config "$c/a/server.conf" >"$output" 2>&1 || fail "the check passed"
    tr -s ' \n' ' ' <"$output" |
        grep "entry $bad of the log: unknown kind of command, or unknown field"
}

recover_shows_the_entry_without_its_content() {
    ! recover no || fail "recover continued"
    grep "Entry $bad of the log" "$output"
    grep 'kind: *object_create' "$output"
    grep 'origin: mallory' "$output"
    grep 'cause: *unknown kind of command, or unknown field' "$output"
    ! LC_ALL=C grep -q 'SECRET\|[^ -~]' "$output" ||
        fail "the seal or a control character was printed"
}

declining_changes_nothing() {
    ! recover quickstart || fail "the cluster's name alone skipped an entry"
    ! recover "skip $bad" "skip $bad" quickstart || fail "the second entry was skipped unconfirmed"
    ! recover "skip $bad" "skip $((bad + 1))" no || fail "the last answer was ignored"
    grep 'Nothing was changed' "$output"
    [ ! -e "$c/a/data/raft.before-recover" ]
    the_server_stops_and_names_the_remedy
}

skipping_keeps_earlier_and_later_entries() {
    recover "skip $bad" "skip $((bad + 1))" quickstart
    grep 'It is kept' "$output"
    cluster_start "$c" a
    cluster_wait "$c" 60
    "$bin/keymoot" cluster review --yes --server-config "$c/a/server.conf" >/dev/null

    p11_user --sign --mechanism ECDSA-SHA256 --id 01 --input-file "$output" \
        --output-file "$scratch/sig"
    p11 --list-slots | grep 'label.*later'
    local text="skipped entries: 2, from index $bad to $((bad + 1))"
    audit_has "$c/a/data" ".reason | strings | contains(\"$text\")"
}

new_cluster 1 $((test_port + 31))
p11_user --keypairgen --key-type EC:prime256v1 --id 01 >/dev/null 2>&1
cluster_stop "$c"
bad=$("$build/tests/system/cluster/poison_log" "$c/a/server.conf") || exit 1

run_tests \
    the_server_stops_and_names_the_remedy \
    the_check_names_the_cause \
    recover_shows_the_entry_without_its_content \
    declining_changes_nothing \
    skipping_keeps_earlier_and_later_entries
