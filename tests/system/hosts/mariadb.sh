# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2034,SC2154 # variables are shared with tests/system/hosts/run
# MariaDB with encrypted tables, and its keys from the agent.
mariadb_dir=$scratch/mariadb
mariadb_rows_per_write=20

sql() { mariadb --no-defaults --socket="$mariadb_dir/socket" -BN -e "$1"; }
mariadb_has_ended() { cluster_has_ended "$(cat "$mariadb_dir/pid")"; }
mariadb_is_ready_or_ended() { mariadb_has_ended || sql "SELECT 1"; }

# Fails if the server ends instead of starting.
mariadb_try_start() {
    (
        /usr/sbin/mariadbd --defaults-file="$mariadb_dir/my.cnf" >>"$mariadb_dir/log" 2>&1 &
        echo $! >"$mariadb_dir/pid"
    )
    wait_until mariadb_is_ready_or_ended || return
    if mariadb_has_ended; then
        rm "$mariadb_dir/pid"
        return 1
    fi
}
mariadb_start() { mariadb_try_start || fail_with_log "$mariadb_dir/log" "MariaDB did not start"; }

# mariadb_stop [SIGNAL]
mariadb_stop() { stop_daemon "$mariadb_dir/pid" "${1:-KILL}"; }

mariadb_rotate() { agent_recipe officer mariadb-rotate.sh >/dev/null; }
mariadb_secret() { "$bin/keymoot" secret "$@" --token db --pin-file "$agent_dir/db.pin"; }

# Starts the agent, and a new database with the table test.cards.
mariadb_create() {
    needs mariadb-server mariadbd
    [ -f /usr/lib/mysql/plugin/hashicorp_key_management.so ] ||
        skip "mariadb-plugin-hashicorp-key-management is not installed"

    mariadb_stop
    agent_start
    mariadb_secret get 1 >/dev/null 2>&1 || agent_recipe officer mariadb-key.sh >/dev/null
    not agent_recipe officer mariadb-key.sh 2>/dev/null

    rm -rf "$mariadb_dir"
    mkdir "$mariadb_dir" && chmod 711 "$scratch" && chown mysql "$mariadb_dir"
    cat >"$mariadb_dir/my.cnf" <<END
[mariadb]
user = mysql
datadir = $mariadb_dir/data
socket = $mariadb_dir/socket
tmpdir = $mariadb_dir
skip-networking
log-bin = binlog
innodb-log-file-size = 16M
innodb-buffer-pool-load-at-startup = OFF
END
    mariadb-install-db --defaults-file="$mariadb_dir/my.cnf" --force >"$mariadb_dir/log" 2>&1 ||
        fail_with_log "$mariadb_dir/log" "mariadb-install-db failed"

    # Without a cached version number, MariaDB asks the agent for every page that it writes.
    {
        agent_snip mariadb.cnf BEARER_TOKEN="$(cat "$agent_dir/bearer")"
        echo "hashicorp-key-management-cache-version-timeout = 0"
    } >>"$mariadb_dir/my.cnf"

    mariadb_start
    sql "CREATE TABLE test.cards (id SERIAL, card TEXT)"
}

# Inserts rows, and writes their pages to the table's file.
mariadb_write() {
    sql "USE test;
        INSERT INTO cards (card)
            SELECT CONCAT('card-marker-', RAND()) FROM seq_1_to_$mariadb_rows_per_write;
        FLUSH TABLES cards FOR EXPORT;
        UNLOCK TABLES"
}
mariadb_writes_begin() {
    loops_begin
    loop writer mariadb_write
    mariadb_keeps_writing
}
mariadb_has_written_or_failed() { has_good "$1" || [ "$(bad_so_far)" -gt 0 ]; }
mariadb_keeps_writing() {
    wait_until mariadb_has_written_or_failed $(($(good_so_far) + 10))
    [ "$(bad_so_far)" -eq 0 ] || {
        show_failed
        fail_with_log "$mariadb_dir/log" "a write failed"
    }
}
mariadb_writes_end() {
    mariadb_keeps_writing
    : >"$scratch/stop"
    wait "${loop_pids[@]}"
    trap - EXIT

    [ "$(bad_so_far)" -eq 0 ]
    [ "$(sql "SELECT COUNT(*) FROM test.cards")" -eq $(($(good_so_far) * mariadb_rows_per_write)) ]
}

# Prints the key version of each page in the table's file: the first 4 of its 16384 bytes.
mariadb_page_versions() {
    od -An -v -w16384 -tu4 --endian=big "$mariadb_dir/data/test/cards.ibd" | awk '{print $1}'
}
mariadb_current_version() {
    sql "$(agent_snip mariadb-versions.sql)" | grep -F test/cards | cut -f3
}

# mariadb_uses_version N: waits until a page on the disk is encrypted with that version.
mariadb_uses_version() {
    wait_until prints "^$1\$" mariadb_page_versions
    wait_until prints "^$1\$" mariadb_current_version
    mariadb_keeps_writing
}

# mariadb_restart SIGNAL: the table's checksum must stay the same.
mariadb_restart() {
    local before after
    before=$(sql "CHECKSUM TABLE test.cards" | cut -f2)
    mariadb_stop "$1"
    mariadb_start
    after=$(sql "CHECKSUM TABLE test.cards" | cut -f2)

    note "checksum $before before SIG$1, $after after the restart"
    [ "$before" -gt 0 ] && [ "$after" = "$before" ]
}

