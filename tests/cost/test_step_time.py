"""The estimated time of small programs, compared with sums by hand."""

import pytest

from research.hosts.system.hardware import BEST_MATMULS, HARDWARE, best_case
from research.parallel.compiling.collectives import collectives
from research.parallel.compiling.flops import flops_by_pass, matrix_flops
from research.parallel.compiling.hlo import HloProgram, parse
from research.parallel.compiling.step_time import SHORTEST, StepTime, _Timeline, step_time

H200 = HARDWARE["h200"]
SIDE = 8192
MATRIX = f"bf16[{SIDE},{SIDE}]{{1,0}}"
BYTES = 2 * SIDE**2
MATMUL = 2 * SIDE**3 / (BEST_MATMULS * H200.flops)
SUM = 3 * BYTES / H200.bandwidth

FUSIONS = f"""
%matmul (a: {MATRIX}, b: {MATRIX}) -> {MATRIX} {{
  %a = {MATRIX} parameter(0)
  %b = {MATRIX} parameter(1)
  ROOT %dot = {MATRIX} dot(%a, %b), lhs_contracting_dims={{1}}, rhs_contracting_dims={{0}}
}}

%write_row (a: {MATRIX}, row: bf16[1,{SIDE}], i: s32[]) -> {MATRIX} {{
  %a = {MATRIX} parameter(0)
  %row = bf16[1,{SIDE}]{{1,0}} parameter(1)
  %i = s32[] parameter(2)
  ROOT %updated = {MATRIX} dynamic-update-slice(%a, %row, %i, %i)
}}
"""


def program(*lines: str) -> str:
    """Returns a program with the parameters x (a matrix), part (an eighth of one), row and i."""
    body = [
        f"%x = {MATRIX} parameter(0)",
        f"%part = bf16[{SIDE // 8},{SIDE}]{{1,0}} parameter(1)",
        f"%row = bf16[1,{SIDE}]{{1,0}} parameter(2)",
        "%i = s32[] parameter(3)",
        *lines,
    ]
    inner = "\n".join(f"  {line}" for line in body)
    return f"HloModule test\n{FUSIONS}\nENTRY %main (x: {MATRIX}) -> {MATRIX} {{\n{inner}\n}}\n"


def at_best(parsed: HloProgram, mesh: dict[str, int]) -> StepTime:
    return _Timeline(best_case(H200), parsed, mesh, H200).of_step(None).result()


GATHER = (
    f"%start = (bf16[{SIDE // 8},{SIDE}], {MATRIX}) all-gather-start(%part), "
    "replica_groups={{0,1,2,3,4,5,6,7}}, dimensions={0}"
)
MULTIPLY = f"%y = {MATRIX} fusion(%x, %x), kind=kCustom, calls=%matmul"
FINISH = f"%whole = {MATRIX} all-gather-done(%start)"
ADD = f"ROOT %sum = {MATRIX} add(%y, %whole)"


def test_a_device_waits_only_for_what_no_kernel_hides() -> None:
    message = SHORTEST + BYTES * 7 / 8 / H200.link
    assert message < MATMUL
    for order, waited in (
        ((GATHER, MULTIPLY, FINISH, ADD), 0),
        ((MULTIPLY, GATHER, FINISH, ADD), message),
    ):
        time = at_best(parse(program(*order)), {"fsdp": 8})
        assert time.matmuls == pytest.approx(MATMUL)
        assert time.memory == pytest.approx(SUM)
        assert time.communication == pytest.approx(waited)
        assert [kernel.limit for kernel in time.kernels] == ["matmuls", "memory"]


def test_messages_between_hosts_share_the_adapters_of_a_host() -> None:
    """Over 16 GPUs on 2 hosts, 8 adapters send; over 2 GPUs on different hosts, one does."""
    lines = (MULTIPLY, GATHER, FINISH, ADD)
    hidden = at_best(parse(program(*lines)), {"data": 2, "fsdp": 8})
    crossing = program(*lines).replace("{{0,1,2,3,4,5,6,7}}", "{{0,8}}")
    exposed = at_best(parse(crossing), {"data": 2, "fsdp": 8})
    assert hidden.communication == pytest.approx(SHORTEST + BYTES * 7 / 8 / H200.link)
    assert exposed.communication == pytest.approx(SHORTEST + BYTES / 8 / H200.network)


def test_a_collective_in_a_part_of_an_axis_uses_the_links_of_that_part() -> None:
    inside = program(MULTIPLY, GATHER, FINISH, ADD)
    crossing = inside.replace("{{0,1,2,3,4,5,6,7}}", "{{0,8}}")
    for text, seconds in (inside, BYTES * 7 / 8 / H200.link), (crossing, BYTES / 8 / H200.network):
        time = at_best(parse(text), {"expert": 16})
        assert time.communication == pytest.approx(SHORTEST + seconds)


