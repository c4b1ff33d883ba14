"""Secure sums between sites, also if some leave, and what a site refuses to its server."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from research.deployment.federation.authority import coordinator
from research.deployment.federation.folders import FederationFolder, prepare
from research.deployment.federation.messages import SiteMessage, decode, encode
from research.deployment.federation.secure_sums import Declined, SecureServer, SecureSite
from research.errors import UserError
from research.experiment import Experiment

NAMES = ("east", "north", "south", "west")
VALUES = np.random.default_rng(0).integers(2**32, size=(4, 3), dtype=np.uint32)


class SecureSites:
    """Sites that have an update to add up. `absent` has the stage from which on a site is gone."""

    def __init__(self, folder: Path, absent: dict[int, int] | None = None):
        self.names, self.absent, self.seen = NAMES, absent or {}, b""
        self.sites = [SecureSite(FederationFolder.read(folder / "sites" / name)) for name in NAMES]
        for site, values in zip(self.sites, VALUES, strict=True):
            site.keep(0, values)
        self.server = SecureServer(FederationFolder.read(folder), self, 1.0)  # type: ignore[arg-type]

    @property
    def connected(self) -> list[str]:
        return [name for number, name in enumerate(NAMES) if number not in self.absent]

    def ask(
        self,
        questions: Mapping[int, SiteMessage],
        read: Callable[[int, SiteMessage], Any],
        *limits: Any,
    ) -> dict[int, Any]:
        answers = {}
        for site, question in questions.items():
            if question.metadata["stage"] < self.absent.get(site, 5):
                try:
                    content = encode(SiteMessage("sum", {}, self.sites[site].answer(question)))
                except Declined as refusal:
                    content = encode(SiteMessage("sum", refusal.metadata, {}))
                self.seen += content
                answers[site] = read(site, decode(content))
        return answers


@pytest.fixture
def folder(tables: Any, tmp_path: Path) -> Path:
    prepare(Experiment.load(tables.config), NAMES, tmp_path / "new", "localhost:7443", 1)
    return tmp_path / "new"


@pytest.mark.parametrize("stage", [None, 0, 1, 2, 3, 4])
def test_the_server_learns_the_sum_of_those_who_stay(stage: int | None, folder: Path) -> None:
    sites = SecureSites(folder, {} if stage is None else {2: stage})
    total, members = sites.server.add_up(0, [0, 1, 2, 3], 3)
    assert members == ([0, 1, 3] if stage in (0, 1, 2) else [0, 1, 2, 3])
    np.testing.assert_array_equal(total, VALUES[members].sum(axis=0, dtype=np.uint32))
    assert not any(values.tobytes() in sites.seen for values in VALUES)


def test_two_sites_are_too_few(folder: Path) -> None:
    assert SecureSites(folder, {1: 1, 2: 2}).server.add_up(0, [0, 1, 2, 3], 3)[1] == []


def test_a_site_refuses_sums_that_reveal_its_update(folder: Path) -> None:
    """A site refuses sums of one site, of sites that the server has invented, and with a threshold
    that is too low."""
    site = SecureSites(folder).sites[0]
    metadata = {"round": 0, "size": 3, "nonce": "00" * 16, "created": 2**31, "stage": 0}
    for members, threshold, minimum, error in (
        (["east"], 1, 1, "needs at least 3 clients"),
        (["east", "north"], 2, 2, "needs at least 3 clients"),
        (["east", "ghost", "south"], 2, 3, "who are no sites"),
        (["north", "south", "west"], 2, 3, "who are no sites"),
        ([*NAMES], 2, 3, "use a threshold of at least 3"),
    ):
        asked = {"members": members, "threshold": threshold, "minimum": minimum}
        with pytest.raises(UserError, match=error):
            site.answer(SiteMessage("sum", metadata | asked, {}))
    asked = {"members": [*NAMES], "threshold": 3, "minimum": 3, "size": 1}
    with pytest.raises(UserError, match="violates the protocol"):
        site.answer(SiteMessage("sum", metadata | asked, {}))


def test_no_sum_has_a_revoked_site(folder: Path) -> None:
    """A coordinator could otherwise invent sites, and hide them from `approved_sites`."""
    with coordinator(folder) as authority:
        authority.revoke("west")
    with pytest.raises(ValueError, match="declines this sum: .west is revoked"):
        SecureSites(folder).server.add_up(0, [0, 1, 3], 3)
    assert SecureSites(folder).server.add_up(0, [0, 1, 2], 3)[1] == [0, 1, 2]


def test_a_round_is_not_summed_with_others_again(folder: Path) -> None:
    """The difference of the two sums would be the update of the missing site."""
    first = SecureSites(folder).server.add_up(0, [0, 1, 2, 3], 3)
    again = SecureSites(folder).server.add_up(0, [0, 1, 2, 3], 3)
    np.testing.assert_array_equal(first[0], again[0])
    assert SecureSites(folder).server.add_up(0, [0, 1, 2], 3)[1] == []
    # Also if the site leaves within the second sum, and if the server goes on all the same.
    sites = SecureSites(folder, {3: 2})
    assert sites.server.add_up(0, [0, 1, 2, 3], 3)[1] == []
    for site in sites.sites[:3]:
        assert site.answer(SiteMessage("sum", {"round": 0, "stage": 4}, {})) == {}


def test_a_site_that_is_back_stays_out_of_a_round_that_was_summed(folder: Path) -> None:
    first = SecureSites(folder).server.add_up(0, [0, 1, 2], 3)
    again = SecureSites(folder).server.add_up(0, [0, 1, 2, 3], 3)
    assert again[1] == [0, 1, 2]
    np.testing.assert_array_equal(first[0], again[0])


def test_a_sum_has_as_many_sites_as_any_policy_demands(folder: Path) -> None:
    """The others would otherwise complete a sum of three, with the masked update of this site."""
    for absent, members in (({3: 2}, []), ({}, [0, 1, 2, 3])):
        sites = SecureSites(folder, absent)
        sites.sites[0] = SecureSite(sites.sites[0].folder, min_sites=4)
        sites.sites[0].keep(0, VALUES[0])
        assert sites.server.add_up(0, [0, 1, 2, 3], 3)[1] == members


def test_another_number_of_the_round_does_not_get_past_the_record(folder: Path) -> None:
    sites = SecureSites(folder)
    ask = sites.ask

    def renumber(questions: Mapping[int, SiteMessage], *others: Any) -> dict[int, Any]:
        for question in questions.values():
            question.metadata["round"] = 7 if question.metadata["stage"] else 0
        return ask(questions, *others)

    sites.ask = renumber  # type: ignore[method-assign]
    assert sites.server.add_up(0, [0, 1, 2, 3], 3)[1] == [0, 1, 2, 3]
    assert SecureSites(folder).server.add_up(0, [0, 1, 2], 3)[1] == []
