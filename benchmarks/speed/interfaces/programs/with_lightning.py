"""Train with Lightning:  with_lightning.py plain|hpctrain"""

import sys

import lightning
import models
import torch


class Regression(lightning.LightningModule):
    """The model of `models.function`, with AdamW."""

    def __init__(self):
        super().__init__()
        self.model = models.function()

    def training_step(self, batch, _):
        """Return and log the loss."""
        loss = torch.nn.functional.mse_loss(self.model(batch[0]), batch[1])
        self.log("loss", loss)
        return loss

    def configure_optimizers(self):
        """Return AdamW."""
        return torch.optim.AdamW(self.parameters(), 0.002, fused=True)


callbacks = []
if sys.argv[1] == "hpctrain":
    from hpctrain.callbacks.lightning import Track

    callbacks.append(Track())
quiet = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
trainer = lightning.Trainer(max_epochs=3, callbacks=callbacks, **quiet)
trainer.fit(Regression(), torch.utils.data.DataLoader(models.make_dataset(), 48, shuffle=True))