def test_a_slice_that_is_updated_in_place_is_all_that_is_written() -> None:
    update = f"ROOT %z = {MATRIX} fusion(%x, %row, %i), kind=kLoop, calls=%write_row"
    [kernel] = at_best(parse(program(update)), {"data": 1}).kernels
    assert kernel.bytes == 2 * 2 * SIDE + 4
    assert kernel.seconds == SHORTEST


def test_a_call_of_cublas_is_a_matmul_also_if_it_adds_to_float32() -> None:
    sums = f"f32[{SIDE},{SIDE}]{{1,0}}"
    call = (
        f"ROOT %z = ({sums}, s8[4194304]{{0}}) custom-call(%x, %x, %sums), "
        'custom_call_target="__cublas$lt$matmul", backend_config={"gemm_backend_config":'
        '{"beta":1,"dot_dimension_numbers":{"lhs_contracting_dimensions":["1"]}}}'
    )
    time = at_best(parse(program(f"%sums = {sums} parameter(4)", call)), {"data": 1})
    assert time.total == time.matmuls == pytest.approx(MATMUL)


@pytest.mark.parametrize("place", ["alone", "in a fusion", "in a fusion that unpacks it"])
def test_the_workspace_of_cublas_is_no_memory_traffic(place: str) -> None:
    workspace = "s8[33554432]{0}"
    both = f"({MATRIX}, {workspace})"
    call = (
        f'%z = {both} custom-call(%x, %x), custom_call_target="__cublas$lt$matmul", '
        'backend_config={"dot_dimension_numbers":{"lhs_contracting_dimensions":["1"]}}'
    )
    lines = [f"ROOT {call}"]
    if place.endswith("unpacks it"):
        lines = [
            call,
            f"%product = {MATRIX} get-tuple-element(%z), index=0",
            f"%scratch = {workspace} get-tuple-element(%z), index=1",
            f"ROOT %both = {both} tuple(%product, %scratch)",
        ]
    text = program(*lines)
    reads = 2
    if place != "alone":
        body = "\n  ".join([f"%x = {MATRIX} parameter(0)", *lines])
        text = program(f"ROOT %f = {both} fusion(%x), kind=kCustom, calls=%sliced")
        text += f"%sliced (x: {MATRIX}) -> {both} {{\n  {body}\n}}\n"
        reads = 1  # a fusion reads each argument once
    assert at_best(parse(text), {"data": 1}).bytes == (reads + 1) * BYTES


def test_the_estimate_has_the_rates_of_published_runs_and_the_best_case_is_its_bound() -> None:
    parsed = parse(program(GATHER, MULTIPLY, FINISH, ADD))
    time = step_time(parsed, {"fsdp": 8}, H200)
    assert time.matmuls == pytest.approx(2 * SIDE**3 / (0.61 * 989e12))
    assert time.memory == pytest.approx(2 * 3 * BYTES / (0.8 * 4.8e12))
    assert time.communication == pytest.approx(0.27 * (8 * 2e-6 + BYTES * 7 / 8 / (0.75 * 450e9)))
    assert time.bytes == 2 * 3 * BYTES
    assert time.lower_bound == pytest.approx(MATMUL + SUM)


def test_a_permute_without_pairs_sends_nothing() -> None:
    permute = f"ROOT %z = {MATRIX} collective-permute(%x), source_target_pairs={{}}, a={{b={{}}}}"
    assert at_best(parse(program(permute)), {"tensor": 2}).communication == 0


@pytest.mark.parametrize(("window", "share"), [(0, 1 / 2), (2048, 1 / 4 - 1 / 32)])
def test_attention_takes_no_time_for_hidden_tokens(window: int, share: float) -> None:
    call = (
        f'ROOT %z = {MATRIX} custom-call(%x, %x, %x), custom_call_target="__cudnn$fmhaSoftmax", '
        'backend_config={"intermediate_tensor_shape": {"dimensions": ["1", "1", "8192", "8192"]}, '
        f'"mask_type": "CAUSAL", "sliding_window_length": {window}}}'
    )
    seconds = share * 4 * SIDE**3 / (0.455 * 989e12)
    assert at_best(parse(program(call)), {"data": 1}).matmuls == pytest.approx(seconds)


@pytest.mark.parametrize(("name", "widths"), [("", 192 + 128), ("Backward", 3 * 192 + 2 * 128)])
def test_attention_with_narrow_values_counts_each_matmul_by_its_width(
    name: str, widths: int
) -> None:
    text = program(
        "%k = bf16[8192,192]{1,0} parameter(4)",
        "%v = bf16[8192,128]{1,0} parameter(5)",
        f"ROOT %z = {MATRIX} custom-call(%k, %k, %v), "
        f'custom_call_target="__cudnn$fmhaSoftmax{name}", '
        'backend_config={"intermediate_tensor_shape": {"dimensions": ["1", "1", "8192", "8192"]}}',
    )
    seconds = 2 * 8192**2 * widths / (0.455 * 989e12)
    assert at_best(parse(text), {"data": 1}).matmuls == pytest.approx(seconds)


