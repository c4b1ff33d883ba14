"""Registered objects: a resumed loop has those of an uninterrupted one."""

import collections
import dataclasses
import datetime
import enum
import json
import random

import numpy as np
import pytest

from research.errors import UserError
from research.run_folder.own_objects import OwnObjects
from tests.run_folder.test_own_run import Stateful, open_run

Transition = collections.namedtuple("Transition", "before after")
Phase = enum.Enum("Phase", "WARMUP DECAY")


@dataclasses.dataclass(frozen=True)
class Score:
    value: float


class Agent:
    def __init__(self):
        self.transitions = collections.deque(maxlen=2)
        self.rewards = np.zeros(20, "float32")
        self.phase = Phase.WARMUP
        self.generator = None
        self.squash = np.tanh
        self.scheduler = Stateful(0)
        self.last = np.zeros(1)

    def act(self, number):
        self.generator = self.generator or np.random.default_rng(3)
        observation = self.squash(self.generator.random(1) + random.random())
        self.transitions.append(Transition(self.last, observation))
        self.last = observation
        self.rewards[number] = np.random.random()  # noqa: NPY002
        self.phase = Phase.DECAY
        self.scheduler.state += 1


def learn(folder, steps):
    random.seed(0)
    np.random.seed(0)  # noqa: NPY002
    agent = Agent()
    history = collections.defaultdict(list)
    visits = np.zeros(4)
    with open_run(folder, steps) as run:
        run.register(agent=agent, random=random)
        run.restore_or(lambda: 0)
        run.register(history=history, visits=visits, numpy=np.random)
        random.random()  # as an environment does at its reset
        for number in run:
            agent.act(number)
            history["score"].append(Score(agent.rewards[number]))
            visits[number] += 1
            run.record(0)
    assert agent.transitions[1].before is agent.transitions[0].after
    return agent.transitions, agent.rewards, agent.phase, agent.scheduler.state, history, visits


def test_a_resumed_loop_has_the_objects_of_an_uninterrupted_one(tmp_path):
    expected = repr(learn(tmp_path / "whole", 4))
    learn(tmp_path / "resumed", 2)
    for _ in range(2):  # the second time, the run is finished
        assert repr(learn(tmp_path / "resumed", 4)) == expected


def test_the_generators_of_pytorch_continue():
    torch = pytest.importorskip("torch")
    objects = OwnObjects()
    objects.add("torch", torch)
    objects.add("own", generator := torch.Generator())
    saved = json.dumps(objects.saved())
    expected = [torch.rand(1), torch.rand(1, generator=generator)]
    objects.restore(json.loads(saved))
    assert [torch.rand(1), torch.rand(1, generator=generator)] == expected


def test_a_buffer_may_hold_devices_dtypes_and_dates_beside_its_tensors():
    torch = pytest.importorskip("torch")
    constants = [torch.device("cpu"), torch.float32, datetime.timedelta(1)]
    objects = OwnObjects()
    objects.add("buffer", buffer := [torch.zeros(1), *constants])
    saved = json.dumps(objects.saved())
    buffer[0] += 1
    objects.restore(json.loads(saved))
    assert buffer == [0, *constants]
    buffer[-1] *= 2
    with pytest.raises(UserError, match=r"buffer\[3\] has become datetime.timedelta"):
        objects.saved()


@pytest.mark.parametrize(
    ("value", "change", "message"),
    [
        (0.5, None, "cannot change in place: put it into the state"),
        ({"batches": iter([])}, None, r"it\['batches'\] is a list_iterator, whose contents"),
        ([], lambda it: it.append(Agent()), r"it\[0\] has become .*which a resume cannot create"),
        ([min], lambda it: it.insert(0, max), r"it\[0\] has become <built-in function max>"),
    ],
)
def test_what_a_resume_could_not_fill_is_refused(value, change, message):
    objects = OwnObjects()
    with pytest.raises(UserError, match=message):
        objects.add("it", value)
        change(value)
        objects.saved()


def test_a_checkpoint_creates_no_object_that_has_behavior():
    objects = OwnObjects()
    objects.add("it", [])
    hostile = {"class": f"{__name__}.Agent", "attributes": {}}
    with pytest.raises(UserError, match="does not fit its saved contents"):
        objects.restore({"it": [{"class": "list", "items": [hostile]}]})


def test_a_change_after_the_record_is_refused(tmp_path):
    refusal = "`history` has changed after `record`.*step 1 is saved"
    with pytest.raises(UserError, match=refusal), open_run(tmp_path, 3) as run:
        run.restore_or(lambda: 0)
        run.register(history=(history := []))
        for number in run:
            run.record(0)
            history.append(number)


def test_the_first_item_that_no_save_accepts_is_refused_in_its_step(tmp_path):
    with pytest.raises(UserError, match="cannot create"), open_run(tmp_path, 99) as run:
        run.restore_or(lambda: 0)
        run.register(history=(history := []))
        for number in run:
            if number == 3:
                history.append(Agent())
            run.record(0)
    assert run.step == 3
