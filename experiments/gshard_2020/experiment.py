"""GShard (Lepikhin et al. 2020): the all-to-all of experts, and memory against their number.

    research reproduce gshard_2020

Compiles the 18 layers with experts of the paper's models, with one expert on each GPU.
"""

from matplotlib.axes import Axes

from research import SGD, MeshConfig, TransformerConfig
from research.parallel.compiling.flops import matrix_flops
from research.runs.plots.picture import TEXT_COLOR
from research.tools.reproduction.compiled import GB, MB, CompiledProgram, compile_step, two_panels
from research.tools.reproduction.reproduce import Measurement, Results, computed

LAYERS, WIDTH = 18, 1024
GROUP, GROUPS = 1024, 2  # tokens of a group, and groups of a GPU
EXPERTS = (128, 512, 2048)


def step(experts: int) -> CompiledProgram:
    """Returns the step with the sizes of the paper's appendix A.2, in float32."""
    model = TransformerConfig(
        layers=LAYERS,
        width=WIDTH,
        heads=16,
        head_dim=128,
        hidden=8192,
        vocabulary_size=32_000,
        experts=experts,
        experts_per_token=2,
        capacity_factor=1.0,
    )
    mesh = MeshConfig(data=1, expert=experts)
    return compile_step(model, mesh, GROUP, GROUPS * experts, optimizer=SGD(momentum=0.0))


def steps(results: Results) -> dict[int, CompiledProgram]:
    """Returns the steps by their number of experts."""
    return {experts: step(experts) for experts in (EXPERTS[:1] if results.quick else EXPERTS)}


def exchanged(compiled: CompiledProgram) -> int:
    """Returns the bytes that a GPU puts into its largest all-to-all."""
    return max(message.payload for message in compiled.over("expert", "all-to-all"))


def forward_exchanges(compiled: CompiledProgram) -> float:
    """Returns the number of all-to-alls in the forward pass of a layer."""
    messages = compiled.over("expert", "all-to-all")
    return sum(each.calls for each in messages if "transpose(" not in each.source) / LAYERS


def measure(results: Results) -> list[Measurement]:
    """Returns the messages, the memory and the FLOPs of a GPU."""
    count = max(map(forward_exchanges, steps(results).values()))
    rows = [Measurement("all-to-alls per layer, forward", count, "")]
    for experts, compiled in steps(results).items():
        name = f"{experts:,} experts"
        rows += [
            Measurement(f"all-to-all, {name}", exchanged(compiled) / MB, "MB"),
            Measurement(f"parameters, {name}", compiled.parameters / 1e9, "billion"),
            Measurement(f"memory, {name}", compiled.memory / GB, "GB"),
            Measurement(f"matmuls, {name}", matrix_flops(compiled.program) / 1e12, "TFLOP"),
        ]
    return rows


def draw(axes: Axes, results: Results) -> None:
    """Draws the memory as in the paper's figure 7, and the size of an all-to-all."""
    left, right = two_panels(axes)
    names, programs = [f"{experts:,}" for experts in steps(results)], steps(results).values()
    weights = [each.arguments / GB for each in programs]
    rest = [(each.memory - each.arguments) / GB for each in programs]
    left.bar(names, weights, label="weights")
    bars = left.bar(names, rest, bottom=weights, label="activations and gradients")
    left.bar_label(bars, [f"{each.memory / GB:.1f}" for each in programs])
    bars = right.bar(names, [exchanged(each) / MB for each in programs])
    right.bar_label(bars, fmt="%.1f", padding=3)
    formula = 2 * GROUPS * GROUP * WIDTH * 4 / MB
    right.axhline(formula, color=TEXT_COLOR, linestyle="--", label="the paper's formula")
    for panel, label in ((left, "GB on a GPU"), (right, "MB of a GPU in an all-to-all")):
        panel.set(xlabel="experts and GPUs", ylabel=label, ymargin=0.3)
        panel.legend(loc="upper left")


reproduction = computed(measure, draw, needs_gpu_compiler=True)
