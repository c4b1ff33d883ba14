"""The site's reference, which is made from the code, is complete and readable."""

import re
from pathlib import Path

import pytest

import research
from research.algorithms import ALGORITHMS
from research.runs.storage.metric_names import metric
from scripts.documentation.algorithms import algorithm_pages
from scripts.documentation.equations import with_equations
from scripts.documentation.options import Choices, option_pages
from scripts.documentation.page_checks import faults_of_site
from scripts.documentation.repository import Repository, table_of_contents
from scripts.documentation.settings import type_text

ROOT = Path(__file__).parents[1]


@pytest.mark.exhaustive
def test_every_setting_has_a_meaning_and_a_type() -> None:
    choices = Choices()
    pages = algorithm_pages(choices.page_of) | option_pages(choices)
    definitions = re.findall(r"^: (.*)$", "\n".join(pages.values()), re.MULTILINE)
    assert len(definitions) > 200
    for definition in definitions:
        assert re.match(r"\S.*\. \*[^*]+\.\*", definition), definition


@pytest.mark.exhaustive
def test_every_algorithm_has_a_page_with_its_settings() -> None:
    pages = algorithm_pages(Choices().page_of)
    assert {f"algorithms/{name}" for name in ALGORITHMS} <= set(pages)
    diloco = pages["algorithms/diloco"]
    assert "[arXiv:2311.08105](https://arxiv.org/abs/2311.08105)" in diloco
    assert "`--algorithm.outer-learning-rate 0.7`\n: η: learning rate" in diloco


def test_equations_have_subscripts_and_comments() -> None:
    text = "With `a_b`:\n\n    w_{t+1} = e^ε·x̄_i < 1        for all_names"
    assert with_equations(text) == (
        'With `a_b`:\n\n<table class="equations">\n'
        "<tr><td>w<sub>t+1</sub> = e<sup>ε</sup>·"
        '<span class="mean">x</span><sub>i</sub> &lt; 1</td><td>for all_names</td></tr>\n</table>'
    )


def test_the_type_of_a_setting_is_in_words() -> None:
    assert type_text(tuple[int, ...]) == "list; each item: whole number"
    assert type_text(float | None) == "number, or None"


def test_links_lead_to_pages_of_the_site(tmp_path: Path) -> None:
    site = Repository(tmp_path)
    links = "[a](../notebooks/01_parallelism.ipynb) [b](../research/algorithms/replicated) [c](x#y)"
    text = site.with_links(links.replace("x#y", "laws.md#y"), "docs/parallelism.md")
    assert text == (
        "[a](tutorials/01_parallelism.ipynb) [b](algorithms/replicated.md) [c](laws.md#y)"
    )
    with pytest.raises(research.errors.UserError, match="does not exist"):
        site.with_links("[a](missing.md)", "docs/parallelism.md")


def test_the_lists_of_the_index_are_the_navigation() -> None:
    contents = table_of_contents("# Title\n\n## How to\n\n- [Choose `a`](mesh.md): text\n")
    assert ":caption: How to" in contents and "\nChoose `a` <mesh>\n" in contents


def test_metrics_have_units() -> None:
    assert metric("validation_loss").unit == "nats"
    assert metric("step_seconds_12") == metric("step_seconds_0")
    assert metric("nothing") is None


def test_the_check_of_the_site_finds_dead_links_and_options_with_a_dash(tmp_path: Path) -> None:
    page = '<a href="gone.html">&#8211;algorithm</a> <p>--mesh.data, 3&#8211;5, a&#8211;z</p>'
    (tmp_path / "index.html").write_text(page)
    assert list(faults_of_site(tmp_path)) == [
        "dead link: index.html: gone.html",
        "a dash instead of two hyphens: index.html: \N{EN DASH}algorithm",
    ]
