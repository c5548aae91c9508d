# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2154 # tests/support/lib.sh sets the variables
# Vault as a side of tests/bench/run and tests/bench/agent, under the same conditions as keymoot:
# three servers with integrated storage, TLS, a file audit device, and a token with a policy. wrk
# sends requests straight to the active server, on connections that it keeps open.

vault_dir=$scratch/vault
vault_pids=()
vault_token=
vault_secret='{"data": {"user": "shop", "password": "0123456789abcdef0123456789abcdef"}}'

# vault_api SERVER PATH [BODY]: SERVER is 1, 2 or 3.
vault_api() {
    curl -sS --fail-with-body --noproxy '*' --cacert "$vault_dir/tls.crt" \
        -H "X-Vault-Token: $vault_token" ${3:+--data "$3"} \
        "https://127.0.0.1:$((vault_port + $1))/v1/$2"
}

vault_start_server() {
    local dir=$vault_dir/$1

    mkdir "$dir"
    cat >"$dir/server.hcl" <<END
api_addr = "https://127.0.0.1:$((vault_port + $1))"
cluster_addr = "https://127.0.0.1:$((vault_port + 50 + $1))"
disable_mlock = true
storage "raft" {
    path = "$dir"
    node_id = "$1"
}
listener "tcp" {
    address = "127.0.0.1:$((vault_port + $1))"
    cluster_address = "127.0.0.1:$((vault_port + 50 + $1))"
    tls_cert_file = "$vault_dir/tls.crt"
    tls_key_file = "$vault_dir/tls.key"
}
END
    # The user's VAULT_* variables would override the file.
    env -i HOME="$dir" "$(command -v vault)" server -config "$dir/server.hcl" >"$dir/log" 2>&1 &
    vault_pids+=($!)
    wait_until vault_api "$1" sys/seal-status ||
        fail_with_log "$dir/log" "Vault did not start" >&2
}

vault_has_three_voters() {
    vault_api 1 sys/storage/raft/configuration |
        jq -e '.data.config.servers | map(select(.voter)) | length == 3'
}

vault_form_cluster() {
    local secrets unseal join server

    secrets=$(vault_api 1 sys/init '{"secret_shares": 1, "secret_threshold": 1}')
    vault_token=$(jq -r .root_token <<<"$secrets")
    unseal=$(jq '{key: .keys[0]}' <<<"$secrets")
    vault_api 1 sys/unseal "$unseal"
    wait_until vault_api 1 sys/health

    join=$(jq -n --arg leader_api_addr "https://127.0.0.1:$((vault_port + 1))" \
        --rawfile leader_ca_cert "$vault_dir/tls.crt" '{$leader_api_addr, $leader_ca_cert}')
    for server in 2 3; do
        vault_api $server sys/storage/raft/join "$join"
        vault_api $server sys/unseal "$unseal"
    done
    wait_until vault_has_three_voters
}

# Starts the cluster, and creates the keys "ecdsa", "rsa" and "aes" and the secret "password".
vault_start() {
    local server

    reserve_ports
    vault_port=$test_port
    mkdir "$vault_dir"
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=vault \
        -addext subjectAltName=IP:127.0.0.1 -keyout "$vault_dir/tls.key" \
        -out "$vault_dir/tls.crt" 2>/dev/null
    for server in 1 2 3; do vault_start_server $server; done
    vault_form_cluster

    vault_api 1 sys/audit/file \
        "$(jq -n --arg file_path "$vault_dir/audit.log" '{type: "file", options: {$file_path}}')"
    vault_api 1 sys/mounts/transit '{"type": "transit"}'
    vault_api 1 transit/keys/ecdsa '{"type": "ecdsa-p256"}'
    vault_api 1 transit/keys/rsa '{"type": "rsa-2048"}'
    vault_api 1 sys/mounts/secret '{"type": "kv", "options": {"version": "2"}}'
    vault_api 1 transit/keys/aes '{}'
    wait_until vault_api 1 secret/data/password "$vault_secret"

    vault_api 1 sys/policies/acl/bench "$(jq -n --arg policy '
        path "transit/sign/*" { capabilities = ["update"] }
        path "transit/encrypt/*" { capabilities = ["update"] }
        path "secret/data/*" { capabilities = ["read"] }' '{$policy}')"
    vault_token=$(vault_api 1 auth/token/create '{"policies": ["bench"]}' | json client_token)
} >/dev/null

vault_stop() {
    [ ${#vault_pids[@]} -gt 0 ] || return 0
    kill -KILL "${vault_pids[@]}"
    wait "${vault_pids[@]}"
} 2>/dev/null

vault_leader() { vault_api 1 sys/leader | json leader_address; }

# vault_load ADDRESS TOKEN OP CONNECTIONS WHOLE_SECONDS: loads Vault or the agent, and prints the
# result as JSON. OP is ecdsa, rsa, encrypt or read.
vault_load() {
    local script=$scratch/load.lua input method=POST path body

    input=$(openssl rand -base64 32)
    case $3 in
    read) method=GET path=secret/data/password body=nil ;;
    encrypt) path=transit/encrypt/aes body="'{\"plaintext\": \"$input\"}'" ;;
    *)
        path=transit/sign/$3
        body="'{\"input\": \"$input\", \"prehashed\": true, \"signature_algorithm\": \"pkcs1v15\"}'"
        ;;
    esac

    cat >"$script" <<END
wrk.method = "$method"
wrk.headers["X-Vault-Token"] = "$2"
wrk.body = $body

function done(summary, latency)
    local errors = summary.requests == 0 and 1 or 0
    for _, count in pairs(summary.errors) do errors = errors + count end
    print(string.format('{"per_s": %.1f, "p50_us": %d, "errors": %d}',
        summary.requests / summary.duration * 1e6, latency:percentile(50), errors))
end
END
    wrk --threads 1 --connections "$4" --duration "$5" --timeout 60 --script "$script" \
        "$1/v1/$path" | grep '^{' || echo '{"errors": 1}'
}
