# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2154 # sourced by tests/system/cluster/faults
# The kinds of faults. Each kind has these functions, which take VICTIM ARGUMENT...:
#
#   KIND_ready    prepares the fault before the load starts (optional)
#   KIND_on       injects the fault
#   KIND_seen     prints evidence that it took effect, or fails
#   KIND_off      ends the fault
#   KIND_cleanup  runs after the load has ended (optional)
#
# $c is the cluster's directory, and `ns NAME` prints a server's network namespace.

# logged SERVERS REGEX: prints the matching log lines since the fault began. SERVERS may be "*".
logged() {
    # shellcheck disable=SC2086 # a pattern
    awk -v since="$injected_at" '$1 >= since' "$c"/$1/log | grep -E "$2" | cut -d' ' -f3- | tr '|' ,
}

kill_on() { cluster_kill "$c" "$1" "$2"; }
kill_seen() { ! cluster_is_up "$c" "$1" && echo "process gone"; }
kill_off() { cluster_start "$c" "$1"; }

pause_on() { kill -STOP "$(cluster_pid "$c" "$1")"; }
pause_seen() {
    grep -q '^State:.T' "/proc/$(cluster_pid "$c" "$1")/status" && echo "process state T"
}
pause_off() { kill -CONT "$(cluster_pid "$c" "$1")"; }

# net input|output|both STATEMENT...: an nftables rule in the victim's namespace. @servers and
# @clients stand for their addresses, and @addr for the remote end (saddr or daddr).
net_on() {
    local victim=$1 way=$2 chain words
    shift 2
    for chain in input output; do
        [ "$way" = both ] || [ "$way" = $chain ] || continue
        words=$(echo "$*" | sed -e "s/@servers/$net.1-$net.9/; s/@clients/$net.100/" \
            -e "s/@addr/$([ $chain = input ] && echo saddr || echo daddr)/" \
            -e 's/\(drop\|reject\)/counter \1/')
        echo "table inet fault { chain $chain { type filter hook $chain priority 0; $words
}; }"
    done >"$scratch/nft.$victim"
    ip netns exec "$(ns "$victim")" nft -f "$scratch/nft.$victim"
}
net_seen() {
    local n
    n=$(ip netns exec "$(ns "$1")" nft list ruleset |
        sed -n 's/.*counter packets \([0-9]*\).*/\1/p' | awk '{n += $1} END {print n + 0}')
    [ "$n" -gt 0 ] && echo "$n packets hit"
}
net_off() { ip netns exec "$(ns "$1")" nft flush ruleset; }

# hangup: the kernel repeatedly destroys all TCP connections of the victim.
hangup_on() {
    : >"$scratch/hangup.$1"
    while sleep 0.1; do
        ip netns exec "$(ns "$1")" ss -HKt state established >>"$scratch/hangup.$1" 2>/dev/null
    done &
    echo $! >"$scratch/hangup.$1.pid"
}
hangup_seen() {
    [ -s "$scratch/hangup.$1" ] && echo "$(wc -l <"$scratch/hangup.$1") connections reset"
}
hangup_off() { kill "$(cat "$scratch/hangup.$1.pid")"; }

rate_on() {
    ip netns exec "$(ns "$1")" tc qdisc add dev eth0 root tbf rate "$2" burst 8kb latency 50ms
}
rate_seen() {
    local n
    n=$(ip netns exec "$(ns "$1")" tc -s qdisc show dev eth0 |
        sed -n 's/.*overlimits \([0-9]*\).*/\1/p')
    [ "${n:-0}" -gt 0 ] && echo "$n packets held back"
}
rate_off() { ip netns exec "$(ns "$1")" tc qdisc del dev eth0 root; }

# host CALL EFFECT EVERY [FILE]: a fault in a system call. fault_injector.c is preloaded into every
# server.

