"""The programs of the server process and the worker processes, and the bytes that they exchange.

The server process adds a clock and messages as bytes to `ParameterServer`. It can be restarted at
any time, and then restores everything from the run folder (see `server_run.py`). A worker process
pulls a lease, computes, and pushes the result.

Messages are trees of arrays. Both sides know the shapes. A message contains the leaves in order, in
the safetensors format. Nothing in a message is executed, and arrays with unexpected shapes or types
are rejected.
"""

import io
import time
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout
from typing import Any

import jax
import numpy as np
from safetensors.numpy import load, save

from research.algorithms.asynchronous.engine.base import ParameterServerAlgorithm
from research.algorithms.asynchronous.engine.processes import ProcessEngine
from research.base import Tree
from research.deployment.actors.server import Answer, Lease, Push
from research.deployment.actors.server_run import SentOpening, ServerRun
from research.deployment.actors.worker import Worker
from research.errors import RunError, UserError, in_one_line
from research.hosts.group import processes
from research.runs.preparation.consumed import Consumed
from research.runs.preparation.prepare import prepare
from research.runs.preparation.saved_experiment import SentExperiment

Payload = tuple[dict[str, Any], bytes]


class _Output(io.StringIO):
    """A standard stream of the server, which the launcher prints."""

    def __init__(self, kind: str, events: list[tuple[str, Any]]):
        super().__init__()
        self._kind, self._events = kind, events

    def write(self, text: str) -> int:
        self._events.append((self._kind, text))
        return len(text)


class ServerProcess:
    """The server of a run.

    The first message opens the run. If that fails, `tick` returns the error, and workers get the
    answer that the run has ended.
    """

    def __init__(self, opening: SentOpening, platform: str | None, devices: int | None):
        """See `start_devices` for `platform` and `devices`."""
        self._opening = opening
        self._events: list[tuple[str, Any]] = []  # texts and records that the launcher lacks
        start_devices(platform, devices)
        self._run: ServerRun | None = None
        self._error: tuple[str, int] | None = None

    # Messages from workers ------------------------------------------------------------------------

    def settings(self) -> tuple[dict[str, Any], list[Any], int] | None:
        """Returns the resolved experiment, its `Consumed`, and the step, or None after the end."""
        return self._with_run(
            lambda run: (run.loop.setup.experiment.to_json(), [*run.loop.consumed], run.loop.step)
        )

    def parameters(self) -> bytes | None:
        """Returns all parameters, or None after the end. Leases lack the frozen ones."""
        return self._with_run(lambda run: encode(run.server.model.parameters))

    def pull(self, worker: int) -> Payload:
        """Returns the lease of `worker` (epoch, sequence, steps), and the parameters and buffers
        with which it starts."""
        return self._reply(lambda run: run.server.pull(worker, time.monotonic()))

    def push(
        self, worker: int, epoch: int, sequence: int, metrics: dict[str, float], arrays: bytes
    ) -> Payload:
        """Applies the result of a lease, and returns the next lease as `pull` does."""

        def push(run: ServerRun) -> Answer:
            run.loop.bytes_sent += len(arrays)
            update, buffers = decode(arrays, run.message_arrays)
            update = run.engine.whole_update(update, run.server.model.parameters)
            now = time.monotonic()
            return run.server.push(worker, epoch, sequence, Push(update, buffers, metrics), now)

        return self._reply(push)

    def _reply(self, respond: Callable[[ServerRun], Answer]) -> Payload:
        answer, run = self._with_run(respond), self._run
        if answer is None or run is None or run.ended:
            return {"finished": True, "lease": None}, b""
        if (lease := answer.lease) is None:
            return {"finished": answer.finished, "lease": None}, b""
        arrays = encode((run.engine.sent.take(lease.parameters), lease.buffers))
        run.loop.bytes_sent += len(arrays)
        content = [lease.epoch, lease.sequence, list(lease.steps)]
        return {"finished": answer.finished, "lease": content}, arrays

    # Messages from the launcher -------------------------------------------------------------------

    def tick(self, hang_seconds: float) -> dict[str, Any]:
        """Returns the status, with the workers that are overdue (see `ParameterServer.tick`)."""
        overdue = self._with_run(lambda run: run.server.tick(time.monotonic(), hang_seconds))
        return self._status(overdue or [])

    def worker_lost(self, worker: int) -> None:
        """Revokes the lease of a worker that has died or hangs."""
        self._with_run(lambda run: run.server.worker_lost(worker, time.monotonic()))

    def worker_absent(self, worker: int) -> None:
        """Does the same for a worker that was lost before a restart of this process."""
        self._with_run(lambda run: run.server.worker_absent(worker, time.monotonic()))

    def stop(self, reason: str = "stopped") -> dict[str, Any]:
        """Saves the run, ends it, and returns its status."""
        self._with_run(lambda run: run.stop(reason))
        return self._status([])

    def _status(self, overdue: list[int]) -> dict[str, Any]:
        """Returns the progress of the run, whether it has `ended`, and its `error` (sentence, exit
        status) or None."""
        run, events = self._run, self._events[:]
        del self._events[: len(events)]
        has_ended = run is None or run.ended or self._error is not None
        status = {"error": self._error, "ended": has_ended, "overdue": overdue, "events": events}
        return status | (run.status() if run else {})

    def _with_run(self, action: Callable[[ServerRun], Any]) -> Any:
        """Returns `action(run)`, or None if the run has ended or fails."""
        events, opening = self._events, self._opening
        with redirect_stdout(_Output("stdout", events)), redirect_stderr(_Output("stderr", events)):
            try:
                if self._run is None and self._error is None:
                    self._run = ServerRun(opening.load(), lambda r: events.append(("step", r)))
                if self._run is not None and not self._run.ended:
                    with jax.set_mesh(self._run.mesh):
                        return action(self._run)
            except (UserError, RunError) as error:
                self._error = str(error), 2 if isinstance(error, UserError) else 1
            except Exception as error:
                if self._run is None or not self._run.ended:  # such as a worker's wrong message
                    raise
                self._error = f"the server has failed with {in_one_line(error)}", 1
        return None


