"""The receipt of a run: who took part, with which code and settings, and what came out.

The server signs it at the end, and every site gets a copy, `receipt.json`. `verify` compares each
of its statements with what an owner knows.

A site knows the experiment, the code, its model, the members of its secure sums, and what it has
sent. It cannot know what the server has done with the updates. A receipt says this, too.

Receipts of earlier releases can be verified after an upgrade, because their code is recognized.
`releases/NAME.txt` has the SHA-256 of each Python file of a release. `scripts/release_fixtures.py`
writes it. A receipt has one digest of all these files and of the user's own. A wheel of release
3891d6e also counted its configs, which `releases/3891d6e+configs.txt` lists.
"""

import hashlib
import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from research.aggregation.secure import MIN_CLIENTS
from research.aggregation.secure.keys import verify as is_signed_by
from research.algorithms.federated.engine.example_privacy import ExamplePrivacy
from research.base import formats
from research.base.file_status import exists, is_file
from research.base.plain_text import printable
from research.base.user_code.source import source_of
from research.deployment.federation.at_server.admit_or_refuse import OTHER_VERSIONS
from research.deployment.federation.at_server.rounds import read_rounds
from research.deployment.federation.at_site.ledger import (
    SENT,
    TotalLedger,
    ledger_of,
    read_sent,
    unit_of,
    violations_in,
)
from research.deployment.federation.at_site.policy import (
    TOLERANCE,
    Policy,
    agreed_release,
    has_public_seed,
    privacy_of,
    violations_of_schema,
)
from research.deployment.federation.base_model import BASE, pins_in
from research.deployment.federation.deployable import (
    BUFFERS,
    MODEL,
    PARAMETERS,
    PERSONAL,
    START,
    STEP,
    federated,
)
from research.deployment.federation.first_round import AGREED_SCHEMA, digest_of_schema
from research.deployment.federation.folders import FederationFolder
from research.deployment.federation.members import SERVER
from research.deployment.federation.messages import digest_of_arrays, read_file, to_arrays
from research.deployment.federation.secure_sums import read_sums, secure_stage
from research.deployment.federation.server_setup import setup_of_server
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import inform, log, warn_of_failure
from research.privacy import Account, Event
from research.privacy.accounting import (
    ONLY_SITES_KNOW,
    epsilon_of,
)
from research.privacy.origins import Origin
from research.run_folder.storage.folder import RunFolder, write_atomically
from research.run_folder.storage.json_files import read_json
from research.runs.origins.arrays import origins_of_code
from research.runs.origins.gathering import examined_origins
from research.runs.origins.inheritance import FEDERATED_WEIGHTS, origins_of_unit
from research.runs.origins.settings import has_own_code
from research.runs.preparation.saved_experiment import SCHEMA, own_source, saved_experiment
from research.runs.preparation.setup import digest_of_code
from research.runs.storage.guarantee import as_json, judge, warning_for
from research.runs.storage.privacy_records import settings_of_unit

RECEIPT = "receipt.json"


def digest_of_parameters(parameters: Any) -> str:
    """Returns the SHA-256 (hexadecimal) of all parameters with their names, types and shapes."""
    return digest_of_arrays(to_arrays(parameters))


def spent_budget(account: Account, state: Any) -> dict[str, Any]:
    """Returns the privacy that a run with this state has spent, for its receipt."""
    releases, delta = account.releases(state), account.budget.delta
    events = [[*event, count] for event, count in releases]
    return {"epsilon": epsilon_of(releases, delta), "delta": delta, "events": events}


