"""A federation on loopback: the server in this thread, and each site in a thread of its own."""

import json
import threading
from dataclasses import replace

from research.aggregation import Clip, SecureSum
from research.algorithms import FedAvg
from research.data import Natural
from research.deployment.federation.at_server.server import serve
from research.deployment.federation.at_site.join import Site
from research.deployment.federation.folders import FederationFolder, prepare
from research.experiment import Experiment, LinearConfig
from research.tools.cli.main import main
from tests.ports import free_port

NAMES = ("east", "north", "south", "west")
SECURE = {"weighting": "uniform", "aggregate": (Clip(1.0), SecureSum())}


def experiment_of(tables, sites=2, steps=3, run=None, **settings):
    experiment = Experiment.load(tables.config)
    return replace(
        experiment,
        model=LinearConfig(),
        algorithm=FedAvg(partition=Natural(), clients_per_round=sites, **settings),
        run=replace(experiment.run, steps=steps, **(run or {})),
    )


def command(*words):
    assert main(["federate", *map(str, words)]) == 0


class Federation:
    def __init__(self, tables, path, experiment, names, requests=()):
        self.path, self.files = path, dict(zip(NAMES, tables.files, strict=True))
        self.address = f"127.0.0.1:{free_port()}"
        prepare(experiment, names, path, self.address, 2, requests)
        self.places = {name: path / "sites" / name for name in NAMES} | {"server": path / "server"}
        self.threads, self.errors, self.asked = {}, {}, {name: [] for name in NAMES}

    def folder(self, name):
        return FederationFolder.read(self.places[name])

    def start(self, name, before=lambda question: None, trainer=None, mesh=None, patience=30):
        """Starts a site, which calls `before` with each question. It gives up after `patience`
        seconds without the server."""
        asked = self.asked[name]

        class Watched(Site):
            def answer(self, question):
                asked.append((question.kind, question.metadata.get("round")))
                before(question)
                return super().answer(question)

        site = Watched(self.folder(name), self.files[name], trainer, mesh=mesh)

        def work():
            try:
                site.take_part(patience)
            except Exception as error:
                self.errors[name] = str(error)

        self.threads[name] = threading.Thread(target=work, daemon=True)
        self.threads[name].start()

    def serve(self, absent_seconds=0.5, round_seconds=30):
        serve(self.folder("server"), None, round_seconds, absent_seconds)

    def wait(self, *names):
        for name in names or self.threads:
            self.threads[name].join(30)
            assert not self.threads[name].is_alive(), name

    @property
    def rounds(self):
        receipt = json.loads((self.path / "server/receipt.json").read_text())["receipt"]
        return [sorted(updates) for updates in receipt["rounds"]]

    def check_one_model(self, *names):
        """Checks that these sites have a verified model, which is that of the server."""
        for name in names:
            command("verify", self.places[name])
        models = {(self.places[n] / "model.safetensors").read_bytes() for n in ("server", *names)}
        assert len(models) == 1


def at(kind, number, action):
    """Returns a function for `Federation.start` that calls `action` at one question, once."""
    actions = [action]

    def before(question):
        if (question.kind, question.metadata.get("round")) == (kind, number) and actions:
            actions.pop()()

    return before


def power_cut():
    raise OSError("power cut")
