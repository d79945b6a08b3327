"""The output of `yard import batchai` works on a real cluster."""

import json
import os
import subprocess
from pathlib import Path

from fake import EXAMPLES
from harness import YARD, shown, yard

FILES = f"{EXAMPLES}/batchai/job.json {EXAMPLES}/batchai/cluster.json"
TRAIN = """import os, shutil, sys
assert os.path.isdir(os.environ["CACHE"])
shutil.copy(sys.argv[1] + "/file", sys.argv[2])"""


def test_the_commands_create_an_azure_pool_and_the_job_runs(provider, tmp_path):
    provider.start()
    imported = shown(f"import batchai {FILES} --provider {provider.name}")
    variables = {
        "PATH": f"{Path(YARD).parent}:{os.environ['PATH']}",
        "AZURE_BATCHAI_STORAGE_ACCOUNT": "mylab",
    }
    for line in imported["commands"]:
        subprocess.run(["sh", "-c", line], input=b"a2V5", env=os.environ | variables, check=True)
    yard("pool check batchai")
    assert shown("pool show batchai")["managed"]["capacity"] == "Spot"
    yard("pool rm batchai")

    # A local directory stands in for Azure Storage, and local agents for the VMs.
    (tmp_path / "digits").mkdir()
    (tmp_path / "digits/file").write_text("7")
    (tmp_path / "train.py").write_text(TRAIN)
    for volume in shown("mount ls")["items"]:
        yard(f"mount rm {volume['name']}")
        yard(f"mount create {volume['name']} local {tmp_path}")
    line = next(it for it in imported["commands"] if it.startswith("yard pool"))
    yard(line[5:].replace(provider.name, "local").replace("Standard_D2s_v5", "1cpu-1gb"))
    (tmp_path / "job.yaml").write_text(json.dumps(imported["job"]))
    yard(f"run {tmp_path}/job.yaml")
    assert {it.name: it.read_text() for it in tmp_path.glob("**/models/[01]")} == {
        "0": "7",
        "1": "7",
    }
    yard("pool scale batchai 0 --wait")
