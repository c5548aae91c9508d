# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2034,SC2154 # variables are shared with lib.sh and the tests
# Shared by the tests of applications. Configurations and command lines are the blocks of
# contrib/hosts/README.md.

data=$src/README.md
port=$test_port
web=$((port + 90))

# snip NAME [WORD=VALUE]...: prints a block of the README.
snip() {
    local name=$1
    shift
    "$src/contrib/hosts/snippet" "$name" MODULE="$module" TOKEN=shared PIN="$PIN" HOST=localhost \
        "$@"
}
# run_snip NAME [WORD=VALUE]...: runs a block of commands.
run_snip() {
    local commands
    commands=$(snip "$@")
    bash -euc "$commands"
}

# Prints the top-level directives of nginx's guide. The tests' client.conf is not in /etc/keymoot.
nginx_main() {
    sed -n "s/^echo '\(.*\)' >.*/\1/p" "$src/docs/guides/nginx.md"
    echo "env KEYMOOT_CONF;"
}

# nginx_site KEY PORT DIR: prints the guide's site, with DIR/KEY.crt and DIR/KEY.pem.
nginx_site() {
    sed -nE -e "s/443/127.0.0.1:$2/; s/www.example.com/localhost/; s, www\., $3/$1.," \
        -e '/^ *(root|index) /d; /^server \{/,/^\}/p' "$src/docs/guides/nginx.md"
}

# set_key_line METHOD SETTING LINE: a filter. For the engine, the line replaces that setting.
set_key_line() {
    local edit=

    [ "$1" != engine ] || edit="s/$2.*/$3/"
    sed "$edit"
}

uri() { echo "pkcs11:token=shared;object=$1;type=private"; }

# uri_bytes HEX: prints the bytes as a PKCS#11 URI has them.
# shellcheck disable=SC2001 # the replacement contains the match
uri_bytes() { sed 's/../%&/g' <<<"$1"; }

as_officer() { "$bin/keymoot" "$@" --config "$scratch/c/officer.conf"; }

# make_key_file LABEL DIR: writes DIR/LABEL.pem, which refers to that key.
make_key_file() {
    PATH=$bin:$PATH KEYMOOT_CONF=$scratch/c/officer.conf run_snip make-key-file.sh KEY="$1" DIR="$2"
}

# version_id LABEL NUMBER: prints the CKA_ID of a version of a key, in hexadecimal.
version_id() {
    as_officer key show --token shared --json --label "$1" |
        jq -er --argjson number "$2" '.versions[] | select(.version == $number) | .id'
}

