"""The handlers of the admin API. `service.py` maps each method to its handler."""
