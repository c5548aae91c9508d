# SPDX-License-Identifier: Apache-2.0
"""What `make bench` measures. Each section has a new cluster, and its rows run in order."""

import dataclasses
import os
from dataclasses import dataclass

from fixture.agent import encode

from .contents import AuditRecords, Exported, Made, Objects, Posted
from .kmip_work import Kmip, KmipKeys
from .settings import LOAD_S, both_sizes
from .sides import Follower, Keymoot, Leader, OnHsm, P11Kit, PyKmip, SoftHsm, Vault, tool
from .work import Call, Command, Connections, Idle, KeyPage, Rate, Request, Threads, Work

KIB, MIB = 1 << 10, 1 << 20


@dataclass(frozen=True)
class Metric:
    name: str
    title: str
    is_more_better: bool = False


RATE = Metric("per_s", "per second", is_more_better=True)
ELAPSED = Metric("elapsed_s", "elapsed time")
CPU = Metric("cpu_s", "processor time, with servers")
PERCENT = Metric("percent", "percent of a core")
TRIPS = Metric("trips", "round trips")


@dataclass
class Versus:
    """The ratio of `subject` to `peer`. Without a peer, the goal is for the subject's figure."""

    peer: type = None
    goal: float = None
    work: Work = None  # the peer's, if it differs
    subject: type = Keymoot


class Row:
    def __init__(self, title, work, metric, *comparisons, trips=None, link_ms=0, is_once=False):
        """`trips` is the goal for the round trips, which are counted on links with a round trip of
        `link_ms`. With `is_once`, the row has only one round."""
        self.title = title
        self.work = work
        self.metric = metric
        self.comparisons = comparisons or (Versus(),)
        self.trips = trips
        self.link_ms = link_ms
        self.is_once = is_once


def bytes_text(size):
    units = (("GiB", 1 << 30), ("MiB", MIB), ("KiB", KIB), ("B", 1))
    return next(f"{size / unit:.3g} {name}" for name, unit in units if size >= unit)


Openssl, Age, Zstdgrep = map(tool, ("openssl", "age", "zstdgrep"))

# --- Requests to Vault's API ---

INPUT = encode(bytes(32))
SECRET = {"data": {"user": "shop", "password": 32 * "0"}}
API = (
    Posted("transit/keys/ecdsa", {"type": "ecdsa-p256"}),
    Posted("transit/keys/aes", {"type": "aes256-gcm96"}),
    Posted("transit/keys/hmac", {"type": "hmac", "key_size": 32}),
    Posted("transit/keys/rotated", {"type": "aes256-gcm96"}),
    Posted("secret/data/few/one", SECRET),
)


def request(*arguments, given=(), **options):
    return Request(*arguments, given=(*API, *given), **options)


SIGN = request("POST transit/sign/ecdsa", {"input": INPUT})
VERIFY = request("POST transit/verify/ecdsa", SIGN.body, takes=(SIGN, "signature"))
ENCRYPT = request("POST transit/encrypt/aes", {"plaintext": INPUT})
DECRYPT = request("POST transit/decrypt/aes", takes=(ENCRYPT, "ciphertext"))
ROTATE = request("POST transit/keys/rotated/rotate")
READ = request("GET secret/data/few/one")
WRITE = request("POST secret/data/new/{}", SECRET)
RSA_SIGN = Request(
    "POST transit/sign/rsa",
    SIGN.body | {"signature_algorithm": "pkcs1v15"},
    given=(Posted("transit/keys/rsa", {"type": "rsa-2048"}),),
)


def secrets(count):
    return Posted("secret/data/many/{}", SECRET, count)


# --- The sections ---


def signing():
    speed = f"openssl speed -mr -elapsed -seconds $DURATION -multi {len(os.sched_getaffinity(0))}"
    rsa_speed = Rate(f"{speed} rsa2048", r"^\+F2:\d+:2048:([\d.]+)")
    handshakes = Rate(
        '"$SOURCE/tests/bench/handshakes"',
        r"^([\d.]+) per second",
        given=(Exported("key-uri.pem", "keymoot key uri bench-ecdsa --pem"),),
        programs=("/usr/sbin/nginx",),
    )

    yield Row(
        "P-256, 16 threads",
        Threads("ecdsa"),
        RATE,
        Versus(SoftHsm, 0.65, subject=OnHsm),
        Versus(SoftHsm, 1.5),
        Versus(Vault, 15, Connections(SIGN, 16)),
        Versus(P11Kit),
    )
    yield Row(
        "RSA-2048, 16 threads",
        Threads("rsa", deferred_s=LOAD_S / 5),
        RATE,
        Versus(SoftHsm, 0.9, subject=OnHsm),
        Versus(SoftHsm),
        Versus(Openssl, 0.9, rsa_speed),
        Versus(Vault, work=Connections(RSA_SIGN, 16)),
        Versus(P11Kit),
    )
    yield Row("nginx, TLS 1.3 handshakes", handshakes, RATE, Versus(SoftHsm, 1))
    yield Row(
        "P-256, 1 thread",
        Call("ecdsa", LOAD_S / 3),
        ELAPSED,
        Versus(P11Kit, subject=OnHsm),
        Versus(P11Kit, 0.8),
        Versus(SoftHsm),
        Versus(Vault, work=SIGN),
    )

    # A server must become idle again after a load.
    servers = Versus(goal=0.7), Versus(goal=0.7, subject=OnHsm)
    yield Row("the busiest idle server", Idle(), PERCENT, *servers, is_once=True)


