"""The training loop of `hpctrain train`, and the parts that users' own loops share with it.

Read in this order:

- `entrypoint.py` starts a training run, and `trainer_builder.py` builds its `Trainer`.
- `trainer.py` has the training loop, and `train_step.py` one step and its collectives.
- `training_context.py` holds the model, optimizer, gradient communication, data loader and more.
- `evaluator.py` validates the model.
- `control_plane.py` all-reduces losses, stop requests and checkpoint progress.
- `stop_request.py` handles SIGUSR1, SIGTERM, the walltime limit and the STOP file.
- `anomaly_monitor.py` warns of slow nodes and loss spikes, for users' own loops too.
- `run_manager.py` owns the output folder, checkpoints and metrics, for users' own loops too.
"""
