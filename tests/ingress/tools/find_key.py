"""Searches processes and directories for a P-256 private key.

find_key.py extract CERTIFICATE PLACE...   prints the key of the certificate, as PEM
find_key.py search KEY PLACE...            prints the programs and files that contain the key, in any encoding

A place is a process ID or a directory.
"""
import base64
import contextlib
import re
import sys
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

GROUP_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
PEM_KEY = re.compile(rb"-----BEGIN PRIVATE KEY-----[\sA-Za-z0-9+/=]+-----END PRIVATE KEY-----")


def read_memory(process):
    # A health check may exit, and a region may be unmapped meanwhile. A denied `open` is an error.
    with contextlib.suppress(FileNotFoundError, ProcessLookupError), open(process / "mem", "rb", buffering=0) as memory:
        program = (process / "comm").read_text().strip()
        for start, end in re.findall(r"^(\w+)-(\w+) rw", (process / "maps").read_text(), re.MULTILINE):
            with contextlib.suppress(OSError):
                memory.seek(int(start, 16))
                yield program, memory.read(int(end, 16) - int(start, 16))


def read_files(directory):
    for path in directory.rglob("*"):
        if not path.is_symlink() and path.is_file():
            with contextlib.suppress(FileNotFoundError):
                yield str(path), path.read_bytes()


def read(places):
    for place in places:
        yield from read_memory(Path("/proc", place)) if place.isdigit() else read_files(Path(place))


def fragments(scalar):
    """Yields both halves of each encoding, because an allocator or a line break may have replaced a part of it."""
    big_endian = scalar.to_bytes(32)
    montgomery = ((scalar << 256) % GROUP_ORDER).to_bytes(32, "little")  # as in the signing keys of `ring`
    in_base64 = [base64.b64encode(big_endian[offset:offset + 30]) for offset in range(3)]
    for encoding in [big_endian, big_endian[::-1], montgomery, *in_base64]:
        middle = len(encoding) // 2
        yield from (encoding[:middle], encoding[middle:])


def extract(certificate, places):
    public_key = x509.load_pem_x509_certificate(certificate).public_key().public_numbers()
    for _, content in read(places):
        for pem in PEM_KEY.findall(content):
            # The node's own keys have other algorithms.
            with contextlib.suppress(ValueError, AttributeError):
                if load_pem_private_key(pem, None).public_key().public_numbers() == public_key:
                    return pem.decode()
    sys.exit("the key was not found")


def search(key, places):
    needles = list(fragments(load_pem_private_key(key, None).private_numbers().private_value))
    return " ".join(sorted({name for name, content in read(places) if any(needle in content for needle in needles)}))


print({"extract": extract, "search": search}[sys.argv[1]](Path(sys.argv[2]).read_bytes(), sys.argv[3:]))
