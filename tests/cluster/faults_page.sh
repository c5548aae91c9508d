# SPDX-License-Identifier: Apache-2.0
# Prints docs/faults.md from the rows of faults.def and their last results; what did not run this time keeps its result from the page that is there.
page=$here/../../docs/faults.md
results=${KEYMOOT_BUILD:-$here/../../build}/faults.results
[ -e "$results" ] || results=/dev/null
last_of() { # NAME: "how it was seen | last result" as the page has it
    awk -F'|' -v name="$1" '$1 == name {printf "%s | %s, %s: %s\n", $4, $2, $3, $5; exit}' "$results" | grep . ||
        sed -n "s/^| [^|]*|[^|]*|[^|]*| \`$1\` | \(.*\) |\$/\1/p" "$page" 2>/dev/null | grep . || echo "- | has not run"
}
cat <<END
# Faults

What is done to a running cluster, and what its programs notice. \`make check-faults\` makes this page: it runs each row
of [faults.def](../tests/cluster/faults.def) against three real servers in network namespaces, under load of every kind
from three processes, and writes down what it saw. \`make check-faults FAULTS="kill-leader loss-leader"\` runs those;
\`PAIRS=600\` runs two at a time for ten minutes more.

A row counts only if the load was running before and the fault was seen to bite. It holds if one sequential
token explains every call and answer (\`tests/cluster/explain.c\`), nothing acknowledged is lost or done twice, no key is
used after its destruction returned, all stores are equal in the end, and what stands under "expected" is true:
**serve**: no call fails and calls complete while the fault lasts; **heal**: calls may fail (their timeout
is 3 s), and everything returns by itself. What was done to files and is "without effect" left them as good as they were.

| fault | attacks | expected | test | how it was seen to bite | last result |
|---|---|---|---|---|---|
END
rows | while IFS='|' read -r name _ _ expected attacks what; do
    echo "| $what | $attacks | $expected | \`$name\` | $(last_of "$name") |"
done
