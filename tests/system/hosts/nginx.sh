# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2034,SC2154 # variables are shared with tests/system/hosts/run
# nginx, in the foreground and as a daemon, across a reload, a killed worker and a leader failure.
nginx_pid=

# nginx_site_with provider|guide|engine KEY PORT
nginx_site_with() {
    nginx_site "$2" "$3" "$scratch/etc" |
        set_key_line "$1" ssl_certificate_key "ssl_certificate_key \"engine:pkcs11:$(uri "$2")\";"
}

# nginx_start provider|guide|engine DAEMON [KEY]: DAEMON is on or off. KEY replaces the key "ec".
nginx_start() {
    local method=$1 key=${3:-ec} d=$scratch/nginx
    nginx_stop # a failed test may have left it running
    rm -rf "$d" && mkdir -p "$d/tmp" && chmod 711 "$scratch" "$d"
    {
        nginx_main
        cat <<END
daemon $2; master_process on; worker_processes 2; user www-data;
pid $d/nginx.pid; error_log $d/error.log info;
events { worker_connections 512; }
http {
    access_log off; client_body_temp_path $d/tmp/b; proxy_temp_path $d/tmp/p;
    fastcgi_temp_path $d/tmp/f; uwsgi_temp_path $d/tmp/u; scgi_temp_path $d/tmp/s;
    ssl_session_cache off; ssl_session_tickets off; ssl_protocols TLSv1.2 TLSv1.3;
END
        nginx_site_with "$method" "$key" "$web"
        nginx_site_with "$method" rsa $((web + 1))
        echo "}"
    } >"$d/nginx.conf"
    "with_$method" "$scratch/etc" "$(command -v nginx)" -c "$d/nginx.conf" -e "$d/error.log" \
        2>"$d/start.log" &
    wait_until https "$web" "$scratch/etc/$key.crt" || {
        cat "$d/start.log" "$d/error.log" >&2
        fail "nginx did not answer"
    }
    nginx_pid=$(cat "$d/nginx.pid")
    wait_until nginx_has_two_workers
}
nginx_has_two_workers() { [ "$(pgrep -c -P "$nginx_pid")" -eq 2 ]; }
nginx_stop() { stop_daemon "$scratch/nginx/nginx.pid" QUIT; }

# Performs one full handshake with each key. The response is not checked: during a reload nginx
# closes connections whose request it has not read, also with a key in a file. A handshake that
# fails on the server appears in nginx's error log.
nginx_handshakes() {
    local key at=$web
    for key in ec rsa; do
        printf 'GET / HTTP/1.0\r\n\r\n' |
            timeout 120 openssl s_client -brief -connect "127.0.0.1:$at" \
                -CAfile "$scratch/etc/$key.crt" -verify_return_error 2>&1 | tee /dev/stderr |
            awk '/CONNECTION ESTABLISHED/ {up = 1} /Verification: OK/ {ok = 1}
                END {exit !(up && ok)}' || return 1
        at=$((web + 1))
    done
}

# nginx_scenario provider|engine DAEMON
nginx_scenario() {
    local broken old_workers pid
    nginx_start "$@"
    wait_until https $((web + 1)) "$scratch/etc/rsa.crt" ||
        fail "nginx did not answer with its RSA key"
    loops_begin
    loop one nginx_handshakes
    loop two nginx_handshakes
    good_calls 10
    old_workers=$(pgrep -P "$nginx_pid")
    kill -HUP "$nginx_pid"
    for pid in $old_workers; do wait_until test ! -e "/proc/$pid"; done
    good_calls $(($(good_so_far) + 20))
    [ "$(bad_so_far)" -eq 0 ] || {
        show_failed
        fail "$(bad_so_far) calls failed during the reload"
    }
    kill -KILL "$(pgrep -o -P "$nginx_pid")"
    good_calls $(($(good_so_far) + 20))
    # Killing a worker breaks the connections that it holds: at most one for each loop.
    broken=$(bad_so_far)
    [ "$broken" -le 2 ] || {
        show_failed
        fail "$broken calls failed when a worker was killed"
    }
    leader_dies 60 "$broken"
    nginx_stop
    omits 'SSL_do_handshake\(\) failed' cat "$scratch/nginx/error.log" ||
        fail "a handshake failed at the server's end"
    omits 'signal 11|exited on signal (6|11)|core dumped' cat "$scratch/nginx/error.log" ||
        fail "a process of nginx crashed"
}

nginx_with_the_provider_loses_no_handshake() {
    needs nginx-light nginx
    needs_provider
    nginx_scenario provider off
}

nginx_needs_only_the_action_sign() {
    needs nginx-light nginx
    needs_provider

    apply_test_policy '  - {id: only-sign, who: client/app, token: shared, forbid: [verify, encrypt,
     decrypt, wrap, unwrap, derive, create, modify, destroy, export]}'
    trap 'nginx_stop; apply_test_policy ""' EXIT

    nginx_start provider off
    nginx_handshakes 2>"$scratch/handshakes" || fail_with_log "$scratch/handshakes" "no handshake"
}

nginx_has_new_master_or_failed() {
    [ "$(cat "$scratch/nginx/nginx.pid")" -ne "$nginx_pid" ] ||
        grep emerg "$scratch/nginx/error.log"
}

# Debian's package upgrades nginx with these signals.
nginx_upgrades_its_binary() {
    needs nginx-light nginx
    needs_provider
    nginx_start provider on

    kill -USR2 "$nginx_pid"
    wait_until nginx_has_new_master_or_failed
    omits emerg cat "$scratch/nginx/error.log" || fail "the new binary did not start"
    stop_daemon "$scratch/nginx/nginx.pid.oldbin" QUIT
    nginx_answers "the new binary does not answer"
    nginx_stop
}

