"""The server of a federation: `research federate server FOLDER`.

The run is in the folder `run/` of the server, with the same files as any other run. If the server
is started again, it continues from the newest checkpoint. After the last round, it hands out the
model.

`find_schema` is the server's part in the first round (see `first_round`).
"""

import json
import shlex
import time
from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import jax

from research.aggregation.secure import MIN_CLIENTS
from research.algorithms.federated.engine.example_privacy import ExamplePrivacy
from research.algorithms.federated.engine.training import FederatedTraining
from research.base.file_status import exists
from research.base.private_folders import write_private
from research.base.risks import accepting
from research.data.dataset import SPLITS
from research.data.federated.one_site import site_targets
from research.deployment.federation.at_server.admit_or_refuse import Gate, NotAccepted, refusal_of
from research.deployment.federation.at_server.rounds import Journal
from research.deployment.federation.at_server.sites import TICK_SECONDS, Sites
from research.deployment.federation.at_server.status import record_connected
from research.deployment.federation.at_server.training import MAX_FAILED, DeployedTraining
from research.deployment.federation.at_site.policy import known_violations
from research.deployment.federation.connection import CannotListen, Listener
from research.deployment.federation.deployable import MODEL, federated, started
from research.deployment.federation.final_model import deliver, write_model
from research.deployment.federation.first_round import (
    AGREED_SCHEMA,
    STEP,
    has_first_round,
    open_schema,
    pooled,
    size_of_sum,
    with_agreed_schema,
)
from research.deployment.federation.folders import FederationFolder, listening_address
from research.deployment.federation.messages import MAX_METADATA, SiteMessage, size_of, to_arrays
from research.deployment.federation.receipt import (
    RECEIPT,
    make_receipt,
    spent_budget,
    write_receipt,
)
from research.deployment.federation.secure_sums import SecureServer, secure_stage
from research.deployment.federation.server_setup import results_of_site, setup_of_server
from research.deployment.federation.submissions import CANCELLED, FAILED
from research.errors import BudgetReached, BudgetSpent, Preempted, RunError, UserError, in_one_line
from research.experiment import Experiment
from research.hosts.group.log import inform, log, print_summary, warn_of_failure
from research.recipe.evaluation.scores import (
    Targets,
    describe_scores,
    empty_score_sums,
    scores_of_sums,
)
from research.run_folder.storage.folder import RunFolder, complete_steps
from research.run_folder.storage.json_files import RESTORE, read_json
from research.runs.pages.run_page import write_run_page
from research.runs.preparation.privacy_guarantee import check_guarantee
from research.runs.preparation.privacy_releases import lost_releases
from research.runs.preparation.restore import LoadedRun
from research.runs.preparation.saved_experiment import own_source
from research.runs.preparation.setup import RunSetup
from research.runs.results.evaluate import metrics_text
from research.runs.storage.trust import approve_code
from research.runs.train import resume, train

FINGERPRINTS = "fingerprints.json"

FORMAT_WITH_FINGERPRINTS = 4
"""First format of run folders in which the server records the fingerprints of the sites' data."""


def serve(
    folder: FederationFolder,
    listen: str | None,
    round_seconds: float,
    absent_seconds: float = float("inf"),
    *,
    name: str | None = None,
    stays: bool = False,
) -> None:
    """Runs the open experiments of a federation in their order, and hands out each model.

    It runs only the experiment `name`, if one is given or `folder` is that of a later one. If the
    server `stays`, it then waits for new ones. Otherwise it raises the error of the last one that
    has failed, or was refused or cancelled. A failed one runs again if it is named, or if it is the
    newest one and a server that does not stay has no other.

    Listens at the address `listen` (None: see `listening_address`). A round waits for late sites
    for `round_seconds`, and longer if there are too few answers. It does not wait for sites that
    have not been connected for `absent_seconds`. If the run was finished before, the server waits
    for `round_seconds` for sites that lack the model.
    """
    folder = folder if name is None else folder.named(name)
    is_chosen = name is not None or folder.submission is not None
    if (home := RunFolder(folder.home)).is_in_use(wait=True):
        raise UserError(f"another server runs with {home.path}: stop it before")
    with home.locked():
        failure, newest = None, list(folder.experiments().values())[-1]
        queue = [folder] if is_chosen else open_experiments(folder) or [newest] * (not stays)
        while queue or stays:
            if not queue:
                _wait_for_experiment(folder, listen)
            for each in queue[:1]:
                (each.path / FAILED).unlink(missing_ok=True)
                try:
                    approve_code(each.run)  # the server works for the coordinator
                    with own_source(each.run):
                        if not _serve(each.reread(), listen, round_seconds, absent_seconds):
                            return
                except Exception as error:
                    if isinstance(error, CannotListen) or exists(each.path / RECEIPT):
                        raise
                    failure = error
                    if not refusal_of(each):
                        reasons = [*getattr(error, "__notes__", ()), in_one_line(error)]
                        _write_end(each, FAILED, "; ".join(reasons))
                    if stays or open_experiments(folder):
                        warn_of_failure(f"{refusal_of(each)}")
            queue = [] if is_chosen and not stays else open_experiments(folder)
    if failure is not None:
        raise failure


