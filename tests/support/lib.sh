# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2034 # the tests use these variables
# Shared by the shell tests: the paths of the build, a scratch directory, a cluster, background load
# and a test runner. A test case is a function; `run_tests NAME...` runs test cases and prints a
# PASS, FAIL or SKIP line for each.

src=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
build=${KEYMOOT_BUILD:-${abs_top_builddir:-$src/build}}
bin=$build
module=$build/.libs/keymoot-pkcs11.so
bench=$build/tests/bench/keymoot-bench
# A module with a sanitizer needs its runtime preloaded into the application. The application's
# own leaks and errors are ignored (pkcs11-tool 0.23 reads freed memory when it shows a public key);
# an error in the module still aborts.
host_preload=$(ldd "$module" 2>/dev/null | awk '/lib[at]san/ {print $3}')
# shellcheck source=contrib/cluster.sh
. "$src/contrib/cluster.sh"

scratch=$(mktemp -d "${TMPDIR:-/tmp}/keymoot-test.XXXXXX")
export KEYMOOT_CONTEXT_DIR=  # neither read nor write the user's contexts
PIN=userPin7 SO_PIN=soPinXy9 # not digits, which a search for leaks would find in hashes and times
passed=0 failed=0 skipped=0

# These timeouts detect hangs and are not latency limits. See also conf_with_timeout.
wait_timeout_s=120
cluster_client_extra="timeout_ms = 60000"

# Short timers make failovers quick. Set this to the empty string to test the default timers.
cluster_election_ms=300

# Sets $test_port to the first of 100 ports that no other test uses, from KEYMOOT_TEST_PORT on and
# below the ephemeral range. The lock is held until the test and all its children have exited.
# It is in /dev/shm because a Debian root shares that directory with this machine, like the ports.
reserve_ports() {
    local lock
    for test_port in $(seq "${KEYMOOT_TEST_PORT:-20000}" 100 32600); do
        mkdir -p "/dev/shm/keymoot-test-ports.$test_port"
        chmod 755 "/dev/shm/keymoot-test-ports.$test_port" 2>/dev/null || true
        exec {lock}<"/dev/shm/keymoot-test-ports.$test_port"
        if flock -n $lock &&
            [ -z "$(ss -Hltn "sport >= $test_port and sport < $((test_port + 100))")" ]; then
            return 0
        fi
        exec {lock}<&-
    done
    echo "no block of 100 free ports below 32700: set KEYMOOT_TEST_PORT lower" >&2
    exit 1
}
reserve_ports

# sanitizer_reports LOG...: prints the sanitizer reports in the logs. Fails if there are none.
sanitizer_reports() {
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

    if ! flock --timeout "$wait_timeout_s" "$scratch/crashes" true; then
        echo "FAIL the suite left a server running"
        failed=$((failed + 1)) rc=1
    fi
    if grep . "$scratch/crashes"; then
        echo "FAIL a server crashed"
        failed=$((failed + 1)) rc=1
    fi
    if [ -f "$scratch/c/size" ] && sanitizer_reports "$scratch"/c/*/out; then
        echo "FAIL a sanitizer reported an error in a server"
        failed=$((failed + 1)) rc=1
    fi
    if [ "$failed" -gt 0 ] || [ $rc -ne 0 ]; then
        for log in "$scratch"/c/*/log; do
            [ -f "$log" ] || continue
            echo "--- $log"
            tail -n 40 "$log"
        done
        if [ -n "${KEYMOOT_KEEP:-}" ]; then
            echo "kept: $scratch"
            exit $rc
        fi
    fi
    rm -rf "$scratch"
    exit $rc
}
trap clean_up EXIT
trap 'exit 130' INT TERM

# host PROGRAM...: runs a third-party program that loads the module.
host() {
    if [ -z "$host_preload" ]; then
        "$@"
        return
    fi
    LD_PRELOAD=$host_preload \
        ASAN_OPTIONS=${ASAN_OPTIONS:+$ASAN_OPTIONS:}detect_leaks=0:halt_on_error=0 "$@"
}

