"""Reinforcement learning of a language model with GRPO: `generate`, `jit` and `open_run`.

    python scripts/examples/grpo.py

GRPO (Shao et al. 2024, arXiv:2402.03300) samples a group of answers to each prompt, and makes those
more likely whose reward is above the group's mean. Here, DistilGPT-2 (a download of 340 MB) learns
to say who has received a gift, and to end its sentence there. On a CPU, it took a minute. It ends
with the mean reward, from 0 to 1, on names that it has not trained on:

    reward before: 0.133
    reward after: 1.000
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from transformers import AutoTokenizer

import research

NAMES = ["Ann", "Bob", "Carl", "Dave", "Emma", "Fred", "Grace", "Henry", "Jane", "Kate", "Luke"]
TEST_NAMES = ["Mary", "Nick", "Paul", "Rose", "Sam", "Tom"]
GIFTS = ["ball", "book", "car", "hat", "key", "ring"]
PROMPTS, ANSWERS = 4, 8  # in a step, and to each prompt
NEW_TOKENS, CONTEXT = 3, 16
BETA = 0.02  # weight of the KL divergence from the pretrained model


def draw_task(names, generator):
    """Returns a prompt and its solution."""
    giver, receiver = generator.choice(names, 2, replace=False)
    prompt = f"{giver} gave the {generator.choice(GIFTS)} to {receiver}. Now it belongs to"
    return prompt, f" {receiver}"


def reward_of(answer, solution):
    """Gives half a point for the right name, and the other half if the sentence ends there."""
    return 0.5 * answer.startswith(solution) + 0.5 * (answer == f"{solution}.")


def rollout(model, tokenizer, tasks, key):
    """Returns the texts [prompts · answers, context], their answers' mask, and their rewards."""
    prompts = [tokenizer.encode(prompt) for prompt, _ in tasks]
    stops = tokenizer.encode(".")
    new = research.generate(model, prompts, NEW_TOKENS, key=key, stop_tokens=stops, answers=ANSWERS)
    tokens = np.zeros((len(new.tokens), CONTEXT), np.int32)
    is_answer = np.zeros(tokens.shape, bool)
    rewards = np.zeros(len(tokens), np.float32)
    for row, length in enumerate(new.lengths):
        prompt = prompts[row // ANSWERS]
        answer = new.tokens[row, :length]
        end = len(prompt) + length
        tokens[row, :end] = [*prompt, *answer]
        is_answer[row, len(prompt) : end] = True
        _, solution = tasks[row // ANSWERS]
        rewards[row] = reward_of(tokenizer.decode(answer), solution)
    return tokens, is_answer, rewards


def advantages_of(rewards):
    """Standardizes the rewards within each group."""
    groups = rewards.reshape(-1, ANSWERS)
    centered = groups - groups.mean(1, keepdims=True)
    return (centered / (groups.std(1, keepdims=True) + 1e-4)).ravel()


def log_probabilities(model, tokens):
    """Returns those of all tokens but the first, [texts, context - 1]."""
    return -optax.softmax_cross_entropy_with_integer_labels(model(tokens[:, :-1]), tokens[:, 1:])


@research.jit(donate_argnums=(0, 1))
def train_step(model, optimizer, tokens, is_answer, advantages):
    """Makes one update, in which every token of an answer has the same weight."""
    counts = is_answer[:, 1:]

    def loss(model):
        policy = log_probabilities(model, tokens)
        reference = log_probabilities(research.without_adapter(model), tokens)
        divergence = jnp.exp(reference - policy) - (reference - policy) - 1
        # Each rollout serves one update, so the paper's ratio is 1, and its clipping never acts.
        losses = -advantages[:, None] * policy + BETA * divergence
        return jnp.where(counts, losses, 0).sum() / counts.sum()

    value, gradients = research.value_and_grad(loss)(model)
    optimizer.update(model, gradients)
    return value


def main(name="distilbert/distilgpt2", text="python_stdlib", steps=10):
    """Trains a model of the Hub or in a folder, or continues its run."""
    # A run without steps loads the weights, and learns nothing from its `text`. A fine-tuned run
    # can take its place.
    start = research.Experiment(
        model=research.HuggingFace(name),
        adapter=research.LoRA(rank=4),
        data=research.TextConfig(source=text, context=CONTEXT, batch=8),
        run=research.RunConfig(steps=0, evaluate_batches=1),
    )
    base = research.train(start, name="grpo_base", if_exists="resume")
    model = base.module  # only its adapter is an `nnx.Param`
    optimizer = nnx.Optimizer(model, optax.adam(1e-3), wrt=nnx.Param)
    tokenizer = AutoTokenizer.from_pretrained(name)

    def test_reward():
        generator = np.random.default_rng(1)
        tasks = [draw_task(TEST_NAMES, generator) for _ in range(4 * PROMPTS)]
        *_, rewards = rollout(model, tokenizer, tasks, jax.random.key(1))
        return rewards.mean()

    print(f"reward before: {test_reward():.3f}")
    generator = np.random.default_rng(0)
    with research.open_run("runs/grpo", steps, data=generator, log_every=1) as run:
        # This view shares the model's variables. Checkpoints thus leave out the frozen weights.
        state = run.restore_or(lambda: (nnx.state(model, nnx.Param), optimizer))
        for step in run:
            tasks = [draw_task(NAMES, generator) for _ in range(PROMPTS)]
            key = jax.random.fold_in(jax.random.key(0), step)
            tokens, is_answer, rewards = rollout(model, tokenizer, tasks, key)
            value = train_step(model, optimizer, tokens, is_answer, advantages_of(rewards))
            run.record(state, loss=value, reward=rewards.mean())

    research.export(base, "runs/grpo_model", module=model)  # `transformers` reads this folder
    print(f"reward after: {test_reward():.3f}")


if __name__ == "__main__":
    main()
