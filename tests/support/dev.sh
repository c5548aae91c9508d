# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2154 # the caller sets $build and $scratch
# Runs `keymootd --dev` for a test script. Set $build and $scratch (a directory), call dev_start,
# and call dev_stop from an EXIT trap.

# dev_start TEST: starts the server and exports KEYMOOT_CONF, KEYMOOT_MODULE, KEYMOOT_TOKEN,
# KEYMOOT_PIN, KEYMOOT_SO_PIN and KEYMOOT_SERVER_PID. TEST is the prefix of error messages.
dev_start() {
    local attempt_ms=${KEYMOOT_TEST_ATTEMPT_MS:-30000}

    : >"$scratch/out"
    "$build/keymootd" --dev --dir "$scratch/dev" >"$scratch/out" 2>"$scratch/log" &
    KEYMOOT_SERVER_PID=$!
    for _ in $(seq 1200); do
        ! grep -q '^export KEYMOOT_MODULE=' "$scratch/out" || break
        kill -0 "$KEYMOOT_SERVER_PID" 2>/dev/null || {
            cat "$scratch/log" >&2
            echo "$1: keymootd --dev exited during startup" >&2
            exit 1
        }
        sleep 0.1
    done
    grep -q '^export KEYMOOT_MODULE=' "$scratch/out" || {
        cat "$scratch/log" >&2
        echo "$1: keymootd --dev was not ready in 120 s" >&2
        exit 1
    }

    eval "$(grep '^export ' "$scratch/out")"
    sed -i -e "/^\[servers\]/i timeout_ms = $((2 * attempt_ms))" \
        -e '/^\[servers\]/i connect_timeout_ms = 30000' \
        -e "/^\[servers\]/i attempt_timeout_ms = $attempt_ms" "$KEYMOOT_CONF"
    read -r KEYMOOT_TOKEN KEYMOOT_PIN KEYMOOT_SO_PIN < <(sed -n \
        's/^# token "\([^"]*\)", user PIN \([^,]*\), SO PIN \([^,]*\),.*/\1 \2 \3/p' "$scratch/out")
    KEYMOOT_MODULE=$build/.libs/keymoot-pkcs11.so
    export KEYMOOT_TOKEN KEYMOOT_PIN KEYMOOT_SO_PIN KEYMOOT_MODULE KEYMOOT_SERVER_PID
}

# Stops the server. Fails if it crashed, or if a sanitizer reported an error in it.
dev_stop() {
    local status=0

    [ -n "${KEYMOOT_SERVER_PID:-}" ] || return 0
    kill -CONT "$KEYMOOT_SERVER_PID" 2>/dev/null || true
    kill "$KEYMOOT_SERVER_PID" 2>/dev/null || true
    wait "$KEYMOOT_SERVER_PID" || status=$?

    if grep -qE '(Address|Leak|Thread)Sanitizer:|runtime error:' "$scratch/log"; then
        grep -A 40 -m 1 -E 'WARNING: |ERROR: |runtime error:' "$scratch/log" >&2
        return 1
    fi
    [ $status -ne 0 ] || return 0
    tail -n 40 "$scratch/log" >&2
    echo "keymootd --dev ended with status $status" >&2
    return 1
}

# dev_is_sanitized FILE: succeeds if the file was built with a sanitizer. `ldd | grep -q` would be
# unreliable under pipefail.
dev_is_sanitized() { [[ $(ldd "$1") == *lib[at]san* ]]; }

# dev_require TEST PROGRAM: skips the test if the third-party PROGRAM is missing or cannot load the
# module of this build.
dev_require() {
    command -v "$2" >/dev/null || {
        echo "$1: skipped, $2 is not installed"
        exit 77
    }
    ! dev_is_sanitized "$build/.libs/keymoot-pkcs11.so" || {
        echo "$1: skipped, $2 cannot load a module built with a sanitizer"
        exit 77
    }
}
