#!/bin/bash
# SPDX-License-Identifier: Apache-2.0
# Tests the commands that need no cluster: help, option parsing, `keymoot pki`, and error messages.
#
# Usage: tests/system/cli/test_cli.sh [TEST...]      (default: all but those of the help texts)
# shellcheck source=tests/support/lib.sh
. "$(dirname "$0")/../../support/lib.sh"

keymoot=$bin/keymoot
pki=$scratch/pki
output=$scratch/output
conf=$scratch/client.conf
servers=('[servers]' 'a = a 127.0.0.1:7199')

# expect STATUS TEXT ARGUMENT...: keymoot exits with STATUS and prints TEXT, on standard error if it
# fails. Leaves that stream in $output.
expect() {
    local status=$1 text=$2 rc=0
    shift 2

    "$keymoot" "$@" >"$scratch/out" 2>"$scratch/err" || rc=$?
    if [ "$rc" -ne "$status" ]; then
        cat "$scratch/out" "$scratch/err"
        fail "keymoot $* exited with $rc, expected $status"
    fi

    if [ "$status" -eq 0 ]; then cp "$scratch/out" "$output"; else cp "$scratch/err" "$output"; fi
    grep -qF -- "$text" "$output" || fail_with_log "$output" "keymoot $* did not print: $text"
}

fits_a_terminal() {
    [ "$(wc -L <"$output")" -le 80 ] || fail "the help of $1 is too wide"
    ! grep -q '[[:cntrl:]]' "$output" || fail "the help of $1 has a control character"
}

# new_key FILE OPTION...: runs `openssl req` with a new P-256 key, which it writes to FILE.
new_key() {
    openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout "$@" 2>/dev/null
}

every_command_has_help() {
    local command option required
    expect 0 "Use keys and secrets:" --help
    fits_a_terminal keymoot
    [ "$(wc -l <"$output")" -le 40 ]
    cp "$output" "$scratch/overview"

    expect 0 "  backup verify " help backup
    expect 0 "Usage: keymoot doctor " help doctor -- x
    expect 0 "Run a cluster:" help help
    expect 0 "keymoot " version
    expect 0 "  cluster status " cluster --help
    fits_a_terminal cluster
    expect 0 "keymoot " --version
    keymoot=$bin/keymootd expect 0 "Usage: keymootd" --help
    fits_a_terminal keymootd

    sed -n 's/^COMMAND("\([^"]*\)", "\([^"]*\)".*/\1 \2/p' "$src/cli/core/commands.def" \
        >"$scratch/commands"
    [ "$(wc -l <"$scratch/commands")" -ge 9 ]

    while read -ra command; do
        grep -qE "^  ([a-z]+, )?${command[0]}[ ,]" "$scratch/overview"
        expect 0 "--help" --complete "${command[@]}" -
        expect 0 "Usage: keymoot ${command[*]} " help "${command[@]}"
        expect 0 "Example:" "${command[@]}" --help
        fits_a_terminal "${command[*]}"

        # The example must use every required option.
        sed -n '/^Example:/,$p' "$output" >"$scratch/example"
        required=$(sed '/^$/,$d; s/\[[^]]*]//g' "$output" | { grep -oE -- '--[a-z-]+' || true; })
        for option in $required; do
            grep -q -e "$option " "$scratch/example" ||
                fail "the example of ${command[*]} lacks $option"
        done

        # The other statuses of exec are those of the program that it starts.
        local usage_status=2
        [ "${command[*]}" != exec ] || usage_status=125
        expect $usage_status "unknown option '--nonsense'; see \`keymoot ${command[*]} --help\`" \
            "${command[@]}" --nonsense
    done <"$scratch/commands"
}

the_manual_page_has_every_command() {
    [ "$(grep -c '^\.SS ' "$build/docs/man/keymoot.1")" -eq \
        "$(grep -c '^COMMAND(' "$src/cli/core/commands.def")" ]
    grep -qF 'if\-enrolled' "$build/docs/man/keymoot.1"
}

