"""A proxy in front of moto, which checks signatures and the documented policy's actions.

The proxy validates parameters against botocore's model of EC2. It adds client tokens, eventual
consistency, short pages, faults, the policy's resources and conditions, quotas, and the metadata
service.
"""

import base64
import json
import os
import re
import time
from fnmatch import fnmatchcase
from string import Template
from unittest.mock import patch
from xml.etree import ElementTree

os.environ |= {"MOTO_EC2_LOAD_DEFAULT_AMIS": "false", "AWS_EC2_METADATA_DISABLED": "true"}

from botocore.session import Session
from fake import EXAMPLES, LAG, Fake, Reply
from moto import settings
from moto.ec2.models import ec2_backends
from moto.ec2.models.amis import Ami
from moto.iam.models import iam_backends
from moto.moto_server.werkzeug_app import create_backend_app
from moto.sts.models import sts_backends

ACCOUNT, REGION, IMAGE = "123456789012", "us-east-1", "ami-12345678"
MODEL, MOTO = Session().get_service_model("ec2"), create_backend_app("ec2").test_client()
settings.INITIAL_NO_AUTH_ACTION_COUNT = 0
USED_RESOURCES = {
    "ImageId": "image",
    "SubnetId": "subnet",
    "SecurityGroupId.1": "security-group",
    "KeyName": "key-pair",
    "Placement.GroupName": "placement-group",
    "CapacityReservationId": "capacity-reservation",
    "LaunchTemplateName": "launch-template",
    "MarketType": "spot-instances-request",
}


def wire_name(name, shape):
    name = shape.serialization.get("queryName") or shape.serialization.get("name", name)
    return name[0].upper() + name[1:]


def validate(action, form):
    for key, value in form.items():
        shape = MODEL.operation_model(action).input_shape
        for part in key.split("."):
            if shape.type_name == "list":
                assert int(part) > 0
                shape = shape.member
            else:
                shape = {wire_name(*it): it[1] for it in shape.members.items()}[part]
        assert re.fullmatch(
            {"boolean": "true|false", "integer": r"\d+", "string": ".*"}[shape.type_name], value
        )
        assert "InstanceType" in key or value in shape.metadata.get("enum", [value]), key


def module_policy(subnets: list[str], security_group: str) -> dict:
    template = Template((EXAMPLES.parent / "deploy/aws/policy.json.tftpl").read_text())
    arns = [f"arn:aws:ec2:{REGION}:{ACCOUNT}:subnet/{subnet}" for subnet in subnets]
    values = {"region": REGION, "account": ACCOUNT, "security_group": security_group}
    return json.loads(template.substitute(values, subnet_arns=json.dumps(arns)))


