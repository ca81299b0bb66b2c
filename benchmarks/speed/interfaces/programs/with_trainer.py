"""Train a tiny Llama with the Hugging Face Trainer:  with_trainer.py plain|hpctrain"""

import sys

import models
import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

sizes = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2}
model = LlamaForCausalLM(LlamaConfig(vocab_size=128, num_hidden_layers=2, **sizes))
data = [{"input_ids": ids, "labels": ids} for ids in torch.randint(128, (models.SIZE, 24))]
arguments = TrainingArguments("runs/out", save_strategy="no", disable_tqdm=True)
trainer = Trainer(model, arguments, train_dataset=data)
if sys.argv[1] == "hpctrain":
    from hpctrain.callbacks.transformers import track

    trainer.train(resume_from_checkpoint=track(trainer))
else:
    trainer.train()
