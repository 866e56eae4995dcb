"""The parts of `client.admin` that restore topics to an earlier time, and erase deleted topics."""
