"""The baseline systems (DDP, Horovod, torchft) and the harness of `time_to_target.py`."""
