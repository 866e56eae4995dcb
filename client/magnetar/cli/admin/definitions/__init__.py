"""`magnetar apply` and `magnetar export`, which keep a cluster's definitions in a file."""
