"""OpenTofu applies deploy/aws to moto, and the provider uses the result."""

import json
import logging
import os
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import yaml
from fake import Fake
from harness import Provider, until, yard
from modules import REPOSITORY, start_provider, to_toml

HEAD_IMAGE = "/aws/service/canonical/ubuntu/server/24.04/stable/current/amd64/hvm/ebs-gp3/ami-id"
POOL_IMAGE = (
    "/aws/service/deeplearning/ami/x86_64/base-oss-nvidia-driver-gpu-ubuntu-22.04/latest/ami-id"
)
BUCKET = "aws_s3_bucket.cluster"
OVERRIDE = """provider "aws" {
  access_key              = "administrator"
  secret_key              = "unused"
  skip_metadata_api_check = true
  s3_use_path_style       = true
  max_retries             = 1
  # S3 Control prefixes its host name with the account, so it reaches moto as a proxy.
  http_proxy              = "%s"
  endpoints {
    s3control = "http://s3-control.test"
%s
  }
}
"""
# The list calls that cover everything that the module and the provider create.
INVENTORY = {
    "ec2": """describe_vpcs describe_subnets describe_route_tables describe_internet_gateways
        describe_nat_gateways describe_vpc_endpoints describe_security_groups describe_addresses
        describe_network_interfaces describe_key_pairs describe_instances describe_volumes""",
    "iam": "list_roles list_users list_instance_profiles",
    "s3": "list_buckets",
}


class Account:
    """The administrator's view of the fake cloud: moto's own server, and the module."""

    def __init__(self, url: str, directory: Path) -> None:
        self.url, self.directory = url, directory
        left_out = shutil.ignore_patterns(".terraform*", "*.tfstate*", "*.tfvars", "bucket.key")
        shutil.copytree(REPOSITORY / "deploy/aws", directory, ignore=left_out)
        endpoints = "\n".join(f'{name} = "{url}"' for name in [*INVENTORY, "ssm", "sts"])
        (directory / "moto_override.tf").write_text(OVERRIDE % (url, endpoints))

    def client(self, service: str, key: str = "administrator:unused") -> Any:
        import boto3

        return boto3.Session(*key.split(":"), region_name="us-east-1").client(
            service, endpoint_url=self.url
        )

    def tofu(self, *arguments: str) -> str:
        ran = subprocess.run(
            [f"{os.environ['YARD_TOFU']}/bin/tofu", arguments[0], "-no-color", *arguments[1:]],
            cwd=self.directory,
            env={"HOME": str(self.directory), "TF_VAR_ssh_cidrs": '["198.51.100.7/32"]'},
            capture_output=True,
            text=True,
            timeout=900,
            check=False,
        )
        assert ran.returncode == 0, ran.stdout[-8000:] + ran.stderr
        return ran.stdout

    def inventory(self) -> dict[str, list[str]]:
        found = {}
        for service, calls in INVENTORY.items():
            for call in calls.split():
                answer = getattr(self.client(service), call)()
                [items] = [value for value in answer.values() if isinstance(value, list)]
                items = [part for item in items for part in item.get("Instances", [item])]
                # As in EC2, some deleted objects stay in the lists.
                found[call] = [str(item) for item in items if not is_deleted(item)]
        return found


def is_deleted(item: dict[str, Any]) -> bool:
    state = item.get("State")
    return (state["Name"] if isinstance(state, dict) else state) in ("deleted", "terminated")


def publish_image(cloud: Fake, parameter: str, image: str) -> None:
    from moto.ssm.models import Parameter, ssm_backends

    cloud.add_image(image, image)
    account, now = cloud.settings["account"], datetime.now(UTC)
    # The API refuses names below /aws.
    ssm_backends[account]["us-east-1"]._parameters[parameter] = [
        Parameter(account, parameter, image, "String", None, None, None, now, 1, "text")
    ]