an_invalid_command_line_exits_with_2() {
    local issue=(pki issue --ca-dir "$pki")
    local add=(cluster add --id 4 --zone d --peer h:2)

    expect 2 "Usage: keymoot"
    expect 2 "Usage: keymoot pki" pki
    expect 2 "unknown command 'vault'; see \`keymoot --help\`" vault init
    expect 2 "unknown command 'pkj'; did you mean \`keymoot pki\`?" pkj init
    expect 2 "did you mean \`keymoot key\`?" help keys
    expect 2 "did you mean \`keymoot key list\`?" key lsit
    expect 2 "'--pin' is an option" --pin=1234 key list
    expect 2 "'--pin' is an option" key --pin=1234 list
    expect 2 "unknown option '--pin'" key list --pin=1234
    expect 2 "unknown option '-p'" key list -p1234
    expect 2 "did you mean \`keymoot key destroy\`?" key delete www
    expect 2 "did you mean \`keymoot cluster transfer-leader\`?" cluster transfer
    expect 2 "unknown command 'pki make'; see \`keymoot pki --help\`" pki make
    expect 2 "--ca-dir is missing" pki init prod
    expect 2 "CLUSTER, --server, --zone and --host are missing" cluster create
    expect 2 "--key and --signature are missing" verify
    expect 2 "LABEL, --wrapping-key and --out are missing" key export
    expect 2 "error: --from is missing" key restore --all
    expect 2 "LABEL and --identity are missing" token unlock
    expect 2 "--client-config and --token" drill run kill-leader --token web
    expect 2 "there is no fault 'kill'" drill run kill
    expect 2 "kill-server needs a target; add --server" drill run kill-server
    expect 2 "partition-zone does not take --server" drill run partition-zone --server b
    expect 2 "all does not take --zone" drill run all --zone b
    expect 2 "expire-cert needs the CA" drill run expire-cert --server b
    expect 2 "only for all" drill run kill-leader --skip fill-disk
    expect 2 "--out cannot be standard output" pki master-key --out -
    expect 2 "put it after the command" --json status
    expect 2 "'web-1' has no role" pki issue web-1 --ca-dir "$pki"
    expect 2 "LABEL is missing" key create
    expect 2 "LABEL is given twice" key destroy www --label mail --token web
    expect 2 "(did you mean --cluster?)" pki issue --culster=prod
    expect 2 "(did you mean --out?)" pki master-key -out x
    expect 2 "--out is given twice" pki master-key -o a --out b
    expect 2 "ID takes a number" alerts clear first
    expect 2 "--ca-dir needs a value: DIR" pki init prod --ca-dir
    expect 2 "--ca-dir is empty" pki init prod --ca-dir ''
    expect 2 "--ca-dir is given twice" pki init prod --ca-dir a --ca-dir=b
    expect 2 "--force takes no value" pki init --force=yes
    expect 2 "unexpected argument 'extra'" pki master-key extra
    expect 2 "unexpected argument '--force'" pki master-key -- --force
    expect 2 "unknown option '-f'" pki init -f
    expect 2 "FILE is missing" pki show
    expect 2 "FILE is given twice" pki show a --json b
    expect 2 "--days takes a number from 1 to 3653, not '0'" "${issue[@]}" client/n --days 0
    expect 2 "not '-1'" "${issue[@]}" client/n --days=-1
    expect 2 "not '4294967297'" "${issue[@]}" client/n --days 4294967297
    expect 2 "invalid cluster name 'Prod'" pki init Prod --ca-dir "$pki"
    expect 2 "unknown role 'root': expected one of server client operator" "${issue[@]}" root/n
    expect 2 "invalid address 'h': expected HOST:PORT" "${add[@]}" --name d --address h
    expect 2 "cannot connect to a wildcard" "${add[@]}" --name d --address '[::]:1'
    expect 2 "invalid name 'D'" "${add[@]}" --name D --address h:1
    expect 2 "--id takes a number" cluster remove --id four
}

options_cannot_be_abbreviated() {
    expect 2 "unknown option '--y'" cluster remove --id 3 --y
    expect 2 "unknown option '--forc'" pki init prod --ca-dir "$pki" --forc
    expect 2 "unknown option '--ca-di'" pki init prod --ca-di=x
    keymoot=$bin/keymootd expect 2 "unknown option '--ini'" --config x.conf --ini
    expect 2 "unknown option '--y'" recover --server-config x.conf --y
    expect 2 "unknown option '--config'" hsm status --config x.conf
}

a_ca_issues_certificates_that_verify() {
    local role cert
    expect 0 "CA of cluster prod" pki init prod --ca-dir "$pki"
    [ "$(stat -c %a "$pki")" = 700 ]
    [ "$(stat -c %a "$pki/ca.key")" = 600 ]

    for role in server client operator officer auditor custodian; do
        cert=$pki/x-$role.crt
        expect 0 "spiffe://prod/$role/x-$role" \
            pki issue $role/x-$role --ca-dir "$pki" --days 90
        [ "$(stat -c %a "$pki/x-$role.key")" = 600 ]
        openssl verify -x509_strict -CAfile "$pki/ca.crt" "$cert" >/dev/null
        expect 0 "spiffe://prod/$role/x-$role" pki show "$cert"
        openssl verify -purpose sslclient -CAfile "$pki/ca.crt" "$cert" >/dev/null
        [ "$(openssl x509 -in "$cert" -noout -ext subjectAltName | grep -c 'URI:')" = 1 ]
    done

    openssl verify -purpose sslserver -CAfile "$pki/ca.crt" "$pki/x-server.crt" >/dev/null
    if openssl verify -purpose sslserver -CAfile "$pki/ca.crt" "$pki/x-client.crt" &>/dev/null; then
        fail "a client's certificate is valid for a server"
    fi

    expect 0 "spiffe://prod/client/y" \
        pki issue client/y --ca-dir "$pki" --out "$scratch/elsewhere"
    [ -f "$scratch/elsewhere.crt" ] && [ -f "$scratch/elsewhere.key" ] && [ ! -e "$pki/y.crt" ]
}

