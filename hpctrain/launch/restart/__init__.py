"""The Python part of a job script, which decides whether to restart and on which nodes."""
