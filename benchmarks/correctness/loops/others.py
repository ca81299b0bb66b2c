"""Example training loops for L-BFGS, reinforcement learning, a graph network and MAML."""

from __future__ import annotations

import math
import random
from typing import Any

import torch
from torch import Tensor, nn, optim
from torch.func import functional_call
from torch.nn import functional as F
from torch.utils.data import DataLoader


class SequenceLstm(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer1, self.layer2 = nn.LSTMCell(1, 6), nn.LSTMCell(6, 6)
        self.out = nn.Linear(6, 1)

    def forward(self, waves: Tensor) -> Tensor:
        first, second, outputs = None, None, []
        for value in waves.split(1, 1):
            first = self.layer1(value, first)
            second = self.layer2(first[0], second)
            outputs.append(self.out(second[0]))
        return torch.cat(outputs, 1)


def time_sequence_prediction(hpctrain: Any, noise: float) -> list[nn.Module]:
    """Train an LSTM with full-batch L-BFGS, as in pytorch/examples, time_sequence_prediction."""
    torch.manual_seed(0)
    waves = torch.sin((torch.arange(12.0) + torch.randint(-20, 20, (12, 1))) / 2)
    waves = waves[hpctrain.rank() :: hpctrain.size()]
    model = SequenceLstm()
    optimizer = optim.LBFGS(model.parameters(), lr=0.8, max_iter=3)
    sync = hpctrain.attach(model, optimizer)
    sync.track()

    def closure() -> Tensor:
        optimizer.zero_grad()
        loss = F.mse_loss(model(waves[:, :-1]), waves[:, 1:])
        loss.backward()
        return loss

    for _ in sync.steps(24):
        sync.record(loss=optimizer.step(closure))
    return [model]


class CartPole:
    """A cart-pole environment with a reward of 1 for each step that the pole stays upright."""

    def reset(self, seed: int) -> Tensor:
        draw = random.Random(seed)
        self.x, self.speed, self.angle, self.turn = (draw.uniform(-0.1, 0.1) for _ in range(4))
        return self._observation()

    def step(self, action: int) -> tuple[Tensor, float, bool]:
        push = (2 * action - 1) * 10.0
        turning = 12.0 * math.sin(self.angle) - 1.3 * push * math.cos(self.angle)
        self.speed, self.turn = self.speed + 0.02 * push, self.turn + 0.02 * turning
        self.x, self.angle = self.x + 0.02 * self.speed, self.angle + 0.02 * self.turn
        return self._observation(), 1.0, abs(self.x) > 2.4 or abs(self.angle) > 0.2

    def _observation(self) -> Tensor:
        return torch.tensor([self.x, self.speed, self.angle, self.turn])


class Policy(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body, self.actor, self.critic = nn.Linear(4, 16), nn.Linear(16, 2), nn.Linear(16, 1)

    def forward(self, state: Tensor) -> tuple[Tensor, Tensor]:
        hidden = F.relu(self.body(state))
        return self.actor(hidden).softmax(-1), self.critic(hidden)[0]


def play_episode(model: nn.Module, env: CartPole, seed: int, noise: float) -> tuple[Tensor, float]:
    """Play one episode and return its actor-critic loss and its total reward."""
    state, log_probs, values, rewards = env.reset(seed), [], [], []
    for _ in range(8):
        probabilities, value = model(state)
        drawn = torch.distributions.Categorical(probabilities)
        action = drawn.sample() if noise else probabilities.argmax()
        log_probs.append(drawn.log_prob(action))
        values.append(value)
        state, reward, done = env.step(int(action))
        rewards.append(reward)
        if done:
            break
    returns, later = [], 0.0
    for reward in reversed(rewards):
        later = reward + 0.99 * later
        returns.insert(0, later)
    scaled, value = torch.tensor(returns), torch.stack(values)
    scaled = (scaled - scaled.mean()) / (scaled.std() + 1e-8)
    policy = -torch.stack(log_probs) * (scaled - value.detach())
    return policy.sum() + F.smooth_l1_loss(value, scaled, reduction="sum"), sum(rewards)


def actor_critic(hpctrain: Any, noise: float) -> list[nn.Module]:
    """Train as in pytorch/examples, actor_critic, with six episodes per update."""
    torch.manual_seed(543)
    model, env = Policy(), CartPole()
    optimizer = optim.Adam(model.parameters(), lr=3e-2)
    sync = hpctrain.attach(model, optimizer)
    known = {"reward": 5.0}
    sync.track(known=known)
    for update in sync.steps(24):
        seeds = range(6 * update + hpctrain.rank(), 6 * update + 6, hpctrain.size())
        episodes = [play_episode(model, env, seed, noise) for seed in seeds]
        loss = torch.stack([loss for loss, _ in episodes]).mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        reward = sync.mean(sum(reward for _, reward in episodes) / len(episodes))
        known["reward"] = 0.05 * reward + 0.95 * known["reward"]
        sync.record(loss=loss, reward=reward)
        if known["reward"] > 7.9:
            break
    return [model]


class GCN(nn.Module):
    def __init__(self, noise: float) -> None:
        super().__init__()
        self.layer1, self.layer2 = nn.Linear(8, 12), nn.Linear(12, 3)
        self.drop = nn.Dropout(0.5 * noise)

    def forward(self, features: Tensor, near: Tensor) -> Tensor:
        hidden = self.drop(F.relu(near @ self.layer1(features)))
        return F.log_softmax(near @ self.layer2(hidden), 1)


def gcn(hpctrain: Any, noise: float) -> list[nn.Module]:
    """Train as in pytorch/examples, gcn: each rank has the whole graph and some labels."""
    torch.manual_seed(42)
    labels = torch.arange(40) % 3
    features = F.one_hot(labels, 8) + torch.randn(40, 8)
    near = torch.rand(40, 40) < 0.05 + 0.2 * (labels[:, None] == labels)
    near = (near | near.T).to(features) + torch.eye(40)
    near /= near.sum(1, keepdim=True)
    train = torch.randperm(40)[:25][hpctrain.rank() :: hpctrain.size()]
    model = GCN(noise)
    optimizer = optim.Adam(model.parameters(), lr=1e-2, weight_decay=5e-4)
    sync = hpctrain.attach(model, optimizer)
    sync.track()
    for _ in sync.steps(26):
        model.train()
        optimizer.zero_grad()
        loss = F.nll_loss(model(features, near)[train], labels[train])
        sync.backward(loss, samples=len(train))
        optimizer.step()
        sync.record(loss=loss)
    return [model]


def maml(hpctrain: Any, noise: float) -> list[nn.Module]:
    """Train with model-agnostic meta-learning, which differentiates through an inner SGD step."""
    torch.manual_seed(0)
    tasks = torch.stack([torch.rand(30) * 4 + 0.1, torch.rand(30) * math.pi], 1)
    loader = DataLoader(tasks, batch_size=6, shuffle=True)
    model = nn.Sequential(nn.Linear(1, 12), nn.Tanh(), nn.Linear(12, 1))
    optimizer = optim.Adam(model.parameters(), lr=1e-2)
    loader = hpctrain.share(loader)
    sync = hpctrain.attach(model, optimizer)
    sync.track(loader=loader)
    near, far = torch.linspace(-4, 4, 5)[:, None], torch.linspace(-5, 5, 7)[:, None]
    for _ in sync.epochs(5):
        for batch in loader:
            losses = []
            for height, phase in batch:
                learnt = dict(model.named_parameters())
                output = functional_call(model, learnt, near)
                loss = F.mse_loss(output, height * (near + phase).sin())
                slopes = torch.autograd.grad(loss, list(learnt.values()), create_graph=True)
                steps = zip(learnt.items(), slopes, strict=True)
                learnt = {name: value - 0.05 * slope for (name, value), slope in steps}
                prediction = functional_call(model, learnt, far)
                losses.append(F.mse_loss(prediction, height * (far + phase).sin()))
            loss = torch.stack(losses).mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            sync.record(loss=loss)
    return [model]
