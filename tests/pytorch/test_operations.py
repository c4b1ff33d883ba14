"""The table of operations, on PyTorch's own samples for its operators (OpInfo).

Each sample is converted, and its outputs and gradients are compared with eager PyTorch here. A
sample may be refused only for a reason in `REFUSED`.
"""

import inspect
import keyword
import sys
import types
import unittest
import warnings
from functools import cache

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import research
from research.errors import UserError

torch = pytest.importorskip("torch")
from torch.utils._pytree import tree_flatten, tree_leaves, tree_unflatten  # noqa: E402

from research.pytorch.capture import PLACEMENT  # noqa: E402
from research.pytorch.operations import RULES  # noqa: E402

IN_CI = """
    clamp div.trunc_rounding index_put scatter_reduce.amax slice_scatter std topk F.avg_pool2d
    F.conv_transpose1d F.cross_entropy F.interpolate.bilinear F.batch_norm
    F.scaled_dot_product_attention
"""
OTHERS = """
    __getitem__ __rpow__ __rsub__ abs acos acosh add addcdiv addcmul addmm all amax amin any arange
    argmax argmin argsort as_strided asin asinh atan atan2 atanh baddbmm bitwise_and bitwise_not
    bitwise_or bitwise_xor bmm bucketize cat ceil chunk clamp_max clamp_min clone constant_pad_nd
    cos cosh cumprod cumsum diag diag_embed diagonal diff div.floor_rounding div.no_rounding_mode
    einsum eq erf erfc erfinv exp exp2 expand expm1 eye fill flatten flip floor floor_divide fmod
    full full_like gather ge gt histc index_add index_copy index_fill index_select isfinite isinf
    isnan le lerp lgamma linspace log log10 log1p log2 log_softmax logaddexp logical_and
    logical_not logical_or logical_xor logit logsumexp lt masked_fill masked_scatter matmul
    max.reduction_no_dim max.reduction_with_dim maximum mean min.reduction_no_dim
    min.reduction_with_dim minimum mm movedim mul nan_to_num narrow ne neg norm outer permute pow
    prod reciprocal remainder repeat repeat_interleave reshape roll round rsqrt scatter scatter_add
    scatter_reduce.amin scatter_reduce.mean scatter_reduce.sum select select_scatter sigmoid sign
    sin sinh softmax sort split split_with_sizes sqrt square squeeze stack linalg.vector_norm
    std_mean sub sum take_along_dim tan tanh tensordot tile transpose tril triu trunc unbind unfold
    unsqueeze var var_mean view where F.adaptive_avg_pool1d F.adaptive_avg_pool2d
    F.adaptive_avg_pool3d F.avg_pool1d F.avg_pool3d F.binary_cross_entropy
    F.binary_cross_entropy_with_logits F.celu F.conv1d F.conv2d F.conv3d F.conv_transpose2d
    F.cosine_similarity F.elu F.embedding F.gelu F.glu F.grid_sample F.group_norm F.hardsigmoid
    F.hardswish F.hardtanh F.huber_loss F.instance_norm F.interpolate.area F.interpolate.bicubic
    F.interpolate.linear F.interpolate.nearest F.interpolate.nearest-exact F.interpolate.trilinear
    F.kl_div F.l1_loss F.layer_norm F.leaky_relu F.linear F.logsigmoid F.max_pool1d F.max_pool2d
    F.max_pool3d F.mish F.mse_loss F.nll_loss F.normalize F.one_hot F.pad.circular F.pad.constant
    F.pad.reflect F.pad.replicate F.pixel_shuffle F.pixel_unshuffle F.prelu F.relu F.relu6
    F.rms_norm F.selu F.silu F.smooth_l1_loss F.softplus F.unfold
"""
FROM_DATA = "from the values of a tensor"
REFUSED = {
    "linalg.vector_norm": ["with ord=-"],
    "F.normalize": ["with ord=-"],
    "__getitem__": [FROM_DATA],
    "repeat_interleave": [FROM_DATA, "no rule for aten.repeat_interleave.Tensor"],
    "narrow": [FROM_DATA, "unbacked symbols"],  # its start is a tensor
    "F.one_hot": ["branches on the value"],  # it has no `num_classes`
    "histc": ["a range that depends on the data"],
    "F.grid_sample": ["no rule for aten.grid_sampler_3d"],
    "F.embedding": ["scale_grad_by_freq", "embedding_renorm", "in place"],
    **{f"F.max_pool{rank}d": ["a dilation", "its result number 1"] for rank in (1, 2, 3)},
}
NUM_SAMPLES = 10


