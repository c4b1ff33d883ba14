"""A site of a federation: `research federate join FOLDER --data FILE`.

The examples stay in this process. Everything that leaves it is recorded in `sent.jsonl`, before it
is sent. With `--stay`, a site asks the server for later experiments, and decides about each before
it reads any example.
"""

import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from research.algorithms.federated.engine.example_privacy import ExamplePrivacy
from research.base.file_status import exists
from research.base.risks import accepting
from research.base.user_code.modules import find
from research.data.federated.one_site import Texts, read_site
from research.deployment.federation.at_server.admit_or_refuse import OTHER_EXPERIMENT, introduction
from research.deployment.federation.at_server.training import ANSWERED, SCORES
from research.deployment.federation.at_site.ledger import (
    SENT,
    SiteLedger,
    ledger_of,
    record,
)
from research.deployment.federation.at_site.policy import (
    Agreement,
    NeedsApproval,
    Policy,
    Refusal,
    broken,
    check_not_declined,
    describe_code,
    has_fixed_test_split,
    known_violations,
    planned_releases,
    privacy_of,
    protected_unit,
    violations_of_schema,
)
from research.deployment.federation.at_site.site_data import SiteData
from research.deployment.federation.at_site.site_model import (
    PrivateSiteModel,
    SiteModel,
    default_mesh,
)
from research.deployment.federation.at_site.trainer import Trainer, TrainerModel, check_trainer
from research.deployment.federation.base_model import with_own_base
from research.deployment.federation.connection import take_part
from research.deployment.federation.deployable import MODEL, PERSONAL, federated
from research.deployment.federation.final_model import (
    has_scores,
    score_site,
    write_model,
    write_schema,
)
from research.deployment.federation.first_round import (
    STEP,
    FirstRound,
)
from research.deployment.federation.folders import FederationFolder
from research.deployment.federation.members import Identity, install
from research.deployment.federation.messages import SiteMessage, chunks_of, digest_of_arrays, encode
from research.deployment.federation.receipt import (
    RECEIPT,
    check_model,
    read_receipt,
    seal,
    write_receipt,
)
from research.deployment.federation.secure_sums import Declined, SecureSite, secure_stage, text_of
from research.deployment.federation.submissions import FIRST, SUBMISSION, store
from research.errors import Diverged, RunError, UserError, in_one_line
from research.experiment import MeshConfig
from research.hosts.group.log import errors_as_warnings, inform, inform_once, log, warn_of_failure
from research.parallel.spmd.mesh import describe
from research.recipe.evaluation.totals import means
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.risk_records import read_risks, record_risks, report_risks
from research.runs.preparation.privacy_guarantee import require_guarantee
from research.runs.preparation.saved_experiment import SCHEMA, own_source, saved_experiment
from research.runs.preparation.setup import tune_process
from research.runs.results.evaluate import metrics_text

UPDATES = ("sums/updates/", "separate/updates/")
"""Beginnings of the names of arrays that have a site's update."""


def join(
    folder: FederationFolder,
    data: Path,
    give_up_seconds: float,
    trainer: str | None = None,
    policy: Path | None = None,
    mesh: MeshConfig | None = None,
) -> None:
    """Takes part in a federation with the examples in the file `data`, until the run is over.

    `trainer` is the place of the owner's own function for the local steps, `FILE.py:NAME`.
    `policy` is the file with the owner's demands (None: `policy.toml` in the folder, if it exists).
    `mesh` divides the site's devices (None: see `default_mesh`).
    Raises UserError if the examples, the trainer or the demands do not fit the experiment.
    """
    if _has_model(folder):
        log(
            f"this run is over, and {folder.path / MODEL} is its model: `research federate verify "
            f"{folder.path}` checks the receipt"
        )
        if not exists(folder.path / SCHEMA) and exists(data):  # an earlier version took part
            Policy.read(folder.path, policy).check_code(folder)
            with errors_as_warnings(f"{SCHEMA} was not rebuilt"), own_source(folder.run):
                write_schema(folder, read_site(folder.experiment().data, data))
                log(f"rebuilt {folder.path / SCHEMA} from {data}")
        if not has_scores(folder) and exists(data):
            Policy.read(folder.path, policy).check_code(folder)
            with errors_as_warnings("the model was not scored"), own_source(folder.run):
                score_site(folder, read_site(folder.experiment().data, data))
        return
    if (home := RunFolder(folder.home)).is_in_use(wait=True):
        raise UserError(f"another process takes part with {home.path}: stop it before")
    folder, demands = replace(folder, policy=policy), Policy.read(folder.path, policy)
    log("\n".join([demands.describe(folder), *describe_code(folder)]))
    demands.check_accepted(folder)
    with home.locked(), own_source(folder.run):
        own_steps = None if trainer is None else find(trainer)
        if trainer is not None and not callable(own_steps):
            raise UserError(f"--trainer {trainer} is no function: write FILE.py:FUNCTION")
        with _failing_alone(folder):
            site = Site(folder, data, own_steps, mesh=mesh)
        site.take_part(give_up_seconds)


