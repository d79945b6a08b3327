"""The settings of each cloud reach its API."""

import json
import re

import pytest
from fake import Fake, Reply
from harness import Provider, until, yard


def test_azure_infiniband_reservations_identities_and_patches(provider, cloud):
    from fake_azure import GROUP, NETWORK, RESERVATIONS

    cloud.reserve("Standard_ND96isr_H100_v5", 1)
    cloud.actions.append(f"{NETWORK}/publicIPAddresses/write")
    disks = {"dataDisks": [{"lun": 0, "createOption": "Empty", "diskSizeGB": 64}]}
    vm = provider.launch(
        "--reserved --zone 2 --shape standard_nd96isr_h100_v5",
        f'[azure.pools.{provider.name}]\navailability_set = ""\nscale_set = "{GROUP}/set"\ndisk = "1TiB"',
        availability_set=f"{GROUP}/other",
        reservation=RESERVATIONS,
        identity=f"{GROUP}/identity",
        public_address=True,
        tags=["Team=a & b"],
        patch=json.dumps({"properties": {"storageProfile": disks}}),
    )
    properties, storage = vm["properties"], vm["properties"]["storageProfile"]
    assert (vm["zones"], vm["tags"]["Team"], cloud.is_public(vm)) == (["2"], "a & b", True)
    assert list(vm["identity"]["userAssignedIdentities"]) == [f"{GROUP}/identity"]
    assert properties["virtualMachineScaleSet"] == {"id": f"{GROUP}/set"}
    assert properties["capacityReservation"]["capacityReservationGroup"]["id"].endswith("reserved")
    assert (storage["osDisk"]["diskSizeGB"], len(storage["dataDisks"])) == (1024, 1)


def test_aws_efa_placement_groups_capacity_blocks_and_templates(provider, cloud):
    cloud.ec2.create_launch_template("base", "", {"KeyName": "mine"}, {})
    cloud.iam.create_instance_profile("vms", "/", [])
    cloud.reserve("cr-1", "p4d.24xlarge", 1, ReservationType="capacity-block")
    form = provider.launch(
        "--reserved --zone us-east-1b --shape p4d.24xlarge",
        efa=True,
        placement_group="close",
        reservation="cr-1",
        capacity_block=True,
        identity="vms",
        launch_template="base:1",
        parameters=["Monitoring.Enabled=true"],
        tags=["Team=a & b"],
    )
    assert [it for key, it in form.items() if key.endswith("InterfaceType")] == ["efa"] + [
        "efa-only"
    ] * 3
    assert form["NetworkInterface.4.SubnetId"] == cloud.settings["subnets"][1]
    assert {"close", "cr-1", "capacity-block", "vms", "base", "a & b"} <= set(form.values())
    assert (form["Monitoring.Enabled"], form["BlockDeviceMapping.1.Ebs.VolumeSize"]) == (
        "true",
        "256",
    )


def test_aws_credentials_of_another_account_are_refused(provider, cloud):
    provider.configure(cloud.config(account="1111-2222-3333"))
    assert "do not belong to account 111122223333" in provider.test(f"--shape {cloud.shape}", 1)


def test_aws_images_must_suit_the_shape(provider):
    provider.start("--shape t4g.micro")
    assert "needs a Linux image for arm64" in provider.check(1)[1]


def test_gcp_compact_placement_reservations_identities_and_patches(provider, cloud):
    cloud.reserve("mine", cloud.shape, 1)
    disk = {"op": "add", "path": "/disks/-", "value": {"initializeParams": {"diskSizeGb": "64"}}}
    vm = provider.launch(
        "--reserved --zone us-central1-b",
        placement_policy="close",
        reservation="mine",
        identity="vms@lab",
        gvnic=True,
        public_address=True,
        disk_type="pd-ssd",
        patch=json.dumps([disk]),
    )
    assert vm["resourcePolicies"] == ["projects/lab/regions/us-central1/resourcePolicies/close"]
    assert (vm["reservationAffinity"]["values"], vm["serviceAccounts"][0]["email"]) == (
        ["mine"],
        "vms@lab",
    )
    assert len(vm["disks"]) == 2 and cloud.is_public(vm)
    assert login_settings(vm) == {"block-project-ssh-keys": "TRUE", "enable-oslogin": "FALSE"}


def login_settings(vm: dict) -> dict[str, str]:
    return {item["key"]: item["value"] for item in vm["metadata"]["items"][1:]}


def test_gcp_logins_can_be_allowed_by_a_setting_or_a_patch(provider: Provider, cloud: Fake) -> None:
    item = {"key": "block-project-ssh-keys", "value": "false"}
    patch = json.dumps([{"op": "add", "path": "/metadata/items/-", "value": item}])
    provider.configure(cloud.config() + f"[gcp.pools.open]\nos_login = true\npatch = '{patch}'")
    provider.test(f"--shape {cloud.shape} --pool open")
    expected = {"block-project-ssh-keys": "false", "enable-oslogin": "TRUE"}
    assert login_settings(cloud.requests[0]) == expected