def make_receipt(
    folder: FederationFolder,
    experiment: Experiment,
    parameters: Any,
    has_secure_sums: bool,
    privacy: dict[str, Any] | None = None,
    buffers: Any = (),
) -> str:
    """Returns the signed receipt of the finished run in the server's `folder`, as JSON.

    `privacy` is the result of `spent_budget`, if the run is private. The receipt then leaves out
    who took part in which round, because the guarantee needs this to be secret.
    """
    rounds = read_rounds(folder.path / "run")
    if privacy is not None:
        rounds = [{} for _ in rounds]
    content = {
        formats.KEY: formats.RECEIPT.number,
        "sites": list(folder.sites),
        "rounds": [
            {folder.sites[site]: digest for site, digest in updates.items()} for updates in rounds
        ],
        "secure_sums": has_secure_sums,
        "privacy": privacy,
        "experiment": folder.experiment_digest,
        "code": digest_of_code(experiment),
        "parameters": digest_of_parameters(parameters),
        "buffers": digest_of_parameters(buffers),
    }
    if (schema := digest_of_schema(folder.path)) is not None:
        content["schema"] = schema
    if versions := read_json(folder.path / OTHER_VERSIONS):
        content["versions"] = versions
    signature = folder.signer.sign(_signed_text(content)).hex()
    return json.dumps({"receipt": content, "signature": signature}, indent=1)


def write_receipt(path: Path, text: str) -> None:
    """Writes the receipt into a folder."""
    write_atomically(path / RECEIPT, text + "\n")


def read_receipt(folder: FederationFolder, text: str | None = None) -> dict[str, Any]:
    """Returns the statements of the receipt in `folder`, or of a `text` that it is about to get.

    Raises UserError if the server has not signed it.
    """
    path = folder.path / RECEIPT
    try:
        found = json.loads(path.read_text() if text is None else text)
        signed = _signed_text(found["receipt"])  # as it is stored, before any migration
        content = formats.RECEIPT.read(found["receipt"], path)
        signature = bytes.fromhex(found["signature"])
    except FileNotFoundError:
        raise UserError(
            f"{path} does not exist: only a finished experiment has one, for those who took part"
        ) from None
    except ValueError, KeyError, TypeError, RecursionError:
        raise UserError(f"{path} is damaged: ask the owner of the server for a copy") from None
    if not is_signed_by(folder.public_keys[SERVER], signature, signed):
        raise UserError(f"{path} has no valid signature of the server: somebody has changed it")
    return content


def print_receipt(folder: FederationFolder, policy: Path | None = None) -> None:
    """Verifies the receipt in `folder`, and prints what it proves. `policy` is that of `join`."""
    folder = replace(folder, policy=policy)
    Policy.read(folder.path, folder.policy).check_code(folder)
    with own_source(folder.run):
        lines = verify(folder, saved_experiment(folder.run))
    log("\n".join(lines))
    if (caveat := on_the_servers_word(folder, read_receipt(folder))) not in lines:
        inform(caveat)


def verify(folder: FederationFolder, experiment: Experiment) -> list[str]:
    """Returns what the receipt in `folder` proves, in sentences.

    Raises UserError if the server has not signed it, or if it differs from what this owner knows.
    """
    path, content = folder.path / RECEIPT, read_receipt(folder)
    try:
        return check_statements(folder, experiment, content, path)
    except (ValueError, LookupError, TypeError, AttributeError, ArithmeticError) as error:
        raise UserError(
            f"{path} has a statement that cannot be checked ({error!r:.100}): ask the owner of the "
            "server for the reason"
        ) from None


def _signed_text(content: dict[str, Any]) -> bytes:
    return b"receipt of a federation\n" + json.dumps(content, sort_keys=True).encode()


Json = dict[str, Any]
ONLY_SCORED = "This experiment has only scored a model."
NOBODY = (
    "This run protects nobody, and has no ε: the seed of its noise is in config.json, so every "
    "owner can subtract the noise."
)