# make_app_dir DIR USER IDENTITY: creates an application's directory (@DIR@ in the README), owned by
# USER.
make_app_dir() {
    local dir=$1 user=$2 identity=$3 key

    rm -rf "$dir" && mkdir -p "$dir"
    cp "$scratch/c/pki/$identity".{crt,key} "$scratch/c/pki/ca.crt" "$dir"
    sed -E "s,^(certificate|key|ca) = .*/,\1 = ,; s,^(certificate|key) = [^.]*,\1 = $identity," \
        "$scratch/c/client.conf" >"$dir/client.conf"
    echo "$PIN" >"$dir/pin"
    printf '#!/bin/sh\necho %s\n' "$PIN" >"$dir/askpass"
    snip openssl-provider.cnf DIR="$dir" >"$dir/openssl-provider.cnf"
    snip openssl-engine.cnf DIR="$dir" >"$dir/openssl-engine.cnf"
    snip environment DIR="$dir" >"$dir/environment"
    for key in ec rsa; do
        make_key_file $key "$dir"
        if [ -f "$scratch/etc/$key.crt" ] && [ "$dir" != "$scratch/etc" ]; then
            cp "$scratch/etc/$key.crt" "$dir"
        fi
    done
    chmod 600 "$dir"/* && chmod 700 "$dir/askpass" && chmod 755 "$dir"
    chmod 644 "$dir"/{client.conf,ca.crt,"$identity.crt"}
    chown -R "$user" "$dir"
}

# with_provider DIR COMMAND... and with_engine DIR COMMAND...: run a command with the configuration
# in an application's directory.
with_provider() {
    local dir=$1
    shift
    # shellcheck disable=SC2046 # one word for each variable
    env $(cat "$dir/environment") "$@"
}
with_engine() {
    local dir=$1
    shift
    env KEYMOOT_CONF="$dir/client.conf" OPENSSL_CONF="$dir/openssl-engine.cnf" "$@"
}

# make_certificate KEY: writes a self-signed certificate to $scratch/etc/KEY.crt.
make_certificate() {
    with_provider "$scratch/etc" bash -euc "$(snip make-certificate.sh KEY="$1" DIR="$scratch/etc")"
}

# Generates the keys "ec" and "rsa", and creates $scratch/etc with a certificate for each.
make_keys() {
    local key name id type
    for key in ec:01:EC:prime256v1 rsa:02:rsa:2048; do
        IFS=: read -r name id type <<<"$key"
        run_snip make-key.sh KEY="$name" ID="$id" TYPE="$type" >/dev/null
        p11 --token-label shared --read-object --type pubkey --id "$id" \
            --output-file "$scratch/pub.der" >/dev/null
        openssl pkey -pubin -inform DER -in "$scratch/pub.der" -out "$scratch/$name.pub"
    done
    make_app_dir "$scratch/etc" "$EUID" app
    for key in ec rsa; do make_certificate $key; done
}

# as USER COMMAND...
as() {
    local user=$1
    shift
    runuser -u "$user" -- "$@"
}

openssl_dir() { openssl version -a | sed -n "s/^$1: \"\(.*\)\"/\1/p"; }
needs_provider() {
    [ -f "$(openssl_dir MODULESDIR)/pkcs11.so" ] || skip "pkcs11-provider is not installed"
}
needs_engine() {
    [ -f "$(openssl_dir ENGINESDIR)/pkcs11.so" ] || skip "libengine-pkcs11-openssl is not installed"
}
# needs PACKAGE PROGRAM
needs() { [ -x "$(PATH=$PATH:/usr/sbin command -v "$2")" ] || skip "$1 is not installed"; }

# https PORT CERTIFICATE: performs a full handshake and a request. In TLS 1.3, only the response
# shows that the handshake succeeded on the server.
https() {
    local output
    output=$(printf 'GET / HTTP/1.0\r\n\r\n' |
        timeout 120 openssl s_client -quiet -connect "127.0.0.1:$1" -CAfile "$2" \
            -verify_return_error -verify_hostname localhost 2>&1) || true
    grep -q '^HTTP/1' <<<"$output" || {
        echo "$output"
        return 1
    }
}

# stop_daemon PID_FILE SIGNAL: stops a process that a test started, if the file exists. It removes
# the file, because a process of another test may get the same pid.
stop_daemon() {
    local pid

    pid=$(cat "$1" 2>/dev/null) || return 0
    if kill -"$2" "$pid" 2>/dev/null; then
        wait_until cluster_has_ended "$pid" || kill -KILL "$pid" 2>/dev/null || true
    fi
    rm -f "$1"
}

# --- Repeated calls during which the leader is killed ---

loop_pids=()
loops_begin() {
    start_all_servers # a failed test may have left one dead
    rm -f "$scratch"/loop* "$scratch"/failed.* "$scratch/stop"
    loop_pids=()
    trap loops_abort EXIT
}
loops_abort() {
    : >"$scratch/stop"
    [ ${#loop_pids[@]} -eq 0 ] || kill "${loop_pids[@]}" 2>/dev/null || true
}

# loop NAME COMMAND...: repeats the command until $scratch/stop exists. Writes the numbers of
# successes and failures to $scratch/loop.NAME.count, and keeps the output of failed calls.
loop() {
    local name=$1 good=0 bad=0
    shift
    (
        while [ ! -e "$scratch/stop" ]; do
            if "$@" >"$scratch/loop.$name.out" 2>&1; then
                good=$((good + 1))
            else
                bad=$((bad + 1))
                {
                    date +%T.%N
                    cat "$scratch/loop.$name.out"
                } >>"$scratch/failed.$name"
            fi
            # Renamed, so that a reader never sees a partial file.
            echo "$good $bad" >"$scratch/loop.$name.new"
            mv "$scratch/loop.$name.new" "$scratch/loop.$name.count"
            sleep 0.2 # leaves the processor to other tests
        done
    ) &
    loop_pids+=($!)
}

# own_loop COMMAND...: runs a program that loops and writes its counts itself.
own_loop() {
    "$@" &
    loop_pids+=($!)
}
good_so_far() { sum_of_counts 0; }
bad_so_far() { sum_of_counts 1; }
sum_of_counts() {
    local file counts sum=0

    for file in "$scratch"/loop.*.count; do
        [ -e "$file" ] || continue
        read -ra counts <"$file" || true
        sum=$((sum + ${counts[$1]:-0}))
    done
    echo $sum
}
has_good() { [ "$(good_so_far)" -ge "$1" ]; }

# good_calls N: waits until the loops have made N successful calls.
good_calls() {
    wait_until has_good "$1" || {
        show_failed
        fail "only $(good_so_far) of $1 calls succeeded before the timeout"
    }
}
show_failed() { cat "$scratch"/failed.* 2>/dev/null | sed -n 1,40p; }

# loops_end [BROKEN]: ends the loops. Only the BROKEN calls that the test broke may have failed.
loops_end() {
    local broken=${1:-0} pid

    : >"$scratch/stop"
    for pid in "${loop_pids[@]}"; do
        wait "$pid" || {
            show_failed
            fail "a loop exited with an error"
        }
    done
    trap - EXIT

    [ "$(bad_so_far)" -eq "$broken" ] || {
        show_failed
        fail "$(($(bad_so_far) - broken)) calls failed"
    }
}

# leader_dies CALLS [BROKEN]: waits for CALLS successful calls, kills the leader, waits for as many
# again and ends the loops.
leader_dies() {
    local min=$1 broken=${2:-0} before leader
    good_calls "$min"
    leader=$(current_leader)
    before=$(good_so_far)
    cluster_kill "$scratch/c" "$leader" KILL
    wait_until another_leads "$leader" || fail "no new leader was elected"
    good_calls $(($(good_so_far) + min))
    loops_end "$broken"
    note "$before calls before the leader ($leader) was killed, $(($(good_so_far) - before)) after"
    cluster_start "$scratch/c" "$leader"
    cluster_wait "$scratch/c"
}

# page_with NAME PAGE...: prints the path of the page below docs/ that has the block NAME.
page_with() {
    local pages=("${@:2}")
    grep -lFx "<!-- $1 -->" "${pages[@]/#/$src/docs/}"
}
