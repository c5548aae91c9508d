# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2034,SC2154 # variables are shared with tests/system/hosts/run
# Apache httpd, whose workers are forks of a fork, across a graceful restart and a leader failure.

# apache_site provider|engine KEY PORT
apache_site() {
    snip apache-provider.conf KEY="$2" DIR="$scratch/etc" LISTEN="127.0.0.1:$3" |
        set_key_line "$1" SSLCertificateKeyFile "SSLCertificateKeyFile \"$(uri "$2")\""
}

# apache_start provider|engine
apache_start() {
    local method=$1 d=$scratch/apache
    apache_stop
    rm -rf "$d" && mkdir -p "$d/htdocs" && chmod 711 "$scratch" && chmod 755 "$d"
    echo keymoot >"$d/htdocs/index.html"
    {
        cat <<END
ServerRoot $d
ServerName localhost
PidFile $d/httpd.pid
ErrorLog $d/error.log
Mutex file:$d default
User www-data
Group www-data
Listen 127.0.0.1:$((web + 2))
Listen 127.0.0.1:$((web + 3))
LoadModule mpm_event_module /usr/lib/apache2/modules/mod_mpm_event.so
LoadModule authz_core_module /usr/lib/apache2/modules/mod_authz_core.so
LoadModule ssl_module /usr/lib/apache2/modules/mod_ssl.so
StartServers 2
DocumentRoot $d/htdocs
SSLSessionCache none
SSLSessionTickets off
END
        [ "$method" != engine ] || echo "SSLCryptoDevice pkcs11"
        apache_site "$method" ec $((web + 2))
        apache_site "$method" rsa $((web + 3))
    } >"$d/httpd.conf"
    "with_$method" "$scratch/etc" /usr/sbin/apache2 -f "$d/httpd.conf" -k start \
        >"$d/start.log" 2>&1 || {
        cat "$d/start.log" "$d/error.log"
        fail "Apache did not start"
    }
    wait_until apache_answers || {
        apache_answers
        cat "$d/error.log" >&2
        fail "Apache did not answer"
    }
}
apache_stop() { stop_daemon "$scratch/apache/httpd.pid" TERM; }
apache_answers() {
    https $((web + 2)) "$scratch/etc/ec.crt" && https $((web + 3)) "$scratch/etc/rsa.crt"
}

# apache_scenario provider|engine
apache_scenario() {
    apache_start "$1"
    kill -USR1 "$(cat "$scratch/apache/httpd.pid")" # graceful
    wait_until prints '^2$' grep -c 'resuming normal operations' "$scratch/apache/error.log"
    loops_begin
    loop one apache_answers
    loop two apache_answers
    leader_dies 30
    apache_stop
    omits 'Segmentation|exit signal' cat "$scratch/apache/error.log" ||
        fail "an Apache process crashed"
}

apache_with_the_provider_loses_no_request() {
    needs apache2-bin apache2
    needs_provider
    apache_scenario provider
}
apache_with_the_engine_loses_no_request() {
    needs apache2-bin apache2
    needs_engine
    apache_scenario engine
}

tests_apache=(apache_with_the_provider_loses_no_request apache_with_the_engine_loses_no_request)
