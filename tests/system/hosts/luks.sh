# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2034,SC2154 # variables are shared with tests/system/hosts/run
# The recipe for PostgreSQL's volume in its guide and the reference. The volume is a file that is
# never mapped, so the kernel needs no device-mapper.
luks=$scratch/luks

needs_luks() {
    needs cryptsetup-bin cryptsetup
    needs systemd-cryptsetup systemd-cryptenroll
}

# luks_block NAME: prints a block of the recipe, with the test's names and paths.
luks_block() {
    SNIPPET_PAGE=$(page_with "$1" guides/postgresql-volume.md reference/databases.md) \
        snip "$1" DEVICE="$luks/volume" URI_ID=%01 |
        sed -E -e "s/shop\.pin/pin/; s/([ =])shop/\1shared/; s/disk-key/$luks_key/" \
            -e "s/--id 01/--id $luks_id/; s/id=%01/id=$(uri_bytes "$luks_id")/" \
            -e "s|/etc/keymoot|$luks/etc|; s|/usr/lib/keymoot/keymoot-pkcs11.so|$module|"
}

# luks_shell COMMANDS: runs them with the module as the only one that p11-kit knows. The variables
# PIN and PASSWORD answer systemd's prompts.
luks_shell() {
    # shellcheck disable=SC2016 # the inner shell expands them
    env -C "$luks" PATH="$bin:$PATH:/usr/sbin" KEYMOOT_CONF="$luks/etc/client.conf" PIN="$PIN" \
        KEYMOOT_PIN_FILE="$luks/etc/pin" unshare --mount bash -euo pipefail -c '
        mount --bind modules /usr/share/p11-kit/modules
        eval "$1"' bash "${1//--login/--login --pin env:PIN}"
}
luks_run() { luks_shell "$(luks_block "$@")"; }

# luks_create KEY ID: creates the key and a volume, and saves the recovery key in $luks/recovery.
luks_create() {
    luks_key=$1 luks_id=$2

    start_all_servers # a failed test may have left them stopped
    rm -rf "$luks" && mkdir -p "$luks/modules"
    make_app_dir "$luks/etc" root app
    snip keymoot.module >"$luks/modules/keymoot.module"
    truncate -s 32M "$luks/volume"

    luks_run luks-key.sh >/dev/null
    luks_run luks-certificate.sh >/dev/null
    echo temporary |
        luks_shell "$(luks_block luks-format.sh) --pbkdf pbkdf2 --pbkdf-force-iterations 1000"
    PASSWORD=temporary luks_run luks-enroll.sh >"$luks/recovery" 2>"$luks/log" ||
        fail_with_log "$luks/log" "enrolling failed"
}

# Runs the unit's command with the unit's environment and input, without creating the device.
luks_unlock() {
    local unit

    unit=$(luks_block unlock-pgdata.service)
    setting() { sed -n "s/^$1=//p" <<<"$unit"; }
    luks_shell "unset PIN; $(setting Environment) $(setting ExecStart) --test-passphrase" \
        <"$(setting StandardInput | sed 's/^file://')"
}

# Opens the volume with the passphrase on standard input.
luks_open() { luks_shell "cryptsetup open --disable-external-tokens --test-passphrase volume"; }

luks_slots() { luks_shell "systemd-cryptenroll volume" | awk 'NR > 1 {print $2}' | sort | xargs; }

luks_unlocks_with_the_cluster_and_the_recovery_key() {
    local leader
    needs_luks
    luks_create volume-1 a1
    [ "$(luks_slots)" = "pkcs11 recovery" ] || fail "the key slots are: $(luks_slots)"
    not luks_open <<<temporary || fail "the temporary passphrase still works"

    trap 'start_all_servers; apply_test_policy ""' EXIT
    apply_test_policy '  - {id: only-decrypt, who: client/app, forbid: [sign, verify, encrypt,
     wrap, unwrap, derive, create, modify, destroy, export, create-token]}'
    luks_unlock

    leader=$(current_leader)
    sed -i "s/^zone = .*/zone = $leader/" "$luks/etc/client.conf"
    cluster_kill "$scratch/c" "$leader" KILL
    luks_unlock
    cluster_start "$scratch/c" "$leader"

    apply_test_policy '  - {id: locked, who: client/app, forbid: [decrypt]}'
    not luks_unlock 2>"$luks/log" || fail "the volume opened against the policy"
    grep -q 'rule locked' "$luks/log" || fail_with_log "$luks/log" "the reason is missing"

    cluster_stop "$scratch/c"
    sed -i 's/^timeout_ms = .*/timeout_ms = 500/' "$luks/etc/client.conf"
    not luks_unlock 2>/dev/null || fail "the volume opened without the cluster"
    luks_open <"$luks/recovery"
}

luks_has_loaded_the_module() {
    local pid
    for pid in $(pgrep -x cryptsetup); do
        if [ "/proc/$pid/cwd" -ef "$luks" ] && grep -q keymoot-pkcs11 "/proc/$pid/maps"; then
            return
        fi
    done
    false
}

luks_waits_for_a_cluster_that_starts_later() {
    local unlocking
    needs_luks
    luks_create volume-2 a2

    trap start_all_servers EXIT
    cluster_stop "$scratch/c"
    luks_unlock 2>"$luks/log" &
    unlocking=$!
    wait_until luks_has_loaded_the_module

    start_all_servers
    wait $unlocking || fail_with_log "$luks/log" "unlocking did not wait for the cluster"
}

luks_unlocks_at_every_stage_of_a_rotation() {
    needs_luks
    luks_create volume-3 a3
    cp "$luks/volume" "$luks/old-volume"

    luks_run luks-rotate.sh
    luks_unlock

    luks_id=$(version_id "$luks_key" 2)
    luks_run luks-certificate.sh >/dev/null
    PASSWORD=$(cat "$luks/recovery") luks_run luks-enroll-again.sh
    [ "$(luks_slots)" = "pkcs11 recovery" ] || fail "the key slots are: $(luks_slots)"
    luks_unlock

    luks_run luks-promote.sh
    luks_unlock
    luks_open <"$luks/recovery"

    as_officer key revoke --token shared --label "$luks_key" --version 1 --yes
    luks_unlock
    mv "$luks/old-volume" "$luks/volume"
    not luks_unlock 2>/dev/null || fail "the old header opened without the old version"
}

luks_units_have_no_errors() {
    local units=$scratch/units mount=var-lib-postgresql.mount luks_key=none luks_id=00
    needs_luks

    mkdir -p "$units"
    luks_block unlock-pgdata.service >"$units/unlock-pgdata.service"
    luks_block fstab >"$scratch/fstab"
    SYSTEMD_FSTAB=$scratch/fstab /lib/systemd/system-generators/systemd-fstab-generator \
        "$units" "$units" "$units"
    grep -qx After=unlock-pgdata.service "$units/$mount"
    grep -qx Requires=unlock-pgdata.service "$units/$mount"

    SYSTEMD_UNIT_PATH=$units: systemd-analyze verify --man=no unlock-pgdata.service $mount \
        remote-fs.target >"$scratch/verify" 2>&1 || fail_with_log "$scratch/verify" "invalid units"
    ! grep -E 'pgdata|cycle' "$scratch/verify" || fail "systemd warns about the units"
}

tests_luks=(
    luks_unlocks_with_the_cluster_and_the_recovery_key
    luks_waits_for_a_cluster_that_starts_later
    luks_unlocks_at_every_stage_of_a_rotation
    luks_units_have_no_errors
)