# host_configure VICTIM TEXT: fault_injector.c rereads its control file when the leading number
# changes.
host_configure() {
    host_generation=$((${host_generation:-0} + 1))
    {
        printf '%08d %s\n' $((10#$(date +%N) % 90000000 + host_generation)) "$2"
        head -c 200 /dev/zero
    } | dd of="$c/$1/fault_injector" conv=notrunc status=none
}
host_on() {
    local victim=$1
    shift
    host_configure "$victim" "$*"
}
host_seen() {
    local n
    n=$(tail -c +2049 "$c/$1/fault_injector" | tr -d '\0' | sed -n 1p)
    [ "${n:-0}" -gt 0 ] && echo "$n calls hit$(cluster_is_up "$c" "$1" ||
        echo ", $(last_error "$1")")"
}
host_off() {
    host_configure "$1" none
    head -c 2048 /dev/zero | dd of="$c/$1/fault_injector" bs=2048 seek=1 conv=notrunc status=none
    cluster_start "$c" "$1"
}

# wire SETTING...: puts a faulty link (link_emulator.c) between the victim and the switch.
wire_on() {
    local victim=$1
    shift
    in_switch ip link add "far-$victim" type veth peer name "near-$victim"
    in_switch ip link set "to-$victim" nomaster
    in_switch ip link set "far-$victim" up
    in_switch ip link set "near-$victim" master br0 up
    in_switch "$build/tests/system/cluster/link_emulator" "to-$victim" "far-$victim" "$@" \
        >"$scratch/wire.$victim" &
    echo $! >"$scratch/wire.$victim.pid"
}
wire_seen() {
    local n
    n=$(tail -1 "$scratch/wire.$1")
    [ "${n:-0}" -gt 0 ] && echo "$n packets affected"
}
wire_off() {
    kill "$(cat "$scratch/wire.$1.pid")"
    in_switch ip link del "near-$1"
    in_switch ip link set "to-$1" master br0
}

# flap UP_SECONDS DOWN_SECONDS: the victim's link goes up and down.
flap_on() {
    local victim=$1 on=$2 off=$3
    : >"$scratch/flap.$victim"
    while in_switch ip link set "to-$victim" down; do
        echo >>"$scratch/flap.$victim"
        sleep "$off"
        in_switch ip link set "to-$victim" up
        sleep "$on"
    done &
    echo $! >"$scratch/flap.$victim.pid"
}
flap_seen() { [ -s "$scratch/flap.$1" ] && echo "link down $(wc -l <"$scratch/flap.$1") times"; }
flap_off() {
    kill "$(cat "$scratch/flap.$1.pid")"
    wait "$(cat "$scratch/flap.$1.pid")" 2>/dev/null || true
    in_switch ip link set "to-$1" up
}

# starve RUN SLEEP: the victim runs for so many seconds, then does not.
starve_on() {
    local pid
    pid=$(cluster_pid "$c" "$1")
    : >"$scratch/starve.$1"
    while kill -STOP "$pid" && echo >>"$scratch/starve.$1"; do
        sleep "$3"
        kill -CONT "$pid"
        sleep "$2"
    done 2>/dev/null &
    echo $! >"$scratch/starve.$1.pid"
}
starve_seen() {
    [ -s "$scratch/starve.$1" ] && echo "stopped $(wc -l <"$scratch/starve.$1") times"
}
starve_off() {
    kill "$(cat "$scratch/starve.$1.pid")"
    wait "$(cat "$scratch/starve.$1.pid")" 2>/dev/null || true
    kill -CONT "$(cluster_pid "$c" "$1")"
}

# limit nofile|data: limits the process to two connections, or to its current memory. Idle clients
# do not reconnect, so the limit is one that the links to the other servers reach by themselves.
limit_on() {
    local pid now connections
    pid=$(cluster_pid "$c" "$1")
    case $2 in
    nofile)
        connections=$(ip netns exec "$(ns "$1")" ss -Ht state established | wc -l)
        now=$(($(count_descriptors "$pid") - connections + 2))
        ;;
    data)
        now=$(($(awk '/^VmData/ {print $2}' "/proc/$pid/status") * 1024))
        touch "$c/$1/memory-is-limited"
        ;;
    esac
    prlimit --pid "$pid" "--$2=$now"
    # Clients reconnect, which needs more resources.
    ip netns exec "$(ns "$1")" ss -HKt state established >/dev/null
}
has_descriptors() { [ "$(count_descriptors "$1")" -ge "$2" ]; }
limit_seen() {
    local pid limit used
    pid=$(cluster_pid "$c" "$1") || {
        last_error "$1"
        return
    }
    case $2 in
    nofile)
        limit=$(awk '/^Max open files/ {print $4}' "/proc/$pid/limits")
        # The wait is short, because the other fault of a pair may have restarted the server.
        wait_timeout_s=10 wait_until has_descriptors "$pid" $((limit - 1)) 2>/dev/null &&
            echo "all $limit descriptors in use"
        ;;
    data)
        limit=$(awk '/^Max data size/ {print $4}' "/proc/$pid/limits")
        used=$(($(awk '/^VmData/ {print $2}' "/proc/$pid/status") * 1024))
        [ "$used" -ge $((limit - 1048576)) ] && echo "all $((limit / 1048576)) MiB in use"
        ;;
    esac
}
limit_off() {
    cluster_kill "$c" "$1" KILL
    cluster_start "$c" "$1"
}