@cache
def operators():
    # PyTorch's test package imports expecttest only for a base class, which no sample uses.
    stand_in = types.ModuleType("expecttest")
    stand_in.TestCase = unittest.TestCase
    sys.modules.setdefault("expecttest", stand_in)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        from torch.testing._internal.common_methods_invocations import op_db
    return {info.full_name.replace("nn.functional", "F"): info for info in op_db}


class Samples(torch.nn.Module):
    """Calls an operator once for each sample. The samples' tensors are its inputs."""

    def __init__(self, function, samples):
        super().__init__()
        calls = [(sample.input, sample.args, sample.kwargs) for sample in samples]
        leaves, structure = tree_flatten(calls)

        def call(tensors):
            remaining = iter(tensors)
            filled = [next(remaining).clone() if torch.is_tensor(x) else x for x in leaves]
            calls = tree_unflatten(filled, structure)
            return tree_leaves([function(x, *others, **named) for x, others, named in calls])

        self.call = call
        self.example = lambda: [x for x in leaves if torch.is_tensor(x)]

    def forward(self, *tensors):
        return self.call(tensors)


def assert_same(module):
    example = [x.detach().contiguous() for x in module.example()]
    model = research.from_torch(module, *example, check=False)
    tensors = [x.detach().clone().requires_grad_(x.requires_grad) for x in module.example()]
    expected = module(*tensors)
    cotangents = {i: torch.randn(y.shape) for i, y in enumerate(expected) if y.requires_grad}
    if cotangents:
        sum((expected[i] * cotangent).sum() for i, cotangent in cotangents.items()).backward()

    def total(floats, arrays):
        outputs = model(*(floats.get(i, array) for i, array in enumerate(arrays)))
        terms = [(outputs[i] * cotangent.numpy()).sum() for i, cotangent in cotangents.items()]
        return sum(terms, jnp.zeros(())), outputs

    arrays = [x.numpy() for x in example]
    floats = {i: arrays[i] for i, x in enumerate(tensors) if x.grad is not None}
    gradients, outputs = jax.jit(jax.grad(total, has_aux=True))(floats, arrays)
    pairs = [
        *zip(outputs, expected, strict=True),
        *((gradients[i], tensors[i].grad.to_dense()) for i in floats),
    ]
    for number, (actual, wanted) in enumerate(pairs):
        wanted = wanted.detach().numpy()
        # Sums of up to a few hundred float32 terms cancel, so errors follow the largest element.
        scale = np.abs(wanted[np.isfinite(wanted)].astype(float)).max(initial=1)
        kind = "output" if number < len(outputs) else "gradient"
        np.testing.assert_allclose(actual, wanted, rtol=1e-4, atol=1e-4 * scale, err_msg=kind)


def samples_of(info, count):
    supported = info.supported_dtypes("cpu")
    dtype = torch.float32 if torch.float32 in supported else torch.int64
    torch.manual_seed(0)
    # With gradients, PyTorch leaves out the samples whose derivative is not defined.
    requires_grad = info.supports_autograd and dtype.is_floating_point
    samples = list(info.sample_inputs("cpu", dtype, requires_grad=requires_grad))
    samples = [sample for sample in samples if not sample.kwargs.get("dropout_p")]
    chosen = np.random.default_rng(0).permutation(len(samples))[:count]
    return [samples[number] for number in chosen]


@pytest.mark.ci_cases("div.trunc_rounding", "index_put", "slice_scatter", "topk", "F.avg_pool2d")
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "name",
    [*IN_CI.split(), *(pytest.param(x, marks=pytest.mark.exhaustive) for x in OTHERS.split())],
)
def test_operator_has_the_results_and_gradients_of_pytorch(name):
    info = operators()[name]
    is_attention = name == "F.scaled_dot_product_attention"  # its `op` also sets the seed
    function = torch.nn.functional.scaled_dot_product_attention if is_attention else info.op
    samples = samples_of(info, 4 * NUM_SAMPLES if "max_pool" in name else NUM_SAMPLES)
    if name not in REFUSED:
        assert_same(Samples(function, samples))
        return
    refusals = []
    for sample in samples:
        try:
            assert_same(Samples(function, [sample]))
        except UserError as error:
            refusals.append(str(error))
    assert len(refusals) < len(samples)
    assert all(any(reason in text for reason in REFUSED[name]) for text in refusals), refusals


def test_each_rule_takes_all_arguments_of_its_schema():
    for name, rule in RULES.items():
        namespace, packet, overload = name.split(".")
        if namespace != "aten":
            continue
        schema = getattr(getattr(torch.ops.aten, packet), overload)._schema
        names = {argument.name for argument in schema.arguments} - {*PLACEMENT}
        names = {"x" if n == "self" else n + "_" if keyword.iskeyword(n) else n for n in names}
        assert {*inspect.signature(rule).parameters} - {"result", "draw"} == names, name
