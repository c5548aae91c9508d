# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2154 # sourced by tests/system/cluster/faults
# Prints docs/internals/faults.md from faults.def and the latest results. A fault that did not run
# keeps its result from the existing page.
page=$here/../../../docs/internals/faults.md
results=${KEYMOOT_BUILD:-$here/../../../build}/faults.results
[ -e "$results" ] || results=/dev/null

# last_of NAME: prints the last column of that fault's row.
last_of() {
    awk -F'|' -v name="$1" '$1 == name {printf "%s, %s: %s\n", $2, $3, $5}' "$results" |
        tail -n 1 | grep . ||
        sed -n "s/^| \`$1\`: .*| \(.*\) |\$/\1/p" "$page" 2>/dev/null | grep . ||
        echo "has not run"
}
cat <<END
# Fault injection results

This page lists the faults that are injected into a running cluster, and their effect on
applications. \`make check-faults\` generates it. It injects each fault in
[faults.def](../../tests/system/cluster/faults.def) into three servers in network namespaces,
while three processes generate load. \`FAULTS="kill-leader loss-leader"\` selects faults, and
\`PAIRS=600\` also injects random pairs of faults for 600 seconds.

A test passes if all of the following are true:

- The load was running, and the fault took effect. \`faults.results\` in the build directory has
  the evidence.
- The history of calls and replies is linearizable (\`tests/system/cluster/check_history.c\`). No
  acknowledged change is lost or applied twice, and no key is used after its destruction
  returned. Only while a change has not returned may one server show it and another not.
- All servers have the same store in the end.
- The expectation is met. **serve**: no call fails, and calls complete during the fault. **heal**:
  calls may fail (their timeout is 3 s), and the cluster recovers without intervention.

| fault | expected | last result |
|---|---|---|
END
rows | while IFS='|' read -r name _ _ expected what _; do
    echo "| \`$name\`: $what | $expected | $(last_of "$name") |"
done
