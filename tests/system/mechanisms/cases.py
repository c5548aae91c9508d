# SPDX-License-Identifier: Apache-2.0
"""The cases for each flag of CK_MECHANISM_INFO, and for the encodings of imported keys.

A case is a function of a Subject. It returns what must be equal for all subjects. Where the result
is random, the reference subject checks it instead.
"""

import functools
from ctypes import c_ulong
from dataclasses import replace

from fixture.cryptoki import ck, mechanism, sized
from fixture.messages import READABLE

from . import keys
from .calls import MESSAGE, MESSAGE_PARTS, ONCE, PARTS, RECOVER, Call, split
from .keys import PROTECTED
from .table import ANY, KEY_LIMIT, OK, Choice, digest

# They differ between any two generated keys.
RANDOM_ATTRIBUTES = ["VALUE", "CHECK_VALUE", "MODULUS", "EC_POINT", "PUBLIC_KEY_INFO"]

GENERIC = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_GENERIC_SECRET}
AES = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_AES}

SIGNATURES = {"RSA": "SHA256_RSA_PKCS", "EC": "ECDSA", "EC_EDWARDS": "EDDSA"}
SIGNATURES |= {"ML_DSA": "ML_DSA", "SLH_DSA": "SLH_DSA"}


def flip_bit(data):
    return data[:-1] + bytes([data[-1] ^ 1])


def sign_with(subject, name, handle):
    return subject.compute("Sign", mechanism(name), handle, b"message")


def agree(subject, handle, point):
    parameter = mechanism("ECDH1_DERIVE", (ck.CKD_NULL, 0, None, len(point), point))
    template = subject.template(GENERIC | READABLE)
    derived = subject.new_object("DeriveKey", parameter, handle, template)
    return subject.attributes(derived)["VALUE"]


def compute_with_secret(subject, handle, attributes):
    """A value that shows which key this is, or None if some HSM could not compute it."""
    key_type, length = (int.from_bytes(attributes[n], "little") for n in ("KEY_TYPE", "VALUE_LEN"))
    if key_type == ck.CKK_AES:
        return subject.compute("Encrypt", mechanism("AES_ECB"), handle, keys.pattern(16))
    if key_type == ck.CKK_GENERIC_SECRET and length >= 20:
        return sign_with(subject, "SHA_1_HMAC", handle)
    return None


def describe(subject, handle, is_random=False):
    """Returns an object's attributes and, for a secret key, a result of using it."""
    result = subject.attributes(handle)
    assert result.pop("TOKEN") == bytes([subject.is_token]), "CKA_TOKEN"
    del result["UNIQUE_ID"]

    backend = result.pop("KEYMOOT_BACKEND", None)
    if backend and result["SENSITIVE"] == b"\x01" and not subject.falls_back:
        assert backend == subject.backend.encode(), f"the key's back end is {backend}"

    if "VALUE_LEN" in result:
        result["use"] = compute_with_secret(subject, handle, result)
    for name in [*RANDOM_ATTRIBUTES, "use"] if is_random else []:
        result[name] = len(result.get(name) or b"")
    return result


def check_pair(key, holder, private, peer, public):
    """Requires that the subject `holder` has the private key for `peer`'s public key."""
    if key.type in SIGNATURES:
        signature = sign_with(holder, SIGNATURES[key.type], private)
        peer.call("VerifyInit", mechanism(SIGNATURES[key.type]), public)
        peer.call("Verify", *sized(b"message"), *sized(signature))
    elif key.type == "EC_MONTGOMERY":
        theirs = agree(peer, peer.key(key), peer.attributes(public)["EC_POINT"])
        assert agree(holder, private, keys.raw_point(key)) == theirs, "ECDH"
    else:
        ciphertext, secret = encapsulate(peer, public)
        assert decapsulate(holder, private, ciphertext) == secret, "ML-KEM"


def encapsulate(subject, handle):
    new = c_ulong()
    start = (mechanism("ML_KEM"), handle, subject.template(GENERIC | PROTECTED))
    return subject.output("EncapsulateKey", *start, after=[new]), describe(subject, new.value)


def decapsulate(subject, handle, ciphertext):
    start = (mechanism("ML_KEM"), handle, subject.template(GENERIC | PROTECTED))
    return describe(subject, subject.new_object("DecapsulateKey", *start, *sized(ciphertext)))


