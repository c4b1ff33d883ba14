"""The folders of a federation, which `research federate prepare` writes.

authority/      stays with the coordinator, who adds and revokes sites with it
server/         for the machine of the server
sites/<name>/   one for each owner of data

The server and each site have the experiment (config.json, source/, start.safetensors), the members
(federation.json), the identity of the owner (key.pem, certificate.pem, authority.pem), and a key
for the signatures of secure sums (signing.key). Everybody has the public keys of all sites, so that
the server cannot invent some.

`submit` adds later experiments (see `submissions`).

`research federate accept` takes what the coordinator has sent into the folder of an owner. It
copies only the experiment, the certificates and the list of members. So nothing that arrives can
replace the owner's keys, policy or records.
"""

import hashlib
import shlex
import shutil
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import jax

from research.aggregation.secure import Identity as Signer
from research.base.configuration import nearest
from research.base.file_status import exists, is_dir, is_file
from research.data.federated.one_site import OwnFiles
from research.data.schema.stated import stated_schema, takes_schema, with_schema
from research.deployment.federation.authority import (
    AUTHORITY,
    SITES,
    Coordinator,
    begin_folder,
    coordinator,
    copy_agreed,
)
from research.deployment.federation.base_model import (
    has_base,
    pinned,
    pins_in,
    read_bases,
    with_own_base,
    write_bases,
)
from research.deployment.federation.deployable import MODEL, START, deployable, write_start
from research.deployment.federation.first_round import AGREED_SCHEMA, with_agreed_schema
from research.deployment.federation.keys import (
    KEY,
    REQUEST,
    SIGNING,
    Request,
    check_is_new,
    read_request,
    read_signer,
)
from research.deployment.federation.members import (
    MEMBERS,
    SERVER,
    Identity,
    Members,
    check_names,
    install,
)
from research.deployment.federation.server_setup import rehearse, with_noise, without_start
from research.deployment.federation.submissions import (
    FIRST,
    SUBMISSION,
    Submission,
    copy_experiment,
    digests_of,
    experiments_in,
    home_of,
    is_name,
)
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import log
from research.run_folder.storage.folder import RunFolder
from research.runs.preparation.saved_experiment import own_source, save_experiment, saved_experiment
from research.runs.storage.trust import approve_code

FILES = {"key": KEY, "certificate": "certificate.pem", "authority": "authority.pem"}
MIN_SITES = 2


