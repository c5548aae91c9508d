# SPDX-License-Identifier: Apache-2.0
# What the tests with HSMs share, besides tests/lib.sh: keys made and used by pkcs11-tool, and what servers say of their HSMs.

hsm_status() { "$bin/keymoot" hsm status --config "$c/$1/server.conf"; }
# keys TOKEN [OPTION...]: a line of JSON for each of its keys
keys() { "$bin/keymoot" key list --config "$c/operator.conf" --json --token "$@" | tr -d ' \n' | tr '{' '\n'; }
# near NAME: a client.conf of that server's zone, so that this server is asked first
near() {
    sed "s/^zone = .*/zone = $1/" "$c/client.conf" >"$scratch/$1.conf"
    echo "$scratch/$1.conf"
}
# sign_at NAME ID [MECHANISM]: one signature, there; openssl verifies it.
sign_at() {
    rm -f "$scratch/sig"
    KEYMOOT_CONF=$(near "$1") p11_user --sign --id "$2" --mechanism "${3:-ECDSA-SHA256}" --signature-format openssl --input-file "$src/README.md" --output-file "$scratch/sig" >"$scratch/signed" 2>&1 ||
        {
            cat "$scratch/signed"
            return 1
        }
    openssl dgst -sha256 -verify "$scratch/$2.der" -keyform DER -signature "$scratch/sig" "$src/README.md" >/dev/null
}
make_key() { # ID [TYPE]
    p11_user --keypairgen --key-type "${2:-EC:prime256v1}" --id "$1" --label "key-$1" >/dev/null
    p11 --token-label shared --read-object --type pubkey --id "$1" --output-file "$scratch/$1.der" >/dev/null
}
# said NAME TEXT: how often the server's log says it
said() { grep -c "$2" "$c/$1/log" || true; }
# wait_said NAME TEXT COUNT: waits until the log says it more often than COUNT
wait_said() { wait_until said_more_than "$@"; }
said_more_than() { [ "$(said "$1" "$2")" -gt "$3" ]; }

# wait_hsm NAME STATE: waits until the server's log last reported its HSM as "in use" or "unavailable"
wait_hsm() { wait_until prints "is $2" hsm_last_state "$1"; }
hsm_last_state() { grep -oE 'the HSM [^ ]+ is (in use|unavailable)' "$c/$1/log" | tail -n 1; }

# A claim of both modes: a private key comes by C_CreateObject, and an AES key by C_UnwrapKey.
imported_keys_enter_the_hsms() {
    local name value
    cd "$scratch"
    openssl genrsa -out 51.pem 2048
    openssl pkey -in 51.pem -pubout -outform DER -out 51.der
    p11_user --write-object 51.pem --type privkey --id 51 --label imported --sensitive --usage-sign >/dev/null
    p11_user --keypairgen --key-type RSA:2048 --id 53 --usage-wrap --usage-decrypt >/dev/null
    p11_user --read-object --type pubkey --id 53 --output-file 53.der
    openssl rand -out value 32
    value=$(od -An -v -tx1 value | tr -d ' \n')
    openssl pkeyutl -encrypt -pubin -inkey 53.der -in value -out wrapped
    p11_user --unwrap --mechanism RSA-PKCS --id 53 --input-file wrapped --key-type AES:32 --application-id 52 --application-label imported --sensitive >said 2>&1 || fail "$(cat said)"
    [ "$(keys shared --label imported | grep -c '"backend":"hsm"')" = 2 ] || fail "key list: $(keys shared --label imported)"
    for name in a b c; do
        sign_at "$name" 51 SHA256-RSA-PKCS
        KEYMOOT_CONF=$(near "$name") p11_user --encrypt --id 52 --mechanism AES-ECB --input-file wrapped --output-file cipher >said 2>&1 || fail "$(cat said)"
        openssl enc -aes-256-ecb -nopad -K "$value" -in wrapped | cmp - cipher
    done
}

# adopt_and_sign ID MECHANISM: adopts a key of server a's HSM and uses it through every server.
adopt_and_sign() {
    local name

    "$bin/keymoot" hsm adopt --config "$c/a/server.conf" --token shared --id "$1"
    p11 --token-label shared --read-object --type pubkey --id "$1" --output-file "$scratch/$1.der" >/dev/null
    for name in a b c; do sign_at "$name" "$1" "$2"; done
}
