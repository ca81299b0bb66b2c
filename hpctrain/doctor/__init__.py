"""The `hpctrain doctor` command: diagnose the software, nodes, network and storage of a job.

`collect_system_info.py` collects each rank's system information (`Facts`). A check is a small
function that takes the information of all ranks and yields results (`Finding`), which
`run_doctor.py` combines into one report. To add a check, write such a function and call it in
`check_registry.py`.
"""
