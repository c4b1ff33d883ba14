"""Generates text with a trained language model."""

import json
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import jax
import numpy as np

from research.base import Tree
from research.base.file_status import is_file
from research.base.paths import is_address
from research.data import SubwordTokenizer, Tokenizer, tokenizer_from_json
from research.data.texts.chat import ChatConfig
from research.data.texts.chat_template import ChatTemplate, with_template
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import log, spinner
from research.hosts.group.processes import is_first
from research.hosts.group.stopping import stop_point
from research.models.optional_methods import context_limits
from research.models.sampling.generation import (
    DEFAULT,
    Decoding,
    Generator,
    Sampling,
    keys_of_texts,
)
from research.models.specification import Specification
from research.parallel.spmd.layout import is_split
from research.recipe.evaluation.one_model import evaluator_of
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.logs.kept_steps import Step
from research.runs.preparation.restore import LoadedRun
from research.runs.preparation.saved_experiment import with_own_source


@with_own_source
def sample(
    path: Path | str,
    prompts: Sequence[str] = ("",),
    tokens: int = 256,
    sampling: Sampling = DEFAULT,
    samples: int = 1,
    stop: Sequence[str] = (),
    seed: int = 0,
    change: Callable[[Experiment], Experiment] = lambda e: e,
    step: Step = None,
) -> list[str]:
    """Generates text with the language model of a run, prints and returns it.

    Each of the `prompts` is continued `samples` times, by at most `tokens` tokens. A text ends
    before any of the texts in `stop`, and where the model ends it. For a model that has learned
    from conversations, the prompts are questions, and the texts are its answers. `step` chooses a
    checkpoint: its step, or "best" (None: the newest).
    """
    folder = RunFolder.existing(path)
    with spinner("restoring"):
        loaded = LoadedRun(folder, change, step, only_weights=True)
    loaded.engine.check_predicts()
    tokenizer = _stored_tokenizer(folder)
    data = loaded.experiment.data
    hidden = [0] * (len(prompts) * samples)  # characters of each text that are not shown
    if isinstance(data, ChatConfig):
        assert isinstance(tokenizer, SubwordTokenizer)
        tokenizer = with_template(tokenizer, data.template, data.template_text)
        template = ChatTemplate(tokenizer, data.template_date)
        prompts = [template.ask(prompt) for prompt in prompts]
        if loaded.specification.example is None:  # up to version 0.3, training added this token
            start = tokenizer.special_text("bos_token") or ""
            prompts = [start + prompt.removeprefix(start) for prompt in prompts]
        hidden = [len(prompt) for prompt in prompts for _ in range(samples)]
    show = _Stream(hidden[0]) if len(hidden) == 1 else None
    with jax.set_mesh(loaded.mesh):
        texts = texts_of(
            Generator(evaluator_of(loaded.engine).model, loaded.engine.single.jit),
            loaded.state,
            tokenizer,
            prompts,
            tokens,
            keys_of_texts(jax.random.key(seed), len(hidden)),
            context_limits(loaded.experiment.model, loaded.specification),
            sampling,
            stop,
            show,
            is_templated=isinstance(data, ChatConfig),
        )
    texts = [text[start:] for text, start in zip(texts, hidden, strict=True)]
    if show is None:
        for number, text in enumerate(texts, 1):
            log(f"--- {number} of {len(texts)}\n{text}")
    return texts


def read_tokenizer(folder: RunFolder) -> Tokenizer:
    """Returns the tokenizer of a run, with the chat template of its training.

    Raises UserError if it trained no language model.
    """
    tokenizer, data = _stored_tokenizer(folder), folder.read("config")["data"]
    is_chat = data.get("type") in ("ChatConfig", "PreferenceConfig")
    if not is_chat or not isinstance(tokenizer, SubwordTokenizer):
        return tokenizer
    path = data.get("template")  # versions up to 0.5 kept only this
    if path is not None and not is_address(path) and not is_file(Path(path)):
        raise UserError(
            f"the run was trained with the chat template {path}, which is missing: restore it"
        )
    return with_template(tokenizer, path, data.get("template_text", ""))


def _stored_tokenizer(folder: RunFolder) -> Tokenizer:
    if not folder.has("tokenizer"):
        raise UserError(
            f"{folder.path} was trained on {folder.read('data')['name']}, but only language models "
            "have a tokenizer: use the run of one"
        )
    return tokenizer_from_json(json.dumps(folder.read("tokenizer")))