# The title, in which {} stands for the size; the operation; the sizes; the goal.
CALLS = [
    ("sign, P-256", "ecdsa"),
    ("sign, P-384", "p384"),
    ("sign, Ed25519", "ed25519"),
    ("sign, RSA-2048", "rsa"),
    ("sign {}, RSA-PSS", "pss", (100 * KIB, MIB)),
    ("verify, P-256", "ecdsa-verify"),
    ("verify, RSA-2048", "rsa-verify"),
    ("decrypt, RSA-OAEP", "oaep-decrypt"),
    ("HMAC {}", "hmac", (64, 100 * KIB, MIB)),
    ("HMAC {}, parts of 64 B", "hmac --part=64", (64 * KIB,)),
    ("CMAC {}", "cmac", (64, 640)),
    ("GCM {}", "gcm", (64, 640, 100 * KIB, MIB)),
    ("GCM {}, parts of 4 KiB", "gcm --part=4096", (MIB,)),
    ("GCM {}, decrypt", "gcm-decrypt", (64, MIB)),
    ("CBC {}", "cbc", (100 * KIB, MIB)),
    ("CBC {}, parts of 64 B", "cbc --part=64", (6400, 64000)),
    ("CBC {}, parts of 4 KiB", "cbc --part=4096", (MIB,)),
    ("readable key: GCM {}", "gcm --readable", (64, 640), 2),
    ("readable key: GCM {}", "gcm --readable", (MIB,)),
    ("readable key: CBC {} in 64 B", "cbc --readable --part=64", (6400, 64000), 2),
    ("readable key: HMAC {}", "hmac --readable", (64, 640), 2),
    ("random {}", "random", (32, 320, MIB), 2),
    ("SHA-256 {}", "digest", (64, MIB)),
    ("generate an AES session key", "generate-aes"),
    ("generate a P-256 session pair", "generate-pair"),
    ("import a key, encrypt 64 B", "import"),
    ("wrap", "wrap"),
    ("unwrap", "unwrap"),
    ("ECDH, and read the secret", "ecdh"),
    ("find a key by its label", "find"),
    ("read a label", "read-label"),
    ("open and close a session", "session"),
    ("log out and in", "login"),
    ("initialize, log in, find", "start"),
    ("set a label", "set-label"),
    ("create and destroy a token key", "change"),
]


def module():
    def rows(title, operation, sizes=(0,), goal=None):
        for size in sizes:
            text = title.format(size and bytes_text(size))
            yield Row(text, Call(f"{operation} --size={size}"), CPU, Versus(SoftHsm, goal))

    for call in CALLS:
        yield from rows(*call)

    long_call = Call(f"gcm --size={16 * MIB}")
    yield Row("GCM 16 MiB", long_call, CPU, Versus(SoftHsm), trips=10, link_ms=10)


PKCS11_TOOL = 'pkcs11-tool --module "$MODULE" --token-label shared --login --pin "$KEYMOOT_PIN"'
P11TOOL = 'p11tool --provider "$MODULE" --login --set-pin "$KEYMOOT_PIN"'
JAVA = Made(
    '"$SOURCE/contrib/hosts/snippet" java.cfg MODULE="$MODULE" >java.cfg\n'
    'javac -d . "$SOURCE/tests/bench/LoadKeyStore.java"'
)


def listing():
    for size, count in zip(("small", "large"), both_sizes(1000)):

        def row(title, line, program, *given, peer=SoftHsm, **options):
            work = Command(line, given=(Objects(count), *given), programs=(program,))
            return Row(f"{title}, {count:,}", work, CPU, Versus(peer), **options)

        java = 'java -XX:TieredStopAtLevel=1 LoadKeyStore java.cfg "$KEYMOOT_PIN"'
        yield row("Java's KeyStore.load", java, "javac", JAVA, trips=30)
        yield row("pkcs11-tool -O", f"{PKCS11_TOOL} -O", "pkcs11-tool")
        yield row("ssh-keygen -D", 'ssh-keygen -D "$MODULE"', "ssh-keygen")

        # SoftHSMv2 takes half a minute for the large token.
        peer = SoftHsm if size == "small" else None
        line = f"{P11TOOL} --list-all pkcs11:token=shared"
        yield row("p11tool --list-all", line, "p11tool", peer=peer, trips=30)


