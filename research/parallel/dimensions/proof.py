"""Follows the rows through a traced program, and proves for each equation what a part can compute.

    z = tanh(x @ w)        x has rows, so z has rows        Split(axis=0)
    s = z.sum(0)           each part has a share            Reduction.SUM
    y = z - s / n          no part knows s                  Late
    m = bernoulli(key)     nothing here has rows            None, the whole value

The rules of calls, loops and custom derivatives follow from their bodies. A call or a scan with
late values inside is cut in two halves. So the layers of a scan still run in parts if each adds a
formula of its sums to a penalty: the first half returns the sums, and the second has the formula.
"""

from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import compress

import jax
from jax.extend.core import Jaxpr, JaxprEqn, Var

from research.parallel.dimensions import sorted_rows
from research.parallel.dimensions.derivatives import rule_programs
from research.parallel.dimensions.rules import Atom, Reduction, shape
from research.parallel.dimensions.splits import Split, divide
from research.parallel.dimensions.steps import Fact, Late, Loop, Program, Step, Value, whole_program
from research.parallel.jaxprs.bodies import scan_inputs
from research.parallel.jaxprs.graph import variables
from research.parallel.jaxprs.primitives import CALLS, CUSTOM, WITH_BODIES
from research.parallel.jaxprs.rewriting import (
    JAX,
    differentiable,
    has_custom_gradient,
    is_custom_gradient,
    is_float,
    is_from,
)

SUM = Reduction.SUM
ADDITIVE = "add", "add_any", "concatenate", "pad", "stack", "sub"
"""Primitives that are linear in all their operands together."""
LINEAR_IN_FIRST = (
    *("broadcast_in_dim", "copy", "div", "name", "neg", "reduce_sum", "reshape", "rev", "slice"),
    *("sharding_constraint", "split", "squeeze", "stop_gradient", "transpose", "unstack"),
)
LINEAR_IN_EACH = "dot_general", "mul"


@dataclass(frozen=True)
class Options:
    """The question that a proof answers."""

    count: int
    """The number of rows."""
    follows_sums: bool = False
    """Whether linear operations may read a part's share of a sum. Otherwise they are late."""
    allows_extremes: bool = True
    """Whether parts may compute shares of a maximum. That divides its gradient wrongly at ties."""
    is_derivative: bool = False
    """Whether the program is the rule of a derivative, which nobody differentiates again."""


def follow(program: Jaxpr, facts: Sequence[Fact], count: int) -> "Proof":
    """Returns the proof for a program whose inputs have `count` rows at some `facts`."""
    return Proof(Options(count)).of_body(program, facts)


def as_steps(program: Jaxpr) -> Program | None:
    """Returns the steps that repeat all of a program, or None if one of its bodies has none."""
    proof = follow(program, [None] * len(program.invars), count=1)
    return proof._complete(program, [None] * len(program.outvars))