@contextmanager
def _failing_alone(folder: FederationFolder) -> Iterator[None]:
    """Turns an error of a later experiment into a Refusal. The error may quote records, so only
    the owner gets it."""
    try:
        yield
    except Exception as error:
        if folder.submission is None or isinstance(error, Refusal | NeedsApproval):
            raise
        reason = str(error) if isinstance(error, UserError) else in_one_line(error)
        raise Refusal(reason, "the experiment has failed there, and its log says why") from error


ASK_SECONDS = 3.0
"""Time between two questions of a site for a new experiment."""


def stay(
    folder: FederationFolder,
    data: Path,
    give_up_seconds: float,
    trainer: str | None = None,
    policy: Path | None = None,
    mesh: MeshConfig | None = None,
) -> None:
    """Takes part in every experiment of the server that this site accepts, as `join` does.

    Ends when the server has not answered for `give_up_seconds`.
    """
    if not exists(data):
        raise UserError(f"--data {data} does not exist: give the file or folder with your examples")
    waiting = Waiting(folder, policy)
    while True:
        try:
            accepted = waiting.ask(give_up_seconds)
        except RunError:
            if not waiting.has_reached_server:
                raise
            log(f"the server has not answered for {give_up_seconds:g} s, so this site stops")
            return
        if accepted is not None:
            log(f"the experiment {accepted.name} begins, in {accepted.path}")
            try:
                join(accepted, data, give_up_seconds, trainer, policy, mesh)
            except Refusal as refusal:  # by its owner meanwhile, or for what only its data show
                if accepted.submission is None:
                    raise
                waiting.refuse(accepted.name, refusal)
                continue
            except NeedsApproval:  # by a new policy
                continue
            except (EndedEarly, UserError) as error:
                if not isinstance(error, EndedEarly) and OTHER_EXPERIMENT not in str(error):
                    raise
                warn_of_failure(
                    f"the experiment {accepted.name} has ended without a model here: "
                    "`research federate status` at the server says why"
                )
        time.sleep(ASK_SECONDS)


