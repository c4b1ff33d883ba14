"""Training data from files of tokens, which can be larger than memory."""

import hashlib
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np

from research.base.configuration import InnerShare, PositiveFloat, PositiveInt
from research.base.file_status import exists
from research.base.meanings import ENCODING, HELD_OUT_SHARE, LOCATION, TRAINING, declare
from research.base.paths import FilePath, PretrainedModel
from research.base.piecewise import Piecewise, as_texts, read_changes
from research.data.corpus.token_files import (
    DESCRIPTION,
    Chain,
    TokenBits,
    TokenFile,
    Tokens,
    TokenUnit,
    digest_of_tokens,
    ends_of_documents,
    find_mask,
    find_tokens,
    find_units,
    read_tokens,
)
from research.data.dataset import SPLITS, Dataset, dataset_of_splits
from research.data.files.file_digests import with_file_digests
from research.data.files.finder import (
    HELD_OUT,
    OTHER,
    REPEATED,
    SPLIT_WORDS,
    Account,
    Count,
    Named,
    Undecided,
    describe_roles,
    divides,
    find_splits,
    split_of_role,
)
from research.data.privacy_units import OVERLAP, WINDOWS, Units
from research.data.sampling.batches import in_epochs
from research.data.source import Joined, Source
from research.data.splits import split_by_unit
from research.data.texts.text import IGNORED, TokenWindows, UnitWindows, pretrained_tokenizer
from research.data.tokenizers.tokenizer import SubwordTokenizer
from research.errors import UserError
from research.hosts.group.log import inform_once

GPT2_END = "<|endoftext|>"

Weights = tuple[float, ...]

JOINED_TOKENS = 2**20
"""Number of tokens up to which files are joined, before their end is held out."""


class Corpora(NamedTuple):
    """The opened sources."""

    splits: dict[str, list[Tokens]]
    """Files of each split that has any, by their source."""
    tokenizer: SubwordTokenizer
    name: str
    digest: str
    earlier_digest: str
    """The digest in runs of versions up to 0.5."""
    raw_digest: str
    notes: list[str]
    files: Count

    def account(self, left_out: int = 0, reason: str = "") -> Account:
        """Returns the counts of files and of tokens, of which some are `left_out`."""
        tokens = sum(len(f) for own in self.splits.values() for each in own for f in each.files)
        records = Count(tokens - left_out, "tokens")
        records.leave_out(reason, left_out)
        return {"files": self.files, "records": records}