# unreachable_servers N: prints N entries for [servers] in client.conf. A client with 32 entries has
# no room to learn other servers, so it uses only those that the test lists.
unreachable_servers() { seq -f 'unreachable%g = x 127.0.0.1:1' "$1"; }

note() { printf '    %s\n' "$*"; }
fail() {
    printf '    FAILED: %s\n' "$*"
    return 1
}

# fail_with_log FILE MESSAGE: prints the file and fails.
fail_with_log() {
    cat "$1"
    fail "${@:2}"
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

# omits EXTENDED_REGEX COMMAND...: the command succeeds, and its output does not match. Shows any
# match.
omits() {
    local output grep_status=0

    output=$("${@:2}") || fail "$2 failed" || return
    grep -E -- "$1" <<<"$output" || grep_status=$?
    [ $grep_status -eq 1 ]
}

# files_with_secret PATH... <SECRET: lists the files that contain the secret in a common encoding.
files_with_secret() { /usr/bin/python3 "$src/tests/support/find_secret.py" "$@"; }

# assert_not_stored WHAT PATH... <SECRET: a final newline counts as part of the secret.
assert_not_stored() {
    local found

    found=$(files_with_secret "${@:2}") || fail "cannot search for $1" || return
    [ -z "$found" ] || fail "$1 is in: $found"
}

unhex() { tr a-f A-F | basenc --base16 --decode; }

# wait_until COMMAND...: polls until the command succeeds. On a timeout, shows its last output and
# fails. The interval grows, so that a waiting test leaves the processor to the others.
wait_until() {
    local wait_end=$((SECONDS + wait_timeout_s))
    local wait_output=$scratch/wait.$BASHPID
    local wait_centiseconds=10

    until "$@" >"$wait_output" 2>&1; do
        if [ $SECONDS -ge $wait_end ]; then
            tail -n 20 "$wait_output" >&2
            fail "timed out after $wait_timeout_s s waiting for: $*" >&2
            return 1
        fi
        sleep "0.$wait_centiseconds"
        wait_centiseconds=$((wait_centiseconds < 40 ? wait_centiseconds + 10 : 40))
    done
}

# log_count NAME TEXT: prints how many lines of the server's log match.
log_count() { grep -c "$2" "$scratch/c/$1/log" || true; }

# wait_log_count NAME TEXT COUNT: waits until more than COUNT lines match.
wait_log_count() { wait_until log_count_exceeds "$@"; }
log_count_exceeds() { [ "$(log_count "$1" "$2")" -gt "$3" ]; }

# audit_lines DATA_DIR: prints the records of a server's own audit log.
audit_lines() {
    find "$1/audit" -maxdepth 1 -name '*.jsonl' -o -name '*.jsonl.zst' | sort | xargs -r zstd -dcf
}

# audit_has DATA_DIR CONDITION: succeeds if a record in the audit log satisfies the jq CONDITION.
audit_has() {
    audit_lines "$1" | jq -es "any($2)" >/dev/null
}

is_listening() { prints . ss -Hltn "sport = $1"; }
count_descriptors() { find "/proc/$1/fd" -mindepth 1 | wc -l; }

# monitor_pid DIR NAME: the parent of a server's key process and HSM process.
monitor_pid() { pgrep -P "$(cluster_pid "$1" "$2")"; }
key_process_pid() { pgrep -x keymoot-keys -P "$(monitor_pid "$1" "$2")"; }

# read_proc DIR NAME FILE: prints /proc/PID/FILE of a server's network process and key process.
read_proc() {
    cat "/proc/$(cluster_pid "$1" "$2")/$3" "/proc/$(key_process_pid "$1" "$2")/$3"
}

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
member() {
    cluster_status "$scratch/c" |
        jq -r --arg name "$1" --arg field "$2" '.servers[]? | select(.name == $name) | .[$field]'
}
# wait_member NAME FIELD VALUE
wait_member() { wait_until prints "^$3\$" member "$1" "$2"; }

# Starts the servers of $scratch/c that are not running and waits until all are connected.
start_all_servers() {
    local name
    for name in $(cluster_names "$scratch/c"); do cluster_start "$scratch/c" "$name"; done
    wait_until all_servers_are_up
}
all_servers_are_up() {
    cluster_status "$scratch/c" | jq -es --arg names "$(cluster_names "$scratch/c")" '
        [.[].servers[]?] | any(.leader) and ($names / "\n") - map(select(.up).name) == []'
}

# A connected server serves only once it has a lease.
all_serve() {
    cluster_status "$scratch/c" | jq -es '[.[].servers[]?.serving] | any and all'
}

# run_tests NAME...: runs each function as a test case. Fails if any of them failed.
# If KEYMOOT_TEST_CASE is set, only the case of that name runs.
run_tests() {
    local test_case rc start
    for test_case in "$@"; do
        [ "${KEYMOOT_TEST_CASE:-$test_case}" = "$test_case" ] || continue
        start=$(date +%s)
        # The subshell contains `exit` and variables. It is not in a condition, which would disable
        # set -e inside it.
        set +e
        (
            set -e
            "$test_case"
        )
        rc=$?
        loads_kill
        set -e
        case $rc in
        0)
            passed=$((passed + 1))
            echo "PASS $test_case ($(($(date +%s) - start)) s)"
            ;;
        77)
            skipped=$((skipped + 1))
            echo "SKIP $test_case"
            ;;
        *)
            failed=$((failed + 1))
            echo "FAIL $test_case"
            ;;
        esac
    done
    echo "$passed passed, $failed failed, $skipped skipped"
    [ "$failed" -eq 0 ]
}

