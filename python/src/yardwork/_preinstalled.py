"""The `__init__.py` of the copy that agents put on each job's PYTHONPATH.

That copy has only the functions for use inside a job, so it gives way to an installed package.
"""

import os
import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec

_others = [it for it in sys.path if os.path.isfile(os.path.join(it, __name__, "_cluster.py"))]
_installed = PathFinder.find_spec(__name__, _others)
if _installed and _installed.loader:
    sys.modules[__name__] = module_from_spec(_installed)
    _installed.loader.exec_module(sys.modules[__name__])
else:
    from .runtime import *

    def __getattr__(name: str) -> None:
        raise AttributeError(f"yardwork.{name} is not preinstalled in jobs; install the wheel")