class Cases:
    """The cases of one mechanism with one key, for the subjects that list them."""

    def __init__(self, comparison, subjects, name, key, plan):
        self.comparison = comparison
        self.reference = comparison.reference
        self.subjects = subjects
        self.name = name
        self.key = key
        self.plan = plan

    def check(self, titles, run, expected=OK, limits=(), is_generator=False):
        """A back end may refuse to import a type of key, but not if it lists its generator."""
        title = ", ".join([self.key.name, *titles] if self.key else titles)
        imported = None if is_generator else self.key
        self.comparison.check(title, self.subjects, run, expected, limits, imported)

    def call(self, parameter, given=None):
        return Call(self.name, parameter.value, self.key, given.value if given else b"")

    def combinations(self):
        """Yields a Call for each parameter and input, and a Choice that describes it."""
        parameters, inputs = self.plan.parameters, self.plan.inputs
        pairs = [(p, inputs[0]) for p in parameters] + [(parameters[0], i) for i in inputs[1:]]
        for parameter, given in pairs:
            expected = given.expected if parameter.expected == OK else parameter.expected
            title = f"{parameter.name}, {given.name}"
            yield self.call(parameter, given), Choice(title, None, expected, parameter.limit)

    def ordinary(self):
        return self.call(self.plan.parameters[0], self.plan.inputs[0])

    def assert_restored(self, call, restored):
        expected = call.data.rjust(len(restored), b"\0") if self.name == "RSA_X_509" else call.data
        assert restored == expected, "the data is not restored"

    # --- Digests and signatures ---

    def digest(self, way):
        for call, choice in self.combinations():

            def run(subject):
                subject.call("DigestInit", call.mechanism(subject))
                if way == ONCE:
                    result = subject.output("Digest", *sized(call.data))
                else:
                    for part in split(call.data):
                        subject.call("DigestUpdate", *sized(part))
                    result = subject.output("DigestFinal")
                assert result == digest(self.name, call.data), "digest"

            self.check([way, choice.name], run)

    def sign(self, way):
        for call, choice in self.combinations():

            def run(subject):
                signature = call.sign(subject, way)
                if not self.plan.is_randomized:
                    return signature

                call.verify(self.reference, signature)
                return len(signature)

            self.check(["sign", way, choice.name], run, choice.expected, [choice.limit])

    def verify(self, way):
        for call, choice in self.combinations():
            if choice.expected != OK:
                continue
            signature = call.sign(self.reference)

            def run(subject):
                restored = call.verify(subject, signature, way)
                if way == RECOVER:
                    self.assert_restored(call, restored)

            self.check(["verify", way, choice.name], run, limits=[choice.limit])

        call = self.ordinary()
        signature = call.sign(self.reference)
        recovers_anything = way == RECOVER and self.name == "RSA_X_509"
        for title, wrong, expected in [
            ("changed", flip_bit(signature), OK if recovers_anything else "SIGNATURE_INVALID"),
            ("truncated", signature[:-1], "SIGNATURE_LEN_RANGE"),
            ("extended", signature + b"\0", "SIGNATURE_LEN_RANGE"),
            ("empty", b"", "SIGNATURE_LEN_RANGE"),
        ]:
            titles = ["verify", way, f"{title} signature"]
            self.check(titles, lambda subject: call.verify(subject, wrong, way), expected)

    # --- Encryption ---

    def encrypt(self, way):
        for call, choice in self.combinations():

            def run(subject):
                ciphertext = call.encrypt(subject, way)
                self.assert_restored(call, call.decrypt(self.reference, ciphertext))
                return len(ciphertext) if self.plan.is_randomized else ciphertext

            self.check(["encrypt", way, choice.name], run, choice.expected, [choice.limit])

    def decrypt(self, way):
        ordinary = self.ordinary()
        usual = ordinary.encrypt(self.reference)

        for call, choice in self.combinations():
            if choice.expected != OK:
                continue
            ciphertext = call.encrypt(self.reference)

            def run(subject):
                self.assert_restored(call, call.decrypt(subject, ciphertext, way))

            def run_mismatched(subject):
                return call.decrypt(subject, usual, way)

            titles = ["decrypt", way, choice.name]
            self.check(titles, run, limits=[choice.limit])
            if call.parameter != ordinary.parameter:
                titles += ["encrypted with another parameter"]
                self.check(titles, run_mismatched, ANY, [choice.limit])

        for title, wrong in self.damaged(usual):
            titles = ["decrypt", way, title]
            self.check(titles, lambda subject: ordinary.decrypt(subject, wrong, way), ANY)

    @staticmethod
    def damaged(ciphertext):
        yield "changed ciphertext", flip_bit(ciphertext)
        yield "truncated ciphertext", ciphertext[:-1]
        yield "empty ciphertext", b""
        yield "ciphertext of ones", b"\xff" * len(ciphertext)

    # --- Wrapping ---

    def wrappings(self):
        """Yields the Call, the key to wrap, and a Choice that describes them."""
        first = self.plan.parameters[0]
        aes = keys.secret("AES", 32, "wrapped")
        for parameter in self.plan.parameters:
            yield self.call(parameter), aes, parameter

        targets = [keys.secret("AES", 24), keys.secret("GENERIC_SECRET", 64)]
        if self.plan.wraps_any_length:
            targets += [keys.curve("prime256v1"), keys.curve("secp521r1"), keys.rsa(2048)]
        for target in targets:
            yield self.call(first), target, first

    def unwrap_template(self, target):
        template = {name: target.template()[name] for name in ("CLASS", "KEY_TYPE")}
        needs_length = self.name in ("AES_ECB", "AES_CBC") and not target.public
        return template | PROTECTED | ({"VALUE_LEN": target.size} if needs_length else {})

    def describe_unwrapped(self, subject, handle, target):
        if target.public:
            public = self.reference.key(target, is_public=True)
            check_pair(target, subject, handle, self.reference, public)
        return describe(subject, handle)

    def wrap(self):
        def check(titles, call, target, expected, limits, **attributes):
            def run(subject):
                wrapped = call.wrap(subject, subject.key(target, **attributes))
                handle = call.unwrap(self.reference, wrapped, self.unwrap_template(target))

                # A private key has several valid encodings.
                is_comparable = not (self.plan.is_randomized or target.public)
                result = self.describe_unwrapped(self.reference, handle, target)
                return result | {"wrapped": is_comparable and wrapped}

            self.check(["wrap", target.name, *titles], run, expected, limits)

        for call, target, choice in self.wrappings():
            check([choice.name], call, target, choice.expected, [choice.limit], EXTRACTABLE=True)

        call = self.call(self.plan.parameters[0])
        aes = keys.secret("AES", 16)
        check(["readable"], call, aes, OK, [], **READABLE)
        check(["unextractable"], call, aes, "KEY_UNEXTRACTABLE", [])
        for length in (8, 20, 512):
            other = keys.secret("GENERIC_SECRET", length)
            limits = [KEY_LIMIT, "KEY_SIZE_RANGE"] if length % 8 else []
            check([], call, other, ANY, limits, EXTRACTABLE=True)
            check(["readable"], call, other, ANY, limits, **READABLE)

    def unwrap(self):
        def wrap(call, target):
            return call.wrap(self.reference, self.reference.key(target, EXTRACTABLE=True))

        def check(title, call, target, wrapped, expected=OK, limits=(), **changes):
            def run(subject):
                handle = call.unwrap(subject, wrapped, self.unwrap_template(target) | changes)
                return self.describe_unwrapped(subject, handle, target)

            self.check(["unwrap", target.name, title], run, expected, limits)

        ordinary = self.call(self.plan.parameters[0])
        aes = keys.secret("AES", 32, "wrapped")
        usual = wrap(ordinary, aes)

        for call, target, choice in self.wrappings():
            if choice.expected != OK:
                continue
            check(choice.name, call, target, wrap(call, target), limits=[choice.limit])
            if call.parameter != ordinary.parameter:
                title = f"{choice.name}, wrapped with another parameter"
                check(title, call, aes, usual, ANY, [choice.limit])

        for title, wrong in self.damaged(usual):
            check(title, ordinary, aes, wrong, ANY)
        check("readable", ordinary, aes, usual, **READABLE)
        check("CKA_VALUE_LEN", ordinary, aes, usual, VALUE_LEN=32)
        check("wrong CKA_VALUE_LEN", ordinary, aes, usual, ANY, VALUE_LEN=24)
        check("wrong CKA_CHECK_VALUE", ordinary, aes, usual, ANY, CHECK_VALUE=b"abc")
        check("as a private key", ordinary, keys.curve("prime256v1"), usual, ANY)

        too_long = wrap(ordinary, keys.secret("GENERIC_SECRET", 64))
        check("too long", ordinary, aes, too_long, ANY)
        check("too long, readable", ordinary, aes, too_long, ANY, **READABLE)

        # CKM_RSA_PKCS must not tell why it refuses a key, so it cannot report an HSM's limit.
        odd_lengths = {"AES_KEY_WRAP": [], "RSA_PKCS": [20]}.get(self.name, [20, 100])
        for length in odd_lengths:
            target = keys.secret("GENERIC_SECRET", length)
            wrapped = wrap(ordinary, target)
            limits = [KEY_LIMIT] if length > 64 else []
            check("sensitive", ordinary, target, wrapped, OK, limits)
            check("rounded CKA_VALUE_LEN", ordinary, target, wrapped, ANY, VALUE_LEN=length + 4)
            check("readable", ordinary, target, wrapped, **READABLE)
            check(f"of {length} bytes", ordinary, aes, wrapped, ANY)

    # --- New keys ---

    def derive(self):
        def check(titles, parameter, template, expected):
            def run(subject):
                return describe(subject, self.call(parameter).derive(subject, template))

            self.check(["derive", parameter.name, *titles], run, expected, [parameter.limit])

        length = {"VALUE_LEN": self.plan.derived_len}
        if self.name == "HKDF_DATA":
            for parameter in self.plan.parameters:
                check([], parameter, {"CLASS": ck.CKO_DATA} | length, parameter.expected)
            return

        for parameter in self.plan.parameters:
            check([], parameter, GENERIC | PROTECTED | length, parameter.expected)
            if self.key.public:
                check(["default length"], parameter, GENERIC | READABLE, parameter.expected)

        # An HSM may be unable to store the 66 bytes of a P-521 secret.
        first = self.plan.parameters[0]
        unpadded = replace(first, limit=KEY_LIMIT if self.key.name == "secp521r1" else "")
        check(["sensitive, default length"], unpadded, GENERIC | PROTECTED, ANY)

        for title, template in {
            "readable": GENERIC | READABLE | length,
            "1 byte": GENERIC | READABLE | {"VALUE_LEN": 1},
            "512 bytes": GENERIC | PROTECTED | {"VALUE_LEN": 512},
            "AES": AES | PROTECTED | {"VALUE_LEN": 16},
            "AES of the default length": AES | PROTECTED,
            "readable AES of the default length": AES | READABLE,
        }.items():
            check([title], first, template, ANY)

    def generate(self):
        for parameter in self.plan.parameters:

            def run(subject):
                template = subject.template(PROTECTED | {"VALUE_LEN": self.key.size})
                given = mechanism(self.name, parameter.value)
                handle = subject.new_object("GenerateKey", given, template)
                return describe(subject, handle, is_random=parameter.value is None)

            self.check(["generate", parameter.name], run, is_generator=True)

    def generate_pair(self):
        given = self.key.public
        if self.key.type == "RSA":
            templates = {"default exponent": {"MODULUS_BITS": self.key.size}}
            if self.key.size == 2048:
                padded = {"MODULUS_BITS": 2048, "PUBLIC_EXPONENT": b"\0\x01\0\x03"}
                templates["exponent with a leading zero"] = padded
        elif "EC_PARAMS" in given:
            templates = {"curve by OID": {"EC_PARAMS": given["EC_PARAMS"]}}
            templates["curve by name"] = {"EC_PARAMS": keys.printable_string(self.key.name)}
            if self.key.type == "EC":
                templates["explicit curve"] = {"EC_PARAMS": keys.explicit_curve(self.key.name)}
        else:
            templates = {"parameter set": {"PARAMETER_SET": given["PARAMETER_SET"]}}

        for title, template in templates.items():

            def run(subject):
                both = subject.template(template), subject.template({})
                public, private = subject.generate_pair(self.name, *both)
                check_pair(self.key, subject, private, subject, public)
                return {
                    "public": describe(subject, public, is_random=True),
                    "private": describe(subject, private, is_random=True),
                }

            self.check(["generate", title], run, is_generator=True)

    def encapsulate(self):
        def run(subject):
            ciphertext, secret = encapsulate(subject, subject.key(self.key, is_public=True))
            assert decapsulate(self.reference, self.reference.key(self.key), ciphertext) == secret

        self.check(["encapsulate"], run)

    def decapsulate(self):
        ciphertext, _ = encapsulate(self.reference, self.reference.key(self.key, is_public=True))
        for title, given in [("ciphertext", ciphertext), *self.damaged(ciphertext)]:

            def run(subject):
                return decapsulate(subject, subject.key(self.key), given)

            self.check(["decapsulate", title], run, OK if given == ciphertext else ANY)

    # --- C_CreateObject ---

    def import_secret(self):
        def run(subject):
            return describe(subject, subject.create(self.key.template() | PROTECTED))

        is_limit = self.key.size % 8 != 0 and self.key.size > 64
        self.check(["secret key"], run, limits=[KEY_LIMIT] if is_limit else [])

    def import_pair(self):
        for title, changes in encodings(self.key):
            for is_public in (True, False):
                template = self.key.template(is_public)
                changed = {name: changes.get(name, value) for name, value in template.items()}
                if changed == template and changes:
                    continue

                def run(subject):
                    imported = (subject, subject.create(changed))
                    other = (self.reference, self.reference.key(self.key, not is_public))
                    check_pair(self.key, *(other + imported if is_public else imported + other))
                    return describe(*imported)

                self.check(["public key" if is_public else "private key", title], run)


