"""The `hpctrain doctor` command: diagnose the software, nodes, network and storage of a job.

`collect_system_info.py` gathers one rank's facts locally. Each check is a small function from the facts
of all ranks to findings, and `run_doctor.py` combines them into one report. To add a check, write
such a function and call it in `check_registry.py`.
"""
