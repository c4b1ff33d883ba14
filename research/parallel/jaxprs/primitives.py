"""The kinds of JAX's primitives, by their names.

A pass lists the kinds that it understands, and treats every other primitive as unknown.
"""

# Primitives with bodies ---------------------------------------------------------------------------

PLAIN_CALLS = "jit", "closed_call"
"""Calls that mean no more than their body, so that its equations can take their place."""
CALLS = *PLAIN_CALLS, "remat2"
"""Primitives that run their body once, on their own operands, and have its derivative."""
CUSTOM = "custom_jvp_call", "custom_vjp_call"
"""Calls with a custom derivative. Their body does not tell what the backward pass does."""
OTHER_CALLS = "call", "compute_on", "eval_jaxpr", "fused_call", "xla_metadata_call"
"""Rare calls, most of which tell XLA how to run their body. No pass changes them."""
LOOPS = "scan", "while"
CONTROL_FLOW = *LOOPS, "cond"
WITH_BODIES = *CALLS, *CUSTOM, *CONTROL_FLOW
"""Primitives whose bodies see whole arrays. That of a `shard_map` sees one device's shard."""
ALL_CALLS = *WITH_BODIES, *OTHER_CALLS, "shard_map"

# Arithmetic ---------------------------------------------------------------------------------------

MATMULS = "dot_general", "ragged_dot_general", "conv_general_dilated"
ELEMENTWISE = frozenset(
    """abs acos acosh acospi add add_any and asin asinh asinpi atan atan2 atan2pi atanh atanpi
    bessel_i0e bessel_i1e cbrt ceil clamp clz complex conj convert_element_type copy cos cosh cospi
    digamma div eq eq_to erf erf_inv erfc exp exp2 exp2m1 expm1 floor fma fmuladd ge gt igamma
    igamma_grad_a igammac imag integer_pow is_finite le le_to lgamma log log1p log2 log2p1 logistic
    lt lt_to max min mul mulhi name ne neg nextafter not one_minus_square or polygamma
    population_count pow pvary random_clone random_gamma_grad random_seed real
    reduce_precision regularized_incomplete_beta rem reshard round rsqrt select_n
    sharding_constraint shift_left shift_right_arithmetic shift_right_logical sign sin sinh sinpi
    sqrt square stage stop_gradient sub tan tanh tanpi threefry2x32 xor zeta""".split()  # noqa: SIM905
)
RESHAPES = "reshape", "transpose", "squeeze", "broadcast_in_dim"
"""Primitives whose result has all values of their operand, and no others."""
SLICES = "slice", "dynamic_slice", "split", "unstack"
"""Primitives whose results are contiguous parts of their first operand."""
LINEAR = (
    *RESHAPES,
    *("add", "add_any", "sub", "neg", "reduce_sum", "slice", "concatenate", "stack"),
    *("stop_gradient", "sharding_constraint"),
)
"""Primitives that are linear in all their operands together."""

# Random numbers -----------------------------------------------------------------------------------

BY_POSITION = "random_bits", "random_split"
"""Primitives that compute each entry from the key and the entry's position."""
DRAWS = *BY_POSITION, "random_gamma"
"""Primitives whose entries depend on their position in the whole array."""
RANDOM = *DRAWS, "random_fold_in", "random_poisson"
"""Primitives that consume a key."""
