"""A Hydra application that writes one result per configuration."""

import json
import os
import socket
from pathlib import Path
from typing import Any

import hydra


@hydra.main(version_base=None)
def main(config: Any) -> None:
    result = [config.x * config.x, socket.gethostname(), os.environ["SLURM_ARRAY_TASK_ID"]]
    Path(f"result-{config.x}.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main()
