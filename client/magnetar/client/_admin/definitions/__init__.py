"""A cluster's definitions in a file, available as `client.admin.definitions`.

Read `document.py` first, which has the file's structure, and `keys.py`, which has its policy keys. `planner.py`
compares a file with a cluster, `steps.py` has the resulting changes in a safe order, and `api.py` carries them out.
"""
