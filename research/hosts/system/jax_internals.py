"""Every use of JAX's private interfaces, each with the reason why the public ones do not serve.

A new version of JAX may change any of them. `tests/hosts/system/test_jax_internals.py` shows which
one has changed, and forbids private interfaces in all other files of the package.
JAX is imported only inside functions, so that launchers start without it.
"""

import functools
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from jax import Array
    from jax.extend.core import Jaxpr, JaxprEqn
    from jax.sharding import AbstractMesh


# Connections between processes ----------------------------------------------------------------


def connection() -> Any:
    """Returns JAX's state of the connection between processes, or None without a connection.

    `jax.process_index()` would start the backend, which cannot be configured afterwards. JAX has no
    public access to its key-value store and its barriers, so Orbax uses the same state.
    """
    if "jax" not in sys.modules:
        return None
    from jax._src import distributed

    return distributed.global_state if distributed.global_state.client is not None else None


def service_starter() -> Callable[[str, int, int], Any]:
    """Returns `start(address, processes, heartbeat_seconds)`, which starts a coordination service.
    The service runs as long as the result of `start` exists.

    `jax.distributed.initialize` starts it only in process 0, whose death would end it.
    """
    from jaxlib import _jax

    return lambda address, processes, heartbeat_seconds: _jax.get_distributed_runtime_service(
        address, processes, heartbeat_timeout=heartbeat_seconds, shutdown_timeout=30
    )


def connect_client(
    address: str, processes: int, process: int, seconds: int, heartbeat_seconds: int
) -> None:
    """Connects to a coordination service. Raises RuntimeError after `seconds`.

    `jax.distributed.initialize` would start another service in process 0.
    """
    from jax._src import distributed
    from jaxlib import _jax

    state = distributed.global_state
    state.coordinator_address = address
    state.process_id, state.num_processes = process, processes
    client = _jax.get_distributed_runtime_client(
        address,
        process,
        init_timeout=seconds,
        use_compression=True,
        heartbeat_timeout=heartbeat_seconds,
    )
    client.connect()
    state.client = client


def set_address(address: str) -> None:
    """Patches the CPU's collectives, so that they listen at `address`.

    JAX has no option for it. It takes the address of the host's name, which on many hosts is the
    loopback address.
    """
    from jaxlib import _jax

    make_collectives = _jax.make_gloo_tcp_collectives
    _jax.make_gloo_tcp_collectives = functools.partial(make_collectives, hostname=address)


def tpu_cluster() -> Any:
    """Returns JAX's description of the TPU slice of this host, or None.

    `jax.distributed.initialize` finds a slice only while it connects, and does not say what it has
    found. A launcher needs the hosts without a connection.
    """
    from jax._src.clusters.cloud_tpu_cluster import GceTpuCluster, GkeTpuCluster

    return next((each for each in (GkeTpuCluster, GceTpuCluster) if each.is_env_present()), None)


def has_backend() -> bool:
    """Returns whether JAX has started its devices. Every public question would start them."""
    from jax._src import xla_bridge

    return xla_bridge.backends_are_initialized()


# Equations of traced programs -----------------------------------------------------------------
# `jax.extend` exports their class, but not the classes of their context and their source.


def context_of(equation: Any) -> AbstractContextManager[None]:
    """Returns a context with the mesh and the options under which `equation` was traced."""
    return equation.ctx.manager


@contextmanager
def tracking_variation(equation: "JaxprEqn") -> Iterator[None]:
    """Makes new operations fit the types around an `equation`.

    In a `shard_map` with `check_vma`, JAX marks a constant as varying before it meets a varying
    array. It does so only while it traces that body, and has no public switch for it.
    """
    from jax._src import config, core

    types = (getattr(operand.aval, "manual_axis_type", None) for operand in equation.invars)
    varying = {axis for each in types if each is not None for axis in each.varying}
    sizes = [(axis, mesh_of(equation).shape[axis]) for axis in sorted(varying)]
    with config._check_vma(bool(varying)), core.extend_axis_env_nd(sizes):
        yield


def mesh_of(equation: Any) -> Any:
    """Returns the abstract mesh under which `equation` was traced."""
    import jax

    with context_of(equation):
        return jax.sharding.get_abstract_mesh()