def texts_of(
    generator: Generator,
    state: Tree,
    tokenizer: Tokenizer,
    prompts: Sequence[str],
    tokens: int,
    keys: jax.Array,
    limits: tuple[int, int],
    sampling: Sampling = DEFAULT,
    stop: Sequence[str] = (),
    show: Callable[[str], None] | None = None,
    is_templated: bool = False,
    longest_prompt: int = sys.maxsize,
) -> list[str]:
    """Returns a prompt with generated text for each key. `show` gets a single text while it grows.

    Each prompt has equally many consecutive `keys`. `limits` are the model's `context_limits`.
    Prompts from a chat template (`is_templated`) already have their special tokens. The model reads
    only the last `longest_prompt` tokens of each.
    """
    begun = [(tokenizer.encode if is_templated else tokenizer.begin)(prompt) for prompt in prompts]
    begun = [tokens_of_prompt[-longest_prompt:] for tokens_of_prompt in begun]
    if is_split("sequence"):  # the mesh may not divide a shorter text
        limits = limits[1], limits[1]
    decoding = Decoding(sampling, vocabulary=tokenizer.size)
    pieces = generator.sliding_pieces(state, begun, tokens, limits, keys, decoding)
    answers = range(len(keys) // len(prompts))
    begun = [tokens_of_prompt for tokens_of_prompt in begun for _ in answers]
    prompts = [prompt for prompt in prompts for _ in answers]
    # Some tokenizers drop a space at the beginning. So the whole text is decoded, and cut.
    starts = [len(tokenizer.decode(tokens_of_prompt)) for tokens_of_prompt in begun]
    ends = _End(tokenizer, stop)
    made = [np.zeros(0, np.int32) for _ in prompts]
    texts = list(prompts)
    for new in pieces:
        made = [np.concatenate([old, more]) for old, more in zip(made, new, strict=True)]
        finished = []
        for number, prompt in enumerate(prompts):
            kept, has_ended = ends.cut(made[number])
            text = tokenizer.decode([*begun[number], *kept])[starts[number] :]
            text, is_stopped = ends.cut_text(text)
            texts[number] = prompt + text
            finished.append(has_ended or is_stopped)
        if show is not None:
            show(texts[0] if all(finished) else ends.without_beginnings(texts[0]))
        if all(finished):
            break
        stop_point()
    if show is not None:
        show(f"{texts[0]}\n")
    return texts


class _End:
    """Where a text ends: before the model's token for it, or before one of the user's texts."""

    def __init__(self, tokenizer: Tokenizer, stop: Sequence[str]):
        end = tokenizer.special("eos_token")
        self._tokens = [] if end is None else [end]
        if isinstance(tokenizer, SubwordTokenizer):
            self._tokens = tokenizer.ends()
        self._stop = stop

    def cut(self, tokens: np.ndarray) -> tuple[np.ndarray, bool]:
        """Returns `tokens` up to the end, and whether there is one."""
        ends = np.flatnonzero(np.isin(tokens, self._tokens))
        return (tokens[: ends[0]], True) if len(ends) else (tokens, False)

    def cut_text(self, text: str) -> tuple[str, bool]:
        """Returns `text` up to the end, and whether there is one."""
        found = [text.index(stop) for stop in self._stop if stop in text]
        return (text[: min(found)], True) if found else (text, False)

    def without_beginnings(self, text: str) -> str:
        """Returns `text` without a last part that may change: half of a character, or of an end."""
        text = text.rstrip("\N{REPLACEMENT CHARACTER}")
        held = [
            length
            for stop in self._stop
            for length in range(1, len(stop))
            if text.endswith(stop[:length])
        ]
        return text[: len(text) - max(held, default=0)]


class _Stream:
    """Prints a text while it grows, without its first characters."""

    def __init__(self, hidden: int = 0) -> None:
        self._printed = hidden

    def __call__(self, text: str) -> None:
        if is_first():
            sys.stdout.write(text[self._printed :])
            sys.stdout.flush()
        self._printed = max(self._printed, len(text))


def context_of(experiment: Experiment, specification: Specification) -> int:
    """Returns the number of tokens that the model of `experiment` can read."""
    _, longest = context_limits(experiment.model, specification)
    return longest