# By default the provider makes a session copy of the key in each worker.
nginx_as_a_daemon_with_a_key_cache_loses_no_handshake() {
    needs nginx-light nginx
    needs_provider
    sed -i.orig '/^pkcs11-module-cache-keys/d' "$scratch/etc/openssl-provider.cnf"
    trap 'mv "$scratch/etc/openssl-provider.cnf.orig" "$scratch/etc/openssl-provider.cnf"' EXIT
    (
        set -e
        nginx_scenario provider on
    )
}
nginx_with_the_engine_loses_no_handshake() {
    needs nginx-light nginx
    needs_engine
    nginx_scenario engine off
}

# restart_servers_ahead DAYS: restarts the servers with their clocks set ahead, which makes
# certificates expire.
restart_servers_ahead() {
    local name
    cluster_stop "$scratch/c"
    printf '00000001 wall shift:%d 1\n' $(($1 * 86400 * 1000)) >"$scratch/clock"
    truncate -s 4096 "$scratch/clock"
    for name in $(cluster_names "$scratch/c"); do
        LD_PRELOAD=$build/tests/system/cluster/fault_injector.so \
            FAULT_INJECTOR_FILE=$scratch/clock \
            ASAN_OPTIONS=${ASAN_OPTIONS:-}:verify_asan_link_order=0 \
            cluster_start "$scratch/c" "$name"
    done
    cluster_wait "$scratch/c"
}

# issue_new_app_key DAYS
issue_new_app_key() {
    "$bin/keymoot" pki issue client/app --ca-dir "$scratch/c/pki" --days "$1" \
        --out "$scratch/etc/app" --force >/dev/null
}

# in_each_worker COMMAND...: runs the command once for each worker, while the other one is stopped.
# Otherwise one worker may get all connections, and the other never reads a renewed certificate.
in_each_worker() {
    local other status=0

    wait_until nginx_has_two_workers
    for other in $(pgrep -P "$nginx_pid"); do
        kill -STOP "$other"
        wait_until grep -q '^State:.T' "/proc/$other/status" && "$@" || status=$?
        kill -CONT "$other"
    done
    return $status
}

nginx_answers() {
    https "$web" "$scratch/etc/ec.crt" || fail_with_log "$scratch/nginx/error.log" "$1"
}

new_key_warnings() {
    cat "$scratch/nginx/"{error,start}.log | grep -c 'has a new key, but this process cannot read'
}

# has_warned_or_failed COUNT: makes a handshake, after which there are more than COUNT warnings.
has_warned_or_failed() {
    https "$web" "$scratch/etc/ec.crt" || : >"$scratch/nginx/failed"
    [ -e "$scratch/nginx/failed" ] || [ "$(new_key_warnings)" -gt "$1" ]
}

nginx_warns_of_the_new_key_and_answers() {
    wait_until has_warned_or_failed "$(new_key_warnings)" || return
    [ ! -e "$scratch/nginx/failed" ] ||
        fail_with_log "$scratch/nginx/error.log" \
            "a handshake failed while the new key was unreadable"
}

# nginx_renewal provider|engine: the workers run as www-data and cannot read app.key.
nginx_renewal() {
    local etc=$scratch/etc pki=$scratch/c/pki workers pid
    trap 'nginx_stop; cluster_stop "$scratch/c"; start_all_servers' EXIT

    "$bin/keymoot" pki renew "$etc/app.crt" --ca-dir "$pki" --days 1 >/dev/null
    nginx_start "$1" on
    workers=$(pgrep -P "$nginx_pid")
    ! as www-data test -r "$etc/app.key" || fail "the workers can read the key"

    "$bin/keymoot" pki renew "$etc/app.crt" --ca-dir "$pki" --days 3 >/dev/null
    restart_servers_ahead 2
    in_each_worker nginx_answers "the workers did not use the renewed certificate"

    issue_new_app_key 5
    in_each_worker nginx_warns_of_the_new_key_and_answers
    [ "$(pgrep -P "$nginx_pid")" = "$workers" ] || fail "a worker was replaced"

    kill -HUP "$nginx_pid"
    for pid in $workers; do wait_until test ! -e "/proc/$pid"; done
    restart_servers_ahead 4
    in_each_worker nginx_answers "the new workers did not use the new key"

    # The master process makes no call to the module when it replaces a dead worker.
    issue_new_app_key 365
    workers=$(pgrep -P "$nginx_pid")
    for pid in $workers; do
        kill -KILL "$pid"
        wait_until test ! -e "/proc/$pid"
    done
    restart_servers_ahead 6
    in_each_worker nginx_answers "the replaced workers did not use the new key"
}

nginx_with_the_provider_survives_certificate_renewals() {
    needs nginx-light nginx
    needs_provider
    nginx_renewal provider
}

nginx_with_the_engine_survives_certificate_renewals() {
    needs nginx-light nginx
    needs_engine
    nginx_renewal engine
}

tests_nginx=(
    nginx_with_the_provider_loses_no_handshake
    nginx_needs_only_the_action_sign
    nginx_upgrades_its_binary
)
tests_nginx_variants=(
    nginx_as_a_daemon_with_a_key_cache_loses_no_handshake
    nginx_with_the_engine_loses_no_handshake
    nginx_with_the_provider_survives_certificate_renewals
    nginx_with_the_engine_survives_certificate_renewals
)
