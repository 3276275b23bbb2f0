"""Reads and signs a repository from `bulkhead trust export` with python-tuf, the reference implementation of TUF."""

import sys
import tempfile
from pathlib import Path

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ed25519
from securesystemslib.signer import CryptoSigner
from tuf.api.exceptions import DownloadHTTPError
from tuf.api.metadata import Metadata, TargetFile
from tuf.ngclient import FetcherInterface, Updater

PRIVATE_KEY = ed25519.Ed25519PrivateKey.from_private_bytes(bytes(range(32)))


class FileFetcher(FetcherInterface):
    def _fetch(self, url):
        if not Path(url).is_file():
            raise DownloadHTTPError(url, 404)
        return iter([Path(url).read_bytes()])


def print_public_key():
    pem = serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    print(PRIVATE_KEY.public_key().public_bytes(*pem).decode(), end="")


def verify(export, path):
    """Follows the repository from its first root, downloads the policy, and prints the digest at `path`."""
    with tempfile.TemporaryDirectory() as cache:
        root = Path(export, "metadata/1.root.json").read_bytes()
        updater = Updater(cache, f"{export}/metadata/", cache, f"{export}/targets/", FileFetcher(), bootstrap=root)
        updater.download_target(updater.get_targetinfo("policy.json"))
        target = updater.get_targetinfo(path)
        print(f"sha256:{target.hashes['sha256']}" if target else "unsigned")


def sign(export, role, digest, size, *paths):
    """Prints the next version of `role`, which also lists `digest` at each of `paths`."""
    metadata = Metadata.from_file(f"{export}/metadata/{role}.json")
    metadata.signed.version += 1
    for path in paths:
        metadata.signed.targets[path] = TargetFile(int(size), {"sha256": digest.removeprefix("sha256:")}, path)
    metadata.sign(CryptoSigner(PRIVATE_KEY))
    sys.stdout.buffer.write(metadata.to_bytes())


{"public-key": print_public_key, "verify": verify, "sign": sign}[sys.argv[1]](*sys.argv[2:])