def check_statements(
    folder: FederationFolder, experiment: Experiment, receipt: Json, path: Path
) -> list[str]:
    """Returns what the `receipt` at `path` proves, or raises UserError for a false statement."""
    if receipt["experiment"] != folder.experiment_digest:
        raise UserError(f"{path} is about another experiment than config.json in this folder")
    if receipt.get("schema") != digest_of_schema(folder.path):
        raise _false(f"has another schema than {folder.path / AGREED_SCHEMA}")
    code = _check_code(receipt["code"], experiment, path)
    sites, rounds, privacy = receipt["sites"], receipt["rounds"], receipt["privacy"]
    if tuple(sites) != folder.sites[: len(sites)] or folder.owner not in (SERVER, *sites):
        raise _false(f"has the sites {', '.join(sites)}, instead of {', '.join(folder.sites)}")
    if unknown := {name for updates in rounds for name in updates} - set(sites):
        raise _false(f"has an update of {min(unknown)}, which is no site")
    if len(rounds) > (0 if folder.evaluates else experiment.run.steps):
        raise _false(f"has {len(rounds)} rounds, and the sites agreed to {experiment.run.steps}")
    if receipt["secure_sums"] != (secure_stage(federated(experiment)) is not None):
        raise _false("differs from the experiment in whether there are secure sums")
    sent = [] if folder.owner == SERVER else read_sent(folder.path)
    counts = ", ".join(f"{name} took part in {sum(name in r for r in rounds)}" for name in sites)
    lines = [
        f"The server has signed this receipt, for this experiment and {code}.",
        f"{len(rounds)} rounds: {counts if privacy is None else 'who took part is secret'}",
        "The server saw " + ("only sums." if receipt["secure_sums"] else "each site's updates."),
        ONLY_SCORED if folder.evaluates else _check_privacy(folder, experiment, receipt, sent),
        f"SHA-256 of the parameters: {receipt['parameters']}",
    ]
    if guarantee := guarantee_of_member(folder, experiment, len(rounds)):
        if folder.owner != SERVER and (total := _total(folder).summary(guarantee["delta"])):
            lines.append(total)
        spent = "The model has ε = {epsilon:.3f} at δ = {delta:g} per {unit}".format(**guarantee)
        lines.append(f"{spent}. This {warning_for(guarantee['violations']) or 'ε holds'}.")
    if versions := receipt.get("versions"):
        used = ", ".join(
            f"{name} {v['jax']} (jaxlib {v['jaxlib']})" for name, v in versions.items()
        )
        lines.append(
            f"The versions of JAX differed: {printable(used)}. So the last bits of the model can "
            "differ from those of a simulation. Secure sums and ε do not depend on this."
        )
    if privacy is None and len(rounds) < experiment.run.steps and not folder.evaluates:
        lines.append(f"The server has ended the run before its {experiment.run.steps} rounds.")
    if exists(folder.path / MODEL):
        check_file_of_model(folder.path / MODEL, receipt)
    if folder.owner != SERVER:
        lines += _check_own_files(folder)
    lines.append(on_the_servers_word(folder, receipt))
    if folder.owner != SERVER and privacy is None:
        lines.append(_compare_with_sent(folder, receipt, sent))
    return lines


def on_the_servers_word(folder: FederationFolder, receipt: Json) -> str:
    """Returns a sentence with the statements that no owner can check."""
    claims = ["that the model follows from the updates", "which code the server ran"]
    if "schema" in receipt:
        claims.append("that the schema follows from the first round")
    if receipt["privacy"] is None:
        claims.append("what other sites have sent")
    else:
        claims.append(
            "ε, because only the server knows whether it added the noise, chose sites at random, "
            "kept both secret, and listed all releases"
        )
    return f"These rest on the server's word: {'; '.join(claims)}."


def check_model(arrays: Mapping[str, np.ndarray], receipt: Json) -> None:
    """Raises ValueError unless these are the arrays of the model in a receipt."""
    if digest_of_arrays(arrays, PARAMETERS) != receipt["parameters"]:
        raise ValueError("it has other parameters")
    if "buffers" in receipt and digest_of_arrays(arrays, BUFFERS) != receipt["buffers"]:
        raise ValueError("it has other statistics of batches")
    if STEP not in arrays or arrays[STEP].tolist() != len(receipt["rounds"]):
        raise ValueError("it is of another round, or damaged")


