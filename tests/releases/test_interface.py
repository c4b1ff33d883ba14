"""Programs that were written for a release find its names, parameters and options."""

import ast
import inspect
import re
from functools import partial
from pathlib import Path

import pytest
from research.cli.main import main

from research.compatibility.changed import OldMember, resolve
from research.compatibility.moved import Removed
from research.compatibility.sections import Section
from tests.releases import listing

RELEASES = [
    "095557ba",
    "363e460d",
    "3a5eaf52",
    "4a31950c",
    "e7c29854",
    "ad0cfcf8",
    "df62713a",
    "2c258d5",
    "30fb2d6",
    "3891d6e",
    "bfaad10",
]
NEEDS_EXTRA = {
    "research.deployment.federation.final_model": "grpc",
    "research.runs.harness": "lm_eval",
}
CORRECTED_DEFAULTS = {
    "research.algorithms:Hogwild has the default 1.0 for share",
    "research:RunConfig has the default None for snapshot_every",
    "research.experiment:RunConfig has the default None for snapshot_every",
    "research.training:RunConfig has the default None for snapshot_every",
}
"""Defaults that gave a wrong result, or made runs far slower. The changelog lists each one,
and stored runs keep theirs."""

pytestmark = pytest.mark.filterwarnings("ignore::research.compatibility.deprecation.DeprecatedName")


def lines(release, kind):
    text = (Path(__file__).parent / release / "interface.txt").read_text()
    return [line.removeprefix(f"{kind} ") for line in text.splitlines() if line.startswith(kind)]


def broken_calls(parameters, function):
    """Yields the reasons for which a call with the released `parameters` fails, or means something
    else."""
    old = ast.parse(f"def f{parameters}: pass").body[0].args
    new = inspect.signature(function).parameters
    positional = [each.arg for each in old.posonlyargs + old.args]
    defaults = dict(zip(reversed(positional), reversed(old.defaults), strict=False))
    defaults |= {a.arg: d for a, d in zip(old.kwonlyargs, old.kw_defaults, strict=True) if d}
    names = positional + [each.arg for each in old.kwonlyargs]
    order = [name for name, each in new.items() if each.kind <= each.POSITIONAL_OR_KEYWORD]
    if order[: len(positional)] != positional:
        yield f"takes {order} in place of {positional}"
    starred = {
        inspect.Parameter.VAR_POSITIONAL: old.vararg,
        inspect.Parameter.VAR_KEYWORD: old.kwarg,
    }
    kinds = {each.kind for each in new.values()}
    yield from (f"lacks *{was.arg}" for kind, was in starred.items() if was and kind not in kinds)
    yield from (f"lacks {name}" for name in names if name not in new)
    for name, each in new.items():
        if each.default is each.empty:
            if each.kind not in starred and (name in defaults or name not in names):
                yield f"requires {name}"
        elif name in defaults and ast.unparse(defaults[name]) not in ("...", repr(each.default)):
            yield f"has the default {each.default!r} for {name}"


@pytest.mark.parametrize(
    "changed",
    [
        lambda b, a=1: 0,
        lambda a: 0,
        lambda a, b: 0,
        lambda a, b=2: 0,
        lambda a, c=0, b=1: 0,
        lambda a, *, b=1: 0,
        lambda a, b=1, *, c: 0,
    ],
)
def test_a_changed_signature_is_noticed(changed):
    assert list(broken_calls("(a, b=1)", changed))
    assert not list(broken_calls("(a, b=1)", lambda a, b=1, c=2, *, d=3: 0))


