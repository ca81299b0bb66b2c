"""Finds the size and the step time of a configured model, without ever allocating a large one."""

from __future__ import annotations

import math
import time
from dataclasses import replace

import numpy as np
import torch
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

from hpctrain.analysis.plan.forecast import CPU_FLOPS, GPU_FLOPS
from hpctrain.analysis.plan.inputs import Inputs
from hpctrain.builders.models import build_module
from hpctrain.config.loader import LoadedConfig
from hpctrain.config.run_config import Run
from hpctrain.data.loading.nested_batch import NestedBatch
from hpctrain.data.spec import DataSets, Spec
from hpctrain.errors import HpctrainError, UsageError
from hpctrain.models import CustomModel
from hpctrain.models.hugging_face import has_kv_cache, list_new_parameters
from hpctrain.models.lora import add_lora
from hpctrain.models.loss import per_sample_loss
from hpctrain.models.named_data import pass_items_by_name
from hpctrain.models.pretrained import load_pretrained_model
from hpctrain.trainer import trainer_builder as builder
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.threads import RankError, run_threads

_MAX_TIMED_PARAMETERS = 20_000_000
_MAX_TIMED_SAMPLES = 256
_MAX_STEPS = 12
_MAX_SECONDS = 3.0


def probe_model(inputs: Inputs, loaded: LoadedConfig, *, counts_epochs: bool) -> None:
    """Offer `inputs` the parameter count, the step time and the length of a configured run.

    The model is built on meta tensors. A small one for CPUs is then trained for a few steps; for
    all others, the operations of a step are counted.

    Raises:
        UsageError: The model cannot be built or run on meta tensors.
        HpctrainError: The data or the model is invalid, as in a real run.
    """
    run = loaded.run
    ranks = inputs.values.get("ranks_per_node", 1)
    has_gpus = inputs.values.get("has_gpus", False)
    batch = run.batch.batch_global

    def probe(comm: Communicator) -> None:
        data = builder.load_data(run, comm)
        try:
            if counts_epochs:
                steps = (run.train.epochs or 1) * math.ceil(len(data.train) / batch)
                inputs.offer("configured", steps=steps)
            if inputs.values.keys() >= {"parameters", "step_s"}:
                return
            module = _build_on_meta_tensors(run, data.spec)
            pass_items_by_name(module, data)
            size = sum(2 * p.numel() if p.is_complex() else p.numel() for p in module.parameters())
            if run.lora and "parameters" not in inputs.values:
                frozen = [p for p in module.parameters() if not p.requires_grad]
                inputs.offer("counted", parameters=size - sum(p.numel() for p in frozen))
                inputs.offer("counted", frozen_bytes=sum(p.nbytes for p in frozen))
            inputs.offer("counted", parameters=size)
            if run.lora:
                module.float()  # as its inputs are
            if "step_s" not in inputs.values and (has_gpus or size > _MAX_TIMED_PARAMETERS):
                speed = GPU_FLOPS if has_gpus else CPU_FLOPS
                step_s = _count_operations(module, data) * batch / (ranks * speed)
                inputs.offer(f"assumed: {speed / 1e12:g} TFLOP/s per rank", step_s=step_s or None)
                return
        except HpctrainError:
            raise
        except Exception as error:  # the user's model may raise anything
            raise UsageError(
                f"the model cannot be examined without allocating it ({str(error)[:200]}); "
                "give --parameters and --step-time"
            ) from error
        finally:
            data.close()
        if "step_s" not in inputs.values:
            share = min(math.ceil(batch / ranks), _MAX_TIMED_SAMPLES)
            step_s = _time_step(loaded, comm, share) * batch / (ranks * share)
            inputs.offer("measured on this machine", step_s=step_s)

    try:
        run_threads(1, probe)
    except RankError as error:
        raise error.__cause__ or error from None


def _build_on_meta_tensors(run: Run, spec: Spec) -> nn.Module:
    if not run.lora:
        with torch.device("meta"):
            return build_module(run.model, spec)
    assert isinstance(run.model, CustomModel)
    # `from_pretrained` refuses meta tensors, but it only maps its files into memory.
    model = load_pretrained_model(run.model, spec)
    new_parameters = list_new_parameters(model)
    dtype = torch.bfloat16 if model.dtype == torch.bfloat16 else torch.float32
    model.to("meta").to(dtype).tie_weights()  # the move has untied them
    wrapped = add_lora(model, run.lora, run.model.kind, new_parameters, is_altered=True)
    module: nn.Module = wrapped.to("meta")
    return module


def _count_operations(module: nn.Module, data: DataSets) -> float:
    """Return the floating-point operations of the forward and backward pass, per sample."""
    indices = np.zeros(2, np.int64)
    inputs, targets = (part.to("meta") for part in data.train.batch(indices, 0))
    if data.spec.by_name and isinstance(inputs, NestedBatch):
        # Transformers reads a mask's values, which meta tensors lack. Without a mask or a cache,
        # it reads those of the positions instead.
        inputs.tree.pop("attention_mask", None)
        if has_kv_cache(module):
            inputs.tree["use_cache"] = True
    with FlopCounterMode(display=False) as counter:
        per_sample_loss(module, data.spec, inputs, targets)
    # The backward pass takes about twice the operations of the forward pass, or the same number
    # if a frozen base needs no gradients.
    passes = 2 if hasattr(module, "peft_config") else 3
    return passes * float(counter.get_total_flops()) / len(indices)


def _time_step(loaded: LoadedConfig, comm: Communicator, batch: int) -> float:
    """Return the seconds of the fastest of a few throwaway steps, on one rank and one thread."""
    run = loaded.run
    train = {"device": "cpu", "precision": "float32", "threads": run.train.threads or 1}
    sections = {
        "batch": run.batch.starting_with(batch),
        "train": run.train.model_copy(update=train),
        "record": run.record.model_copy(update={"progress": "none"}),
    }
    local = replace(loaded, run=run.model_copy(update=sections))
    options = builder.TrainCommandOptions(dry_run=True)
    times: list[float] = []
    with builder.build_or_resume_trainer(local, builder.ProcessGroupInfo(comm), options) as trainer:
        while len(times) < 2 or (len(times) < _MAX_STEPS and sum(times) < _MAX_SECONDS):
            began_s = time.perf_counter()
            gain = trainer.choose_next_batch_size().gain
            samples = trainer.ctx.loader.next_batch(batch)
            trainer.step_runner.run_step(samples, trainer.learning_rate(samples, gain), began_s)
            times.append((time.perf_counter() - began_s) * batch / samples.batch_global)
    return min(times)
