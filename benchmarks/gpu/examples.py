"""Time a step of the shipped examples beside a tuned plain loop and Transformers' Trainer.

hpctrain runs an example with its default precision. The others use bfloat16, fused AdamW and no
key-value cache, and get their texts already tokenized and padded. The plain loop of images uses
channels-last, cuDNN's autotuning and a DataLoader on all cores. The hub is offline for all.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, RandomSampler

from benchmarks.gpu.bench import GpuBenchmark, Tree
from benchmarks.gpu.example_inputs import TEXT_EXAMPLES, Size, write_example
from benchmarks.gpu.speed import measure_time_and_memory
from hpctrain.config.loader import load_config_from_dict
from hpctrain.data.loading.nested_batch import NestedBatch
from hpctrain.models.hugging_face import avoid_hub_kernels
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions, load_data
from hpctrain.transport.communicator import Communicator

Batch = dict[str, Tensor]
STEPS = 96
"""The first third of them warms up. The last sixth is not timed either."""


def time_example(name: str, bench: GpuBenchmark) -> None:
    """Record the time and the peak memory of an example's step in each way of training it."""
    if missing := [package for package in ("transformers", "peft") if not find_spec(package)]:
        bench.record_result("", None, f"not timed: it needs {', '.join(missing)}")
        return
    tiny = bench.options.tiny
    with patch("huggingface_hub.constants.HF_HUB_OFFLINE", True):
        tree = write_example(name, bench.folder, Size(6 if tiny else STEPS, tiny=tiny))
        ms, peak = measure_time_and_memory(bench, partial(_time_hpctrain_ms, bench, tree))
        bench.record_result("hpctrain", [ms, peak], f"{ms:.2f} ms, {1e-9 * peak:.1f} GB at most")
        peers: dict[str, Callable[..., None]] = {"plain loop": train_plainly}
        if name in TEXT_EXAMPLES:
            batches: Iterable[Batch] = read_text_batches(tree, bench.comm)
            peers["Trainer"] = _train_with_trainer
        else:
            batches = _load_photos(tree, bench.options.device)
        for peer, train in peers.items():
            timer = partial(_time_peer_ms, bench, train, tree, batches)
            peer_ms, peer_peak = measure_time_and_memory(bench, timer)
            text = f"{peer_ms:.2f} ms, {1e-9 * peer_peak:.1f} GB at most"
            text += f"; hpctrain takes {ms / peer_ms:.3f} of that time"
            bench.record_result(peer, [peer_ms, peer_peak], text)


