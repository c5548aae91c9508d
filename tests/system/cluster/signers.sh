# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2154 # lib.sh sets the variables
# Named loads of last_use.c, for tests that withdraw a key while it is in use. Needs lib.sh.
last_use=$build/tests/system/cluster/last_use

# signers_start NAME LABEL THREADS: returns once every thread has signed with the key.
signers_start() {
    : >"$scratch/$1.progress"
    "$last_use" "$module" shared "$PIN" "$2" "$3" >"$scratch/$1.json" 2>"$scratch/$1.progress" &
    echo $! >"$scratch/$1.load-pid"
    wait_until signers_succeed "$1" "$3"
}

# signers_results NAME: prints the latest CK_RV of each thread.
signers_results() {
    awk '$1 == "thread" {rv[$2] = $3} END {for (thread in rv) print rv[thread]}' \
        "$scratch/$1.progress"
}
signers_succeed() { [ "$(signers_results "$1" | grep -cx 0x0)" = "$2" ]; }
# CKR_DEVICE_ERROR (0x30) is a timeout, not a refusal.
signers_are_refused() { ! signers_results "$1" | contains -xE '0x0|0x30'; }

# signers_were_refused_since NAME TIME_US: ends the load once every thread is refused, and checks
# that no call that began after that time succeeded.
signers_were_refused_since() {
    wait_until signers_are_refused "$1"
    load_name=$1 load_stop
    note "$1: $load"
    [ "$(json last_ok_us <<<"$load")" -lt "$2" ] ||
        fail "a call that began after the key was withdrawn succeeded"
}
