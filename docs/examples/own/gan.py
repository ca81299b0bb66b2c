"""Train a GAN with two models, two optimizers and three backward passes per step."""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hpctrain  # +

torch.manual_seed(0)
angles = torch.rand(1000) * 6.3
ring = torch.stack([angles.cos(), angles.sin()], dim=1)
noise = torch.randn(1000, 4)
loader = DataLoader(TensorDataset(ring, noise), batch_size=80, shuffle=True)


def network(first, last):
    return nn.Sequential(nn.Linear(first, 32), nn.LeakyReLU(0.2), nn.Linear(32, last))


generator, critic = network(4, 2), network(2, 1)
of_generator = torch.optim.Adam(generator.parameters(), lr=2e-3, betas=(0.5, 0.999))
of_critic = torch.optim.Adam(critic.parameters(), lr=2e-3, betas=(0.5, 0.999))
sync = hpctrain.attach(generator, of_generator), hpctrain.attach(critic, of_critic)  # +
loader = hpctrain.share(loader)  # +
sync[0].track(loader=loader)  # + saves checkpoints and resumes
says = nn.BCEWithLogitsLoss()

for _epoch in sync[0].epochs(4):  # was: range(4)
    for real, drawn in loader:
        one, zero = torch.ones(len(real), 1), torch.zeros(len(real), 1)
        critic.zero_grad()
        says(critic(real), one).backward()
        fake = generator(drawn)
        says(critic(fake.detach()), zero).backward()
        of_critic.step()
        generator.zero_grad()
        says(critic(fake), one).backward()
        of_generator.step()
