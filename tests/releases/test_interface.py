"""Programs that follow the manual of the last release find its names, parameters and options.

`tests/test_documentation.py` runs the examples of that manual.
"""

import ast
import inspect
import re
from pathlib import Path

import pytest

from tests.releases import listing

pytestmark = pytest.mark.quick_cases

CHANGELOG = (Path(__file__).parents[2] / "CHANGELOG.md").read_text()
RENAMED = {"Functions": "Engine", "functions": "engine"}


def lines(kind):
    text = (listing.LAST / "interface.txt").read_text()
    return [line.removeprefix(f"{kind} ") for line in text.splitlines() if line.startswith(kind)]


def has_upgrade_step(name, changelog=CHANGELOG):
    """Returns whether the next release tells its users what to do about a changed name."""
    next_release = changelog.partition("\n## Next release")[2].partition("\n## ")[0]
    steps = next_release.partition("### What you must do")[2]
    spelling = name.strip("-").replace("-", "_").replace("_", "[-_]")
    return any(re.search(rf"\b{spelling}\b", code) for code in re.findall("`(.+?)`", steps))


def changed_parameters(parameters, function):
    """Yields each name for which a call with the released `parameters` fails, or means something
    else."""
    old = ast.parse(f"def f{parameters}: pass").body[0].args
    new = inspect.signature(function).parameters
    positional = [each.arg for each in old.posonlyargs + old.args]
    defaults = dict(zip(reversed(positional), reversed(old.defaults), strict=False))
    defaults |= {a.arg: d for a, d in zip(old.kwonlyargs, old.kw_defaults, strict=True) if d}
    names = positional + [each.arg for each in old.kwonlyargs]
    order = [name for name, each in new.items() if each.kind <= each.POSITIONAL_OR_KEYWORD]
    kept = [name for name in positional if name in new]
    yield from (name for number, name in enumerate(kept) if order[number : number + 1] != [name])
    starred = {
        inspect.Parameter.VAR_POSITIONAL: old.vararg,
        inspect.Parameter.VAR_KEYWORD: old.kwarg,
    }
    kinds = {each.kind for each in new.values()}
    yield from (was.arg for kind, was in starred.items() if was and kind not in kinds)
    yield from (name for name in names if name not in new)
    for name, each in new.items():
        if each.default is each.empty:
            if each.kind not in starred and (name in defaults or name not in names):
                yield name
        elif name in defaults and ast.unparse(defaults[name]) not in ("...", repr(each.default)):
            yield name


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
    assert list(changed_parameters("(a, b=1)", changed))
    assert not list(changed_parameters("(a, b=1)", lambda a, b=1, c=2, *, d=3: 0))


def test_only_an_upgrade_step_excuses_a_change():
    changelog = """
## Next release
### What you gain
`--gained`
### What you must do
`--changed`
## 0.1.0
### What you must do
`--earlier`
"""
    excused = [has_upgrade_step(name, changelog) for name in ("--gained", "--changed", "--earlier")]
    assert excused == [False, True, False]


def with_new_names(line):
    """Returns a released line of the algorithms with today's names, so that all else is checked."""
    if not line.startswith("research.algorithms:") or "(self, earlier)" in line:
        return line
    for old, new in RENAMED.items():
        assert has_upgrade_step(old)
        line = re.sub(rf"\b{old}\b", new, line)
    return line


def test_names_and_parameters():
    names = dict(with_new_names(line).partition(" ")[::2] for line in lines("name"))
    assert len(names) > 500
    changed = []
    for place, parameters in names.items():
        try:
            value = listing.find(place)
        except AttributeError:
            changed.append((place, re.split("[:.]", place)[-1]))
            continue
        if parameters := names.get(parameters.removeprefix("= "), parameters):
            changed += [(place, name) for name in changed_parameters(parameters, value)]
    assert not [(place, name) for place, name in changed if not has_upgrade_step(name)]


def test_options_of_commands():
    for line in lines("command"):
        command, _, options = line.partition(": ")
        missing = set(options.split()) - set(listing.command_options(command))
        assert not [option for option in missing if not has_upgrade_step(option)], command


def test_values_of_options():
    def pairs(texts):
        return {(text.split()[0], value) for text in texts for value in text.split()[1:]}

    today = listing.settings()[1]
    assert not {f"choice {line}" for line in lines("choice")} - today
    missing = pairs(lines("values")) - pairs(line.removeprefix("values ") for line in today)
    assert not [field for field, _ in missing if not has_upgrade_step(field.partition(".")[2])]