# host_start CALL EFFECT EVERY [FILE]: the disk fails while the server starts.
host_start_on() {
    host_on "$@"
    cluster_kill "$c" "$1" KILL
    cluster_start "$c" "$1"
}
host_start_seen() { host_seen "$@"; }
host_start_off() { host_off "$@"; }

# clock EFFECT: changes CLOCK_BOOTTIME and CLOCK_MONOTONIC of one server. They must never go back,
# so ending the fault restarts the server.
clock_on() { host_configure "$1" "boot $2 1"; }
clock_seen() { host_seen "$@"; }
clock_off() {
    cluster_kill "$c" "$1" KILL
    host_off "$@"
}

# disk power|abort|fill: the victim's data directory is on its own loop-mounted file system.
disk_ready() {
    local data=$c/$1/data
    cluster_kill "$c" "$1" TERM
    truncate -s 256M "$c/$1/disk"
    mkfs.ext4 -q -E lazy_itable_init=0 "$c/$1/disk"
    mv "$data" "$c/$1/kept"
    mkdir -m 700 "$data"
    mount -o loop,commit=300 "$c/$1/disk" "$data"
    cp -a "$c/$1/kept/." "$data"
    rm -rf "$c/$1/kept"
    sync -f "$data"
    cluster_start "$c" "$1"
}
disk_on() {
    local data=$c/$1/data
    case $2 in
    power) # only what has reached the disk survives
        kill -STOP "$(cluster_pid "$c" "$1")"
        cp --sparse=always "$c/$1/disk" "$c/$1/disk.left"
        cluster_kill "$c" "$1" KILL
        ;;
    abort) mount -o remount,abort "$data" ;;
    fill) wait_until fill_disk "$1" || true ;;
    esac
}

# Succeeds if the server has paused. It first frees its reserve file, so the caller repeats this.
fill_disk() {
    dd if=/dev/zero bs=4k >>"$c/$1/data/filler" 2>/dev/null || true
    [ -n "$(disk_seen "$1" fill)" ]
}
disk_seen() {
    case $2 in
    power)
        ! cluster_is_up "$c" "$1" && echo "$(du -k "$c/$1/disk.left" | cut -f1) KiB were on disk"
        ;;
    abort) ! cluster_is_up "$c" "$1" && last_error "$1" ;;
    fill) logged "$1" "no space left on the disk" | tail -1 ;;
    esac
}
disk_off() {
    local data=$c/$1/data
    rm -f "$data/filler"
    [ "$2" != fill ] || return 0 # the server recovers without a restart
    cluster_kill "$c" "$1" KILL
    case $2 in
    power | abort) # mounting replays the journal
        umount "$data"
        [ "$2" = abort ] || mv "$c/$1/disk.left" "$c/$1/disk"
        mount -o loop "$c/$1/disk" "$data"
        ;;
    esac
    cluster_start "$c" "$1"
}
disk_cleanup() {
    local data=$c/$1/data
    cluster_kill "$c" "$1" TERM
    cp -a "$data" "$c/$1/kept"
    rm -rf "$c/$1/kept/lost+found"
    umount "$data"
    rmdir "$data"
    mv "$c/$1/kept" "$data"
    rm -f "$c/$1/disk"
    cluster_start "$c" "$1"
}

