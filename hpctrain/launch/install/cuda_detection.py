"""Detects a usable CUDA toolkit and NCCL, to decide whether Horovod is built for GPUs or CPUs.

A CUDA build of torch, which pip installs by default, and an `nvcc` on PATH do not make a complete
toolkit, yet Horovod's own build assumes that they do. So a small program that needs the whole
toolkit is compiled first.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path

from hpctrain.launch.install import command_runner
from hpctrain.launch.install.command_runner import print_progress, run_short_command

CUDA_HOME_VARS = ("HOROVOD_CUDA_HOME", "CUDA_HOME", "CUDA_PATH")
"""Environment variables that can point to a CUDA toolkit, the most specific first."""
NCCL_LIBRARY = "libnccl.so.2"
"""NCCL's wheel has only this file, and not the link libnccl.so that `-lnccl` looks for."""
NCCL_BUILD_ENV = {
    "HOROVOD_GPU": "CUDA",
    "HOROVOD_GPU_OPERATIONS": "NCCL",
    "HOROVOD_NCCL_LINK": "SHARED",
}
PROBE_SOURCE = """#include <cuda_runtime.h>
#include <nccl.h>
#if CUDART_VERSION / 1000 != {major}
#error this toolkit is not of CUDA {major}, which torch is built for
#endif
int main() {{
  int count;
  ncclUniqueId id;
  return cudaGetDeviceCount(&count) + ncclGetUniqueId(&id);
}}
"""


def choose_horovod_gpu_build(
    cuda: str | None, env: Mapping[str, str]
) -> tuple[str, dict[str, str] | None]:
    """Decide whether to build Horovod with NCCL; return a wheel-name tag and the build variables.

    The variables are None for a build that uses only host memory.

    Args:
        cuda: CUDA version that torch is built for, such as "13.0"; None for a CPU-only torch.
        env: Environment of the build. Any HOROVOD_GPU... variables in it take precedence.
    """
    if any(name.startswith("HOROVOD_GPU") for name in env):
        return "", {}  # the site's settings apply; their hash is part of the wheel's name
    if cuda is None:
        return "", None
    home, problem = find_cuda_toolkit(cuda, env)
    if problem:
        reason = f"for GPUs it needs a whole CUDA toolkit and NCCL: {problem}"
        print_progress(f"horovod: for host memory; {reason}")
        return "host", None
    print_progress(f"horovod: for GPUs, with NCCL and the CUDA toolkit in {home}")
    path = os.pathsep.join([env["PATH"], f"{home}/bin"])
    return "nccl", {**NCCL_BUILD_ENV, "CUDA_HOME": home, "HOROVOD_CUDA_HOME": home, "PATH": path}


def find_cuda_toolkit(cuda: str, env: Mapping[str, str]) -> tuple[str, str]:
    """Return the CUDA toolkit's folder, and a one-line reason if it is unusable (else "")."""
    homes = [str(Path(env[name], "bin")) for name in CUDA_HOME_VARS if env.get(name)]
    nvcc = shutil.which("nvcc", path=os.pathsep.join([*homes, env.get("PATH", "")]))
    if nvcc is None:
        return "", "no nvcc on PATH"
    home = str(Path(nvcc).resolve().parents[1])  # above bin/nvcc
    nccl = env.get("HOROVOD_NCCL_HOME")
    folders = [f"-I{nccl}/include", f"-L{nccl}/lib"] if nccl else []
    with tempfile.TemporaryDirectory(prefix="hpctrain-setup-") as folder:
        Path(folder, "probe.cu").write_text(PROBE_SOURCE.format(major=cuda.split(".")[0]))
        for runtime in ("shared", "static"):
            command = [nvcc, "-v", f"-cudart={runtime}", *folders, "probe.cu", f"-l:{NCCL_LIBRARY}"]
            result = run_short_command(command, env, folder)
            if result.returncode != 0:
                return "", command_runner.find_error_line(result.stderr)
            # The nvcc on PATH may be a wrapper script; `nvcc -v` prints the real toolkit's folder.
            for line in result.stderr.splitlines():
                if line.startswith("#$ TOP="):
                    home = line.removeprefix("#$ TOP=")
                    break
    return str(Path(home).resolve()), ""
