"""The features of a run, as hooks: privacy, logs, tasks, a user's functions, samples and more.

`attach_features` lists them by event. A hook gets the run, and can attach further hooks to it.
"""

import math
import re
import shlex
import time
from collections import Counter
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import cache, partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from research.algorithms.synchronous.synchronous import SynchronousEngine
from research.base import Tree
from research.base.formats import Json
from research.data.stream_batches import StreamBatches
from research.errors import BudgetReached, Diverged, UserError, in_one_line
from research.hosts.group.log import (
    errors_as_warnings,
    inform,
    silenced,
    warn_of_cost,
    warn_of_failure,
)
from research.hosts.group.processes import is_first, on_process_0, to_host
from research.hosts.group.stopping import BY_CALLBACK, PhaseStopped, StopRequest, stop_point
from research.losses.objective import Context, at_step, described, explaining
from research.models.optional_methods import context_limits
from research.models.sampling.generation import Generator, keys_of_texts
from research.models.wrapping.modes import in_mode
from research.models.wrapping.sharding_annotations import (
    call_sharded,
    stated_axes,
    translating_constraints,
)
from research.parallel.spmd.mesh import platform
from research.privacy.secret_file import write_secret
from research.recipe.evaluation.one_model import evaluator_of
from research.recipe.objectives import switches_fields
from research.run_folder.best_checkpoint import BestCheckpoint
from research.run_folder.hooks import add_metric, attach_folder_features, take_snapshots
from research.run_folder.lifecycle import arrays_with_nan
from research.run_folder.recorder import Agenda, Hooks, first_not_finite
from research.run_folder.storage.arrays.state_checks import NotFinite
from research.run_folder.storage.json_files import read_json
from research.run_folder.storage.logs.kept_steps import AUTO, PREFIX, Criterion
from research.run_folder.storage.logs.metrics import Medium, Record, as_result
from research.run_folder.storage.saving.checkpoint_reader import NoFiniteCheckpoint
from research.run_folder.storage.saving.checkpoints import Checkpoints
from research.run_folder.timing.pace import NOTABLE
from research.run_folder.timing.profiler import Tracer
from research.run_folder.timing.utilization import Program, utilization
from research.runs.loop.loop import (
    SKIPPED,
    Loop,
    SkippedBatches,
    end_at_failed_checks,
    log_layers,
    name_diverged_layer,
)
from research.runs.migrations.upgrade import prepare_to_continue
from research.runs.pages.run_page import RunPage
from research.runs.plots.run_pictures import draw_data
from research.runs.preparation.consumed import Consumed
from research.runs.preparation.initial_state import new_state
from research.runs.preparation.privacy_guarantee import record_guarantee
from research.runs.preparation.privacy_releases import Forgetting, begin
from research.runs.preparation.saved_experiment import complete_source, resume_command
from research.runs.preparation.setup import RunSetup
from research.runs.results.load import Run, run_at
from research.runs.results.sample import texts_of
from research.runs.storage.parent import Parent
from research.runs.storage.table import BYTES, StoredRun


