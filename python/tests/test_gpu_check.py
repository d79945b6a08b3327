"""The report of the hardware check must be safe to publish."""

import io
from argparse import Namespace

import pytest
from yardwork._gpu_check.report import PRIVATE_OPTIONS, Report


def report_of(check: str, detail: str) -> str:
    file = io.StringIO()
    options = Namespace(**{**dict.fromkeys(PRIVATE_OPTIONS), "nodes": None, "image": "acme/llm:7"})
    report = Report(file, options)
    facts = {"hostname": "vega7.lab.example", "driver_version": "580.65.06", "gpus": []}
    node = {"name": "rack3", "address": "10.1.2.3", "pool": "moonshot", "agent_version": "0.22.0"}
    report.add_node({**node, "facts": facts, "labels": {"team": "moonshot"}})
    report.add_result("FAILED", check, "rack3", detail)
    return file.getvalue()


@pytest.mark.parametrize(
    "private",
    [
        *("rack3", "vega7", "vega7.lab.example", "db.corp.example", "moonshot", "acme/llm:7"),
        *("192.168.7.9", "fe80::1ff:fe23:4567", "2001:db8:0:1:2:3:4:5", "0c:42:a1:9e:11:07"),
        *("/home/ann/run.py", "https://ann:pw@example.org/x", "ann@example.org"),
        *("77aa0b1c-1234-4d03-8f61-c2d405bee918", "hf_a1B2c3D4e5F6g7H8i9J0k1", "PASSWORD=pw"),
    ],
)
def test_names_addresses_and_keys_are_removed(private: str) -> None:
    for detail in (f"cannot reach {private}", f"{private}:41:7 [0] WARN", f"'{private}'."):
        assert private not in report_of("nccl", detail)


def test_the_facts_that_a_developer_needs_are_kept() -> None:
    detail = "cuInit of /usr/lib/libcuda.so.580.65.06 failed with CUDA error 802 at train.py:12"
    report = report_of("isolation", detail)
    assert f"FAILED   isolation on node-1: {detail}" in report
    assert "driver_version: 580.65.06" in report


def test_checks_with_credentials_have_no_details() -> None:
    assert "hunter2" not in report_of("bucket-copy", "rejected hunter2")
