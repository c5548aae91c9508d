# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2154 # tests/support/lib.sh sets the variables
# Shared by the benchmarks. Source tests/support/lib.sh first.

# policy_with_rules N: prints a policy with N rules. The last one allows the benchmark. Of the
# others, half are for patterns and one in a hundred is for all clients.
policy_with_rules() {
    local i

    printf 'format: 1\nrules:\n'
    for ((i = 1; i < $1; i++)); do
        if ((i % 100 == 0)); then
            echo "- {id: r$i, who: client/*, forbid: [sign], token: team-$i}"
        elif ((i % 2 == 0)); then
            echo "- {id: r$i, who: client/team-$i-*, allow: [use], token: team-$i}"
        else
            echo "- {id: r$i, who: client/app-$i, allow: [sign], from: 192.0.2.0/24}"
        fi
    done
    echo "- {id: last, who: anyone, allow: all}"
}

# audit_bytes_per_signature CLUSTER_DIR: signs until the second segment of server a's audit log,
# which holds only signatures, has been compressed. Prints its size divided by its records.
# A segment has 16 MiB, unless a small AUDIT_QUOTA such as 16MiB makes it smaller.
audit_bytes_per_signature() {
    local dir=$1 segments=()

    has_two_segments() {
        segments=("$dir"/a/data/audit/*.jsonl.zst)
        [ ${#segments[@]} -ge 2 ]
    }

    if [ -n "${AUDIT_QUOTA:-}" ]; then
        { policy_with_rules 1 && echo "audit: {quota: $AUDIT_QUOTA}"; } >"$dir/policy.yaml"
        cluster_apply_policy "$dir" "$dir/policy.yaml" || return
    fi

    load_start ecdsa 16
    wait_timeout_s=600 wait_until has_two_segments || return
    load_stop || return
    jq -n "$(stat -c %s "${segments[1]}") / $(zstd -dc "${segments[1]}" | wc -l)"
}
