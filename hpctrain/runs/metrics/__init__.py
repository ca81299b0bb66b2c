"""Logging during a run: metrics.jsonl, batch_plan.jsonl, TensorBoard and status updates."""