p11() {
    local -x GLIBC_TUNABLES=$pkcs11_tool_tunables
    KEYMOOT_CONF=${KEYMOOT_CONF:-$scratch/c/client.conf} host pkcs11-tool --module "$module" "$@"
}
p11_user() { p11 --token-label shared --login --pin "$PIN" "$@"; }

# Prints the id of the uninitialized slot.
free_slot() { p11 --list-slots 2>/dev/null | cluster_free_slot; }

# make_token LABEL: initializes a token and its user PIN.
make_token() {
    p11 --slot "$(free_slot)" --init-token --label "$1" --so-pin "$SO_PIN" >/dev/null
    p11 --token-label "$1" --login --login-type so --so-pin "$SO_PIN" \
        --init-pin --new-pin "$PIN" >/dev/null
}

# apply_test_policy TEXT: applies fixture/policy.yaml, followed by TEXT, to $scratch/c.
apply_test_policy() {
    printf '%s\n' "$1" | cat "$src/tests/support/fixture/policy.yaml" - >"$scratch/policy.yaml"
    cluster_apply_policy "$scratch/c" "$scratch/policy.yaml"
}

# new_cluster N BASEPORT: starts a cluster in $scratch/c and creates the token "shared".
new_cluster() {
    cluster_make "$scratch/c" "$1" "$2"
    [ -z "${cluster_hsms:-}" ] || cluster_hsm_ceremony "$scratch/c" >/dev/null
    start_all_servers
    local name
    for name in ${cluster_hsms:-}; do wait_until grep -q ' is in use' "$scratch/c/$name/log"; done
    export KEYMOOT_CONF=$scratch/c/client.conf
    make_token shared
}

# json FIELD: prints the first field of that name, at any depth, in the JSON on standard input.
json() { jq -r --arg field "$1" 'first(.. | objects | select(has($field)) | .[$field])'; }

# --- Background load. `load_name=NAME load_...` addresses a second one. ---
load_name=load

# load_start OP THREADS [OPTION...]: runs keymoot-bench until load_stop. $load_launcher may hold
# words to put before the command.
load_start() {
    : >"$scratch/$load_name.progress"
    ${load_launcher:-} "$bench" --module "$module" --token shared --pin "$PIN" --op "$1" \
        --threads "$2" --seconds 3600 --name keymoot "${@:3}" \
        >"$scratch/$load_name.json" 2>"$scratch/$load_name.progress" &
    echo $! >"$scratch/$load_name.load-pid"
}

