"""Keeps whatever a script writes under `hpctrain verify` away from the user's files.

A tracer process stops the script at each system call that names a file, and redirects its changes
to a copy-on-write layer in the scratch folder. Patches in Python would miss native libraries and
subprocesses, and an overlay mount needs user namespaces, which many clusters disable.

- `protection.py` is the entry point.
- `tracer.py` stops and continues the script's processes, with ptrace and seccomp.
- `system_calls.py` lists the calls, and `redirection.py` applies the layer to them.
- `layer.py` holds the script's changes.
"""
