"""The cluster-wide work of tiered storage: claims, descriptions, surveys and sweeps. Start with `service.py`."""
