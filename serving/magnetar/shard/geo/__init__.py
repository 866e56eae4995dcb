"""The part of geo-replication that the owner of a shard does: it sends and receives messages and acknowledgements."""