# files DAMAGE [FILE]: kills the victim, damages its files and restarts it. It must either refuse to
# start and name the damage, or end with the same store as the others.
files_ready() {
    case $2 in older | reverted) ;; *) return 0 ;; esac
    cluster_kill "$c" "$1" TERM
    rm -rf "$c/$1/older"
    mkdir "$c/$1/older"
    cp -a "$c/$1/data" "$c/$1/data-mark" "$c/$1/older"
    cluster_start "$c" "$1"
}
files_on() {
    local data=$c/$1/data file=$c/$1/data/${3:-raft/raft.db} i
    cluster_kill "$c" "$1" KILL
    [ -e "$file" ] || {
        fail "there is no $file"
        return
    }
    case $2 in
    flip) for i in $(seq 32); do flip_bit "$file" $((RANDOM * 32768 + RANDOM)); done ;;
    flip-newest) flip_bit "$file" $(($(wal_end "$file") - 65536)) ;; # a completed write
    flip-slots) for i in 0 4096; do flip_bit "$file" $((i + RANDOM % 72)); done ;;
    zero)
        dd if=/dev/zero of="$file" bs=4096 seek=$(($(stat -c %s "$file") / 8192)) count=1 \
            conv=notrunc status=none
        ;;
    cut) truncate -s $(($(stat -c %s "$file") * 3 / 4)) "$file" ;;
    empty) : >"$file" ;;
    missing) rm "$file" ;;
    older) rm -rf "$data" && mv "$c/$1/older/data" "$data" ;;
    reverted) rm -rf "$data" "$data-mark" && mv "$c/$1"/older/{data,data-mark} "$c/$1" ;;
    foreign)
        cp "$c/$(cluster_names "$c" | grep -v "$1" | sed -n 1p)/data/${3:-raft/raft.db}" "$file"
        ;;
    esac
    cluster_start "$c" "$1"
}

# wal_end FILE: prints the offset after the newest frame. Later frames are stale: their salt
# differs.
wal_end() {
    local frame=$((24 + 16#$(od -An -tx1 -j 8 -N 4 "$1" | tr -d ' '))) at=32 salt
    salt=$(od -An -tx1 -j 16 -N 8 "$1")
    while [ "$(od -An -tx1 -j $((at + 8)) -N 8 "$1" 2>/dev/null)" = "$salt" ]; do
        at=$((at + frame))
    done
    echo $at
}

# flip_bit FILE NUMBER: flips a bit of the byte at that offset, modulo the file's size.
flip_bit() {
    local at=$(($2 % $(stat -c %s "$1"))) byte
    byte=$(od -An -tu1 -j "$at" -N 1 "$1")
    printf %b "\\x$(printf %x $((byte ^ 1 << $2 % 8)))" |
        dd of="$1" bs=1 seek="$at" conv=notrunc status=none
}
# Prints nothing while the server is still checking its files.
files_seen() {
    if ! cluster_is_up "$c" "$1"; then
        echo "refused: $(last_error "$1")"
    elif [ "$(member "$1" serving)" = true ]; then
        echo "without effect" # the stores are compared at the end of the round
    fi
}
# A server that refuses its files is rebuilt from the others, under a new id.
files_off() {
    local id new other
    ! cluster_is_up "$c" "$1" || return 0
    id=$(sed -n 's/^id = //p' "$c/$1/server.conf")
    new=$(($(cat "$c/ids" 2>/dev/null || echo 100) + 1))
    echo "$new" >"$c/ids"
    "$bin/keymoot" cluster remove --yes --config "$c/operator.conf" --id "$id" >/dev/null
    "$bin/keymoot" pki issue "server/$1" --ca-dir "$c/pki" --force >/dev/null
    rm -rf "$c/$1/data"
    sed -i "s/^id = .*/id = $new/; /^[0-9]* = $1 /d" "$c/$1/server.conf"

    # The next server that is rebuilt must know the current ids.
    for other in $(cluster_names "$c" | grep -v "$1"); do
        sed -i "s/^[0-9]* = $1 /$new = $1 /" "$c/$other/server.conf"
    done
    "$bin/keymoot" cluster init --join --server-config "$c/$1/server.conf" >/dev/null
    cluster_start "$c" "$1"
    "$bin/keymoot" cluster add --config "$c/operator.conf" --id "$new" --name "$1" --zone "$1" \
        --address "$(sed -n 's/^address = //p' "$c/$1/server.conf")" \
        --peer "$(sed -n 's/^peer_address = //p' "$c/$1/server.conf")" >/dev/null

    # The next fault may hit another voter, so this server must be a voter by then.
    wait_member "$1" role voter
}

# hsm hang|gone: stops the victim's HSM process, or removes its token.
hsm_on() {
    local pid
    case $2 in
    hang)
        pid=$(monitor_pid "$c" "$1")
        while pkill -STOP -x keymoot-hsm -P "$pid" || true; do sleep 0.1; done &
        echo $! >"$scratch/hsm.$1.pid"
        ;;
    gone) mv "$c/$1/hsm/tokens" "$c/$1/hsm/away" ;;
    esac
}
hsm_seen() { logged "$1" "the HSM .* is " | grep -v "in use" | tail -1; }
hsm_off() {
    case $2 in
    hang)
        kill "$(cat "$scratch/hsm.$1.pid")"
        pkill -CONT -P "$(monitor_pid "$c" "$1")" || true
        ;;
    gone) mv "$c/$1/hsm/away" "$c/$1/hsm/tokens" ;;
    esac
}