@dataclass(frozen=True)
class TokensConfig:
    """Corpora that `research tokenize` has written, also larger than memory."""

    sources: tuple[FilePath, ...] = field(default=(), metadata=declare(LOCATION))
    """Folders that `research tokenize` has written. Or files of nanoGPT, llm.c, Megatron or NumPy,
    or folders or patterns of these."""
    weights: tuple[PositiveFloat, ...] = field(default=(), metadata=declare(TRAINING))
    """Share of each source in the training examples, in any unit ([]: by their size)."""
    context: PositiveInt = field(default=128, metadata=declare(TRAINING))
    """Number of tokens per sequence."""
    batch: PositiveInt = field(default=32, metadata=declare(TRAINING))
    """Global batch size: the number of sequences in one step, on all devices together."""
    validation_fraction: InnerShare = field(default=0.01, metadata=declare(HELD_OUT_SHARE))
    """Fraction of each file for validation, at its end."""
    tokenizer: PretrainedModel | None = field(default=None, metadata=declare(ENCODING))
    """Tokenizer of other programs' files: a Hugging Face folder, or a name on its Hub (None: that
    in the folders)."""
    unit: TokenUnit | None = None
    """Unit of privacy, which has its own examples and is in one split: a document, up to its end
    token, or a block of one sequence (None: the tokens are continuous; a private run takes
    documents if there are enough for a batch)."""
    file_splits: bool = field(default=True, kw_only=True)
    """Whether files with names such as `val.bin` or `test-0.parquet` are that split, in
    place of its share of the training data."""
    token_bits: TokenBits | None = field(default=None, kw_only=True)
    """Width of the tokens in other programs' files, which then have no header (None: what the
    header or the values show)."""
    windows: Literal["consecutive", "anywhere"] = field(
        default="consecutive", kw_only=True, metadata=declare(TRAINING)
    )
    """Where training sequences start. consecutive: each after the other, so that an epoch of a
    source has each token once. anywhere: at any token, as in nanoGPT."""
    weight_schedule: tuple[str, ...] = field(default=(), kw_only=True, metadata=declare(TRAINING))
    """Later weights, which can be 0. With 900:0.2,0.8, two sources have these shares after step
    900. In Python, it can be a dict such as {900: (0.2, 0.8)}."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "weight_schedule", as_texts(self.weight_schedule))

    def load(self) -> Dataset:
        """Opens the files. Their tokens stay on the disk.

        Raises UserError if a file is missing or cut short, or if the sources have different
        tokenizers.
        """
        from research.models.specification import Specification  # imports JAX

        corpora = self._open()
        changes = self._later_weights(corpora.splits["train"])
        for corpus in corpora.splits["train"]:
            if _lacks_ends(corpus, corpora.tokenizer):
                cause = f"the documents in {corpus.place} have no end token between them"
                fix = "repeat `research tokenize` with the model's name as --tokenizer"
                corpora.notes.append(Undecided(f"{cause}: {fix}, into a new folder"))
        if self.unit is not None:
            return self._load_units(corpora, self.unit)
        sources = corpora.splits["train"]
        share = 0.0 if "validation" in corpora.splits else self.validation_fraction
        groups = [self._groups(corpus.files) for corpus in sources]
        joined = " joined" if any(len(group) > 1 for own in groups for group in own) else ""
        train = [
            self._windows(c, own, "training", share) for c, own in zip(sources, groups, strict=True)
        ]
        held_out = {
            split: Joined([self._windows(c, self._groups(c.files), split, 1.0) for c in own])
            for split, own in corpora.splits.items()
            if split in HELD_OUT
        }
        validation = held_out.get("validation") or Joined(
            [
                self._windows(c, own, "validation", share)
                for c, own in zip(sources, groups, strict=True)
            ]
        )
        sizes = [sum(map(len, group)) for own in groups for group in own]
        is_consecutive = self.windows == "consecutive"
        lengths = [int(size * (1 - share)) - 1 for size in sizes if is_consecutive]
        if rest := sum(length % self.context for length in lengths if length > self.context):
            corpora.notes.append(f"{rest:,} tokens at the ends of files fill no training sequence")
        weights, names = self._weights(sources, self.weights), [*map(_name_of, sources)]
        kind = partial(Mixture, changes=changes, names=names) if is_consecutive else Joined
        return dataset_of_splits(
            corpora.name,
            [kind(train, weights), validation, held_out.get("test", validation)],
            Specification(shape=(self.context,), outputs=corpora.tokenizer.size),
            hashlib.sha256((corpora.digest + joined).encode()).hexdigest(),
            corpora.tokenizer,
            raw_digest=corpora.raw_digest,
            earlier_digest=hashlib.sha256((corpora.earlier_digest + joined).encode()).hexdigest(),
            couplings=(WINDOWS if is_consecutive else OVERLAP,),
            notes=tuple(corpora.notes),
            account=corpora.account(),
        )

    def private_settings(self, has_clients: bool) -> dict[str, Any]:
        """Returns the unit of a private run. Sources with weights have none: they are repeated."""
        if self.unit is not None or self.weights or not self.sources:
            return {}
        corpora = self._open()
        end, sources = _end_token(corpora.tokenizer), corpora.splits["train"]
        count = sum(len(ends_of_documents(file, end)) for each in sources for file in each.files)
        return {"unit": "document" if count >= max(self.batch, 2) else "block"}

    def holds_out_like(self, other: "TokensConfig") -> bool:
        """Returns whether `other` holds out the ends of the same groups of files. A longer
        `context` can join more files, so that the held-out end has tokens that were trained on."""
        if self.context == other.context or self.unit is not None:
            return True
        splits = self._open().splits
        return "validation" in splits or all(
            [*map(len, self._groups(corpus.files))] == [*map(len, other._groups(corpus.files))]
            for corpus in splits["train"]
        )

    def _open(self) -> Corpora:
        if not self.sources:
            raise UserError(
                "--data tokens needs --data.sources: folders that `research tokenize` has written"
            )
        paths, count, known = dict[str, list[Path]](), Count(), set[Path]()
        has_weights = self.weights or self.weight_schedule
        for source in self.sources:
            listing = find_tokens(source)
            if not has_weights:  # which say how often to read a source
                listing.leave_out([f for f in listing.files if f.resolve() in known], REPEATED)
            known.update(file.resolve() for file in listing.files)
            count += listing.count()
            if listing.files:
                paths[source] = listing.files
        sources = list(self.sources if has_weights else paths)
        found = find_splits(paths)
        opened = {p: read_tokens(p.parent) for p in found.names if p.name == DESCRIPTION}
        tokenizer = self._tokenizer(list(found.names))
        roles, named = {}, Named()
        for path, role in found.roles.items():
            if path not in opened:
                opened[path] = read_tokens(path, tokenizer.size, self.token_bits)
            tokens = opened[path]
            has_own = role == "train" and bool(tokens.roles)
            roles[path] = tokens.roles if has_own else [role] * len(tokens.files)
            own = tokens.named if has_own else {role: (1, found.names[path])}
            for name, (more, first) in own.items():
                number, first = named.get(name, (0, first))
                named[name] = number + more, first
        is_used = self.file_splits and divides(named)
        splits: dict[str, list[Tokens]] = {}
        for source in sources:
            files: dict[str, list[TokenFile]] = {}
            for path in paths[source]:
                for role, file in zip(roles[path], opened[path].files, strict=True):
                    files.setdefault(split_of_role(role, is_used), []).append(file)
            count.leave_out("are in no split", len(files.get(OTHER, ())))
            for split in (split for split in SPLIT_WORDS if split in files):
                splits.setdefault(split, []).append(Tokens(Path(source), files[split], ""))
        count.used = sum(len(each.files) for own in splits.values() for each in own)
        every = [opened[path] for source in sources for path in paths[source]]
        digest = digest_of_tokens(every)
        notes = describe_roles(named, self.file_splits)
        if pair := find_mask(
            [file for each in opened.values() if each.form for file in each.files]
        ):
            problem = f"{pair[0]} has a 0 or 1 for each token of {pair[1]}, so it is a mask"
            if self.token_bits is None:
                raise UserError(
                    f"{problem}, which --data tokens cannot apply: name only the files of tokens "
                    "in --data.sources, or state --data.token-bits to train on it as text"
                )
            inform_once(f"{problem}, but it is trained on as text: leave it out of --data.sources")
        for form, number in Counter(each.form for each in opened.values() if each.form).items():
            notes.append(f"{number:,} {'file is' if number == 1 else 'files are'} read as {form}")
        name = " ".join(Path(source).name for source in self.sources)
        by_split = {s: [f.path for each in own for f in each.files] for s, own in splits.items()}
        raw = with_file_digests(hashlib.sha256(digest.encode()).hexdigest(), by_split, samples=True)
        of_roles = str([*roles.values()]) if is_used else ""
        earlier = "".join(each.digest for each in every)
        return Corpora(
            splits, tokenizer, name, digest + of_roles, earlier + of_roles, raw, notes, count
        )

    def _weights(self, training: list[Tokens], weights: Weights) -> Weights:
        """Returns the weight of each source with `training` files, if there are weights."""
        if len(weights) in (0, len(training)):
            return weights
        if len(weights) != len(self.sources):
            raise UserError(
                f"there are {len(weights)} --data.weights for {len(self.sources)} "
                "--data.sources: give one for each"
            )
        places = {corpus.place for corpus in training}
        return tuple(w for w, s in zip(weights, self.sources, strict=True) if Path(s) in places)

    def _later_weights(self, training: list[Tokens]) -> list[tuple[int, Weights]]:
        def read(step: int, text: str) -> Weights:
            given = tuple(map(float, text.split(",")))
            if len(given) not in (len(training), len(self.sources)) or min(given) < 0:
                raise ValueError
            if not 0 < sum(weights := self._weights(training, given)) < np.inf:
                raise ValueError
            return weights

        if self.weight_schedule and (self.unit or self.windows != "consecutive"):
            raise UserError(
                "--data.weight-schedule needs --data.windows consecutive, and neither a private "
                "run nor a --data.unit: leave it out"
            )
        form = (
            f"steps, each with {len(training)} weights of 0 or more, not all 0: write 900:0.2,0.8"
        )
        return read_changes(self.weight_schedule, read, "--data.weight-schedule", form)

    def _load_units(self, corpora: Corpora, unit: TokenUnit) -> Dataset:
        from research.models.specification import Specification  # imports JAX

        if self.weights:
            raise UserError(
                f"--data.weights repeat sources, and --data.unit {unit} needs each one once: leave "
                "one of them out"
            )
        tokenizer, notes = corpora.tokenizer, corpora.notes
        found = {
            split: find_units(own, unit, _end_token(tokenizer), self.context)
            for split, own in corpora.splits.items()
        }
        files, hashes = found["train"]
        long = np.unique(np.concatenate([[], *(f.units[f.ends - f.starts > 1] for f in files)]))
        kept, sources, units = long.astype(np.int64), [], []
        share = 0.0 if "validation" in found else self.validation_fraction
        for split in split_by_unit(hashes[kept], share, 0.0, notes)[:2]:
            parts = []
            for file in files:
                own = np.isin(file.units, kept[split])
                parts.append(
                    UnitWindows(file.tokens, file.starts[own], file.ends[own], self.context)
                )
                units.append(file.units[own][parts[-1].units])
            sources.append(Joined(parts))
        held_out = {
            split: Joined([UnitWindows(f.tokens, f.starts, f.ends, self.context) for f in pieces])
            for split, (pieces, _) in found.items()
            if split in HELD_OUT
        }
        validation = held_out.get("validation", sources[1])
        every = np.concatenate([own + np.uint64(SPLITS.index(s)) for s, (_, own) in found.items()])
        meaning = "the tokens up to an end token"
        if unit == "block":
            meaning = f"{self.context + 1:,} tokens at a fixed place"
        short = len(hashes) - len(kept)
        return dataset_of_splits(
            corpora.name,
            [sources[0], validation, held_out.get("test", validation)],
            Specification((self.context,), tokenizer.size, ignored=IGNORED),
            Units(unit, "", every).digest,
            tokenizer,
            raw_digest=corpora.raw_digest,
            dropped=(f"{short:,} {unit}s have fewer than 2 tokens",) if short else (),
            notes=tuple(notes),
            account=corpora.account(short, f"are alone in their {unit}"),
            units=Units(unit, meaning, hashes[np.concatenate(units[: len(files)])]),
        )

    def _tokenizer(self, paths: list[Path]) -> SubwordTokenizer:
        """Returns the tokenizer that all files of `find_tokens` share."""
        if self.tokenizer is not None:
            return pretrained_tokenizer(self.tokenizer)
        if others := [path for path in paths if path.name != DESCRIPTION]:
            raise UserError(
                f"{others[0]} does not say which tokenizer its tokens belong to: give it, such "
                "as --data.tokenizer openai-community/gpt2"
            )
        tokenizer = pretrained_tokenizer(str(paths[0].parent))
        for path in paths[1:]:
            if not tokenizer.has_tokens_of(pretrained_tokenizer(str(path.parent))):
                raise UserError(
                    f"{paths[0].parent} and {path.parent} have different tokenizers: tokenize "
                    "one of them again, with --tokenizer"
                )
        return tokenizer

    def _groups(self, files: list[TokenFile]) -> list[list[TokenFile]]:
        """Returns consecutive files, whose tokens are one text. A long file is alone, unless the
        files beside it are too short to be."""
        shortest = min(self.validation_fraction, 1 - self.validation_fraction)
        needed = max(JOINED_TOKENS, (self.context + 2) / shortest)
        groups, size = list[list[TokenFile]](), needed
        for tokens in files:
            if size >= needed:
                groups.append([])
                size = 0
            groups[-1].append(tokens)
            size += len(tokens)
        if size < needed and len(groups) > 1:
            groups[-2:] = [groups[-2] + groups[-1]]
        return groups

    def _windows(
        self, corpus: Tokens, groups: list[list[TokenFile]], split: str, share: float
    ) -> "Joined":
        """Returns the sequences of one split, if a `share` of each group is held out."""
        stride = 1 if (split, self.windows) == ("training", "anywhere") else self.context
        parts: list[Source] = []
        for files in groups:
            size = sum(map(len, files))
            cut = int(size * (1 - share))
            start, end = (0, cut) if split == "training" else (cut, size)
            tokens: Any = Chain(files, start, end)
            parts.append(TokenWindows(tokens, self.context, stride))
        joined = Joined(parts)
        if not len(joined):
            raise UserError(
                f"{corpus.place} has fewer than {self.context + 1} tokens for {split}: use a "
                "shorter --data.context, another --data.validation-fraction, or more text"
            )
        return joined


def _end_token(tokenizer: SubwordTokenizer) -> int | None:
    """Returns the token that ends a document, if there is one."""
    end = tokenizer.special("eos_token")
    if end is None:  # up to version 0.3, the folder did not name GPT-2's token
        spelled = tokenizer.encode(GPT2_END)
        end = int(spelled[0]) if len(spelled) == 1 else None
    return end


def _lacks_ends(corpus: Tokens, tokenizer: SubwordTokenizer) -> bool:
    """Returns whether the documents of a folder lack the token for their end."""
    if not exists(corpus.place / DESCRIPTION) or not len(corpus.files[-1]):
        return False
    ends = None, int(corpus.files[-1][-1])
    if _end_token(tokenizer) in ends:
        return False
    # The --data.tokenizer of a chat model may have another end token than the folder's own.
    return _end_token(pretrained_tokenizer(str(corpus.place))) not in ends


def _name_of(corpus: Tokens) -> str:
    """Returns a digest of a source's size, beginning and end. It stays if the files move."""
    files = [file for file in corpus.files if len(file)]
    ends = files[0][:4096].tobytes() + files[-1][-4096:].tobytes()
    return hashlib.sha256(b"%d" % sum(map(len, files)) + ends).hexdigest()[:16]


