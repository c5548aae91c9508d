# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2034,SC2154 # variables are shared with tests/system/hosts/run
# PostgreSQL. Each connection is a new process that initializes the module and signs once. The
# client's key is in the cluster too.
pg_bin=$(printf '%s\n' /usr/lib/postgresql/*/bin | sort -V | tail -n 1)
pg_port=$((web + 4))
pg=$scratch/postgresql

pg_ctl() {
    # shellcheck disable=SC2046 # one word for each variable
    as postgres env $(snip postgresql-environment DIR="$pg/etc" | sed "s/ = '\(.*\)'/=\1/") \
        "$pg_bin/pg_ctl" -D "$pg/data" -w -s -l "$pg/log" "$@"
}

# Creates the database on the first call, and starts the server.
pg_start() {
    if [ ! -d "$pg/data" ]; then
        mkdir -p "$pg" && chmod 711 "$scratch" && chown postgres "$pg"
        make_app_dir "$pg/etc" postgres other
        cp "$scratch/etc/rsa.crt" "$pg/etc/clients.crt" # the client's certificate is self-signed
        chown postgres "$pg/etc/clients.crt"
        as postgres "$pg_bin/initdb" -D "$pg/data" -A trust --no-sync >/dev/null
        {
            echo "listen_addresses = '127.0.0.1'"
            echo "port = $pg_port"
            echo "unix_socket_directories = '$pg'"
            echo "fsync = off"
            snip postgresql.conf DIR="$pg/etc" KEY=ec
        } >>"$pg/data/postgresql.conf"
        snip pg_hba.conf CLIENTS=127.0.0.1/32 >"$pg/data/pg_hba.conf"
        snip pg_ident.conf CLIENT_NAME=localhost CLIENT_USER=postgres >"$pg/data/pg_ident.conf"
    fi
    if ! pg_ctl status >/dev/null 2>&1; then
        pg_ctl start || {
            cat "$pg/log"
            fail "PostgreSQL did not start"
        }
    fi
}
pg_stop() { [ ! -s "$pg/data/postmaster.pid" ] || pg_ctl -m immediate stop || true; }

# pg_query provider|engine: connects with both keys in the cluster and runs a query.
pg_query() {
    local method=$1 dir=$scratch/etc answer
    answer=$(PGSERVICEFILE=$dir/pg_service.conf PGCONNECT_TIMEOUT=120 "with_$method" "$dir" \
        psql service=keymoot -Atc \
        "select version, client_dn from pg_stat_ssl where pid = pg_backend_pid()")
    [ "$answer" = "TLSv1.3|/CN=localhost" ] || {
        echo "answer: $answer"
        return 1
    }
}

# pg_write_service provider|engine: configures the client.
pg_write_service() {
    snip pg_service.conf DIR="$scratch/etc" KEY=rsa PORT=$pg_port CLIENT_USER=postgres |
        set_key_line "$1" sslkey "sslkey=pkcs11:$(uri rsa)" >"$scratch/etc/pg_service.conf"
    cp "$scratch/etc/ec.crt" "$scratch/etc/server-ca.crt" # the server's certificate is self-signed
}

# postgresql_scenario provider|engine
postgresql_scenario() {
    pg_write_service "$1"
    pg_start
    wait_until pg_query "$1" || pg_query "$1" || {
        tail -20 "$pg/log"
        fail "no connection"
    }
    pg_ctl reload
    loops_begin
    loop one pg_query "$1"
    loop two pg_query "$1"
    leader_dies 20
    omits 'could not accept SSL|was terminated by signal' cat "$pg/log" ||
        fail "a connection failed on the server"
}

postgresql_and_a_client_with_the_provider_lose_no_connection() {
    needs postgresql "$pg_bin/postgres"
    needs_provider
    postgresql_scenario provider
}
a_postgresql_client_with_the_engine_loses_no_connection() {
    needs postgresql "$pg_bin/postgres"
    needs_provider
    needs_engine
    postgresql_scenario engine
}

tests_postgresql=(
    postgresql_and_a_client_with_the_provider_lose_no_connection
    a_postgresql_client_with_the_engine_loses_no_connection
)
