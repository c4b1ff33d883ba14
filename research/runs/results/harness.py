"""Scores a language model on the tasks of lm-evaluation-harness, the library `lm_eval`.

import lm_eval
from research.runs.results.harness import HarnessModel

lm_eval.simple_evaluate(model=HarnessModel("runs/..."), tasks=["hellaswag"])

The library turns a task into requests. A request asks for the log-likelihood of a text after
another one, or for a generated text.
"""

import json
import os
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any
from unittest.mock import patch

import jax
import jax.numpy as jnp
import numpy as np

from research.algorithms import Engine
from research.base import Tree
from research.base.optional_packages import install_command
from research.base.outages import despite_outages
from research.data import Tokenizer
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import log, spinner
from research.hosts.group.processes import is_first
from research.hosts.group.stopping import stop_point
from research.losses import CrossEntropy
from research.models.optional_methods import context_limits
from research.models.sampling.generation import Generator, Sampling, on_all_processes
from research.models.specification import Specification
from research.parallel.spmd.layout import constrain, is_split, num_parts
from research.recipe.evaluation.one_model import evaluator_of, loss_chunks
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.logs.kept_steps import Step
from research.runs.loop.tasks import explaining_task, is_own, load_members, task_manager
from research.runs.preparation.restore import LoadedRun
from research.runs.preparation.saved_experiment import own_source, with_own_source
from research.runs.results.load import chosen_step
from research.runs.results.sample import read_tokenizer, texts_of

try:
    import lm_eval
    from lm_eval.api.instance import Instance
    from lm_eval.api.model import TemplateLM
    from lm_eval.models.utils import normalize_gen_kwargs
    from lm_eval.utils import get_rolling_token_windows, make_disjoint_window, make_table
    from tqdm import tqdm
except ImportError as error:
    raise UserError(
        f"--tasks needs lm_eval, which is not installed: run `{install_command('lm-eval')}`"
    ) from error

SHORTEST = 16
"""Texts are padded to this number of tokens, or to 2, 4, 8, ... times as many. So few programs are
compiled."""


@with_own_source
def evaluate_tasks(
    path: Path | str,
    tasks: Sequence[str],
    task_folder: Path | str | None = None,
    change: Callable[[Experiment], Experiment] = lambda e: e,
    step: Step = None,
) -> dict[str, Any]:
    """Returns the metrics of a run's newest checkpoint by task, prints them, and writes them into
    tasks.json.

    `task_folder` has tasks of the user, as YAML files.
    """
    with spinner("reading the list of tasks"):
        manager = task_manager(tasks, task_folder, "--")
    for name in tasks:
        if is_own(name, manager, task_folder):  # its mistakes are told before the run is restored
            with explaining_task(name, task_folder, "--"):
                load_members(name, manager)
    model = HarnessModel(path, change, step)
    names = manager.match_tasks(list(tasks))
    evaluate = partial(lm_eval.simple_evaluate, model, tasks=names, task_manager=manager)
    try:
        # With another rank, lm_eval returns no results. Each of our processes needs them.
        with patch.dict(os.environ, LOCAL_RANK="0"):
            results = despite_outages(evaluate, "the source of the tasks")  # it loads them first
    except OSError as error:
        raise UserError(
            f"the data of --tasks {' '.join(tasks)} cannot be read: check the connection to the "
            f"internet, and the paths in your own tasks ({str(error)[:200]})"
        ) from error
    log(f"step {model.step}\n{make_table(results)}")
    if "groups" in results:
        log(make_table(results, "groups"))
    # JSON does not know the numbers of NumPy.
    scores = json.loads(json.dumps(results["results"], default=float))
    folder = RunFolder.existing(path)  # at an address, all processes take part
    if is_first():
        folder.write_scores("tasks", {"step": model.step, **scores})
    return scores


