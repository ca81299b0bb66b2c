"""Commands and made-up data for programs that write their own checkpoints."""

from __future__ import annotations

import json
import pickle
import re
import shutil
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from tokenizers import Tokenizer, models, pre_tokenizers

STEPS = 320
SAVE_EVERY = 40
_WORDS = 64
_BLOCK = 16


@dataclass(frozen=True)
class Program:
    """How to submit a program, and how to read its output."""

    script: str
    nodes: int
    command: str
    checkpoints: str
    resume_args: str

    def steps(self, log: str) -> list[int]:
        """Return the steps that a log reports, counted from 1."""
        if self is RUN_CLM:  # it trains for one epoch, and logs the fraction
            epochs = re.findall(r"\{'loss'.*'epoch': '?([\d.]+)'?\}", log)
            return [round(float(epoch) * STEPS) for epoch in epochs]
        return [int(step) + 1 for step in re.findall(r"iter (\d+): loss", log)]

    def final_loss(self, folder: Path, log: str) -> float:
        """Return the loss of validation (nanoGPT), all data (Lightning) or the last step."""
        if self is RUN_CLM:  # the log has only four digits
            history = json.loads((folder / "out/trainer_state.json").read_text())["log_history"]
            return float([entry["loss"] for entry in history if "loss" in entry][-1])
        label = {NANOGPT: "val loss", LIGHTNING: "final loss"}.get(self, "loss")
        return float(re.findall(rf"{label} ([\d.]+)", log)[-1])


RUN_CLM = Program(
    "run_clm.py",
    nodes=2,
    command="torchrun --nnodes 2 --nproc-per-node 1 run_clm.py --use_cpu --ddp_backend gloo "
    "--config_name tiny --tokenizer_name tiny --train_file text.txt --validation_file text.txt "
    f"--block_size {_BLOCK} --per_device_train_batch_size 4 --max_train_samples {8 * STEPS} "
    "--do_train --num_train_epochs 1 --learning_rate 3e-3 --logging_steps 1 --disable_tqdm true "
    f"--report_to none --output_dir out --save_steps {SAVE_EVERY}",
    checkpoints="out/checkpoint-*",
    resume_args="--resume_from_checkpoint {checkpoint}",
)
LIGHTNING = Program(
    "lightning_cli.py",
    nodes=2,
    command="python lightning_cli.py fit --seed_everything=1 --trainer.accelerator=cpu "
    "--trainer.strategy=ddp --trainer.num_nodes=2 --trainer.devices=1 --trainer.logger=false "
    f"--trainer.max_steps={STEPS} --trainer.enable_progress_bar=false "
    "--trainer.default_root_dir=out",
    checkpoints="out/**/*.ckpt",
    resume_args="--ckpt_path {checkpoint}",
)
NANOGPT = Program(
    "train.py",
    nodes=1,
    command="python train.py --dataset=toy --device=cpu --compile=False --dtype=float32 "
    f"--n_layer=2 --n_head=2 --n_embd=48 --block_size={_BLOCK} --gradient_accumulation_steps=1 "
    "--learning_rate=3e-3 --warmup_iters=10 --eval_iters=20 "
    f"--eval_interval={SAVE_EVERY} --max_iters={STEPS} --lr_decay_iters={STEPS}",
    checkpoints="out/ckpt.pt",
    resume_args="--init_from=resume",
)
HYDRA = Program(
    "hydra_program.py",
    nodes=2,
    command=f"torchrun hydra_program.py +steps={STEPS} +save_every={SAVE_EVERY}",
    checkpoints="outputs/*/*/*.ckpt",
    resume_args="+ckpt_path='{checkpoint}'",
)
HOROVOD = Program(
    "horovod_program.py",
    nodes=2,
    command=f"python horovod_program.py {STEPS} {SAVE_EVERY}",
    checkpoints="out/*.pt",
    resume_args="",
)


def prepare(program: Program, sources: Path, folder: Path) -> None:
    """Copy a program from `sources` into `folder` unchanged, and write its data there."""
    # A random walk, so that there is something to learn.
    tokens = np.random.default_rng(0).integers(1, 4, 50_000).cumsum() % _WORDS
    if program in (LIGHTNING, HYDRA, HOROVOD):
        shutil.copy(Path(__file__).with_name(program.script), folder)
    elif program is NANOGPT:
        for name in ("train.py", "model.py", "configurator.py"):
            shutil.copy(sources / "nanoGPT" / name, folder)
        data = folder / "data/toy"
        data.mkdir(parents=True)
        tokens[:45_000].astype(np.uint16).tofile(data / "train.bin")
        tokens[45_000:].astype(np.uint16).tofile(data / "val.bin")
        (data / "meta.pkl").write_bytes(pickle.dumps({"vocab_size": _WORDS}))
    else:
        shutil.copy(sources / program.script, folder)
        np.savetxt(folder / "text.txt", tokens.reshape(-1, 100), fmt="%d")
        _write_tiny_gpt2(folder / "tiny")


def _write_tiny_gpt2(folder: Path) -> None:
    """Write the configuration of a one-layer GPT-2, and a tokenizer whose words are numbers."""
    folder.mkdir()
    tokenizer = Tokenizer(models.WordLevel({str(word): word for word in range(_WORDS)}, "0"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text('{"tokenizer_class": "PreTrainedTokenizerFast"}')
    config = {"model_type": "gpt2", "n_layer": 1, "n_head": 2, "n_embd": 32, "vocab_size": _WORDS}
    config |= {"n_positions": _BLOCK, "bos_token_id": 0, "eos_token_id": 0}
    (folder / "config.json").write_text(json.dumps(config))