def release_interfaces_like_ec2(ec2: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """moto keeps the interface of a terminated instance attached, and that of a NAT gateway."""
    terminate_instances, delete_nat_gateway = ec2.terminate_instances, ec2.delete_nat_gateway

    def terminate_and_detach(ids: list[str]) -> Any:
        result = terminate_instances(ids)
        for instance in map(ec2.get_instance, ids):
            for interface in list(instance.nics.values()):
                if not interface.delete_on_termination:
                    interface.instance = interface.attachment_id = None
                    interface.status = "available"
        return result

    def delete_with_interface(gateway_id: str) -> Any:
        gateway = delete_nat_gateway(gateway_id)
        ec2.delete_network_interface(gateway._eni.id)
        return gateway

    monkeypatch.setattr(ec2, "terminate_instances", terminate_and_detach)
    monkeypatch.setattr(ec2, "delete_nat_gateway", delete_with_interface)


@pytest.fixture
def account(cloud: Fake, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Account]:
    from moto.server import ThreadedMotoServer

    release_interfaces_like_ec2(cloud.ec2, monkeypatch)
    interfaces = [name for _, name in socket.if_nameindex()]
    assert interfaces == ["lo"], "run this test with scripts/test-clouds, which isolates it"
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    yield Account(f"http://127.0.0.1:{server.get_host_and_port()[1]}", tmp_path / "module")
    server.stop()


@pytest.mark.slow
def test_the_aws_module_serves_a_pool_and_leaves_nothing(
    account: Account, provider: Provider, cloud: Fake, monkeypatch: pytest.MonkeyPatch
) -> None:
    from botocore.exceptions import ClientError
    from moto import settings

    def enforce_iam(is_enforced: bool) -> None:
        count = 0 if is_enforced else float("inf")
        monkeypatch.setattr(settings, "INITIAL_NO_AUTH_ACTION_COUNT", count)

    enforce_iam(False)
    (account.directory / ".ssh").mkdir()
    key_file = account.directory / ".ssh/id_ed25519"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key_file], check=True)
    publish_image(cloud, HEAD_IMAGE, "ami-0000000a")
    publish_image(cloud, POOL_IMAGE, "ami-0000000b")
    account.client("s3").create_bucket(Bucket="other")
    before = account.inventory()
    account.tofu("init", f"-plugin-dir={os.environ['YARD_TOFU']}/plugins")
    account.tofu("apply", "-auto-approve")
    unchanged = [call for call, items in account.inventory().items() if items == before[call]]
    assert unchanged == ["list_users"]
    cluster = yaml.safe_load(account.tofu("output", "-raw", "cluster_file"))
    assert cluster["ssh"]["identity_file"] == "~/.ssh/id_ed25519"

    publish_image(cloud, HEAD_IMAGE, "ami-0000000c")
    # moto forgets the tags of a new bucket.
    assert set(re.findall(r"# (\S+) (?:will|must) be", account.tofu("plan"))) <= {BUCKET}

    # The fake's metadata service now issues credentials of the head VM's role.
    [head] = cloud.live()
    assert head.private_ip == cluster["hosts"][0]["address"]
    [profile] = account.client("iam").list_instance_profiles()["InstanceProfiles"]
    [association] = cloud.ec2.iam_instance_profile_associations.values()
    assert association.iam_instance_profile.arn == profile["Arn"]
    role = cloud.iam.get_role(profile["Roles"][0]["RoleName"])
    policy = role.policies["provider"]
    cloud.role_arn, cloud.policy = role.arn, json.loads(policy)
    # moto checks signatures and actions. It knows no EC2 resources, so the fake checks those.
    role.policies["provider"] = cloud.actions_policy()
    cloud.visible[head.id] = 0
    enforce_iam(True)

    start_provider(provider, cluster)
    found, text = provider.check()
    assert found["Failed"] == set(), text
    yard(f"pool scale {provider.name} 1")
    until(lambda: cloud.requests or provider.backoffs())
    assert provider.backoffs() == []
    [vm] = [instance for instance in cloud.live() if instance is not head]
    assert cloud.is_spot(cloud.requests[0]) and not cloud.is_public(cloud.requests[0])
    assert (vm.instance_type, vm.image_id, vm.vpc_id) == ("g6.xlarge", "ami-0000000b", head.vpc_id)
    yard(f"pool stop {provider.name} --yes")
    assert cloud.live() == [head]
    provider.kill()

    table = cluster["coordinator"]["config"]["bucket"]
    # In AWS, a role as the principal stands for its sessions. moto needs the session's own ARN.
    bucket_role = cloud.iam.get_role_by_arn(table["identity"])
    session = f"arn:aws:sts::{cloud.settings['account']}:assumed-role/{role.name}/i-1"
    trust_policy = bucket_role.assume_role_policy_document
    bucket_role.assume_role_policy_document = trust_policy.replace(role.arn, session)
    table |= {"metadata_endpoint": cloud.url, "iam_endpoint": account.url}
    (config := account.directory / "coordinator.toml").touch(0o644)
    config.write_text(to_toml({"bucket": table}))
    key = "{name}:{secret}:{token}".format(**json.loads(yard(f"bucket-credentials {config}")))
    with pytest.raises(ClientError, match="AccessDenied|UnauthorizedOperation"):
        account.client("ec2", key).run_instances(ImageId="ami-0000000b", MinCount=1, MaxCount=1)
    s3, bucket = account.client("s3", key), table["url"].split("/")[2]
    s3.put_object(Bucket=bucket, Key="yard/checkpoint", Body=b"weights")
    assert s3.get_object(Bucket=bucket, Key="yard/checkpoint")["Body"].read() == b"weights"
    with pytest.raises(ClientError, match="AccessDenied"):
        s3.put_object(Bucket="other", Key="yard/checkpoint", Body=b"")

    enforce_iam(False)
    account.tofu("apply", "-auto-approve", "-var", "protect_head=false")
    account.tofu("destroy", "-auto-approve")
    assert account.inventory() == before