class Scorer(TemplateLM):
    """A language model on its mesh, which answers the requests of lm_eval."""

    def __init__(
        self,
        experiment: Experiment,
        specification: Specification,
        mesh: jax.sharding.Mesh,
        engine: Engine,
        tokenizer: Tokenizer,
        rows_at_once: int,
    ):
        """`rows_at_once` is the number of examples whose activations a training step holds. A batch
        has no more tokens than these. Set `state` before the first request."""
        super().__init__()
        self.state: Tree = None
        """The state of the algorithm, which has the weights."""
        shortest, longest = context_limits(experiment.model, specification)
        self.max_length = longest
        """Largest number of tokens that the model can read."""
        self._limits = shortest, longest
        self._mesh = mesh
        self._tokenizer = tokenizer
        rows = max(1, min(rows_at_once, experiment.data.batch))
        self._tokens_of_batch = rows * specification.shape[0]
        # Log-likelihoods need all logits of a batch, of which a step may hold only a chunk.
        self._scored_tokens = self._tokens_of_batch // loss_chunks(engine.single, rows)
        with jax.set_mesh(mesh):
            self._parts = num_parts("batch")
            self._shortest = longest if is_split("sequence") else max(shortest, SHORTEST)
        model_of = evaluator_of(engine).model
        self._generator = Generator(model_of, engine.single.jit)

        def score(state: Any, inputs: jax.Array, targets: jax.Array) -> Any:
            """Returns the log-likelihood of the `targets` [batch, tokens] that are not negative,
            [batch], and whether all of them are the most likely tokens."""
            logits = model_of(state)(inputs)
            losses, metrics, _ = CrossEntropy().terms(logits, targets, {})
            total = -jnp.sum(losses, axis=1, where=targets >= 0)
            is_greedy = jnp.all(metrics["accuracy"] == 1, axis=1, where=targets >= 0)
            return constrain(total, None), constrain(is_greedy, None)

        self._score = on_all_processes(engine.single.jit(score))

    # Tokens ---------------------------------------------------------------------------------------

    @property
    def eot_token_id(self) -> int | None:
        """The token that ends a text, or None."""
        return self._tokenizer.special("eos_token")

    @property
    def prefix_token_id(self) -> int:
        """The token before a text without a context."""
        for name in ("bos_token", "eos_token"):
            if (token := self._tokenizer.special(name)) is not None:
                return token
        return int(self._tokenizer.begin("")[0])

    def tok_encode(
        self, string: str, add_special_tokens: bool | None = None, **_: Any
    ) -> list[int]:
        """Returns the tokens of a text, by default with the model's token for the beginning."""
        has_start = string.startswith(self._tokenizer.decode([self.prefix_token_id]))
        if not string or add_special_tokens is False or (add_special_tokens is None and has_start):
            return self._tokenizer.encode(string).tolist()
        return self._tokenizer.begin(string).tolist()

    # Log-likelihoods ------------------------------------------------------------------------------

    def loglikelihood_rolling(self, requests: list[Any], disable_tqdm: bool = False) -> list[float]:
        """Returns the log-likelihood of whole texts. Each token is predicted once, after as many
        others as the model can read."""
        windows = [
            [
                (None, *make_disjoint_window(window))
                for window in get_rolling_token_windows(
                    self.tok_encode(*request.args), self.prefix_token_id, self.max_length, 1
                )
            ]
            for request in requests
        ]
        scores = iter(self._loglikelihood_tokens([*chain(*windows)], disable_tqdm))
        return [sum(next(scores)[0] for _ in parts) for parts in windows]

    def _loglikelihood_tokens(
        self, requests: list[Any], disable_tqdm: bool = False, **_: Any
    ) -> list[tuple[float, bool]]:
        """Returns the log-likelihood of each continuation, and whether its tokens are the most
        likely ones.

        `requests` have two texts, which are not used, and the tokens of a context and of its
        continuation. Long contexts are cut on the left.
        """
        scores: list[tuple[float, bool]] = [(0.0, True)] * len(requests)
        texts: list[list[int]] = []
        by_size: dict[int, list[int]] = {}
        for number, (_, context, continuation) in enumerate(requests):
            if len(continuation) > self.max_length:
                raise UserError(
                    f"an answer of the task has {len(continuation)} tokens, but this model reads "
                    f"at most {self.max_length}: leave out the task, or use a model with a longer "
                    "--data.context"
                )
            text = [*(context or [self.prefix_token_id]), *continuation]
            texts.append(text[-(self.max_length + 1) :])
            size = max(self._shortest, 1 << (len(texts[-1]) - 2).bit_length())
            by_size.setdefault(min(size, self.max_length), []).append(number)
        progress = self._progress("log-likelihoods", len(requests), disable_tqdm)
        with progress, jax.set_mesh(self._mesh):
            for size, numbers in by_size.items():
                for rows, chosen in self._batches(numbers, self._scored_tokens // size):
                    inputs = np.zeros((rows, size), np.int32)
                    targets = np.full((rows, size), -1, np.int32)
                    for row, number in enumerate(chosen):
                        text, continuation = texts[number], requests[number][2]
                        end = len(text) - 1
                        inputs[row, :end] = text[:-1]
                        targets[row, end - len(continuation) : end] = continuation
                    totals, greedy = map(np.asarray, self._score(self.state, inputs, targets))
                    for row, number in enumerate(chosen):
                        scores[number] = float(totals[row]), bool(greedy[row])
                    progress.update(len(chosen))
        return scores

    # Generation -----------------------------------------------------------------------------------

    def generate_until(self, requests: list[Any], disable_tqdm: bool = False) -> list[str]:
        """Returns the text that the model writes after each context, up to one of the texts in
        `until`."""
        texts = [""] * len(requests)
        by_options: dict[str, list[int]] = {}
        for number, request in enumerate(requests):
            by_options.setdefault(repr(request.args[1]), []).append(number)
        progress = self._progress("texts", len(requests), disable_tqdm)
        with progress, jax.set_mesh(self._mesh):
            for numbers in by_options.values():
                options: Any = normalize_gen_kwargs(requests[numbers[0]].args[1])
                for rows, chosen in self._batches(
                    numbers, self._tokens_of_batch // self.max_length
                ):
                    prompts = [requests[number].args[0] for number in chosen]
                    room = max(self.max_length - options["max_gen_toks"], self.max_length // 2)
                    prompts += prompts[-1:] * (rows - len(prompts))
                    written = texts_of(
                        self._generator,
                        self.state,
                        self._tokenizer,
                        prompts,
                        options["max_gen_toks"],
                        _keys_of(np.resize(chosen, rows)),
                        self._limits,
                        Sampling(
                            options["temperature"] if options["do_sample"] else 0,
                            options.get("top_k") or None,
                            options.get("top_p"),
                        ),
                        [text for text in options["until"] if text],
                        longest_prompt=room,
                    )
                    for number, prompt, text in zip(chosen, prompts, written, strict=False):
                        texts[number] = text.removeprefix(prompt)
                    progress.update(len(chosen))
        return texts

    # Batches --------------------------------------------------------------------------------------

    def _batches(self, numbers: list[int], max_rows: int) -> Iterator[tuple[int, list[int]]]:
        """Yields the numbers of the requests in each batch, and before them the number of rows,
        which is the same for all batches."""
        rows = min(len(numbers), max(1, max_rows))
        rows += -rows % self._parts  # the texts have to divide over the devices
        for start in range(0, len(numbers), rows):
            stop_point()
            yield rows, numbers[start : start + rows]

    def _progress(self, name: str, total: int, is_hidden: bool) -> Any:
        return tqdm(total=total, desc=name, disable=is_hidden or not is_first())


def _keys_of(requests: np.ndarray) -> jax.Array:
    """Returns a key for the number of each request, so that no sample depends on its batch."""
    return jax.vmap(jax.random.fold_in, (None, 0))(jax.random.key(0), requests)


class HarnessModel(Scorer):
    """The language model of a run's newest checkpoint, for `lm_eval.simple_evaluate`."""

    def __init__(
        self,
        path: Path | str,
        change: Callable[[Experiment], Experiment] = lambda e: e,
        step: Step = None,
    ):
        """`change` changes the settings of the run. A batch has the tokens of a microbatch."""
        folder = RunFolder.existing(path)
        with own_source(folder), spinner("restoring"):
            loaded = LoadedRun(folder, change, chosen_step(path, step), only_weights=True)
        loaded.engine.check_predicts()
        super().__init__(
            experiment=loaded.experiment,
            specification=loaded.specification,
            mesh=loaded.mesh,
            engine=loaded.engine,
            tokenizer=read_tokenizer(folder),
            rows_at_once=loaded.rows_at_once,
        )
        self.state = loaded.state
        self.step = loaded.step
        """Number of training steps."""


class QuietScorer(Scorer):
    """A scorer without progress bars, which would break the live bar of a run."""

    def loglikelihood(
        self, requests: list[Instance], disable_tqdm: bool = True
    ) -> list[tuple[float, bool]]:
        return super().loglikelihood(requests, disable_tqdm)

    def _progress(self, name: str, total: int, is_hidden: bool) -> tqdm:
        return super()._progress(name, total, is_hidden=True)
