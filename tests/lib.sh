# SPDX-License-Identifier: Apache-2.0
# What the shell tests share: where the build is, a scratch folder, a cluster, and the counting of claims.
# A test file is a list of functions named as claims; `claims NAME...` runs them, prints PASS/FAIL/SKIP lines and the totals.

src=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
build=${KEYMOOT_BUILD:-${abs_top_builddir:-$src/build}}
bin=$build
module=$build/.libs/keymoot-pkcs11.so
bench=$build/tests/bench/keymoot-bench
# A module that is built with ASan needs its runtime in the host before everything else; the host's own leaks and errors are
# not ours (pkcs11-tool 0.23 reads freed memory when it shows a public key); the module is built to stop at its own.
host_preload=$(ldd "$module" 2>/dev/null | awk '/libasan/ {print $3}')
# shellcheck source=contrib/cluster.sh
. "$src/contrib/cluster.sh"

scratch=$(mktemp -d "${TMPDIR:-/tmp}/keymoot-test.XXXXXX")
PIN=24681357 SO_PIN=13572468
passed=0 failed=0 skipped=0

# These timeouts detect hangs and are not latency limits. See also conf_with_timeout.
wait_timeout_s=120
cluster_client_extra="timeout_ms = 60000"

# Sets $test_port to the first of 100 ports that no other test uses, from KEYMOOT_TEST_PORT on and
# below the ephemeral range. The lock is held until the test and all its children have exited.
reserve_ports() {
    local lock
    for test_port in $(seq "${KEYMOOT_TEST_PORT:-20000}" 100 32600); do
        mkdir -p -m 755 "/tmp/keymoot-test-ports.$test_port"
        exec {lock}<"/tmp/keymoot-test-ports.$test_port"
        if flock -n $lock && [ -z "$(ss -Hltn "sport >= $test_port and sport < $((test_port + 100))")" ]; then
            return 0
        fi
        exec {lock}<&-
    done
    echo "no block of 100 free ports below 32700: set KEYMOOT_TEST_PORT lower" >&2
    exit 1
}
reserve_ports

# sanitizer_says FILE...: what sanitizers found in servers that wrote these; nothing: false.
sanitizer_says() {
    awk '/(Address|Leak|Thread)Sanitizer:|runtime error:/ { found = 1; lines = 40 }
        lines > 0 { print; lines-- }
        END { exit !found }' "$@" /dev/null
}

clean_up() {
    local rc=$?
    set +e
    loads_kill
    [ ! -f "$scratch/c/size" ] || cluster_stop "$scratch/c"
    type test_clean_up >/dev/null 2>&1 && test_clean_up
    if [ -f "$scratch/c/size" ] && sanitizer_says "$scratch"/c/*/out; then
        echo "FAIL a server's sanitizer found something"
        failed=$((failed + 1)) rc=1
    fi
    if [ "$failed" -gt 0 ] || [ $rc -ne 0 ]; then
        for log in "$scratch"/c/*/log; do [ ! -f "$log" ] || {
            echo "--- $log"
            tail -n 40 "$log"
        }; done
        [ -z "${KEYMOOT_KEEP:-}" ] || {
            echo "kept: $scratch"
            exit $rc
        }
    fi
    rm -rf "$scratch"
    exit $rc
}
trap clean_up EXIT
trap 'exit 130' INT TERM

# host PROGRAM...: a program that is not ours and loads the module.
host() {
    [ -n "$host_preload" ] || {
        "$@"
        return
    }
    LD_PRELOAD=$host_preload ASAN_OPTIONS=${ASAN_OPTIONS:+$ASAN_OPTIONS:}detect_leaks=0:halt_on_error=0 "$@"
}

# nobodies N: lines for [servers] of client.conf that name nobody. With 32 names a program has no room to learn of the cluster's other servers, and
# stays with those that a test gives it.
nobodies() { seq -f 'nobody%g = x 127.0.0.1:1' "$1"; }

note() { printf '    %s\n' "$*"; }
fail() {
    printf '    FAILED: %s\n' "$*"
    return 1
}
skip() {
    printf '    skipped: %s\n' "$*"
    return 77
}

not() { ! "$@"; }

# contains [OPTION...] PATTERN: `grep -q` for pipelines. It reads all its input, so that the writer
# cannot fail with SIGPIPE.
contains() { grep -c "$@" >/dev/null; }

# prints PATTERN COMMAND...: the command's output matches.
prints() { "${@:2}" | contains -- "$1"; }

