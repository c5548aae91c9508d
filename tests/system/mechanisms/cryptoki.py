# SPDX-License-Identifier: Apache-2.0
"""Calls the real module from Python. Constants are named without their prefix (CKA_, CKM_, CKR_).

An argument or a field of a structure is written as a Python value: bool is CK_BBOOL, int is
CK_ULONG, bytes is a pointer to them, None is NULL, and a ctypes object is a pointer to it. A tuple
is a structure, in which Inline is an array of bytes.
"""

import ctypes
import functools
import re
from ctypes import c_ubyte, c_ulong, c_void_p

from fixture import BUILD, USER_PIN, ck
from fixture.environment import SOURCE

UNAVAILABLE = c_ulong(-1).value
OUTPUT_MAX = 65536
CKA_KEYMOOT_BACKEND = 0xCB4D0001


def names(prefix):
    """Maps the values of the constants with this prefix to their names. The first alias wins."""
    constants = [item for item in vars(ck).items() if item[0].startswith(prefix)]
    return {value: name.removeprefix(prefix) for name, value in reversed(constants)}


RETURN_VALUES = names("CKR_")
_known = re.findall(r"KM_ATTR\(CKA_(\w+)", (SOURCE / "common/pkcs11/attr.def").read_text())
ATTRIBUTES = {getattr(ck, f"CKA_{name}", CKA_KEYMOOT_BACKEND): name for name in _known}

_library = ctypes.CDLL(str(BUILD / ".libs/keymoot-pkcs11.so"))


class Refused(Exception):
    """A function did not return CKR_OK."""

    def __init__(self, function, rv):
        self.rv = RETURN_VALUES.get(rv, hex(rv))
        super().__init__(f"C_{function} returned CKR_{self.rv}")


class Inline(bytes):
    pass


def buffer(data):
    return (c_ubyte * len(data)).from_buffer_copy(data)


def _to_c(value, referenced):
    """Appends what the result points to to `referenced`, which must outlive the result."""
    if isinstance(value, bool):
        return c_ubyte(value)
    if isinstance(value, int):
        return c_ulong(value)
    if isinstance(value, Inline):
        return buffer(value)
    if value is None:
        return c_void_p()

    target = value
    if isinstance(value, bytes):
        target = buffer(value)
    elif isinstance(value, tuple):
        target = structure(*value)
    referenced.append(target)
    return c_void_p(ctypes.addressof(target))


@functools.cache
def _structure_type(types):
    fields = [(f"field{i}", field_type) for i, field_type in enumerate(types)]
    return type("Structure", (ctypes.Structure,), {"_fields_": fields})


def structure(*values):
    referenced = []
    fields = [_to_c(value, referenced) for value in values]
    result = _structure_type(tuple(map(type, fields)))(*fields)
    result.referenced = referenced
    return result


def sized(value):
    """The pointer to a parameter or an attribute's value, and its length."""
    if value is None:
        return None, 0
    if isinstance(value, bytes):
        return value, len(value)

    target = structure(*value) if isinstance(value, tuple) else structure(value)
    return target, ctypes.sizeof(target)


def array(items):
    """An array of (type, pointer, length), such as CK_ATTRIBUTE, from pairs of type and value."""
    return tuple(field for number, value in items for field in (number, *sized(value)))


def template(attributes):
    """The two arguments for a template. Attributes whose value is None are left out."""
    given = {name: value for name, value in attributes.items() if value is not None}
    return array((getattr(ck, f"CKA_{name}"), value) for name, value in given.items()), len(given)


def mechanism(name, parameter=None):
    return (getattr(ck, f"CKM_{name}"), *sized(parameter))


def _invoke(function, *arguments):
    referenced = []
    return getattr(_library, f"C_{function}")(*[_to_c(item, referenced) for item in arguments])


def call(function, *arguments):
    if rv := _invoke(function, *arguments):
        raise Refused(function, rv)


def _list(function, *arguments):
    items = (c_ulong * 1024)()
    count = c_ulong(len(items))
    call(function, *arguments, items, count)
    return items[: count.value]


def _find_slot(label):
    for slot in _list("GetSlotList", True):
        info = buffer(bytes(1024))
        call("GetTokenInfo", slot, info)
        if bytes(info[:32]).rstrip() == label.encode():
            return slot
    raise AssertionError(f"there is no token {label}")


class Session:
    """A read-write session of the user."""

    def __init__(self, label):
        self._slot = _find_slot(label)
        self._output = buffer(bytes(OUTPUT_MAX))

        handle = c_ulong()
        flags = ck.CKF_SERIAL_SESSION | ck.CKF_RW_SESSION
        call("OpenSession", self._slot, flags, None, None, handle)
        self.handle = handle.value

        rv = _invoke("Login", self.handle, ck.CKU_USER, *sized(USER_PIN))
        if rv not in (ck.CKR_OK, ck.CKR_USER_ALREADY_LOGGED_IN):
            raise Refused("Login", rv)

    def mechanisms(self):
        """Maps the name of each listed mechanism to its minimum size, maximum size and flags."""
        known = names("CKM_")
        result = {}
        for number in _list("GetMechanismList", self._slot):
            info = (c_ulong * 3)()
            call("GetMechanismInfo", self._slot, number, info)
            result[known.get(number, hex(number))] = tuple(info)
        return result

    def call(self, function, *arguments):
        call(function, self.handle, *arguments)

    def output(self, function, *arguments, after=()):
        """Calls a function whose arguments continue with a buffer and its length."""
        length = c_ulong(OUTPUT_MAX)
        self.call(function, *arguments, self._output, length, *after)
        return ctypes.string_at(self._output, length.value)

    def new_object(self, function, *arguments):
        """Calls a function whose last argument receives a handle."""
        handle = c_ulong()
        self.call(function, *arguments, handle)
        return handle.value

    def cancel(self):
        """Ends the operations that a failed call has left active."""
        flags = ck.CKF_MESSAGE_ENCRYPT | ck.CKF_MESSAGE_DECRYPT
        self.call("SessionCancel", flags | ck.CKF_MESSAGE_SIGN | ck.CKF_MESSAGE_VERIFY)

    def find(self, **attributes):
        self.call("FindObjectsInit", *template(attributes))
        handle = c_ulong()
        self.call("FindObjects", handle, 1, c_ulong())
        self.call("FindObjectsFinal")
        return handle.value

    def attributes(self, handle):
        """All attributes of an object that can be read, as bytes."""
        lengths = self._get_attributes(handle, dict.fromkeys(ATTRIBUTES))
        values = {n: buffer(bytes(size)) for n, size in lengths.items() if size != UNAVAILABLE}
        self._get_attributes(handle, values)
        return {ATTRIBUTES[number]: bytes(value) for number, value in values.items()}

    def _get_attributes(self, handle, buffers):
        words = []
        for number, target in buffers.items():
            is_query = target is None
            words += [number, 0, 0] if is_query else [number, ctypes.addressof(target), len(target)]

        words = (c_ulong * len(words))(*words)
        rv = _invoke("GetAttributeValue", self.handle, handle, words, len(buffers))
        if rv not in (ck.CKR_OK, ck.CKR_ATTRIBUTE_SENSITIVE, ck.CKR_ATTRIBUTE_TYPE_INVALID):
            raise Refused("GetAttributeValue", rv)
        return dict(zip(buffers, words[2::3]))
