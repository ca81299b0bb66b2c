"""Compare a synchronization method with dense training at equal samples, on replicas as threads.

    python -m benchmarks.convergence.many_replicas run gpt ortholoco --replicas 32 [--set KEY=VALUE]
    python -m benchmarks.convergence.many_replicas table

Each replica is a node of one rank, and dense runs use a single rank. `run` appends its result to
benchmarks/results/many_replicas.jsonl. Bytes are those that the rounds send, without evaluations.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.faults.harness.runner import describe_checkout
from hpctrain.compress.int4.fused import NumbaInt4Codec
from hpctrain.config.loader import load_config
from hpctrain.data.sources import text
from hpctrain.data.spec import DataSets
from hpctrain.research.sync.qsparse import auto_outer_lr
from hpctrain.sync.rule import TrainingStepInfo
from hpctrain.sync.rule_chain import NamedSyncRule
from hpctrain.trainer import trainer_builder as builder
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import run_threads
from tests.support.recorded import lines

ROOT = Path(__file__).resolve().parents[2]
LOG = ROOT / "benchmarks/results/many_replicas.jsonl"
_GPT = (
    "model.n_layer=2", "model.n_head=2", "model.d_model=64", "data.context=32", "lr.base=0.01",
    "data.limit_test=2000", "optimizer.betas=[0.9,0.99]", "evaluate.batch=250",
)  # fmt: skip
TASKS = {
    "gpt": ("gpt-dense", *_GPT, "batch.batch_global=128", "lr.warmup_samples=7680",
            "train.samples=102400"),
    "gpt-8k": ("gpt-dense", *_GPT, "batch.batch_global=256", "lr.warmup_samples=12800",
               "train.samples=128000"),
    "gpt-1k": ("gpt-dense", "data.train=text/tinyshakespeare.txt", 'data.test=""',
               "model.n_layer=2", "train.samples=14400"),
    "cnn": ("fashion-cnn", "model.channels=[16,32]", "train.epochs=2"),
    "unet": ("digits", 'data={kind="arrays", inputs="f.npy", targets="u.npy", root="FOLDER"}',
             f'model={{kind="{__spec__.name}:UNet"}}', 'optimizer={kind="adamw"}',
             'lr={base=0.003, schedule="cosine"}', "batch={batch_global=32}", "train={epochs=24}"),
    "distilgpt2": ("shakespeare-distilgpt2", "data.context=64", "batch.batch_global=4",
                   "batch.micro_batch=2", "lr.warmup_epochs=0.004", "train={steps=64}",
                   "data.limit_test=64"),
}  # fmt: skip
"""For each task, a file in configs/ and the keys that differ from it."""
METHODS = {
    "dense": [],
    "muon": ['optimizer.group=[{kind="muon", match=["*.qkv.*", "*_out.*", "*.mlp_in.*"]}]'],
    "ortholoco": ['sync=[{kind="ortholoco"}]'],
    "ortholoco-fixed": ['sync=[{kind="ortholoco", rule="fixed"}]'],
    "sparseloco": ['sync=[{kind="sparseloco"}]'],
    "sparseloco-0.6": ['sync=[{kind="sparseloco"}]'],  # 0.6 of the automatic outer learning rate
    "int4": ["exchange.wire_dtype=int4"],
}


class UNet(nn.Module):
    """A U-Net of 79,000 parameters for periodic 16 x 16 fields, with the relative L2 error."""

    def __init__(self, spec: object) -> None:
        super().__init__()
        shapes = (1, 8, 1), (8, 32, 2), (32, 64, 2), (64, 64, 1), (64, 32, 1), (32, 8, 1), (8, 1, 1)
        self.layers = nn.ModuleList(
            nn.Conv2d(a, b, 3, stride, 1, padding_mode="circular") for a, b, stride in shapes
        )

    def forward(self, x: Tensor) -> Tensor:
        skips = []
        for index, layer in enumerate(self.layers[:-1]):
            x = functional.gelu(layer(x))
            if index < 2:
                skips.append(x)
            elif index > 3:
                x = skips.pop() + functional.interpolate(x, scale_factor=2)
        return self.layers[-1](x)

    def per_sample_loss(self, inputs: Tensor, targets: Tensor) -> Tensor:
        return (self(inputs) - targets).flatten(1).norm(dim=1) / targets.flatten(1).norm(dim=1)


def write_poisson_fields(folder: Path) -> None:
    """Write 1,280 random sources f, and the solutions u of a screened Poisson equation."""
    k = np.fft.fftfreq(16, 1 / 16)
    k2 = k[:, None] ** 2 + k**2
    spectrum = np.fft.fft2(np.random.default_rng(0).normal(size=(1280, 1, 16, 16))) / (1 + k2 / 9)
    np.save(folder / "f.npy", 3 * np.fft.ifft2(spectrum).real)
    np.save(folder / "u.npy", 6 * np.fft.ifft2(spectrum / (1 + k2 / 4)).real)


def train(task: str, method: str, replicas: int, settings: list[str]) -> dict[str, Any]:
    """Return the final validation metrics, and the nodes' bytes per parameter and step."""
    sent, run_round = np.zeros(replicas), NamedSyncRule.run_round
    corpus: list[DataSets] = []
    load_text = text.load_text_dataset

    def counted_round(named: NamedSyncRule, at: TrainingStepInfo) -> None:
        members = named.rule.members
        sent[members.rank] -= members.inside.ledger.bytes_sent_inter
        run_round(named, at)
        sent[members.rank] += members.inside.ledger.bytes_sent_inter

    def load_once(*args: Any) -> DataSets:
        """Load the text on the first node only, which takes several seconds."""
        if not corpus:
            corpus.append(replace(load_text(*args), windows=()))
        return corpus[0]

    def body(comm: Communicator) -> int:
        options = builder.TrainCommandOptions(out=Path(folder, "run"))
        world = builder.ProcessGroupInfo(comm)
        with builder.build_or_resume_trainer(loaded, world, options) as trainer:
            trainer.train()
            return trainer.ctx.flat.n_params * trainer.ctx.clock.step

    name, *keys = TASKS[task]
    gain = 0.6 if method == "sparseloco-0.6" else 1.0
    quiet = ["record.progress=none", "evaluate.every_steps=1000000", "evaluate.every_epochs=0"]
    quiet += ["checkpoint={at_end=false, every_steps=1000000}", "watchdog.warn_s=1000"]
    with (
        tempfile.TemporaryDirectory() as folder,
        patch.object(NamedSyncRule, "run_round", counted_round),
        patch(
            "hpctrain.research.sync.qsparse.auto_outer_lr",
            lambda *args: gain * auto_outer_lr(*args),
        ),
        patch.object(text, "load_text_dataset", load_once),
        # The same bits as the default for small models, and faster for many small slices.
        patch("hpctrain.sync.average.choose_int4_codec", lambda *_, **__: NumbaInt4Codec()),
    ):
        write_poisson_fields(Path(folder))
        keys = [key.replace("FOLDER", folder) for key in keys]
        loaded = load_config(
            ROOT / f"configs/{name}.toml", keys + quiet + METHODS[method] + settings
        )
        sent /= run_threads(replicas, body, node_of=range(replicas), only_waits=True)[0]
        final = lines(Path(folder, "run"), "eval")[-1]
    result = {key: final.get(key) for key in ("loss", "accuracy")}
    return result | {"bytes": sent.mean(), "busiest": sent.max()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("table")
    run = commands.add_parser("run")
    run.add_argument("task", choices=TASKS)
    run.add_argument("method", choices=METHODS)
    run.add_argument("--replicas", type=int, default=1)
    run.add_argument("--set", action="append", default=[], dest="settings")
    arguments = vars(parser.parse_args())
    if arguments.pop("command") == "run":
        torch.set_flush_denormal(True)
        line = json.dumps(arguments | describe_checkout() | train(**arguments))
        rounded = json.loads(line, parse_float=lambda x: round(float(x), 4))
        with LOG.open("a") as log:
            print(json.dumps(rounded), file=log)
        print(rounded)
    else:
        print(*sorted(LOG.read_text().splitlines()), sep="\n")


if __name__ == "__main__":
    main()