class ActiveRun(Loop):
    """The loop of a run, with the events before and after it."""

    def __init__(self, setup: RunSetup, *arguments: Tree):
        """The further `arguments` are those of `OpenRun` after its config."""
        super().__init__(setup.training, setup.experiment.run, *arguments)
        self.setup, self.unit = setup, setup.data.unit
        if not self.training.has_examples:  # a round at sites has ended when its step returns
            self.in_flight = 0
        self.order = self.training.engine.single.layout.layers.order
        self.orders = self.training.engine.single.orders
        self.consumed: Consumed  # known when the state is restored
        self.unlogged: Record | None = None  # of the restored step, if it lacks its evaluation
        self.is_private = self.training.account is not None
        best = self.config.keep_best
        is_off = best is None or (best == AUTO and (self.is_private or not setup.data.has_held_out))
        self.criterion = None if is_off else Criterion.of(best)  # of the best step

        self.on_restore: Hooks[ActiveRun] = Hooks()  # the state is there, and steps are left

    def _newest_checkpoint(self, abstract: Tree) -> tuple[int, Tree]:
        """Returns the newest checkpoint without NaN. Earlier releases may have saved others.

        An array may begin with an infinity or NaN on purpose. A resume trusts infinities, and
        initializes the model only if it finds NaN.
        """
        with_nan_at_first = cache(lambda: arrays_with_nan(self.setup.untrained_state()))

        def new_nan(state: Tree) -> NotFinite | None:
            flaws = (flaw for flaw in arrays_with_nan(state) if flaw not in with_nan_at_first())
            return next(flaws, None)

        try:
            return self.checkpoints.restore(
                abstract,
                warn_of_failure,
                model=lambda: self.training.engine.single.descriptions,
                find_flaw=new_nan,
                first_state=self.setup.untrained_state,
            )
        except NoFiniteCheckpoint as error:
            raise Diverged(f"{error}: start a new run") from None

    def compile(self) -> None:
        """Prepares the steps. Raises UserError if the experiment allows none."""
        self.step_function = self.training.compile()

    def feed(self) -> Iterator[Any]:
        """Returns the batches of all further steps."""
        feed = self.training.feed(self.step)
        self.resources.callback(feed.close)  # type: ignore[attr-defined]
        return feed

    def resume_command(self) -> str:
        """Returns what continues this run."""
        return resume_command(self.folder, self.setup.experiment)

    def resume_call(self) -> str:
        return f"research.resume({self.folder.place!r})"

    def result(self) -> Run:
        return run_at(self.folder.path)

    def settings(self) -> Json:
        return self.setup.experiment.to_json()

    def new_page(self) -> RunPage:
        return RunPage(self.folder, self.records, self.setup.experiment, self.training)

    def counted_bytes(self, step: int) -> Any:
        """Returns the bytes up to an earlier `step`, as the metrics of this run count them."""
        return self.training.extra_metrics(step, self.state).get(BYTES, 0)

    def end_here(self) -> None:
        """Makes the current step the last one of the run."""
        self.config, self.end = replace(self.config, steps=self.step), self.step

    def _stops_without_batch(self) -> bool:
        batches = self.training.batches
        has_ended = isinstance(batches, StreamBatches) and batches.is_exhausted
        if has_ended and self.unlogged is not None:  # only the last evaluation was missing
            self.end_here()
            return True
        return super()._stops_without_batch()


def attach_features(run: ActiveRun) -> None:
    """Attaches the hooks of every run. Those whose feature is off do nothing."""
    run.training.reading = run.config.data_threads, run.config.data_processes
    run.on_restore += [lambda _: prepare_to_continue(run.setup, run.folder), _begin_private_steps]
    attach_folder_features(run)
    if is_first():
        run.on_start += [_keep_source, _forget_keys, _call_user]
    run.on_start += [_continue_bytes, _score_tasks, _evaluate_module]
    run.on_start += [keep_best, _skip_batches, _follow_stream, take_snapshots]
    run.on_start += [_feed_numpy, _watch_data]
    run.on_start += [_look_inside, _measure_steps]
    run.on_end += [_record_spent_budget, _sample_text]
    run.on_finish += [_draw_examples, _stop_at_budget]


# Privacy ------------------------------------------------------------------------------------------


def _begin_private_steps(run: ActiveRun) -> None:
    """Chooses the noise of the next steps, and lets the run end where its budget does."""
    run.state, record_releases = begin(run.setup, run.folder, run.state, run.step)
    if is_first() and run.setup.needs_secret:
        write_secret(run.folder, run.setup.keys.secret)
    if (account := run.training.account) is not None:
        run.end = account.last_step(run.state, run.step, run.end)
        if run.end < run.config.steps:
            inform(
                f"the budget of ε = {account.budget.epsilon:g} lasts until step {run.end} of "
                f"{run.config.steps}: the end needs more noise, or a larger budget"
            )
        if is_first():  # before `open_logs` removes the records of steps that run again
            run.on_start[:0] = [lambda _: record_releases(), _record_planned_budget]


