"""The conditions under which a site takes part, and its checks of the experiment and each round.

The owner writes the conditions in `policy.toml`. The site checks them before it runs any code of
the coordinator, before it connects, and before each answer.

A later experiment also needs the owner's approval, unless the policy accepts experiments. New code
and new columns always need it.

`Agreement` has the terms that the site has agreed to, and checks every round against them. The site
computes with its own copy of the experiment, so the server cannot change the local steps, the
clipping or the secure sums. What only the server does, it has to state in each round.
"""

import hashlib
import json
import math
import re
import shlex
import tomllib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

from research.algorithms.federated.engine.example_privacy import ExamplePrivacy
from research.base.configuration import IMPORT, Json, nearest
from research.base.file_status import exists
from research.base.paths import is_address
from research.base.private_folders import write_private
from research.base.user_code.source import read_source
from research.data.federated.one_site import Texts, site_schema
from research.data.schema import Schema
from research.data.schema.encoding import target_columns
from research.data.schema.stated import stated_schema, takes_schema
from research.data.tables.config import TableFile
from research.deployment.federation.at_site.ledger import TotalLedger, unit_of
from research.deployment.federation.base_model import Pin, pins_in
from research.deployment.federation.deployable import federated
from research.deployment.federation.first_round import has_first_round
from research.deployment.federation.folders import FederationFolder
from research.deployment.federation.members import SERVER, fingerprint
from research.deployment.federation.messages import SiteMessage
from research.deployment.federation.secure_sums import secure_stage
from research.deployment.federation.submissions import FIRST, home_of
from research.errors import UserError
from research.experiment import Experiment
from research.privacy import Budget, Event
from research.privacy.accounting import COARSE, PUBLIC_SEED, Spent, does_not_hold, epsilon_of
from research.run_folder.storage.json_files import read_json
from research.runs.preparation.saved_experiment import SCHEMA
from research.runs.storage.trust import approve_code, is_approved

TOLERANCE = 1.001
"""Factor by which two computations of the same ε may differ."""


def privacy_of(experiment: Experiment) -> Any:
    """Returns the settings with `epsilon`, `delta` and `seed`, or None if there is no privacy."""
    algorithm = experiment.algorithm
    return (
        algorithm if isinstance(algorithm, ExamplePrivacy) else getattr(algorithm, "privacy", None)
    )


def has_public_seed(experiment: Experiment) -> bool:
    """Returns whether everybody who has the experiment can compute its noise."""
    privacy = privacy_of(experiment)
    return privacy is not None and privacy.seed is not None


def violations_of_schema(experiment: Experiment) -> tuple[str, ...]:
    """Returns the reasons why an ε for whole sites does not hold with the agreed schema."""
    if getattr(experiment.algorithm, "privacy", None) is None:
        return ()
    schema = site_schema(experiment.data)
    return tuple(
        each.reason for each in schema.couplings() + schema.couplings_of_estimates("client")
    )


def known_violations(experiment: Experiment) -> list[str]:
    """Returns the reasons why ε does not hold, as far as the coordinator can know them."""
    seed = [PUBLIC_SEED] if has_public_seed(experiment) else []
    return [*seed, *violations_of_schema(experiment)]


def agreed_release(experiment: Experiment, sites: int) -> tuple[Budget, Event] | None:
    """Returns the budget of a site and the release of each round, if the server adds noise."""
    algorithm = federated(experiment)
    if (privacy := getattr(algorithm, "privacy", None)) is None:
        return None
    privacy = privacy.resolve(sites, algorithm.clients_per_round, experiment.run.steps)
    return privacy.budget, privacy.release(sites, algorithm.clients_per_round).event


