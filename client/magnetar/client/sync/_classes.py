"""Lets `mock.patch("magnetar.client.sync.Producer")` and similar patches change the objects that the client creates."""

import sys
from typing import cast


def exported[ClassT: type](kind: ClassT) -> ClassT:
    """Returns what the package exports under the name of this class. That is the class, unless a test patched it."""
    return cast(ClassT, vars(sys.modules["magnetar.client.sync"]).get(kind.__name__, kind))
