# SPDX-License-Identifier: Apache-2.0
"""What a token with SoftHSMv2 must list, and how it explains the keys that it refuses.

docs/reference/hsm.md describes the same limits.
"""

import re

from fixture.cryptoki import Refused

from . import keys
from .calls import Call
from .cases import GENERIC, flags_named, sign_with
from .table import HASH, KEY_LIMIT

# The key types for which SoftHSMv2 has no mechanism. In wrap mode it cannot store Edwards keys.
UNSUPPORTED_TYPES = ["EC_MONTGOMERY", "AES_XTS", "CHACHA20", "HKDF", "SHA3_256_HMAC"]

SHA = r"SHA(_?1|224|256|384|512)"

# The mechanisms that the token must list, with at least these flags and the built-in key sizes.
REQUIRED = {
    "(RSA_PKCS|EC|ECDSA)_KEY_PAIR_GEN": "GENERATE_KEY_PAIR",
    f"(AES|GENERIC_SECRET|{SHA})_KEY_GEN": "GENERATE",
    "RSA_PKCS|RSA_X_509": "SIGN VERIFY ENCRYPT DECRYPT",
    f"{HASH}_RSA_PKCS|({SHA}_)?RSA_PKCS_PSS|ECDSA(_{HASH})?|EDDSA": "SIGN VERIFY",
    "RSA_PKCS_OAEP": "ENCRYPT DECRYPT WRAP UNWRAP",
    "RSA_PKCS|RSA_AES_KEY_WRAP|AES_KEY_WRAP(_PAD|_KWP)?": "WRAP UNWRAP",
    "AES_(ECB|CBC|CBC_PAD|CTR|GCM)": "ENCRYPT DECRYPT",
    f"AES_CMAC|{SHA}_HMAC": "SIGN VERIFY",
    "ECDH1_DERIVE|AES_(ECB|CBC)_ENCRYPT_DATA": "DERIVE",
    HASH: "DIGEST",
}


def check_list(comparison, mode):
    builtin, hsm = comparison.reference, comparison.subjects[-1]
    required = dict(REQUIRED)
    if mode == "wrap":
        assert "EC_EDWARDS_KEY_PAIR_GEN" not in hsm.listed, "it lists Edwards key generation"
    else:
        required["EC_EDWARDS_KEY_PAIR_GEN"] = "GENERATE_KEY_PAIR"

    for pattern, flags in required.items():
        matches = [listed for listed in builtin.listed if re.fullmatch(pattern, listed)]
        assert matches, f"no mechanism matches {pattern}"

        for match in matches:
            low, high, _ = builtin.listed[match]
            sizes = [None] if match.endswith("_HMAC") else [low, high]  # at least the hash's length
            comparison.count += 1
            if not all(hsm.lists(match, flags_named(*flags.split()), size) for size in sizes):
                comparison.failures.append(f"{match} lacks {flags} or a key size in {sizes}")


def check_refusals(comparison):
    """Each refusal in wrap mode is a warning with a remedy. Templates rely on the defaults."""
    reference, hsm = comparison.reference, comparison.subjects[-1]
    sensitive = {"SENSITIVE": True, "SIGN": True, "TOKEN": False}

    def generate(length, changes):
        template = hsm.template(sensitive | {"VALUE_LEN": length} | changes)
        return hsm.generate("GENERIC_SECRET_KEY_GEN", template)

    def create(length, changes):
        return hsm.create(keys.secret("GENERIC_SECRET", length).template() | sensitive | changes)

    def unwrap_key(key, attributes, call=Call("AES_KEY_WRAP_KWP", None, keys.secret("AES", 32))):
        wrapped = call.wrap(reference, reference.key(key, EXTRACTABLE=True))
        return call.unwrap(hsm, wrapped, attributes)

    def unwrap(length, changes, *call):
        key = keys.secret("GENERIC_SECRET", length)
        return unwrap_key(key, GENERIC | sensitive | changes, *call)

    def generate_edwards():
        public = hsm.template({"EC_PARAMS": keys.curve("Ed25519").public["EC_PARAMS"]})
        hsm.generate_pair("EC_EDWARDS_KEY_PAIR_GEN", public, hsm.template({}))

    def check(title, run, rv, reason):
        comparison.count += 1
        comparison.log.read()
        try:
            run()
            result = "no error"
        except Refused as refusal:
            result = refusal.rv

        log = comparison.log.read()
        if result != rv or not re.search(f" warn: .*{reason}", log):
            comparison.failures.append(f"{title}: {result} and {log!r}, not {rv} and {reason!r}")

    remedy = "CKA_EXTRACTABLE (set )?to false"
    for make in (generate, create, unwrap):
        check(make.__name__, lambda: make(20, {}), KEY_LIMIT, f"of 20 bytes.*{remedy}")
        sign_with(hsm, "SHA_1_HMAC", make(20, {"EXTRACTABLE": False}))

        for length in (65, 100, 511):
            reason = f"of {length} bytes.*multiple of 8.*import the key"
            check(make.__name__, lambda: make(length, {"EXTRACTABLE": False}), KEY_LIMIT, reason)

    for make in (generate, create):
        sign_with(hsm, "SHA_1_HMAC", make(20, {"TOKEN": True}))

    pkcs1 = Call("RSA_PKCS", None, keys.rsa(2048))
    check("unwrap with RSA_PKCS", lambda: unwrap(20, {}, pkcs1), "WRAPPED_KEY_INVALID", remedy)

    adopt = r"hsm adopt, or set unsupported = builtin in \[hsm\]"
    edwards = keys.curve("Ed25519")
    kind = {name: edwards.template()[name] for name in ("CLASS", "KEY_TYPE")}
    check("create Ed25519", lambda: hsm.create(edwards.template()), KEY_LIMIT, adopt)
    check("unwrap Ed25519", lambda: unwrap_key(edwards, kind), KEY_LIMIT, "only RSA and EC.*adopt")
    check("generate Ed25519", generate_edwards, "MECHANISM_INVALID", adopt)