def test_an_all_to_all_leaves_a_host_through_the_adapter_of_each_device() -> None:
    exchange = f"ROOT %z = {MATRIX} all-to-all(%x), replica_groups=[1,16]<=[16], dimensions={{0}}"
    time = at_best(parse(program(exchange)), {"expert": 16})
    assert time.communication == pytest.approx(SHORTEST + BYTES / 2 / H200.network)


def with_branches() -> str:
    """Returns a program that chooses among branches with 1, 3 and 2 matmuls and all-reduces."""
    branches = ""
    for count in (1, 3, 2):
        lines = [f"%x = {MATRIX} parameter(0)"]
        for number in range(count):
            lines += [
                f"%y{number} = {MATRIX} dot(%x, %x), lhs_contracting_dims={{1}}, "
                'metadata={op_name="pass_forward/dot_general"}',
                f"%z{number} = {MATRIX} all-reduce(%y{number}), replica_groups={{{{0,1}}}}",
            ]
        inner = "\n  ".join([*lines, f"ROOT %result = {MATRIX} bitcast(%z0)"])
        branches += f"%times{count} (x: {MATRIX}) -> {MATRIX} {{\n  {inner}\n}}\n"
    choice = (
        f"ROOT %z = {MATRIX} conditional(%i, %x, %x, %x), "
        "branch_computations={%times1, %times3, %times2}"
    )
    return program(choice).replace("ENTRY", f"{branches}ENTRY")


def test_a_conditional_counts_with_its_costliest_branch() -> None:
    parsed, mesh, flops = parse(with_branches()), {"data": 2}, 2 * SIDE**3
    assert matrix_flops(parsed) == 3 * flops
    assert flops_by_pass(parsed) == {"forward": 3 * flops}
    assert sum(each.total for each in collectives(parsed, mesh, one_branch=True)) == 3 * BYTES
    assert len(collectives(parsed, mesh)) == 6  # the laws check every branch
    time = at_best(parsed, mesh)
    assert time.matmuls == pytest.approx(3 * MATMUL)
    assert time.communication == pytest.approx(3 * (SHORTEST + BYTES / H200.link))
    assert (time.bytes, time.kernels[0].calls) == (3 * 3 * BYTES, 3)


@pytest.mark.parametrize(
    ("kind", "result", "attributes"),
    [
        ("fusion", f"{MATRIX}, u32[]", "kind=kCustom, calls=%matmul"),
        ("call", f"{MATRIX}, u32[]", "to_apply=%matmul"),
        ("dot", MATRIX, "lhs_contracting_dims={1}"),
        (
            "custom-call",
            f"({MATRIX}, s8[0]{{0}})",
            'async_execution_thread="parallel", custom_call_target="__cublas$lt$matmul", '
            'backend_config={"dot_dimension_numbers":{"lhs_contracting_dimensions":["1"]}}',
        ),
    ],
)
def test_a_matmul_on_another_stream_counts_once(kind: str, result: str, attributes: str) -> None:
    start = f"%start = (({MATRIX}, {MATRIX}), {result}) {kind}-start(%x, %x), {attributes}"
    parsed = parse(program(start, f"ROOT %z = {MATRIX} {kind}-done(%start), {attributes}"))
    assert matrix_flops(parsed) == 2 * SIDE**3
    time = at_best(parsed, {"data": 1})
    assert time.total == pytest.approx(MATMUL) and time.bytes == 3 * BYTES


@pytest.mark.parametrize(
    ("left", "right", "peak"),
    [("f8e4m3fn", "f8e5m2", 1979e12), ("s8", "s8", 1979e12), ("f8e4m3fn", "bf16", 989e12)],
)
def test_8_bits_have_the_peak_of_the_data_sheet(left: str, right: str, peak: float) -> None:
    lines = (
        f"%a = {left}[{SIDE},{SIDE}] parameter(4)",
        f"%b = {right}[{SIDE},{SIDE}] parameter(5)",
        "%scale = f32[] parameter(6)",
        f"ROOT %z = ({MATRIX}, s8[0]) custom-call(%a, %b, %scale, %scale), "
        'backend_config={"dot_dimension_numbers":{"lhs_contracting_dimensions":["1"]}}',
    )
    time = at_best(parse(program(*lines)), {"data": 1})
    # The data sheet rounds its peaks to whole TFLOPs.
    assert time.matmuls == pytest.approx(2 * SIDE**3 / (BEST_MATMULS * peak), rel=1e-3)