@dataclass(frozen=True)
class FederationFolder:
    """The folder of the server, or of a site."""

    path: Path
    owner: str
    """Name of the site, or `server`."""
    sites: tuple[str, ...]
    """Names of all sites, in the order of the clients in a simulation."""
    address: str
    """Address of the server, HOST:PORT."""
    identity: Identity
    signer: Signer
    """Key with which the owner signs the messages of secure sums."""
    public_keys: dict[str, bytes]
    """Public keys of the signers, also that of the server, by name."""
    revoked: tuple[str, ...] = ()
    """Names of the sites that may not take part any more."""
    version: int = 0
    """Version of the list of members (0: the federation has no authority any more)."""
    members: str = ""
    """The list of members, as the authority has signed it."""
    policy: Path | None = None
    """File with the demands of a site, if it is not `policy.toml` in its folder."""
    accept: tuple[str, ...] = ()
    """Names of the risks that the owner's command accepts, beside those of the experiment."""

    @property
    def home(self) -> Path:
        """The folder with the owner's keys, which is `path` for the first experiment."""
        return home_of(self.path)

    @cached_property
    def submission(self) -> Submission | None:
        """The signed submission of the coordinator, if this is a later experiment's folder."""
        return Submission.at(self.path)

    @property
    def name(self) -> str:
        """Name of the experiment."""
        return FIRST if self.submission is None else self.submission.name

    @property
    def evaluates(self) -> bool:
        """Whether the experiment only scores its initial weights."""
        return self.submission is not None and self.submission.evaluates

    def experiments(self) -> dict[str, "FederationFolder"]:
        """Returns the owner's folders of all experiments by name, in their order."""
        return {name: replace(self, path=path) for name, path in experiments_in(self.home).items()}

    def named(self, name: str) -> "FederationFolder":
        """Returns the owner's folder of an experiment. Raises UserError if there is none."""
        if name not in (found := self.experiments()):
            raise UserError(f"{self.home} has no experiment {name}: {nearest(name, list(found))}")
        return found[name]

    @property
    def active(self) -> tuple[str, ...]:
        """Names of the sites that may take part."""
        return tuple(name for name in self.sites if name not in self.revoked)

    @property
    def run(self) -> RunFolder:
        """The folder as a run folder, which has the experiment."""
        return RunFolder(self.path)

    def experiment(self) -> Experiment:
        """Returns the agreed experiment, with this owner's base and the result of a first round."""
        return with_own_base(with_agreed_schema(saved_experiment(self.run), self.path), self.path)

    @property
    def experiment_digest(self) -> str:
        """SHA-256 (hexadecimal) of the experiment with its initial weights, the same for all."""
        signed = (self.path / SUBMISSION).read_bytes() if self.submission else b""
        config = (self.path / "config.json").read_bytes()
        return hashlib.sha256(config + self._start + signed).hexdigest()

    @cached_property
    def _start(self) -> bytes:
        if not exists(self.path / START):
            return b""
        with (self.path / START).open("rb") as file:
            return hashlib.file_digest(file, "sha256").digest()

    @classmethod
    def read(
        cls, path: Path, is_server: bool | None = None, *, connects: bool = True
    ) -> "FederationFolder":
        """Returns the folder at `path`, of the server or of a site (None: either). For the server,
        it may also be the folder above. Only an owner who `connects` needs a valid certificate.

        Raises UserError if it is incomplete, if it is another one's, or if others can read its key.
        """
        if home_of(path) != path and is_dir(path):
            return replace(cls.read(home_of(path), is_server, connects=connects), path=path)
        if is_server is not False and is_dir(path / SERVER):
            path = path / SERVER
        if is_server is False and is_dir(path / SITES):
            raise UserError(f"{path} has the folders of all sites: use {path / SITES}/NAME")
        if exists(path / REQUEST) and not exists(path / FILES["certificate"]):
            raise UserError(
                f"{path} has keys, but no certificate: send {REQUEST} to the coordinator, and run "
                f"`research federate accept "
                f"{shlex.quote(str(path))} RECEIVED` with the folder that comes back"
            )
        command = "prepare CONFIG --sites a b --to FOLDER"
        if not is_file(path / "federation.json"):
            raise UserError(
                f"{path} is no folder of a federation: give one that `research federate {command}` "
                "has written"
            )
        content = RunFolder(path).read("federation")
        owner, sites = content["owner"], tuple(content["sites"])
        if is_server is not None and is_server != (owner == SERVER):
            right = "the server" if is_server else "a site, sites/NAME, or the server's `run`"
            raise UserError(f"{path} belongs to {owner}: use the folder of {right}")
        secrets = [path / FILES["key"], path / SIGNING]
        if not any(exists(file) for file in secrets):
            raise UserError(
                f"{path} has no keys: if {owner} has made its own, run `research federate accept "
                f"FOLDER_WITH_KEYS {path}`, and use that folder"
            )
        try:
            open_to_others = [file for file in secrets if file.stat().st_mode & 0o077]
            parts = {name: (path / file).read_bytes() for name, file in FILES.items()}
            signer, identity = read_signer(path), Identity(**parts)
            name = identity.name
            if connects and name == owner:
                identity.check_dates()
                identity.check_origin()
        except ValueError, TypeError:
            raise UserError(
                f"a key or a certificate in {path} is damaged: copy the whole folder again"
            ) from None
        except OSError as error:
            raise UserError(
                f"{error.filename} cannot be read ({error.strerror}): copy the whole folder again"
            ) from None
        if open_to_others:
            raise UserError(
                f"other users can read {open_to_others[0]}, and take part as {owner}: run "
                f"`chmod 600 {' '.join(map(str, secrets))}`"
            )
        if name != owner:
            raise UserError(
                f"{path} has the certificate of {name}, and belongs to {owner}: copy the "
                "original folder again"
            )
        public_keys = {name: bytes.fromhex(key) for name, key in content["public_keys"].items()}
        listed = tuple(content.get("revoked", ())), content.get("version", 0)
        fields = path, owner, sites, content["address"], identity, signer, public_keys
        return cls(*fields, *listed, content.get("members", ""))

    def reread(self) -> "FederationFolder":
        """Returns the folder with the members and the certificate that it has now."""
        current = self.read(self.path, connects=False)
        return replace(current, address=self.address, policy=self.policy, accept=self.accept)

    def at(self, address: str | None) -> "FederationFolder":
        """Returns the folder with another `address` of the server (None: the same)."""
        return self if address is None else replace(self, address=check_address(address))


