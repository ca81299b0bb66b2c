"""Test-import torch, Horovod, MPI and numba in a child process, so that a crash can be reported.

`python -m hpctrain.doctor.import_check torch horovod` prints one line of JSON per library. Nothing
is initialized: neither MPI_Init, which login nodes refuse, nor hvd.init is called.
"""

from __future__ import annotations

import importlib.metadata
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hpctrain.compress.numba_fallback import numba_import_error
from hpctrain.doctor.system_info import ImportTestResult
from hpctrain.errors import BackendError
from hpctrain.host.outdated_packages import describe_outdated_packages
from hpctrain.transport.gpu_assignment import has_intel_gpu

# The timeout for all imports together. It must be shorter than the default of `doctor --limit`.
_TIMEOUT_S = 90.0
_MAX_ERROR_CHARS = 300


def try_imports_in_subprocess(stages: Sequence[str]) -> ImportTestResult:
    """Test in a child process whether libraries can be imported without a crash or hang.

    `stages` names them: "torch", "trainer", "horovod", "mpi" or "numba".

    Call it before MPI is initialized: some fabrics do not survive a later fork.
    """
    command = [sys.executable, "-m", "hpctrain.doctor.import_check", *stages]
    package = str(Path(__file__).resolve().parents[2])  # the folder that contains hpctrain
    path = os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), package)))
    # PYTHONSAFEPATH (Python 3.11) keeps the working directory off the import path.
    env = {**os.environ, "PYTHONPATH": path, "PYTHONSAFEPATH": "1"}
    try:
        result = subprocess.run(
            command, capture_output=True, text=True, timeout=_TIMEOUT_S, env=env, check=False
        )
        output = result.stdout
        code = result.returncode
        errors = result.stderr
    except subprocess.TimeoutExpired as error:
        output = error.stdout.decode() if isinstance(error.stdout, bytes) else error.stdout or ""
        code = None
        errors = ""
    except OSError as error:
        return ImportTestResult(problems={stage: str(error) for stage in stages})
    return parse_import_test_output(stages, output, code, errors)


def parse_import_test_output(
    stages: Sequence[str], output: str, code: int | None, errors: str
) -> ImportTestResult:
    """Parse the output of the child process that test-imports libraries such as torch.

    It prints one JSON line per library, so the first library without a line crashed or hung.

    Args:
        stages: The libraries that were to be imported.
        output: The probe's standard output.
        code: Its exit code, negative for a signal, or None if it timed out.
        errors: Its standard error.
    """
    results: dict[str, Any] = {}
    problems: dict[str, str] = {}
    for line in output.splitlines():
        try:
            row = json.loads(line)
            stage = row["stage"]
            content = row["found"]
            problem = row["problem"]
        except (ValueError, KeyError, TypeError):
            continue  # libraries may print other lines
        if problem is None:
            results[stage] = content
        else:
            problems[stage] = problem
    missing = [stage for stage in stages if stage not in results and stage not in problems]
    if missing:
        stage = missing[0]
        if code is None:
            problems[stage] = f"loading it took more than {_TIMEOUT_S:.0f} s"
        elif code < 0:
            problems[stage] = f"loading it ended the process by signal {-code}"
        else:
            problems[stage] = f"loading it ended the process: {errors.strip()[-_MAX_ERROR_CHARS:]}"
    for stage in missing[1:]:
        problems[stage] = f"not tried, as {missing[0]} failed"
    return ImportTestResult(**results, problems=problems)


def _get_torch_build_info() -> dict[str, str | bool | None]:
    import torch
    import torch.distributed as dist

    return {
        "version": str(torch.__version__),
        "cuda": torch.version.cuda,
        "hip": torch.version.hip,
        "xpu": has_intel_gpu(),
        "nccl": bool(dist.is_available() and dist.is_nccl_available()),
    }


def _import_trainer() -> str:
    outdated = describe_outdated_packages()
    if not outdated:
        importlib.import_module("hpctrain.trainer.entrypoint")
    return outdated


def _get_horovod_build_info() -> dict[str, Any]:
    from hpctrain.transport.horovod_reducer import get_horovod_build_info

    return get_horovod_build_info()


def _get_mpi_library_info() -> dict[str, str | None]:
    from hpctrain.transport.mpi import MPI
    from hpctrain.transport.openmpi_tuning import find_loaded_library

    path = find_loaded_library()
    return {
        "library": MPI.Get_library_version().splitlines()[0].strip(" \0"),
        "mpi4py": importlib.metadata.version("mpi4py"),
        "loaded": None if path is None else str(path),
    }


def _get_numba_version() -> dict[str, str]:
    if problem := numba_import_error():
        return {"problem": problem}
    return {"version": sys.modules["numba"].__version__}


def _import_and_print_results(stages: Sequence[str]) -> None:
    probes = dict(
        torch=_get_torch_build_info,
        trainer=_import_trainer,
        horovod=_get_horovod_build_info,
        mpi=_get_mpi_library_info,
        numba=_get_numba_version,
    )
    for stage in stages:
        content = None
        problem = None
        try:
            content = probes[stage]()
        except (ImportError, OSError, RuntimeError, AttributeError, BackendError) as error:
            problem = f"{type(error).__name__}: {error}"[:_MAX_ERROR_CHARS]
        print(json.dumps({"stage": stage, "found": content, "problem": problem}), flush=True)


if __name__ == "__main__":
    _import_and_print_results(sys.argv[1:])
