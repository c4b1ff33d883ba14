"""Configs, commands and programs of version 0.1 mean what they meant."""

import json
import subprocess
import sys
import tarfile
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from research.cli.options import flags, override
from research.parallel.saying import warn_once

from research import SGD, Experiment, TextConfig
from research.algorithms import DPSGD, DiLoCo, FedAvg, FedProx, Hogwild
from research.compatibility import deprecation
from research.compatibility.algorithms import parts_of
from research.compatibility.experiments import sections_in
from research.compatibility.sections import (
    AsynchronousConfig,
    FederatedConfig,
    PrivacyConfig,
    Sections,
)
from research.errors import UserError

RELEASE = Path(__file__).parent / "bfaad10"

pytestmark = pytest.mark.filterwarnings("ignore::research.compatibility.deprecation.DeprecatedName")


@pytest.fixture(scope="module")
def stored():
    """The config.json that version 0.1 wrote for each command."""
    with tarfile.open(RELEASE / "runs.tar.xz") as archive:
        files = (entry for entry in archive if entry.name.endswith("/config.json"))
        return {f.name.split("/")[0]: json.load(archive.extractfile(f)) for f in files}


def test_commands_give_the_experiments_that_they_gave(stored):
    for line in (RELEASE / "commands.txt").read_text().splitlines():
        name, config, *words = line.removesuffix(" --privacy.seed 1").split()
        experiment = override(Experiment.load(RELEASE / f"{config}.py"), words, "research")
        expected = Experiment.from_json(stored[name])
        if name == "adasum":  # only stored runs keep its former rule
            expected = replace(expected, algorithm=replace(expected.algorithm, combines="steps"))
        in_order = replace(experiment.pipeline, stores_in_order=True)  # as in all stored runs
        experiment = replace(experiment, pipeline=in_order)
        # Only new runs give an unedited model our kernels.
        former = {"local_experts": False, "fused_attention": False, "max_logits": None}
        former |= {"bucket_gradients": False, "rewrite_version": 1}
        experiment = replace(experiment, compute=replace(experiment.compute, **former))
        assert replace(experiment, run=expected.run) == expected, name
        assert replace(expected, **parts_of(sections_in(expected))) == expected, name


def test_every_option_is_known(stored):
    def options(content, prefix):
        for key, value in content.items():
            flag = prefix + key.replace("_", "-")
            if isinstance(value, dict) and "type" in value:
                yield from options(value, f"{flag}.")
            elif key != "type":
                yield flag

    for config in stored.values():
        known = {*flags(Sections()), *flags(Experiment.from_json(config)), "--data.vocabulary"}
        assert not set(options(config, "--")) - known


def test_old_options_change_a_config_of_today(capsys):
    warn_once.cache_clear()
    experiment = Experiment(algorithm=FedAvg(local_epochs=3), optimizer=SGD(weight_decay=0.1))
    changed = override(experiment, ["--federated.rule=fedprox", "--optimizer.beta1", "0.5"], "")
    assert changed.algorithm == FedProx(local_epochs=3)
    assert changed.optimizer == SGD(weight_decay=0.1, momentum=0.5)
    [warning] = capsys.readouterr().err.splitlines()
    assert "use --algorithm fedprox --optimizer.momentum 0.5" in warning


def test_hogwild_keeps_its_former_share():
    changed = override(Experiment(), ["--asynchronous.rule", "hogwild"], "")
    assert changed.algorithm == Hogwild(share=0.1) != Hogwild()
    section = AsynchronousConfig("hogwild")
    assert Experiment(asynchronous=section).algorithm == changed.algorithm


@pytest.mark.parametrize(
    "words",
    [
        "--privacy.epsilon 8",
        "--privacy.unit client",
        "--privacy.unit example --privacy.bands 4",
        "--privacy.unit example --algorithm diloco",
        "--privacy.unit client --federated.rule scaffold",
        "--federated.aggregation.secure True",
    ],
)
def test_protection_without_effect_is_refused(words):
    with pytest.raises(UserError, match="privacy|protection"):
        override(Experiment(), words.split(), "")


def test_a_budget_without_a_unit_is_refused():
    with pytest.raises(UserError, match="would not be private"):
        Experiment(privacy=PrivacyConfig(epsilon=1.0))
    assert Experiment(privacy=PrivacyConfig("example", clip=2.0)).algorithm == DPSGD(clip_norm=2.0)


def test_sections_can_be_read_and_replaced():
    experiment = Experiment(federated=FederatedConfig("fedavg", mu=0.3))
    changed = replace(experiment, federated=replace(experiment.federated, rule="fedprox"))
    assert changed.algorithm == FedProx(mu=0.3)
    assert Experiment(algorithm=DiLoCo(period=7)).exchange.period == 7


def test_a_name_warns_once_where_it_is_used():
    deprecation.warned.clear()
    with pytest.warns(DeprecationWarning, match="tokenizer") as caught:
        assert TextConfig(vocabulary="bpe") == replace(TextConfig(), vocabulary="bpe")
    # The garbage collector may warn about what earlier tests have left open.
    assert [each.filename for each in caught if each.category is not ResourceWarning] == [__file__]


def test_a_secure_sum():
    from research.exchange.secure_aggregation import Identity, Round, simulate

    people, values = [Identity() for _ in range(4)], np.arange(8, dtype=np.uint32).reshape(4, 2)
    context = Round(tuple(each.public for each in people), 2, threshold=3)
    assert simulate(context, people, values, drops={3: 2}).total.tolist() == [6, 9]


def test_the_package_starts_without_the_translations():
    code = "import sys, research.cli.main; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert not {"jax", "research.compatibility.sections"} & {*modules}
