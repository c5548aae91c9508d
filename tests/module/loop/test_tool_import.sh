#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
# Imports keys with softhsm2-util and pkcs11-tool. A key either works afterwards, or the module's
# log says what is wrong with it.
set -euo pipefail
src=$(cd "$(dirname "$0")/../../.." && pwd)
build=${KEYMOOT_BUILD:-$src/build}
# shellcheck source=tests/support/dev.sh
. "$src/tests/support/dev.sh"
dev_require test_tool_import pkcs11-tool
dev_require test_tool_import softhsm2-util
scratch=$(mktemp -d "${TMPDIR:-/tmp}/keymoot-tool.XXXXXX")
failed=1
clean_up() {
    [ "$failed" = 0 ] || cat "$scratch/tool" >&2
    dev_stop || failed=1
    rm -rf "$scratch"
    exit "$failed"
}
trap clean_up EXIT
trap 'exit 130' INT TERM
dev_start test_tool_import
cd "$scratch"
echo text >text
id=10

# softhsm2-util needs a configuration even for another module, and an ordinary user cannot read the
# system's, so it gets its own.
mkdir tokens
echo "directories.tokendir = $scratch/tokens" >softhsm2.conf
export SOFTHSM2_CONF=$scratch/softhsm2.conf

tool() { pkcs11-tool --module "$KEYMOOT_MODULE" --login --pin "$KEYMOOT_PIN" "$@" >tool 2>&1; }

# new_key ALGORITHM OPTION...: writes key.pem and pub.pem.
new_key() {
    local algorithm=$1
    shift
    openssl genpkey -quiet -algorithm "$algorithm" "${@/#/-pkeyopt=}" -out key.pem
    openssl pkey -in key.pem -pubout -out pub.pem
}

# Each of these imports key.pem under a new $id.
by_softhsm() {
    id=$((id + 1))
    softhsm2-util --module "$KEYMOOT_MODULE" --token "$KEYMOOT_TOKEN" --pin "$KEYMOOT_PIN" \
        --import key.pem --id "$id" --label "key $id" >tool 2>&1
}
by_opensc() {
    id=$((id + 1))
    tool --write-object key.pem --type privkey --id "$id" &&
        tool --write-object pub.pem --type pubkey --id "$id"
}

# signs MECHANISM
signs() {
    for import in by_softhsm by_opensc; do
        $import
        tool --sign --id "$id" -m "$1" --signature-format openssl -i text -o sig
        openssl dgst -sha256 -verify pub.pem -signature sig text >tool
    done
}

# is_refused REASON
is_refused() {
    for import in by_softhsm by_opensc; do
        if $import; then
            echo "test_tool_import: $import accepted a key that should give: $1" >&2
            exit 1
        fi
        grep -qF "$1" tool
    done
}

# With its default exponent, OpenSSL generates only even sizes from 2048 bits on.
new_key RSA rsa_keygen_bits:2049 rsa_keygen_pubexp:17
signs SHA256-RSA-PKCS
new_key RSA rsa_keygen_bits:1024
is_refused "the policy does not allow the algorithm rsa-1024"
new_key RSA rsa_keygen_bits:2047
is_refused "the policy does not allow the algorithm rsa-1024"
new_key RSA rsa_keygen_bits:2048 rsa_keygen_primes:3
is_refused "CKA_MODULUS has more than two prime factors"

for curve in P-256 secp256k1; do
    new_key EC "ec_paramgen_curve:$curve" ec_param_enc:explicit
    signs ECDSA-SHA256
done
new_key EC ec_paramgen_curve:P-224
is_refused "CKA_EC_PARAMS is not a supported curve"
new_key EC ec_paramgen_curve:P-224 ec_param_enc:explicit
is_refused "CKA_EC_PARAMS is not a supported curve"

# pkcs11-tool 0.23 cannot read such a key file.
new_key X25519
by_softhsm
tool --list-objects
grep -A 3 '^Private Key Object; EC_MONTGOMERY' tool | grep -x ' *Usage: *derive' >/dev/null
point=$(openssl pkey -in key.pem -pubout -outform DER | tail -c 32 | od -An -tx1 | tr -d ' \n')
grep -q "$point" tool
failed=0
