#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
# Tests the history checker: it accepts linearizable histories and names each kind of violation.
set -euo pipefail
checker=${KEYMOOT_BUILD:-$(dirname "$0")/../../../build}/tests/system/cluster/check_history
failed=0

# check WANTED WHAT: checks the history on standard input. WANTED is "linearizable" for a valid
# history, or else text that the checker must print.
check() {
    local out rc=0
    out=$("$checker" - 2>&1) || rc=$?
    if [[ $1 = linearizable && $rc = 0 || $1 != linearizable && $rc = 1 && $out == *"$1"* ]]; then
        echo "PASS $2"
    else
        echo "FAIL $2: $out"
        failed=1
    fi
}
violation="not linearizable"

check linearizable "overlapping writes may come in any order" <<'END'
d write 10 50 1 ok
d write 20 40 2 ok
d read 60 70 1 ok
END
check "d: $violation" "a write that was acknowledged is lost" <<'END'
d write 10 20 1 ok
d write 30 40 2 ok
d read 50 60 1 ok
END
check linearizable "a server may lag until a change has returned" <<'END'
d write 10 100 1 ok
d read 20 30 1 ok
d read 40 50 0 ok
k create 1 5 0 ok
k destroy 10 100 0 ok
k count 20 30 0 ok
k count 40 50 1 ok
END
check "after its replacement" "a write in progress does not excuse missing another" <<'END'
d write 10 100 1 ok
d write 20 30 2 ok
d read 40 50 0 ok
END
check "before it was written" "a lagging server shows no value that nobody wrote" <<'END'
d write 10 100 1 ok
d read 40 50 2 ok
END
check "d: $violation" "servers agree once all writes have returned" <<'END'
d write 10 50 1 ok
d write 20 40 2 ok
d read 60 70 1 ok
d read 80 90 2 ok
END
check "d: $violation" "a write that nobody has read excuses no lag" <<'END'
d write 1 2 9 unknown
d write 10 50 1 ok
d write 20 40 2 ok
d read 60 70 1 ok
d read 80 90 2 ok
d read 100 110 1 ok
END
check "k: $violation" "a destruction without a reply excuses lag for only one lease" <<'END'
k create 1 5 0 ok
k destroy 10 20 0 unknown
k count 30 40 0 ok
k count 900000000000 900000000001 1 ok
END
check linearizable "a server may lag after a destruction without a reply" <<'END'
k create 1 5 0 ok
k destroy 10 20 0 unknown
k count 30 40 0 ok
k count 50 60 1 ok
END
check "k: $violation" "a creation in progress excuses no empty search" <<'END'
k create 10 100 0 ok
k count 20 30 1 ok
k count 40 50 0 ok
END
check linearizable "a write without a reply may be done late" <<'END'
d write 10 20 1 unknown
d read 30 40 0 ok
d read 50 60 1 ok
END
check "after its replacement" "a write without a reply is not done twice" <<'END'
d write 10 20 1 unknown
d write 30 40 2 ok
d read 50 60 1 ok
d write 70 80 3 ok
d read 90 95 1 ok
END
check "after its replacement" "a write without a reply is not done again after a lease" <<'END'
d write 10 20 1 unknown
d read 50 60 1 ok
d write 70 80 3 ok
d read 900000000000 900000000001 1 ok
END
check linearizable "a key is created, used and destroyed" <<'END'
k count 0 5 0 ok
k create 10 20 0 ok
k count 30 40 1 ok
k use 35 45 0 ok
k destroy 50 60 0 ok
k count 70 80 0 ok
k use 70 80 0 refused
END
check "k: $violation" "a key was created twice" <<'END'
k create 10 20 0 ok
k count 30 40 2 ok
END
check "k: $violation" "an acknowledged key is lost" <<'END'
k create 10 20 0 ok
k count 30 40 0 ok
END
check "k: $violation" "a destroyed key comes back" <<'END'
k create 10 20 0 ok
k destroy 30 40 0 ok
k count 50 60 1 ok
END
check "used after its destruction" "a key is used after its destruction returned" <<'END'
k create 10 20 0 ok
k destroy 30 40 0 ok
k use 41 50 0 ok
END
check linearizable "a key is used while it is being destroyed" <<'END'
k create 10 20 0 ok
k destroy 30 40 0 ok
k use 39 50 0 ok
k use 31 32 0 refused
END
check "refused before its destruction" "an existing key is refused" <<'END'
k create 10 20 0 ok
k use 21 25 0 refused
k destroy 30 40 0 ok
END
guesses() {
    local i
    for i in $(seq "$1"); do echo "p wrong_pin $((i * 10)) $((i * 10 + 5)) 0 ok"; done
}
check linearizable "nine wrong PINs, then it is locked" < <(
    guesses 9
    echo "p wrong_pin 200 205 1 ok"
    echo "p locked 200 205 0 ok"
    echo "p reset_pin 210 215 0 ok"
    echo "p wrong_pin 220 225 0 ok"
)
check "p: $violation" "a PIN counter went back" < <(guesses 10)
check "p: $violation" "a wrong PIN was counted twice" < <(
    guesses 8
    echo "p wrong_pin 200 205 1 ok"
    echo "p locked 200 205 0 ok"
)
check linearizable "a counted PIN is retried after the lock" < <(
    guesses 8
    echo "p wrong_pin 1 300 1 ok"
    echo "p locked 1 300 0 ok"
    echo "p wrong_pin 200 205 1 ok"
    echo "p locked 200 205 0 ok"
)
outage() { for _ in {1..400}; do echo "p wrong_pin 1 2 0 unknown"; done; }
check linearizable "few of an outage's wrong PINs were counted" < <(
    outage
    guesses 8
    echo "p wrong_pin 200 205 1 ok"
    echo "p locked 200 205 0 ok"
)
check "p: $violation" "an outage does not excuse a PIN counter that went back" < <(
    outage
    guesses 10
)
check linearizable "objects are checked independently" <<'END'
a write 10 20 1 ok
b read 30 40 0 ok
END
exit $failed
