"""Times each of hpctrain's interfaces as a whole command, beside a plain program."""
