"""A build backend (PEP 517 and 660) without dependencies, which builds in milliseconds.

It builds the directory `src` of a project, whose first line in `metadata.txt` is its name and whose
other lines are its requirements. Like a compiled extension, a build leaves a file in `src`.
"""

import importlib
import os
import pathlib
import sys
import uuid
import zipfile


def write_wheel(directory: str, name: str, version: str, files: dict[str, str], needs: str) -> str:
    """Writes a wheel with a console script that calls `main` of the module `name`."""
    info, file = f"{name}-{version}.dist-info/", f"{name}-{version}-py3-none-any.whl"
    metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\nProvides-Extra: train\n"
    files = files | {
        info + "METADATA": metadata + "".join(f"Requires-Dist: {n}\n" for n in needs.split()),
        info + "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        info + "entry_points.txt": f"[console_scripts]\n{name} = {name}:main\n",
    }
    files[info + "RECORD"] = "".join(f"{path},,\n" for path in [*files, info + "RECORD"])
    with zipfile.ZipFile(os.path.join(directory, file), "w") as wheel:
        for path, text in files.items():
            wheel.writestr(path, text)
    return file


def build(directory: str, is_editable: bool) -> str:
    name, needs = pathlib.Path("metadata.txt").read_text().split("\n", 1)
    source = pathlib.Path("src").resolve()
    built = uuid.uuid4().hex
    if "BUILD_IMPORTS" in os.environ:
        built = importlib.import_module(os.environ["BUILD_IMPORTS"]).VERSION
    (source / f"{name}_built.py").write_text(f"BUILT = {built!r}\n")
    copies = {path.name: path.read_text() for path in source.glob("*.py")}
    files = {f"{name}.pth": f"{source}\n"} if is_editable else copies
    return write_wheel(directory, name, "0.1", files, needs)


def build_wheel(wheel_directory: str, *_args: object, **_kwargs: object) -> str:
    return build(wheel_directory, is_editable=False)


def build_editable(wheel_directory: str, *_args: object, **_kwargs: object) -> str:
    return build(wheel_directory, is_editable=True)


if __name__ == "__main__":
    # Writes wheels for an index: DIRECTORY NAME-VERSION...
    for package in sys.argv[2:]:
        module, number = package.split("-")
        code = f"VERSION = {number!r}\ndef main(): exec(__import__('sys').argv[1])\n"
        write_wheel(sys.argv[1], module, number, {f"{module}.py": code}, "")
