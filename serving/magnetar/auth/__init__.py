"""Authentication and authorization: tokens, and grants that say what each principal may do. Start with `grants.py`."""