mariadb_has_no_plaintext() {
    local paths=("$mariadb_dir/data" "$mariadb_dir/log" "$agent_dir/log")
    local version key

    # The control: the same search finds the rows of a table that is not encrypted.
    sql "SET GLOBAL innodb_encrypt_tables = ON;
        CREATE TABLE test.control ENCRYPTED=NO SELECT CONCAT('control-marker-', RAND()) AS text"
    mariadb_stop TERM
    printf control-marker- | prints /control.ibd files_with_secret "${paths[@]}"

    printf card-marker- | assert_not_stored "a row" "${paths[@]}"
    tr -d '\n' <"$agent_dir/bearer" | assert_not_stored "the bearer token" "${paths[@]}"
    for version in "$@"; do
        key=$(mariadb_secret get 1 --version "$version")
        [ ${#key} -eq 64 ]
        unhex <<<"$key" | assert_not_stored "the key" "${paths[@]}"
    done
}

mariadb_writes_through_rotations_a_leader_kill_and_a_loss_of_quorum() {
    local leader
    mariadb_create
    mariadb_writes_begin
    mariadb_uses_version 1

    mariadb_rotate
    mariadb_uses_version 2

    leader=$(current_leader)
    cluster_kill "$scratch/c" "$leader" KILL
    wait_until another_leads "$leader"
    mariadb_rotate
    mariadb_uses_version 3

    agent_logs_after "/v1/db/data/1: no reply" cluster_kill "$scratch/c" "$(current_leader)" KILL
    mariadb_keeps_writing

    start_all_servers
    mariadb_rotate
    mariadb_uses_version 4
    mariadb_writes_end
    note "$(sql "SELECT VERSION()"): $(good_so_far) writes, $(bad_so_far) failed;" \
        "pages were written with key versions 1 to 4"

    mariadb_restart KILL
    mariadb_restart TERM
    mariadb_has_no_plaintext 1 2 3 4
}

# Creates a table under key 2. The system's pages use key 1, so reading them
# fetches no version of this key.
mariadb_fill() {
    sql "USE test; CREATE TABLE $1 (id SERIAL) ENCRYPTED=YES ENCRYPTION_KEY_ID=2
        SELECT seq AS id FROM seq_1_to_2000"
}

# Leaves the table test.cold at a key version that the running server has not fetched.
mariadb_make_cold_table() {
    mariadb_secret put 2 --generate hex --length 32 >/dev/null
    mariadb_fill cold

    # After a fast shutdown, the purge of old row versions would read the table.
    sql "SET GLOBAL innodb_fast_shutdown = 0"
    mariadb_stop TERM
    mariadb_secret rotate 2 >/dev/null
    mariadb_start
    mariadb_fill warm
}

mariadb_count_cold_rows() { sql "SELECT COUNT(*) FROM test.cold" >"$mariadb_dir/count" 2>&1 & }

mariadb_waits_for_an_old_version_during_a_loss_of_quorum() {
    local leader reader
    mariadb_create
    mariadb_make_cold_table
    mariadb_writes_begin

    leader=$(current_leader)
    cluster_kill "$scratch/c" "$leader" KILL
    wait_until another_leads "$leader"
    agent_logs_after "is unavailable" cluster_kill "$scratch/c" "$(current_leader)" KILL
    mariadb_keeps_writing

    # The second line in the log shows that MariaDB has timed out and asked again.
    agent_logs_after "MariaDB is waiting for version" mariadb_count_cold_rows
    reader=$!
    agent_logs_after "MariaDB is waiting for version" true

    start_all_servers
    wait "$reader" || fail_with_log "$mariadb_dir/count" "the query failed"
    [ "$(cat "$mariadb_dir/count")" -eq 2000 ]
    mariadb_writes_end
}

mariadb_put_key() { mariadb_secret put 1 "$@" >/dev/null; }

mariadb_writes_while_the_newest_version_is_malformed() {
    mariadb_create
    mariadb_writes_begin

    agent_logs_after "hexadecimal digits" mariadb_put_key --generate base64
    mariadb_keeps_writing

    # The value ends with a newline.
    local next=$(($(mariadb_current_version) + 2))
    openssl rand -hex 32 | mariadb_put_key
    mariadb_uses_version "$next"

    mariadb_put_key --generate hex
    mariadb_writes_end
    mariadb_restart TERM
}

# mariadb_survives_policy TEXT PATTERN: applies the policy until the agent has logged the pattern.
mariadb_survives_policy() {
    agent_logs_after "$2" apply_test_policy "$1"
    mariadb_keeps_writing
    apply_test_policy ""
}

mariadb_writes_while_its_key_is_refused_or_the_agent_is_stopped() {
    mariadb_create
    mariadb_writes_begin

    mariadb_survives_policy "  - {id: no-export, who: client/app, forbid: [export]}" no-export
    mariadb_survives_policy "  - {id: hide, who: client/app, forbid: all}" "no token"
    mariadb_survives_policy "rate_limits: [{id: slow, who: client/app, rate: 1/m}]" slow

    # The agent comes back with another bearer token.
    agent_stop
    mariadb_keeps_writing
    mv "$agent_dir/bearer" "$agent_dir/old-bearer"
    agent_logs_after "not the agent's bearer token" agent_start
    mariadb_writes_end

    mariadb_stop
    not mariadb_try_start
    mv "$agent_dir/old-bearer" "$agent_dir/bearer"
    agent_start
    mariadb_start
    [ "$(sql "SELECT COUNT(*) FROM test.cards")" -eq $(($(good_so_far) * mariadb_rows_per_write)) ]
    mariadb_stop
}

tests_mariadb=(
    mariadb_writes_through_rotations_a_leader_kill_and_a_loss_of_quorum
    mariadb_waits_for_an_old_version_during_a_loss_of_quorum
    mariadb_writes_while_the_newest_version_is_malformed
    mariadb_writes_while_its_key_is_refused_or_the_agent_is_stopped
)