def cancel(folder: FederationFolder, reason: str) -> None:
    """Ends the server's experiment in `folder` for good. Raises UserError if it has finished."""
    if exists(folder.path / RECEIPT):
        raise UserError(f"the experiment {folder.name} has finished: name one that has no model")
    _write_end(folder, CANCELLED, reason)


def _write_end(folder: FederationFolder, file: str, reason: str) -> None:
    write_private(folder.path / file, json.dumps({"reason": reason}).encode())


def open_experiments(folder: FederationFolder) -> list[FederationFolder]:
    """Returns the server's experiments that have not ended, in their order."""
    experiments = folder.reread().experiments().values()
    return [e for e in experiments if not exists(e.path / RECEIPT) and not refusal_of(e)]


def _wait_for_experiment(folder: FederationFolder, listen: str | None) -> None:
    """Answers the sites that ask for an experiment, until there is one."""
    folder = folder.reread()
    sites = Sites(folder.sites, log)
    gate, address = Gate(folder, sites, offers=False), listen or listening_address(folder.address)
    listener = Listener(sites, address, folder.identity, 0, gate.check, gate)
    log(f"the server waits at {address} for `research federate submit`")
    try:
        while not open_experiments(folder):
            time.sleep(2 * TICK_SECONDS)
    finally:
        listener.close()


def _serve(
    folder: FederationFolder, listen: str | None, round_seconds: float, absent_seconds: float
) -> bool:
    """Runs one experiment. Returns whether it is finished, and raises NotAccepted."""
    if not exists(folder.path / RECEIPT) and (refusal := refusal_of(folder)):
        raise refusal
    run, experiment = RunFolder(folder.path / "run"), folder.experiment()
    accept = (*experiment.run.accept, *folder.accept)
    settings = replace(experiment.run, directory=str(run.path), accept=accept)
    experiment = replace(experiment, run=settings)
    is_new = not exists(run.path / "config.json")
    is_finished = (folder.evaluates or not is_new) and exists(folder.path / RECEIPT)
    if is_new and not folder.evaluates:  # `train` would refuse only after all sites have joined
        with accepting(accept):
            check_guarantee(known_violations(experiment), experiment)
    record_connected(run, folder.sites, [])
    has_begun = not is_new or exists(folder.path / AGREED_SCHEMA)
    sites = Sites(
        folder.sites,
        log,
        None if is_new else _known_examples(run),
        partial(record_connected, run, folder.sites),
        absent_seconds,
        _known_fingerprints(run) if has_begun and not is_finished else {},
    )
    sites.on_fingerprint = lambda all_of_them: write_private(
        run.path / FINGERPRINTS, json.dumps(all_of_them).encode()
    )
    sites.is_over = is_finished
    gate, address = Gate(folder, sites), listen or listening_address(folder.address)
    max_bytes = 0 if is_finished else _largest_answer(experiment, folder.sites)
    listener = Listener(sites, address, folder.identity, max_bytes, gate.check, gate)
    try:
        with gate.watching():
            print_summary(server=f"listens at {address}, for {', '.join(folder.active)}")
            if folder.submission is not None:
                print_summary(experiment=f"{folder.name}, in {folder.path}")
            if has_first_round(experiment):
                find_schema(folder, experiment, sites, round_seconds)
                experiment = with_agreed_schema(experiment, folder.path)
                listener.max_bytes = _largest_answer(experiment, folder.sites)
            if is_finished:
                log(
                    f"this run is finished: `research federate verify "
                    f"{shlex.quote(str(folder.path))}` checks it"
                )
                if not exists(folder.path / MODEL):
                    _write_model(folder, LoadedRun(run).state)
                deliver(folder, sites, round_seconds, round_seconds)
            elif folder.evaluates:
                _only_evaluate(folder, experiment, sites, round_seconds)
                deliver(folder, sites, 0.0, round_seconds)
            elif _train(folder, experiment, sites, round_seconds):
                deliver(folder, sites, 0.0, round_seconds)
                print_summary(
                    next=f"research.load({str(run.path)!r}).model, in Python",
                    page=f"{run.path / 'index.html'} (for a browser)",
                )
            else:
                log(f"continue with `research federate server {shlex.quote(str(folder.home))}`")
                return False
            return True
    except NotAccepted:
        sites.close()
        raise
    except Exception as error:
        for site, reason in sorted(sites.refusals.items()):
            error.add_note(f"{sites.names[site]}: {reason}")
        raise
    finally:
        listener.close()
        record_connected(run, folder.sites, [])


