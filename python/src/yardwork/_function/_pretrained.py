"""Sends a Hugging Face model that is too large for an upload. Both sides have this module.

The model is pickled without its large parameters. A node takes those from the model's source, by
their checksum, so it has either the caller's weights or an error.
"""

from __future__ import annotations

import functools
import hashlib
import importlib
import sys
from typing import Any

# Smaller parameters are uploaded. So a new classification head or a LoRA adapter is kept.
_PARAMETER_BYTES_MIN = 256 << 10


class WeightReferences:
    """Replaces parameters by references, for the `reducer_override` of the pickler."""

    def __init__(self) -> None:
        self._sources: dict[int, tuple[Any, ...]] = {}

    def reduce(self, value: Any) -> Any:
        """None if the value is pickled as usual. A pickler reaches a model before its weights."""
        modeling = sys.modules.get("transformers.modeling_utils")
        if modeling and issubclass(type(value), modeling.PreTrainedModel) and value.name_or_path:
            revision = getattr(value.config, "_commit_hash", None)
            for name, parameter in value.named_parameters():
                is_plain = type(parameter) is sys.modules["torch"].nn.Parameter
                if is_plain and parameter.nbytes >= _PARAMETER_BYTES_MIN:
                    source = (type(value), value.name_or_path, revision, parameter.dtype)
                    self._sources.setdefault(id(parameter), (source, name))
        if known := self._sources.get(id(value)):
            return find_parameter, (*known, _checksum(value), value.device, value.requires_grad)
        return None


def find_parameter(
    source: tuple[Any, ...], name: str, checksum: object, device: object, requires_grad: bool
) -> Any:
    weights = _load_weights(*source).get(checksum)
    if weights is None:
        raise ValueError(
            f"the model is too large to upload, and its {name} differs from {source[1]}; save it "
            "to a volume, and load it from there"
        )
    return importlib.import_module("torch").nn.Parameter(weights.to(device), requires_grad)


@functools.cache
def _load_weights(kind: Any, name: str, revision: str | None, dtype: object) -> dict[object, Any]:
    # The argument was renamed in transformers 4.56.
    version = importlib.import_module("transformers").__version__
    is_old = tuple(map(int, version.split(".")[:2])) < (4, 56)
    options = {"revision": revision or "main", "torch_dtype" if is_old else "dtype": dtype}
    try:
        model = kind.from_pretrained(name, **options)
    except (OSError, ValueError) as error:
        message = f"the model is too large to upload, and this node cannot load {name}: {error}"
        raise OSError(message) from error
    return {_checksum(parameter): parameter.data for parameter in model.parameters()}


def _checksum(tensor: Any) -> object:
    content = tensor.detach().cpu().contiguous().view(importlib.import_module("torch").uint8)
    return tuple(tensor.shape), hashlib.sha256(content.numpy()).digest()
