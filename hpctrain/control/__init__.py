"""Components shared by the built-in training loop and custom training loops.

- `run_manager.py` owns the run folder, checkpoints and metrics.
- `stop_request.py` handles SIGUSR1, SIGTERM, the walltime limit and the STOP file.
- `control_plane.py` all-reduces losses, stop requests and checkpoint progress.
- `anomaly_monitor.py` warns of slow nodes and loss spikes.
- `activity_timer.py` measures where the node-hours go.
- `stopwatch.py` times work on a CPU or a GPU, without waiting for the GPU.
- `device_setup.py` prepares a rank's device.
"""
