"""The REST API that brokers serve. `schemas.py` has the routes of the schema registry."""
