"""Classify handwritten digits with a small convolutional network and batch normalization."""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import hpctrain  # +

torch.manual_seed(0)
digits = load_digits()
images, labels = torch.tensor(digits.images.tolist())[:, None] / 16, torch.tensor(digits.target)
loader = DataLoader(TensorDataset(images[:1500], labels[:1500]), batch_size=120, shuffle=True)
model = nn.Sequential(
    nn.Conv2d(1, 8, 3, padding=1),
    nn.BatchNorm2d(8),
    nn.ReLU(),
    nn.MaxPool2d(2),
    nn.Flatten(),
    nn.Linear(128, 10),
)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=1e-4)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=4)
sync = hpctrain.attach(model, optimizer, sync_batchnorm=True)  # +
loader = hpctrain.share(loader)  # +
sync.track(loader=loader, schedule=schedule)  # + saves checkpoints and resumes

for _epoch in sync.epochs(4):  # was: range(4)
    for inputs, targets in loader:
        optimizer.zero_grad()
        loss = F.cross_entropy(model(inputs), targets, label_smoothing=0.1)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
    schedule.step()