def _time_hpctrain_ms(bench: GpuBenchmark, tree: Tree) -> float:
    steps = tree["train"]["steps"]
    tree = tree | {"record": tree["record"] | {"every_steps": steps // 6}}
    if bench.options.tiny:
        tree["train"] = tree["train"] | {"device": "cpu"}
    out = bench.folder / "run"
    options = TrainCommandOptions(out=out)
    run_training(ProcessGroupInfo(bench.comm), load_config_from_dict(tree), options)
    rows = map(json.loads, (out / "metrics.jsonl").read_text().splitlines())
    return _mean_step_ms({r["step"]: r["time_s"] for r in rows if r["kind"] == "step"}, steps)


def _time_peer_ms(
    bench: GpuBenchmark, train: Callable[..., None], tree: Tree, batches: Iterable[Batch]
) -> float:
    steps = tree["train"]["steps"]
    ends_s = {}

    def end_step(step: int) -> None:
        if step in _find_timed_bounds(steps):
            bench.synchronize()
            ends_s[step] = time.perf_counter()

    train(tree, batches, bench.options.device, end_step)
    return _mean_step_ms(ends_s, steps)


def _find_timed_bounds(steps: int) -> tuple[int, int]:
    return steps // 3, 5 * steps // 6


def _mean_step_ms(ends_s: dict[int, float], steps: int) -> float:
    first, last = _find_timed_bounds(steps)
    return 1e3 * (ends_s[last] - ends_s[first]) / (last - first)


def _count_micro_batches(tree: Tree) -> int:
    size: int = tree["batch"]["batch_global"]
    return size // int(tree["batch"].get("micro_batch", size))


def read_text_batches(tree: Tree, comm: Communicator) -> list[Batch]:
    """Return the micro-batches of all steps, as the arguments of a model that computes its loss."""
    data = load_data(load_config_from_dict(tree).run, comm)
    steps = tree["train"]["steps"]
    indices = np.arange(steps * tree["batch"]["batch_global"])
    batches = []
    for part in np.split(indices, steps * _count_micro_batches(tree)):
        inputs, _ = data.train.batch(part, 0)
        is_named = isinstance(inputs, NestedBatch)
        named: Any = inputs.tree if is_named else {"input_ids": inputs, "labels": inputs}
        batches.append(named)
    data.close()
    return batches


class _Photos(Dataset[Batch]):
    """Decodes, crops and normalizes the files of an image folder."""

    def __init__(self, folder: str, side: int) -> None:
        self._files = sorted(Path(folder).glob("*/*.jpg"))
        self._side = side

    def __len__(self) -> int:
        return len(self._files)

    def __getitem__(self, index: int) -> Batch:
        from PIL import Image

        file = self._files[index]
        with Image.open(file) as image:
            crop = image.crop((90, 40, 410, 335))  # a random crop's mean area
        resized = crop.resize((self._side, self._side), Image.Resampling.BILINEAR)
        pixels_CHW = torch.from_numpy(np.array(resized)).permute(2, 0, 1) / 255
        return {"pixel_values": pixels_CHW, "labels": torch.tensor(int(file.parent.name))}


def _load_photos(tree: Tree, device: str) -> Iterable[Batch]:
    photos = _Photos(tree["data"]["train"], tree["data"]["side"])
    size = tree["batch"]["batch_global"]
    sampler = RandomSampler(photos, num_samples=size * tree["train"]["steps"])
    workers = tree["data"].get("workers", len(os.sched_getaffinity(0)) - 1)
    pins = device == "cuda"
    return DataLoader(photos, size, sampler=sampler, num_workers=workers, pin_memory=pins)


def _load_model(tree: Tree) -> Any:
    import peft
    import transformers

    auto_class = tree["model"]["kind"].removeprefix("transformers:").partition(".")[0]
    model = getattr(transformers, auto_class).from_pretrained(**tree["model"]["args"])
    avoid_hub_kernels(model)
    model.config.use_cache = False
    if "lora" in tree:
        model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", **tree["lora"]))
    return model.train()


def train_plainly(
    tree: Tree, batches: Iterable[Batch], device: str, end_step: Callable[[int], None]
) -> None:
    """Train an example's model in a loop that never reads its loss; `end_step` counts from 1."""
    model = _load_model(tree).to(device, memory_format=torch.channels_last)
    parameters = [p for p in model.parameters() if p.requires_grad]
    optimizer = torch.optim.AdamW(parameters, tree["lr"]["base"], fused=True)
    n_micro_batches = _count_micro_batches(tree)
    on_gpu = device == "cuda"
    if on_gpu and isinstance(batches, list):
        batches = [{name: t.pin_memory() for name, t in batch.items()} for batch in batches]
    autotuned = torch.backends.cudnn.benchmark
    torch.backends.cudnn.benchmark = True
    for number, batch in enumerate(batches, start=1):
        batch = {name: tensor.to(device, non_blocking=True) for name, tensor in batch.items()}
        with torch.autocast(device, torch.bfloat16, enabled=on_gpu):
            loss = model(**batch).loss
        (loss / n_micro_batches).backward()
        if number % n_micro_batches:
            continue
        if clip_norm := tree["optimizer"].get("clip_norm"):
            torch.nn.utils.clip_grad_norm_(parameters, clip_norm)
        optimizer.step()
        optimizer.zero_grad()
        end_step(number // n_micro_batches)
    torch.backends.cudnn.benchmark = autotuned


def _train_with_trainer(
    tree: Tree, batches: Sequence[Batch], device: str, end_step: Callable[[int], None]
) -> None:
    import transformers

    class EndStep(transformers.TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            end_step(state.global_step)

    # Accelerate would take the MPI rank for a distributed job, and leaves variables behind.
    alone = {k: v for k, v in os.environ.items() if not k.startswith(("OMPI_", "PMI", "MPI_"))}
    with patch.dict(os.environ, alone, clear=True):
        arguments = transformers.TrainingArguments(
            str(Path(tree["data"]["train"]).parent / "trainer"),
            max_steps=tree["train"]["steps"],
            per_device_train_batch_size=1,  # each item is a whole micro-batch
            gradient_accumulation_steps=_count_micro_batches(tree),
            learning_rate=tree["lr"]["base"],
            bf16=device == "cuda",
            use_cpu=device == "cpu",
            remove_unused_columns=False,
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
        )
        arguments._n_gpu = min(arguments.n_gpu, 1)  # it would otherwise use all with DataParallel
        model = _load_model(tree)
        trainer = transformers.Trainer(model, arguments, lambda items: items[0], batches)
        trainer.add_callback(EndStep())
        trainer.train()