def _record_planned_budget(run: ActiveRun) -> None:
    """Records the ε of the run's end, which covers every checkpoint that a crash leaves."""
    if (account := run.training.account) is not None:
        epsilon = account.epsilon_after(run.state, run.end - run.step)
        record_guarantee(account, run.folder, run.end, epsilon)


def _forget_keys(run: ActiveRun) -> None:
    if run.training.account is not None:
        run.track(Forgetting(run.folder, run.setup.keys.secret, run.checkpoints))


def _record_spent_budget(run: ActiveRun) -> None:
    if (account := run.training.account) is not None and is_first():
        epsilon, is_early = account.epsilon_after(run.state, 0), run.step < run.end
        record_guarantee(account, run.folder, run.step, epsilon, is_early and run.stop.is_end)


def _stop_at_budget(run: ActiveRun) -> None:
    if run.lacks_evaluation:  # the scheduler has to start this run once more
        return
    if (account := run.training.account) is not None and run.step == run.end < run.config.steps:
        raise BudgetReached(
            f"{account.summary(run.state)}: step {run.end + 1} of {run.config.steps} would cross "
            f"the budget of ε = {account.budget.epsilon:g}, so training stops; step {run.end} is "
            "saved"
        )


# Logs and the user's callbacks, on process 0 ------------------------------------------------------


def _keep_source(run: ActiveRun) -> None:
    complete_source(run.folder)
    run.on_evaluation.append(lambda *_: complete_source(run.folder))


def _bytes_at_last_change(run: ActiveRun) -> tuple[int, float] | None:
    """Returns the last logged step of an earlier algorithm and its bytes, if there is one."""
    earlier, fork = run.folder.earlier_configs(), Parent.read(run.folder.path).fork
    later = [*(entry["config"] for entry in earlier), run.setup.experiment.to_json()][1:]
    changes = [] if fork is None else [fork]  # a branch has no earlier configs
    for old, new in zip(earlier, later, strict=True):
        changes += [old["before"] - 1] if old["config"]["algorithm"] != new["algorithm"] else []
    if not changes:
        return None
    columns = StoredRun(run.folder.path).columns
    if not len(rows := np.flatnonzero(columns["step"] <= max(changes))):
        return None
    before = np.nan_to_num(columns[BYTES][rows[-1]]) if BYTES in columns else 0.0
    return int(columns["step"][rows[-1]]), float(before)


def _continue_bytes(run: ActiveRun) -> None:
    """Adds to the bytes of an earlier algorithm. Each one counts as if it had run from step 0.

    All processes must call this, because `extra_metrics` can start a collective.
    """
    if (found := on_process_0(lambda: _bytes_at_last_change(run))) is None:
        return
    step, before = found
    if (own := run.counted_bytes(step)) is None:
        return

    def add(_: int, values: dict[str, float]) -> None:
        if BYTES in values:
            values[BYTES] += float(before - own)

    run.on_metrics.append(add)


def _call_user(run: ActiveRun) -> None:
    if functions := run.setup.experiment.callbacks:
        callbacks = Callbacks(functions, run.checkpoints, run.stop)
        run.on_record.append(callbacks.log)
        run.on_saved.append(lambda _: callbacks.report_checkpoints())


Callback = Callable[[dict[str, Any]], Any]
"""Gets a record of `metrics.jsonl`, or the `step` and the path of a new `checkpoint`. Returns True
or a reason to stop the run."""


