# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2034,SC2154 # variables are shared with tests/system/hosts/run
# Barbican's API with its PKCS#11 plugin, on SQLite and without Keystone. It needs more than 100
# packages, so they are unpacked into the build tree instead of being installed.
# shellcheck source=tests/support/debian-root.sh
. "$src/tests/support/debian-root.sh"
barbican=$scratch/barbican
barbican_root=$build/barbican
barbican_port=$((web - 7))

barbican_env=(env HOME="$barbican" KEYMOOT_CONF="$barbican/client.conf" PYTHONWARNINGS=ignore
    PYTHONPATH="$barbican_root/usr/lib/python3/dist-packages" PATH="$PATH:$barbican_root/usr/bin")

# barbican_does NAME: runs a block of the README.
barbican_does() { "${barbican_env[@]}" bash -euc "$(snip "$1")"; }

barbican_prepare() {
    debian_unpack "$barbican_root" "$(dpkg --print-architecture)" python3-barbican barbican-common
    make_app_dir "$barbican" root other

    # The recipe ends with its rules, so those of the other tests can follow.
    {
        echo "format: 1"
        snip barbican-policy.yaml TOKEN=barbican CLIENT_NAME=other
        sed '1,/^rules:/d' "$src/tests/support/fixture/policy.yaml"
    } >"$barbican/keymoot.yaml"
    cluster_apply_policy "$scratch/c" "$barbican/keymoot.yaml"
    make_token barbican
}

# barbican_make_keys LABEL
barbican_make_keys() {
    cat >"$barbican/barbican.conf" <<END
[DEFAULT]
host_href = http://127.0.0.1:$barbican_port
sql_connection = sqlite:///$barbican/database
db_auto_create = true
$(snip barbican.conf TOKEN=barbican KEY="$1")
END
    barbican_does barbican-keys.sh
}

barbican_stop() { stop_daemon "$barbican/pid" TERM; }
barbican_restart() {
    barbican_stop
    "${barbican_env[@]}" /usr/bin/python3 - >>"$barbican/log" 2>&1 <<END &
from wsgiref.simple_server import make_server
from paste import deploy, urlmap

routes = urlmap.URLMap()
routes["/v1"] = deploy.loadapp(
    "config:$(find "$barbican_root" -name barbican-api-paste.ini -print -quit)", "barbican_api")
make_server("127.0.0.1", $barbican_port, routes).serve_forever()
END
    echo $! >"$barbican/pid"
    wait_until is_listening $barbican_port || fail_with_log "$barbican/log" "Barbican did not start"
}

# barbican_call PROJECT CURL_ARGUMENT...
barbican_call() {
    curl -fsS --noproxy '*' -H "X-Project-Id: $1" "${@:2}" ||
        fail_with_log "$barbican/log" "a request failed" >&2
}

# barbican_put PROJECT: stores the project's name as a secret, and prints the secret's URL.
barbican_put() {
    barbican_call "$1" "http://127.0.0.1:$barbican_port/v1/secrets" \
        --json "{\"payload\": \"$1\", \"payload_content_type\": \"text/plain\"}" |
        jq -er .secret_ref
}

# barbican_has PROJECT URL
barbican_has() { [ "$(barbican_call "$1" -H 'Accept: text/plain' "$2/payload")" = "$1" ]; }

barbican_serves_a_new_project() {
    local project=project-$SRANDOM
    barbican_has $project "$(barbican_put $project)"
}

barbican_loses_no_request_when_the_leader_dies() {
    barbican_prepare
    barbican_make_keys first
    barbican_restart
    barbican_put early >"$barbican/url"

    loops_begin
    loop projects barbican_serves_a_new_project
    leader_dies 10

    # The plugin would hide a failed call by starting over.
    omits Reinitializing cat "$barbican/log"
}

barbican_needs_no_old_master_key_after_a_rotation() {
    local label

    barbican_make_keys second
    barbican_restart
    barbican_has early "$(cat "$barbican/url")"
    barbican_does barbican-rewrap.sh >"$barbican/rewrap" 2>&1
    omits 'Error|CKR_' cat "$barbican/rewrap"

    for label in first-wrap first-hmac; do
        p11 --token-label barbican --login --pin "$PIN" --delete-object --type secrkey \
            --label $label
    done
    barbican_restart
    barbican_has early "$(cat "$barbican/url")"
    barbican_stop
}

tests_barbican=(barbican_loses_no_request_when_the_leader_dies
    barbican_needs_no_old_master_key_after_a_rotation)
