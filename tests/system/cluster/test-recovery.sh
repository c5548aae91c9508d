#!/bin/bash
# SPDX-License-Identifier: Apache-2.0
# Disaster recovery from a backup, and from a single surviving server.
command -v pkcs11-tool >/dev/null || {
    echo "skipped: no pkcs11-tool (opensc)"
    exit 77
}
. "$(dirname "$0")/../../support/lib.sh"

port=$test_port
c=$scratch/c
keymoot=$bin/keymoot
export KEYMOOTD=$bin/keymootd

# Checks that the key from before the disaster signs, and that its public key verifies.
signs() {
    p11_user --sign --mechanism ECDSA-SHA256 --id 01 --signature-format openssl \
        --input-file "$c/pki/ca.crt" --output-file "$scratch/sig" >/dev/null 2>&1 ||
        fail "the old key does not sign"
    openssl dgst -sha256 -verify "$scratch/old.pub" -signature "$scratch/sig" "$c/pki/ca.crt" \
        >/dev/null || fail "the signature was made with a different key"
}

# share CUSTODIAN...: prints their shares.
share() {
    local name
    for name; do
        "$keymoot" backup share "$scratch/backup" \
            --key-file "$c/pki/$name.key" || return
    done
}

restore() {
    "$keymoot" restore "$scratch/backup" --yes --server-config "$c/$1/server.conf" \
        --master-key "$c/pki/master.key"
}

a_backup_opens_for_a_quorum_of_custodians_only() {
    local name
    for name in alice bob carol; do
        "$keymoot" pki issue "custodian/$name" --ca-dir "$c/pki" >/dev/null
    done
    "$keymoot" backup create --config "$c/operator.conf" --out "$scratch/backup" --quorum 2 \
        --master-key "$c/pki/master.key" \
        --custodians "$c/pki/alice.crt,$c/pki/bob.crt,$c/pki/carol.crt" |
        grep 'backed up: *yes'
    unhex <"$c/pki/master.key" | assert_not_stored "the master key" "$scratch/backup"
    ! share app 2>"$scratch/output" || fail "a client certificate opened a share"
    grep -q 'has no share for' "$scratch/output"
    cluster_stop "$c"
    ! share alice bob | restore a 2>"$scratch/output" || fail "existing data was overwritten"
    grep -q 'already holds' "$scratch/output" || {
        cat "$scratch/output"
        fail "the refusal does not say why"
    }
    rm -rf "$c"/?/data "$c/pki/master.key"
    if share alice | restore a 2>"$scratch/output"; then fail "one share was enough"; fi
    grep -q 'too few' "$scratch/output"
    if {
        share alice
        share alice | sed 's/-1-../-1-00/'
        share alice
    } | restore a 2>"$scratch/output"; then fail "one share was enough, given twice"; fi
    [ ! -e "$c/a/data" ] && [ ! -e "$c/pki/master.key" ]
}

a_cluster_is_restored_from_its_backup() {
    local name
    for name in a b c; do
        share carol bob | restore "$name" 2>/dev/null | grep 'tokens: 1,'
    done
    start_all_servers
    "$keymoot" cluster review --yes --server-config "$c/a/server.conf" >/dev/null
    signs
    wait_until audit_has "$c/a/data" '.op == "cluster.restore"'
    p11_user --keypairgen --key-type EC:prime256v1 --label new-key --id 02 >/dev/null 2>&1 ||
        fail "key generation failed"
}

one_survivor_is_recovered() {
    wait_all_applied
    cluster_kill "$c" a KILL
    cluster_kill "$c" b KILL
    cluster_kill "$c" c KILL
    rm -rf "$c"/[ab]/data
    ! echo wrong | "$keymoot" recover --server-config "$c/c/server.conf" >"$scratch/output" 2>&1 ||
        fail "recover continued without confirmation"
    grep -q 'Nothing was changed' "$scratch/output"
    echo quickstart | "$keymoot" recover --server-config "$c/c/server.conf" | grep 'tokens: 1,'
    cluster_start "$c" c
    cluster_wait "$c"
    "$keymoot" cluster review --yes --server-config "$c/c/server.conf" >/dev/null
    signs
    p11_user --list-objects --type privkey 2>/dev/null | contains new-key ||
        fail "the newer key is lost"
    wait_until audit_has "$c/c/data" '.op == "cluster.recover"'
    sed -i 's/^id = 1$/id = 11/; s/^1 = /11 = /' "$c/a/server.conf"
    "$keymoot" cluster init --join --server-config "$c/a/server.conf" >/dev/null
    cluster_start "$c" a
    "$keymoot" cluster add --config "$c/operator.conf" --id 11 --name a --zone a \
        --address "127.0.0.1:$((port + 1))" --peer "127.0.0.1:$((port + 51))" 2>/dev/null |
        grep 'is a voter'
}

new_cluster 3 "$port"
p11_user --keypairgen --key-type EC:prime256v1 --label old-key --id 01 >/dev/null 2>&1
p11_user --read-object --type pubkey --id 01 --output-file "$scratch/old.der" >/dev/null 2>&1
openssl pkey -pubin -inform DER -in "$scratch/old.der" -out "$scratch/old.pub"
run_tests \
    a_backup_opens_for_a_quorum_of_custodians_only \
    a_cluster_is_restored_from_its_backup \
    one_survivor_is_recovered
