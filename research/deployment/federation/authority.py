"""The folder `authority/` of the coordinator, and the commands that change who is a member.

It has the key that signs certificates and the list of members, and the experiment for later sites.
The server does not need it.
"""

import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from research.base.file_status import exists, is_dir
from research.base.private_folders import write_private
from research.deployment.federation.base_model import with_own_base
from research.deployment.federation.deployable import MODEL, START
from research.deployment.federation.keys import Request, make_keys
from research.deployment.federation.members import (
    MEMBERS,
    SERVER,
    Authority,
    Members,
    check_names,
    install,
    public_key_in,
)
from research.deployment.federation.server_setup import check_can_grow
from research.deployment.federation.submissions import CANCELLED, Submission, experiments_in
from research.errors import UserError
from research.run_folder.storage.folder import RunFolder
from research.runs.preparation.saved_experiment import own_source, saved_experiment
from research.runs.storage.trust import APPROVED, approve_code

AUTHORITY, SITES, AUTHORITY_KEY = "authority", "sites", "authority.key"
AGREED = ("config.json", "format.json", "source", APPROVED, START, "authority.pem")
"""Files that are the same in all folders of a federation."""


class Coordinator:
    """The authority of a federation, with its list of members."""

    def __init__(self, path: Path):
        """Raises UserError if `path` is not the folder of an authority."""
        self.path = path
        try:
            key, certificate = (path / AUTHORITY_KEY), (path / "authority.pem")
            if key.stat().st_mode & 0o077:
                raise UserError(f"other users can read {key}, and add sites: run `chmod 600 {key}`")
            self._authority = Authority(key.read_bytes(), certificate.read_bytes())
            self.members = Members.read((path / MEMBERS).read_text(), self._authority.certificate)
        except OSError as error:
            raise UserError(
                f"{error.filename} cannot be read ({error.strerror}): copy the whole folder again"
            ) from None

    @classmethod
    def create(cls, path: Path, address: str) -> "Coordinator":
        """Returns a new authority without members, in a folder that has the experiment."""
        authority = Authority.create()
        write_private(path / AUTHORITY_KEY, authority.key)
        write_private(path / "authority.pem", authority.certificate)
        write_private(path / MEMBERS, Members(0, [], [], {}, {}).signed(authority).encode())
        RunFolder(path).write("settings", {"address": address})
        return cls(path)

    def folder_of(self, name: str) -> Path:
        """Returns the folder that is written for a member."""
        return self.path.parent / (SERVER if name == SERVER else f"{SITES}/{name}")

    def admit(self, requests: Mapping[str, Request | None], days: int) -> list[Path]:
        """Adds members, and returns their folders. Those without a request get new keys."""
        keys, certificates = dict(self.members.public_keys), dict(self.members.certificates)
        address = RunFolder(self.path).read("settings")["address"]
        for name, request in requests.items():
            path = self.folder_of(name)
            request = request or make_keys(name, path)
            if request.signing_key.hex() in keys.values():
                raise UserError(f"{name} has the key of another member: ask it for a new request")
            keys[name] = request.signing_key.hex()
            certificates[name] = self._authority.certify(
                name, request.connection_key, days
            ).decode()
            path.mkdir(parents=True, mode=0o700, exist_ok=True)
            copy_agreed(self.path, path)
            begin_folder(path, name, address)
        sites = [*self.members.sites, *(name for name in requests if name != SERVER)]
        self._publish(sites=sites, public_keys=keys, certificates=certificates)
        return [self.folder_of(name) for name in requests]

    def add(self, name: str, request: Request | None, days: int) -> Path:
        """Adds a site to a federation that may have begun, and returns its folder."""
        if name in self.members.sites:
            raise UserError(f"{name} is or was a site of this federation: choose another name")
        check_names([*self.members.sites, name], "--site")
        if request is not None and request.name != name:
            raise UserError(f"--request is that of {request.name!r:.80}: use it with that --site")
        for path in experiments_in(self.path).values():
            at_server = self.folder_of(SERVER) / path.relative_to(self.path)
            if not any(exists(at_server / end) for end in (MODEL, CANCELLED)):
                approve_code(RunFolder(path))  # the coordinator has written it
                with own_source(RunFolder(path)):
                    experiment = with_own_base(saved_experiment(RunFolder(path)), path)
                    check_can_grow(experiment, (*self.members.sites,), name)
        return self.admit({name: request}, days)[0]

    def revoke(self, name: str) -> None:
        """Ends the membership of a site, for good."""
        if name not in self.members.sites:
            names = ", ".join(self.members.sites)
            raise UserError(f"--site {name} is no site of this federation: use one of {names}")
        self._publish(revoked=sorted({*self.members.revoked, name}))

    def renew(self, days: int) -> None:
        """Signs new certificates for the keys of the server and of all sites but revoked ones."""
        renewed = {
            name: self._authority.certify(name, public_key_in(old.encode()), days).decode()
            for name, old in self.members.certificates.items()
            if name not in self.members.revoked
        }
        self._publish(certificates=self.members.certificates | renewed)

    def sign(self, submission: Submission) -> bytes:
        """Returns the content of the signed file of a later experiment."""
        return submission.signed(self._authority)

    def has_folder_of(self, name: str) -> bool:
        """Returns whether the folder of a member is next to that of the authority."""
        path = self.folder_of(name)
        return exists(path / "federation.json") and (
            (path / "authority.pem").read_bytes() == self._authority.certificate
        )

    def _publish(self, **changes: object) -> None:
        """Signs the changed list, and writes it into the members' folders on this machine."""
        self.members = replace(self.members, version=self.members.version + 1, **changes)  # type: ignore[arg-type]
        text = self.members.signed(self._authority)
        write_private(self.path / MEMBERS, text.encode())
        for name in filter(self.has_folder_of, self.members.certificates):
            install(self.folder_of(name), text)


@contextmanager
def coordinator(path: Path) -> Iterator[Coordinator]:
    """Yields the authority in `path` or below it, and keeps other commands from changing it."""
    found = path / AUTHORITY if is_dir(path / AUTHORITY) else path
    if not exists(found / AUTHORITY_KEY):
        raise UserError(
            f"{path} has no {AUTHORITY}/{AUTHORITY_KEY}: give the folder that `research federate "
            "prepare` has written, or prepare a new federation with --run.initialize-from the "
            "server's folder"
        )
    with RunFolder(found).locked(patience=10):
        yield Coordinator(found)


def copy_agreed(source: Path, to: Path) -> None:
    """Copies the experiment and the authority's certificate, which only this user can change."""
    for name in AGREED:
        for file in (source / name, *sorted((source / name).rglob("*"))):
            target = to / file.relative_to(source)
            if file.is_symlink():
                raise UserError(f"{file} is a link: ask the coordinator for the files themselves")
            if is_dir(file):
                target.mkdir(mode=0o700, exist_ok=True)
            elif exists(file):
                shutil.copyfile(file, target)
                target.chmod(0o600)


def begin_folder(path: Path, owner: str, address: str) -> None:
    """Writes `federation.json` without members, for `install`."""
    content = {"owner": owner, "address": address, "sites": [], "public_keys": {}}
    RunFolder(path).write("federation", content)
