# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2034,SC2154 # variables are shared with tests/system/hosts/run
# The documented ways to replace nginx's key, under continuous handshakes. It uses nginx.sh.
site_ca=$scratch/site-ca

# with_guide DIR COMMAND...: as with_provider, but with the packages' openssl.cnf as in
# docs/guides/deploy.md. It has no PIN, so the key files must name the PIN file.
with_guide() {
    env KEYMOOT_CONF="$1/client.conf" OPENSSL_CONF="$1/openssl-guide.cnf" "${@:2}"
}

site_keymoot() { "$bin/keymoot" "$@" --token shared --pin-file "$scratch/etc/pin"; }

site_configure() {
    local d=$scratch/etc key

    sed "s|@pkglibdir@.*|$module|" "$src/contrib/openssl.cnf.in" >"$d/openssl-guide.cnf"
    for key in "$site_key" rsa; do
        site_keymoot key uri "$key" --pin-source "$d/pin" --pem --out "$d/$key.pem"
    done
}

# rotation_step NAME [WORD=VALUE]...: runs a block of the recipe.
rotation_step() {
    local page commands d=$scratch/nginx

    page=$(page_with "$1" guides/nginx.md reference/rotation.md)
    commands=$(SNIPPET_PAGE=$page snip "$@")
    commands=${commands// web/ shared}
    commands=${commands//www/$site_key}
    commands=${commands//\/etc\/nginx/$scratch/etc}
    commands=${commands//\/etc\/keymoot\/web.pin/$scratch/etc/pin}
    commands=${commands//--login/--login --pin $PIN}
    commands=${commands//nginx -/nginx -c $d/nginx.conf -e $d/error.log -}

    "with_$site_method" "$scratch/etc" env -C "$src" PATH="$bin:$PATH" \
        KEYMOOT_PIN_FILE="$scratch/etc/pin" bash -euc "$commands" >"$scratch/step" 2>&1 ||
        fail_with_log "$scratch/step" "$1 failed"
}

# site_certify FILE: issues a certificate for $scratch/etc/new.csr, and appends the CA's.
site_certify() {
    [ -f "$site_ca.crt" ] ||
        openssl req -x509 -newkey ed25519 -nodes -subj /CN=ca -keyout "$site_ca.key" \
            -out "$site_ca.crt" 2>/dev/null
    openssl x509 -req -in "$scratch/etc/new.csr" -copy_extensions copy -CA "$site_ca.crt" \
        -CAkey "$site_ca.key" 2>/dev/null | cat - "$site_ca.crt" >"$1"
}

# site_start guide|engine LABEL TYPE [ID]: starts nginx with a new key, which its configuration
# names by label, and starts the clients.
site_start() {
    site_method=$1 site_key=$2
    needs nginx-light nginx
    needs_provider
    [ "$site_method" = guide ] || needs_engine

    p11_user --keypairgen --usage-sign --label "$site_key" --key-type "$3" ${4:+--id "$4"} \
        >"$scratch/key"
    [ -n "${4:-}" ] || not grep '^ *ID:' "$scratch/key" || fail "the key has an id"
    site_configure
    site_keymoot key csr "$site_key" --san DNS:localhost --out "$scratch/etc/new.csr"
    site_certify "$scratch/etc/old.crt"
    site_keymoot certificate import "$scratch/etc/old.crt" --out "$scratch/etc/$site_key.crt"
    site_resume
}

# Starts nginx with the old certificate, and the clients.
site_resume() {
    nginx_start "$site_method" off "$site_key"
    loops_begin
    loop one https "$web" "$site_ca.crt"
    loop two https "$web" "$site_ca.crt"
    site_survives old
}

# Stops nginx, which must not have logged a failure.
site_stop() {
    nginx_stop
    omits 'SSL_do_handshake\(\) failed|\[emerg\]|exited on signal (6|11)' cat \
        "$scratch/nginx/error.log" || fail "nginx logged a failure"
}

site_serves() {
    local served
    served=$(openssl s_client -connect "127.0.0.1:$web" </dev/null 2>/dev/null | openssl x509)
    [ "$served" = "$(openssl x509 -in "$scratch/etc/$1.crt")" ]
}

is_stopped() { grep -q '^State:.T' "/proc/$1/status"; }

# Kills a worker unless it holds a connection. It is stopped first, so that it cannot accept one.
kill_if_idle() {
    kill -STOP "$1"
    wait_until is_stopped "$1"
    if prints "pid=$1," ss -Htnp "sport = $web"; then
        kill -CONT "$1"
        return 1
    fi
    kill -KILL "$1"
}

# site_survives old|new: replaces all workers. No connection may have failed, and nginx must serve
# that certificate.
site_survives() {
    local pid

    good_calls $(($(good_so_far) + 4))
    wait_until nginx_has_two_workers
    for pid in $(pgrep -P "$nginx_pid"); do
        wait_until kill_if_idle "$pid"
        wait_until test ! -e "/proc/$pid"
    done
    wait_until nginx_has_two_workers

    site_serves "$1" || fail_with_log "$scratch/nginx/error.log" "the $1 certificate is not served"
    good_calls $(($(good_so_far) + 10))
    [ "$(bad_so_far)" -eq 0 ] || {
        show_failed
        fail "$(bad_so_far) connections failed"
    }
}

# site_reload COMMAND...: runs a command that reloads nginx, and waits until the old workers exit.
site_reload() {
    local old_workers pid

    old_workers=$(pgrep -P "$nginx_pid")
    "$@"
    for pid in $old_workers; do wait_until test ! -e "/proc/$pid"; done
}

# Prepares version 2 and its certificate.
site_prepare() {
    rotation_step nginx-request.sh
    site_survives old

    site_certify "$scratch/etc/new.crt"
    [ "$(openssl x509 -pubkey -noout -in "$scratch/etc/old.crt")" != \
        "$(openssl x509 -pubkey -noout -in "$scratch/etc/new.crt")" ] || fail "the key is the same"

    site_reload kill -HUP "$nginx_pid" # as an unrelated change would
    site_survives old
}

# site_version_signs NUMBER: uses that version of the key by its CKA_ID.
site_version_signs() {
    local key
    key=$(as_officer key uri --token shared --label "$site_key" --version "$1" \
        --pin-source "$scratch/etc/pin")

    with_guide "$scratch/etc" openssl dgst -sha256 -sign "$key" -out /dev/null "$data" \
        2>"$scratch/step"
}

site_retire() {
    local old_id

    # Without a CKA_ID, a version that is not current cannot be found.
    old_id=$(version_id "$site_key" 1) || old_id=
    [ -z "$old_id" ] || site_version_signs 1 || fail_with_log "$scratch/step" "version 1 fails"
    rotation_step nginx-retire.sh
    [ -z "$old_id" ] || not site_version_signs 1 || fail "the retired version still signs"

    site_survives new
    leader_dies 10

    site_stop
    note "$(grep -c 'exited on signal 9' "$scratch/nginx/error.log") workers were killed"
}

site_rotate_by_id() {
    rotation_step nginx-store.sh
    site_survives old
    site_reload rotation_step nginx-switch.sh
    site_survives new
    rotation_step nginx-promote.sh
    site_survives new
    site_retire
}

site_rotate_by_label() {
    rotation_step nginx-import.sh
    site_survives old
    site_reload rotation_step nginx-reload.sh
    site_survives new
    site_retire
}

nginx_rotates_by_id() {
    site_start guide by-id EC:prime256v1 b1
    site_prepare
    site_rotate_by_id
}

nginx_rotates_a_key_without_an_id() {
    site_start guide no-id rsa:2048
    site_prepare

    # Setting the id under a running nginx breaks its workers, so the refusal must not advise that.
    not site_keymoot certificate import "$scratch/etc/new.crt" --promote >"$scratch/refused" 2>&1 ||
        fail "the version was promoted"
    grep -q 'has no CKA_ID.*stop them' "$scratch/refused" ||
        fail_with_log "$scratch/refused" "the refusal lacks its reason"

    site_rotate_by_id
}

nginx_rotates_by_label_with_the_provider() {
    site_start guide by-label rsa:2048 b2
    site_prepare
    site_rotate_by_label
}

nginx_rotates_by_label_with_the_engine() {
    site_start engine engine EC:prime256v1 b3
    site_prepare
    site_rotate_by_label
}

nginx_rotates_by_label_once_the_key_has_an_id() {
    site_start guide late-id EC:prime256v1
    site_prepare

    loops_end
    site_stop
    rotation_step nginx-set-id.sh ID=b4
    site_resume
    site_rotate_by_label
}

tests_nginx_rotation=(
    nginx_rotates_by_id
    nginx_rotates_a_key_without_an_id
    nginx_rotates_by_label_with_the_provider
    nginx_rotates_by_label_with_the_engine
    nginx_rotates_by_label_once_the_key_has_an_id
)
