"""Whether this machine and this torch round as those did that made the kept runs.

Processors choose other kernels for other shapes, so a small training that rounds alike is no proof:
the processor has to be the same as well.
"""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.torch import load_file
from torch.nn import functional as F


def fingerprint() -> str:
    """A hash of what a small training in plain torch gives, in both number formats."""
    digest = hashlib.sha256()
    for dtype in (torch.float32, torch.float64):
        numbers = np.random.default_rng(0).standard_normal(20_000)
        values = torch.from_numpy(numbers).to(dtype)
        images, kernel = values[:1536].view(24, 1, 8, 8), values[1600:1672].view(8, 1, 3, 3)
        wide, out = values[2000:7120].view(10, 512), values[9000:9100].view(10, 10)
        weights = [weight.clone().requires_grad_() for weight in (kernel, wide, out)]
        targets = torch.arange(24) % 10
        for _ in range(20):
            hidden = F.relu(F.conv2d(images, weights[0], padding=1)).flatten(1)
            loss = F.cross_entropy(F.relu(hidden @ weights[1].T) @ weights[2].T, targets)
            gradients = torch.autograd.grad(loss, weights)
            for weight, gradient in zip(weights, gradients, strict=True):
                weight.data -= 0.01 * gradient
            digest.update(loss.detach().numpy().tobytes())
        array = values.numpy()
        digest.update(np.array([values @ values, values.norm(), array @ array, array.sum()]))
    return digest.hexdigest()


def processor() -> str:
    """The processor's name, family and model, as Linux tells them."""
    lines = Path("/proc/cpuinfo").read_text().split("\n\n")[0].splitlines()
    names = ("vendor_id", "cpu family", "model", "model name", "stepping")
    found = {name.strip(): value.strip() for name, _, value in (x.partition(":") for x in lines)}
    return ", ".join(found.get(name, "") for name in names)


def rounds_alike(expected: dict[str, Any]) -> bool:
    """Whether results are to be those of `expected.json` to the last bit."""
    return (expected["arithmetic"], expected.get("processor")) == (fingerprint(), processor())


def hash_weights(run: Path) -> str:
    """A hash of the tensors in the model file of a complete run."""
    digest = hashlib.sha256()
    for name, tensor in sorted(load_file(run / "model.safetensors").items()):
        digest.update(name.encode())
        digest.update(tensor.flatten().view(torch.uint8).numpy().tobytes())
    return digest.hexdigest()
