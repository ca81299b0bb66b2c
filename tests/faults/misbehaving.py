"""Models that misbehave on purpose, for fault tests: `model.kind = "misbehaving:name"`.

Some jobs get a copy of this file alone, so it imports from `tests` only where it must.
"""

from __future__ import annotations

import glob
import os
import random
import resource
import time
from typing import Any

import torch
from torch import Tensor, nn

from hpctrain.data.spec import Spec


def launcher_rank() -> int:
    for name in ("OMPI_COMM_WORLD_RANK", "PMI_RANK", "PMIX_RANK"):
        if name in os.environ:
            return int(os.environ[name])
    return 0


class Misbehaving(nn.Module):
    """A two-layer network that calls `trouble(step)` in every training pass.

    What is to happen at a certain step it does itself: a test that watched the run from outside
    would come too late on a busy machine.

    Args:
        spec: Of the data.
        sleep_s: In every pass.
        jitter_s: At most so long before each gradient is ready.
        dropout: Fraction.
        at: The pass of this process, from 1, from which on the following happens, once.
        after: Not before a file of this pattern exists; until then passes take 1 s. "" for none.
        pause_s: Sleep.
        file_bytes: Then let no file of this process grow beyond so many bytes; 0 for no limit.
        send: Then send this process the signal of that number; 0 for none.
        rank: Where it is sent.
        time_limit_s: Then skip to shortly before this time limit; 0 to leave the clock alone.
    """

    def __init__(
        self,
        spec: Spec,
        sleep_s: float = 0.0,
        jitter_s: float = 0.0,
        dropout: float = 0.1,
        at: int = 0,
        after: str = "",
        pause_s: float = 0.0,
        file_bytes: int = 0,
        send: int = 0,
        rank: int = 0,
        time_limit_s: float = 0.0,
    ) -> None:
        super().__init__()
        self._at, self._after, self._pause_s = at, after, pause_s
        self._file_bytes, self._send, self._rank = file_bytes, send, rank
        self._time_limit_s = time_limit_s
        size = 1
        for length in spec.input_shape:
            size *= length
        self.body = nn.Sequential(
            nn.Flatten(),
            nn.Linear(size, 32),
            nn.ReLU(),
            nn.Dropout(dropout),
            nn.Linear(32, 32),
            nn.ReLU(),
            nn.Linear(32, spec.n_outputs),
        )
        self._sleep_s, self._jitter_s = sleep_s, jitter_s
        self._delays = random.Random(os.getpid())
        self.steps = 0
        if jitter_s:
            for parameter in self.body.parameters():
                parameter.register_post_accumulate_grad_hook(self._delay)

    def forward(self, inputs: Tensor) -> Tensor:
        if self.training:
            self.steps += 1
            time.sleep(self._sleep_s)
            if self._at and self.steps >= self._at:
                self._act()
            return self.trouble(self.body(inputs))
        outputs: Tensor = self.body(inputs)
        return outputs

    def trouble(self, outputs: Tensor) -> Tensor:
        return outputs

    def _act(self) -> None:
        if self._after and not glob.glob(self._after):
            time.sleep(1.0)  # no longer: what is waited for may need further steps
            return
        self._at = 0
        time.sleep(self._pause_s)
        if self._file_bytes:
            resource.setrlimit(resource.RLIMIT_FSIZE, (self._file_bytes, self._file_bytes))
        if self._send and launcher_rank() == self._rank:
            os.kill(os.getpid(), self._send)
        if self._time_limit_s:
            from tests.support.deadline import skip_to_time_limit

            skip_to_time_limit(self._time_limit_s)

    def _delay(self, parameter: Tensor) -> None:
        time.sleep(self._delays.random() * self._jitter_s)


class Raises(Misbehaving):
    def trouble(self, outputs: Tensor) -> Tensor:
        if self.steps == 5 and launcher_rank() == 1:
            raise RuntimeError("planted: the fifth step of rank 1")
        return outputs


class Exits(Misbehaving):
    def trouble(self, outputs: Tensor) -> Tensor:
        if self.steps == 5 and launcher_rank() == 1:
            raise SystemExit(3)
        return outputs


class NotANumber(Misbehaving):
    def trouble(self, outputs: Tensor) -> Tensor:
        if self.steps == 5 and launcher_rank() == 1:
            return outputs * torch.nan
        return outputs


class Hangs(Misbehaving):
    def trouble(self, outputs: Tensor) -> Tensor:
        if self.steps == 5 and launcher_rank() == 1:
            from tests.support import job_clock

            job_clock.timer().get()
        return outputs


def calm(spec: Spec, **settings: Any) -> nn.Module:
    return Misbehaving(spec, **settings)


def regular(spec: Spec, **settings: Any) -> nn.Module:
    """Without dropout: its losses do not depend on the number of ranks."""
    return Misbehaving(spec, dropout=0.0, **settings)


def raises(spec: Spec) -> nn.Module:
    return Raises(spec)


def exits(spec: Spec) -> nn.Module:
    return Exits(spec)


def not_a_number(spec: Spec) -> nn.Module:
    return NotANumber(spec)


def hangs(spec: Spec) -> nn.Module:
    return Hangs(spec)
