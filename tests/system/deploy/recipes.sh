# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash
# Runs on the hosts of test_power_cut.py. For each row of its table, NAME_set_up follows the recipe,
# and NAME_serves makes a request that needs the application's key. Whatever concerns keymoot comes
# from the documents, which are joined in /root/pages.md.

token=$(cat /etc/hostname)
etc=/etc/keymoot

# block NAME [WORD=VALUE]...: prints a block of the documents.
block() {
    SNIPPET_PAGE=/root/pages.md /root/snippet "$1" MODULE=/usr/lib/keymoot/keymoot-pkcs11.so \
        DIR=$etc TOKEN="$token" KEY=key HOST=localhost PIN="$(cat $etc/pin 2>/dev/null)" "${@:2}"
}
run_block() {
    local commands
    commands=$(block "$@")
    bash -euo pipefail -c "$commands"
}

# drop_in UNIT BLOCK...
drop_in() {
    local directory=/etc/systemd/system/$1.service.d name

    mkdir -p "$directory"
    for name in "${@:2}"; do block "$name"; done >"$directory/override.conf"
    systemctl daemon-reload
}

# common_setup USER: the section of contrib/hosts/README.md with that name.
common_setup() {
    keymoot enroll --dir $etc <invitation
    cp "$etc/$token.pin" $etc/pin
    block openssl-provider.cnf >$etc/openssl-provider.cnf
    keymoot key create key --algorithm ec-p256
    keymoot key csr key --self-signed --san DNS:localhost --out $etc/key.crt
    run_block make-key-file.sh
    chmod 600 $etc/key.pem
    chown -R "$1" $etc
}

# --- Applications of the module ---

