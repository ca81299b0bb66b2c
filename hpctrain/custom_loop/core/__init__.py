"""Shared code for custom training loops: ranks, collectives, arguments and the watchdog."""
