"""Fine-tune a text classifier with the Hugging Face Trainer's defaults, under mpirun.

The working directory holds the files that `benchmarks.convergence.text_classification` writes.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pandas as pd
import transformers


def read_items(file: str, tokenizer: Any, label2id: dict[str, int]) -> list[dict[str, Any]]:
    """Return the token ids and the class of each row, without padding."""
    table = pd.read_csv(file)
    ids = tokenizer(table["sentence"].tolist(), truncation=True)["input_ids"]
    rows = zip(ids, table["author"], strict=True)
    return [{"input_ids": tokens, "label": label2id[author]} for tokens, author in rows]


def main() -> None:
    os.environ["RANK"] = os.environ["OMPI_COMM_WORLD_RANK"]
    os.environ["LOCAL_RANK"] = os.environ["OMPI_COMM_WORLD_LOCAL_RANK"]
    os.environ["WORLD_SIZE"] = os.environ["OMPI_COMM_WORLD_SIZE"]
    tokenizer = transformers.AutoTokenizer.from_pretrained("base")
    model = transformers.AutoModelForSequenceClassification.from_pretrained("base")
    arguments = transformers.TrainingArguments(
        "trainer",
        num_train_epochs=1,
        use_cpu=True,
        ddp_backend="gloo",
        ddp_find_unused_parameters=False,  # the default would slow the Trainer down
        train_sampling_strategy="sequential",  # the file is in the order of hpctrain's batches
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(
        model,
        arguments,
        train_dataset=read_items("ordered.csv", tokenizer, model.config.label2id),
        eval_dataset=read_items("test.csv", tokenizer, model.config.label2id),
        processing_class=tokenizer,
    )
    steps = trainer.train().global_step
    # With this default, Transformers 5.27 reports a classifier's loss times the number of ranks.
    trainer.args.average_tokens_across_devices = False
    loss = trainer.evaluate()["eval_loss"]
    trainer.save_model()
    if trainer.is_world_process_zero():
        Path("trainer.json").write_text(json.dumps({"loss": loss, "steps": steps}))


if __name__ == "__main__":
    main()
