"""Lets the store outlast a disk that runs out of space. Read `resuming.py` first."""
