# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2154 # the caller sets $bin
# Shell functions that create and control a cluster on loopback, for the tests and the benchmarks.
# Set $bin to the directory of keymoot and keymootd before sourcing this file.
#
# A cluster is one directory. It holds pki/, client.conf, operator.conf, officer.conf, auditor.conf,
# and for each server a subdirectory with server.conf, data/, log and pid.

cluster_source=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)

cluster_die() {
    echo "cluster: $*" >&2
    return 1
}
cluster_all_names=(a b c d e f g h i)
cluster_name() { echo "${cluster_all_names[$1 - 1]}"; }

# cluster_host I: prints the address of server I. The caller may redefine it.
cluster_host() { echo 127.0.0.1; }

# cluster_server_conf DIR N_TOTAL I BASEPORT: writes the configuration of server I. Its client port
# is BASEPORT + I and its peer port is BASEPORT + 50 + I.
cluster_server_conf() {
    local dir=$1 total=$2 i=$3 port=$4 name member member_host j
    name=$(cluster_name "$i")
    mkdir -p "$dir/$name"
    {
        echo "cluster = quickstart"
        echo "id = $i"
        echo "name = $name"
        echo "zone = $name"
        echo "address = $(cluster_host "$i"):$((port + i))"
        echo "peer_address = $(cluster_host "$i"):$((port + 50 + i))"
        echo "data_dir = $dir/$name/data"
        echo "certificate = $dir/pki/$name.crt"
        echo "key = $dir/pki/$name.key"
        echo "ca = $dir/pki/ca.crt"
        echo "master_key = file:$dir/pki/master.key"
        echo "log = $dir/$name/log"
        echo "log_level = ${cluster_log_level:-info}"
        [ -z "${cluster_election_ms:-}" ] || echo "initial_election_ms = $cluster_election_ms"
        [ -z "${cluster_extra:-}" ] || printf '%s\n' "$cluster_extra"
        echo "[members]"
        for ((j = 1; j <= total; j++)); do
            member=${cluster_all_names[j - 1]} member_host=$(cluster_host "$j")
            echo "$j = $member $member $member_host:$((port + j)) $member_host:$((port + 50 + j))"
        done
        if [[ " ${cluster_hsms:-} " == *" $name "* ]]; then
            cluster_softhsm "$dir" "$name" || return 1
        fi
    } >"$dir/$name/server.conf"
}