nginx_set_up() {
    keymoot enroll --dir $etc <invitation
    bash -euo pipefail nginx-guide
}
nginx_serves() { curl -fsS --cacert trial.crt --connect-to ::127.0.0.1: https://www.example.com; }

# If the new binary does not start, the package restarts the unit, which closes all connections.
nginx_upgrade() {
    local invocation pid

    invocation=$(systemctl show -P InvocationID nginx)
    pid=$(cat /run/nginx.pid)
    reinstall nginx
    [ "$(cat /run/nginx.pid)" != "$pid" ]
    [ "$(systemctl show -P InvocationID nginx)" = "$invocation" ]
}

apache_set_up() {
    common_setup root
    drop_in apache2 drop-in.conf
    a2enmod ssl
    block apache-provider.conf LISTEN='*:443' >/etc/apache2/sites-enabled/keymoot.conf
    systemctl restart apache2
}
apache_serves() { curl -fsSI --cacert $etc/key.crt https://localhost; }

postgresql_set_up() {
    local main

    main=$(echo /etc/postgresql/*/main)
    common_setup postgres
    openssl req -x509 -newkey ed25519 -noenc -subj /CN=test -keyout client.key -out $etc/clients.crt
    drop_in postgresql@ drop-in.conf
    block postgresql-environment >>"$main/environment"
    block postgresql.conf >"$main/conf.d/keymoot.conf"
    sed -i '/^host/d' "$main/pg_hba.conf"
    block pg_hba.conf CLIENTS=127.0.0.1/32 >>"$main/pg_hba.conf"
    block pg_ident.conf CLIENT_NAME=test CLIENT_USER=postgres >>"$main/pg_ident.conf"
    systemctl restart postgresql
}
postgresql_serves() {
    psql -c 'SELECT 1' "host=localhost hostaddr=127.0.0.1 user=postgres sslmode=verify-full
        sslrootcert=$etc/key.crt sslcert=$etc/clients.crt sslkey=client.key"
}

sshd_set_up() {
    common_setup root
    run_block ssh-public-keys.sh >$etc/hostkey.pub
    printf '#!/bin/sh\ncat %s\n' $etc/pin | install -m 700 /dev/stdin $etc/askpass
    block keymoot-hostkey.service >/etc/systemd/system/keymoot-hostkey.service
    block sshd_config >/etc/ssh/sshd_config.d/keymoot.conf
    systemctl enable --now keymoot-hostkey
    systemctl restart ssh

    ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519
    cp .ssh/id_ed25519.pub .ssh/authorized_keys
    echo "localhost $(cat $etc/hostkey.pub)" >.ssh/known_hosts
}
sshd_serves() { ssh -o BatchMode=yes localhost true; }

write_zone() { printf '%s\n' '@ 60 SOA ns admin 1 60 60 60 60' '@ 60 NS ns' 'ns 60 A 192.0.2.1'; }

bind_set_up() {
    common_setup bind
    block openssl-threads.cnf >>$etc/openssl-provider.cnf
    drop_in named drop-in.conf named-wait.conf
    write_zone | install -o bind /dev/stdin /var/cache/bind/test.zone
    block named.conf ZONE=test ALGORITHM=ecdsa256 >>/etc/bind/named.conf.local
    echo 'options { directory "/var/cache/bind"; recursion no; dnssec-validation no; notify no;
        allow-update { 127.0.0.1; }; };' >/etc/bind/named.conf.options
    systemctl restart named
}

# BIND confirms an update first, and signs the record afterwards.
bind_serves() {
    local name=h$SRANDOM.test

    printf '%s\n' 'server 127.0.0.1' 'zone test' "add $name 60 A 192.0.2.2" send | nsupdate -v
    for _ in {1..10}; do
        [[ $(dig @127.0.0.1 +dnssec +noall +answer "$name") != *RRSIG* ]] || return 0
        sleep 0.5
    done
    false
}

powerdns_set_up() {
    common_setup pdns
    drop_in pdns named-wait.conf
    write_zone >/var/lib/powerdns/test.zone
    echo 'zone "test" { type master; file "/var/lib/powerdns/test.zone"; };' \
        >>/etc/powerdns/named.conf
    printf '%s\n' bind-dnssec-db=/var/lib/powerdns/keys.db security-poll-suffix= \
        >/etc/powerdns/pdns.d/test.conf
    pdnsutil create-bind-db /var/lib/powerdns/keys.db
    run_block powerdns.sh ZONE=test ALGORITHM=ecdsa256
    pdnsutil set-nsec3 test '1 0 0 -' narrow
    chown -R pdns /var/lib/powerdns
    systemctl restart pdns
}

# In narrow mode, PowerDNS signs a new NSEC3 record for each unknown name.
powerdns_serves() { [[ $(dig @127.0.0.1 +dnssec "h$SRANDOM.test") =~ RRSIG.NSEC3 ]]; }

barbican_set_up() {
    common_setup barbican
    {
        printf '%s\n' '[DEFAULT]' 'host_href = http://127.0.0.1:9311' 'db_auto_create = true' \
            'sql_connection = sqlite:////var/lib/barbican/database'
        block barbican.conf
    } >/etc/barbican/barbican.conf
    drop_in barbican-api named-wait.conf
    block barbican.wsgi >/etc/barbican/barbican.wsgi
    sed -i 's,^wsgi-file =.*,wsgi-file = /etc/barbican/barbican.wsgi,' \
        /etc/barbican/barbican-api-uwsgi.ini
    runuser -u barbican -- bash -euc "$(block barbican-keys.sh)"

    # There is no Keystone.
    sed -i 's/: barbican-api-keystone$/: barbican_api/' /etc/barbican/barbican-api-paste.ini
    systemctl restart barbican-api

    # A worker must not wait for its first request, which could come during an outage.
    until runuser -u barbican -- sh -c 'grep -qs keymoot-pkcs11.so /proc/[0-9]*/maps'; do
        sleep 1
    done
}
barbican_serves() {
    curl -fsS -H 'X-Project-Id: test' http://127.0.0.1:9311/v1/secrets \
        --json '{"payload": "text", "payload_content_type": "text/plain"}'
}

# A container has no device-mapper. So the unit only tests the key, and the mount is a tmpfs.
luks_set_up() {
    local name

    keymoot enroll --dir $etc <invitation
    truncate -s 32M volume
    for name in key certificate; do
        PIN=$(cat $etc/shop.pin) bash -euo pipefail -c \
            "$(block luks-$name.sh | sed 's/--login/& --pin env:PIN/')"
    done
    echo temporary | cryptsetup luksFormat --pbkdf pbkdf2 --pbkdf-force-iterations 1000 volume
    PASSWORD=temporary bash -euc "export PIN=$(cat $etc/shop.pin)
        $(block luks-enroll.sh DEVICE=volume)"

    block unlock-pgdata.service DEVICE=/root/volume | sed 's/--token-only/& --test-passphrase/' \
        >/etc/systemd/system/unlock-pgdata.service
    block fstab | sed 's,/dev/mapper/pgdata,tmpfs,; s/ext4/tmpfs/' >>/etc/fstab
    systemctl daemon-reload
    systemctl start var-lib-postgresql.mount
}
luks_serves() { mountpoint /var/lib/postgresql; }

# --- The agent and its applications ---

enroll_agent() { runuser -u keymoot-agent -- keymoot enroll --dir /etc/keymoot-agent <invitation; }

agent_set_up() {
    enroll_agent
    systemctl enable --now keymoot-agent
}
agent_serves() {
    curl -fsS -H "X-Vault-Token: $(cat /etc/keymoot-agent/bearer)" \
        http://127.0.0.1:820/v1/db/encrypt/vault-seal --json '{"plaintext": "AAAA"}'
}

mariadb_set_up() {
    agent_set_up
    block mariadb.cnf BEARER_TOKEN="$(cat /etc/keymoot-agent/bearer)" |
        install -g mysql -m 640 /dev/stdin /etc/mysql/mariadb.conf.d/keymoot.cnf
    drop_in mariadb mariadb-drop-in.conf
    systemctl restart mariadb
    mariadb -e 'CREATE DATABASE shop; CREATE TABLE shop.orders (id SERIAL) ENCRYPTED=YES'
}
mariadb_serves() { mariadb shop -e 'INSERT INTO orders VALUES (); CHECKSUM TABLE orders'; }

# Debian has no Vault. The unit has the restart settings of HashiCorp's package.
vault_set_up() {
    agent_set_up
    cp /etc/keymoot-agent/bearer .
    block seal-start.sh >start-vault
    cat >vault.hcl <<END
disable_mlock = true
storage "file" { path = "storage" }
listener "tcp" { tls_disable = true }
$(block seal.hcl)
END
    cat >/etc/systemd/system/vault.service <<'END'
[Unit]
StartLimitIntervalSec=60
StartLimitBurst=3
[Service]
Type=notify
WorkingDirectory=/root
ExecStart=/bin/sh start-vault
ExecReload=/bin/kill -HUP $MAINPID
Restart=on-failure
RestartSec=5
[Install]
WantedBy=multi-user.target
END
    drop_in vault vault-drop-in.conf
    systemctl enable --now vault
    vault operator init -address http://127.0.0.1:8200
}
vault_serves() { curl -fsS http://127.0.0.1:8200/v1/sys/health; }
vault_upgrade() { systemctl restart vault; }

kms_set_up() {
    enroll_agent
    systemctl enable --now keymoot-kms
}

# The request is an empty gRPC message. The plugin encrypts and decrypts before it answers "ok".
kms_serves() {
    head -c 5 /dev/zero |
        curl -fsS --http2-prior-knowledge --unix-socket /run/keymoot-kms/socket --data-binary @- \
            -H 'Content-Type: application/grpc' http://localhost/v2.KeyManagementService/Status |
        grep -a v2..ok
}

gateway_set_up() {
    runuser -u keymoot-kmip -- keymoot enroll --dir /etc/keymoot-kmip <invitation
    install -o keymoot-kmip -m 600 gateway/kmip.pem /etc/keymoot-kmip
    systemctl enable --now keymoot-kmip

    mv kmip /etc/kmip
    echo 127.0.0.1 kmip.example.com >>/etc/hosts
    block pykmip.conf >client.ini
}
gateway_serves() {
    python3 - <<END
from kmip.pie.client import ProxyKmipClient, enums
with ProxyKmipClient(config_file="client.ini") as client:
    client.get(client.create(enums.CryptographicAlgorithm.AES, 256))
END
}

# --- Packages ---

# reinstall PACKAGE...: runs the same scripts of the packages as an upgrade.
reinstall() { apt-get install -y --reinstall --no-install-recommends "$@"; }
