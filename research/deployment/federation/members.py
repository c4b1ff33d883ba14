"""The members of a federation: their certificates, and the signed list of them.

Each federation has an `Authority`, which signs a certificate for the server and one for every site.
The name in a certificate is the identity of its owner.

The authority also signs the list of the members, `members.json`. It has no secret. Each change has
a higher version. Sites are only appended, so each keeps its number, and no list can replace the key
of a member or take a revocation back.
"""

import datetime
import hashlib
import json
import re
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from research.base.private_folders import write_private
from research.errors import UserError
from research.run_folder.storage.folder import RunFolder

SERVER = "server"
"""Name of the server in its certificate. The address of the server is not in it, and may change."""
MAX_DAYS = 36_500
"""Time for which the certificate of an authority is valid."""
WARNING_DAYS = 30
"""Time before the end of a certificate from which `status` shows it."""
PEM, ECDSA = serialization.Encoding.PEM, ec.ECDSA(hashes.SHA256())


class Identity(NamedTuple):
    """Key and certificates that prove the identity of an owner, in PEM format."""

    key: bytes
    """Private key. Whoever has it can take part under this name."""
    certificate: bytes
    authority: bytes
    """Certificate of the authority that signed all certificates of the federation."""

    @property
    def name(self) -> str:
        """Name of the owner."""
        subject = x509.load_pem_x509_certificate(self.certificate).subject
        return str(subject.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value)

    def check_dates(self, now: datetime.datetime | None = None) -> None:
        """Raises UserError if the certificate is not valid yet, or not any more."""
        certificate = x509.load_pem_x509_certificate(self.certificate)
        now = now or datetime.datetime.now(datetime.UTC)
        start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
        if not start <= now <= end:
            raise UserError(
                f"the certificate of {self.name} is valid from {start:%d %B %Y} to {end:%d %B %Y}, "
                f"and this machine's clock says {now:%d %B %Y}: correct the clock, or let the "
                "coordinator run `research federate renew`, and `accept` the new members.json"
            )

    def check_origin(self) -> None:
        """Raises UserError if the certificate is of another authority, or for another key."""
        certificate = x509.load_pem_x509_certificate(self.certificate)
        try:
            certificate.verify_directly_issued_by(x509.load_pem_x509_certificate(self.authority))
        except InvalidSignature, ValueError, TypeError:
            raise UserError(
                f"the certificate of {self.name} is of another federation than authority.pem: use "
                "the files that the coordinator of this federation has sent"
            ) from None
        if certificate.public_key() != load_key(self.key).public_key():
            raise UserError(
                f"the certificate of {self.name} is for another key than key.pem: use the folder "
                "with the key for which the coordinator has signed it"
            )


class Authority(NamedTuple):
    """Key and certificate of whoever decides who belongs to a federation, in PEM format."""

    key: bytes
    certificate: bytes

    @classmethod
    def create(cls, start: datetime.datetime | None = None) -> "Authority":
        """Returns a new authority."""
        key = new_key()
        public, limit = load_key(key).public_key(), x509.BasicConstraints(True, 0)
        return cls(key, _certificate("federation", public, key, MAX_DAYS, start, [limit]))

    def certify(
        self, name: str, public_key: Any, days: int, start: datetime.datetime | None = None
    ) -> bytes:
        """Returns the certificate of a site or of the server, valid for some `days`."""
        if days > MAX_DAYS:
            raise UserError(f"--days must be at most {MAX_DAYS}, but is {days}: use fewer")
        usage, alias = ExtendedKeyUsageOID.SERVER_AUTH, x509.DNSName(SERVER)
        uri = x509.UniformResourceIdentifier(f"site:{name}")
        extensions = [
            x509.BasicConstraints(False, None),
            x509.ExtendedKeyUsage([usage if name == SERVER else ExtendedKeyUsageOID.CLIENT_AUTH]),
            x509.SubjectAlternativeName([alias if name == SERVER else uri]),
        ]
        return _certificate(name, public_key, self.key, days, start, extensions)

    def sign(self, text: bytes) -> bytes:
        """Returns the signature of a text."""
        return load_key(self.key).sign(text, ECDSA)


def issue(
    names: Sequence[str], days: int, start: datetime.datetime | None = None
) -> tuple[Identity, dict[str, Identity]]:
    """Returns the identities of a server and of the sites `names`, with a new authority."""
    authority = Authority.create(start)

    def identity(name: str) -> Identity:
        key = new_key()
        certificate = authority.certify(name, load_key(key).public_key(), days, start)
        return Identity(key, certificate, authority.certificate)

    return identity(SERVER), {name: identity(name) for name in names}


def new_key() -> bytes:
    """Returns a new private key, in PEM format."""
    key = ec.generate_private_key(ec.SECP256R1())
    return key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def load_key(key: bytes) -> ec.EllipticCurvePrivateKey:
    """Returns the private key in a text of `new_key`. Raises ValueError for any other text."""
    loaded = serialization.load_pem_private_key(key, None)
    if not isinstance(loaded, ec.EllipticCurvePrivateKey):
        raise ValueError("it is another kind of key")
    return loaded