a_ca_cannot_certify_for_another_cluster() {
    local other=$scratch/other
    "$keymoot" pki init other --ca-dir "$other" >/dev/null
    new_key "$scratch/f.key" -new -subj /CN=f -out "$scratch/f.csr"
    printf 'subjectAltName=URI:spiffe://prod/operator/f\n' >"$scratch/f.ext"
    openssl x509 -req -in "$scratch/f.csr" -CA "$other/ca.crt" -CAkey "$other/ca.key" \
        -extfile "$scratch/f.ext" -out "$scratch/f.crt" 2>/dev/null

    if openssl verify -CAfile "$other/ca.crt" "$scratch/f.crt" >"$output" 2>&1; then
        fail "a certificate for cluster prod from the CA of cluster other is valid"
    fi
    grep -q 'permitted subtree violation' "$output"
}

files_are_replaced_only_with_force() {
    local issue=(pki issue --ca-dir "$pki")
    local before
    before=$(sha256sum "$pki/ca.key" "$pki/x-client.key")

    expect 1 "ca.key exists already" pki init prod --ca-dir "$pki"
    expect 1 "x-client.key exists already" "${issue[@]}" client/x-client
    [ "$before" = "$(sha256sum "$pki/ca.key" "$pki/x-client.key")" ]
    expect 0 "spiffe" "${issue[@]}" client/x-client --force
    [ "$before" != "$(sha256sum "$pki/ca.key" "$pki/x-client.key")" ]
    expect 2 "the CA's own files" "${issue[@]}" client/ca --force

    expect 0 "master key" pki master-key --out "$scratch/master.key"
    expect 1 "exists already and was left as it is" pki master-key --out "$scratch/master.key"
    [ "$(stat -c %a "$scratch/master.key")" = 600 ]
    grep -qxE '[0-9a-f]{64}' "$scratch/master.key"
    [ -z "$(find "$scratch" -name '*.key.??????' -o -name '*.crt.??????')" ]
}

certificates_are_shown_as_text_and_json() {
    cat "$pki/x-server.crt" "$pki/ca.crt" >"$scratch/chain"
    expect 0 "certificate authority of cluster prod" pki show "$scratch/chain"
    "$keymoot" pki show "$scratch/chain" --json | jq -e '
        keys == ["certificates"] and
        (.certificates | map([.identity, .kind])) ==
            [["spiffe://prod/server/x-server", "server"], [null, "authority"]] and
        (.certificates[0].days_left | type) == "number"' >/dev/null

    expect 1 "cannot read $scratch/missing: No such file" pki show "$scratch/missing"
    expect 1 "contains no PEM certificate" pki show "$pki/ca.key"
    new_key /dev/null -x509 -subj /CN=plain -out "$scratch/plain"
    expect 0 "CN=plain" pki show "$scratch/plain"
}

problems_with_the_ca_are_reported() {
    local bad=$scratch/bad
    local issue=(pki issue client/n --ca-dir)

    expect 1 "cannot read $scratch/nowhere/ca.crt" "${issue[@]}" "$scratch/nowhere"
    cp -r "$pki" "$bad"
    chmod 644 "$bad/ca.key"
    expect 1 "mode 0644 is too open; run \`chmod 600" "${issue[@]}" "$bad"
    chmod 600 "$bad/ca.key"
    cp "$pki/x-client.key" "$bad/ca.key"
    expect 1 "does not belong to" "${issue[@]}" "$bad"
    echo nonsense >"$bad/ca.crt"
    expect 1 "contains no PEM certificate" "${issue[@]}" "$bad"

    expect 1 "cannot create the directory" pki init prod --ca-dir "$scratch/no/such/path"
    expect 2 "invalid name 'A b'" pki issue 'client/A b' --ca-dir "$pki"
}

# write_conf LINE...: writes $conf with four valid lines, followed by the given ones.
write_conf() {
    printf '%s\n' 'cluster = prod' "certificate = $pki/x-operator.crt" \
        "key = $pki/x-operator.key" "ca = $pki/ca.crt" "$@" >"$conf"
}

