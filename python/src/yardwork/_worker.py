"""One task of a `map`. It runs in a bundle, so it needs only the standard library."""

from __future__ import annotations

import os
import pickle
import sys

from . import _loader

# Coordinators keep a copy of an output of up to 256 MiB.
RESULT_BYTES_MAX = 255 << 20


def main() -> None:
    output = os.environ["YARD_OUTPUT_MAP"]
    failure = "cannot load the function or its items"
    try:
        function = _loader.load("function")
        first, items = _loader.load("batch-" + os.environ["YARD_TASK_INDEX"])
        with open(os.path.join(output, "results"), "wb") as file:
            for index, item in enumerate(items, first):
                failure = f"failed on items[{index}]"
                _loader.seed(index)
                pickle.dump(_loader.dumps(function(item)), file)
                if file.tell() > RESULT_BYTES_MAX:
                    raise ValueError(
                        "the results of a task exceed 255 MiB; lower batch, or use a volume"
                    )
    except BaseException as error:  # noqa: BLE001
        description = f"{failure}:\n{_loader.describe(error)}"
        with open(os.path.join(output, "error"), "wb") as file:
            pickle.dump((description, _loader.dump_exception(error)), file)
        sys.exit(description)