# cert expired|ends|foreign|renewed: replaces the server's certificate. With "ends", the new one
# expires three seconds later.
cert_on() {
    local pki=$c/pki n_reloads
    cp "$pki/$1.crt" "$scratch/$1.crt.kept"
    cp "$pki/$1.key" "$scratch/$1.key.kept"
    case $2 in
    ends)
        issue_expired server "$1" "$(date -u -d '3 seconds' +%Y%m%d%H%M%SZ)" &&
            mv "$scratch/$1.crt" "$scratch/$1.key" "$pki"
        ;;
    expired) issue_expired server "$1" && mv "$scratch/$1.crt" "$scratch/$1.key" "$pki" ;;
    foreign)
        [ -d "$scratch/pki2" ] ||
            "$bin/keymoot" pki init quickstart --ca-dir "$scratch/pki2" >/dev/null
        "$bin/keymoot" pki issue "server/$1" --ca-dir "$scratch/pki2" --out "$pki/$1" \
            --force >/dev/null
        ;;
    renewed) "$bin/keymoot" pki issue "server/$1" --ca-dir "$pki" --force >/dev/null ;;
    esac
    case $2 in
    renewed | ends)
        n_reloads=$(log_count "$1" "reloaded the certificates")
        kill -HUP "$(cluster_pid "$c" "$1")"
        if [ "$2" = ends ]; then
            # Reset the established connections, which still use the old certificate. In a pair,
            # the other fault may prevent the reload, so the wait ends when the certificate does.
            wait_timeout_s=3 wait_log_count "$1" "reloaded the certificates" "$n_reloads" \
                2>/dev/null || true
            ip netns exec "$(ns "$1")" ss -HKt state established >/dev/null
        fi
        ;;
    *)
        cluster_kill "$c" "$1" KILL
        cluster_start "$c" "$1"
        ;;
    esac
}
cert_seen() {
    case $2 in
    renewed) logged "$1" "reloaded the certificates" | tail -1 ;;
    *) logged "*" "handshake failed.*(expired|unknown ca)" | tail -1 ;;
    esac
}
cert_off() {
    [ "$2" != renewed ] || return 0
    mv "$scratch/$1.crt.kept" "$c/pki/$1.crt"
    mv "$scratch/$1.key.kept" "$c/pki/$1.key"
    cluster_kill "$c" "$1" KILL
    cluster_start "$c" "$1"
}
