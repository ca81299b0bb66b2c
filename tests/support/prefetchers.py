"""Loaders that fetch ahead, and a job that reads them."""

from __future__ import annotations

import random
import sys
from collections import deque

import torch
from torch import nn
from torch.utils.data import DataLoader

import hpctrain
from hpctrain.transport.threads import run_threads

DATA = torch.arange(6.0)[:, None]


def noisy(batch):
    return batch + torch.rand(1) / 8 + random.random() / 8


class Ahead:
    """A wrapper that keeps `depth` transformed batches waiting."""

    def __init__(self, loader, depth=1):
        self.loader, self.depth = loader, depth

    def __iter__(self):
        waiting = deque()
        for batch in self.loader:
            waiting.append(self.transform(batch))
            if len(waiting) > self.depth:
                yield waiting.popleft()
        yield from waiting

    def transform(self, batch):
        return noisy(batch)


def job(out, loop, stop_at=None, give=lambda loader: loader, shares=False):
    """Run one job; return what it trained on, and its weight if it did not stop."""
    seen = []

    def program(comm):
        torch.manual_seed(0)
        random.seed(0)
        model = nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        loader = DataLoader(DATA, shuffle=True)
        given = give(hpctrain.share(loader, comm=comm) if shares else loader)

        def train(batch, *extra, update=True):
            model(noisy(batch)).square().sum().backward()
            if update:
                optimizer.step()
                optimizer.zero_grad()
            seen.append((batch.tolist(), *extra))
            if len(seen) == stop_at:
                track._context.resume_manager._run_manager.stop._stop_file_seen = True

        with hpctrain.track(model, optimizer, loader=given, out=out, comm=comm) as track:
            try:
                loop(track, given, train)
            except SystemExit:
                track._close(75, collective=False)
                return
        assert sys.getprofile() is None
        seen.append(model.weight.item())

    run_threads(1, program)
    return seen


def counted(track, loader, train):
    for _ in track.epochs(2):
        for i, batch in enumerate(loader, loader.first_batch):
            train(batch, i)


def inner(track, loader, train):
    for _ in track.epochs(2):
        for i, batch in enumerate(b for b in Ahead(loader, 2)):
            train(batch, i)