Stages = Sequence[tuple[int, dict[str, int]]]
"""The shares of sources by their names, each with the position from which they hold."""


class Mixture(Joined):
    """Sources that take turns by their shares. None repeats an example before it has given all."""

    def __init__(
        self,
        sources: Sequence[Source],
        weights: Weights = (),
        changes: Sequence[tuple[int, Weights]] = (),
        names: Sequence[str] = (),
    ):
        """`changes` has later weights, each with the step from which they hold."""
        super().__init__(sources, weights)
        names = names or [""] * len(sources)
        self._names = [f"{name}-{names[:n].count(name)}" for n, name in enumerate(names)]
        self._firsts = [0, *self._ends[:-1].tolist()]
        later = [(step, [round(w / sum(own) * 2**40) for w in own]) for step, own in changes]
        shares = Piecewise([(0, np.diff(self._ends, prepend=0).tolist()), *later])
        self.shares = shares.map(lambda own: dict(zip(self._names, own, strict=True)))
        self.starts = {n: (first, 0) for n, first in zip(self._names, self._firsts, strict=True)}
        """The shuffle of each source, and the number of examples that it has given before."""
        self.stages: Stages = ()
        """The stages that replace `shares` if the run has already consumed examples."""

    @staticmethod
    def given(positions: Any, stages: Stages) -> dict[str, np.ndarray]:
        """Returns the number of examples that each source has given before these `positions`."""
        places, given = np.array(positions).astype(object), dict[str, Any]()  # for large products
        for (start, shares), (end, _) in pairwise([*stages, (2**63, {})]):
            left, rest = np.clip(places, start, end) - start, sum(shares.values())
            for name, share in shares.items():
                # A source takes its share of the places that the earlier ones have left.
                taken = left * share // max(rest, 1)
                given[name], left, rest = given.get(name, 0) + taken, left - taken, rest - share
        return {name: counts.astype(np.int64) for name, counts in given.items()}

    def training_order(
        self, positions: np.ndarray, seed: int, start_of: Callable[[int], int] = int
    ) -> np.ndarray:
        """Returns the indexes of the examples at these `positions` of a run, int64. `start_of`
        returns the first position of a step."""
        stages = self.stages or [(start_of(step), own) for step, own in self.shares.parts.items()]
        given, indexes = self.given([positions, positions + 1], stages), np.empty_like(positions)
        for name, source, first in zip(self._names, self.sources, self._firsts, strict=True):
            (before, after), (shuffle, start) = given[name], self.starts[name]
            places = start + before[after > before]
            own = in_epochs(places, len(source), int(seed) + (shuffle << 64))
            indexes[after > before] = first + own
        return indexes
