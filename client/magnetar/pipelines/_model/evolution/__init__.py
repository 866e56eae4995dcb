"""How columns and keys follow the changes of a schema. Start with `versions.py`."""