def prepare(
    experiment: Experiment,
    sites: Sequence[str],
    to: Path,
    address: str,
    days: int,
    requests: Sequence[Request] = (),
) -> list[Path]:
    """Writes the folders of a new federation into `to`, and returns those of the server and the
    sites. A site with one of the `requests` has its own keys, and the others get new ones.

    Raises UserError, and leaves nothing behind, if the server or a site would refuse the
    experiment, or if a name or the folder does not fit.
    """
    if len(sites) < MIN_SITES:
        raise UserError(f"--sites needs at least {MIN_SITES} names, but has {len(sites)}: add some")
    check_names(sites)
    check_names([request.name for request in requests], "--requests")
    if unknown := {request.name for request in requests} - set(sites):
        raise UserError(f"--requests has one of {min(unknown)}: add this name to --sites")
    check_address(address)
    place = None if has_base(experiment) else experiment.run.initialize_from
    experiment = without_start(deployable(experiment, len(sites)))
    check_is_new(to)
    existed = exists(to)
    folder = RunFolder(to / AUTHORITY)
    try:
        folder.path.mkdir(parents=True, mode=0o700)
    except OSError as error:
        raise UserError(f"--to {to} cannot be created ({error.strerror}): use another") from None
    try:
        _write_experiment(experiment, place, tuple(sites), folder, folder.path)
        owners = dict.fromkeys((SERVER, *sites)) | {request.name: request for request in requests}
        folders = Coordinator.create(folder.path, address).admit(owners, days)
        write_bases(to / SERVER, read_bases(folder.path))
        return folders
    except BaseException:
        for path in list(to.iterdir()) if existed else [to]:
            shutil.rmtree(path)
        raise


def _write_experiment(
    experiment: Experiment, place: str | None, sites: tuple[str, ...], folder: RunFolder, home: Path
) -> None:
    """Writes an experiment with its noise and the weights at `place`, after a rehearsal.
    `home` is the folder of the authority."""
    experiment = pinned(experiment, home)
    save_experiment(experiment, folder)
    with own_source(folder):  # the owners get only what the folder has
        training = rehearse(with_own_base(saved_experiment(folder), home), sites)
        if training.account is not None:
            save_experiment(with_noise(experiment, training.algorithm), folder)
        if place is not None:
            with jax.set_mesh(training.setup.mesh):
                write_start(folder.path, place, training, experiment.run.new_layers)


def submit(
    experiment: Experiment,
    path: Path,
    name: str,
    parent: str = "",
    evaluates: bool = False,
    min_sites: int | None = None,
) -> Path:
    """Signs a later experiment of the federation whose authority is in `path`. Returns its folder:
    the server's, if that is next to the authority.

    It starts from the model and the schema of the experiment `parent`, if one is named. It runs if
    `min_sites` accept it (None: all). Raises UserError as `prepare` does.
    """
    with coordinator(path) as authority:
        members, earlier = authority.members, experiments_in(authority.path)
        count = len(members.sites) - len(members.revoked)
        if not is_name(name) or name.lower() in map(str.lower, earlier):
            raise UserError(
                f"--name {name} must be new, and have only letters, digits, '.', '-' and '_': the "
                f"experiments so far are {', '.join(earlier)}"
            )
        if not MIN_SITES <= (min_sites or count) <= count:
            raise UserError(f"--min-sites must be from {MIN_SITES} to {count}, but is {min_sites}")
        start = None if has_base(experiment) else experiment.run.initialize_from
        if parent:
            if parent not in earlier:
                raise UserError(
                    f"--from {parent} is no experiment: {nearest(parent, list(earlier))}"
                )
            server = authority.folder_of(SERVER)
            place = server / earlier[parent].absolute().relative_to(authority.path.absolute())
            experiment = _continued(experiment, RunFolder(earlier[parent]), place)
            start = str(place / MODEL)
        if evaluates and experiment.run.initialize_from is None:
            raise UserError("--evaluate needs a model: add --from NAME, or --run.initialize-from")
        experiment = without_start(deployable(experiment, len(members.sites)))
        with tempfile.TemporaryDirectory(dir=authority.path) as temporary:
            draft = Path(temporary)
            _write_experiment(
                experiment, start, tuple(members.sites), RunFolder(draft), authority.path
            )
            if parent:
                _check_same_base(earlier[parent], draft)
            fields = name, len(earlier) + 1, min_sites or count, parent, evaluates
            (draft / SUBMISSION).write_bytes(authority.sign(Submission(*fields, digests_of(draft))))
            signed = copy_experiment(draft, authority.path)
        if authority.has_folder_of(SERVER):
            server = authority.folder_of(SERVER)
            write_bases(server, [*read_bases(server), *read_bases(authority.path)])
            return copy_experiment(signed, server)
        return signed


