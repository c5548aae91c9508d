# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2034,SC2154 # variables are shared with tests/system/hosts/run
# The self-tests of OpenSC's pkcs11-tool.

# tool_prints TEXT NAME [WORD=VALUE]...: a command from the README succeeds and prints TEXT.
tool_prints() {
    local text=$1
    shift
    run_snip "$@" >"$scratch/tool.out" 2>&1 || {
        cat "$scratch/tool.out"
        fail "$1 failed" || return 1
    }
    grep -q "$text" "$scratch/tool.out" || {
        cat "$scratch/tool.out"
        fail "$1 did not print '$text'" || return 1
    }
    ! grep -iE '^ *ERR|failed' "$scratch/tool.out" || {
        cat "$scratch/tool.out"
        fail "$1 reported an error"
    }
}

pkcs11_tool_test_finds_no_errors() {
    tool_prints 'No errors' pkcs11-tool-test.sh
    grep -q 'all 4 signature functions seem to work' "$scratch/tool.out" || {
        cat "$scratch/tool.out"
        fail "it did not sign"
    }
}

# This self-test signs with SHA-1, which the policy must allow.
pkcs11_tool_test_ec_passes() {
    ! run_snip pkcs11-tool-test-ec.sh ID=7d >"$scratch/tool.out" 2>&1 ||
        fail "SHA-1 signing works although the policy does not allow it"
    grep -q 'C_SignInit failed: rv = CKR_MECHANISM_INVALID' "$scratch/tool.out"

    apply_test_policy 'algorithms: {allow: [default, sha1-signatures]}'
    trap 'apply_test_policy ""' EXIT
    tool_prints '==> OK' pkcs11-tool-test-ec.sh ID=7e
}
pkcs11_tool_test_fork_passes() {
    run_snip pkcs11-tool-test-fork.sh >"$scratch/tool.out" 2>&1 || {
        cat "$scratch/tool.out"
        fail "--test-fork failed"
    }
    grep -q 'C_Initialize in forked child' "$scratch/tool.out"
    ! grep -E 'CKR_[A-Z]' "$scratch/tool.out" || fail "--test-fork reported an error"
}

# Four threads call C_Initialize, C_GetInfo, C_GetSlotList and C_GetTokenInfo during the main test.
pkcs11_tool_test_threads_passes() {
    tool_prints 'No errors' pkcs11-tool-test-threads.sh
    [ "$(grep -c 'C_GetSlotList returned CKR_OK' "$scratch/tool.out")" -eq 8 ] || {
        cat "$scratch/tool.out"
        fail "not every thread listed slots"
    }
    ! grep -E 'Unknown test|returned CKR_' "$scratch/tool.out" |
        grep -vE 'CKR_OK|CKR_CRYPTOKI_ALREADY_INITIALIZED' || fail "a thread's call failed"
}
pkcs11_tool_loses_no_call_when_the_leader_dies() {
    loops_begin
    loop one tool_prints 'No errors' pkcs11-tool-test.sh
    leader_dies 5
}

tests_pkcs11_tool=(
    pkcs11_tool_test_finds_no_errors
    pkcs11_tool_test_ec_passes
    pkcs11_tool_test_fork_passes
    pkcs11_tool_test_threads_passes
    pkcs11_tool_loses_no_call_when_the_leader_dies
)