@dataclass
class Proof:
    """The steps of a program so far, and what a part has of each variable."""

    options: Options
    constants: dict[Var, jax.Array] = field(default_factory=dict)
    facts: dict[Var, Fact] = field(default_factory=dict)
    steps: list[Step] = field(default_factory=list)
    sources: dict[Var, Step] = field(default_factory=dict)
    _bodies: dict[object, tuple[Jaxpr, "Proof"]] = field(default_factory=dict)
    """The proofs of bodies. All layers of a model share those of JAX's functions."""

    def fact(self, atom: Atom) -> Fact:
        """Returns what a part has of a variable or a literal."""
        return self.facts.get(atom) if isinstance(atom, Var) else None

    def add(self, steps: Sequence[Step]) -> None:
        for step in steps:
            self.steps.append(step)
            self.facts.update(zip(step.equation.outvars, step.results, strict=True))
            self.sources.update(dict.fromkeys(step.equation.outvars, step))

    def follow(self, equations: Iterable[JaxprEqn]) -> None:
        """Proves and adds some `equations`, in their order."""
        for equation in equations:
            self.add(self.prove(equation, [*map(self.fact, equation.invars)]))

    def prove(self, equation: JaxprEqn, facts: Sequence[Fact]) -> list[Step]:
        """Returns the steps of an equation whose operands have these `facts`."""
        name = equation.primitive.name
        if step := sorted_rows.step_of_pattern(equation, facts, self.sources):
            return [step]
        if name in WITH_BODIES:
            steps = self._with_body(equation, facts)
        else:
            step = self._primitive(equation, facts)
            steps = [step] if step else []
        if steps:
            return steps
        if all(fact is None for fact in facts) and not has_custom_gradient(equation):
            return [Step.whole(equation)]
        return [Step.whole(equation, _first_late(facts) or Late(equation))]

    def of_body(
        self, body: Jaxpr, facts: Sequence[Fact], options: Options | None = None
    ) -> "Proof":
        """Returns the proof for another program, whose inputs have these `facts`."""
        options = options or self.options
        key = id(body), tuple(facts), options
        if key not in self._bodies:
            constants = dict(zip(body.constvars, body.consts, strict=False))
            known = dict(zip(body.invars, facts, strict=True))
            proof = Proof(options, constants, known, _bodies=self._bodies)
            proof.follow(body.eqns)
            self._bodies[key] = body, proof
        return self._bodies[key][1]

    # Primitives -----------------------------------------------------------------------------------

    def _primitive(self, equation: JaxprEqn, facts: Sequence[Fact]) -> Step | None:
        splits = [fact if isinstance(fact, Split) else None for fact in facts]
        if _first_late(facts) or all(fact is None for fact in facts):
            return None
        if not any(splits):
            return _linear_step(equation, facts) if self.options.follows_sums else None
        if sorted_rows.orders_in(facts):
            step = sorted_rows.step_by_row(equation, facts, self.sources)
        else:
            forms = divide(equation, self.options.count, splits)
            step = Step(equation, forms.operands, forms.results) if forms else None
        if step is None:
            return None
        if any(fact not in (None, form) for fact, form in zip(facts, step.operands, strict=True)):
            return None
        has_extreme = Reduction.MAX in step.results or Reduction.MIN in step.results
        return None if has_extreme and not self.options.allows_extremes else step

    # Equations with bodies ------------------------------------------------------------------------

    def _with_body(self, equation: JaxprEqn, facts: Sequence[Fact]) -> list[Step]:
        name = equation.primitive.name
        if name in CALLS or (name in CUSTOM and self.options.is_derivative):
            steps = self._call(equation, facts)
        elif name == "scan":
            steps = self._scan(equation, facts)
        elif _first_late(facts):
            steps = []
        elif name in CUSTOM:
            steps = self._custom_derivative(equation, facts)
        else:
            steps = self._cond(equation, facts) if name == "cond" else self._while(equation, facts)
        # Two calls share the variables of a body, so a sort within it has no name outside.
        orders = sorted_rows.orders_in([fact for step in steps for fact in step.results])
        return steps if orders <= sorted_rows.orders_in(facts) else []

    def _call(self, equation: JaxprEqn, facts: Sequence[Fact]) -> list[Step]:
        body = body_of(equation)
        inner = self.of_body(body, facts)
        return inner._halves(_Call(equation, [*map(inner.fact, body.outvars)]), facts)

    def _scan(self, equation: JaxprEqn, facts: Sequence[Fact]) -> list[Step]:
        body = body_of(equation)
        fixed, start, stacks = scan_inputs(equation, list(facts))
        loop = Loop(len(fixed), len(start))
        if any(isinstance(fact, Split) and fact.axis == 0 for fact in stacks):
            return self._loop_over_rows(equation, loop, facts)
        rows = [_shifted(fact, -1) for fact in stacks]
        inner, carry = self._carried(equation, body, fixed, start, rows)
        outputs = [*carry, *map(inner.fact, body.outvars[len(carry) :])]
        return inner._halves(_Call(equation, outputs, loop), facts)

    def _loop_over_rows(self, equation: JaxprEqn, loop: Loop, facts: Sequence[Fact]) -> list[Step]:
        """Proves a `lax.map` over the rows, whose iterations do not know of each other."""
        splits = {fact for fact in facts if fact is not None}
        split = splits.pop()
        if splits or type(split) is not Split or loop.carried or any(facts[: loop.fixed]):
            return []
        body = body_of(equation)
        inner = self.of_body(body, [None] * len(facts))
        program = inner._complete(body, [None] * len(equation.outvars))
        if program is None:
            return []
        operands = (None,) * loop.fixed + (split,) * (len(facts) - loop.fixed)
        return [Step(equation, operands, (split,) * len(equation.outvars), (program,), loop)]

    def _carried(
        self,
        equation: JaxprEqn,
        body: Jaxpr,
        fixed: Sequence[Fact],
        start: Sequence[Fact],
        rows: Sequence[Fact] = (),
    ) -> tuple["Proof", list[Fact]]:
        """Returns the proof for the body of a loop, and the facts that its carry always has."""

        def joined(before: Fact, after: Fact) -> Fact:
            fact = _common(equation, [before, after])
            is_share = isinstance(fact, Reduction)
            may_carry = fact is SUM and self.options.follows_sums
            return Late(equation) if is_share and not may_carry else fact

        carry = [joined(fact, fact) for fact in start]
        while True:
            inner = self.of_body(body, [*fixed, *carry, *rows])
            new = [*map(joined, carry, map(inner.fact, body.outvars))]
            if new == carry:
                return inner, carry
            carry = new

    def _while(self, equation: JaxprEqn, facts: Sequence[Fact]) -> list[Step]:
        condition, body = equation.params["cond_jaxpr"], equation.params["body_jaxpr"]
        first = equation.params["cond_nconsts"]
        second = first + equation.params["body_nconsts"]
        inner, carry = self._carried(equation, body, facts[first:second], facts[second:])
        test = self.of_body(condition, [*facts[:first], *carry])._complete(condition, [None])
        turn = inner._complete(body, carry)
        if test is None or turn is None:
            return []
        return [Step(equation, (*facts[:second], *carry), (*carry,), (test, turn))]

    def _cond(self, equation: JaxprEqn, facts: Sequence[Fact]) -> list[Step]:
        if facts[0] is not None:
            return []
        branches = equation.params["branches"]
        options = replace(self.options, follows_sums=True)  # a branch has no second half
        proofs = [self.of_body(branch, facts[1:], options) for branch in branches]
        by_branch = [
            [*map(proof.fact, branch.outvars)]
            for proof, branch in zip(proofs, branches, strict=True)
        ]
        results = [_common(equation, column) for column in zip(*by_branch, strict=True)]
        programs = [
            program
            for proof, branch in zip(proofs, branches, strict=True)
            if (program := proof._complete(branch, results))
        ]
        if len(programs) < len(branches):
            return []
        return [Step(equation, (*facts,), (*results,), (*programs,))]

    def _custom_derivative(self, equation: JaxprEqn, facts: Sequence[Fact]) -> list[Step]:
        """The parts must also add up to the derivative, which may mix rows or not be linear."""
        allowed = [SUM] if self.options.follows_sums else []
        if any(isinstance(fact, Reduction) and fact not in allowed for fact in facts):
            return []
        body = body_of(equation)
        inner = self.of_body(body, facts, replace(self.options, follows_sums=True))
        results = [*map(inner.fact, body.outvars)]
        call = inner._complete(body, results, selects_inputs=True)
        rules = rule_programs(equation) if call else None
        if call is None or rules is None:
            return []
        step = Step(equation, (*(value.form for value in call.inputs),), (*results,))
        is_jvp = equation.primitive.name == "custom_jvp_call"
        programs = self._jvp(step, *rules) if is_jvp else self._vjp(step, *rules)
        return [replace(step, bodies=(call, *programs))] if programs else []

    def _of_rule(self, rule: Jaxpr, facts: Sequence[Fact]) -> "Proof":
        options = replace(self.options, follows_sums=True, is_derivative=True)
        return self.of_body(rule, facts, options)

    def _jvp(self, step: Step, rule: Jaxpr) -> list[Program]:
        tangents = compress(step.operands, differentiable(step.equation))
        inner = self._of_rule(rule, [*step.operands, *tangents])
        of_floats = compress(step.results, map(is_float, step.equation.outvars))
        program = inner._complete(rule, [*step.results, *of_floats])
        return [program] if program else []

    def _vjp(self, step: Step, forward: Jaxpr, backward: Jaxpr) -> list[Program]:
        first = self._of_rule(forward, step.operands)
        residuals = [*map(first.fact, forward.outvars[len(step.results) :])]
        floats = [*compress(step.results, map(is_float, step.equation.outvars))]
        has_extreme = Reduction.MAX in floats or Reduction.MIN in floats
        if has_extreme or any(isinstance(fact, Reduction) for fact in residuals):
            return []
        # Each part has a share of the gradient of a whole value, and all of that of a sum.
        # JAX's own rules and ours are linear, so they need no proof without rows.
        of_whole = SUM if step.is_divided or is_custom_gradient(step.equation) else None

        def of_gradient(form: Fact) -> Fact:
            if form is None:
                return of_whole
            return None if form is SUM else form

        second = self._of_rule(backward, [*residuals, *map(of_gradient, floats)])
        gradients = map(of_gradient, compress(step.operands, differentiable(step.equation)))
        there = first._complete(forward, [*step.results, *residuals])
        back = second._complete(backward, [*gradients])
        return [there, back] if there and back else []

    # From the proof of a body to its programs -----------------------------------------------------

    def _complete(
        self, body: Jaxpr, forms: Sequence[Fact], selects_inputs: bool = False
    ) -> Program | None:
        """Returns the program with all results of a body in these `forms`, if a part has them."""
        pairs = zip(body.outvars, forms, strict=True)
        if not all(_fits(self.fact(atom), form) for atom, form in pairs):
            return None
        if any(step.is_late and step.prints for step in self.steps):
            return None
        program = self.program([*map(Value, body.outvars, forms)], must_run=_prints_early)
        return self._taking(program, body.invars, body.invars if selects_inputs else ())

    def _taking(
        self, program: Program, inputs: Sequence[Var], selectable: Container[Var]
    ) -> Program:
        """Returns a program with these `inputs`. If it needs only rows of a whole one that is
        `selectable`, it takes just those, so that its caller need not compute the others."""
        needed: dict[Atom, list[Fact]] = {}
        for variable, form in program.inputs:
            needed.setdefault(variable, []).append(form)

        def form_of(variable: Var) -> Fact:
            forms = needed.get(variable, [])
            only_rows = len(forms) == 1 and isinstance(forms[0], Split)
            return forms[0] if only_rows and variable in selectable else self.fact(variable)

        return replace(program, inputs=[Value(v, form_of(v)) for v in inputs], compiled={})

    def _halves(self, call: "_Call", facts: Sequence[Fact]) -> list[Step]:
        """Returns the steps of a call or a scan whose body this proves: one for the parts, and a
        second one if something is late. `facts` are those of its operands."""
        after = whole_program(
            self.steps,
            [*compress(call.body.outvars, call.is_late)],
            self.constants,
            is_given=lambda step, value: step.is_divided and _is_in_place(value.form),
            must_run=lambda step: step.is_late and step.prints,
        )
        # The second half gets the call's operands directly, and all else from the first half.
        read = variables(value.atom for value in after.inputs)
        direct = {*call.body.invars} - {*call.early_carry}
        handed = {v: call.variable_outside(v) for v in read if v not in direct}
        first = self._first_half(call, handed)
        if not any(call.is_late) and not after.steps:
            has_all_operands = len(first.operands) == len(facts)
            uncut = replace(first, equation=call.equation, is_half=False)
            return [uncut if has_all_operands else first]

        late = _first_late(facts)
        if late is None and not is_from(call.body, JAX):  # JAX caches its bodies, with their lines
            late = _first_late([fact for step in self.steps for fact in step.results])
        late = late or Late(call.equation)
        if not first.is_divided or not all(map(_is_in_place, first.results)):
            return [Step.whole(call.equation, late)]
        return [first, _second_half(call, after, handed, late)]

    def _first_half(self, call: "_Call", handed: dict[Var, Var]) -> Step:
        """Returns the step with the early results of a call, and with the `handed` values."""
        is_early = [not is_late for is_late in call.is_late]
        outputs = [
            *compress(map(Value, call.body.outvars, call.outputs), is_early),
            *(Value(variable, self.fact(variable)) for variable in handed),
        ]
        inputs = [v for v in call.body.invars if not isinstance(self.fact(v), Late)]
        program = self.program(outputs, must_run=_prints_early)
        program = self._taking(program, inputs, selectable={*inputs} - {*call.carry})

        # Outside of a scan, its stacked operands and results have one more axis.
        operands = [
            _shifted(value.form, 1) if variable in call.stacks else value.form
            for variable, value in zip(inputs, program.inputs, strict=True)
        ]
        results = [value.form for value in outputs]
        if call.loop is not None:
            carried = len(call.early_carry)
            results[carried:] = [_shifted(form, 1) for form in results[carried:]]
        equation = call.equation.replace(
            invars=call.operands_for(inputs),
            outvars=[*compress(call.equation.outvars, is_early), *handed.values()],
        )
        loop = call.loop_over(inputs)
        return Step(equation, tuple(operands), tuple(results), (program,), loop, is_half=True)

    def program(
        self,
        outputs: Sequence[Value],
        must_run: Callable[[Step], bool] = lambda step: False,
        early: Container[Var] = (),
        of_batch: Container[Var] = (),
    ) -> Program:
        """Returns the steps with which a part computes `outputs`, and those that `must_run`.

        Where a step reads rows of a whole value, such as a dropout mask, the part computes only
        these rows if the table proves that. Otherwise it takes them from the whole value.

        The caller computes two kinds of values once, which become inputs: such rows of `early`
        variables, and all of early variables `of_batch`.
        """
        needed: dict[Var, dict[Fact, None]] = {}
        inputs: list[Value] = []
        kept: list[Step] = []

        def need(values: Sequence[Value]) -> None:
            for atom, form in values:
                if isinstance(atom, Var):
                    needed.setdefault(atom, {})[form] = None

        need(outputs)
        for step in reversed(self.steps):
            runs = must_run(step)
            for number, variable in enumerate(step.equation.outvars):
                for form in needed.pop(variable, {}):
                    is_given = form is None and variable in early and variable in of_batch
                    if form == step.results[number] and not is_given:
                        runs = True
                    elif not is_given and (derived := self._rows_of_whole(step, number, form)):
                        kept.append(derived)
                        need(derived.reads)
                    elif variable in early:
                        inputs.append(Value(variable, form if isinstance(form, Split) else None))
                    else:
                        runs = True
            if runs:
                kept.append(step)
                need(step.reads)
        for variable, forms in needed.items():
            if variable not in self.constants:
                own = self.fact(variable)
                inputs += [Value(variable, form if form is not SUM else own) for form in forms]
        return Program([*dict.fromkeys(inputs)], kept[::-1], [*outputs], self.constants)

    def _rows_of_whole(self, step: Step, number: int, form: Fact) -> Step | None:
        """Returns a step that computes only one form of result `number` of a whole `step`."""
        equation = step.equation
        name = equation.primitive.name
        if step.is_divided or step.is_half or step.function or step.prints:
            return None
        if form is SUM:
            is_zero = sorted_rows.filled_with(equation.outvars[number], self.sources) == 0
            return replace(step, results=(SUM,)) if is_zero else None
        if not isinstance(form, Split) or name == "random_gamma":  # it would draw all anyway
            return None
        if name == "jit":
            jaxpr = body_of(equation)
            inner = self.of_body(body_of(equation), step.operands)
            if any(inner_step.is_late for inner_step in inner.steps):
                return None
            program = inner.program([Value(jaxpr.outvars[number], form)])
            program = inner._taking(program, jaxpr.invars, jaxpr.invars)
            if program.selections:
                return None
            operands = tuple(value.form for value in program.inputs)
            alone = equation.replace(outvars=[equation.outvars[number]])
            derived = Step(alone, operands, (form,), (program,))
        else:
            splits = [form if n == number else None for n in range(len(equation.outvars))]
            forms = divide(equation, self.options.count, results=splits)
            if forms is None:
                return None
            results = (*forms.results[:number], form, *forms.results[number + 1 :])
            derived = Step(equation, forms.operands, results)
        # As in `x[permutation]`: every part would need the whole batch.
        reads_all = any(f is None and isinstance(self.fact(a), Split) for a, f in derived.reads)
        return None if reads_all else derived


