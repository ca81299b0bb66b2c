"""Lets an unseeded script draw the same numbers before `track` in every job of its run.

The first job only notes the states with which the global generators begin, and `track` stores them
for each rank. A later job sets them at the same point. Unlike a seed, this leaves a program without
`track` alone, and cannot undo a seeding that precedes `import hpctrain`.

`import hpctrain` loads this module, so it must load neither torch nor NumPy.
"""

from __future__ import annotations

import functools
import json
import os
import random
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Any

from hpctrain.custom_loop.core.expected_run import Command, find_expected_run, name_child_process
from hpctrain.errors import HpctrainError, warn_user
from hpctrain.host.launcher_env import detect_launcher_from_env

_OWNER_VAR = "HPCTRAIN_DRAWS_REPEATED"
_MAX_GENERATORS = 64
"""The unseeded calls of `default_rng` that are noted. A script may make one for every sample."""


class FirstDraws:
    """The states with which this process's random generators have begun. Every method is local."""

    def __init__(self) -> None:
        self._patches = ExitStack()
        self._generators: list[Any] = []
        self._is_noting = False

    def begin(self, *, precedes_script: bool) -> None:
        """Note the generators' states, or set those of the run that this process will continue."""
        self.end()
        self.command = Command.of_this_process()
        self.file = Path("seeds", f"{_name_own_process()}.json")
        """This process's file within a run folder."""
        self.states: dict[str, Any] = {"precedes_script": precedes_script}
        """The contents of that file."""
        self.states["program"] = self.command.program
        self.source: Path | None = None
        """The run whose states were set."""
        if self.command.program in ("", "hpctrain"):
            return
        try:
            self._load()
        except (OSError, ValueError, KeyError, HpctrainError) as error:
            warn_user(f"warning: the run's random seeds cannot be read: {error}")
        version, words, gauss = self.states.setdefault("python", random.getstate())
        random.setstate((version, tuple(words), gauss))
        self._is_noting = True
        self._after_import("numpy.random", self._begin_numpy)
        self._after_import("torch", self._begin_torch)

    def end(self) -> None:
        """Remove the patches, and let the script's own generators continue with new numbers.

        Otherwise one that no checkpoint holds would draw the same batches in every job.
        """
        if self._is_noting and self.source:
            for generator in self._generators:
                generator.bit_generator.state = type(generator.bit_generator)().state
        self._generators = []
        self.stop_noting()

    def stop_noting(self) -> None:
        """Leave later imports and generators alone."""
        self._is_noting = False
        self._patches.close()

    def _load(self) -> None:
        owner, _, pid = os.environ.get(_OWNER_VAR, "").rpartition(" ")
        identity = f"{self.file.stem} {os.environ.get('SLURM_JOB_ID', os.environ.get('PBS_JOBID'))}"
        if owner == identity and pid != str(os.getpid()):
            return  # a rank has started its script again, as a subprocess
        if (run := find_expected_run(self.command, self.file)) is None:
            return
        stored = json.loads((run / self.file).read_bytes())
        # States from before the script's first line would undo a seeding that has happened since.
        is_too_late = stored["precedes_script"] and not self.states["precedes_script"]
        if stored["program"] == self.command.program and not is_too_late:
            self.states, self.source = stored, run
            os.environ[_OWNER_VAR] = f"{identity} {os.getpid()}"

    def _after_import(self, name: str, begin: Callable[[Any], None]) -> None:
        if name in sys.modules:
            begin(sys.modules[name])
            return
        # The script may set variables that the library reads, so it must import that itself.
        finder = _ImportObserver(name, begin)
        sys.meta_path.insert(0, finder)
        self._patches.callback(finder.remove)

    def _begin_torch(self, torch: Any) -> None:
        state = self.states.setdefault("torch", bytes(torch.get_rng_state().tolist()).hex())
        torch.set_rng_state(torch.frombuffer(bytearray.fromhex(state), dtype=torch.uint8))
        if self.states["precedes_script"]:
            # A GPU's generator has no state to note until CUDA starts.
            torch.cuda.manual_seed_all(torch.initial_seed())

    def _begin_numpy(self, module: Any) -> None:
        state = json.dumps(module.get_state(legacy=False), default=lambda array: array.tolist())
        module.set_state(self.states.setdefault("numpy", json.loads(state)))
        seeds = self.states.setdefault("default_rng", [])
        original = module.default_rng

        @functools.wraps(original)
        def default_rng(seed: Any = None) -> Any:
            number = len(self._generators)
            if seed is not None or not self._is_noting or number == _MAX_GENERATORS:
                return original(seed)
            if number == len(seeds):
                seeds.append(module.SeedSequence().entropy)
            self._generators.append(generator := original(seeds[number]))
            return generator

        def restore() -> None:
            if module.default_rng is default_rng:  # another tool's patch must stay
                module.default_rng = original

        module.default_rng = default_rng
        self._patches.callback(restore)


class _ImportObserver:
    """A finder that calls a function as soon as one module has been imported."""

    def __init__(self, name: str, on_import: Callable[[Any], None]) -> None:
        self._name = name
        self._on_import = on_import

    def find_spec(self, name: str, path: Sequence[str] | None, target: Any = None) -> Any:
        if name != self._name:
            return None
        others = (each for each in sys.meta_path if each is not self and hasattr(each, "find_spec"))
        specs = (finder.find_spec(name, path, target) for finder in others)
        spec: ModuleSpec | None = next(filter(None, specs), None)
        if spec and spec.loader:
            execute = functools.partial(self._execute, spec.loader.exec_module)
            vars(spec.loader)["exec_module"] = execute
        return spec

    def _execute(self, execute: Callable[[Any], None], module: Any) -> None:
        execute(module)
        if module.__name__ == self._name and self in sys.meta_path:
            self.remove()
            self._on_import(module)

    def remove(self) -> None:
        # An import in another thread may be going through the present list.
        sys.meta_path = [finder for finder in sys.meta_path if finder is not self]


def _name_own_process() -> str:
    """Return a name that this process will also have in the next job, before any ranks have met."""
    rank = os.environ.get("RANK") or detect_launcher_from_env().rank or os.environ.get("LOCAL_RANK")
    child = name_child_process()
    return "-".join(filter(None, ("rank", str(rank or 0), child)))


FIRST_DRAWS = FirstDraws()
os.register_at_fork(after_in_child=FIRST_DRAWS.stop_noting)  # workers must not become alike