def encodings(key):
    """Yields each valid encoding of a key pair, as changes to its attributes."""
    yield "usual encoding", {}
    if key.type == "RSA":
        yield "leading zeros", {name: b"\0" + value for name, value in key.private.items()}
        optional = ["PRIME_1", "PRIME_2", "EXPONENT_1", "EXPONENT_2", "COEFFICIENT"]
        yield "no CRT values", dict.fromkeys(optional)
    if "EC_POINT" in key.public:
        yield "curve by name", {"EC_PARAMS": keys.printable_string(key.name)}
        yield "raw point", {"EC_POINT": keys.raw_point(key)}
    if key.type == "EC":
        yield "leading zeros", {"VALUE": b"\0\0" + key.private["VALUE"]}
        for options in ("", "-no_seed", "-conv_form compressed"):
            parameters = keys.explicit_curve(key.name, options)
            yield f"explicit curve {options}".strip(), {"EC_PARAMS": parameters}


def flags_named(*names):
    return sum(getattr(ck, f"CKF_{name}") for name in names)


def _case(flags, method, **arguments):
    return flags_named(*flags.split()), functools.partial(method, **arguments)


# Each case applies to the mechanisms that have all of its flags.
CASES = [
    _case("DIGEST", Cases.digest, way=ONCE),
    _case("SIGN", Cases.sign, way=ONCE),
    _case("SIGN_RECOVER", Cases.sign, way=RECOVER),
    _case("MESSAGE_SIGN", Cases.sign, way=MESSAGE),
    _case("VERIFY", Cases.verify, way=ONCE),
    _case("VERIFY_RECOVER", Cases.verify, way=RECOVER),
    _case("MESSAGE_VERIFY", Cases.verify, way=MESSAGE),
    _case("ENCRYPT", Cases.encrypt, way=ONCE),
    _case("MESSAGE_ENCRYPT", Cases.encrypt, way=MESSAGE),
    _case("DECRYPT", Cases.decrypt, way=ONCE),
    _case("MESSAGE_DECRYPT", Cases.decrypt, way=MESSAGE),
    _case("WRAP", Cases.wrap),
    _case("UNWRAP", Cases.unwrap),
    _case("DERIVE", Cases.derive),
    _case("GENERATE", Cases.generate),
    _case("GENERATE_KEY_PAIR", Cases.generate_pair),
    _case("ENCAPSULATE", Cases.encapsulate),
    _case("DECAPSULATE", Cases.decapsulate),
]
MULTI_PART_CASES = [
    _case("DIGEST", Cases.digest, way=PARTS),
    _case("SIGN", Cases.sign, way=PARTS),
    _case("VERIFY", Cases.verify, way=PARTS),
    _case("ENCRYPT", Cases.encrypt, way=PARTS),
    _case("DECRYPT", Cases.decrypt, way=PARTS),
    _case("MULTI_MESSAGE MESSAGE_SIGN", Cases.sign, way=MESSAGE_PARTS),
    _case("MULTI_MESSAGE MESSAGE_VERIFY", Cases.verify, way=MESSAGE_PARTS),
    _case("MULTI_MESSAGE MESSAGE_ENCRYPT", Cases.encrypt, way=MESSAGE_PARTS),
    _case("MULTI_MESSAGE MESSAGE_DECRYPT", Cases.decrypt, way=MESSAGE_PARTS),
]

# The flags that describe encodings, which encodings() and Cases.generate_pair() use.
ENCODING_FLAGS = flags_named("EC_F_P", "EC_OID", "EC_CURVENAME", "EC_UNCOMPRESS")