# wait_until COMMAND...: polls until the command succeeds. On a timeout, shows its last output and fails.
wait_until() {
    local wait_end=$((SECONDS + wait_timeout_s))
    local wait_output=$scratch/wait.$BASHPID

    until "$@" >"$wait_output" 2>&1; do
        if [ $SECONDS -ge $wait_end ]; then
            tail -n 20 "$wait_output" >&2
            fail "timed out after $wait_timeout_s s waiting for: $*" >&2
            return 1
        fi
        sleep 0.05
    done
}

is_listening() { prints . ss -Hltn "sport = $1"; }

# conf_with_timeout MS: prints the path of a client.conf for calls that are expected to time out.
conf_with_timeout() {
    sed "s/^timeout_ms = .*/timeout_ms = $1/" "$scratch/c/client.conf" >"$scratch/timeout-$1.conf"
    echo "$scratch/timeout-$1.conf"
}

# Prints the name of the leader of $scratch/c; waits if an election is in progress.
current_leader() {
    local found
    has_leader() { found=$(cluster_leader "$scratch/c") && [ -n "$found" ]; }
    wait_until has_leader && echo "$found"
}
another_leads() { [ "$(current_leader)" != "$1" ]; }

# member NAME FIELD: prints a field of that server's status.
member() { cluster_status "$scratch/c" | tr -d ' \n' | tr '{' '\n' | grep "\"name\":\"$1\"" | json "$2"; }
# wait_member NAME FIELD VALUE
wait_member() { wait_until prints "^$3\$" member "$1" "$2"; }

# Starts the servers of $scratch/c that are not running and waits until all are connected.
start_all_servers() {
    local name
    for name in $(cluster_names "$scratch/c"); do cluster_start "$scratch/c" "$name"; done
    cluster_wait "$scratch/c" || return
    for name in $(cluster_names "$scratch/c"); do wait_member "$name" up true || return; done
}

claims() {
    local claim rc start
    for claim in "$@"; do
        start=$(date +%s)
        rc=0
        # A subshell, so that `exit` and settings in a claim stay there; not in a condition, so that set -e works in it.
        set +e
        (
            set -e
            "$claim"
        )
        rc=$?
        loads_kill
        set -e
        case $rc in
        0)
            passed=$((passed + 1))
            echo "PASS $claim ($(($(date +%s) - start)) s)"
            ;;
        77)
            skipped=$((skipped + 1))
            echo "SKIP $claim"
            ;;
        *)
            failed=$((failed + 1))
            echo "FAIL $claim"
            ;;
        esac
    done
    echo "$passed passed, $failed failed, $skipped skipped"
    [ "$failed" -eq 0 ]
}

p11() { KEYMOOT_CONF=${KEYMOOT_CONF:-$scratch/c/client.conf} host pkcs11-tool --module "$module" "$@"; }
p11_user() { p11 --token-label shared --login --pin "$PIN" "$@"; }

# free_slot: the id of the uninitialised slot, as pkcs11-tool prints it.
free_slot() { p11 --list-slots 2>/dev/null | sed -n '/^Slot/{s/.*(\(0x[0-9a-f]*\)).*/\1/;h};/uninitialized/{g;p;q}'; }

# new_cluster N BASEPORT: a running cluster with the token "shared" in $scratch/c.
new_cluster() {
    cluster_make "$scratch/c" "$1" "$2"
    [ -z "${cluster_hsms:-}" ] || cluster_hsm_ceremony "$scratch/c" >/dev/null
    start_all_servers
    local name
    for name in ${cluster_hsms:-}; do wait_until grep -q ' is in use' "$scratch/c/$name/log"; done
    export KEYMOOT_CONF=$scratch/c/client.conf
    p11 --slot "$(free_slot)" --init-token --label shared --so-pin "$SO_PIN" >/dev/null
    p11 --token-label shared --login --login-type so --so-pin "$SO_PIN" --init-pin --new-pin "$PIN" >/dev/null
}

# json FIELD: the number or string of a field of the one-line JSON on standard input.
json() { sed -n "s/.*\"$1\":\"\{0,1\}\([^,\"}]*\).*/\1/p" | sed -n 1p; }

# --- Background load. `load_name=NAME load_...` addresses a second one. ---
load_name=load

# load_start OP THREADS [OPTION...]: runs keymoot-bench until load_stop.
load_start() {
    : >"$scratch/$load_name.progress"
    "$bench" --module "$module" --token shared --pin "$PIN" --op "$1" --threads "$2" --seconds 3600 \
        --name keymoot "${@:3}" >"$scratch/$load_name.json" 2>"$scratch/$load_name.progress" &
    echo $! >"$scratch/$load_name.load-pid"
}
load_pid() { cat "$scratch/$load_name.load-pid"; }
load_calls() { awk '$1 == "progress" {calls = $2} END {print calls + 0}' "$scratch/$load_name.progress"; }
load_reached_or_ended() { [ "$(load_calls)" -ge "$1" ] || ! kill -0 "$(load_pid)"; }
load_failure() {
    grep -av ^progress "$scratch/$load_name.progress" | tail -n 20 || true
    fail "$load_name: $*"
}