class Callbacks:
    """Calls the user's functions after each logged step, like a tracker."""

    def __init__(self, functions: Sequence[Callback], checkpoints: Checkpoints, stop: StopRequest):
        self._functions, self._checkpoints, self._stop = functions, checkpoints, stop
        self._reported = set(checkpoints.complete())

    def log(self, record: Record) -> None:
        """Reports the metrics of a step, and the checkpoints that are complete by now."""
        for function in self._functions:
            self._call(function, dict(record))
        self.report_checkpoints()

    def report_checkpoints(self) -> None:
        """Reports the checkpoints that became complete since the last call."""
        steps = self._checkpoints.regular() - self._reported
        for step in sorted(steps):
            path = str(self._checkpoints.folder / str(step))
            for function in self._functions:
                self._call(function, {"step": step, "checkpoint": path})
        self._reported |= steps

    def _call(self, function: Callback, record: dict[str, Any]) -> None:
        name = getattr(function, "__name__", type(function).__name__)
        try:
            answer = function(record)
        except Exception as error:
            raise UserError(
                f"the callback {name} failed after step {record['step']}: "
                f"{type(error).__name__}: {error}"
            ) from error
        if isinstance(answer, str) or _is_true(answer):
            reason = f": {answer}" if isinstance(answer, str) else ""
            self._stop.ask(f"{BY_CALLBACK}{name}{reason}")


def _is_true(answer: Any) -> bool:
    """Returns whether `answer` is the True of Python, NumPy or JAX, and no other result."""
    is_array = getattr(answer, "dtype", None) == np.bool_ and answer.shape == ()
    return answer is True or (is_array and bool(answer))


# Tasks and the user's function at each evaluation, on all processes -------------------------------


def _score_tasks(run: ActiveRun) -> None:
    """Adds the scores of `--run.tasks` to each evaluation. A task that fails is left out of it."""
    setup = run.setup
    if not (tasks := setup.tasks()):
        return
    from research.runs.results.harness import QuietScorer  # needs an extra

    assert setup.data.tokenizer is not None  # see `check_measurements`
    scorer = QuietScorer(
        experiment=setup.experiment,
        specification=setup.data.specification,
        mesh=setup.mesh,
        engine=setup.training.engine,
        tokenizer=setup.data.tokenizer,
        rows_at_once=setup.training.rows_at_once,
    )
    criterion = run.criterion.name.removeprefix(PREFIX) if run.criterion else ""

    def add_scores(results: dict[str, float], is_saved: bool) -> None:
        scorer.state = run.state
        for task in tasks:
            try:
                scores = task.scores(scorer)
            except Exception as error:
                warn_of_failure(
                    f"step {run.step}: {task.name} was not scored ({in_one_line(error)})"
                )
                if task.reports(criterion):  # an evaluation without this metric would end the run
                    results[criterion] = math.nan
            else:
                results |= scores
                shown = (f"{name} {value:.4g}" for name, value in scores.items())
                run.progress.line(f"step {run.step}: {'  '.join(shown)}")
        scorer.state = None  # later steps need its memory

    run.on_results.append(add_scores)


def _evaluate_module(run: ActiveRun) -> None:
    if (function := run.setup.experiment.on_evaluation) is None:
        return

    def add_results(results: dict[str, float], is_saved: bool) -> None:
        stop_point()
        try:
            found = results_of(function, run.setup, run.state, run.step, taken=results)
        except UserError as error:
            if not is_saved:
                run.save()
            run.checkpoints.wait()
            raise UserError(
                f"{error}; step {run.step} is saved, so resume with another --on-evaluation"
            ) from error
        for name, value in found.items():
            if isinstance(value, float):
                results[name] = value
            else:
                run.on_media(run.step, name, value)

    run.on_results.append(add_results)


