"""A framework's run that stops early is finished only if its script then exits with 0."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

LIGHTNING = """
import lightning
from hpctrain.callbacks.lightning import Track

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)
    def training_step(self, batch, _):
        steps.append(self.global_step)
        self.trainer.should_stop = self.global_step == 2
        return self.layer(batch).sum()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

trainer = lightning.Trainer(
    max_epochs=3, accelerator="cpu", logger=False, enable_checkpointing=False,
    callbacks=[Track(out="run")],
)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(4, 2), batch_size=2))
"""
TRANSFORMERS = """
import transformers
from hpctrain.callbacks.transformers import track

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).sum()}

class Stop(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        steps.append(state.global_step - 1)
        control.should_training_stop = state.global_step == 3

arguments = transformers.TrainingArguments(
    "output", per_device_train_batch_size=2, use_cpu=True, save_strategy="no", report_to=[]
)
data = [{"x": torch.ones(2)}] * 4
trainer = transformers.Trainer(Model(2, 1), arguments, train_dataset=data, callbacks=[Stop()])
trainer.train(resume_from_checkpoint=track(trainer, out="run"))
"""
START = "import os, torch\nsteps = []"
END = 'print("steps:", steps)\nraise SystemExit(int(os.environ["CODE"]))'


@pytest.mark.parametrize(
    ("library", "body"),
    [("lightning", LIGHTNING), ("transformers", TRANSFORMERS)],
    ids=["lightning", "transformers"],
)
def test_an_early_stop_counts_only_after_a_success(library, body, tmp_path):
    pytest.importorskip(library)
    (tmp_path / "train.py").write_text(START + body + END)
    for code, steps in ((3, [0, 1, 2]), (0, [0, 1, 2]), (0, [])):
        done = subprocess.run(
            [sys.executable, "train.py"],
            cwd=tmp_path,
            env=os.environ | {"CODE": str(code)},
            capture_output=True,
            text=True,
            timeout=300,
        )
        assert done.returncode == code, done.stderr
        assert f"steps: {steps}" in done.stdout