def check_file_of_model(path: Path, receipt: Json) -> None:
    """Raises UserError unless the file at `path` has the model in a receipt."""
    try:
        check_model(read_file(path).arrays, receipt)
    except ValueError as error:
        raise UserError(
            f"{path} is not the model of the receipt ({error}): delete it, and run `research "
            "federate join` while the server runs again"
        ) from None


SEALS = "own_files.json"


def seal(path: Path, name: str) -> None:
    """Records the digest of a file that only the site in the folder `path` has."""
    digests = read_json(path / SEALS) | {name: _digest_of(path / name)}
    write_atomically(path / SEALS, json.dumps(digests, indent=1) + "\n")


def changed_files(path: Path) -> list[str]:
    """Returns the names of a site's own files that have changed or gone since their `seal`."""
    digests = read_json(path / SEALS)
    return [n for n in (SCHEMA, PERSONAL) if n in digests and digests[n] != _digest_of(path / n)]


def _digest_of(file: Path) -> str | None:
    return hashlib.sha256(file.read_bytes()).hexdigest() if is_file(file) else None


def _check_own_files(folder: FederationFolder) -> list[str]:
    """Checks the files with which a site predicts, and that the receipt does not have."""
    for name in changed_files(folder.path):
        raise UserError(
            f"{folder.path / name} is missing, or is not what this site has written: restore it"
        )
    sealed = read_json(folder.path / SEALS)
    names = [name for name in (SCHEMA, PERSONAL) if exists(folder.path / name)]
    if unknown := [name for name in names if name not in sealed]:
        inform(f"{SEALS} has no digest of {' and '.join(unknown)}, so a change would go unnoticed")
    if not exists(folder.path / MODEL):
        warn_of_failure(
            f"{folder.path / MODEL} is missing: `research federate join` fetches it again"
        )
    known = " and ".join(name for name in names if name in sealed)
    return [f"This site's own files are as it has written them: {known}."] if known else []


def _check_code(digest: str, experiment: Experiment, path: Path) -> str:
    """Returns the name of the code with this `digest`. Raises UserError if it is unknown."""
    if digest == digest_of_code(experiment):
        return "this code"
    if (release := release_with(digest, experiment)) is not None:
        return f"the code of release {release}"
    raise UserError(
        f"{path} is about other code than this installation or an earlier release: verify it with "
        "the version of the package that took part"
    )


def _check_privacy(
    folder: FederationFolder, experiment: Experiment, receipt: Json, sent: list[Json]
) -> str:
    """Computes the privacy of a run again from its releases, and compares it with the agreed."""
    privacy, agreed = receipt["privacy"], agreed_release(experiment, len(receipt["sites"]))
    if (privacy is None) != (agreed is None):
        raise _false("differs from the experiment in whether there is differential privacy")
    if isinstance(experiment.algorithm, ExamplePrivacy):
        return NOBODY if has_public_seed(experiment) else _own_privacy(folder, experiment)
    if agreed is None:
        return "There is no differential privacy."
    budget, release = agreed
    events = [(Event(z, q, int(groups)), int(count)) for z, q, groups, count in privacy["events"]]
    if privacy["delta"] != budget.delta or any(count < 1 for _, count in events):
        raise _false(
            f"has δ = {privacy['delta']:g} or empty releases, and not δ = {budget.delta:g}"
        )
    epsilon, count = epsilon_of(events, budget.delta), sum(count for _, count in events)
    if not epsilon <= TOLERANCE * budget.epsilon:
        raise _false(f"has spent ε = {epsilon:.3f}, and the sites agreed to {budget.epsilon:g}")
    if other := {event for event, _ in events} - {release}:
        noise, probability, _ = other.pop()
        raise _false(
            f"has releases with noise {noise:.4g} and q = {probability:.4g}, and the sites agreed "
            f"to {release.noise_multiplier:.4g} and {release.sampling_probability:.4g}"
        )
    seen = max((line["round"] - 1 for line in sent if line["kind"] == "update"), default=0)
    if not epsilon <= TOLERANCE * privacy["epsilon"] or count < max(len(receipt["rounds"]), seen):
        raise _false(
            f"says ε = {privacy['epsilon']:.3f}, but its {count} releases have spent ε = "
            f"{epsilon:.3f} in {max(len(receipt['rounds']), seen)} rounds"
        )
    if has_public_seed(experiment):
        return NOBODY
    return (
        f"{count} releases have spent ε = {epsilon:.3f} at δ = {privacy['delta']:g} for each site "
        "(add or remove one, Poisson sampling, PLD accountant)."
    )