IDLE_SECONDS = 0.02
"""Time after which a worker without a lease asks again."""

Ask = Callable[..., Any]
"""`ask(name, *arguments)` sends a message to the server and returns the answer. A message may be
delivered more than once."""


class WorkerProcess:
    """Worker `number` of an experiment, on the devices of this process."""

    def __init__(
        self, experiment: SentExperiment, number: int, platform: str | None, devices: int | None
    ):
        """`platform` and `devices` are those of `start_devices`."""
        self._experiment, self._number = experiment, number
        start_devices(platform, devices)

    def work(self, ask: Ask) -> None:
        """Computes leases until the server says that the run has ended."""
        if (settings := ask("settings")) is None:
            return
        sent, number = self._experiment, self._number
        run = prepare(sent.load(settings[0]))
        Consumed(*settings[1]).move_data(run, settings[2])
        training, algorithm = run.training, run.experiment.algorithm
        engine, layout = training.engine, training.batch_layout
        assert isinstance(algorithm, ParameterServerAlgorithm)
        assert isinstance(engine, ProcessEngine)

        def batch(step: int) -> dict[str, jax.Array]:
            return layout.place(training.batches.rows(step, layout.local_rows))

        model = engine.single.abstract_state
        # Simulates slow workers, if the config asks for them.
        extra_time = algorithm.durations.slowdown(number, engine.timeline.workers) - 1
        with jax.set_mesh(run.mesh):
            worker = Worker(engine, batch)
            worker.compile()
            part, parameters = engine.sent, model.parameters
            if part.frozen:
                if (arrays := ask("parameters")) is None:
                    return
                parameters = decode(arrays, model.parameters)
            answer, arrays = ask("pull", number)
            while not answer["finished"]:
                if answer["lease"] is None:
                    time.sleep(IDLE_SECONDS)
                    answer, arrays = ask("pull", number)
                    continue
                start_time = time.perf_counter()
                epoch, sequence, steps = answer["lease"]
                trained, buffers = decode(arrays, (part.take(model.parameters), model.buffers))
                parameters = part.fill(trained, parameters)
                lease = Lease(epoch, sequence, tuple(steps), 0, 0.0, parameters, buffers)
                push = worker.work(lease)
                message = encode((part.take(push.update), push.buffers))
                time.sleep(extra_time * (time.perf_counter() - start_time))
                answer, arrays = ask("push", number, epoch, sequence, push.metrics, message)


def start_devices(platform: str | None, devices: int | None) -> None:
    """Sets the platform of this process (None: JAX's choice) and the number of its virtual CPU
    devices. Call it before JAX is used."""
    if platform is not None:
        jax.config.update("jax_platforms", platform)
    processes.initialize(devices)


def encode(tree: Tree) -> bytes:
    """Returns a message with the leaves of `tree`."""
    leaves = jax.tree.leaves(jax.device_get(tree))
    return save({str(number): np.asarray(leaf, order="C") for number, leaf in enumerate(leaves)})


def decode(message: bytes, like: Tree) -> Tree:
    """Returns the tree in `message`, with the structure, types and shardings of `like` (abstract
    arrays). Raises ValueError if the number, shapes or types of the arrays differ."""
    leaves, structure = jax.tree.flatten(like)
    arrays = load(message)
    if len(arrays) != len(leaves):
        raise ValueError(f"the message has {len(arrays)} arrays, but {len(leaves)} were expected")
    result = []
    for number, leaf in enumerate(leaves):
        array = arrays[str(number)]
        if (array.shape, array.dtype) != (leaf.shape, leaf.dtype):
            raise ValueError(
                f"array {number} of the message is {array.dtype}{list(array.shape)}, but "
                f"{leaf.dtype}{list(leaf.shape)} was expected"
            )
        result.append(jax.device_put(array, leaf.sharding))
    return jax.tree.unflatten(structure, result)
