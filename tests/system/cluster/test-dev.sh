#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
# Tests keymootd --dev: its output is enough to use it, it removes its files when it exits, and it
# never touches existing data.
set -euo pipefail
src=$(cd "$(dirname "$0")/../../.." && pwd)
build=${KEYMOOT_BUILD:-$src/build}
scratch=$(mktemp -d "${TMPDIR:-/tmp}/keymoot-test.XXXXXX")
export TMPDIR=$scratch
pid=
trap '[ -z "$pid" ] || kill "$pid" 2>/dev/null || true; rm -rf "$scratch"' EXIT
die() {
    echo "FAILED: $*"
    [ ! -f "$scratch/out" ] || cat "$scratch/out"
    exit 1
}

start() {
    : >"$scratch/out"
    "$build/keymootd" --dev "$@" >"$scratch/out" 2>&1 &
    pid=$!
    for _ in $(seq 1 2400); do
        ! grep -q '^export KEYMOOT_MODULE=' "$scratch/out" || return 0
        kill -0 "$pid" 2>/dev/null || die "the server exited"
        sleep 0.05
    done
    die "not ready within 120 s"
}
stop() { # SIGNAL
    kill -"$1" "$pid"
    wait "$pid" || die "exit code $? after SIG$1"
    pid=
}

start
grep -q 'for development only' "$scratch/out" || die "no warning that it is for development"
conf=$(sed -n 's/^export KEYMOOT_CONF=//p' "$scratch/out")
pin=$(sed -n 's/.*user PIN \([0-9]*\).*/\1/p' "$scratch/out")
[ -f "$conf" ] && [ ${#pin} -eq 8 ] || die "no configuration or PIN"
port=$(sed -n 's/.*127.0.0.1:\([0-9]*\)$/\1/p' "$scratch/out")
[[ $(ss -Hltn | awk '{print $4}') != *"0.0.0.0:$port"* ]] || die "it listens on all addresses"

module=$build/.libs/keymoot-pkcs11.so
if [ -f "$module" ] && command -v pkcs11-tool >/dev/null; then
    # A module built with ASan needs the runtime preloaded.
    asan=$(ldd "$module" | awk '/libasan/ {print $3}')
    p11() {
        local -x GLIBC_TUNABLES=glibc.malloc.tcache_count=4096 # see contrib/cluster.sh
        KEYMOOT_CONF=$conf LD_PRELOAD=$asan ASAN_OPTIONS=detect_leaks=0:halt_on_error=0 \
            pkcs11-tool --module "$module" --token-label dev "$@"
    }

    [ "$(p11 --list-token-slots 2>/dev/null | sed -n 's/.*token model *: *//p')" = DEV ] ||
        die "the token's model is not DEV"
    p11 --login --pin "$pin" --keypairgen --key-type EC:prime256v1 --id 11 >/dev/null 2>&1 ||
        die "key generation failed"
    p11 --login --pin "$pin" --sign --id 11 --mechanism ECDSA-SHA256 --signature-format openssl \
        --input-file "$0" --output-file "$scratch/sig" >/dev/null 2>&1 || die "signing failed"
    p11 --read-object --type pubkey --id 11 --output-file "$scratch/pub.der" >/dev/null 2>&1
    openssl dgst -sha256 -verify "$scratch/pub.der" -keyform DER -signature "$scratch/sig" "$0" \
        >/dev/null || die "the signature is invalid"
else
    echo "skipped: signing (no module or no pkcs11-tool)"
fi
stop TERM
[ ! -e "$(dirname "$conf")" ] || die "its directory was not removed"

mkdir "$scratch/full" && touch "$scratch/full/raft.db"
! "$build/keymootd" --dev --dir "$scratch/full" >/dev/null 2>&1 || die "it used existing data"
[ -f "$scratch/full/raft.db" ] || die "it removed existing data"
rm "$scratch/full/raft.db"
timeout 20 "$build/keymootd" --dev --dir "$scratch/full" >/dev/null 2>&1 || true
[ -d "$scratch/full" ] || die "it removed a directory that it did not create"
! "$build/keymootd" --dev --config "$conf" >/dev/null 2>&1 || die "it accepted --config"
! "$build/keymootd" --dev --init --join >/dev/null 2>&1 || die "it accepted --join"
start --dir "$scratch/new"
stop INT
[ ! -e "$scratch/new" ] || die "--dir: the directory was not removed"

# The server stops by itself while the token is being created. Freed memory is overwritten.
status=0
LD_PRELOAD=$build/tests/system/cluster/damage_commands.so MALLOC_PERTURB_=165 \
    ASAN_OPTIONS=${ASAN_OPTIONS:+$ASAN_OPTIONS:}verify_asan_link_order=0 \
    timeout 120 "$build/keymootd" --dev --dir "$scratch/failing" >"$scratch/out" 2>&1 || status=$?
grep -q 'this server must stop' "$scratch/out" || die "no fatal error"
[ "$status" -eq 1 ] || die "exit code $status after a fatal error"
[ ! -e "$scratch/failing" ] || die "the directory was not removed after a fatal error"
echo "PASS keymootd --dev"
