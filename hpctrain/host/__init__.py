"""What a process learns from its host and sets up there, without communicating.

- `launcher_env.py` reads the rank and the world size from the launcher's variables.
- `openmp_binding.py` keeps OpenMP from pinning the ranks of a node to one core.
- `compile_caches.py` and `private_tmpdir.py` choose folders that no other user can write.
- `open_files.py` and `worker_sockets.py` handle the limits on open files and on socket paths.
- `outdated_packages.py` finds requirements of which an environment module supplies old versions.
"""