class Agreement:
    """The rounds and the privacy to which a site has agreed."""

    def __init__(self, experiment: Experiment, sites: int, trains: bool = True):
        self._rounds = experiment.run.steps if trains else 0
        self._release = agreed_release(experiment, sites)

    def check(self, question: SiteMessage) -> None:
        """Raises UserError if the server asks for an update that the experiment does not have."""
        step: Any = question.metadata.get("round")
        if type(step) is not int or not 0 <= step < self._rounds:
            raise broken(f"it asks for a round beyond the {self._rounds} agreed ones")
        if "step" not in question.arrays or question.arrays["step"].tolist() != step:
            raise broken(f"it sends the model of another round for round {step + 1}")
        if self._release is None:
            return
        (budget, release), stated = self._release, question.metadata.get("epsilon")
        if question.metadata.get("release") != list(release):
            raise broken(
                f"it states the noise and sampling {question.metadata.get('release')!s:.80}, "
                f"instead of {list(release)}"
            )
        least = epsilon_of([(release, step + 1)], budget.delta, COARSE)
        if not isinstance(stated, float) or not least <= TOLERANCE * stated:
            raise broken(f"it states ε = {stated!s:.20}, and {step + 1} rounds spend {least:.3f}")
        if not max(stated, least) <= TOLERANCE * budget.epsilon:
            raise broken(f"round {step + 1} would spend ε = {stated:.3f} of {budget.epsilon:g}")


def broken(reason: str) -> UserError:
    """Returns the error with which a site stops, before it sends anything."""
    return UserError(
        f"the server does not follow the agreed experiment, because {reason}: nothing was sent; "
        "ask the owner of the server for the reason"
    )


POLICY, DECISION = "policy.toml", "decision.json"


class Refusal(UserError):
    """An experiment in which a site takes no part. The server learns only `told`."""

    def __init__(self, message: str, told: str = "its policy does not allow it"):
        super().__init__(message)
        self.told = told


class NeedsApproval(UserError):
    """An experiment about which the owner of a site has yet to decide."""


def decide(folder: FederationFolder, approves: bool) -> None:
    """Records the owner's decision about the later experiment in a site's folder."""
    if folder.submission is None:
        raise UserError(
            f"an owner agrees to the experiment {FIRST} by `join`: name a later one, or stop "
            "`join` to leave this one"
        )
    content = {"experiment": folder.experiment_digest, "approved": approves}
    write_private(folder.path / DECISION, json.dumps(content).encode())


def decision(folder: FederationFolder) -> bool | None:
    """Returns whether the owner has approved an experiment, or None if nothing is decided."""
    if folder.submission is None:
        return True
    content = read_json(folder.path / DECISION, fix="decide again with `research federate approve`")
    is_decided = content.get("experiment") == folder.experiment_digest
    return content["approved"] is True if is_decided else None


def check_not_declined(folder: FederationFolder) -> None:
    """Raises Refusal if the owner has declined an experiment."""
    if decision(folder) is False:
        raise Refusal(
            f"its owner has declined {folder.name}, so this site sends nothing more for it",
            "its owner has declined",
        )


