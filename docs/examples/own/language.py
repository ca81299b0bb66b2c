"""Train a character-level LSTM language model on the names of Python's standard modules."""

import sys

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import hpctrain  # +

torch.manual_seed(0)
text = " ".join(sorted(sys.stdlib_module_names))
letters = sorted(set(text))
codes = torch.tensor([letters.index(letter) for letter in text])
windows = codes.unfold(0, 17, 4)
loader = DataLoader(TensorDataset(windows[:, :-1], windows[:, 1:]), batch_size=32, shuffle=True)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(len(letters), 24)
        self.rnn = nn.LSTM(24, 24, batch_first=True)
        self.head = nn.Linear(24, len(letters), bias=False)
        self.head.weight = self.embed.weight  # weight tying

    def forward(self, codes):
        return self.head(self.rnn(self.embed(codes))[0])


model = Model()
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
sync = hpctrain.attach(model, optimizer)  # +
loader = hpctrain.share(loader)  # +
sync.track(loader=loader)  # + saves checkpoints and resumes

for _epoch in sync.epochs(4):  # was: range(4)
    for inputs, targets in loader:
        loss = F.cross_entropy(model(inputs).flatten(0, 1), targets.flatten())
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.25)
        optimizer.step()
        optimizer.zero_grad()
