"""The private keys of an owner, and the request with which a site has their public parts signed.

A site that runs `research federate request` makes its keys itself, and nobody else ever has them.
"""

import json
from pathlib import Path
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from research.aggregation.secure import Identity as Signer
from research.aggregation.secure.keys import verify
from research.base.file_status import exists, is_dir
from research.base.private_folders import write_private
from research.deployment.federation.members import PEM, check_names, load_key, new_key, subject
from research.errors import UserError

KEY, SIGNING, REQUEST = "key.pem", "signing.key", "request.json"
PURPOSE = b"request of a site\n"
MAX_BYTES = 2**14


class Request(NamedTuple):
    """The name and the public keys of an owner."""

    name: str
    connection_key: Any
    """Key for TLS."""
    signing_key: bytes
    """Key for secure sums and receipts."""


def make_keys(name: str, path: Path) -> Request:
    """Writes new private keys into a folder, and returns their public parts."""
    key, signing = new_key(), Ed25519PrivateKey.generate()
    path.mkdir(parents=True, mode=0o700, exist_ok=True)
    write_private(path / KEY, key)
    write_private(path / SIGNING, signing.private_bytes_raw())
    return Request(name, load_key(key).public_key(), Signer(signing).public)


def read_signer(path: Path) -> Signer:
    """Returns the signing key in a folder."""
    return Signer(Ed25519PrivateKey.from_private_bytes((path / SIGNING).read_bytes()))


def write_request(name: str, to: Path) -> Request:
    """Writes the keys of a site into the new folder `to`, and a request that both keys sign."""
    check_names([name], "NAME")
    check_is_new(to)
    request = make_keys(name, to)
    builder = x509.CertificateSigningRequestBuilder().subject_name(subject(name))
    text = builder.sign(load_key((to / KEY).read_bytes()), hashes.SHA256()).public_bytes(PEM)
    content = {
        "request": text.decode(),
        "signing_key": request.signing_key.hex(),
        "signature": read_signer(to).sign(PURPOSE + text).hex(),
    }
    (to / REQUEST).write_text(json.dumps(content, indent=1) + "\n")
    return request


def read_request(path: Path) -> Request:
    """Returns the request in a file. Raises UserError unless both of its keys have signed it."""
    try:
        with path.open("rb") as file:
            content = json.loads(file.read(MAX_BYTES))
        text, signing_key = content["request"].encode(), bytes.fromhex(content["signing_key"])
        request = x509.load_pem_x509_csr(text)
        [name] = request.subject
        key = request.public_key()
        if (
            request.is_signature_valid
            and isinstance(key, ec.EllipticCurvePublicKey)
            and isinstance(key.curve, ec.SECP256R1)
            and verify(signing_key, bytes.fromhex(content["signature"]), PURPOSE + text)
        ):
            return Request(str(name.value), key, signing_key)
    except OSError as error:
        raise UserError(f"{path} cannot be read ({error.strerror}): give a {REQUEST}") from None
    except ValueError, KeyError, TypeError, AttributeError, RecursionError, UnsupportedAlgorithm:
        pass
    raise UserError(
        f"{path} is no valid request: ask the site for the {REQUEST} that `research federate "
        "request` has written"
    )


def check_is_new(to: Path) -> None:
    """Raises UserError unless `to` is an empty folder, or does not exist."""
    if exists(to) and (not is_dir(to) or any(to.iterdir())):
        raise UserError(f"--to {to} is not empty: choose a new folder")
