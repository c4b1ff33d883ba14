"""The examples of a site, before and after a first round has found their schema.

Their fingerprint lets the server notice that a site has other data, and tells it nothing else about
them.
"""

import hashlib
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np

from research.algorithms.federated.engine.example_privacy import ExamplePrivacy
from research.base.file_status import exists
from research.base.private_folders import write_private
from research.data import Dataset, read_rows
from research.data.dataset import SPLITS
from research.data.federated.one_site import check_counts, read_site
from research.data.schema_report import SHOWS_COUNTS, short_form
from research.deployment.federation.at_site.columns import differences
from research.deployment.federation.at_site.ledger import count_updates
from research.deployment.federation.at_site.policy import Policy, Refusal
from research.deployment.federation.at_site.site_model import setup_of_site
from research.deployment.federation.final_model import write_schema
from research.deployment.federation.first_round import (
    AGREED_SCHEMA,
    FirstRound,
    has_first_round,
    with_agreed_schema,
)
from research.deployment.federation.folders import FederationFolder
from research.deployment.federation.keys import SIGNING
from research.deployment.federation.messages import digest_of_arrays, to_arrays
from research.deployment.federation.submissions import home_of
from research.errors import UserError
from research.experiment import Experiment, MeshConfig
from research.hosts.group.log import inform, log
from research.privacy.keys import KEY_BYTES, derive
from research.run_folder.storage.risk_records import accepting_in, record_risks
from research.runs.opening import check_examples, check_model_and_loss
from research.runs.preparation.saved_experiment import SCHEMA

ONLY_DATA = "only whoever ran `prepare` can change settings"


class SiteData:
    """The examples in a site's file or folder."""

    def __init__(
        self,
        folder: FederationFolder,
        experiment: Experiment,
        file: Path,
        policy: Policy,
        mesh: MeshConfig,
    ):
        """Raises UserError if the examples do not fit the experiment or the policy."""
        self._mesh = mesh
        self._folder, self._file, self._policy = folder, file, policy
        self._is_private = isinstance(experiment.algorithm, ExamplePrivacy)
        self.experiment = with_agreed_schema(experiment, folder.path)
        """The experiment, with the schema of its first round once that is known."""
        self.violations: tuple[str, ...] = ()
        """Reasons why an ε for each example does not hold."""
        self._differing: list[str] = []
        self.first_round: FirstRound | None = None
        if has_first_round(experiment):
            with _only_data_can_change():
                self.first_round = FirstRound(experiment, file, folder.path, len(folder.sites))
                self.dataset = self._by_unit(self.first_round.data)
                check_counts(self.dataset, file, self._min_examples)
        if self.has_schema:
            self._read()

    @property
    def has_schema(self) -> bool:
        """Whether the examples are encoded as the model needs them."""
        return not has_first_round(self.experiment)

    @property
    def examples(self) -> dict[str, int]:
        """Numbers of examples by split."""
        return {split: len(getattr(self.dataset, split)) for split in SPLITS}

    def fingerprint(self) -> str:
        """Returns the keyed digest of the examples, which a first round does not change."""
        path, first = self._folder.path, self.first_round
        if first is None:
            return fingerprint_of(self.dataset, path, self._is_private)
        return fingerprint_of(first.data, path, self._is_private, first.own.to_text())

    def take_schema(self, text: bytes) -> None:
        """Encodes the examples by the result of the first round.

        Raises ValueError if the schema changes anything that was agreed.
        """
        assert self.first_round is not None
        self.first_round.take(text)
        if not self.has_schema:
            log(f"all sites use the scales and categories in {self._folder.path / AGREED_SCHEMA}")
            self.experiment = with_agreed_schema(self.experiment, self._folder.path)
            self._read()

    @property
    def _min_examples(self) -> int:
        algorithm: Any = self.experiment.algorithm
        return int(algorithm.partition.min_examples)

    def _by_unit(self, data: Dataset) -> Dataset:
        """Returns `data` in which a protected person counts as one training example."""
        algorithm = self.experiment.algorithm
        return algorithm.by_unit(data) if isinstance(algorithm, ExamplePrivacy) else data

    def _read(self) -> None:
        with _only_data_can_change():
            data = read_site(self.experiment.data, self._file, self._min_examples)
            self.dataset = self._by_unit(data)
        if not count_updates(self._folder.path):
            self._check_as_a_new_run()
        for subject, text in short_form(self.dataset, is_private=self._is_private):
            if subject in ("files", "records", "fields", "dropped", "note"):
                log(f"{subject}: {text.removesuffix(SHOWS_COUNTS)}")
        if getattr(self.experiment.data, "scaling", "client") != "client":
            found = differences(data, self.first_round.added() if self.first_round else None)
            for name in (name for name in found if name not in self._policy.known_differences):
                inform(f"{self._folder.owner}: {found[name]}")
            self._differing = list(found)
            self._policy.check_columns(self._differing)
        if not exists(self._folder.path / SCHEMA):  # the server may refuse other data
            write_schema(self._folder, self.dataset)
        self.violations = self.dataset.privacy_violations("example")
        self.follow(self._policy)

    def _check_as_a_new_run(self) -> None:
        """Raises Refusal for a model or for examples that a simulation would refuse."""
        folder = self._folder
        accept = (*self.experiment.run.accept, *folder.accept)
        experiment = self.experiment.replace({"run.accept": accept, "mesh": self._mesh})
        number = folder.sites.index(folder.owner)
        largest = len(self.dataset.train)
        setup = setup_of_site(experiment, self.dataset, folder.sites, number, largest)
        with accepting_in(folder.run.path, accept) as met:
            try:
                check_model_and_loss(setup)
                check_examples(setup)
            except UserError as error:
                told = "its checks of the model and the examples have failed, and its log says why"
                raise Refusal(f"{error} ({ONLY_DATA})", told) from None
        record_risks(folder.run, met, 0)

    def follow(self, policy: Policy) -> None:
        """Takes the current `policy`. Raises Refusal if the examples do not fit it."""
        self._policy = policy
        policy.check_columns(self._differing)
        if self._is_private:
            policy.check_data(self.violations)


@contextmanager
def _only_data_can_change() -> Iterator[None]:
    try:
        yield
    except UserError as error:
        raise Refusal(
            f"{error} (change your data: {ONLY_DATA})",
            "its data do not fit the columns, classes or splits of the experiment",
        ) from None


OWN_KEY = "fingerprint.key"
ROWS = 256
"""Number of examples that are read at once."""


def fingerprint_of(data: Dataset, path: Path, is_private: bool, schema: str = "") -> str:
    """Returns a digest that changes with any example. Without the keys in the site's folder at
    `path`, nobody can test a guess of the examples against it.

    If each example `is_private`, it also has a key that not even the coordinator has seen. So a new
    copy of the folder, whose ledger is empty, has another fingerprint. It also covers the text of
    a `schema`.
    """
    secret = (home_of(path) / SIGNING).read_bytes()
    if is_private:
        if not exists(path / OWN_KEY):
            write_private(path / OWN_KEY, secrets.token_bytes(KEY_BYTES))
        secret = (path / OWN_KEY).read_bytes()
    digest = hashlib.sha256(schema.encode())
    for source in (getattr(data, split) for split in SPLITS):
        for start in range(0, len(source), ROWS):
            rows = read_rows(source, np.arange(start, min(start + ROWS, len(source))))
            digest.update(digest_of_arrays(to_arrays(rows)).encode())
    return derive(secret, b"fingerprint of data", digest.digest()).hex()
