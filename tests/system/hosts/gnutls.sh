# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2034,SC2154 # variables are shared with tests/system/hosts/run
# GnuTLS, which finds the module through p11-kit's per-user configuration in XDG_CONFIG_HOME.
gnutls_port=$((web + 6))
gnutls=$scratch/gnutls

# gnutls_as COMMAND...: runs it as www-data, for whom the module is registered.
gnutls_as() {
    as www-data env XDG_CONFIG_HOME="$gnutls/config" HOME="$gnutls" \
        KEYMOOT_CONF="$gnutls/etc/client.conf" GNUTLS_PIN="$PIN" timeout 120 "$@"
}
gnutls_prepare() {
    [ ! -d "$gnutls" ] || return 0
    chmod 711 "$scratch"
    mkdir -p "$gnutls/config/pkcs11/modules"
    snip keymoot.module >"$gnutls/config/pkcs11/modules/keymoot.module"
    make_app_dir "$gnutls/etc" www-data other
    printf '%s\n' 'cn = localhost' 'dns_name = localhost' 'expiration_days = 30' tls_www_server \
        signing_key >"$gnutls/etc/template"
    chown -R www-data "$gnutls"
}
gnutls_stop() { stop_daemon "$gnutls/pid" TERM; }

# gnutls_does NAME [WORD=VALUE]...: runs a block of the README.
gnutls_does() {
    local commands
    commands=$(snip "$@")
    gnutls_as bash -euc "$commands"
}

p11tool_lists_makes_and_exports() {
    needs gnutls-bin p11tool
    gnutls_prepare
    gnutls_does p11tool.sh >"$gnutls/list" 2>&1 || fail_with_log "$gnutls/list" "p11tool failed"
    for what in 'Label: ec' 'Label: rsa' 'Private key (EC/ECDSA' 'CKA_NEVER_EXTRACTABLE'; do
        grep -q "$what" "$gnutls/list" || fail_with_log "$gnutls/list" "no $what in the list"
    done

    gnutls_as p11tool --login --generate-privkey=rsa --bits=2048 --label=gnutls --batch \
        "pkcs11:token=shared" >/dev/null
    gnutls_as p11tool --login --export-pubkey --batch "$(uri gnutls)" | openssl pkey -pubin -noout
    gnutls_as p11tool --login --test-sign --batch "$(uri gnutls)"
    gnutls_as p11tool --login --delete --batch "pkcs11:token=shared;object=gnutls" >/dev/null

    gnutls_does certtool.sh KEY=ec DIR="$gnutls/etc" 2>"$gnutls/certtool" ||
        fail_with_log "$gnutls/certtool" "certtool failed"
    openssl verify -CAfile "$gnutls/etc/ec.crt" "$gnutls/etc/ec.crt"
}

gnutls_server_loses_no_handshake_when_the_leader_dies() {
    needs gnutls-bin gnutls-serv
    gnutls_prepare
    local commands
    commands=$(snip gnutls-serv.sh PORT=$gnutls_port KEY=ec DIR="$gnutls/etc")
    as www-data env XDG_CONFIG_HOME="$gnutls/config" HOME="$gnutls" \
        KEYMOOT_CONF="$gnutls/etc/client.conf" GNUTLS_PIN="$PIN" \
        bash -euc "echo \$\$ >$gnutls/pid; exec ${commands}" >"$gnutls/log" 2>&1 &
    wait_until https $gnutls_port "$gnutls/etc/ec.crt" || {
        cat "$gnutls/log"
        fail "gnutls-serv did not answer"
    }
    loops_begin
    loop one https $gnutls_port "$gnutls/etc/ec.crt"
    loop two https $gnutls_port "$gnutls/etc/ec.crt"
    leader_dies 40
    gnutls_stop
}

tests_gnutls=(p11tool_lists_makes_and_exports gnutls_server_loses_no_handshake_when_the_leader_dies)
