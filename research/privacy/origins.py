"""The origin of everything that a private run reads or exports, and the verdict that follows.

ε covers a model only if private data reach it through counted releases alone. No list of leaks is
ever complete, so a run lists its inputs instead, and each one needs a source that ε covers:

    seed        computed from the run's random key                          ε holds
    setting     stated in the settings, as bytes or a schema are            ε holds
    public      from the Hub, or declared public by the user                ε holds
    counted     a private release that the run's ε includes                 ε holds
    uncounted   private data have reached it in a way that ε leaves out     ε does not hold
    unknown     anything else                                               ε may not hold

`violations_of` gives this verdict for runs, exports and federations.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from research.base.plain_text import listed
from research.data import privacy_units
from research.privacy import accounting

Source = Literal["seed", "setting", "public", "counted", "uncounted", "unknown"]

PUBLIC_WEIGHTS = "--run.public-weights"
PUBLIC_TOKENIZER = "--run.public-tokenizer"
"""The settings with which a user declares things public."""

DECLARATIONS = {"public_weights": PUBLIC_WEIGHTS, "public_tokenizer": PUBLIC_TOKENIZER}
"""The declarations, by their field in `RunConfig`."""

MOST_NAMES = 20
"""Number of unknown things that one sentence names. `origins.json` has all of them."""


class Wording(NamedTuple):
    """The sentences of a verdict about one kind of thing."""

    seen: str = accounting.SEEN_BY_PARENT
    """The reason for a thing that was made from the data that the run protects."""
    uncounted: str = accounting.PRIVATE_PARENT
    unknown: str = ""
    """No declaration can settle it (empty: the sentence lists the thing's name)."""


KINDS = {
    "weights": Wording(unknown=accounting.UNKNOWN_WEIGHTS),
    "teacher": Wording(
        accounting.SEEN_BY_TEACHER, accounting.PRIVATE_TEACHER, accounting.UNKNOWN_TEACHER
    ),
    "steps": Wording(uncounted=accounting.OTHER_UNIT, unknown=accounting.UNKNOWN_UNIT),
    "checkpoint": Wording(uncounted=accounting.CHOSEN_PARENT),
    "tokenizer": Wording(seen=privacy_units.VOCABULARY.reason),
    "scales": Wording(uncounted=privacy_units.SCALING.reason),
    "categories": Wording(uncounted=privacy_units.CATEGORIES.reason),
    "classes": Wording(uncounted=privacy_units.CLASSES.reason),
    "template": Wording(),
    "arrays": Wording(),
    "file": Wording(),
    "unexamined": Wording(),  # stands for the origins that only a look at the user's code can find
    "declaration": Wording(),  # stands for all that a declaration covers, also in later exports
}
"""The kinds of things that have an origin."""


@dataclass(frozen=True)
class Origin:
    """One thing that a run reads or exports, and its source."""

    kind: str
    """A key of `KINDS`."""
    name: str
    """The thing in a verdict, such as "the array `MEAN` in the optimizer"."""
    source: Source
    declaration: str = ""
    """The setting that makes an unknown source public (empty: there is none)."""
    content: str = ""
    """Digest of a vocabulary or a template. The record says nothing about an edited one."""
    data: tuple[str, ...] = ()
    """Digests of the data from which the thing was learned without noise, if a run knows them."""
    has_file_digests: bool = False
    """Whether `data` names each file. Otherwise the thing may have seen all below a folder."""


class PrivateData(NamedTuple):
    """The digests of the data that an ε protects."""

    names: frozenset[str] = frozenset()
    folders: frozenset[str] = frozenset()
    """Digests of the folders above the data."""

    def are_in(self, origin: Origin) -> bool:
        """Returns whether a thing was learned from these data without noise."""
        digests = self.names if origin.has_file_digests else self.names | self.folders
        return not digests.isdisjoint(origin.data)


NO_DATA = PrivateData()


def violations_of(origins: Iterable[Origin], private: PrivateData = NO_DATA) -> list[str]:
    """Returns the reasons why ε does not hold, or may not hold, for a model with these `origins`.

    No declaration excuses a thing that was learned from the `private` data.
    """
    reasons = []
    unknown_names: dict[str, list[str]] = {}  # by the declaration that would settle them
    for origin in origins:
        wording = KINDS[origin.kind]
        if private.are_in(origin):
            reasons.append(wording.seen)
        elif origin.source == "uncounted":
            reasons.append(wording.uncounted)
        elif origin.source == "unknown" and wording.unknown and not origin.declaration:
            reasons.append(wording.unknown)
        elif origin.source == "unknown":
            unknown_names.setdefault(origin.declaration, []).append(origin.name)
    for declaration, names in unknown_names.items():
        reasons.append(unknown_reason(names, declaration))
    return list(dict.fromkeys(reasons))


DECLARE = ", declare that with"
"""Part of a reason that stored verdicts have too."""


def unknown_reason(names: Sequence[str], declaration: str = "") -> str:
    """Returns the sentence about things of unknown origin, which one `declaration` would settle."""
    things = listed(list(dict.fromkeys(names)), MOST_NAMES)
    reason = f"{accounting.NO_PROOF} that the private data stayed out of {things}"
    if not declaration:
        return reason
    return f"{reason} (if no private data went in{DECLARE} {declaration} True)"


def awaits_declaration(reason: str) -> bool:
    """Returns whether a reason in a verdict ends with a declaration, also after the training."""
    return DECLARE in reason or reason in accounting.OF_OWN_CODE


def declarations_in(origins: Iterable[Origin]) -> set[str]:
    """Returns the declarations that the user has made for a run with these `origins`."""
    return {origin.declaration for origin in origins if origin.kind == "declaration"}


def declarations_of(run: Mapping[str, object]) -> set[str]:
    """Returns the declarations among the settings of a `run`."""
    return {declaration for field, declaration in DECLARATIONS.items() if run.get(field) is True}


def with_declarations(origins: Iterable[Origin], declarations: Collection[str]) -> list[Origin]:
    """Returns `origins` without repetitions, with these `declarations` in place of earlier ones."""
    declared = []
    for origin in origins:
        if not origin.declaration:
            declared.append(origin)
        elif origin.kind != "declaration":
            is_public = origin.declaration in declarations
            declared.append(replace(origin, source="public" if is_public else "unknown"))
    for declaration in sorted(declarations):
        name = f"all that {declaration} covers"
        declared.append(Origin("declaration", name, "public", declaration))
    return list(dict.fromkeys(declared))


def without_digests(origins: Iterable[Origin], private: PrivateData) -> list[Origin]:
    """Returns the `origins` of a private model for its export, in which a digest of data would
    confirm a guess about a record.

    Only these digests show that a thing has seen the `private` data although it was declared
    public. So such a thing becomes unknown again.
    """
    published = []
    for origin in origins:
        if origin.source == "public" and private.are_in(origin):
            origin = replace(origin, source="unknown")
        published.append(replace(origin, data=(), has_file_digests=False))
    return published


def without_ledger(origins: Iterable[Origin]) -> list[Origin]:
    """Returns the `origins` of a model for a run whose ε does not include that model's releases."""
    return [
        Origin("weights", origin.name, "uncounted") if origin.source == "counted" else origin
        for origin in origins
    ]


def passed_on(origins: Iterable[Origin], declaration: str, kind: str = "weights") -> list[Origin]:
    """Returns the `origins` of a model for another run, which has a ledger of its own.

    That run reads the model as its `weights` or its `teacher`. One `declaration` settles all that
    is still unknown about it. What the model's owner has declared public stays so.
    """
    inherited = []
    for origin in without_ledger(origins):
        if origin.source in ("seed", "setting") or origin.kind == "declaration":
            continue
        if origin.kind in ("weights", "teacher"):
            origin = replace(origin, kind=kind)
        is_unknown = origin.source == "unknown"
        inherited.append(replace(origin, declaration=declaration if is_unknown else ""))
    return inherited