def results_of(
    function: Callable[..., Any], setup: RunSetup, state: Any, step: int, taken: Container[str]
) -> dict[str, float | Medium]:
    """Calls `function` with the trained module. Its random numbers are the same each time."""
    engine, who = setup.training.engine, f"on_evaluation {described(function)}"
    modules = evaluator_of(engine).modules(state)
    infers = switches_fields(engine.single.built.loss, train=False)

    def call(held: Any, step: jax.Array, key: jax.Array) -> Any:
        modules = list(held) if engine.is_ensemble else [held]
        with ExitStack() as stack, at_step(step):
            for module in modules:
                stack.enter_context(in_mode(module, train=False, infers=infers))
                stack.enter_context(translating_constraints(stated_axes(module)))
            return function(modules if engine.is_ensemble else held, Context(False, key=key))

    held = nnx.List(modules) if engine.is_ensemble else modules[0]
    key = jax.random.fold_in(jax.random.key(setup.experiment.run.seed), 3)
    with explaining("on_evaluation", function):
        found = call_sharded(call, held, jnp.int32(step), key)
    if not isinstance(found, dict):
        raise UserError(f'{who} must return a dict, such as {{"samples": images}}')
    for name in found:
        if name in taken or not (isinstance(name, str) and re.fullmatch(r"\w[\w.-]{0,99}", name)):
            raise UserError(
                f"{who} returns the name {name!r}: use one of letters, digits and underscores that "
                "no other metric has"
            )
    return {name: as_result(value, f"`{name}` of {who}") for name, value in _on_host(found)}


