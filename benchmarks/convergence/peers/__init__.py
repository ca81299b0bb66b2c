"""The baseline systems (DDP and Horovod) and the harness of `time_to_target.py`."""
