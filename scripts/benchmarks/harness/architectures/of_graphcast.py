"""GraphCast's graph network, on a random graph with the size of its mesh for 1°."""

import jax
import jax.numpy as jnp
import numpy as np
from graphcast import typed_graph
from graphcast.deep_typed_graph_net import DeepTypedGraphNet

from harness.architectures.of_haiku import transformed
from harness.architectures.problem import Input, Problem, squared_error
from research import Tree


def mesh(is_small: bool) -> Problem:
    """Predicts the next state of each node. As in GraphCast, arrays are [nodes, batch, width]."""
    nodes, edges, width, steps = (6, 20, 16, 3) if is_small else (10_242, 81_900, 512, 16)
    variables = 5 if is_small else 83
    random = np.random.default_rng(0)
    indices = typed_graph.EdgesIndices(*random.integers(0, nodes, (2, edges), np.int32))
    geometry = random.standard_normal((edges, 1, 4), np.float32)

    def loss(batch: Tree) -> jax.Array:
        of_edges = jnp.broadcast_to(geometry, (edges, len(batch["state"]), 4))
        key = typed_graph.EdgeSetKey("mesh", ("nodes", "nodes"))
        graph = typed_graph.TypedGraph(
            context=typed_graph.Context(np.array([1]), ()),
            nodes={"nodes": typed_graph.NodeSet(np.array([nodes]), batch["state"].swapaxes(0, 1))},
            edges={key: typed_graph.EdgeSet(np.array([edges]), indices, of_edges)},
        )
        model = DeepTypedGraphNet(
            node_latent_size={"nodes": width},
            edge_latent_size={"mesh": width},
            node_output_size={"nodes": variables},
            mlp_hidden_size=width,
            mlp_num_hidden_layers=1,
            num_message_passing_steps=steps,
            activation="swish",
        )
        return squared_error(model(graph).nodes["nodes"].features.swapaxes(0, 1), batch["next"])

    state = Input((nodes, variables))
    return transformed(loss, {"state": state, "next": state}, rows=1)
