"""The source files that `hpctrain submit` froze: reading, importing and comparing them."""
