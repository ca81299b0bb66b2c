"""Trains with Accelerate's or the Trainer's HSDP on 2 x 2 ranks; test_trainer_fsdp2.py launches it.

After the framework's name, each argument names a training, which saves this rank's shards.
"""

import os
import signal
import sys

import torch
from torch.utils.data import DataLoader

import hpctrain
from hpctrain.exchange import Dense, Topk
from tests.support.framework_imports import import_frameworks
from tests.trainings.trainer_fsdp2_script import Regression, allow_fsdp_on_cpus

TOPK = Topk(density=0.25, dense_below=10, hierarchy=False)
EXCHANGES = {"plain": None, "dense": Dense(), "topk": TOPK, "stopped": TOPK, "resumed": TOPK}
EPOCHS = 2
STOP_STEP = 2


def end_step(name, step):
    if name == "stopped" and step == STOP_STEP:
        signal.raise_signal(signal.SIGUSR1)


def use_trainer(name, model, samples, mesh, arguments):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from hpctrain.callbacks.transformers import track

    class Stopper(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            end_step(name, state.global_step)

    args = TrainingArguments(
        f"{name}-output",
        fsdp=True,
        fsdp_config={"version": 2},
        parallelism_config=mesh,
        use_cpu=True,
        ddp_backend="gloo",
        learning_rate=0.02,
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        save_strategy="no",
        report_to=[],
    )
    trainer = Trainer(model, args, callbacks=[Stopper()], train_dataset=samples)
    trainer.train(resume_from_checkpoint=track(trainer, **arguments))


def use_accelerate(name, model, samples, mesh, arguments):
    from accelerate import Accelerator, FullyShardedDataParallelPlugin

    accelerator = Accelerator(
        cpu=True,
        fsdp_plugin=FullyShardedDataParallelPlugin(fsdp_version=2),
        parallelism_config=mesh,
        gradient_accumulation_steps=2,
    )
    optimizer = torch.optim.AdamW(model.parameters(), 0.02)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(samples, 2))
    with hpctrain.track(model, optimizer, loader=loader, **arguments) as track:
        for _ in track.epochs(EPOCHS):
            for index, batch in enumerate(loader, start=1):
                with accelerator.accumulate(model):
                    accelerator.backward(model(**batch)["loss"])
                    if accelerator.sync_gradients:
                        accelerator.clip_grad_norm_(model.parameters(), 1.0)
                    optimizer.step()
                    optimizer.zero_grad()
                end_step(name, index / 2)


def train(framework, name):
    from accelerate import ParallelismConfig

    torch.manual_seed(0)
    samples = [{"x": x, "labels": x[:2]} for x in torch.randn(48, 6)]
    model = Regression()
    mesh = ParallelismConfig(dp_replicate_size=2, dp_shard_size=2)
    arguments = {"exchange": EXCHANGES[name], "out": name.replace("resumed", "stopped")}
    {"trainer": use_trainer, "accelerate": use_accelerate}[framework](
        name, model, samples, mesh, arguments
    )
    shards = [parameter.detach().to_local().flatten() for parameter in model.parameters()]
    torch.save(torch.cat(shards), f"{name}.{os.environ['RANK']}.pt")


if __name__ == "__main__":
    import_frameworks("transformers")
    allow_fsdp_on_cpus()
    for name in sys.argv[2:]:
        train(sys.argv[1], name)
