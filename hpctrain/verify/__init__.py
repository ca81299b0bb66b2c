"""`hpctrain verify`: check that a script trains the same on N ranks as in one process."""