def _train(
    folder: FederationFolder, experiment: Experiment, sites: Sites, round_seconds: float
) -> bool:
    """Runs the rounds of the agreed `experiment`. Returns whether the last one is over, and then
    writes the model and the receipt."""
    run = RunFolder(folder.path / "run")
    is_new = not exists(run.path / "config.json")
    examples = sites.examples()
    trainings: list[DeployedTraining] = []

    def prepare(saved: Experiment, secret: Any = None) -> RunSetup:
        # Leaves out the run's old `secret`. After a crash, other sites may answer in the rounds
        # that are repeated. With the same noise, the difference of both results would reveal
        # an update. With a new secret, the ledger counts these rounds twice.
        setup = setup_of_server(experiment, folder.sites, examples)
        if not is_new and len(_known_examples(run)) < len(folder.sites):  # a site was added
            for name, content in sorted(
                setup.data.files().items(), key=lambda f: f[0] == "clients"
            ):
                run.write(name, content)
        elif not is_new and replace(saved, run=setup.experiment.run) != setup.experiment:
            inform(
                f"{run.path / 'config.json'} differs from the experiment to which the "
                "sites have agreed, and the run continues with the agreed one"
            )
        assert isinstance(setup.training, FederatedTraining)
        secure = SecureServer(folder, sites, round_seconds)
        setup.training = DeployedTraining(setup.training, sites, run.path, round_seconds, secure)
        trainings.append(setup.training)
        return setup

    try:
        if is_new:
            train(experiment, prepare=prepare)
        else:
            resume(run.path, prepare=prepare, accept=experiment.run.accept)
        if complete_steps(run.checkpoints)[-1:] != [experiment.run.steps]:
            return False
    except Preempted:
        log(f"continue with `research federate server {shlex.quote(str(folder.home))}`")
        raise
    except (BudgetReached, BudgetSpent) as end:
        if not complete_steps(run.checkpoints):
            raise
        inform(f"{end}")
    Journal(run.path).prune()
    state = LoadedRun(run).state
    _evaluate(trainings[-1], run, state, folder.sites, site_targets(experiment.data))
    account, privacy = trainings[-1].account, None
    if account is not None:
        account.lost = lost_releases(run)
        privacy = spent_budget(account, state)
    _finish(folder, experiment, state, privacy)
    return True


def _only_evaluate(
    folder: FederationFolder, experiment: Experiment, sites: Sites, round_seconds: float
) -> None:
    """Lets the sites score the initial weights, and writes these as the model, with a receipt."""
    run = RunFolder(folder.path / "run")
    setup = setup_of_server(experiment, folder.sites, sites.examples())
    assert isinstance(setup.training, FederatedTraining)
    training = DeployedTraining(setup.training, sites, run.path, round_seconds)
    training.gets_losses = False
    with jax.set_mesh(setup.mesh):
        state = started(training, folder.path, experiment)
    _evaluate(training, run, state, folder.sites, site_targets(experiment.data))
    _finish(folder, experiment, state, None)


def _finish(folder: FederationFolder, experiment: Experiment, state: Any, privacy: Any) -> None:
    """Writes the model and the receipt, unless the experiment was cancelled meanwhile."""
    is_secure = secure_stage(federated(experiment)) is not None
    receipt = make_receipt(folder, experiment, state.parameters, is_secure, privacy, state.buffers)
    if refusal := refusal_of(folder):
        raise refusal
    _write_model(folder, state)
    write_receipt(folder.path, receipt)


def _write_model(folder: FederationFolder, state: Any) -> None:
    write_model(folder.path / MODEL, to_arrays((state.parameters, state.buffers, state.step)))


