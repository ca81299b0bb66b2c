"""Communication between ranks: communicators, gradient reducers, abort guard and watchdog."""