OFFICER, OPERATOR, AUDITOR = (
    f'--config "$CONFIGS/{role}.conf"' for role in ("officer", "operator", "auditor")
)
BACKUP = f"keymoot backup create {OPERATOR} --quorum 1 --shares 1"
BACKUP += ' --master-key "$CLUSTER/pki/master.key"'
MESSAGE = Made("head -c 32 /dev/zero >message")
KEY_PAIR = Made("openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out key.pem")
SIGNED = MESSAGE, Made("keymoot sign --key bench-ecdsa message >signature")
SIGNED_BY_OPENSSL = MESSAGE, KEY_PAIR, Made("openssl dgst -sign key.pem message >signature")


def commands():
    def row(title, line, *comparisons, given=(), **options):
        work = Command(line, given=(*SIGNED, *API, *given))
        return Row(title, work, CPU, *comparisons, **options)

    def openssl(line):
        return Versus(Openssl, work=Command(f"openssl {line}", given=SIGNED_BY_OPENSSL))

    sign = f"{PKCS11_TOOL} --sign --id be01 --mechanism ECDSA --input-file message"
    work = Command(sign, given=(MESSAGE,), programs=("pkcs11-tool",))
    yield Row("pkcs11-tool --sign", work, CPU, Versus(SoftHsm), trips=6)

    line = "keymoot sign --key bench-ecdsa message"
    yield row("sign", line, openssl("dgst -sign key.pem message"), trips=6)
    line = "keymoot verify --key bench-ecdsa --signature signature message"
    yield row("verify", line, openssl("dgst -prverify key.pem -signature signature message"))
    line = "keymoot key create new-$NEW --algorithm ec-p256"
    yield row("key create", line, openssl("ecparam -genkey -name P-256"))

    variables = " ".join(f"--env V{i}=few/one#user" for i in range(10))
    yield row("secret get", "keymoot secret get few/one", trips=6)
    yield row("secret put", "keymoot secret put new/$NEW --in message")
    yield row("exec, 10 variables", f"keymoot exec {variables} -- true")
    yield row("key show", "keymoot key show bench-ecdsa")
    yield row("status", "keymoot status")
    yield row("token list", f"keymoot token list {OFFICER}")
    yield row("identity list", f"keymoot identity list {OFFICER}")
    yield row("cluster status", f"keymoot cluster status {OPERATOR}")

    for count in both_sizes(1000):
        given = secrets(count), Posted("transit/keys/many-{}", {}, count)
        backup = Made(f"{BACKUP} --out {count}.kmb | grep -o 'km1-[^ ]*$' >{count}.share")
        verify = f'keymoot backup verify {count}.kmb --ca "$CLUSTER/pki/ca.crt" <{count}.share'
        rules = f'. "$SOURCE/tests/bench/bench.sh"; policy_with_rules {count} >{count}.yaml'

        for title, line, *more in [
            ("key list", "keymoot key list"),
            ("secret list", "keymoot secret list"),
            ("secret list, one of", "keymoot secret list few/"),
            ("backup create", f"{BACKUP} --out new-$NEW.kmb >shares"),
            ("backup verify", verify, backup),
            ("policy check", f"keymoot policy check {count}.yaml", Made(rules)),
        ]:
            yield row(f"{title} {count:,}", line, given=(*given, *more))


def files():
    key = Made("keymoot key create files --algorithm aes-256")
    identity = Made("age-keygen --output identity")

    for size in both_sizes(1 << 30):
        plain = Made(f"truncate --size {size} {size}")

        def piped(command, source, *given):
            return Command(f"cat {source} | {command} | cat", given=(plain, *given))

        def both_ways(encrypt, decrypt, key):
            sealed = Made(f"{encrypt} {size} >{size}.sealed; sync {size}.sealed")
            return piped(encrypt, size, key, sealed), piped(decrypt, f"{size}.sealed", key, sealed)

        ours = both_ways("keymoot encrypt --quiet --key files", "keymoot decrypt --quiet", key)
        theirs = both_ways("age --encrypt -i identity", "age --decrypt -i identity", identity)
        for title, work, age in zip(("encrypt", "decrypt"), ours, theirs):
            yield Row(f"{title} {bytes_text(size)}", work, ELAPSED, Versus(Age, 1.5, age))

    for size in both_sizes(100 * MIB):
        plain = Made(f"truncate --size {size} {size}")
        work = Command(f"keymoot sign --quiet --key bench-ecdsa {size}", given=(plain,))
        peer = Command(f"openssl dgst -sign key.pem {size}", given=(plain, KEY_PAIR))
        yield Row(f"sign {bytes_text(size)}", work, ELAPSED, Versus(Openssl, work=peer))


