"""The part of geo-replication that concerns a whole broker or cluster: calls, definitions and the change of roles."""
