"""What all parts of a script's loop use: ranks, collectives, arguments and the watchdog."""