# Prints the path of the SoftHSMv2 library.
cluster_softhsm_library() {
    local file
    for file in /usr/lib/*/{pkcs11,softhsm}/libsofthsm2.so /usr/lib/softhsm/libsofthsm2.so; do
        [ -f "$file" ] || continue
        echo "$file"
        return
    done
    cluster_die "SoftHSMv2 is not installed; install the Debian package softhsm2"
}

# cluster_softhsm_conf TOKEN_DIR: creates the directory and prints a softhsm2.conf for it.
cluster_softhsm_conf() {
    mkdir -p "$1"
    printf 'directories.tokendir = %s\nobjectstore.backend = file\nlog.level = ERROR\n' "$1"
}

# Each server named in $cluster_hsms (for example "a b") gets its own SoftHSMv2 token and PINs.
# $cluster_hsm_library replaces the library.
# cluster_softhsm DIR NAME: creates the token unless it exists, and prints the [hsm] section.
cluster_softhsm() {
    local hsm=$1/$2/hsm library
    library=${cluster_hsm_library:-$(cluster_softhsm_library)} || return 1

    mkdir -p "$hsm"
    cluster_softhsm_conf "$hsm/tokens" >"$hsm/softhsm2.conf"
    if [ ! -f "$hsm/pin" ]; then
        (umask 077 && openssl rand -hex 8 >"$hsm/pin" && openssl rand -hex 8 >"$hsm/so-pin")
        SOFTHSM2_CONF=$hsm/softhsm2.conf softhsm2-util --init-token --free --label "keymoot-$2" \
            --pin "$(<"$hsm/pin")" --so-pin "$(<"$hsm/so-pin")" >/dev/null || return 1
    fi
    cat <<END
[hsm]
preset = softhsm
library = $library
token = keymoot-$2
pin = file:$hsm/pin
env.SOFTHSM2_CONF = $hsm/softhsm2.conf
${cluster_hsm_extra:-}
END
}

# cluster_hsm_request DIR NAME FILE: writes a join request for NAME's HSM; prints its fingerprint.
cluster_hsm_request() {
    "$bin/keymoot" hsm join --server-config "$1/$2/server.conf" --out "$3" |
        sed -nE 's/^ +([0-9]{5}(-[0-9]{5}){7})$/\1/p'
}

# cluster_hsm_join DIR SPONSOR NAME: copies the key sets from SPONSOR's HSM to NAME's.
cluster_hsm_join() {
    local dir=$1 sponsor=$2 name=$3 fingerprint
    fingerprint=$(cluster_hsm_request "$dir" "$name" "$dir/$name.request") || return 1
    "$bin/keymoot" hsm sponsor --server-config "$dir/$sponsor/server.conf" \
        --so-pin-file "$dir/$sponsor/hsm/so-pin" --fingerprint "$fingerprint" \
        --out "$dir/$name.grant" "$dir/$name.request" >/dev/null || return 1
    "$bin/keymoot" hsm join --server-config "$dir/$name/server.conf" "$dir/$name.grant"
}

# cluster_hsm_ceremony DIR: creates a key set in the first HSM and copies it to the others.
cluster_hsm_ceremony() {
    local dir=$1 first="" name
    for name in $cluster_hsms; do
        if [ -z "$first" ]; then
            first=$name
            "$bin/keymoot" hsm init --server-config "$dir/$name/server.conf" || return 1
        else
            cluster_hsm_join "$dir" "$first" "$name" || return 1
        fi
    done
}

# cluster_client_conf DIR N_TOTAL BASEPORT IDENTITY FILE: writes a client.conf.
cluster_client_conf() {
    local dir=$1 total=$2 port=$3 identity=$4 file=$5 name j
    {
        echo "cluster = quickstart"
        echo "zone = a"
        echo "certificate = $dir/pki/$identity.crt"
        echo "key = $dir/pki/$identity.key"
        echo "ca = $dir/pki/ca.crt"
        [ -z "${cluster_client_extra:-}" ] || printf '%s\n' "$cluster_client_extra"
        echo "[servers]"
        for ((j = 1; j <= total; j++)); do
            name=${cluster_all_names[j - 1]}
            echo "$name = $name $(cluster_host "$j"):$((port + j))"
        done
    } >"$file"
}

# cluster_pki PKI_DIR N: creates the CA, the master key and all certificates.
cluster_pki() {
    local pki=$1 servers=("${cluster_all_names[@]:0:$2}") identity

    "$bin/keymoot" pki init quickstart --ca-dir "$pki" || return 1
    "$bin/keymoot" pki master-key --out "$pki/master.key" || return 1
    for identity in "${servers[@]/#/server/}" client/{app,other} operator/ops officer/officer \
        auditor/auditor; do
        "$bin/keymoot" pki issue "$identity" --ca-dir "$pki" ||
            return 1
    done
}

# cluster_make DIR N BASEPORT: creates configuration and data directories, and DIR/pki unless it
# exists.
cluster_make() {
    local dir=$1 n=$2 port=$3 i

    mkdir -p "$dir"
    [ -d "$dir/pki" ] || cluster_pki "$dir/pki" "$n" >/dev/null || return 1
    for ((i = 1; i <= n; i++)); do
        cluster_server_conf "$dir" "$n" "$i" "$port"
        "$bin/keymoot" cluster init --server-config "$dir/${cluster_all_names[i - 1]}/server.conf" \
            >/dev/null || return 1
    done
    cluster_client_conf "$dir" "$n" "$port" app "$dir/client.conf"
    cluster_client_conf "$dir" "$n" "$port" ops "$dir/operator.conf"
    cluster_client_conf "$dir" "$n" "$port" officer "$dir/officer.conf"
    cluster_client_conf "$dir" "$n" "$port" auditor "$dir/auditor.conf"
    echo "$n" >"$dir/size"
}

# cluster_has_ended PID: all threads have exited, so the process holds no port or lock any more.
cluster_has_ended() {
    local lines=()

    mapfile -t lines 2>/dev/null <"/proc/$1/status" || true
    [[ ! -e /proc/$1 || ${lines[*]} = *State:?Z*Threads:?"1 "* ]]
}

# cluster_pid DIR NAME: prints the server's pid. Fails if the server is not running. A stopped
# server's pid can soon belong to a thread of another server, so the configuration file must match.
cluster_pid() {
    local pid words

    [ -s "$1/$2/pid" ] && pid=$(<"$1/$2/pid") &&
        mapfile -d '' words 2>/dev/null <"/proc/$pid/cmdline" &&
        [[ " ${words[*]} " = *" $1/$2/server.conf "* ]] && echo "$pid"
}
cluster_is_up() { cluster_pid "$1" "$2" >/dev/null; }
cluster_names() { printf '%s\n' "${cluster_all_names[@]:0:$(<"$1/size")}"; }

# cluster_apply_policy DIR FILE: applies a policy as the officer, whichever protections it removes.
cluster_apply_policy() {
    local officer=(--config "$1/officer.conf" --timeout 120) version

    version=$("$bin/keymoot" policy show "${officer[@]}" --json | jq .version_in_force) &&
        "$bin/keymoot" policy apply "${officer[@]}" --replaces "$version" --yes --no-impact "$2" \
            >/dev/null
}

cluster_status() { "$bin/keymoot" cluster status --config "$1/operator.conf" --json 2>/dev/null; }

# pkcs11-tool 0.23 reads freed memory when it exports an EC public key, and then fails now and then
# with "cannot create EVP_PKEY". With this value of GLIBC_TUNABLES, that memory stays intact.
# shellcheck disable=SC2034 # the caller uses it
pkcs11_tool_tunables=glibc.malloc.tcache_count=4096

# Reads the output of pkcs11-tool --list-slots and prints the id of the uninitialized slot.
cluster_free_slot() { sed -n '/^Slot/{s/.*(\(0x[0-9a-f]*\)).*/\1/;h};/uninitialized/{g;p;q}'; }

