# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2034,SC2154 # variables are shared with tests/system/hosts/run
# Programs that take the certificate from the token, at each step of a staged rotation.
signing=$scratch/signing

signing_step() {
    run_snip "$@" DIR="$signing" KEY=release >step 2>&1 </dev/null || fail_with_log step "$1 failed"
}

signing_prepare() {
    local new_ca=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc)

    (umask 077 && echo "$PIN" >pin)
    snip java.cfg >"$signing/java.cfg"
    python3 -m zipfile -c plain.jar java.cfg
    signing_blank_pdf >plain.pdf
    "${new_ca[@]}" -subj /CN=root -keyout root.key -out root.crt 2>/dev/null
    "${new_ca[@]}" -subj /CN=issuer -keyout issuer.key -out issuer.crt -CA root.crt \
        -CAkey root.key 2>/dev/null
    run_snip ssh-public-keys.sh >other-keys
}

signing_blank_pdf() {
    local text=$'%PDF-1.4\n' offsets=() object

    for object in '/Catalog /Pages 2 0 R' '/Pages /Kids [3 0 R] /Count 1' \
        '/Page /Parent 2 0 R /MediaBox [0 0 99 99]'; do
        offsets+=("${#text}")
        text+="${#offsets[@]} 0 obj << /Type $object >> endobj"$'\n'
    done

    printf '%sxref\n0 4\n0000000000 65535 f \n' "$text"
    printf '%010d 00000 n \n' "${offsets[@]}"
    printf 'trailer << /Size 4 /Root 1 0 R >>\nstartxref\n%d\n%%%%EOF\n' "${#text}"
}

# signing_certify NAME: answers release.csr with NAME.crt, and puts its chain into release.crt.
signing_certify() {
    openssl x509 -req -in release.csr -subj "/CN=$1" -CA issuer.crt -CAkey issuer.key \
        -extfile <(echo keyUsage=digitalSignature) -out "$1.crt" 2>/dev/null
    cat issuer.crt "$1.crt" root.crt >release.crt
}

# signers_use NAME: each program must work, with that certificate and no other.
signers_use() {
    # The verifier has only the root, so the JAR must bring the issuer.
    signing_step jarsigner.sh FILE=plain.jar OUT=signed.jar
    python3 -m zipfile -e signed.jar .
    openssl cms -verify -binary -inform DER -in META-INF/RELEASE.RSA -content META-INF/RELEASE.SF \
        -CAfile root.crt -purpose any -signer signer.crt -out /dev/null
    cmp signer.crt "$1.crt" || fail "jarsigner did not use the $1 certificate"

    rm -f signed.pdf
    signing_step pdfsig.sh FILE=plain.pdf OUT=signed.pdf
    HOME=$signing pdfsig -nocert signed.pdf >report 2>&1 || true
    grep -q "Signature is Valid" report || fail_with_log report "the PDF's signature is invalid"
    grep -q "Common Name: $1$" report || fail_with_log report "pdfsig did not use $1"

    openssl x509 -in "$1.crt" -pubkey -noout >public.pem
    run_snip ssh-public-keys.sh | grep -vFf other-keys >listed
    [ "$(cat listed)" = "$(ssh-keygen -i -m PKCS8 -f public.pem) release" ] ||
        fail_with_log listed "ssh-keygen does not list just the $1 key"
}

signers_work_at_each_step_of_a_rotation() {
    needs default-jdk-headless jarsigner
    needs poppler-utils pdfsig
    needs libnss3-tools modutil
    needs openssh-client ssh-keygen

    mkdir -p "$signing"
    cd "$signing" || fail "cannot enter $signing"
    local -x PATH=$bin:$PATH KEYMOOT_PIN_FILE=$signing/pin JAVA_TOOL_OPTIONS=-XX:TieredStopAtLevel=1
    signing_prepare
    signing_step pdfsig-setup.sh

    signing_step signing-key.sh
    signing_certify first
    signing_step signing-certificate.sh
    signers_use first

    signing_step signing-new-version.sh
    signing_certify second
    keymoot certificate import release.crt --token shared
    signers_use first

    signing_step signing-certificate.sh
    signers_use second

    keymoot key revoke release --token shared --version 1 --deactivated --process --yes
    signers_use second

    keymoot key destroy release --token shared --version 1 --yes
    signing_certify renewed
    cluster_kill "$scratch/c" "$(current_leader)" KILL
    signing_step signing-certificate.sh
    signers_use renewed
    start_all_servers
}

tests_code_signing=(signers_work_at_each_step_of_a_rotation)
