"""Compiles the functions of an engine for a run. Call the programs within `jax.set_mesh(mesh)`."""

from collections.abc import Callable, Mapping
from functools import cache, partial
from types import MappingProxyType

import jax
from jax.stages import Lowered, Wrapped

from research.base import Tree
from research.hosts.group.log import silenced
from research.methods.engine import Engine, State
from research.parallel.compiling.excess_traffic import Needs
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.library.whole_steps.creation import created
from research.recipe import RunStep
from research.recipe.evaluation.one_model import evaluator_of

INIT, STEP, EVALUATE = "initial", "advance", "totals"
"""The names of the functions that every run has."""


class Programs:
    """The programs of one `engine`."""

    twins: Mapping[str, Callable[[], Engine[RunStep] | None]] = MappingProxyType({})
    """By the name of a function, the same engine with other numbers in the user's algorithm and
    loss, if that function may read any. Such numbers become `ProgramInputs`."""

    def __init__(self, engine: Engine[RunStep]):
        self.engine = engine
        self._donated: tuple[int, ...] = (0,)
        self.of = cache(self._program)
        """`of(name)`: the function of the engine or its evaluator with this name, compiled."""
        self.init = self.of(INIT)
        self.step = self.of(STEP)
        self.evaluate = self.of(EVALUATE)

    def _program(self, name: str) -> Wrapped:
        return self.engine.called_by_host(name, self._jit(name, _function(self.engine, name)))

    def _jit(self, name: str, function: Callable[..., Tree]) -> Wrapped:
        engine = self.engine
        if name == INIT:
            return jax.jit(function, out_shardings=engine.shardings)
        if name == STEP:
            results = engine.shardings, engine.metric_sharding
            return engine.single.jit(
                function, is_step=True, donate_argnums=self._donated, out_shardings=results
            )
        return engine.single.jit(function, out_shardings=engine.replicated)

    def stop_donating(self) -> None:
        """Lets the step leave its argument intact."""
        self._donated = ()
        self.of.cache_clear()
        self.step = self.of(STEP)

    def init_in_pieces(self, weights: Tree) -> State:
        """Is `init` for an offloaded state, whose arrays the devices hold one at a time."""
        program = make_jaxpr(self.engine.initial)(weights)
        shardings, structure = jax.tree.flatten(self.engine.shardings)
        return jax.tree.unflatten(structure, created(program, jax.tree.leaves(weights), shardings))

    def shared(self, name: str, *arguments: Tree) -> Lowered:
        """Returns a function, lowered to a program that runs with other seeds and numbers share, if
        there is one."""
        engine = self.engine
        twin = self.twins[name]() if name in self.twins else None
        takes_inputs = engine.takes_inputs and "takes_inputs" in vars(type(engine))
        is_open = takes_inputs and name in (INIT, STEP)
        if engine.keeps_state_on_host or not (is_open or twin):
            return self.of(name).lower(*arguments)
        inputs = engine.single.inputs
        function = _function(engine, name)
        if twin is not None:
            function = inputs.found_beside(function, partial(self._call_twin, twin, name))
        jit = partial(self._jit, name)
        return inputs.lower(jit, function, engine.replicated, *arguments, is_open=is_open)

    def _call_twin(self, twin: Engine[RunStep], name: str, *arguments: Tree) -> Tree:
        """Calls a function of the `twin` with our inputs and our frozen weights."""
        original = self.engine.single
        frozen = twin.single.built.frozen.replaced(original.built.frozen.current)
        with twin.single.inputs.borrowed_from(original.inputs), frozen, silenced():
            return _function(twin, name)(*arguments)


def _function(engine: Engine[RunStep], name: str) -> Callable[..., Tree]:
    evaluator = evaluator_of(engine)
    function = getattr(evaluator if hasattr(evaluator, name) else engine, name)
    return engine.single.after_step.required_in(function) if name == STEP else function


def needs_of(engine: Engine[RunStep]) -> Needs | None:
    """Returns the sizes that decide what a step sends, if it is one update of each model."""
    if not engine.takes_turns:
        return None
    single = engine.single
    weights = single.shards, single.built.frozen.abstract
    return Needs(engine.mesh.shape, *weights, single.plan.microbatches, engine.models_per_device)