# light_load_start OP THREADS: a load of at most 100 calls per second and thread, for tests that
# mostly wait for timers. It leaves the processor to the other tests.
light_load_start() { load_start "$@" --pause 10; }

# These are polled, so they start no program.
load_pid() { echo "$(<"$scratch/$load_name.load-pid")"; }
load_calls() {
    local lines i

    mapfile -t lines <"$scratch/$load_name.progress"
    for ((i = ${#lines[@]} - 1; i >= 0; i--)); do
        [[ ${lines[i]} =~ ^progress\ ([0-9]+) ]] || continue
        echo "${BASH_REMATCH[1]}"
        return
    done
    echo 0
}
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

# Kills the loads that a failed test left running.
loads_kill() {
    local file
    for file in "$scratch"/*.load-pid; do
        [ -e "$file" ] || continue
        kill -KILL "$(cat "$file")" 2>/dev/null || true
        rm "$file"
    done
}

# changes_start THREADS [OPTION...]: starts a load named "changes" that creates keys and records
# which of them were acknowledged.
changes_start() {
    rm -f "$scratch/acked"
    load_name=changes load_start create "$@" --acked "$scratch/acked"
    load_name=changes load_wait_calls 20
}
changes_verify() {
    "$bench" --module "$module" --token shared --pin "$PIN" --verify "$scratch/acked" ||
        fail "acknowledged changes were lost or duplicated"
}

# Waits until all servers of $scratch/c, not only a majority, have applied the last change.
wait_all_applied() { wait_until applied_indexes_are_equal; }
applied_indexes_are_equal() {
    cluster_status "$scratch/c" |
        jq -es '[.[].servers[]?.applied | values] | unique | length == 1' >/dev/null
}

# A test case for an idle cluster in $scratch/c.
stores_are_equal_on_all_servers() { wait_until store_digests_are_equal; }
store_digests_are_equal() { [ "$(store_digests | sort -u | wc -l)" -eq 1 ]; }
store_digests() {
    local name
    for name in $(cluster_names "$scratch/c"); do
        cluster_is_up "$scratch/c" "$name" || continue
        sed '/^\[servers\]/q' "$scratch/c/operator.conf" >"$scratch/one.conf"
        grep "^$name = " "$scratch/c/operator.conf" >>"$scratch/one.conf"
        "$bin/keymoot" cluster status --config "$scratch/one.conf" --json | json digest |
            grep -vx -e '' -e null || echo "$name has no digest yet"
    done
}

# issue_expired ROLE NAME [END [CA_DIR]]: writes $scratch/NAME.crt and NAME.key. The certificate
# expires at END (YYYYMMDDHHMMSSZ; by default in 2020). By default the cluster's CA issues it.
issue_expired() {
    local key=$scratch/$2.key

    (umask 077 && openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 >"$key")
    certify "$1" "$2" "$key" "${3:-20200102000000Z}" "${4:-$scratch/c/pki}" >"$scratch/$2.crt"
}

# certify ROLE NAME KEY END CA_DIR: prints a certificate for the key that expires at END.
certify() {
    local role=$1 name=$2 key=$3 end=$4 pki=$5

    cat >"$scratch/ca.cnf" <<END
[ca]
default_ca = cluster
[cluster]
database = $scratch/index
new_certs_dir = $scratch
rand_serial = yes
default_md = sha256
policy = any_name
unique_subject = no
[any_name]
commonName = supplied
END
    cat >"$scratch/ext" <<END
subjectAltName = URI:spiffe://quickstart/$role/$name
extendedKeyUsage = serverAuth, clientAuth
keyUsage = critical, digitalSignature
END
    : >"$scratch/index"

    openssl req -new -key "$key" -subj "/CN=$name" -out "$scratch/$name.csr"
    openssl ca -batch -notext -config "$scratch/ca.cnf" -extfile "$scratch/ext" \
        -cert "$pki/ca.crt" -keyfile "$pki/ca.key" -startdate 20200101000000Z -enddate "$end" \
        -in "$scratch/$name.csr" 2>/dev/null
}
