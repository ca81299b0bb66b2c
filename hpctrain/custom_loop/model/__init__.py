"""What hpctrain keeps for a script's model: its exchange, random numbers and step times."""
