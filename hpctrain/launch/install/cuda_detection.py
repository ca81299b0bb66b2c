"""Whether Horovod is built for GPUs, with NCCL, or for host memory.

A CUDA build of torch, which pip installs by default, and an `nvcc` on PATH are no whole toolkit,
yet Horovod's own build takes them for one. So a small program that needs all of it is
compiled first.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path

from hpctrain.launch.install.command_runner import run_probe, say, telling_line

HOMES = ("HOROVOD_CUDA_HOME", "CUDA_HOME", "CUDA_PATH")
"""Variables by which modules and people name a toolkit, the most particular first."""
WITH_NCCL = {"HOROVOD_GPU": "CUDA", "HOROVOD_GPU_OPERATIONS": "NCCL", "HOROVOD_NCCL_LINK": "SHARED"}
PROBE = """#include <cuda_runtime.h>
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


def choose(cuda: str | None, env: Mapping[str, str]) -> tuple[str, dict[str, str] | None]:
    """A word for the name of Horovod's wheel, and the settings of a build for GPUs.

    None in place of settings is a build for host memory.

    Args:
        cuda: Version of CUDA that torch is built for, such as "13.0"; None: a torch without.
        env: Environment of the build. What the site has set there of HOROVOD_GPU... is obeyed.
    """
    if any(name.startswith("HOROVOD_GPU") for name in env):
        return "", {}  # as the site says; the wheel's name holds its settings
    if cuda is None:
        return "", None
    home, fault = find(cuda, env)
    if fault:
        say(f"horovod: for host memory; for GPUs it needs a whole CUDA toolkit and NCCL: {fault}")
        return "host", None
    say(f"horovod: for GPUs, with NCCL and the CUDA toolkit in {home}")
    path = os.pathsep.join([env["PATH"], f"{home}/bin"])
    return "nccl", {**WITH_NCCL, "CUDA_HOME": home, "HOROVOD_CUDA_HOME": home, "PATH": path}


def find(cuda: str, env: Mapping[str, str]) -> tuple[str, str]:
    """The folder of a CUDA toolkit, and in one line why it will not do (empty where it will)."""
    homes = [str(Path(env[name], "bin")) for name in HOMES if env.get(name)]
    nvcc = shutil.which("nvcc", path=os.pathsep.join([*homes, env.get("PATH", "")]))
    if nvcc is None:
        return "", "no nvcc on PATH"
    home = str(Path(nvcc).resolve().parents[1])
    nccl = env.get("HOROVOD_NCCL_HOME")
    folders = [f"-I{nccl}/include", f"-L{nccl}/lib"] if nccl else []
    with tempfile.TemporaryDirectory(prefix="hpctrain-setup-") as folder:
        Path(folder, "probe.cu").write_text(PROBE.format(major=cuda.split(".")[0]))
        for runtime in ("shared", "static"):
            command = [nvcc, "-v", f"-cudart={runtime}", *folders, "probe.cu", "-lnccl"]
            done = run_probe(command, env, folder)
            if done.returncode != 0:
                return "", telling_line(done.stderr)
            # The nvcc on PATH may be a script elsewhere; it says where its toolkit is.
            told = (line[7:] for line in done.stderr.splitlines() if line.startswith("#$ TOP="))
            home = next(told, home)
    return str(Path(home).resolve()), ""