def _check_same_base(parent: Path, child: Path) -> None:
    """Raises UserError if an experiment has another base or tokenizer than its parent."""
    before, after = (pins_in(RunFolder(path).read("config")) for path in (parent, child))
    for part, pin in before.items():
        if part not in after or after[part].digest != pin.digest:
            raise UserError(
                f"--from continues a model with the {part} {pin}, but this experiment has "
                f"{after.get(part, 'none')}: use the same --model"
            )


def _continued(experiment: Experiment, parent: RunFolder, place: Path) -> Experiment:
    """Returns the experiment with the model and the schema of `parent`, whose folder at the server
    is `place`. Raises UserError if it names other columns or classes."""
    if experiment.run.initialize_from is not None and not has_base(experiment):
        raise UserError("--from and --run.initialize-from both give weights: leave one out")
    if not exists(place / MODEL):
        raise UserError(
            f"--from needs {place / MODEL}: name an experiment that has finished, as `research "
            "federate status` shows, and if the server is another machine, copy that file and any "
            f"{AGREED_SCHEMA} from there"
        )
    if has_base(experiment):
        return experiment
    run = replace(experiment.run, initialize_from=str(place / MODEL))
    approve_code(parent)  # the coordinator has written it
    with own_source(parent):
        old: Any = with_agreed_schema(saved_experiment(parent), place).data
    new: Any = experiment.data
    if not all(isinstance(data, OwnFiles) and takes_schema(data) for data in (old, new)):
        return replace(experiment, run=run)
    for name in ("inputs", "targets", "classes"):
        before, after = (getattr(data._completed(), name, ()) for data in (old, new))
        if after and {*after} != {*before}:
            raise UserError(
                f"--from keeps the {name} {before!r:.200}, but this experiment has {after!r:.200}: "
                f"use the same, or take only the weights with --run.initialize-from {place}"
            )
    log(f"the data keep the schema of {place}, with its order of columns and classes")
    names = ("inputs", "target", "classes", "scaling")  # sites with own scales have no other schema
    kept = {name: getattr(old, name) for name in names if hasattr(old, name) and hasattr(new, name)}
    return replace(experiment, data=with_schema(replace(new, **kept), stated_schema(old)), run=run)


def check_address(address: str, option: str = "--address") -> str:
    """Returns the address, or raises UserError if it is not HOST:PORT."""
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise UserError(
            f"{option} must be HOST:PORT with a port from 1 to 65535, but is {address}: write it "
            "as in federation.example.org:7443"
        )
    return address


def listening_address(address: str) -> str:
    """Returns where a server listens that sites reach at `address`: on all interfaces, unless the
    address is for this machine only."""
    host, _, port = address.rpartition(":")
    return address if host in ("localhost", "127.0.0.1", "[::1]") else f"[::]:{port}"


def accept(path: Path, received: Path) -> FederationFolder:
    """Returns the folder at `path`, after it has taken a `received` folder, experiment or list of
    members.

    Raises UserError if that is for another owner or federation.
    """
    if exists(received / SUBMISSION):
        home = FederationFolder.read(path, connects=False).home
        return FederationFolder.read(copy_experiment(received, home), connects=False)
    try:
        if is_dir(received):
            sent = RunFolder(received).read("federation")
            text = sent["members"]
        else:
            text = received.read_text()
    except OSError, KeyError, ValueError:
        raise UserError(
            f"{received} is nothing that a coordinator sends: give the folder that `prepare` or "
            f"`add` has written for this site, or {MEMBERS}"
        ) from None
    if is_dir(received) and exists(path / REQUEST) and not exists(path / "certificate.pem"):
        _take_first(path, received, text, check_address(str(sent.get("address"))))
    else:
        path = FederationFolder.read(path, connects=False).home
    install(path, text)
    return FederationFolder.read(path, connects=False)


def _take_first(path: Path, received: Path, text: str, address: str) -> None:
    """Copies the experiment into a folder with keys, if the list of members has these keys."""
    request = read_request(path / REQUEST)
    try:
        authority = (received / "authority.pem").read_bytes()
    except OSError:
        raise UserError(f"{received} has no authority.pem: copy the whole folder again") from None
    members = Members.read(text, authority)
    if members.public_keys.get(request.name) != request.signing_key.hex():
        raise UserError(
            f"{received} was not made for the keys in {path}: send {path / REQUEST} to the "
            "coordinator, for `prepare --requests` or `add --request`"
        )
    certificate = members.certificates[request.name].encode()
    Identity((path / KEY).read_bytes(), certificate, authority).check_origin()
    copy_agreed(received, path)
    begin_folder(path, request.name, address)
