"""Steps that read the results of earlier steps. Start with `catching_up.py`."""
