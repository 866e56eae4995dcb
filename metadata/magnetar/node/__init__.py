"""Code shared by all server processes: settings, TLS, authorization, metrics and registration.

Start with `lifecycle.py`.
"""