class Cloud(Fake):
    name, role, notices = "aws", "instance-role", "ec2"
    shape, zones, gpus = "g4dn.xlarge", f"{REGION}a,{REGION}b", "1 × t4"

    def __init__(self, directory):
        super().__init__(directory)
        self.errors = {
            "throttle": (503, "RequestLimitExceeded"),
            "server": (500, "InternalError"),
            "capacity": (500, "InsufficientInstanceCapacity"),
            "quota": (400, "VcpuLimitExceeded"),
        }
        self.wrong = {"image": "ami-00000000", "subnets": ["subnet-00000000"]}
        self.ec2, self.iam = ec2_backends[ACCOUNT][REGION], iam_backends[ACCOUNT]["global"]
        self.ec2.reset()
        self.iam.reset()
        self.add_image(IMAGE, "gpu")
        self.reservations = {}
        self.launches, self.visible, self.volumes = {}, {}, set(self.ec2.volumes)
        subnets = [next(iter(self.ec2.subnets[it])) for it in self.zones.split(",")]
        self.policy = module_policy(subnets, "*")
        self.iam.create_user(REGION, "yard")
        self.role_arn = self.iam.create_role("yard", "{}", "/", None, "", [], "3600").arn
        self.apply_policy()
        self.key = self.iam.create_access_key("yard")
        self.keys = {
            "credentials": "keys",
            "credentials_file": self.key_file(self.key.secret_access_key),
        }
        self.settings = {
            "region": REGION,
            "account": ACCOUNT,
            "image": IMAGE,
            "subnets": subnets,
            "quotas_endpoint": self.url,
        }

    def create_network(self, settings: dict, zones: list[str]) -> None:
        """Creates the subnet and the security group that a provider's settings name."""
        [subnet], [group], [zone] = settings["subnets"], settings["security_groups"], zones
        vpc = self.ec2.create_vpc("10.40.0.0/16")
        with patch("moto.ec2.models.subnets.random_subnet_id", return_value=subnet):
            self.ec2.create_subnet(vpc.id, "10.40.16.0/20", availability_zone=zone)
        with patch("moto.ec2.models.security_groups.random_security_group_id", return_value=group):
            self.ec2.create_security_group("nodes", "nodes", vpc.id)
        self.policy = module_policy([subnet], group)

    def add_image(self, image_id: str, name: str, architecture: str = "x86_64") -> None:
        self.ec2.amis[image_id] = Ami(
            self.ec2,
            image_id,
            name=name,
            architecture=architecture,
            root_device_type="ebs",
            root_device_name="/dev/sda1",
        )

    def reserve(self, name: str, shape: str, count: int, **fields: str) -> None:
        """Adds a reservation in the second zone. moto has no capacity reservations."""
        self.reservations[name] = {
            "CapacityReservationId": name,
            "InstanceType": shape,
            "AvailabilityZone": f"{REGION}b",
            "TotalInstanceCount": str(count),
            "State": "active",
            "ReservationType": "default",
            "StartDate": "2030-01-01T11:30:00.000Z",
        } | fields

    def find_reservation(self, name: str) -> dict[str, str]:
        if name not in self.reservations:
            raise self.error(400, "InvalidCapacityReservationId.NotFound", name)
        return dict(self.reservations[name])

    def describe_reservation(self, name: str) -> str:
        self.require("ec2:DescribeCapacityReservations", {})
        members = MODEL.shape_for("CapacityReservation").members
        page = ElementTree.Element("DescribeCapacityReservationsResponse")
        item = ElementTree.SubElement(
            ElementTree.SubElement(page, "capacityReservationSet"), "item"
        )
        for key, value in self.find_reservation(name).items():
            ElementTree.SubElement(item, members[key].serialization["name"]).text = value
        return ElementTree.tostring(page, "unicode")

    def check_launch(self, form: dict[str, str]) -> None:
        """Refuses launches that EC2 refuses, but moto accepts."""
        if self.is_trial and form["InstanceType"] != "t3.micro":
            message = "The specified instance type is not eligible for Free Tier."
            raise self.error(400, "InvalidParameterCombination", message)
        volume = "BlockDeviceMapping.1.Ebs"
        if throughput := form.get(f"{volume}.Throughput"):
            assert form[f"{volume}.VolumeType"] == "gp3"
            assert 125 <= int(throughput) <= min(2000, int(form.get(f"{volume}.Iops", 3000)) / 4)
        is_block = form.get("InstanceMarketOptions.MarketType") == "capacity-block"
        target = "CapacityReservationSpecification.CapacityReservationTarget.CapacityReservation"
        assert ":resource-groups:" in form.get(f"{target}ResourceGroupArn", ":resource-groups:")
        if name := form.get(f"{target}Id"):
            reservation = self.find_reservation(name)
            if is_block != (reservation["ReservationType"] == "capacity-block"):
                message = "The market type (purchasing) option is not valid."
                raise self.error(400, "InvalidParameterValue", message)
            zone = self.ec2.get_subnet(form["NetworkInterface.1.SubnetId"]).availability_zone
            reserved = [reservation[key] for key in ("InstanceType", "AvailabilityZone", "State")]
            if reserved != [form["InstanceType"], zone, "active"]:
                raise self.error(400, "InvalidParameterValue", "The reservation does not match.")

    def key_file(self, secret):
        return self.secret_file(
            f"[default]\naws_access_key_id = {self.key.access_key_id}\naws_secret_access_key={secret}\n"
        )

    def actions_policy(self) -> str:
        """The policy without resources and conditions, which moto cannot evaluate for EC2."""
        plain = [
            {k: v for k, v in it.items() if k != "Condition"} | {"Resource": "*"}
            for it in self.policy["Statement"]
        ]
        return json.dumps(self.policy | {"Statement": plain})

    def apply_policy(self):
        for put in self.iam.put_user_policy, self.iam.put_role_policy:
            put("yard", "yard", self.actions_policy())

    def require(self, action, context, resource="*"):
        arn = f"arn:aws:ec2:{REGION}:{ACCOUNT}:{resource}"
        context = {"aws:RequestedRegion": REGION} | context
        tests = {
            "StringEquals": lambda it, value: it == value,
            "Null": lambda it, value: (it is None) == (value == "true"),
        }
        for statement in self.policy["Statement"]:
            conditions = [
                (test, *it)
                for test, keys in statement.get("Condition", {}).items()
                for it in keys.items()
            ]
            patterns = ["*"] if statement["Resource"] == "*" else statement["Resource"]
            covers = any(fnmatchcase(arn, pattern) for pattern in patterns)
            if (
                action in statement["Action"]
                and covers
                and all(tests[test](context.get(key), value) for test, key, value in conditions)
            ):
                return
        raise self.error(403, "UnauthorizedOperation", action)

    def require_launch(self, form: dict[str, str]) -> None:
        """EC2 authorizes a launch for each resource that it creates or uses."""
        tags = {kind: {} for kind in ("instance", "volume", "network-interface")}
        for key, name in form.items():
            if found := re.fullmatch(r"(TagSpecification\.\d+)\.Tag\.\d+\.Key", key):
                tags[form[f"{found[1]}.ResourceType"]][f"aws:RequestTag/{name}"] = "set"
        for kind, context in tags.items():
            self.require("ec2:RunInstances", context, f"{kind}/new")
            self.require("ec2:CreateTags", {"ec2:CreateAction": "RunInstances"}, f"{kind}/new")
        for key, value in form.items():
            for suffix, kind in USED_RESOURCES.items():
                if key.endswith(suffix):
                    self.require("ec2:RunInstances", {}, f"{kind}/{value}")

    def error(self, status, code, message="Injected."):
        error = f"<Error><Code>{code}</Code><Message>{message}</Message></Error>"
        return Reply(
            f"<Response><Errors>{error}</Errors><RequestID>1</RequestID></Response>", status
        )

    def spoil_secret(self):
        self.key_file("wrong")

    def deny_create(self):
        self.policy["Statement"] = [it for it in self.policy["Statement"] if it["Sid"] != "Launch"]
        self.apply_policy()

    def user_data(self, form):
        return base64.b64decode(form["UserData"]).decode()

    def is_spot(self, form):
        return form.get("InstanceMarketOptions.MarketType") == "spot"

    def is_public(self, form):
        return form["NetworkInterface.1.AssociatePublicIpAddress"] != "false"

    def tags(self, instance):
        return {it["key"]: it["value"] for it in instance.get_tags()}

    def live(self):
        return [it for it in self.ec2.all_instances() if it.state != "terminated"]

    def list_running(self):
        return [
            self.tags(it)["Name"] for it in self.live() if self.visible[it.id] < time.monotonic()
        ]

    def list_resources(self):
        # moto knows no network cards, and forgets NICs that have the same device index.
        nics = [it.id for it in self.ec2.enis.values() if not it.delete_on_termination]
        return [*(it.id for it in self.live()), *set(self.ec2.volumes) - self.volumes, *nics]

    def evict(self, name, code="Server.SpotInstanceTermination"):
        for instance in (it for it in self.live() if self.tags(it)["Name"] == name):
            instance.terminate()
            instance.state_reason.code = instance.state_reason.message = code

    def handle(self, request):
        if request.route.startswith("/latest/"):
            return self.metadata(request)
        if request.headers["X-Amz-Target"] == "ServiceQuotasV20190624.GetServiceQuota":
            assert f"/{REGION}/servicequotas/aws4_request" in request.headers["Authorization"]
            self.require("servicequotas:GetServiceQuota", {})
            return {
                "Quota": {"QuotaName": json.loads(request.body)["QuotaCode"], "Value": self.quota}
            }
        form = request.form
        action = form.pop("Action")
        assert form.pop("Version") == MODEL.api_version
        validate(action, form)
        self.inject(request, is_create := action == "RunInstances" and "DryRun" not in form)
        if action == "RunInstances":
            self.require_launch(form)
        if is_create:
            self.check_launch(form)
            return self.run(request, form)
        if action == "DescribeCapacityReservations":
            return self.describe_reservation(form["CapacityReservationId.1"])
        if target := form.get("InstanceId.1", form.get("InstanceId")):
            tags = self.tags(self.ec2.get_instance(target))
            self.require(
                f"ec2:{action}",
                {f"aws:ResourceTag/{key}": it for key, it in tags.items()},
                f"instance/{target}",
            )
        if action == "GetConsoleOutput":
            output = f"<output>{base64.b64encode(self.console().encode()).decode()}</output>"
            return re.sub("(?s)<output>.*</output>", output, self.forward(request))
        if action == "DescribeInstances":
            return self.describe(request)
        return self.forward(request)

    def forward(self, request):
        response = MOTO.post(self.url, data=request.body.encode(), headers=dict(request.headers))
        assert response.status_code < 500
        if response.status_code != 200:
            raise Reply(response.text, response.status_code)
        return response.text

    def describe(self, request):
        """Hides new instances, and ends each page after two instances, with moto's own token."""
        page = ElementTree.fromstring(re.sub(' xmlns="[^"]*"', "", self.forward(request)))
        listed = page.find("reservationSet")
        if len(listed) > 2:
            ElementTree.SubElement(page, "nextToken").text = listed[1].findtext("reservationId")
        listed[:] = [
            it for it in listed[:2] if self.visible[it.findtext(".//instanceId")] < time.monotonic()
        ]
        return ElementTree.tostring(page, "unicode")

    def run(self, request, form):
        assert len(form["ClientToken"]) <= 64 and len(self.user_data(form)) <= 16384
        key = form["ClientToken"], form["NetworkInterface.1.SubnetId"]
        if key not in self.launches:
            if request.fault in self.errors:
                raise self.error(*self.errors[request.fault])
            self.launches[key] = form, (answer := self.forward(request))
            instance = self.ec2.get_instance(re.search("<instanceId>(.*?)<", answer)[1])
            self.visible[instance.id], name = time.monotonic() + LAG, self.tags(instance)["Name"]
            self.requests.append(form)
            self.created[name] += 1
            if request.fault == "late capacity":
                self.evict(name, "Server.InsufficientInstanceCapacity")
        if self.launches[key][0] != form:
            raise self.error(400, "IdempotentParameterMismatch")
        return self.launches[key][1]

    def metadata(self, request):
        if (request.command, request.route) == ("PUT", "/latest/api/token"):
            assert int(request.headers["X-aws-ec2-metadata-token-ttl-seconds"]) > 0
            return "token"
        assert request.headers["X-aws-ec2-metadata-token"] == "token"
        if request.route == "/latest/meta-data/iam/security-credentials/":
            return "yard"
        assert request.route == "/latest/meta-data/iam/security-credentials/yard"
        role = sts_backends[ACCOUNT]["global"].assume_role(
            REGION, "i-1", self.role_arn, None, 3600, None
        )
        keys = {"AccessKeyId": role.access_key_id, "SecretAccessKey": role.secret_access_key}
        keys["Expiration"] = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 3600))
        return keys | {"Code": "Success", "Token": role.session_token}
