"""Models that draw random numbers in training and in evaluation, and their losses."""

import jax.numpy as jnp
from flax import nnx


class VAE(nnx.Module):
    """Gets its random numbers as an argument, and returns a scalar beside its reconstruction."""

    def __init__(self, shape, outputs, rngs):
        self.encoder, self.decoder = (
            nnx.Linear(*shape, 4, rngs=rngs),
            nnx.Linear(2, *shape, rngs=rngs),
        )

    def __call__(self, x, rngs):
        mean, log_variance = jnp.split(self.encoder(x), 2, axis=-1)
        z = mean + jnp.exp(log_variance / 2) * rngs.normal(mean.shape)
        divergence = jnp.mean(mean**2 + jnp.exp(log_variance) - 1 - log_variance) / 2
        return self.decoder(z), divergence


def elbo(outputs, batch):
    reconstruction, divergence = outputs
    count = len(reconstruction)
    return jnp.sum((reconstruction - batch["targets"]) ** 2) + count * divergence, count, {}


class Diffusion(nnx.Module):
    """Keeps two random streams, and a constant schedule. Returns its prediction and the noise."""

    def __init__(self, shape, outputs, rngs):
        self.random = nnx.Rngs(time=1, noise=2)
        self.kept = nnx.Variable(jnp.cumprod(1 - jnp.linspace(0.01, 0.3, 10)))
        self.net = nnx.Linear(shape[0] + 1, *shape, rngs=rngs)

    def __call__(self, x):
        kept = self.kept[...][self.random.time.randint((len(x), 1), 0, 10)]
        noise = self.random.noise.normal(x.shape)
        noisy = jnp.sqrt(kept) * x + jnp.sqrt(1 - kept) * noise
        return {"predicted": self.net(jnp.concatenate([noisy, kept], 1)), "noise": noise}


def denoising(outputs, batch):
    errors = (outputs["predicted"] - outputs["noise"]) ** 2
    return errors.sum(), errors.size, {}
