"""LoRA with peft: freeze a network, and train low-rank adapters for its layers."""

import peft
import torch
from torch import nn


def model(spec, rank=4, start=None):
    layers = [nn.Flatten(), nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU()]
    body = nn.Sequential(*layers, nn.Linear(128, spec.n_outputs))
    if start:
        body.load_state_dict(torch.load(start, weights_only=True))
    lora = peft.LoraConfig(r=rank, target_modules=["1", "3"], modules_to_save=["5"])
    return peft.get_peft_model(body, lora)
