"""Makes the default retention give up finished messages while disks are short. Read `yielding.py` first."""
