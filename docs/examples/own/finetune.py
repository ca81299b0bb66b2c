"""Fine-tune a transformer: first the head, then also the body with a lower learning rate."""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import hpctrain  # +

torch.manual_seed(0)
digits = load_digits()
rows, labels = torch.tensor(digits.images.tolist()) / 16, torch.tensor(digits.target)
loader = DataLoader(TensorDataset(rows[:1300], labels[:1300]), batch_size=100, shuffle=True)
layer = nn.TransformerEncoderLayer(8, 2, 32, dropout=0.0, batch_first=True)
body = nn.TransformerEncoder(layer, num_layers=2)
model = nn.Sequential(body, nn.Flatten(), nn.Linear(64, 10))
body.requires_grad_(False)
optimizer = torch.optim.AdamW(model[2].parameters(), lr=0.01)
sync = hpctrain.attach(model, optimizer)  # +
loader = hpctrain.share(loader)  # +

for epoch in range(4):
    if epoch == 1:
        body.requires_grad_(True)
        optimizer.add_param_group({"params": body.parameters(), "lr": 1e-3})
    for inputs, targets in loader:
        optimizer.zero_grad()
        F.cross_entropy(model(inputs), targets).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