def under_mesh(equation: Any, mesh: Any) -> Any:
    """Returns `equation`, as if it were traced under this abstract `mesh`."""
    import jax

    with (
        context_of(equation),
        jax.sharding.use_abstract_mesh(jax.sharding.AbstractMesh((), ())),
        jax.sharding.use_abstract_mesh(mesh),
    ):
        [example] = jax.make_jaxpr(lambda: jax.lax.iota("int32", 1))().eqns
    return equation.replace(ctx=example.ctx)


def source_of(equation: Any) -> Any:
    """Returns the place and the scopes of `equation`, which its `replace` can give another one."""
    return equation.source_info


@contextmanager
def traced_like(
    equation: "JaxprEqn", mesh: "AbstractMesh", keeps_own: bool = True
) -> Iterator[None]:
    """Gives new equations the place, the scopes and the options of `equation`, under `mesh`. An
    equation `keeps_own` mesh if that has other axes, as a model with explicit sharding has."""
    from jax.extend import source_info_util
    from jax.sharding import AbstractMesh, get_abstract_mesh, use_abstract_mesh

    scopes = source_info_util.current_name_stack() + equation.source_info.name_stack
    place = source_info_util.user_context(equation.source_info.traceback, name_stack=scopes)
    with place, context_of(equation):
        own = get_abstract_mesh()
        has_other_axes = not own.empty and own.axis_names != mesh.axis_names
        if own == mesh or (keeps_own and has_other_axes):
            yield
        else:
            with use_abstract_mesh(AbstractMesh((), ())), use_abstract_mesh(mesh):
                yield


def named_like[Function: Callable[..., object]](function: Function, program: "Jaxpr") -> Function:
    """Returns `function`, whose trace will name the function and the file of another `program`.
    JAX otherwise reads both from the function's code."""
    source = program.debug_info
    function.__fun_debug_info__ = source.with_unknown_names()  # type: ignore[attr-defined]
    return function


def options_with_constants(call: "JaxprEqn", count: int) -> dict[str, object]:
    """Returns the parameters of a call or a scan that gets `count` further first operands.

    Tracing its body again would take as long as the model's own trace, and lose its source lines.
    """
    from jax._src import flattree
    from jax._src.sharding_impls import UNSPECIFIED

    options = dict(call.params)
    of_operand = {
        "in_shardings": UNSPECIFIED,
        "in_layouts": None,
        "donated_invars": False,
        "prevent_cse": False,
    }
    for name, entry in of_operand.items():
        if isinstance(options.get(name), tuple):
            options[name] = (entry,) * count + options[name]
    if "num_consts" in options:
        options["num_consts"] += count
    if "ft_in" in options:  # a scan has a tree of the constants, the carry and the stacks
        constants, *others = options["ft_in"].unpack()
        options["ft_in"] = flattree.pack(((flattree.nones(count), constants), *others))
    return options


def variable_of(value: Any) -> Any:
    """Returns the variable or the literal for which a tracer of `make_jaxpr` stands, or None."""
    return value.val if type(value).__name__ == "DynamicJaxprTracer" else None


def scopes_of(equation: Any) -> str:
    """Returns the `jax.named_scope`s around `equation` within its program, as `outer/inner`."""
    return str(equation.source_info.name_stack)


def in_scope(equation: "JaxprEqn", name: str) -> "JaxprEqn":
    """Returns `equation` in one more `jax.named_scope`, which its derivatives inherit."""
    source = equation.source_info
    return equation.replace(source_info=source.replace(name_stack=source.name_stack.extend(name)))


def frames_of(equation: Any) -> Sequence[Any]:
    """Returns the calls that traced `equation`, innermost first: `file_name` and `line_num`."""
    return getattr(equation.source_info.traceback, "frames", ())


def effect_of_new_refs() -> Any:
    """Returns the effect of a program that creates refs. JAX does not export it."""
    from jax._src import core

    return core.internal_mutable_array_effect


def discharged(program: Any) -> Any:
    """Returns a closed jaxpr with values in the place of its own refs, which JAX does only when it
    compiles. An inner program that creates or gets a ref loses its custom derivatives."""
    from jax._src.state.discharge import discharge_state

    return discharge_state(program, lower=False)