def _own_privacy(folder: FederationFolder, experiment: Experiment) -> str:
    """Returns the privacy of examples, which no statement of the server has a part in."""
    algorithm: Any = experiment.algorithm
    if folder.owner == SERVER:
        unit = unit_of(experiment)
        return f"Each site keeps its own ledger, for ε = {algorithm.epsilon:g} for each {unit}."
    summary = ledger_of(folder.path, experiment).summary()
    if (stage := secure_stage(algorithm)) is None or not stage.shares_noise:
        return summary
    return f"{summary} It needs the noise of the other sites, of which {stage.colluding} may cheat."


PERSONAL_MODEL = "a personal model depends on the records of its site without noise"


def guarantee_of_member(
    folder: FederationFolder, experiment: Experiment, step: int, personal: bool = False
) -> Json | None:
    """Returns ε, δ, the unit and the verdict for the model of a member, or None without privacy.

    For records, ε is that of a site's own ledger. For whole sites, it is that of the receipt, or
    the agreed budget without one. With initial weights, it is the total of a site's experiments.
    """
    if (privacy := privacy_of(experiment)) is None:
        return None
    budget, found = privacy.budget, [*violations_of_schema(experiment)]
    epsilon, is_site = budget.epsilon, folder.owner != SERVER
    if isinstance(privacy, ExamplePrivacy):
        budget, found = replace(budget, unit=unit_of(experiment)), [ONLY_SITES_KNOW]
        if is_site:
            ledger = ledger_of(folder.path, experiment)
            epsilon, found = ledger.epsilon(), ledger.violations
    elif exists(folder.path / RECEIPT):
        epsilon = (read_receipt(folder)["privacy"] or {"epsilon": 0.0})["epsilon"]
    if is_site and exists(folder.path / START):
        epsilon = max(epsilon, _total(folder).of_all(budget.delta))
        found += violations_in(_total(folder).entries().values())
    found += [PERSONAL_MODEL] * (is_site and (personal or federated(experiment).local_statistics))
    run = folder.run if is_site or folder.evaluates else RunFolder(folder.path / "run")
    if is_site:
        origins = [*_origins_of_start(folder), *_origins_at_site(folder, experiment)]
    elif exists(folder.path / START):
        origins = [*examined_origins(run), FEDERATED_WEIGHTS]
    else:
        origins = examined_origins(run)
    return as_json(budget, step, epsilon, judge(run, step, found=found, origins=origins))


def _origins_at_site(folder: FederationFolder, experiment: Experiment) -> list[Origin]:
    """Returns the origins of what the coordinator has sent. A site relies on none of its
    declarations, and counts only the Hub as public."""
    config = folder.run.read("config")
    origins = []
    for part, pin in pins_in(config).items():
        kind = "weights" if part == BASE else "tokenizer"
        name = pin.name or f"the coordinator's {part}"
        origins.append(Origin(kind, name, "public" if pin.name else "unknown"))
    if config["data"].get("template_text"):
        origins.append(Origin("template", "the coordinator's chat template", "unknown"))
    if has_own_code(config):
        with own_source(folder.run):
            origins += origins_of_code(setup_of_server(experiment, folder.sites))
    return [replace(origin, declaration="") for origin in origins]