class Waiting:
    """A site between experiments. It has no access to the examples."""

    def __init__(self, folder: FederationFolder, policy: Path | None):
        self._folder, self._policy = replace(folder.named(FIRST), policy=policy), policy
        self.refusals: dict[str, Refusal] = {}
        self.has_reached_server = False
        self._said: set[str] = set()
        self._accepted: FederationFolder | None = None

    def ask(self, give_up_seconds: float) -> FederationFolder | None:
        """Returns the folder of the server's experiment, if this site can begin it now."""
        folder, self._accepted = self._folder.reread(), None
        self._say(Policy.read(folder.path, self._policy).describe(folder))
        metadata = {"waiting": list(folder.experiments())[-100:], "members": folder.version}
        first = self._once(SiteMessage("join", metadata, {}), "the names of its experiments")
        identity = partial(valid_identity, folder)
        take_part(
            folder.address, identity, first, self._answer, give_up_seconds, self._say, folder.path
        )
        return self._accepted

    def _answer(self, question: SiteMessage) -> bytes:
        self.has_reached_server = True
        if question.kind == "members":
            install(self._folder.path, text_of(question).decode(errors="replace"))
            return self._once(SiteMessage("thanks", {}, {}), "nothing: the members have arrived")
        if question.kind != "offer":
            raise broken(f"it asks for {question.kind!r:.50} between experiments")
        if SUBMISSION in question.arrays:
            text = question.arrays[SUBMISSION].tobytes()
            store(self._folder.path, text, lambda name: chunks_of(question.arrays, name))
        metadata: dict[str, str] = {}
        if name := question.metadata.get("name"):
            metadata = self._decide(self._folder.reread().named(str(name)[:64]))
        else:
            self._say("the server has no experiment for this site now")
        return self._once(SiteMessage("decision", metadata, {}), f"its decision: {metadata}")

    def _decide(self, folder: FederationFolder) -> dict[str, str]:
        """Returns what the server learns of this site's decision."""
        if _has_model(folder):
            return {}
        try:
            if folder.name in self.refusals:
                raise self.refusals[folder.name]
            demands = Policy.read(folder.path, self._policy)
            demands.check_accepted(folder)
            with _failing_alone(folder), own_source(folder.run):
                demands.check_terms(folder, saved_experiment(folder.run))
        except NeedsApproval as reason:
            self._say(str(reason))
            return {"name": folder.name, "waits": "for the approval of its owner"}
        except Refusal as refusal:
            if folder.submission is None:
                raise
            self.refuse(folder.name, refusal)
            return {"name": folder.name, "declined": refusal.told}
        self._accepted = folder
        return {"name": folder.name}

    def refuse(self, name: str, refusal: Refusal) -> None:
        """Tells the owner why this site declines an experiment, also if the server never asks."""
        self.refusals[name] = Refusal(str(refusal), refusal.told)  # a traceback keeps the examples
        inform_once(f"this site declines the experiment {name}: {refusal}")

    def _say(self, line: str) -> None:
        if line not in self._said:
            self._said.add(line)
            log(line)

    def _once(self, message: SiteMessage, what: str) -> bytes:
        """Returns the encoded message, which the record lists when it is first sent."""
        if (key := repr(message)) in self._said:
            return encode(message)
        self._said.add(key)
        return record(self._folder.path, message, what)


def valid_identity(folder: FederationFolder) -> Identity:
    """Returns the certificate for a new connection. Raises UserError if it has expired."""
    identity = folder.reread().identity
    identity.check_dates()
    return identity


class EndedEarly(RunError):
    """A server that has closed its connections before the end of an experiment."""