def audit():
    for count in both_sizes(100_000):
        given = (AuditRecords(count),)
        export = Exported(f"{count}", f"keymoot audit export {AUDITOR}")
        compressed = export, Made(f"zstd --quiet {count}")
        grep = Command(f"zstdgrep -c '\"label\":\"bench-rsa\"' {count}.zst", given=compressed)
        zstdgrep = Versus(Zstdgrep, 3, grep)
        sha256 = Versus(Openssl, work=Command(f"openssl sha256 {count}", given=(export,)))

        def row(title, words, *comparisons, **options):
            work = Command(f"keymoot audit {words} {AUDITOR}", given=given)
            return Row(f"{title}, {count:,}", work, CPU, *comparisons, **options)

        # The servers keep a cache of what they have searched.
        yield row("the first search", "search --key bench-rsa", zstdgrep, is_once=True)
        yield row("search --key", "search --key bench-rsa", zstdgrep)
        yield row("search --operation", "search --operation key.rotate", zstdgrep)
        yield row("search --request", "search --request 0123456789abcdef", zstdgrep)
        yield row("verify", "verify", sha256)
        yield row("export", "export", sha256)

        page = KeyPage(b"bench-ecdsa", given=given)
        yield Row(f"console's key page, {count:,}", page, ELAPSED, Versus(goal=2))


def agent():
    for count, goal in (16, 4), (1, 2):
        for title, work in ("sign", SIGN), ("encrypt", ENCRYPT), ("KV read", READ):
            title += f", {count} connection" + "s" * (count > 1)
            yield Row(title, Connections(work, count), RATE, Versus(Vault, goal))


def requests():
    def row(title, work, **options):
        return Row(title, work, CPU, Versus(Vault), **options)

    transit = {"sign": SIGN, "verify": VERIFY, "encrypt": ENCRYPT, "decrypt": DECRYPT}
    for title, work in transit.items():
        yield row(title, work)
        for count in 20, 200:
            batch = dataclasses.replace(work, batch=count)
            yield row(f"{title}, batch of {count}", batch, trips=10 if count == 200 else None)

    for size in 8 * KIB, 80 * KIB:
        work = request(ENCRYPT.line, {"plaintext": encode(bytes(size))})
        yield row(f"encrypt {bytes_text(size)}", work)

    yield row("HMAC", request("POST transit/hmac/hmac", {"input": INPUT}))
    yield row("data key", request("POST transit/datakey/plaintext/aes"))
    yield row("KV read", READ)
    yield row("KV metadata", request("GET secret/metadata/few/one"))

    for count in both_sizes(30):
        key = Posted("transit/keys/versions", {"type": "ecdsa-p256"})
        given = key, Posted("transit/keys/versions/rotate", {}, count - 1)
        work = request("GET transit/keys/versions", given=given)
        yield row(f"read a key, {count} versions", work)

    for count in both_sizes(1000):
        given = (secrets(count),)
        yield row(f"KV list {count:,}", request("LIST secret/metadata/many", given=given))
        yield row(f"KV list, one of {count:,}", request("LIST secret/metadata/few", given=given))

    yield row("KV write", WRITE)
    yield row("create a key", request("POST transit/keys/{}", {"type": "ecdsa-p256"}))
    yield row("rotate a key", ROTATE)


def kmip():
    for count in both_sizes(100):
        given = (KmipKeys(count),)
        for job in "Get", "Locate by name", "Locate all":
            yield Row(f"{job}, {count:,} keys", Kmip(job, 1, given=given), RATE, Versus(PyKmip))

    for job, clients in ("Get", 8), ("Create and Destroy", 1), ("Create and Destroy", 8):
        title = f"{job}, {clients} client" + "s" * (clients > 1)
        yield Row(title, Kmip(job, clients, given=given), RATE, Versus(PyKmip))


def followers():
    for title, work in [
        ("KV write", WRITE),
        ("KV read after a write", dataclasses.replace(READ, after=WRITE)),
        ("rotate a key", ROTATE),
        ("secret put", Command("keymoot secret put new/$NEW --in message", given=(MESSAGE,))),
        ("C_GenerateKey", Call("create")),
        ("C_FindObjects, C_GenerateKey", Call("find-create")),
    ]:
        yield Row(title, work, ELAPSED, Versus(Leader, 2, subject=Follower))


SECTIONS = {
    section.__name__: section
    for section in (module, listing, commands, files, audit, followers, kmip)
    + (signing, agent, requests)  # last, because Vault keeps running once it has started
}
