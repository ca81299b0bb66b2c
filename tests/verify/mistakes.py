"""Publicly reported data-parallel bugs, each as an edit to an otherwise correct script."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

SOUND = Path(__file__).parent / "sound"


@dataclass(frozen=True)
class Mistake:
    report: str
    """On GitHub: owner/name#number."""
    script: str
    old: str
    new: str
    check: str
    """The stage that has to name it."""
    at: str
    """In the line that it has to name."""

    def text(self) -> str:
        sound = (SOUND / self.script).read_text()
        assert sound.count(self.old) == 1, f"{self.script} has no single {self.old!r}"
        return sound.replace(self.old, self.new)


MISTAKES = {
    "the same order in every epoch": Mistake(
        "pytorch/pytorch#31771", "image.py",
        "    loader.sampler.set_epoch(epoch)\n", "",
        "samples", "in loader",
    ),
    "no part of the data for each rank": Mistake(
        "PatrickHua/SimSiam#16", "text.py",
        "8, sampler=sampler", "8, shuffle=True",
        "samples", "in loader",
    ),
    "equal dropout masks": Mistake(
        "huggingface/transformers#31412", "image.py",
        "torch.manual_seed(1 + rank)", "torch.manual_seed(1)",
        "random draws", "model(inputs)",
    ),
    "each rank's own running statistics": Mistake(
        "open-mmlab/mmdetection#2539", "image.py",
        "DistributedDataParallel(model)", "DistributedDataParallel(model, broadcast_buffers=False)",
        "statistics", "model(inputs)",
    ),
    "past DDP": Mistake(
        "moojink/openvla-oft#160", "image.py",
        "cross_entropy(model(inputs)", "cross_entropy(model.module(inputs)",
        "gradient", "loss.backward()",
    ),
    "divided by the ranks twice": Mistake(
        "NVIDIA/apex#696", "image.py",
        "        loss.backward()", "        (loss / size).backward()",
        "gradient", "backward()",
    ),
    "tokens weigh unequally": Mistake(
        "huggingface/transformers#34242", "text.py",
        'targets.flatten(), reduction="sum")\n        (loss * size / counted)',
        "targets.flatten())\n        loss",
        "gradient", "backward()",
    ),
    "a sum over the batch": Mistake(
        "pytorch/pytorch#37359", "pairs.py",
        "cross_entropy(likeness, torch.arange(len(mine)))",
        'mse_loss(both[0], both[1], reduction="sum")',
        "gradient", "backward()",
    ),
    "each rank's own negatives": Mistake(
        "facebookresearch/simsiam#20", "pairs.py",
        "torch.cat(all_gather(both), dim=1)", "both",
        "gradient", "backward()",
    ),
    "clipped before the average": Mistake(
        "horovod/horovod#1346", "by_horovod.py",
        "optimizer.synchronize()\n        with optimizer.skip_synchronize():", "if True:",
        "clipping", "clip_grad_norm_",
    ),
    "clipped after every backward pass": Mistake(
        "huggingface/transformers#1563", "patience.py",
        "if number % 2 == 0:\n            nn.utils.clip_grad_norm_(model.parameters(), 0.1)\n",
        "nn.utils.clip_grad_norm_(model.parameters(), 0.1)\n        if number % 2 == 0:\n",
        "clipping", "clip_grad_norm_",
    ),
    "a learning rate by each rank's own loss": Mistake(
        "rmchurch/disruptcnn#3", "patience.py",
        "    dist.all_reduce(loss)\n", "",
        "step size", "schedule.step",
    ),
    "a learning rate from before the stop": Mistake(
        "ultralytics/yolov5#292", "image.py",
        "for name, state in saved.items():", 'for name, state in [*saved.items()][:2]:',
        "resume", "optimizer.step()",
    ),
}  # fmt: skip