def forwarded(place, value, parameters):
    """Returns what takes a call of version 0.1, and the call's parameters with today's names."""
    if isinstance(value, OldMember):
        if not value.target.isidentifier():
            return resolve(place, value.target), ""
        value = listing.find(f"{place.rpartition('.')[0]}.{value.target}")
    function, is_class = value, inspect.isclass(value)
    if is_class:
        function = value.__new__ if issubclass(value, tuple) else value.__init__
    if inspect.isfunction(function) and getattr(function, "adapter", ""):
        adapter = resolve(place, function.adapter)
        return partial(adapter, None) if is_class else adapter, parameters
    if value is Section.check:  # it takes any arguments
        return value, ""
    if inspect.ismodule(value) and callable(value):
        value = getattr(value, place.partition(":")[2])
    for old, new in getattr(function, "renamed", {}).items():
        parameters = re.sub(rf"\b{old}\b", new, parameters)
    return value, "" if isinstance(value, property) else parameters


def not_forwarded(release):
    """Returns the names that are known to be gone, or to refuse one form of a call."""
    path = Path(__file__).parent / release / "not_forwarded.txt"
    lines = path.read_text().splitlines() if path.exists() else []
    return {line for line in lines if not line.startswith("#")}


@pytest.mark.parametrize("release", RELEASES)
def test_names_and_parameters(release):
    names = dict(line.partition(" ")[::2] for line in lines(release, "name"))
    problems, refused = [], set()
    for place, parameters in names.items():
        if place.partition(":")[0] in NEEDS_EXTRA:
            continue
        parameters = names.get(parameters.removeprefix("= "), parameters)
        try:
            value = listing.find(place)
            if release == "bfaad10":
                value, parameters = forwarded(place, value, parameters)
        except Removed:
            refused.add(place)
            continue
        except (ImportError, AttributeError) as error:
            problems.append(f"{place}: {error}")
            continue
        if parameters:
            problems += [f"{place} {reason}" for reason in broken_calls(parameters, value)]
    problems = [text for text in problems if text not in CORRECTED_DEFAULTS]
    known = not_forwarded(release)
    unknown = [text for text in problems if text.split()[0].rstrip(":") not in known]
    assert not unknown, "\n".join(unknown)
    assert refused | {text.split()[0].rstrip(":") for text in problems} == known


def test_the_list_of_exceptions_never_grows():
    """Lower the number when you forward a name. A name that breaks needs an adapter instead."""
    assert len(not_forwarded("bfaad10")) == 9
    assert not any(not_forwarded(release) for release in RELEASES if release != "bfaad10")


@pytest.mark.long
@pytest.mark.parametrize("module", NEEDS_EXTRA)
def test_names_and_parameters_that_need_an_extra(module):
    pytest.importorskip(NEEDS_EXTRA[module])
    since_0_5 = RELEASES[RELEASES.index("df62713a") :: -1]
    names = dict(line.partition(" ")[::2] for each in since_0_5 for line in lines(each, "name"))
    places = [place for place in names if place.startswith(f"{module}:")]
    assert places
    for place in places:
        value = listing.find(place)
        assert not names[place] or not list(broken_calls(names[place], value)), place


@pytest.mark.parametrize("release", RELEASES)
def test_options_of_commands(release):
    for line in lines(release, "command"):
        command, _, options = line.partition(": ")
        assert set(options.split()) <= set(listing.command_options(main, command)), command


@pytest.mark.parametrize("release", RELEASES[:-1])
def test_values_of_options(release):
    def pairs(texts):
        return {(text.split()[0], value) for text in texts for value in text.split()[1:]}

    today = listing.settings()[1]
    assert not {f"choice {line}" for line in lines(release, "choice")} - today
    values = pairs(line.removeprefix("values ") for line in today)
    assert not pairs(lines(release, "values")) - values


@pytest.mark.parametrize(
    "place",
    [
        "synchronous.model_functions:ModelFunctions",
        "synchronous.model_functions:TrainState",
        "synchronous.gradients:accumulated_gradient",
        "synchronous.pipelined:Pipelined",
        "replicas_on_a_device:map_models",
        "replicated.state:stacked_sharding",
        "federated.server_round:ClientResults",
    ],
)
def test_a_name_that_has_moved_into_the_learner_keeps_its_import_path(place):
    assert listing.find(f"research.algorithms.{place}").__name__ == place.partition(":")[2]
