# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=sh
#
# The shell code that drills run as root on a server. It is compiled into keymoot. A command is the
# body of a function that drill.def names, after the definitions of the functions that it uses.
# Comment lines and everything outside a function are left out.
#
# command.c adds functions for the drill's options. check_server, start_server and keep_down run
# --check, --start and --stop, and those named print_* print a value.
#
# A function named owner_* runs in another shell, so it can call no other function. Its body is
# sent as a variable, for as_owner.
: "${owner_swap_files:?}" "${owner_restore_files:?}" "${owner_fill:?}"

# --- processes ---

# This is print_pid, unless --pid-file is given.
find_pid_by_port() {
    ss -Hltnp "sport = :$(print_client_port)" |
        sed -n "s/.*\"keymootd\",pid=\([0-9]*\).*/\1/p" | sort -u
}

# A pid file may be stale, and several servers may use one port on different addresses.
verified_pid() {
    pid=$(print_pid) && grep -qsx keymootd "/proc/$pid/comm" && echo "$pid" && return
    echo "found no keymootd process, or several" >&2
    return 1
}

# The unit may run the server of another cluster on the same machine.
check_unit() {
    pid=$(verified_pid) || exit
    if [ "$(systemctl show --value -p MainPID keymootd)" != "$pid" ]; then
        echo "this server does not run as keymootd.service; add --start and --check" >&2
        exit 1
    fi
    check_server
}

# wait_for_exit PID. A zombie has not released its files while it has other threads.
wait_for_exit() {
    for _ in $(seq 600); do
        grep -Eqs "^(State:.[^Z]|Threads:.([2-9]|..))" "/proc/$1/status" || break
        sleep 0.1
    done
}

kill_server() {
    pid=$(verified_pid) && kill -KILL "$pid" && keep_down
}

stop_server() {
    pid=$(verified_pid) && kill -TERM "$pid" && wait_for_exit "$pid" && keep_down
}

pause_server() {
    pid=$(verified_pid) && kill -STOP "$pid"
}

resume_server() {
    pid=$(verified_pid) && kill -CONT "$pid"
}

# The server restarts a frozen HSM process, so a loop freezes each new one. The loop has a timeout,
# in case the drill is killed. The HSM process is a child of the server's monitor.
stall_hsm() {
    pid=$(verified_pid) && monitor=$(pgrep -P "$pid") && pkill -STOP -P "$monitor" keymoot-hsm && {
        loop="while sleep 0.1; do pkill -STOP -P $monitor keymoot-hsm; done"
        seconds=$(print_seconds)
        timeout "$seconds" sh -c "$loop" keymoot-drill "$monitor" </dev/null >/dev/null 2>&1 &
    }
}

resume_hsm() {
    if pid=$(verified_pid) && monitor=$(pgrep -P "$pid"); then
        pkill -f "^sh -c while .* keymoot-drill $monitor\$"
        sleep 0.2
        pkill -CONT -P "$monitor" || true
    fi
}

# --- the network ---

isolate_machine() {
    ports=$(print_cluster_ports)
    drop="tcp dport { $ports } drop; tcp sport { $ports } drop;"
    input="chain i { type filter hook input priority -9; $drop }"
    output="chain o { type filter hook output priority -9; $drop }"
    nft "table inet keymoot_drill { $input; $output; }"
}

reconnect_machine() {
    nft delete table inet keymoot_drill
}

# --- files ---

# as_owner DIR SCRIPT [ARGUMENT...]: runs SCRIPT in DIR as its owner, because root must not follow
# that user's links. The script stops at the first error, and ">" overwrites no file.
as_owner() {
    (
        cd "${1:?}" && uid=$(stat -c %u .) || exit

        # Another user may have made the link.
        if [ "$uid" = 0 ] && [ "$PWD" != "$(pwd -P)" ]; then
            echo "$1 leads through a symbolic link to a directory of root"
            exit 1
        fi

        # The owner can trace the script, so it gets no terminal and no environment.
        as="setsid -w setpriv --reuid=$uid --regid=65534 --clear-groups --reset-env"
        [ "$uid" != "$(id -u)" ] || as=

        script=$2
        shift 2
        umask 077
        $as sh -eCc "$script" sh "$@" </dev/null
    )
}

# Takes NAME CERTIFICATE KEY. The originals are only renamed, and only once both new files are
# complete. FILE.keymoot-drill stays as a second link, so that the undo replaces only the
# drill's files.
owner_swap_files() {
    for file in "$1.crt.kept" "$1.key.kept"; do
        if [ -e "$file" ]; then
            echo "$PWD/$file is left from an earlier drill"
            exit 1
        fi
    done

    rm -f "$1.crt.keymoot-drill" "$1.key.keymoot-drill"
    echo "$2" >"$1.crt.keymoot-drill"
    echo "$3" >"$1.key.keymoot-drill"
    for file in "$1.crt" "$1.key"; do
        cp -p --attributes-only "$file" "$file.keymoot-drill"
    done

    for file in "$1.crt" "$1.key"; do
        mv -T "$file" "$file.kept"
        ln -T "$file.keymoot-drill" "$file"
    done
}

# Takes NAME.
owner_restore_files() {
    for file in "$1.crt" "$1.key"; do
        # shellcheck disable=SC3013 # dash has -ef, and so has POSIX.1-2024
        if [ -e "$file.kept" ] &&
            { [ ! -e "$file" ] || [ "$file" -ef "$file.keymoot-drill" ]; }; then
            mv -T "$file.kept" "$file"
        fi
        rm -f "$file.keymoot-drill"
    done
}

expire_certificate() {
    set -e
    pid=$(verified_pid)
    prefix=$(print_certificate_prefix)
    as_owner "$(dirname "$prefix")" "$owner_swap_files" "$(basename "$prefix")" \
        "$(print_expired_certificate)" "$(print_expired_key)"

    kill -KILL "$pid" && keep_down
    wait_for_exit "$pid"
    start_server
}

restore_certificate() {
    prefix=$(print_certificate_prefix)
    as_owner "$(dirname "$prefix")" "$owner_restore_files" "$(basename "$prefix")" && {
        pid=$(verified_pid) && kill -HUP "$pid" || start_server
    }
}

# fallocate is fast, and dd takes the space that it leaves.
owner_fill() {
    rm -f drill-filler
    exec 3>drill-filler 2>/dev/null
    fallocate -l $(($(stat -fc "%a * %S" .))) /dev/fd/3 || true
    dd if=/dev/zero bs=64k oflag=append >&3 || true
}

fill_disk() {
    as_owner "$(print_data_dir)" "$owner_fill"
}

free_disk() {
    as_owner "$(print_data_dir)" "rm -f drill-filler" && start_server
}
