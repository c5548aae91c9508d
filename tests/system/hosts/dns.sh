# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2034,SC2154 # variables are shared with tests/system/hosts/run
# PowerDNS and BIND serve the zones ec.test and rsa.test across a leader failure. Each query needs a
# new signature, which delv validates.

dns=$scratch/dns
dns_port=$((web + 9))

dns_prepare() {
    local key

    dns_stop
    make_app_dir "$dns" nobody app
    cp "$module" "$dns/module.so"
    for key in ec rsa; do
        printf '%s\n' '@ 60 SOA ns admin 1 60 60 60 60' '@ 60 NS ns' 'ns 60 A 192.0.2.1' \
            >"$dns/$key.test.zone"
    done
    chmod 711 "$scratch"
}

# The servers do not run as root, for whom p11-kit would ignore XDG_CONFIG_HOME.
dns_user=(setpriv --reuid nobody --regid nogroup --clear-groups env -C "$dns"
    XDG_CONFIG_HOME="$dns" KEYMOOT_CONF="$dns/client.conf")

# dns_start COMMAND...
dns_start() {
    local key

    chown -R nobody "$dns"
    "${dns_user[@]}" "$@" >"$dns/log" 2>&1 &
    echo $! >"$dns/pid"
    for key in ec rsa; do
        wait_until dns_trust $key.test || fail "$key.test is not signed: $(tail -n 30 "$dns/log")"
    done
}
dns_stop() { stop_daemon "$dns/pid" TERM; }

# dns_trust ZONE: makes the zone's key the trust anchor.
dns_trust() {
    local flags protocol algorithm key

    read -r flags protocol algorithm key < <(dig @127.0.0.1 -p $dns_port +short "$1" DNSKEY) &&
        echo "trust-anchors { $1 static-key $flags $protocol $algorithm \"$key\"; };" \
            >"$dns/$1.anchor" && dns_validates "$1" ns 192.0.2.1
}

# dns_validates ZONE HOST ANSWER
dns_validates() {
    delv @127.0.0.1 -p $dns_port +tcp -a "$dns/$1.anchor" +root="$1" "$2.$1" A 2>&1 |
        tee /dev/stderr | grep -z 'fully validated' | grep -aF "$3"
}

# dns_survives FUNCTION: repeats the function for each zone while the leader is killed.
dns_survives() {
    loops_begin
    loop ec "$1" ec.test
    loop rsa "$1" rsa.test
    leader_dies 6
    omits 'refused with' cat "$dns/log" || fail "the module refused a call: $(cat "$dns/log")"
    dns_stop
}

# In narrow mode, PowerDNS signs a new NSEC3 record for each unknown name. dig waits for that,
# because delv's timeout is fixed. delv then gets the signature from PowerDNS's cache.
powerdns_denies_a_new_name() {
    local host=h$SRANDOM

    prints NXDOMAIN dig @127.0.0.1 -p $dns_port +dnssec +timeout=60 +tries=1 "$host.$1" &&
        wait_until dns_validates "$1" "$host" NXDOMAIN
}

powerdns_loses_no_query() {
    local key

    dns_prepare
    mkdir -p "$dns/pkcs11/modules"
    echo 'user-config: only' >"$dns/pkcs11/pkcs11.conf" # omits the machine's other modules
    snip keymoot.module MODULE="$dns/module.so" >"$dns/pkcs11/modules/keymoot.module"
    printf '%s\n' launch=bind "bind-config=$dns/zones" "bind-dnssec-db=$dns/keys.db" \
        local-address=127.0.0.1 "local-port=$dns_port" "socket-dir=$dns" security-poll-suffix= \
        queue-limit=0 >"$dns/pdns.conf"
    for key in ec rsa; do
        echo "zone \"$key.test\" { type master; file \"$dns/$key.test.zone\"; };"
    done >"$dns/zones"
    chown -R nobody "$dns"

    pdnsutil() { "${dns_user[@]}" pdnsutil --config-dir="$dns" "$@"; }
    pdnsutil create-bind-db "$dns/keys.db"
    eval "$(snip powerdns.sh ZONE=ec.test KEY=ec ALGORITHM=ecdsa256)"
    eval "$(snip powerdns.sh ZONE=rsa.test KEY=rsa ALGORITHM=rsasha256)"
    for key in ec rsa; do pdnsutil set-nsec3 $key.test '1 0 0 -' narrow; done

    dns_start /usr/sbin/pdns_server --config-dir="$dns"
    dns_survives powerdns_denies_a_new_name
}

# BIND confirms the update first, and denies the name until it has signed the record.
bind_signs_a_new_name() {
    local host=h$SRANDOM

    printf '%s\n' "server 127.0.0.1 $dns_port" "zone $1" "add $host.$1 60 A 192.0.2.2" send |
        nsupdate -v && wait_until dns_validates "$1" "$host" 192.0.2.2
}

bind_loses_no_update() {
    needs_provider
    dns_prepare
    snip openssl-provider.cnf DIR="$dns" MODULE="$dns/module.so" >"$dns/openssl-provider.cnf"
    snip openssl-threads.cnf >>"$dns/openssl-provider.cnf"
    {
        cat <<END
options {
    directory "$dns";
    listen-on port $dns_port { 127.0.0.1; };
    listen-on-v6 { none; };
    allow-update { 127.0.0.1; };
    pid-file none;
    session-keyfile none;
    recursion no;
    dnssec-validation no;
    notify no;
};
controls { };
END
        snip named.conf ZONE=ec.test ALGORITHM=ecdsa256
        snip named.conf ZONE=rsa.test ALGORITHM=rsasha256 | sed 's/"keymoot"/"second"/'
    } >"$dns/named.conf"

    # Debian's AppArmor profile for /usr/sbin/named does not allow the test's directory.
    cp /usr/sbin/named "$dns"
    dns_start OPENSSL_CONF="$dns/openssl-provider.cnf" "$dns/named" -g -c named.conf \
        -n "${bind_threads:-1}"
    omits '^Private(Key|Exponent):' cat "$dns"/K*.private || fail "a key is outside the token"
    dns_survives bind_signs_a_new_name
}

tests_dns=(powerdns_loses_no_query bind_loses_no_update)
