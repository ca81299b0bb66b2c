"""Compare the peak memory of `hpctrain train` with reused memory and with glibc's defaults.

    python -m benchmarks.speed.memory_reuse --out benchmarks/results/memory_reuse.json

One rank with one thread trains a narrow language model for 500 steps, with evaluations and
checkpoints. The batch doubles from 2 to 16 sequences, and is padded to its longest sequence. The
logits grow to 125 MiB, and glibc maps new blocks from 32 MiB on at the latest.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence

from benchmarks.speed import harness

VOCABULARY = 16_000
WIDTH = 16
MAX_LENGTH = 128
SEQUENCES = 528
"""With one epoch at each batch size, a run has 264 + 132 + 66 steps, and then 38 with 16."""
CONFIG = f"""
[data]
kind = "benchmarks.speed.memory_reuse:make_datasets"
collate = "benchmarks.speed.memory_reuse:pad"
n_outputs = {VOCABULARY}

[model]
kind = "benchmarks.speed.memory_reuse:LanguageModel"

[optimizer]
kind = "adamw"

[lr]
base = 0.001

[batch]
kind = "adabatch"
batch_global = 2
batch_max = 16
micro_batch = 16
every_epochs = 1

[train]
samples = 2192
threads = 1
device = "cpu"

[evaluate]
every_epochs = 1
batch = 16

[checkpoint]
every_steps = 120
"""


class LanguageModel(nn.Module):
    """Predicts each token from the previous one."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, WIDTH)
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.Linear(WIDTH, 1024), nn.GELU(), nn.Linear(1024, WIDTH))
            for _ in range(4)
        )
        self.head = nn.Linear(WIDTH, VOCABULARY)

    def forward(self, tokens_BT: Tensor) -> Tensor:
        hidden_BTD = self.embedding(tokens_BT)
        for block in self.blocks:
            hidden_BTD = hidden_BTD + block(hidden_BTD)
        logits_BTV: Tensor = self.head(hidden_BTD)
        return logits_BTV

    def per_sample_loss(self, tokens_BT: Tensor, targets_BT: Tensor) -> Tensor:
        logits_NV = self(tokens_BT).flatten(0, 1)
        losses_N = F.cross_entropy(logits_NV, targets_BT.flatten(), reduction="none")
        return losses_N.view_as(targets_BT).mean(1)


def make_datasets() -> tuple[list[Tensor], list[Tensor]]:
    generator = torch.Generator().manual_seed(0)
    lengths = torch.randint(8, MAX_LENGTH + 1, (SEQUENCES + 32,), generator=generator).tolist()
    sequences = [torch.randint(VOCABULARY, (n + 1,), generator=generator) for n in lengths]
    return sequences[:SEQUENCES], sequences[SEQUENCES:]


def pad(sequences: list[Tensor]) -> tuple[Tensor, Tensor]:
    tokens_BT = pad_sequence(sequences, batch_first=True)
    return tokens_BT[:, :-1], tokens_BT[:, 1:]


def measure(*, reuse: bool) -> dict[str, int]:
    """Train once, and return the peak resident memory and the costs of the whole process."""
    env = os.environ | {"HPCTRAIN_REUSE_MEMORY": str(int(reuse))}
    with tempfile.TemporaryDirectory() as folder:
        config = Path(folder, "config.toml")
        config.write_text(CONFIG)
        command = [sys.executable, "-m", "hpctrain", "train", str(config), "--out", f"{folder}/run"]
        with subprocess.Popen(command, env=env, stdout=subprocess.DEVNULL) as process:
            _, status, usage = os.wait4(process.pid, 0)
        if status:
            raise SystemExit("The training has failed.")
        steps = json.loads(Path(folder, "run/status.json").read_text())["step"]
    return {
        "steps": steps,
        "peak_mib": round(usage.ru_maxrss / 1024),
        "page_faults": usage.ru_minflt,
        "cpu_s": round(usage.ru_utime + usage.ru_stime),
    }


def main() -> None:
    parser = harness.make_parser(__doc__)
    parser.add_argument("--repetitions", type=int, default=2, help="runs with reused memory")
    args = parser.parse_args()
    record = harness.describe_setup()
    defaults = measure(reuse=False)
    print(f"defaults: {defaults}", flush=True)
    record |= {"defaults": defaults, "reuse": []}
    # The gaps in the heap differ from run to run, and so does the peak.
    for _ in range(args.repetitions):
        reuse = measure(reuse=True)
        ratio = reuse["peak_mib"] / defaults["peak_mib"]
        print(f"reuse: {reuse}, {ratio:.2f} times the peak", flush=True)
        record["reuse"].append(reuse)
        harness.write_results(args.out, record)


if __name__ == "__main__":
    main()
