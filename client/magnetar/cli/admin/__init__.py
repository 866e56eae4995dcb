"""The subcommands that inspect and change a running cluster.

Each module defines one command group, such as `topics.py`.
"""
