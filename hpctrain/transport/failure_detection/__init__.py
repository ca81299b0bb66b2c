"""Detects ranks and nodes that fail or hang, reports the cause, and ends the job.

`abort` handles an exception on one rank, `watchdog` a rank that stalls, and `node_heartbeat` a node
that disappears. The other modules help these three to find the cause.
"""