# expect_conf_error TEXT: $conf is refused with this message.
expect_conf_error() {
    expect 5 "$1" cluster status --config "$conf"
    expect 5 "$1" token list --config "$conf"
}

configuration_errors_name_the_line_and_key() {
    local missing="No such file or directory"
    expect 5 "$scratch/none.conf: $missing" cluster status --config "$scratch/none.conf"
    KEYMOOT_CONF=$scratch/env.conf expect 5 \
        "$scratch/env.conf: $missing; name another file with --config or KEYMOOT_CONF" token list

    write_conf 'zoom = a' "${servers[@]}"
    expect_conf_error \
        "$conf:5: [default] zoom: found an unknown key, expected one of cluster, history, zone"
    write_conf 'timeout_ms = soon' "${servers[@]}"
    expect_conf_error "$conf:5: [default] timeout_ms: found \"soon\", expected a number from"
    write_conf '[servers]' 'a = 127.0.0.1'
    expect_conf_error "$conf:6: [servers] a: found \"127.0.0.1\", expected"
    write_conf
    expect_conf_error "[servers]: found nothing, expected at least one"
    write_conf '[server]' 'a = a 127.0.0.1:7199'
    expect_conf_error "$conf:5: [server]: found an unknown section, expected one of [servers]"
    write_conf "zone = \$ENV::HOME" "${servers[@]}"
    expect_conf_error "$conf:5: [default] zone: found a variable"
    printf '%s\n' 'zone = a' "${servers[@]}" >"$conf"
    expect_conf_error "[default] cluster: found nothing, expected a value (this key is required)"
}

unusable_certificates_in_the_configuration_are_named() {
    write_conf "${servers[@]}"
    sed -i "s|x-operator.crt|missing.crt|" "$conf"
    expect_conf_error "missing.crt"

    write_conf "${servers[@]}"
    sed -i "s|x-operator.key|x-client.key|" "$conf"
    expect_conf_error "x-client.key"

    write_conf "${servers[@]}"
    sed -i "s|cluster = prod|cluster = other|" "$conf"
    expect_conf_error "prod"
}

# The only error is that the certificate that it names does not exist.
the_sample_configuration_parses() {
    cp "$src/conf/client.conf" "$conf"
    expect_conf_error "app.crt"
}

an_unreachable_cluster_exits_with_3() {
    local advice="check the addresses under"
    write_conf 'timeout_ms = 500' "${servers[@]}"
    expect 3 "$advice" cluster status --config "$conf"
    expect 3 "$advice" token list --config "$conf"
    expect 3 "$advice" cluster remove --id 3 --timeout 1 --config "$conf"
}

cluster_init_executes_keymoot_admin() {
    local init=(cluster init --server-config x.conf)
    local rc=0
    printf '#!/bin/sh\necho "$@" >&2\nexit 42\n' >"$scratch/keymoot-admin"
    chmod 755 "$scratch/keymoot-admin"

    KEYMOOTD=$scratch/keymootd "$keymoot" "${init[@]}" --join 2>"$output" || rc=$?
    [ "$rc" -eq 42 ]
    [ "$(cat "$output")" = "${init[*]} --join" ]
    KEYMOOTD=$scratch/none/keymootd expect 1 "none/keymoot-admin: No such file" "${init[@]}"

    # Help needs none of the server's programs.
    KEYMOOTD=$scratch/none/keymootd expect 0 "--join" "${init[@]}" --help

    # Next to keymoot.
    cp "$keymoot" "$scratch/keymoot"
    keymoot=$scratch/keymoot expect 42 "cluster init" "${init[@]}"

    # In PATH.
    mkdir "$scratch/alone"
    mv "$scratch/keymoot" "$scratch/alone/"
    PATH=$scratch:$PATH keymoot=$scratch/alone/keymoot expect 42 "cluster init" "${init[@]}"
}

a_write_error_on_standard_output_is_a_failure() {
    local rc=0
    "$keymoot" --help >/dev/full 2>"$output" || rc=$?
    [ "$rc" -eq 1 ]
    grep -q "cannot write to standard output" "$output"
}

[ $# -gt 0 ] || set -- \
    an_invalid_command_line_exits_with_2 \
    options_cannot_be_abbreviated \
    a_ca_issues_certificates_that_verify \
    a_ca_cannot_certify_for_another_cluster \
    files_are_replaced_only_with_force \
    certificates_are_shown_as_text_and_json \
    problems_with_the_ca_are_reported \
    configuration_errors_name_the_line_and_key \
    unusable_certificates_in_the_configuration_are_named \
    the_sample_configuration_parses \
    an_unreachable_cluster_exits_with_3 \
    cluster_init_executes_keymoot_admin \
    a_write_error_on_standard_output_is_a_failure
run_tests "$@"
