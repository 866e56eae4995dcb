"""Small mechanisms that clients and servers share: retry delays, background tasks, the clock and durable files."""
