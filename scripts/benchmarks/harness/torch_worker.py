"""A worker that trains `torch_gpt.GPT` with PyTorch, as nanoGPT's train.py does.

    python -m harness.torch_worker '{"compile": true, "keep_memory": false, "fused": false, ...}'

Its functions:

    load      reads the weights, tokens and batches that our side has written
    parity    returns the losses of steps from these weights on these batches
    run       measures steps on random batches of the tokens
"""

import contextlib
import json
import sys
from typing import Any

import numpy as np
import torch
from torch.nn.attention import SDPBackend, sdpa_kernel

from harness.torch_gpt import GPT, Sizes, adamw
from harness.workers import serve, timed
from research.hosts.system.cpu import keep_freed_memory


class TorchTraining:
    """A model, its optimizer and its data on the CPU."""

    def __init__(self, settings: dict[str, Any]):
        self.settings = settings
        torch.set_num_threads(settings["threads"])
        if settings["keep_memory"]:
            keep_freed_memory()
        torch.manual_seed(0)
        self.model = GPT(Sizes(**settings["sizes"]))
        self.call = torch.compile(self.model) if settings["compile"] else self.model
        self.step_number = 0

    def load(self, path: str) -> None:
        """Loads the file of `reigen_worker`."""
        with np.load(path) as arrays:
            self.parameters = {
                name.removeprefix("parameters."): arrays[name]
                for name in arrays.files
                if name.startswith("parameters.")
            }
            self.tokens = arrays["tokens"]
            self.batches = [
                (self._place(x), self._place(y))
                for x, y in zip(arrays["inputs"], arrays["targets"], strict=True)
            ]
            self.rates = arrays["learning_rates"].tolist()
        self.rows, self.context = self.batches[0][0].shape
        self._restart()

    def _restart(self) -> None:
        self.model.load(self.parameters)
        self.optimizer = adamw(self.model, self.settings, fused=self.settings["fused"])
        self.step_number = 0

    def parity(self) -> list[float]:
        """Returns the losses of the first steps on the loaded batches, each before its update."""
        losses = [
            float(self._step(*batch, rate))
            for batch, rate in zip(self.batches, self.rates, strict=True)
        ]
        self._restart()
        return losses

    def run(self, steps: int) -> tuple[list[float], list[float]]:
        """Returns wall and CPU seconds of each step, including its batch and reading its loss."""
        return timed(lambda: self._step(*self._batch(), self.rates[-1]).item(), steps)

    def _batch(self) -> tuple[torch.Tensor, torch.Tensor]:
        starts = torch.randint(len(self.tokens) - self.context, (self.rows,)).tolist()
        windows = [self.tokens[i : i + self.context + 1].astype(np.int64) for i in starts]
        inputs = torch.stack([torch.from_numpy(window[:-1]) for window in windows])
        targets = torch.stack([torch.from_numpy(window[1:]) for window in windows])
        return inputs, targets

    def _step(self, inputs: torch.Tensor, targets: torch.Tensor, rate: float) -> torch.Tensor:
        for group in self.optimizer.param_groups:
            group["lr"] = rate
        with self._precision():
            loss = self.call(inputs, targets)
        loss.backward()
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), self.settings["clip"])
        self.optimizer.step()
        self.optimizer.zero_grad(set_to_none=True)
        return loss

    @contextlib.contextmanager
    def _precision(self) -> Any:
        if self.settings["dtype"] == "float32":
            yield
            return
        # Without flash attention, this raises an error instead of running slowly.
        with (
            torch.autocast("cpu", torch.bfloat16),
            sdpa_kernel(SDPBackend.FLASH_ATTENTION),
        ):
            yield

    def _place(self, array: np.ndarray) -> torch.Tensor:
        return torch.from_numpy(array.astype(np.int64))


if __name__ == "__main__":
    training = TorchTraining(json.loads(sys.argv[1]))
    serve({"load": training.load, "parity": training.parity, "run": training.run})
