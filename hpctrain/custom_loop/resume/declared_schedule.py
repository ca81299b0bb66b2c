"""Replays a scheduler as the script has declared it, to find its state at another step."""

from __future__ import annotations

from typing import Any

from hpctrain import torch_compat


class DeclaredSchedule:
    """A scheduler, and how the script has declared it in this job. Every method is local."""

    def __init__(self, scheduler: Any) -> None:
        self.scheduler = scheduler
        self.members = torch_compat.nested_schedulers(scheduler)
        self.lengths = torch_compat.schedule_lengths(scheduler)
        if self.step > 0:
            # The script has already loaded a scheduler state over the declared settings.
            self.lengths = [0]  # 0 stands for an unknown length
        self._declared = self._read(torch_compat.SCHEDULE_SETTINGS)
        self._start = self._read(torch_compat.SCHEDULE_PROGRESS)
        group = scheduler.optimizer.param_groups[0]
        self._start_factor = float(group["lr"] / (group.get("initial_lr") or 1))
        """The share of the learning rate with which a warmup begins."""
        self._moved: list[dict[str, Any]] = []
        self._lr_factors: list[float] = []

    @property
    def step(self) -> int:
        """The scheduler's step count, which a `ChainedScheduler` leaves to its members."""
        return max(getattr(member, "last_epoch", 0) for member in self.members)

    def prepare_move(self, step: int, *, is_running: bool) -> None:
        """Compute the state that the declared schedule has after this many steps."""
        old_rates = self._replay(self.step)
        self._write(self._declared)
        new_rates = self._replay(step)
        self._moved = self._read(torch_compat.SCHEDULE_SETTINGS + torch_compat.SCHEDULE_PROGRESS)
        if is_running:
            # Scaling by a ratio preserves learning rate changes by the script or other schedulers.
            rates = zip(old_rates, new_rates, strict=True)
            self._lr_factors = [new / old if old else 1.0 for old, new in rates]

    def prepare_jump(self, step: int) -> None:
        """Prepare to set just the step count, from which a `LambdaLR` computes its next rate."""
        self._moved = [{"last_epoch": step}]

    def apply_move(self) -> None:
        """Give the restored scheduler and its optimizer the result of `prepare_move`, if any."""
        self._write(self._moved)
        groups = self.scheduler.optimizer.param_groups
        for group, factor in zip(groups, self._lr_factors, strict=False):
            group["lr"] *= factor

    def _replay(self, steps: int) -> list[float]:
        """Step the scheduler from its start, and return the rates; the optimizer is unchanged.

        Setting the step count is not enough, since most schedulers derive each learning rate from
        the previous one.
        """
        optimizer = self.scheduler.optimizer
        groups = optimizer.param_groups
        optimizer.param_groups = copies = [dict(group) for group in groups]
        for group in copies:
            initial_lr: Any = group.get("initial_lr", group["lr"])
            group["lr"] = float(initial_lr) * self._start_factor
        torch_compat.mark_optimizer_stepped(optimizer)
        self._write(self._start)
        for member in self.members:
            if hasattr(member, "T_i"):  # the first period of warm restarts differs between the jobs
                member.T_i = member.T_0
        for _ in range(steps):
            self.scheduler.step()
        optimizer.param_groups = groups
        return [float(group["lr"]) for group in copies]

    def _read(self, keys: tuple[str, ...]) -> list[dict[str, Any]]:
        return [{k: v for k, v in vars(member).items() if k in keys} for member in self.members]

    def _write(self, attributes: list[dict[str, Any]]) -> None:
        for member, values in zip(self.members, attributes, strict=False):
            vars(member).update(values)
