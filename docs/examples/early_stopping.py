"""Train with validation, a best model and early stopping. An interruption changes no result.

The script generates its data, so it needs no download and no additional package.

    mpirun -n 2 hpctrain run --ddp early_stopping.py
"""

import copy

import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import hpctrain

PATIENCE = 3

distributed.init_process_group("gloo")
torch.manual_seed(0)
points = torch.randn(512, 16)
labels = (points[:, :4] + torch.randn(512, 4)).argmax(1)
data = TensorDataset(points[:256], labels[:256])
loader = DataLoader(data, batch_size=16, sampler=DistributedSampler(data))
held_out = points[256:], labels[256:]

net = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 4))
model = DistributedDataParallel(net)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
track = hpctrain.track(model, optimizer, loader=loader)

# Checkpoints hold these variables, because the loop changes them.
best_loss = float("inf")
best_state = None
bad_epochs = 0
history = []

for epoch in track.epochs(50):
    loader.sampler.set_epoch(epoch)
    model.train()
    loss_sum = 0.0
    for inputs, targets in loader:
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(inputs), targets)
        loss.backward()
        optimizer.step()
        loss_sum += loss.item()

    # Each rank validates its share. All get the same mean, so all stop in the same epoch.
    model.eval()
    with torch.no_grad():
        inputs, targets = (part[track.rank :: track.size] for part in held_out)
        own_loss = nn.functional.cross_entropy(net(inputs), targets).item()
    val_loss = track.mean(own_loss, samples=len(inputs))
    track.record(val_loss=val_loss)
    history.append((track.mean(loss_sum / len(loader)), val_loss))

    if val_loss < best_loss:
        best_loss = val_loss
        best_state = copy.deepcopy(net.state_dict())
        bad_epochs = 0
    else:
        bad_epochs += 1
    if bad_epochs == PATIENCE:
        break

track.join()
if track.rank == 0:
    torch.save(best_state, "best.pt")
    for number, (train_loss, val_loss) in enumerate(history):
        print(f"epoch {number}: training {train_loss:.6f}, validation {val_loss:.6f}")
    print(f"best.pt has the validation loss {best_loss:.6f}")
distributed.destroy_process_group()