class Site:
    """The process of one owner."""

    def __init__(
        self,
        folder: FederationFolder,
        data: Path,
        trainer: Trainer | None = None,
        policy: Policy | None = None,
        mesh: MeshConfig | None = None,
    ):
        self._folder, self._trainer = folder, trainer
        self._read_policy = lambda: policy or Policy.read(folder.path, folder.policy)
        self._policy = self._read_policy()
        self._policy.check_accepted(folder)
        self._policy.check_members(folder)
        self._experiment = saved_experiment(folder.run)
        self._policy.check_terms(folder, self._experiment)
        try:
            self._experiment = with_own_base(self._experiment, folder.path)
        except UserError as error:
            raise Refusal(str(error), "it has another base or tokenizer") from None
        self._total = self._policy.total(folder)
        self._agreement = Agreement(self._experiment, len(folder.sites), not folder.evaluates)
        if trainer is not None:
            check_trainer(self._experiment)
        tune_process(self._experiment)
        self._mesh = mesh or default_mesh(self._experiment)
        self._data = SiteData(folder, self._experiment, data, self._policy, self._mesh)
        self._model: SiteModel | None = None
        self._failed_check = ""  # in a round that this site has answered with zeros
        self._charged = 0  # steps in the ledger of all experiments
        self._violations: tuple[str, ...] = ()
        algorithm = federated(self._experiment)
        self._secure = SecureSite(folder, self._policy.min_sites, secure_stage(algorithm))
        self._ledger: SiteLedger | None = None
        self._last_update = "", b""  # with the digest of the model that it began with
        if isinstance(algorithm, ExamplePrivacy):
            algorithm.check_delta(self.examples["train"])
            self._ledger = ledger_of(folder.path, self._experiment)
        self._check_guarantee()
        if (devices := self._mesh.build()).size > 1:
            log(f"this site trains on the mesh {describe(devices)}")
            if self._data.has_schema:  # a mistake shows before the server waits for this site
                self._new_model(self.examples["train"]).check_mesh()

    def _check_guarantee(self) -> None:
        """Refuses a private experiment whose ε would not hold, before the site sends anything."""
        experiment, folder = self._experiment, self._folder
        violations = known_violations(experiment)
        if self._ledger is not None:
            violations += self._data.violations
        with accepting([*experiment.run.accept, *folder.accept]) as met:
            require_guarantee(violations, "ask the coordinator for another experiment")
        record_risks(folder.run, met, 0)

    @property
    def examples(self) -> dict[str, int]:
        """Numbers of examples by split."""
        return self._data.examples

    def take_part(self, give_up_seconds: float) -> None:
        """Answers the server until the run is over."""
        folder = self._folder
        metadata = introduction(folder, self.examples) | {"process": secrets.token_hex(16)}
        metadata["data"] = self._data.fingerprint()
        unit = "example" if self._ledger is None else self._ledger.unit
        log(f"{folder.owner} has {self.examples['train']} training {unit}s, and they stay here")
        if risks := read_risks(folder.run.path):
            report_risks(risks)
        elif getattr(self._experiment.algorithm, "privacy", None) is not None:
            log("ε covers the models; the updates and metrics that the server gets are not private")
        elif self._ledger is not None:
            log(f"ε covers each {unit} in everything that leaves this site, but not their number")
        if privacy_of(self._experiment) is not None and self._policy.share_scores:
            inform("share_scores sends counts of the test examples, which no ε covers")
        what = "numbers of examples, a keyed digest of them, and versions"
        first = self._record(SiteMessage("join", metadata, {}), what)
        identity = partial(valid_identity, folder)
        take_part(folder.address, identity, first, self.answer, give_up_seconds, log, folder.path)
        if not _has_model(folder):
            raise EndedEarly(
                "the server has ended before the model arrived: run this command again while the "
                "server runs again"
            )
        if (privacy := privacy_of(self._experiment)) and (
            total := self._total.summary(privacy.delta)
        ):
            log(total)
        if not has_scores(folder):  # this site has missed the last evaluation
            with errors_as_warnings("the model was not scored"):
                score_site(folder, self._data.dataset)
        log(
            f"the run is over: {folder.path / MODEL} is the model, and {folder.path / SENT} lists "
            "everything that left this machine"
        )

    def answer(self, question: SiteMessage) -> bytes:
        """Returns the answer to a question, unless the owner or the policy now forbids it."""
        if question.kind not in ("members", "receipt"):  # these answers reveal nothing
            check_not_declined(self._folder)
            if (policy := self._read_policy()) != self._policy:
                self._follow(policy)
        with _failing_alone(self._folder):
            return self._answer(question)

    def _follow(self, policy: Policy) -> None:
        """Takes a changed policy. Raises UserError if it does not allow this experiment."""
        log(policy.describe(self._folder))
        policy.check_accepted(self._folder)
        policy.check_terms(self._folder, self._experiment)
        self._data.follow(policy)
        self._secure.min_sites = policy.min_sites
        self._policy, self._total, self._charged = policy, policy.total(self._folder), 0

    def _answer(self, question: SiteMessage) -> bytes:
        if self._failed_check:
            raise Diverged(self._failed_check)
        if "refused" in question.metadata:
            warn_of_failure(
                f"the server refused the last answer: {question.metadata['refused']!r:.300}"
            )
        if question.kind in ("statistics", "schema") and self._data.first_round is not None:
            return self._find_schema(self._data.first_round, question)
        if question.kind in ("train", "evaluate") and not self._data.has_schema:
            raise broken("it has left out the first round")
        if question.kind == "train":
            return self._train(question)
        if question.kind == "sum":
            metadata = {"round": question.metadata["round"]}
            try:
                arrays = self._secure.answer(question)
            except Declined as refusal:
                inform(f"this site declines a secure sum: {refusal}")
                return self._record(
                    SiteMessage("sum", metadata | refusal.metadata, {}), "nothing: declined"
                )
            return self._record(SiteMessage("sum", metadata, arrays), "a part of a secure sum")
        if question.kind == "evaluate":
            return self._evaluate(question)
        if question.kind == "members":
            self._take_members(question.arrays["text"].tobytes().decode(errors="replace"))
            return self._record(SiteMessage("thanks", {}, {}), "nothing: the members have arrived")
        if question.kind == "receipt":
            text = str(question.metadata["receipt"])
            try:
                check_model(question.arrays, read_receipt(self._folder, text))
            except (ValueError, KeyError, TypeError) as error:
                raise broken(f"its model is not that of its receipt ({error})") from None
            write_model(self._folder.path / MODEL, question.arrays)
            write_receipt(self._folder.path, text)
            return self._record(SiteMessage("thanks", {}, {}), "nothing: the receipt has arrived")
        raise broken(f"it asks for {question.kind!r:.50}, which no site does")

    def _find_schema(self, first_round: FirstRound, question: SiteMessage) -> bytes:
        if question.kind == "statistics":
            if self._data.has_schema:
                raise broken("it asks for the first round again, after its result")
            if self._folder.evaluates:
                raise broken("it asks for a first round in an evaluation")
            self._charge()
            summand = first_round.summand(len(self._folder.sites), self.examples["train"])
            self._secure.keep(STEP, summand)
            what = "nothing: its scales and categories wait for a secure sum"
            return self._record(SiteMessage("statistics", {"round": STEP}, {}), what)
        try:
            self._data.take_schema(text_of(question))
        except ValueError as error:
            raise broken(str(error)) from None
        self._check_guarantee()
        return self._record(SiteMessage("thanks", {}, {}), "nothing: the schema has arrived")

    def _train(self, question: SiteMessage) -> bytes:
        self._agreement.check(question)
        if self._ledger is None:
            self._charge()
            return self._update(question, question.metadata.get("epsilon"))  # by the server's word
        metadata, model = {"round": question.metadata["round"]}, digest_of_arrays(question.arrays)
        if self._last_update[0] == model:  # after a failure: the same bytes reveal nothing new
            what = "the last update again"
            record(
                self._folder.path,
                SiteMessage("repetition", metadata, {}),
                what,
                self._last_update[1],
            )
        elif (epsilon := self._spend(self._ledger)) is None:
            inform(f"round {metadata['round'] + 1} would exceed the budget: this site declines")
            refusal = metadata | {"declined": "its privacy budget is spent"}
            return self._record(SiteMessage("refusal", refusal, {}), "nothing: declined")
        else:
            self._last_update = model, self._update(question, epsilon)
        return self._last_update[1]

    def _spend(self, ledger: SiteLedger) -> float | None:
        """Counts a round in both ledgers, and returns its ε. None if it would exceed a budget."""
        self._charge()
        algorithm: Any = self._experiment.algorithm
        steps = ledger.steps + algorithm.steps_per_round
        if steps > self._charged:  # rounds were repeated
            try:
                self._charge(steps)
            except Refusal:
                return None
        return ledger.spend(self._data.violations)

    def _charge(self, steps: int = 0) -> None:
        """Writes this experiment into the ledger of all, before the data are used. It has all its
        planned steps, or more `steps`. Raises Refusal if the total exceeds the policy's budget."""
        experiment, ledger = self._experiment, self._ledger
        planned = experiment.run.steps * getattr(experiment.algorithm, "steps_per_round", 1)
        steps = max(steps, planned, ledger.steps if ledger else 0)
        violations = self._data.violations if ledger else violations_of_schema(experiment)
        if steps > self._charged or violations != self._violations:
            own = planned_releases(self._folder, experiment, max(steps, self._charged))
            check = partial(self._policy.check_total, self._total, experiment, own)
            self._total.write(protected_unit(experiment), own, violations, check)
            self._charged, self._violations = max(steps, self._charged), violations

    def _update(self, question: SiteMessage, epsilon: Any) -> bytes:
        """Returns the answer to a round, after which `epsilon` is spent."""
        model = self._model_for(question)
        arrays = model.train(question)
        number, every = int(question.metadata["round"]) + 1, self._experiment.run.log_every
        if number in (1, self._experiment.run.steps) or number % every == 0:
            log(f"round {number} of {self._experiment.run.steps}")
        has_update = any(name.startswith(UPDATES) for name in arrays)
        what = "the change of the model" if has_update else "the loss, without the update"
        if self._ledger is not None:
            what = "the change of the model, with noise" if has_update else "nothing but the round"
        if not arrays[ANSWERED]:
            what = "zeros, because the update is not finite"
            # With privacy, no error may depend on the examples.
            is_private = privacy_of(self._experiment) is not None
            if not is_private and (complaint := model.failed_check(question)):
                self._failed_check = f"round {number}: {complaint}: correct the examples"
            warn_of_failure(
                self._failed_check
                or f"the update of round {number} is not finite, and does not count: look for "
                "extreme values in --data, or for a fault in --trainer"
            )
        spent = {"epsilon": epsilon} if isinstance(epsilon, float) else {}
        return self._record(SiteMessage("update", {"round": number - 1}, arrays), what, **spent)

    def _take_members(self, text: str) -> None:
        """Follows a list of members that the authority has signed, if the policy allows it."""
        install(self._folder.home, text)
        before, folder = self._folder, self._folder.reread()
        for name in folder.sites[len(before.sites) :]:
            log(f"{name} is a new site of this federation")
        for name in sorted(set(folder.revoked) - set(before.revoked)):
            log(f"{name} is no site of this federation any more")
        if folder.identity != before.identity:
            log("the certificate of this site is renewed")
        self._policy.check_members(folder)
        self._folder = self._secure.folder = folder

    def _evaluate(self, question: SiteMessage) -> bytes:
        """Evaluates a split, and returns the answer with the sums that may leave this site."""
        sums, split = self._model_for(question).evaluate(question), str(question.metadata["split"])
        own = {name.removeprefix("server/"): sums[name] for name in sums if "server/" in name}
        metrics = {}
        if own["targets"]:  # a held-out text of one token has none
            metrics = means({name: np.atleast_1d(value) for name, value in own.items()}, False)
        sent, what = (
            ({}, []) if self._ledger or self._folder.evaluates else (sums, ["losses and metrics"])
        )
        if split == "test":  # after the last round
            if scores := self._score(question, metrics):
                sent = sent | {SCORES + name: array for name, array in scores.items()}
                what.append("predictions by class or column, for the scores")
        elif self._ledger is not None:
            log(f"{split} split of this site: {metrics_text(metrics)}")
            self._folder.run.write("evaluation", {"split": split, **metrics})
        content = f"sums of {', and of '.join(what)}" if what else "nothing: the results stay here"
        is_validation = split == "test" and self._data.dataset.test_is_validation
        metadata = {"split": "validation"} if sent and is_validation else {}
        return self._record(SiteMessage("sums", metadata, sent), content)

    def _score(self, question: SiteMessage, metrics: dict[str, float]) -> dict[str, np.ndarray]:
        """Scores the final models on the test split. Returns the sums that the policy allows."""
        site, data = self._model_for(question), self._data.dataset
        model, personal = site.trained(question), None
        if not self._folder.evaluates and (arrays := site.personal_model(question)) is not None:
            write_model(self._folder.path / PERSONAL, arrays)
            seal(self._folder.path, PERSONAL)
            log(f"{self._folder.path / PERSONAL} is the personal model, and it stays here")
            personal = site.trained(question, arrays)
        if personal is not None and federated(self._experiment).local_statistics:
            model, personal, metrics = personal, None, {}
        sums = score_site(self._folder, data, model, personal, metrics)
        if not self._policy.shares_scores(self._experiment):
            return {}
        is_small = getattr(self._experiment.data, "test", 0) < 0.5
        if self._policy.max_epsilon and not (is_small and has_fixed_test_split(self._folder)):
            inform(
                "the scores stay here, because max_epsilon allows them only for the "
                "--data settings and the schema of this site's first experiment, with --data.test "
                "below 0.5"
            )
            return {}
        return sums

    def _model_for(self, question: SiteMessage) -> SiteModel:
        largest = int(question.metadata["largest"])
        data = self._experiment.data
        has_batches = federated(self._experiment).local_work(data.batch).batch_size is not None
        if isinstance(data, Texts) and has_batches:
            # Other sites only add padding, and several devices would compute each padded step.
            largest = self.examples["train"]
        if self._model is None or self._model.largest != largest:
            write_schema(self._folder, self._data.dataset)
            self._model = self._new_model(largest)
        return self._model

    def _new_model(self, largest: int) -> SiteModel:
        folder = self._folder
        model = SiteModel if self._trainer is None else partial(TrainerModel, self._trainer)
        if self._ledger is not None:
            model = PrivateSiteModel
        return model(
            replace(self._data.experiment, mesh=self._mesh),
            self._data.dataset,
            folder.sites,
            folder.sites.index(folder.owner),
            largest,
            folder.path / "states",
            self._secure.keep,
        )

    def _record(self, message: SiteMessage, what: str, **spent: float) -> bytes:
        return record(self._folder.path, message, what, b"", **spent)


def _has_model(folder: FederationFolder) -> bool:
    return exists(folder.path / RECEIPT) and exists(folder.path / MODEL)