@dataclass(frozen=True)
class Policy:
    """Demands of a site. A site without a policy file demands nothing."""

    max_epsilon: float | None = None
    """Largest ε, of all experiments together. Each needs differential privacy with secret noise."""
    max_delta: float | None = None
    """Largest δ."""
    secure_aggregation: bool = False
    """Whether the server may only see sums."""
    min_sites: int = 0
    """Smallest number of sites in the federation, in a round's cohort, and in each secure sum."""
    approved_code: list[str] | None = None
    """SHA-256 of each file with the coordinator's code that may run (None: what the owner has
    approved with `--trust`, or as a later experiment)."""
    approved_sites: list[str] | None = None
    """Fingerprints of the keys of the other sites (None: those that the authority signs)."""
    example_privacy: bool = False
    """Whether ε must be that of each example, with noise that the sites add."""
    matching_columns: bool = False
    """Whether the site stops if one of its columns does not fit the agreed schema."""
    known_differences: Sequence[str] = ()
    """Columns that may differ from the schema, without a warning."""
    share_scores: bool | None = None
    """Whether the server gets the sums for recall, AUROC and the confusion matrix (None: unless
    the experiment has a secure sum or differential privacy)."""
    accept_experiments: bool = False
    """Whether a later experiment that keeps all demands needs no approval of the owner."""
    ledger: str | None = None
    """File with the privacy spent, which the site shares with other federations on its data."""
    approved_models: list[str] | None = None
    """Digests of the bases and tokenizers that it may load (None: those given with `--base`)."""

    @classmethod
    def read(cls, folder: Path, path: Path | None = None) -> "Policy":
        """Returns the policy at `path` (None: that in the site's `folder`, if it has one)."""
        folder = home_of(folder)
        if path is None and not exists(folder / POLICY):
            return cls()
        path = path or folder / POLICY
        try:
            content = tomllib.loads(path.read_text(encoding="utf-8-sig"))
        except (OSError, ValueError, RecursionError) as error:
            raise UserError(f"{path} cannot be read ({error}): give a TOML file in UTF-8") from None
        names = [field.name for field in fields(cls)]
        for name, value in content.items():
            if name not in names:
                raise UserError(f"{path} has `{name}`, which is no demand: {nearest(name, names)}")
            if expected := _misfit(name, value):
                raise UserError(f"{name} in {path} must be {expected}, but is {value!r:.80}")
        return cls(**content)

    def describe(self, folder: FederationFolder) -> str:
        """Returns a line with the demands. Raises UserError if their file has a mistaken name."""
        path = folder.policy or folder.home / POLICY
        for file in () if exists(path) else folder.home.iterdir():
            if re.fullmatch(r"(?i)policy(\.(?!bak|old)\w+)*", file.name):
                raise UserError(f"{file} is not read as a policy: name it {POLICY}, or remove it")
        given = [field.name for field in fields(self) if getattr(self, field.name) != field.default]
        if demands := ", ".join(f"{name} = {json.dumps(getattr(self, name))}" for name in given):
            return f"the demands in force, from {path}: {demands}"
        reason = "has no demands" if exists(path) else "does not exist"
        return f"this site demands nothing, because {path} {reason}"

    def check_code(self, folder: FederationFolder) -> None:
        """Raises UserError if the folder has code or a model that is not approved. It runs none."""
        if folder.owner != SERVER:
            self._check_models(folder.run.read("config"))
        if folder.submission is not None:
            if folder.owner != SERVER and not decision(folder) and not self._knows_code(folder):
                raise _needs_approval(folder, "has new code")
            return
        if self.approved_code is None:
            return
        for name, digest in code_in(folder).items():
            if digest not in map(str.lower, self.approved_code):
                raise _refused(
                    f"{folder.path / name} would run, and its SHA-256 {digest} is not in "
                    "approved_code",
                    "read the file, and add its digest if you trust it",
                )

    def _check_models(self, config: Json) -> None:
        """Checks the JSON, because building an experiment from it can already download a model."""
        for place in _foreign_places(config):
            raise _refused(f"the experiment would open {place!a:.200}, which is not its --base")
        if self.approved_models is None:
            return
        for part, pin in pins_in(config).items():
            if pin.digest not in map(str.lower, self.approved_models):
                raise _refused(
                    f"the digest {pin.digest} of the {part} is not in approved_models",
                    "add it if you trust these files",
                )

    def _knows_code(self, folder: FederationFolder) -> bool:
        """Returns whether the policy lists an experiment's code, or an approved one had it."""
        if self.approved_code is not None:
            return set(code_in(folder).values()) <= set(map(str.lower, self.approved_code))

        def code(folder: FederationFolder) -> set[Any]:
            files = {item for item in code_in(folder).items() if item[0] != "config.json"}
            return files | set(named_code(folder))

        agreed = filter(decision, folder.experiments().values())
        # The first experiment has no decision, so its code counts once the owner has trusted it.
        known = [code(each) for each in agreed if each.submission or is_approved(each.run)]
        return any(code(folder) <= each for each in known)

    def check_accepted(self, folder: FederationFolder) -> None:
        """Raises UserError unless the owner or the policy accepts an experiment. Runs no code,
        but records what they have approved, so that `verify` and `predict` may run it."""
        check_not_declined(folder)
        self.check_code(folder)
        if not decision(folder) and not self.accept_experiments:
            raise _needs_approval(folder, "is new")
        # Without a list or a decision, the code of the first experiment needs `--trust`.
        if self.approved_code is not None or folder.submission is not None:
            approve_code(folder.run)

    def check_terms(self, folder: FederationFolder, experiment: Experiment) -> None:
        """Raises UserError unless the site takes part in an experiment. It reads no data."""
        self.check_members(folder)
        if not folder.evaluates:
            self.check_experiment(experiment)
            own = planned_releases(folder, experiment)
            self.check_total(self.total(folder), experiment, own)
        if not decision(folder) and (names := _new_columns(folder, experiment)):
            raise _needs_approval(folder, f"reads the new columns {names!r:.200}")
        if not decision(folder) and isinstance(experiment.data, Texts) and _reads_anew(folder):
            raise _needs_approval(folder, "reads the files as another kind of text")

    def total(self, folder: FederationFolder) -> TotalLedger:
        """Returns the ledger of all experiments of a site."""
        return TotalLedger(folder.home, folder.public_keys[SERVER], folder.name, self.ledger)

    def check_total(self, total: TotalLedger, experiment: Experiment, own: Spent) -> None:
        """Raises UserError if the releases `own` and all other experiments exceed the budget."""
        if self.max_epsilon is None or not (others := total.others()):
            return
        unit = protected_unit(experiment)
        if units := {entry["unit"] for entry in others} - {"", unit}:
            raise _refused(f"its ledger is for each {min(units)}, and this ε is for each {unit}")
        epsilon = total.epsilon(own, self.max_delta or privacy_of(experiment).delta)
        if not epsilon <= TOLERANCE * self.max_epsilon:
            raise Refusal(
                f"this site's budget does not last: max_epsilon is {self.max_epsilon:g}, and with "
                f"its {len(others)} other experiments this one would spend ε = {epsilon:.3f}: ask "
                "for an experiment with a smaller ε",
                "its privacy budget does not last for it",
            )

    def check_members(self, folder: FederationFolder) -> None:
        """Raises UserError if the federation has too few sites, or one that is not approved."""
        if len(folder.active) < self.min_sites:
            raise _refused(f"min_sites is {self.min_sites}, and there are {len(folder.active)}")
        for name in folder.active if self.approved_sites is not None else ():
            key = fingerprint(folder.public_keys[name])
            if name != folder.owner and key not in map(str.lower, self.approved_sites or ()):
                raise _refused(
                    f"the key {key} of {name} is not in approved_sites",
                    f"ask {name} itself for its fingerprint, and add it if it is this one",
                )

    def check_experiment(self, experiment: Experiment) -> None:
        """Raises UserError if the experiment protects the site less than it demands."""
        algorithm = federated(experiment)
        stage, privacy = secure_stage(algorithm), privacy_of(experiment)
        if self.example_privacy and not isinstance(algorithm, ExamplePrivacy):
            raise _refused("example_privacy is true, and the sites would add no noise themselves")
        if self.example_privacy and has_public_seed(experiment):
            raise _refused("example_privacy is true, and the seed of the noise is public")
        self.check_data(violations_of_schema(experiment))
        if self.secure_aggregation and stage is None:
            raise _refused("secure_aggregation is true, and the server would see each update")
        together = algorithm.clients_per_round // (1 if stage is None else stage.groups)
        if together < self.min_sites:
            raise _refused(f"min_sites is {self.min_sites}, and a round adds up only {together}")
        for name, limit in (("epsilon", self.max_epsilon), ("delta", self.max_delta)):
            if limit is None:
                continue
            demand = f"max_{name} is {limit:g}"
            if privacy is None:
                raise _refused(f"{demand}, and the experiment has no differential privacy")
            if has_public_seed(experiment):
                raise _refused(f"{demand}, and the seed of the noise is public, in config.json")
            if getattr(privacy, name) > limit:
                raise _refused(f"{demand}, and the experiment has {getattr(privacy, name):g}")

    def check_columns(self, names: Sequence[str]) -> None:
        """Raises UserError if it demands matching columns, and those with these `names` differ."""
        names = [name for name in names if name not in self.known_differences]
        if names and self.matching_columns:
            raise _refused(
                f"matching_columns is true, and {', '.join(map(repr, names)):.200} of its file "
                "cannot be confirmed to fit the schema",
                "correct the file and ask for a new experiment, or add known_differences",
            )

    def shares_scores(self, experiment: Experiment) -> bool:
        """Returns whether the site sends the sums of its scores in this experiment."""
        if self.share_scores is not None:
            return self.share_scores
        if self.max_epsilon or self.max_delta or self.example_privacy or self.secure_aggregation:
            return False  # an evaluation alone need not have these protections
        return privacy_of(experiment) is None and secure_stage(federated(experiment)) is None

    def check_data(self, violations: Sequence[str]) -> None:
        """Raises UserError if it demands an ε, and there are reasons why that does not hold."""
        if violations and (self.example_privacy or self.max_epsilon or self.max_delta):
            raise _refused(does_not_hold(violations), "ask the coordinator for a stated schema")


