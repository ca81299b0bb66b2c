"""A ten-minute GPU benchmark of hpctrain's correctness and its speed relative to the hardware."""