def public_key_in(certificate: bytes) -> Any:
    """Returns the public key of the owner of a certificate."""
    return x509.load_pem_x509_certificate(certificate).public_key()


def is_signed_by(certificate: bytes, signature: bytes, text: bytes) -> bool:
    """Returns whether the owner of a certificate has signed a text."""
    try:
        public_key_in(certificate).verify(signature, text, ECDSA)
    except InvalidSignature:
        return False
    return True


def days_left(certificate: bytes) -> float:
    """Returns the time until a certificate expires (days), which is negative afterwards."""
    end = x509.load_pem_x509_certificate(certificate).not_valid_after_utc
    return (end.timestamp() - datetime.datetime.now(datetime.UTC).timestamp()) / 86_400


def subject(name: str) -> x509.Name:
    """Returns the name as certificates and requests have it."""
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _certificate(
    name: str,
    public_key: Any,
    authority_key: bytes,
    days: int,
    start: datetime.datetime | None,
    extensions: Sequence[x509.ExtensionType],
) -> bytes:
    start = start or datetime.datetime.now(datetime.UTC) - datetime.timedelta(hours=1)
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject(name))
        .issuer_name(subject("federation"))
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(start)
        .not_valid_after(start + datetime.timedelta(days=days, hours=1))
    )
    for extension in extensions:
        builder = builder.add_extension(extension, critical=True)
    return builder.sign(load_key(authority_key), hashes.SHA256()).public_bytes(PEM)


MEMBERS = "members.json"
PURPOSE = b"members of a federation\n"


@dataclass(frozen=True)
class Members:
    """The server and the sites of a federation."""

    version: int
    sites: list[str]
    """Names of all sites, also of revoked ones, in the order of the clients in a simulation."""
    revoked: list[str]
    public_keys: dict[str, str]
    """Keys that check the signatures of secure sums and receipts (hexadecimal), by name."""
    certificates: dict[str, str]
    """Certificates for TLS in PEM format, by name."""

    def signed(self, authority: Authority) -> str:
        """Returns the content of `members.json`."""
        content = asdict(self)
        signature = authority.sign(PURPOSE + json.dumps(content, sort_keys=True).encode())
        return json.dumps({"members": content, "signature": signature.hex()}, indent=1)

    @classmethod
    def read(cls, text: str, authority: bytes) -> "Members":
        """Returns the members in a text of `signed`. `authority` is the certificate of the signer.

        Raises UserError if it is damaged, or if somebody else has signed it.
        """
        try:
            found = json.loads(text)
            signed = PURPOSE + json.dumps(found["members"], sort_keys=True).encode()
            if is_signed_by(authority, bytes.fromhex(found["signature"]), signed):
                members = cls(**found["members"])
                check_names(members.sites, "the list of members")
                return members
        except ValueError, KeyError, TypeError, RecursionError:
            pass
        raise UserError(
            "the list of members has no valid signature of this federation's authority: ask the "
            f"coordinator for {MEMBERS} again"
        )


def install(path: Path, text: str) -> Members | None:
    """Writes a signed list of members into the folder of an owner, with the owner's certificate.

    Returns None if the folder has this list, or a newer one. Raises UserError if it does not follow
    from the list that the folder has.
    """
    folder = RunFolder(path)
    known = folder.read("federation")
    members = Members.read(text, (path / "authority.pem").read_bytes())
    if members.version <= known.get("version", 0):
        return None
    if (
        members.sites[: len(known["sites"])] != known["sites"]
        or not known["public_keys"].items() <= members.public_keys.items()
        or not set(known.get("revoked", ())) <= set(members.revoked)
    ):
        raise UserError(
            "the new list of members removes a site, replaces a key or takes a revocation back, "
            "which no command does: ask the coordinator for the reason"
        )
    write_private(path / "certificate.pem", members.certificates[known["owner"]].encode())
    listed = {name: value for name, value in asdict(members).items() if name != "certificates"}
    folder.write("federation", known | listed | {"members": text})
    return members


def fingerprint(public_key: bytes) -> str:
    """Returns the SHA-256 (hexadecimal) of a member's public key, which owners can compare."""
    return hashlib.sha256(public_key).hexdigest()


def check_names(sites: Sequence[str], option: str = "--sites") -> None:
    """Raises UserError for a name that no site can have, or that two sites have."""
    folded = [name.lower() for name in sites]  # some disks have one folder for `A` and `a`
    for name in sites:
        if not re.fullmatch(r"\w[\w.-]{0,62}", name, re.ASCII) or name == SERVER:
            raise UserError(
                f"{option} {name} is no name for a site: use letters, digits, '.', '-' and '_', "
                f"and not `{SERVER}`"
            )
        if folded.count(name.lower()) > 1:
            raise UserError(f"{option} names {name} twice: every site needs a name of its own")
