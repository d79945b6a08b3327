"""One task of a `map`. It is the bundle's `__main__.py`, and needs only the standard library."""

from __future__ import annotations

import gc
import os
import pickle
import sys
import zipfile

# Coordinators keep a copy of an output of up to 256 MiB.
RESULT_BYTES_MAX = 255 << 20


def check_version(wanted: str) -> None:
    """Bytecode of another version would crash the interpreter."""
    found = "{}.{}".format(*sys.version_info)
    if found != wanted:
        sys.exit(
            f"yard.map: nothing was run, because the caller has Python {wanted} and the job has "
            f"{found} ({sys.executable}); pass image='python:{wanted}', or call from Python {found}"
        )


def main() -> None:
    bundle, output = zipfile.ZipFile(sys.path[0]), os.environ["YARD_OUTPUT_MAP"]
    check_version(bundle.read("version").decode())
    scratch = os.environ["YARD_JOB_TEMP"]
    bundle.extractall(scratch, [it for it in bundle.namelist() if it.startswith("modules/")])
    # The uploaded code comes first, since its modules have their data files next to them.
    sys.path[:1] = [os.environ["YARD_CODE_DIR"], os.path.join(scratch, "modules")]
    import cloudpickle

    # Collecting the imported modules would slow down the exit of each task.
    gc.freeze()
    failure = "cannot load the function or its items"
    try:
        function = pickle.loads(bundle.read("function"))
        first, items = pickle.loads(bundle.read("batch-" + os.environ["YARD_TASK_INDEX"]))
        with open(os.path.join(output, "results"), "wb") as file:
            pickler = cloudpickle.Pickler(file)
            for index, item in enumerate(items, first):
                failure = f"failed on items[{index}]"
                pickler.dump(function(item))
                pickler.clear_memo()
                if file.tell() > RESULT_BYTES_MAX:
                    raise ValueError(
                        "the results of a task exceed 255 MiB; lower batch, or use a volume"
                    )
    except BaseException as error:  # noqa: BLE001
        import traceback

        description = f"{failure}:\n{traceback.format_exc()}"
        if isinstance(error, (ImportError, FileNotFoundError)):
            description += "fix: pass code='.' for your files, and python or image for packages"
        try:
            pickled = cloudpickle.dumps(error)
        except Exception:  # noqa: BLE001
            pickled = b""
        with open(os.path.join(output, "error"), "wb") as file:
            pickle.dump((description, pickled), file)
        sys.exit(description)


if __name__ == "__main__":
    main()