# cluster_leader DIR: prints the leader's name, or nothing if there is no leader.
cluster_leader() {
    cluster_status "$1" | jq -r 'first(.servers[]? | select(.leader == true) | .name)'
}

# cluster_wait DIR [SECONDS]: waits until a leader answers.
cluster_wait() {
    local end=$((SECONDS + ${2:-120}))
    while [ $SECONDS -le "$end" ]; do
        [ -z "$(cluster_leader "$1")" ] || return 0
        sleep 0.2
    done
    cluster_die "no leader within ${2:-120} s; see $1/*/log"
}

# cluster_wait_ended PID: waits until a server has exited.
cluster_wait_ended() {
    for _ in {1..600}; do
        ! cluster_has_ended "$1" || return 0
        sleep 0.1
    done
    cluster_die "the server with pid $1 did not end within 60 s"
}

# cluster_launcher NAME: prints words to put before the command that starts that server. A suite may
# redefine it.
cluster_launcher() { :; }

# cluster_start DIR NAME: starts one server and records its pid. A crash is recorded in the file
# "crashes" of $scratch, where it fails the suite, or else of DIR.
cluster_start() {
    local dir=$1 name=$2 pid
    ! cluster_is_up "$dir" "$name" || return 0

    # shellcheck disable=SC2046 # the launcher is several words
    "$cluster_source/tests/support/start-server" "${scratch:-$dir}/crashes" "$dir/$name" \
        $(cluster_launcher "$name") "$bin/keymootd" --config "$dir/$name/server.conf"
    pid=$(<"$dir/$name/pid")

    # Wait until the launcher has executed keymootd.
    for _ in {1..1000}; do
        if cluster_has_ended "$pid"; then break; fi
        if grep -qsx keymootd "/proc/$pid/comm" && cluster_is_up "$dir" "$name"; then break; fi
        sleep 0.01
    done
}

# cluster_kill DIR NAME SIGNAL: signals one server. For KILL and TERM, waits until it has exited.
cluster_kill() {
    local pid

    pid=$(cluster_pid "$1" "$2") || return 0
    kill -"$3" "$pid"
    case $3 in
    KILL | TERM) cluster_wait_ended "$pid" ;;
    esac
}

# cluster_stop DIR: stops all servers, and kills those that do not exit.
cluster_stop() {
    local name pid pids=()

    for name in $(cluster_names "$1"); do
        pid=$(cluster_pid "$1" "$name") || continue
        pids+=("$pid")
        kill -CONT "$pid" || continue
        kill -TERM "$pid" || continue
    done

    # cluster_pid does not find a server that is exiting, although it may still hold its ports.
    for pid in "${pids[@]}"; do
        cluster_wait_ended "$pid" || { kill -KILL "$pid" && cluster_wait_ended "$pid"; }
    done
}