def _total(folder: FederationFolder) -> TotalLedger:
    return Policy.read(folder.path, folder.policy).total(folder)


def _origins_of_start(folder: FederationFolder) -> list[Origin]:
    """Returns the earlier experiments in the initial weights. A site's total ε counts them."""
    origins: list[Origin] = []
    unit = _unit_in(folder)
    while exists(folder.path / START):
        if (parent := _parent_of(folder)) is None:
            return [*origins, FEDERATED_WEIGHTS]
        folder = parent
        if not folder.evaluates:
            origins.append(Origin("weights", f"the experiment `{folder.name}`", "counted"))
            origins += origins_of_unit("same" if _unit_in(folder) in (None, unit) else "other")
    return origins


def _unit_in(folder: FederationFolder) -> list[Any] | None:
    """Returns what defines an experiment's unit, or None without privacy. Runs none of its code."""
    config = folder.run.read("config")
    if "epsilon" in config["algorithm"]:
        return settings_of_unit(config, config["data"].get("unit") or "person")
    return ["site"] if config["algorithm"].get("privacy") else None


def _parent_of(folder: FederationFolder) -> FederationFolder | None:
    """Returns the earlier experiment whose model the initial weights are, by the coordinator's
    signature or by their content. Returns None if this site knows of none."""
    if folder.submission is None or not exists(folder.path / START):
        return None
    arrays = read_file(folder.path / START).arrays
    start = [digest_of_arrays(arrays, part) for part in (PARAMETERS, BUFFERS)]
    for name, earlier in folder.experiments().items():
        if name == folder.name:
            break
        receipt = read_receipt(earlier) if exists(earlier.path / RECEIPT) else {}
        model = [receipt.get("parameters"), receipt.get("buffers")]
        if name == folder.submission.parent or model == start:
            return earlier
    return None


def _compare_with_sent(folder: FederationFolder, receipt: Json, sent: list[Json]) -> str:
    """Checks that all updates of this site in the receipt are those that it has sent, and that the
    sites of its secure sums are those of the receipt."""
    known = {(line["round"], line["sha256"]) for line in sent if line["kind"] == "update"}
    sums = read_sums(folder.path)
    for step, updates in enumerate(receipt["rounds"]):
        if receipt["secure_sums"] and 0 < len(updates) < MIN_CLIENTS:
            raise _false(f"has a secure sum of {len(updates)} sites in round {step + 1}")
        if folder.owner not in updates:
            continue
        if (step + 1, updates[folder.owner]) not in known:
            raise _false(
                f"has an update of {folder.owner} in round {step + 1} that is not in "
                f"{folder.path / SENT}"
            )
        if missing := set(sums.get(str(step), ())) - set(updates):
            raise _false(f"lacks {min(missing)}, which was in the secure sum of round {step + 1}")
    return f"All updates of {folder.owner} in it are those in {SENT}."


def _false(statement: str) -> UserError:
    return UserError(f"the receipt {statement}: ask the owner of the server for the reason")


def release_with(digest: str, experiment: Experiment) -> str | None:
    """Returns the release whose `digest_of_code(experiment)` is `digest`, or None."""
    own = [hashlib.sha256(file.content).hexdigest() for file in source_of(experiment)]
    for path in Path(__file__).with_name("releases").glob("*.txt"):
        release = path.stem.partition("+")[0]
        lists = {path, path.with_stem(release)}
        digests = sorted([*(line for each in lists for line in each.read_text().split()), *own])
        if hashlib.sha256("".join(digests).encode()).hexdigest() == digest:
            return release
    return None