def batching_rule_of(equation: Any) -> Any:
    """Returns the function of a `custom_vmap`, or None if Pallas has derived it from the kernel.
    The equation has a new wrapper for each call, which is equal to no other one."""
    rule = getattr(equation.params["rule"], "rule", equation.params["rule"])
    return None if getattr(rule, "__module__", "").startswith("jax._src.pallas.") else rule


@contextmanager
def unbound_axes(names: Sequence[str]) -> Iterator[None]:
    """Returns a context in which a collective over one of these axes raises NameError, as it does
    outside of their `shard_map`. Public functions can bind a name, but cannot unbind it."""
    from jax._src import core

    outside = inside = core.get_axis_env()
    for name in filter(outside.axis_exists, names):
        inside = inside.pop_pure(name)
    core.trace_ctx.set_axis_env(inside)
    try:
        yield
    finally:
        core.trace_ctx.set_axis_env(outside)


@contextmanager
def without_flags(names: Sequence[str]) -> Iterator[None]:
    """Returns a context in which these flags of JAX are off, as far as its version has them.
    `jax.config.update` would also change them for other threads."""
    from jax._src import config

    with ExitStack() as contexts:
        for name in names:
            flag = config.config._value_holders.get(name)
            if isinstance(flag, config.State) and flag.value:
                contexts.enter_context(flag(False))
        yield


def forget_calls(jitted: Callable[..., object]) -> None:
    """Empties the cache in which C++ finds the programs of a `jax.jit`, and keeps its traces.

    If a first call raises an error, JAX leaves all later calls with such arguments to Python.
    """
    jitted._clear_cache()  # type: ignore[attr-defined]


def is_tracing() -> bool:
    """Returns whether the caller runs inside a transformation, such as `jax.jit`."""
    from jax._src import core

    return not core.trace_state_clean()


# Compilation ----------------------------------------------------------------------------------


@contextmanager
def assume_cudnn(capability: int, version: int) -> Iterator[None]:
    """Patches JAX's checks for cuDNN, so that they find this compute capability and version.

    They ask the GPUs and libraries of this machine, whatever a program is compiled for.
    """
    from unittest.mock import patch

    with patch.multiple(
        "jax._src.cudnn.fused_attention_stablehlo",
        check_compute_capability=lambda least: capability >= float(least),
        check_cudnn_version=lambda: version,
    ):
        yield


def cudnn_attention(
    query: "Array", key: "Array", value: "Array", mask_type: str, **options: object
) -> tuple["Array", "Array"]:
    """Returns cuDNN's attention, and its log normalizers in float32.

    `jax.nn.dot_product_attention` rounds those, and takes no packed documents or narrow values.
    """
    from jax._src.cudnn import fused_attention_stablehlo as cudnn

    attend: Callable[..., tuple[Array, Array]] = cudnn.dot_product_attention
    options |= {"mask_type": cudnn.MaskType[mask_type], "return_residual": True}
    return attend(query, key, value, **options)


def cudnn_version() -> int:
    """Returns the version that JAX finds or assumes, such as 91000 for 9.10, or 0 without cuDNN."""
    from jax._src.cudnn import fused_attention_stablehlo as cudnn

    try:
        return cudnn.check_cudnn_version()
    except RuntimeError:
        return 0


@functools.cache
def nest_checkpoint_policies() -> None:
    """Patches nested checkpoints: if the outer policy has a method `within`, then
    `within(inner policy)` decides in the inner checkpoint. Other policies stay as they are.

    JAX ignores the inner policy, and does not tell the outer one where an operation is.
    """
    from jax._src.ad_checkpoint import remat_p
    from jax._src.interpreters.partial_eval import partial_eval_jaxpr_custom_rules as rules

    original = rules[remat_p]

    def rule(policy: Any, unknown: Any, present: Any, equation: Any) -> Any:
        if hasattr(policy, "within"):
            policy = policy.within(equation.params["policy"])
        return original(policy, unknown, present, equation)

    rules[remat_p] = rule


def without_devices() -> AbstractContextManager[None]:
    """Returns a context in which the current mesh keeps its axes, and has no devices.

    `jax.ensure_compile_time_eval` then computes on the default device. It fails on a mesh whose
    devices are absent or along manual axes, and `jax.set_mesh` is refused inside a `shard_map`.
    """
    from jax._src import mesh, sharding_impls

    return sharding_impls._internal_use_concrete_mesh(mesh.empty_concrete_mesh)