def protected_unit(experiment: Experiment) -> str:
    """Returns the unit of privacy, or an empty text if no ε protects anybody."""
    if privacy_of(experiment) is None or has_public_seed(experiment):
        return ""
    return unit_of(experiment) if isinstance(experiment.algorithm, ExamplePrivacy) else "site"


def planned_releases(
    folder: FederationFolder, experiment: Experiment, steps: int | None = None
) -> Spent:
    """Returns the releases of an experiment, after some noisy `steps` of the site (None: all).

    A site cannot count the releases of a server, so all agreed ones count. A schema that was taken
    from an earlier experiment has been counted there.
    """
    algorithm, data, rounds = experiment.algorithm, experiment.data, experiment.run.steps
    if not isinstance(algorithm, ExamplePrivacy):
        agreed = agreed_release(experiment, len(folder.sites))
        return [] if agreed is None else [(agreed[1], rounds)]
    is_inherited = (
        folder.submission and folder.submission.parent and not has_first_round(experiment)
    )
    noises = stated_schema(data).releases if takes_schema(data) and not is_inherited else ()
    steps = rounds * algorithm.steps_per_round if steps is None else steps
    return [*((Event(noise, 1.0), 1) for noise in noises), (algorithm.event(), steps)]


def _new_columns(folder: FederationFolder, experiment: Experiment) -> list[str]:
    """Returns the columns that an experiment reads, and that no approved one has read."""
    if not isinstance(experiment.data, TableFile):
        return []
    known: set[str] = set()
    persons = set()  # another column would change the unit of privacy
    for each in folder.experiments().values():
        if decision(each) and exists(each.path / SCHEMA):
            persons.add(each.run.read("config")["data"].get("person", ""))
            schema: Any = Schema.read(each.path / SCHEMA)
            known.update(part.name for part in getattr(schema.inputs, "columns", ()))
            known.update(target_columns(schema.targets))
    config = experiment.data._completed()
    new = [name for name in (*(config.inputs or ["all"]), *config.targets) if name not in known]
    is_other_person = bool(persons) and config.person not in persons
    return [*new, f"--data.person {config.person or None}"] if is_other_person else new


