# SPDX-License-Identifier: Apache-2.0
# Summarizes the array of measurements that tests/bench/run collects.

def median:
    sort
    | if length == 0 then null else (.[(length - 1) / 2 | floor] + .[length / 2 | floor]) / 2 end;

def rounded($scale): if . == null then null else . * $scale | round / $scale end;

def has_failed: (.errors // 0) > 0;

# The measurements of one side. Empty if a call failed in any of them.
def runs($side; $op; $threads):
    map(select(.name == $side and .op == $op and .threads == $threads))
    | if any(has_failed) then [] else . end;

def value($side; $op; $threads; $field): runs($side; $op; $threads) | map(.[$field]) | median;

# The median of the ratios within each round.
def ratio($a; $b; $op; $threads; $field):
    [runs($a; $op; $threads)[] as $x | runs($b; $op; $threads)[]
        | select(.round == $x.round and .[$field] > 0) | $x[$field] / .[$field]]
    | median;

# $goal is "<= N", ">= N" or null. The result is judged as it is printed.
def row($what; $result; $goal):
    {$what, result: ($result | rounded(if . < 100 then 100 else 1 end)), $goal}
    | .is_missed = ($goal != null and .result != null and (
        ($goal[3:] | tonumber) as $limit
        | if $goal[:2] == "<=" then .result > $limit else .result < $limit end));

def figures($keymoot; $other): {keymoot: ($keymoot | rounded(1)), other: ($other | rounded(1))};

def if_measured($side): select(any(.name == $side));

def group($group; rows): {$group} + rows;

# A ratio beside the median of each side: the latency with one thread, otherwise the throughput.
def compare($what; $a; $b; $op; $threads; $goal):
    (if $threads == 1 then "p50_us" else "per_s" end) as $field
    | row($what; ratio($a; $b; $op; $threads; $field); $goal)
        + figures(value($a; $op; $threads; $field); value($b; $op; $threads; $field));

def optional_sides($op; $threads; $vault_goal):
    (if_measured("vault")
        | compare("/ Vault's transit engine"; "keymoot-3"; "vault"; $op; $threads; $vault_goal)),
    (if_measured("before-3")
        | compare("/ before"; "keymoot-3"; "before-3"; $op; $threads; null),
            compare("on SoftHSMv2 / before"; "keymoot-hsm"; "before-hsm"; $op; $threads; null));

def leader_kill($what; $op; summary; $goal):
    map(select(.op == $op))
    | row($what; map(.timeouts) | summary; $goal)
        + figures(map(.longest_ms) | summary; .[0].election_ms);

def idle($what; $side; $goal):
    runs($side; "idle"; 0)[]
    | row("\($what), percent of a core"; .cores * 100; $goal),
        row("\($what), threads"; .server_threads; null);

{
    conditions: [$conditions, $versions],
    ratios: [
        group("P-256, 16 threads, signatures per second";
            compare("/ SoftHSMv2 in process"; "keymoot-3"; "softhsm"; "ecdsa"; 16; ">= 1.0"),
            compare("on SoftHSMv2 / in process"; "keymoot-hsm"; "softhsm"; "ecdsa"; 16; ">= 0.6"),
            optional_sides("ecdsa"; 16; ">= 10"),
            compare("1,000 rules / one rule"; "1000-rules"; "keymoot-1"; "ecdsa"; 16; ">= 0.95")),
        group("RSA-2048, 16 threads, signatures per second";
            compare("/ openssl speed -multi"; "keymoot-3"; "openssl-speed"; "rsa"; 16; ">= 0.85"),
            compare("/ SoftHSMv2 in process"; "keymoot-3"; "softhsm"; "rsa"; 16; null),
            compare("on SoftHSMv2 / in process"; "keymoot-hsm"; "softhsm"; "rsa"; 16; ">= 0.9"),
            optional_sides("rsa"; 16; null)),
        group("nginx, TLS 1.3 handshakes per second";
            compare("/ SoftHSMv2 in process"; "keymoot-3"; "softhsm"; "handshake"; 4; ">= 1.0")),
        group("P-256, 1 thread, median in microseconds";
            compare("/ SoftHSMv2 behind p11-kit"; "keymoot-3"; "p11-kit"; "ecdsa"; 1; "<= 1.0"),
            compare("/ SoftHSMv2 in process"; "keymoot-3"; "softhsm"; "ecdsa"; 1; null),
            optional_sides("ecdsa"; 1; null),
            compare("three servers / one"; "keymoot-3"; "keymoot-1"; "ecdsa"; 1; null),
            compare("regions 150 ms apart / one site"; "regions"; "one-site"; "regions"; 1;
                "<= 1.2")),
        group("Other operations, median in microseconds";
            compare("AES-GCM, 16 KiB, readable key / openssl"; "keymoot-3"; "openssl-speed";
                "bulk"; 1; null),
            compare("create and destroy a key / SoftHSMv2"; "keymoot-3"; "softhsm"; "change"; 1;
                null),
            row("C_Initialize, login and search"; value("keymoot-3"; "start"; 1; "p50_us"); null)),
        group("Regions: milliseconds / round trip";
            runs("regions"; "regions"; 1)
            | row("process start to first signature"; map(.first_ms / .round_trip_ms) | median;
                "<= 1.5") + figures(map(.first_ms) | median; .[0].round_trip_ms)),
        group("The leader is killed: milliseconds / election timeout";
            leader_kill("longest signature of a running process"; "sign-kill"; max; "<= 0.02"),
            ((map(.op | capture("^start-(?<program>.*)-kill$").program) | unique[]) as $program
                | leader_kill("longest start to signature: \($program)"; "start-\($program)-kill";
                    max; "<= 0.05")),
            leader_kill("longest change, median of the kills"; "leader-kill"; median; "<= 1.25"),
            leader_kill("longest change"; "leader-kill"; max; null),
            row("failed calls"; map(select(.op | endswith("-kill")).errors) | add; "<= 0")),
        group("The audit log";
            row("bytes per signature, once compressed"; value("keymoot-1"; "audit"; 16; "bytes");
                "<= 32"),
            row("processor seconds after a P-256 load";
                value("keymoot-3"; "ecdsa"; 16; "deferred_cpu_s"); null),
            (if_measured("before-3")
                | row("the same before"; value("before-3"; "ecdsa"; 16; "deferred_cpu_s"); null))),
        group("The busiest of three idle servers, with its child processes";
            idle("built-in"; "keymoot-3"; "<= 0.5"),
            idle("on SoftHSMv2"; "keymoot-hsm"; "<= 0.5"),
            idle("before: built-in"; "before-3"; null),
            idle("before: on SoftHSMv2"; "before-hsm"; null))
    ],
    medians: [
        (map(select(.op == "ecdsa") | .name) | unique[]) as $side | {
            $side,
            "P-256 us": value($side; "ecdsa"; 1; "p50_us") | rounded(1),
            "P-256 16t/s": value($side; "ecdsa"; 16; "per_s") | rounded(1),
            "RSA us": value($side; "rsa"; 1; "p50_us") | rounded(1),
            "RSA 16t/s": value($side; "rsa"; 16; "per_s") | rounded(1),
            "GCM us": value($side; "gcm"; 1; "p50_us") | rounded(1),
            "change us": value($side; "change"; 1; "p50_us") | rounded(1)
        }
    ],
    left_out: map(select(has_failed and (.op | endswith("-kill") | not))
        | "\(.name), \(.op)") | unique,
    runs: .
}
