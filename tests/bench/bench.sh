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

# audit_bytes_per_signature SERVER_DIR: signs until the second segment of the server's audit log,
# which holds only signatures, has been compressed. Prints its size divided by its records.
audit_bytes_per_signature() {
    local segments=()

    for _ in $(seq 300); do
        "$bench" --module "$module" --token shared --pin "$PIN" --threads 16 --seconds 1 \
            >/dev/null 2>&1
        segments=("$1"/data/audit/*.jsonl.zst)
        [ ${#segments[@]} -lt 2 ] || break
    done

    jq -n "$(stat -c %s "${segments[1]}") / $(zstd -dc "${segments[1]}" | wc -l)"
}