def _evaluate(
    training: DeployedTraining,
    run: RunFolder,
    state: Any,
    names: Sequence[str],
    kind: Targets | None,
) -> None:
    """Lets all sites evaluate a model on their test examples, and prints the results. They count as
    validation results if any site has no test split."""
    step, training.empty_scores = int(state.step), empty_score_sums(kind)
    sizes = training.data.test_clients.sizes  # type: ignore[attr-defined]

    def among(sites: Collection[int]) -> str:
        who = "all sites" if len(sites) == len(names) else ", ".join(names[i] for i in sites)
        others = ", ".join(name for i, name in enumerate(names) if i not in sites)
        return who + (f" (without {others})" if others else "")

    def counted(sites: Collection[int]) -> dict[str, Any]:
        return {"sites": [names[i] for i in sites], "examples": int(sum(sizes[i] for i in sites))}

    with jax.set_mesh(training.setup.mesh):
        metrics: dict[str, Any] = training.evaluate(state, "test")
        final, lines = training.final_evaluation(state, metrics) if metrics else ({}, [])
    shared = {site: sums for site, sums in training.evaluated.items() if sums}
    evaluated = training.evaluated if metrics else shared
    without_test = [names[site] for site in evaluated if site in training.without_test]
    split = "validation" if without_test else "test"
    if metrics:
        log(f"step {step}, {split} split of {among(evaluated)}: {metrics_text(metrics)}")
    if 0 < len(without_test) < len(evaluated):
        log(f"these are test results, except at {', '.join(without_test)}, without a test split")
    result = {"step": step, "split": split, **counted(evaluated), **metrics, **final}
    if shared and kind is not None:
        scores = scores_of_sums(kind, jax.tree.map(lambda *each: sum(each), *shared.values()))
        result = scores | result | {"scored": counted(shared)}
        lines += [f"scores of {result['scored']['examples']:,} examples at {among(shared)}:"]
        lines += describe_scores(scores)
    if len(shared) < len(names):
        lines += ["each site has its own results, in evaluation.json of its folder"]
    for line in lines:
        log(line)
    if evaluated:
        run.write("evaluation", result)
        if exists(run.path / "config.json"):
            write_run_page(run)


def _largest_answer(experiment: Experiment, names: tuple[str, ...]) -> int:
    """Returns the size of the largest message that a site sends (bytes)."""
    if has_first_round(experiment):
        return 8 * size_of_sum(open_schema(experiment.data)) + MAX_METADATA * len(names)
    setup = setup_of_server(experiment, names)
    assert isinstance(setup.training, FederatedTraining)
    with jax.set_mesh(setup.mesh):
        values = sum(leaf.size for leaf in jax.tree.leaves(results_of_site(setup.training)))
    update = 12 * values  # a secure sum has up to 8 bytes for a value, and shares of secrets
    return max(update, 2 * size_of(empty_score_sums(site_targets(experiment.data))))


def _known_examples(run: RunFolder) -> dict[int, dict[str, int]]:
    """Returns the numbers of examples with which a run began, by site."""
    clients = run.read("clients")
    sizes = [clients[split]["sizes"] for split in SPLITS]
    return {
        site: dict(zip(SPLITS, numbers, strict=True))
        for site, numbers in enumerate(zip(*sizes, strict=True))
    }


def _known_fingerprints(run: RunFolder) -> dict[int, str]:
    """Returns the fingerprints of the data with which the sites began, by site.

    Raises UserError if they are lost, because a site could then return with other data.
    """
    path = run.path / FINGERPRINTS
    fix = f"{RESTORE}, or write {{}} into it to accept the data that the sites have now"
    fingerprints = read_json(path, fix=fix)
    is_lost = not exists(path) and run.format >= FORMAT_WITH_FINGERPRINTS
    if is_lost or not all(site.isdecimal() for site in fingerprints):
        raise UserError(f"{path} is {'missing' if is_lost else 'damaged'}: {fix}")
    return {int(site): fingerprint for site, fingerprint in fingerprints.items()}


def find_schema(
    folder: FederationFolder, experiment: Experiment, sites: Sites, round_seconds: float
) -> None:
    """Waits for a secure sum over all sites, and writes its schema into the server's folder.

    Raises UserError if the sites' tables do not fit together.
    """
    agreed, stage = open_schema(experiment.data), secure_stage(federated(experiment))
    secure = SecureServer(folder, sites, round_seconds)
    log("round 0 finds the scales and categories of all sites, by a secure sum")
    for _ in range(MAX_FAILED):
        members = sorted(set(range(len(sites.names))) - sites.revoked)
        if len(members) < MIN_CLIENTS:
            raise RunError(
                f"the first round needs {MIN_CLIENTS} sites, and only {len(members)} are not "
                "revoked: use `research federate add`, and start the server again"
            )
        questions = dict.fromkeys(members, SiteMessage("statistics", {}, {}))
        if len(sites.ask(questions, lambda site, answer: None, len(members))) < len(members):
            continue
        size, colluding = size_of_sum(agreed), 0 if stage is None else stage.colluding
        total, survivors = secure.add_up(STEP, members, size, len(members), colluding)
        if survivors:
            schema = pooled(agreed, total, isinstance(experiment.algorithm, ExamplePrivacy))
            text = json.dumps(schema.to_json(), indent=2) + "\n"
            write_private(folder.path / AGREED_SCHEMA, text.encode())
            log(f"{folder.path / AGREED_SCHEMA} has the schema of all sites")
            return
    raise RunError(
        f"the first round needs all sites, and has failed {MAX_FAILED} times: start the server "
        "again, with a larger --round-seconds"
    )
