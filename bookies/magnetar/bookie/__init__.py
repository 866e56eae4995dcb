"""The storage node. Start with `bookie.py`; `admission.py` decides which entries it accepts."""
