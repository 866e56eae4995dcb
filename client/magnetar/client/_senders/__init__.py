"""Other ways into a producer: from other threads, from transactions, and with tracing. They use its internals."""
