"""Runs a pipeline: reads its sources, applies its steps and publishes the results. Start with `runner.py`."""
