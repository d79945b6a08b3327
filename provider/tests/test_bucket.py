"""The credentials socket, with the `bucket` tables of the modules."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from fake_bucket import BUCKET_TOKEN, VM_TOKEN, Bucket
from harness import yard
from modules import mock_output, to_toml


@pytest.fixture
def bucket(tmp_path: Path) -> Iterator[Bucket]:
    fake = Bucket(tmp_path)
    yield fake
    fake.stop()
    assert fake.violations == []


@pytest.mark.parametrize("name", ["aws", "azure", "gcp"])
def test_the_coordinator_of_a_module_gets_credentials_for_only_the_bucket(
    name: str, bucket: Bucket, tmp_path: Path
) -> None:
    table = bucket.redirect(mock_output(name)["coordinator"]["config"]["bucket"])
    (tmp_path / "etc/yard").mkdir(parents=True)
    (tmp_path / "etc/passwd").write_text("yard:x:998:997::/:/\n")
    config = tmp_path / "etc/yard/coordinator.toml"
    config.write_text(to_toml({"bucket": table}))
    config.chmod(0o644)

    yard(f"coordinator install --root {tmp_path}")
    units = tmp_path / "etc/systemd/system"
    expected = f"ListenStream={table['credentials_socket']}\nSocketUser=yard\nSocketMode=0600\n"
    assert expected in (units / "yard-bucket-credentials.socket").read_text()
    service = (units / "yard-bucket-credentials@.service").read_text()
    [arguments] = re.findall(r"ExecStart=\S+ (.*)", service)
    arguments = arguments.replace("/etc/", f"{tmp_path}/etc/")

    response = yard(arguments)
    assert json.loads(response)["token"] == BUCKET_TOKEN and VM_TOKEN not in response
    config.chmod(0o664)
    assert "only root may be able to change" in json.loads(yard(arguments))["error"]