@dataclass(frozen=True)
class _Call:
    """A call or a scan, with the facts of its body's results. Only a scan has a `loop`."""

    equation: JaxprEqn
    outputs: Sequence[Fact]
    loop: Loop | None = None

    @property
    def body(self) -> Jaxpr:
        return body_of(self.equation)

    @property
    def is_late(self) -> list[bool]:
        return [isinstance(fact, Late) for fact in self.outputs]

    @cached_property
    def carry(self) -> list[Var]:
        return self.body.invars[self.loop.fixed :][: self.loop.carried] if self.loop else []

    @cached_property
    def early_carry(self) -> list[Var]:
        pairs = zip(self.carry, self.is_late, strict=False)
        return [variable for variable, is_late in pairs if not is_late]

    @cached_property
    def stacks(self) -> list[Var]:
        """The body's inputs that are a row of a stacked operand."""
        return self.body.invars[self.loop.fixed + self.loop.carried :] if self.loop else []

    def operands_for(self, inputs: Sequence[Var]) -> list[Atom]:
        """Returns the equation's operands for some `inputs` of its body."""
        operands = dict(zip(self.body.invars, self.equation.invars, strict=True))
        return [operands[variable] for variable in inputs]

    def loop_over(self, inputs: Sequence[Var]) -> Loop | None:
        """Returns the loop of a half that has these `inputs` of the body."""
        fixed = {*inputs} - {*self.carry, *self.stacks}
        return Loop(len(fixed), carried=len({*inputs} & {*self.carry})) if self.loop else None

    def variable_outside(self, variable: Var) -> Var:
        """Returns a new result of the equation for a variable of its body."""
        lengths = [self.equation.params["length"]] if self.loop else []
        dtype = getattr(variable.aval, "dtype", None)
        return Var(jax.core.ShapedArray((*lengths, *shape(variable)), dtype))