def _reads_anew(folder: FederationFolder) -> bool:
    """Returns whether no approved experiment has the same kind of data, unit of privacy and
    column of documents."""

    def reading(experiment: FederationFolder) -> list[object]:
        data = experiment.run.read("config")["data"]
        return [data.get(name) for name in ("type", "person", "unit", "column")]

    approved = filter(decision, folder.experiments().values())
    return reading(folder) not in map(reading, approved)


def _foreign_places(config: Json) -> Iterator[object]:
    """Yields the models and files that an experiment names without a digest. `prepare` writes
    none. A user's class of data is code, which the policy approves with its settings."""
    data = {} if ":" in str(config["data"].get("type")) else config["data"]
    if config["model"].get("type") == "HuggingFace":
        yield config["model"].get("place")
    if str(config["model"].get("type")).startswith("Converted"):  # these can name another model
        yield config["model"].get("settings")
    start = config["run"].get("initialize_from")
    if start is not None and not (Pin.read(start) and "tokenizer" in config["data"]):
        yield start
    if data.get("tokenizer") not in (None, "byte") and not Pin.read(data["tokenizer"]):
        yield data["tokenizer"]
    if data.get("template") is not None:
        yield data["template"]
    yield from filter(is_address, (data.get("path"), data.get("schema")))