# load_wait_calls N: waits until N more calls have completed.
load_wait_calls() {
    local target=$(($(load_calls) + $1))
    wait_until load_reached_or_ended $target && [ "$(load_calls)" -ge $target ] ||
        load_failure "made $(load_calls) of $target calls"
}

# Ends the load after its calls in progress and leaves its JSON in $load. Not for use in $(...).
load_stop() {
    local pid
    pid=$(load_pid)
    rm "$scratch/$load_name.load-pid"
    kill -TERM "$pid" && wait "$pid" || load_failure "ended abnormally" || return
    load=$(cat "$scratch/$load_name.json")
}

# Checks that the load still makes progress, ends it, and checks that no call failed.
load_stop_without_errors() {
    load_wait_calls 20 && load_stop || return
    note "$load_name: $(json calls <<<"$load") calls, longest $(json longest_ms <<<"$load") ms"
    [ "$(json errors <<<"$load")" = 0 ] || load_failure "calls failed: $load"
}

# Kills the loads that a failed claim left running.
loads_kill() {
    local file
    for file in "$scratch"/*.load-pid; do
        [ -e "$file" ] || continue
        kill -KILL "$(cat "$file")" 2>/dev/null || true
        rm "$file"
    done
}

# changes_start THREADS: a load named "changes" that creates keys and records which were acknowledged.
changes_start() {
    rm -f "$scratch/acked"
    load_name=changes load_start keep "$1" --acked "$scratch/acked"
    load_name=changes load_wait_calls 20
}
changes_verify() {
    "$bench" --module "$module" --token shared --pin "$PIN" --verify "$scratch/acked" ||
        fail "acknowledged changes were lost or duplicated"
}

# everybody_has_it: waits until all servers of $scratch/c, not only a majority, have applied the last change.
everybody_has_it() { wait_until applied_indexes_are_equal; }
applied_indexes_are_equal() {
    [ "$(cluster_status "$scratch/c" | grep -o '"applied": *[0-9]*' | sort -u | wc -l)" -eq 1 ]
}

# A claim about the cluster in $scratch/c at rest.
stores_are_equal_on_all_servers() { wait_until store_digests_are_equal; }
store_digests_are_equal() { [ "$(store_digests | sort -u | wc -l)" -eq 1 ]; }
store_digests() {
    local name
    for name in $(cluster_names "$scratch/c"); do
        cluster_is_up "$scratch/c" "$name" || continue
        sed '/^\[servers\]/q' "$scratch/c/operator.conf" >"$scratch/one.conf"
        grep "^$name = " "$scratch/c/operator.conf" >>"$scratch/one.conf"
        "$bin/keymoot" cluster status --config "$scratch/one.conf" --json | tr -d ' \n' | json digest | grep . ||
            echo "$name has none yet"
    done
}

# issue_expired ROLE NAME [END]: $scratch/NAME.crt and .key, a certificate of the cluster's authority that ended years ago, or ends at END (YYYYMMDDHHMMSSZ).
issue_expired() {
    local role=$1 end=${3:-20200102000000Z} c=$scratch/c
    shift
    printf '[ca]\ndefault_ca = d\n[d]\ndatabase = %s/index\nnew_certs_dir = %s\nrand_serial = yes\ndefault_md = sha256\npolicy = p\nunique_subject = no\n[p]\ncommonName = supplied\n' \
        "$scratch" "$scratch" >"$scratch/ca.cnf"
    printf 'subjectAltName = URI:spiffe://quickstart/%s/%s\nextendedKeyUsage = serverAuth, clientAuth\nkeyUsage = critical, digitalSignature\n' "$role" "$1" >"$scratch/ext"
    : >"$scratch/index"
    openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$1" -keyout "$scratch/$1.key" -out "$scratch/$1.csr" 2>/dev/null
    openssl ca -batch -notext -config "$scratch/ca.cnf" -cert "$c/pki/ca.crt" -keyfile "$c/pki/ca.key" -extfile "$scratch/ext" \
        -startdate 20200101000000Z -enddate "$end" -in "$scratch/$1.csr" -out "$scratch/$1.crt" 2>/dev/null
    chmod 600 "$scratch/$1.key"
}
