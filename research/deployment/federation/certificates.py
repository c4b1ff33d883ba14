"""Keys and certificates of a federation.

Each federation has an `Authority`, which signs a certificate for the server and one for every site.
The name in a certificate is the identity of its owner.
"""

import datetime
from collections.abc import Sequence
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from research.errors import UserError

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
        except (InvalidSignature, ValueError, TypeError):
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