def _second_half(call: _Call, after: Program, handed: dict[Var, Var], late: Late) -> Step:
    """Returns the step that computes the late results of a call by the program `after`."""
    needed = {*call.carry, *variables(value.atom for value in after.inputs)} - {*call.early_carry}
    inputs = [variable for variable in call.body.invars if variable in needed]
    equation = call.equation.replace(
        invars=[*call.operands_for(inputs), *handed.values()],
        outvars=[*compress(call.equation.outvars, call.is_late)],
    )
    body = replace(after, inputs=[Value(variable, None) for variable in (*inputs, *handed)])
    step = Step.whole(equation, late)
    return replace(step, bodies=(body,), loop=call.loop_over(inputs), is_half=True)


def _linear_step(equation: JaxprEqn, facts: Sequence[Fact]) -> Step | None:
    """Returns the step of an equation that is linear in the sums among its operands, or None."""
    name = equation.primitive.name
    results = (SUM,) * len(equation.outvars)
    if any(fact not in (None, SUM) for fact in facts):
        return None
    if name in ADDITIVE:
        return Step(equation, (SUM,) * len(facts), results)
    if name == "select_n" and facts[0] is None:
        return Step(equation, (None,) + (SUM,) * (len(facts) - 1), results)
    if facts.count(SUM) != 1:
        return None
    if name in ("convert_element_type", "div") and not is_float(equation.outvars[0]):
        return None  # it rounds
    is_in_first = name in (*LINEAR_IN_FIRST, "convert_element_type") and facts[0] is SUM
    return Step(equation, (*facts,), results) if is_in_first or name in LINEAR_IN_EACH else None


def _fits(fact: Fact, form: Fact) -> bool:
    """Returns whether a part can have a value with this `fact` in this `form`."""
    if isinstance(fact, Late) or isinstance(form, Late):
        return False
    return fact == form or (fact is None and (form is SUM or type(form) is Split))


def _common(equation: JaxprEqn, facts: Sequence[Fact]) -> Fact:
    """Returns the one form that values with all these facts can have."""
    form = next((fact for fact in facts if fact is not None), None)
    if all(_fits(fact, form) for fact in facts):
        return form
    return _first_late(facts) or Late(equation)


def _first_late(facts: Sequence[Fact]) -> Late | None:
    return next((fact for fact in facts if isinstance(fact, Late)), None)


def _is_in_place(fact: Fact) -> bool:
    return not isinstance(fact, Split) or fact.is_in_place


def _prints_early(step: Step) -> bool:
    return not step.is_late and step.prints


def _shifted(fact: Fact, axes: int) -> Fact:
    return replace(fact, axis=fact.axis + axes) if isinstance(fact, Split) else fact


def body_of(equation: JaxprEqn) -> Jaxpr:
    """Returns the program of a call, a scan or a custom derivative."""
    return equation.params["jaxpr" if "jaxpr" in equation.params else "call_jaxpr"]