def test_gcp_spot_vms_get_the_notice_period_and_learn_it(provider: Provider, cloud: Fake) -> None:
    provider.configure(cloud.config(preemption_notice="60s"))
    assert 'write "120s" or 0' in provider.test(f"--shape {cloud.shape}", 64)
    provider.configure(cloud.config(preemption_notice="120s"))
    provider.test(f"--shape {cloud.shape} --spot")
    provider.test(f"--shape {cloud.shape}")
    spot, on_demand = cloud.requests
    assert spot["scheduling"]["preemptionNoticeDuration"] == {"seconds": "120"}
    assert login_settings(spot)["yard-preemption-notice-seconds"] == "120"
    assert "preemption" not in json.dumps([on_demand["scheduling"], login_settings(on_demand)])


def test_the_gcp_condition_excludes_the_head() -> None:
    from fake_gcp import condition_allows

    assert [condition_allows(name) for name in ("head", "ahead")] == [False, True]


def test_the_aws_policy_allows_only_tagged_instances_in_its_subnets(cloud: Fake) -> None:
    tags = {}
    for at, kind in enumerate(("instance", "volume", "network-interface"), 1):
        tags[f"TagSpecification.{at}.ResourceType"] = kind
        tags[f"TagSpecification.{at}.Tag.1.Key"] = "yard-cluster"
    own = {"NetworkInterface.1.SubnetId": cloud.settings["subnets"][0]}
    cloud.require_launch(own | tags)
    for form in own, tags | {"NetworkInterface.1.SubnetId": "subnet-other"}:
        with pytest.raises(Reply):
            cloud.require_launch(form)
    with pytest.raises(Reply):
        cloud.require("ec2:TerminateInstances", {}, "instance/head")


def test_gcp_machines_in_a_misspelled_zone_are_removed(provider):
    provider.start("--min 1 --zone us-central1")
    assert "Unknown zone" in until(provider.backoffs)[0]["error"]["message"]
    provider.empty()


def test_gcp_patches_cannot_remove_the_cluster_tag(provider, cloud):
    provider.configure(cloud.config(patch='{"labels": null}'))
    assert "changes /labels/yard-cluster" in provider.test(f"--shape {cloud.shape}", 1)


def test_a_fallback_price_needs_the_fallback():
    create = "pool create priced --provider local --shape 1cpu-1gb --spot --fallback-price 3"
    assert "add --on-demand-fallback" in yard(create, 64)


def test_no_endpoint_is_assumed(provider, cloud):
    for key in "endpoint", "credentials", "metadata_endpoint":
        provider.configure(re.sub(f"(?m)^{key} = .*", "", cloud.config(metadata=True)))
        assert f"add {key} =" in provider.test("--shape any", 64)


def test_the_azure_fake_satisfies_microsofts_client(provider, cloud):
    from azure.core import exceptions
    from azure.core.pipeline.policies import HeadersPolicy
    from azure.mgmt.compute import ComputeManagementClient
    from fake_azure import GROUP_NAME, SUBSCRIPTION_ID, models, validate

    body = provider.launch()
    policy = HeadersPolicy({"Authorization": f"Bearer {cloud.token()['access_token']}"})
    client = ComputeManagementClient(
        "unused",
        SUBSCRIPTION_ID,
        base_url=cloud.url,
        authentication_policy=policy,
        polling_interval=0.05,
    )
    vms, model = client.virtual_machines, models.VirtualMachine.deserialize(body)
    for name in "abc":
        assert (
            vms.begin_create_or_update(GROUP_NAME, name, model, if_none_match="*")
            .result()
            .provisioning_state
            == "Succeeded"
        )
    assert cloud.requests[-1] == body
    assert [it.name for it in vms.list(GROUP_NAME)] == list("abc")
    assert (
        vms.get(GROUP_NAME, "a", expand="instanceView").instance_view.statuses[0].code
        == "PowerState/running"
    )
    assert vms.retrieve_boot_diagnostics_data(GROUP_NAME, "a").serial_console_log_blob_uri
    vms.begin_restart(GROUP_NAME, "a").result()
    vms.begin_delete(GROUP_NAME, "a", force_deletion=True).result()
    with pytest.raises(exceptions.ResourceNotFoundError):
        vms.get(GROUP_NAME, "a")
    cloud.planned = ["late capacity"]
    with pytest.raises(exceptions.HttpResponseError, match="AllocationFailed"):
        vms.begin_create_or_update(GROUP_NAME, "d", model, if_none_match="*").result()
    assert cloud.shape in [
        it.name for it in client.resource_skus.list(filter="location eq 'eastus'")
    ]
    assert [it.limit for it in client.usage.list("eastus")] == [cloud.quota] * 3
    assert client.virtual_machine_images.list("eastus", "p", "ubuntu-hpc", "s")[0].name
    for wrong in (
        {"priority": "Cheap"},
        {"vmId": "1"},
        {"typo": 1},
        {"storageProfile": {"osDisk": {}}},
    ):
        with pytest.raises((AssertionError, ValueError)):
            validate(body | {"properties": wrong}, "VirtualMachine")
