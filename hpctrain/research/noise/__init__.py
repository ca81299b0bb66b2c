"""The exact gradient diversity, and DiveBatch's estimate of it."""
