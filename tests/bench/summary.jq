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

def row($what; $result; $goal): {$what, result: ($result | rounded(100)), $goal};

map(select(.op == "leader-kill")) as $kills
| map(select(.op == "sign-kill")) as $signing
| {
    ratios: [
        row("P-256, 1 thread, p50: keymoot / SoftHSMv2 behind p11-kit";
            ratio("keymoot-3"; "p11-kit"; "ecdsa"; 1; "p50_us"); "<= 1.0"),
        row("P-256, 1 thread, p50: keymoot / SoftHSMv2 in process";
            ratio("keymoot-3"; "softhsm"; "ecdsa"; 1; "p50_us"); "-"),
        row("P-256, 16 threads, throughput: keymoot / SoftHSMv2 in process";
            ratio("keymoot-3"; "softhsm"; "ecdsa"; 16; "per_s"); ">= 1.2"),
        row("RSA-2048, 16 threads, throughput: keymoot / openssl speed -multi";
            ratio("keymoot-3"; "openssl-speed"; "rsa"; 16; "per_s"); ">= 0.8"),
        row("RSA-2048, 16 threads, throughput: keymoot / SoftHSMv2 in process";
            ratio("keymoot-3"; "softhsm"; "rsa"; 16; "per_s"); "-"),
        row("RSA-2048, 16 threads: servers backed by SoftHSMv2 / in process";
            ratio("keymoot-hsm"; "softhsm"; "rsa"; 16; "per_s"); ">= 0.85"),
        row("P-256, 16 threads: servers backed by SoftHSMv2 / in process";
            ratio("keymoot-hsm"; "softhsm"; "ecdsa"; 16; "per_s"); ">= 0.6"),
        row("P-256, 16 threads, throughput: policy of 1,000 rules / of one rule";
            ratio("1000-rules"; "one-rule"; "ecdsa"; 16; "per_s"); ">= 0.95"),
        row("nginx TLS 1.3 handshakes: keymoot / SoftHSMv2";
            ratio("keymoot-3"; "softhsm"; "handshake"; 4; "per_s"); ">= 0.9"),
        row("AES-256-GCM, 16 KiB, readable session key, p50: openssl speed / keymoot";
            ratio("openssl-speed"; "keymoot-3"; "bulk"; 1; "p50_us"); "-"),
        row("P-256, 1 thread, p50: one server / three servers";
            ratio("keymoot-1"; "keymoot-3"; "ecdsa"; 1; "p50_us"); "-"),
        row("create and destroy an AES key, p50: keymoot / SoftHSMv2";
            ratio("keymoot-3"; "softhsm"; "change"; 1; "p50_us"); "-"),
        row("C_Initialize, login and search, p50 in microseconds";
            value("keymoot-3"; "start"; 1; "p50_us") | rounded(1); "-"),
        row("audit bytes per signature, once compressed";
            value("keymoot-1"; "audit"; 16; "bytes") | rounded(1); "<= 64"),
        row("P-256, p50: regions 150 ms apart / one site";
            ratio("regions"; "one-site"; "regions"; 1; "p50_us"); "<= 1.2"),
        row("process start to first signature, in round trips between regions";
            runs("regions"; "regions"; 1) | map(.first_ms / .round_trip_ms) | median; "<= 1.5"),
        row("longest signature when the leader is killed / election timeout: maximum";
            $signing | map(.timeouts) | max; "<= 0.1"),
        row("the same: failed calls"; $signing | map(.errors) | add; "0"),
        row("longest change when the leader is killed / election timeout: median";
            $kills | map(.timeouts) | median; "<= 1.5"),
        row("the same: maximum"; $kills | map(.timeouts) | max; "-"),
        row("the same: failed calls"; $kills | map(.errors) | add; "0")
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
