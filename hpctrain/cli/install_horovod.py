"""The `hpctrain horovod` command, which builds and installs Horovod."""

from __future__ import annotations


def horovod() -> None:
    """Build Horovod and install it into the active environment.

    Horovod's last release does not compile with today's torch or GCC. This command therefore
    downloads Horovod's source code with pip and patches it. The patched source is compiled for your
    installed versions of Python, torch and MPI. The build needs a C++17 compiler and mpicxx on
    PATH, and takes a few minutes. The built wheel is cached in ~/.cache/hpctrain/wheels. Run the
    command again after you change torch, MPI or the CUDA toolkit.
    """
    from hpctrain.launch.install.command_runner import exit_on_signals
    from hpctrain.launch.install.horovod_build import install_horovod

    with exit_on_signals():
        install_horovod()