def _on_host(results: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    for name, value in results.items():
        yield name, to_host(value) if isinstance(value, jax.Array) else value


# The best step, skipped batches, timed saves and snapshots ----------------------------------------


def keep_best(run: ActiveRun) -> None:
    """Saves and keeps the step with the best evaluation, also one from before a resume."""
    if run.criterion is not None:
        best = BestCheckpoint(run.criterion, run.checkpoints, run.records)
        run.on_evaluation.append(partial(save_if_best, run, best))


def save_if_best(loop: Loop, best: BestCheckpoint, record: Record, is_saved: bool) -> None:
    """Saves a step whose evaluation is the best so far, or lacks the metric that decides this."""
    problem = best.missing_metric(record)
    if (best.is_improved(record, is_saved) or problem) and not is_saved:
        loop.save()
    if problem:
        loop.checkpoints.wait()
        raise UserError(f"{problem}; step {loop.step} is saved, so resume with another metric")


def _skip_batches(run: ActiveRun) -> None:
    skipped = SkippedBatches(run.folder.path, run.step, run.training.batches.indexes)
    if run.setup.experiment.optimizer.skip_non_finite:
        run.on_metrics.append(partial(count_skipped, run, skipped))


def count_skipped(loop: Loop, skipped: SkippedBatches, step: int, values: dict[str, float]) -> None:
    """Removes the metrics of a skipped batch that are not finite, so that the loop continues."""
    if skipped.is_skipped(step, values, loop.batches_of(step)):
        for name in [name for name in values if not math.isfinite(values[name])]:
            del values[name]
        so_far = f"{len(skipped)} so far (see {SKIPPED})"
        inform(f"step {step}: skipped a batch that is not finite, {so_far}")
    if not first_not_finite(values):
        values["batches_skipped"] = len(skipped)


# The data -----------------------------------------------------------------------------------------

NOTABLE_SECONDS = 1.0, 0.001
"""Minimum wait for data, in all and per step, for a warning."""


def _follow_stream(run: ActiveRun) -> None:
    """Keeps the position of a stream in checkpoints, and ends the run where the stream does."""
    batches = run.training.batches
    if not isinstance(batches, StreamBatches):
        return
    if saved := run.saved_position():
        batches.restore(saved, run.step)
    run.position = batches.position
    batches.source.is_stopping = run.stop.is_agreed

    def stop_at_end(agenda: Agenda) -> None:
        if batches.end:
            agenda.evaluates = agenda.saves = agenda.stops = True
            inform(
                f"the stream ends after step {run.step} of {run.end}, and so does the run "
                f"({batches.end}): --data.epochs reads it several times"
            )
            run.end_here()

    run.on_step.append(stop_at_end)


def _feed_numpy(run: ActiveRun) -> None:
    """Spares a single CPU device `device_put`, which takes a sixth of a small MLP's step."""
    is_plain = type(run.training.engine) is SynchronousEngine
    run.training.feeds_numpy = is_plain and run.setup.mesh.size == 1 and platform() == "cpu"


def _watch_data(run: ActiveRun) -> None:
    """Warns once if the steps wait for their examples. The first two steps start the workers."""
    first, began, before, has_warned = run.step + 2, 0.0, 0.0, False

    def check(agenda: Agenda) -> None:
        nonlocal began, before, has_warned
        workers, now = run.training.workers, time.perf_counter()
        if run.step <= first:
            began, before = now, workers.waited
        waited, (in_all, per_step) = workers.waited - before, NOTABLE_SECONDS
        least = max(NOTABLE * (now - began), in_all, per_step * (run.step - first))
        if waited > least and not has_warned:
            has_warned = True
            advice = workers.advice(run.training.batches)
            share = f"{100 * waited / (now - began):.0f} %"
            warn_of_cost(f"step {run.step}: the run waits for data {share} of its time: {advice}")

    run.on_step.append(check)


# Layers, traces and utilization -------------------------------------------------------------------


def _look_inside(run: ActiveRun) -> None:
    if run.config.log_layers:
        log_layers(run, run.records)
    if run.training.has_examples and run.training.account is None:
        name_diverged_layer(run, partial(new_state, run.setup))
        end_at_failed_checks(run)


def _measure_steps(run: ActiveRun) -> None:
    if not run.training.has_examples:
        return
    mesh = run.setup.mesh
    step = read_json(run.folder.path / "step.json") if is_first() else {}
    if step.get("flops_from"):
        flops_per_unit = step["flops_from"][-1][1] / step["units_from"][-1][1]
        speed = f"{run.unit}_per_second"
        add_metric(run, "mfu", lambda row: utilization(flops_per_unit * row[speed], mesh.size))
    if run.config.profile:
        program = Program(run.training.program_text(), mesh)
        Tracer(run, run.config.profile, lambda: Counter({program: run.step}))


# After the last step ------------------------------------------------------------------------------


def _sample_text(run: ActiveRun) -> None:
    single = run.training.engine.single
    if single.built.has_own_objective and not single.built.structure.is_model:
        return  # only the user knows how to call this module
    tokenizer, tokens = run.setup.data.tokenizer, run.config.sample_tokens
    if run.is_finished and run.step and tokens and tokenizer is not None:
        run.progress.enter("sampling")
        keys = keys_of_texts(jax.random.key(run.config.seed), 1)
        engine = run.training.engine
        generator = Generator(evaluator_of(engine).model, engine.single.jit)
        shortest, _ = context_limits(run.setup.experiment.model, engine.single.built.specification)
        limits = shortest, engine.single.built.specification.shape[0]
        try:
            # Nobody has asked for the speed of this one text, so a missing cache gets no warning.
            with run.stop.interrupting(run.step), silenced():
                stop_point()
                [text] = texts_of(generator, run.state, tokenizer, [""], tokens, keys, limits)
        except UserError as error:  # the training itself has succeeded
            inform(f"the sample is left out: {error}")
            return
        except PhaseStopped:
            inform(
                f"the sample is left out: `research sample "
                f"{shlex.quote(run.folder.place)}` prints one"
            )
            return
        run.progress.line(f"\nsample of {tokens} tokens:\n{text.strip()}\n")
        if is_first():
            with errors_as_warnings("sample.txt was not written"):
                (run.folder.path / "sample.txt").write_text(text, encoding="utf-8")


def _draw_examples(run: ActiveRun) -> None:
    if run.is_finished and is_first():
        run.progress.enter("drawing")
        with errors_as_warnings("clients.svg was not written"):
            draw_data(run.setup.data, run.folder.path)
