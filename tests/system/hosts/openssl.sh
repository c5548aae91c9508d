# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2034,SC2154 # variables are shared with tests/system/hosts/run
# The openssl command, with the pkcs11 provider and with the pkcs11 engine.

# sign_with provider|engine KEY: signs with the README's command and verifies with the public key.
sign_with() {
    local method=$1 key=$2 sig=$scratch/sig.$1
    rm -f "$sig"
    "with_$method" "$scratch/etc" bash -euc \
        "$(snip "openssl-$method.sh" KEY="$key" OUT="$sig" FILE="$data")" &&
        openssl dgst -sha256 -verify "$scratch/$key.pub" -signature "$sig" "$data"
}

openssl_provider_signs_with_ec_rsa_and_pss() {
    needs_provider
    for key in ec rsa; do sign_with provider $key; done
    with_provider "$scratch/etc" openssl dgst -sha256 -sigopt rsa_padding_mode:pss \
        -sign "$(uri rsa)" -out "$scratch/sig" "$data"
    openssl dgst -sha256 -sigopt rsa_padding_mode:pss -verify "$scratch/rsa.pub" \
        -signature "$scratch/sig" "$data"
}

openssl_provider_makes_certificates_and_decrypts() {
    needs_provider
    for key in ec rsa; do
        openssl verify -CAfile "$scratch/etc/$key.crt" "$scratch/etc/$key.crt"
    done
    for pad in oaep pkcs1; do
        openssl pkeyutl -encrypt -pubin -inkey "$scratch/rsa.pub" -pkeyopt rsa_padding_mode:$pad \
            -in <(echo secret message) -out "$scratch/enc"
        [ "$(with_provider "$scratch/etc" openssl pkeyutl -decrypt -inkey "$(uri rsa)" \
            -pkeyopt rsa_padding_mode:$pad -in "$scratch/enc")" = "secret message" ] ||
            fail "decryption with $pad padding failed"
    done
}

# The configuration lacks the PIN, and the label and the path need escaping.
openssl_finds_keys_and_pins_by_their_uris() {
    local label='a;b=c?d&e%41 "f"/\é' dir="$scratch/a; b&c?" key

    needs_provider
    mkdir "$dir"
    cp "$scratch/etc/pin" "$dir/pin"
    grep -v token-pin "$scratch/etc/openssl-provider.cnf" >"$dir/openssl.cnf"
    set -- --token shared "$label"
    as_officer key create "$@" --algorithm ec-p256 >/dev/null
    "$bin/keymoot" key public "$@" --pin-file "$dir/pin" --out "$dir/public"
    "$bin/keymoot" key uri "$@" --pin-source "$dir/pin" --pem --out "$dir/key.pem"

    for key in "$dir/key.pem" "$("$bin/keymoot" key uri "$@" --pin-source "$dir/pin")"; do
        OPENSSL_CONF=$dir/openssl.cnf openssl dgst -sha256 -sign "$key" -out "$dir/sig" "$data"
        openssl dgst -sha256 -verify "$dir/public" -signature "$dir/sig" "$data"
    done
    as_officer key destroy "$@" --yes >/dev/null
}

openssl_provider_derives_with_keys_in_the_token_and_in_files() {
    local dir=$scratch/etc

    needs_provider
    as_officer key create dh --token shared --algorithm ec-p256 --usage derive >/dev/null
    "$bin/keymoot" key public dh --token shared --pin-file "$dir/pin" --out "$dir/dh.pub"
    openssl genpkey -algorithm EC -pkeyopt group:P-256 | tee "$dir/peer.key" |
        openssl pkey -pubout -out "$dir/peer.pub"

    set -- with_provider "$dir" openssl pkeyutl -derive
    "$@" -inkey "$(uri dh)" -peerkey "$dir/peer.pub" -out "$dir/shared"
    "$@" -inkey "$dir/peer.key" -peerkey "$dir/dh.pub" | cmp - "$dir/shared"
    "$@" -kdf HKDF -kdflen 32 -pkeyopt md:SHA256 -pkeyopt key:secret -out "$dir/derived"
    as_officer key destroy dh --token shared --yes >/dev/null
}

# as_ca NAME [WORD=VALUE]...: runs a block of the README in the CA's directory.
as_ca() {
    with_provider "$scratch/etc" env -C "$scratch/ca" PATH="$bin:$PATH" \
        KEYMOOT_PIN_FILE="$scratch/etc/pin" bash -euc "$(snip "$@")"
}

openssl_runs_a_ca_whose_key_is_in_the_token() {
    local dir=$scratch/ca verdict

    needs_provider
    mkdir "$dir"
    snip ca.cnf >"$dir/ca.cnf"
    as_ca ca-create.sh KEY=root
    as_officer key rotate root --token shared >/dev/null
    as_officer key promote root --token shared --selected-by-id >/dev/null

    "$bin/keymoot" key csr ec --token shared --pin-file "$scratch/etc/pin" \
        --san DNS:other.example --out "$dir/www.csr"
    as_ca ca-issue.sh FILE=www.csr OUT=www.crt
    set -- -CAfile "$dir/root.crt" -x509_strict -purpose sslserver -verify_hostname localhost
    openssl verify "$@" "$dir/www.crt"
    [[ $(openssl x509 -text -in "$dir/www.crt") != *other.example* ]] ||
        fail "the certificate has a name from the request"

    as_ca ca-revoke.sh FILE=www.crt
    verdict=$(openssl verify "$@" -crl_check -CRLfile "$dir/root.crl" "$dir/www.crt" 2>&1) || true
    [[ $verdict == *"certificate revoked"* ]] || fail "$verdict"
    as_officer key destroy root --token shared --yes >/dev/null
}

openssl_engine_signs_with_ec_and_rsa() {
    needs_engine
    for key in ec rsa; do sign_with engine $key; done
    with_engine "$scratch/etc" openssl req -engine pkcs11 -keyform engine -x509 -key "$(uri ec)" \
        -subj /CN=localhost -days 30 -out "$scratch/engine.crt"
    openssl verify -CAfile "$scratch/engine.crt" "$scratch/engine.crt"
}

openssl_loses_no_signature_when_the_leader_dies() {
    needs_provider
    needs_engine
    loops_begin
    loop provider sign_with provider ec
    loop engine sign_with engine rsa
    leader_dies 10
}

tests_openssl=(
    openssl_provider_signs_with_ec_rsa_and_pss
    openssl_provider_makes_certificates_and_decrypts
    openssl_finds_keys_and_pins_by_their_uris
    openssl_provider_derives_with_keys_in_the_token_and_in_files
    openssl_runs_a_ca_whose_key_is_in_the_token
    openssl_engine_signs_with_ec_and_rsa
    openssl_loses_no_signature_when_the_leader_dies
)
