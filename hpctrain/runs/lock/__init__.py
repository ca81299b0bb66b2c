"""Which job has a run folder, and where a start goes on."""
