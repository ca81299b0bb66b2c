"""Checks that Horovod's patched source compiles with the newest GCC (make test-compiler).

    python tools/check_horovod_source.py [COMPILER]

It compiles each file of a build for host memory without generating code, which takes about a
minute. Without an argument, the compiler comes from conda-forge, through micromamba. It is kept
with Horovod's archive in ~/.cache/hpctrain/compiler.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

from hpctrain.launch.install import horovod_build, horovod_patches
from hpctrain.launch.install.command_runner import (
    CommandRunner,
    SetupError,
    check_cxx_compiler,
    clean_build_environment,
    hold_file_lock,
)

NEWEST_GCC = "16.2"
"""Raise this with each release, and update the support matrix."""
OTHER_BUILDS = re.compile(r"cuda_op|gpu|nccl|hip|ddl|ccl|gloo|nvtx")
"""Matches the files that only builds for GPUs or with other libraries compile."""


def install_newest_gcc(cache: Path, commands: CommandRunner) -> Path:
    """Return the path of the newest g++, after installing it if the cache lacks it."""
    prefix = cache / f"gcc-{NEWEST_GCC}"
    stamp = prefix / "complete"
    if not stamp.exists():
        if not shutil.which("micromamba"):
            raise SetupError("the newest GCC is installed with micromamba: put it on PATH")
        shutil.rmtree(prefix, ignore_errors=True)
        options = ["--yes", "--override-channels", "--channel=conda-forge", f"--prefix={prefix}"]
        with TemporaryDirectory(dir=cache) as downloads:
            commands.run_and_log(
                "installing GCC",
                ["micromamba", "create", *options, f"gxx={NEWEST_GCC}"],
                extra={"MAMBA_ROOT_PREFIX": downloads, "CONDA_PKGS_DIRS": downloads},
            )
        stamp.touch()
    return prefix / "bin" / "g++"


def fetch_archive(cache: Path, commands: CommandRunner) -> Path:
    """Return the path of Horovod's source archive, after downloading it if the cache lacks it."""
    archive = cache / f"horovod-{horovod_patches.VERSION}.tar.gz"
    if not archive.exists():
        with TemporaryDirectory(dir=cache) as name:
            env_build = horovod_build.install_build_tools(commands, Path(name))
            horovod_build.download_source(commands, Path(name), env_build).replace(archive)
    return archive


def compiler_options(source: Path, standard: int) -> list[str]:
    """Return the options with which Horovod's CMake files compile a file for host memory."""
    torch = horovod_build.find_torch_folder() / "include"
    folders = [
        *source.glob("third_party/*/include"),
        *source.glob("third_party/boost/*/include"),
        source / "third_party" / "eigen",
        torch,
        torch / "torch/csrc/api/include",
        Path(sysconfig.get_path("include")),
    ]
    options = [f"-std=c++{standard}", "-fsyntax-only", "-w", "-DHAVE_MPI=1", "-DEIGEN_MPL2_ONLY=1"]
    options += ["-DPYTORCH_VERSION=9999999999", "-DTORCH_API_INCLUDE_EXTENSION_H=1"]
    options += [f"-I{folder}" for folder in folders]
    # Debian keeps one of Python's headers here, where another vendor's compiler does not look.
    return [*options, "-idirafter", "/usr/include"]


def main(arguments: list[str]) -> None:
    cache = horovod_build.wheel_cache_dir().with_name("compiler")
    env = clean_build_environment(Path(sys.prefix, "bin"))
    with hold_file_lock(cache / "lock", "check of Horovod's source") as locks:
        (cache / "log").unlink(missing_ok=True)
        commands = CommandRunner(cache / "log", env, locks)
        compiler = arguments[0] if arguments else str(install_newest_gcc(cache, commands))
        archive = fetch_archive(cache, commands)
    standard = horovod_patches.required_cxx_standard(horovod_build.find_torch_folder())
    description = check_cxx_compiler({**env, "CXX": compiler}, standard)
    # The MPI's wrapper adds its headers. These variables choose its compiler.
    env |= dict.fromkeys(("OMPI_CXX", "MPICH_CXX", "I_MPI_CXX"), compiler)

    with TemporaryDirectory() as folder:
        source = horovod_build.extract_source_archive(archive, Path(folder))
        horovod_patches.patch_horovod_source(source, False, False, standard)
        files = [*source.glob("horovod/torch/*.cc"), *source.glob("horovod/common/**/*.cc")]
        names = [str(path.relative_to(source)) for path in files]
        names = [name for name in names if not OTHER_BUILDS.search(name)]
        command = ["mpicxx", *compiler_options(source, standard)]

        def find_errors(name: str) -> str:
            done = subprocess.run(
                [*command, name], cwd=source, env=env, capture_output=True, text=True
            )
            return f"{name}:\n{done.stderr}" if done.returncode else ""

        with ThreadPoolExecutor(horovod_build.count_compile_jobs()) as pool:
            errors = list(filter(None, pool.map(find_errors, names)))
    if errors:
        sys.exit("\n".join([*errors, f"{description} refuses {len(errors)} of Horovod's files"]))
    print(f"{description} compiles all {len(names)} files of the patched Horovod")


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except SetupError as error:
        sys.exit(f"make test-compiler: {error}")
