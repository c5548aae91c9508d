# SPDX-License-Identifier: Apache-2.0
"""Usage: find_secret.py PATH... <SECRET

Lists the files that contain the secret: raw, in hex, or in one line of base64. Searches
directories recursively. The exit status is 0 unless the search failed.
"""

import base64
import contextlib
import os
import sys
from pathlib import Path


def encodings(secret):
    yield from (secret, secret.hex().encode(), secret.hex().upper().encode())

    # Only whole groups of three bytes are independent of what surrounds the secret.
    for start in range(3):
        end = len(secret) - (len(secret) - start) % 3
        yield base64.b64encode(secret[start:end])


def contains(path, secret):
    if not path.is_file():
        return False

    # A running server can remove a file at any time.
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        tail = b""
        while block := file.read(1 << 24):
            data = tail + block
            if any(encoding in data for encoding in encodings(secret)):
                return True
            tail = data[-2 * len(secret) :]
    return False


def raise_unless_removed(error):
    if not isinstance(error, FileNotFoundError):
        raise error


def main():
    if len(sys.argv) < 2:
        sys.exit(__doc__)

    secret = sys.stdin.buffer.read()
    if len(secret) < 8:
        sys.exit("find_secret.py: a secret of fewer than 8 bytes would match by chance")

    for argument in sys.argv[1:]:
        top = Path(argument).resolve(strict=True)
        tree = os.walk(top, onerror=raise_unless_removed) if top.is_dir() else []
        files = [Path(parent, name) for parent, _, names in tree for name in names]
        for path in [top, *files]:
            if contains(path, secret):
                print(path)


if __name__ == "__main__":
    main()
