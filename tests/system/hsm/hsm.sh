# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2154 # tests/support/lib.sh and the test set the variables
# Shared by the HSM tests: creating and using keys with pkcs11-tool, and the state of each HSM.

hsm_status() { "$bin/keymoot" hsm status --server-config "$c/$1/server.conf"; }

# erase_key ID: the application destroys a private key, and an officer ends its waiting period.
erase_key() {
    p11_user --delete-object --type privkey --id "$1" >/dev/null &&
        "$bin/keymoot" key destroy --id "$1" --token shared --erase --yes \
            --config "$c/officer.conf" >/dev/null
}

# keys TOKEN [OPTION...]: prints one line of JSON for each key.
keys() {
    "$bin/keymoot" key list --config "$c/operator.conf" --json --token "$@" | jq -c '.keys[]'
}

# count_keys FILTER TOKEN [OPTION...]: prints how many keys match the jq filter.
count_keys() { keys "${@:2}" | jq -s "map(select($1)) | length"; }
# has_keys N FILTER TOKEN [OPTION...]: checks that exactly N keys match.
has_keys() { [ "$(count_keys "${@:2}")" = "$1" ] || fail "not $1 keys with $2: $(keys "${@:3}")"; }
in_key_set() { echo ".backend == \"hsm\" and .key_set == $1"; }

# near NAME: prints the path of a client.conf that prefers that server.
near() {
    sed "s/^zone = .*/zone = $1/" "$c/client.conf" >"$scratch/$1.conf"
    echo "$scratch/$1.conf"
}

# sign_at NAME ID [MECHANISM]: signs, preferring that server, and verifies with openssl.
sign_at() {
    rm -f "$scratch/sig"
    if ! KEYMOOT_CONF=$(near "$1") p11_user --sign --id "$2" --mechanism "${3:-ECDSA-SHA256}" \
        --signature-format openssl --input-file "$src/README.md" --output-file "$scratch/sig" \
        >"$scratch/signed" 2>&1; then
        cat "$scratch/signed"
        return 1
    fi
    openssl dgst -sha256 -verify "$scratch/$2.der" -keyform DER -signature "$scratch/sig" \
        "$src/README.md" >/dev/null
}

# export_public_key ID: writes $scratch/ID.der.
export_public_key() {
    p11 --token-label shared --read-object --type pubkey --id "$1" \
        --output-file "$scratch/$1.der" >/dev/null
}

# make_key ID [TYPE]
make_key() {
    p11_user --keypairgen --key-type "${2:-EC:prime256v1}" --id "$1" --label "key-$1" >/dev/null
    export_public_key "$1"
}

# wait_hsm NAME STATE: waits until the log last reported the HSM as "in use" or "unavailable".
# Unlike `hsm status`, this does not make the server probe its HSM.
wait_hsm() { wait_until prints "is $2" hsm_last_state "$1"; }

# The log continues across restarts, so only the lines of the running process count.
hsm_last_state() {
    grep -F "keymootd[$(<"$c/$1/pid")]" "$c/$1/log" |
        grep -oE 'the HSM [^ ]+ is (in use|unavailable)' | tail -n 1
}

# A test case for both modes: imports a private key with C_CreateObject and an AES key with
# C_UnwrapKey.
imported_keys_enter_the_hsms() {
    local name value
    cd "$scratch" || return
    openssl genrsa -out 51.pem 2048
    openssl pkey -in 51.pem -pubout -outform DER -out 51.der
    p11_user --write-object 51.pem --type privkey --id 51 --label imported \
        --sensitive --usage-sign >/dev/null
    p11_user --keypairgen --key-type RSA:2048 --id 53 --usage-wrap --usage-decrypt >/dev/null
    p11_user --read-object --type pubkey --id 53 --output-file 53.der
    openssl rand -out value 32
    value=$(od -An -v -tx1 value | tr -d ' \n')
    openssl pkeyutl -encrypt -pubin -inkey 53.der -in value -out wrapped
    p11_user --unwrap --mechanism RSA-PKCS --id 53 --input-file wrapped --key-type AES:32 \
        --application-id 52 --application-label imported --sensitive >output 2>&1 ||
        fail "$(cat output)"
    has_keys 2 '.backend == "hsm"' shared --label imported
    for name in a b c; do
        sign_at "$name" 51 SHA256-RSA-PKCS
        KEYMOOT_CONF=$(near "$name") p11_user --encrypt --id 52 --mechanism AES-ECB \
            --input-file wrapped --output-file cipher >output 2>&1 || fail "$(cat output)"
        openssl enc -aes-256-ecb -nopad -K "$value" -in wrapped | cmp - cipher
    done
}

# adopt_and_sign ID MECHANISM: adopts a key of server a's HSM and uses it through every server.
adopt_and_sign() {
    local name

    "$bin/keymoot" hsm adopt --server-config "$c/a/server.conf" --token shared --id "$1"
    export_public_key "$1"
    for name in a b c; do sign_at "$name" "$1" "$2"; done
}
