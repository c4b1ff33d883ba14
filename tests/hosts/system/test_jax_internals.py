"""Each private interface of JAX does what we use it for, and only one file uses them.

`test_tpu_hosts.py` tests `tpu_cluster`, and `test_inner_checkpoints.py` `nest_checkpoint_policies`.
"""

import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import jax
import jax.numpy as jnp
import pytest

from research.base.paths import PACKAGE, source_files
from research.hosts.system import jax_internals
from research.parallel.jaxprs.rewriting import JAX, is_from, place_of

pytestmark = pytest.mark.quick_cases

PRIVATE = re.compile(
    r"\b(jax|jaxlib)(\.\w+)*\._[a-z]"  # also in the text of a patch
    r"|from (jax|jaxlib)[\w.]* import (\([^)]*|.*)\b_[a-z]"
    r"|\.ctx\.|\.source_info\b"  # of an equation
)


def test_no_other_file_names_a_private_interface():
    users = {path.relative_to(PACKAGE).as_posix() for path in source_files() if uses_private(path)}
    assert users == {"hosts/system/jax_internals.py"}


def uses_private(path):
    # This prefix of module names only tells JAX's callers from the user's.
    return PRIVATE.search(path.read_text().replace('"jax._src."', ""))


CONNECTED = """
import sys
from research.hosts.system import jax_internals as internals

assert internals.connection() is None
start = internals.service_starter()
assert "jax" not in sys.modules
service = start(sys.argv[1], 1, 10)

import jax

assert internals.connection() is None
internals.connect_client(sys.argv[1], 1, 0, 60, 10)
state = internals.connection()
assert (state.coordinator_address, state.process_id, state.num_processes) == (sys.argv[1], 0, 1)
assert state.service is None
client = state.client
client.key_value_set("folder/key", "value")
client.wait_at_barrier("barrier", 60_000)
assert client.blocking_key_value_get("folder/key", 60_000) == "value"
assert client.key_value_try_get("folder/key") == "value"
client.key_value_delete("folder/")
assert client.key_value_dir_get("folder/") == []

assert not internals.has_backend()
jax.config.update("jax_cpu_collectives_implementation", "gloo")
internals.set_address("127.0.0.7")
jax.devices()
assert internals.has_backend()
print(open("/proc/net/tcp").read())
jax.distributed.shutdown()
"""


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc/net/tcp")
def test_a_process_connects_to_a_separate_service_and_listens_at_its_address(tmp_path):
    done = subprocess.run(
        [sys.executable, "-c", CONNECTED, "unix:service"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(PACKAGE.parent), "JAX_PLATFORMS": "cpu"},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    assert " 0700007F:" in done.stdout  # 127.0.0.7, as Linux lists it


def test_cudnn_attention_is_traced_for_the_assumed_gpu():
    """Only an H100 has heads of size 256."""

    def trace(capability):
        x = jax.ShapeDtypeStruct((1, 128, 2, 256), jnp.bfloat16)
        with jax_internals.assume_cudnn(capability, 91000):
            return jax.eval_shape(
                lambda x: jax.nn.dot_product_attention(x, x, x, implementation="cudnn"), x
            )

    assert trace(9).shape == (1, 128, 2, 256)
    with pytest.raises(NotImplementedError, match="head dim"):
        trace(8)


def test_an_equation_knows_its_mesh_its_scopes_and_its_line():
    mesh = jax.sharding.AbstractMesh((2,), ("data",))

    def function(x):
        with jax.sharding.use_abstract_mesh(mesh), jax.named_scope("a"), jax.named_scope("b"):
            inside = jax.lax.sin(x)
        return inside, jax.lax.cos(x)

    inside, outside = jax.make_jaxpr(function)(1.0).eqns
    assert jax_internals.mesh_of(inside) == mesh
    with jax_internals.context_of(inside):
        assert jax_internals.mesh_of(outside).empty
        assert jax.sharding.get_abstract_mesh() == mesh
    assert [jax_internals.scopes_of(each) for each in (inside, outside)] == ["a/b", ""]
    lines = [f.line_num for f in jax_internals.frames_of(inside) if f.file_name == __file__]
    assert lines[0] == function.__code__.co_firstlineno + 2


def test_an_unbound_axis_is_missed_also_by_a_function_that_was_traced_with_it():
    summed = jax.jit(lambda x: jax.lax.psum(x, "data"))

    def function(x):
        summed(x)
        with jax_internals.unbound_axes(["data", "absent"]):
            assert jax.lax.axis_size("other") == 3
            with pytest.raises(NameError, match="data"):
                summed(x)
        assert jax.lax.axis_size("data") == 2

    jax.make_jaxpr(function, axis_env=[("data", 2), ("other", 3)])(1.0)


def test_a_tracer_knows_its_variable():
    seen = []
    program = jax.make_jaxpr(seen.append)(1.0)
    assert jax_internals.variable_of(seen[0]) is program.jaxpr.invars[0]
    assert jax_internals.variable_of(jnp.ones(2)) is None


def test_a_program_without_refs_has_the_same_result_and_no_effect():
    def shifted(x):
        ref = jax.new_ref(jnp.zeros(3))
        ref[1:] = x[:-1]
        return ref[...]

    traced = jax.make_jaxpr(shifted)(x := jnp.arange(1.0, 4.0))
    program = jax_internals.discharged(traced)
    assert jax_internals.effect_of_new_refs() in traced.effects and not program.effects
    assert jax.core.eval_jaxpr(program.jaxpr, program.consts, x)[0].tolist() == [0, 1, 2]


def test_a_flag_is_off_only_in_the_context_and_its_thread():
    def is_on():
        return jax.config.jax_threefry_partitionable

    with ThreadPoolExecutor(1) as other_thread:
        with jax_internals.without_flags(["jax_threefry_partitionable", "jax_of_another_version"]):
            assert not is_on()
            assert other_thread.submit(is_on).result()
        assert is_on()


def test_a_mesh_without_devices_keeps_its_axes():
    with jax.set_mesh(jax.make_mesh((2,), ("data",))):
        with jax_internals.without_devices():
            assert jax.sharding.get_mesh().empty
            assert jax.sharding.get_abstract_mesh().shape == {"data": 2}
        assert jax.sharding.get_mesh().size == 2


def test_an_equation_knows_its_batching_rule():
    double = jax.custom_batching.sequential_vmap(lambda x: 2 * x)
    equations = jax.make_jaxpr(lambda x: double(double(x)))(1.0).eqns
    assert [*map(jax_internals.batching_rule_of, equations)] == [double.vmap_rule] * 2


def test_a_new_equation_gets_the_line_and_the_scopes_of_another():
    [old] = jax.make_jaxpr(jax.named_scope("layer")(lambda x: jax.lax.sin(x)))(1.0).eqns

    def again(x):
        with jax_internals.traced_like(old, jax.sharding.get_abstract_mesh()):
            return jax.lax.cos(x)

    [new] = jax.make_jaxpr(again)(1.0).eqns
    assert jax_internals.scopes_of(new) == "layer"
    assert place_of(new) == place_of(old)


def test_a_function_can_trace_under_the_name_of_another():
    [call] = jax.make_jaxpr(jnp.argsort)(jnp.ones(2)).eqns
    function = jax_internals.named_like(lambda x: x + 1, call.params["jaxpr"])
    [named] = jax.make_jaxpr(jax.jit(function))(1.0).eqns
    assert is_from(named.params["jaxpr"], JAX)