def has_fixed_test_split(folder: FederationFolder) -> bool:
    """Returns whether an experiment holds out the same records as the earliest one to which the
    owner has agreed. Nearly every setting of the data can move records, so all are compared."""

    def split(each: FederationFolder) -> tuple[Any, ...]:
        unused = dict.fromkeys(("batch", "schema_text"))
        return each.run.read("config")["data"] | unused, Schema.read(each.path / SCHEMA)

    agreed = [e for e in folder.experiments().values() if decision(e) and exists(e.path / SCHEMA)]
    return bool(agreed) and split(agreed[0]) == split(folder)


def _needs_approval(folder: FederationFolder, reason: str) -> NeedsApproval:
    return NeedsApproval(
        f"the experiment {folder.name} {reason}, and needs the approval of this site's owner: read "
        f"`research federate show {shlex.quote(str(folder.path))}`, and run `research federate "
        f"approve {shlex.quote(str(folder.home))} {folder.name}`, or the same with `decline`"
    )


def code_in(folder: FederationFolder) -> dict[str, str]:
    """Returns the SHA-256 of the files with code of the coordinator, by their paths in the folder.

    config.json is one of them if it names code from outside of this package, because it can also
    call what is installed at the site.
    """
    if not named_code(folder):
        return {}
    files = {f"source/{file.path}": file.content for file in read_source(folder.run.source)}
    files["config.json"] = (folder.path / "config.json").read_bytes()
    return {name: hashlib.sha256(content).hexdigest() for name, content in files.items()}


def named_code(folder: FederationFolder) -> list[str]:
    """Returns the classes and functions that the experiment imports by their names, and a chat
    template of the coordinator, which is a program too."""

    def names(value: Any) -> Iterator[str]:
        if isinstance(value, dict):
            if IMPORT in value:
                yield str(value[IMPORT])
            if ":" in str(value.get("type", "")):
                yield str(value["type"])
            if template := value.get("template_text"):
                yield f"chat template {hashlib.sha256(ascii(template).encode()).hexdigest()}"
            value = list(value.values())
        for part in value if isinstance(value, list) else ():
            yield from names(part)

    return sorted(set(names(folder.run.read("config"))))


def describe_code(folder: FederationFolder) -> list[str]:
    """Returns lines that say which code the experiment in a folder runs, and what it loads."""
    pins = pins_in(folder.run.read("config"))
    loaded = [f"its {part} has the digest {' '.join(pin)}".strip() for part, pin in pins.items()]
    if not (files := code_in(folder)):
        return ["the experiment runs only the code of this package", *loaded]
    return [
        f"the experiment runs code from outside of this package: {ascii(named_code(folder))[1:-1]}",
        *(f"  {digest}  {ascii(name)[1:-1]}" for name, digest in files.items()),
        *loaded,
    ]


def _misfit(name: str, value: Any) -> str:
    """Returns what a demand must be if it is something else, or an empty text."""
    if name.startswith("max_"):
        return "" if type(value) in (int, float) and 0 < value < math.inf else "a number above 0"
    if Policy.__annotations__[name] in (bool, bool | None):
        return "" if type(value) is bool else "true or false"
    if name == "ledger":
        return "" if isinstance(value, str) and value else "the path of a file"
    if name == "known_differences":
        are_names = isinstance(value, list) and all(isinstance(each, str) for each in value)
        return "" if are_names else "a list of the names of columns"
    if name == "min_sites":
        return "" if type(value) is int and value >= 0 else "a whole number"
    is_list = isinstance(value, list) and all(
        isinstance(digest, str) and re.fullmatch("[0-9a-fA-F]{64}", digest) for digest in value
    )
    return "" if is_list else "a list of digests with 64 hexadecimal digits each"


def _refused(reason: str, fix: str = "ask the coordinator for another experiment") -> Refusal:
    return Refusal(f"this site's policy does not allow it to take part: {reason}: {fix}")
