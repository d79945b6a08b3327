# Run with scripts/test-modules. provider/tests/test_aws_module.py also applies the module to moto.

mock_provider "aws" {
  mock_data "aws_caller_identity" {
    defaults = { account_id = "123456789012" }
  }
  mock_data "aws_availability_zones" {
    defaults = { names = ["us-east-1b"] }
  }
  mock_data "aws_ec2_instance_type_offerings" {
    defaults = { locations = ["us-east-1b", "us-east-1-bos-1a"] }
  }
  mock_data "aws_ssm_parameter" {
    defaults = { insecure_value = "ami-12345678" }
  }
  mock_resource "aws_subnet" {
    defaults = {
      id  = "subnet-0000000a"
      arn = "arn:aws:ec2:us-east-1:123456789012:subnet/subnet-0000000a"
    }
  }
  mock_resource "aws_eip" {
    defaults = { public_ip = "203.0.113.5" }
  }
  mock_resource "aws_s3_bucket" {
    defaults = { bucket = "yard-1", arn = "arn:aws:s3:::yard-1" }
  }
  mock_resource "aws_iam_access_key" {
    defaults = { id = "KEY", secret = "SECRET" }
  }
}

override_resource {
  target = aws_security_group.nodes
  values = { id = "sg-0000000b" }
}

override_resource {
  target = aws_iam_role.bucket
  values = { arn = "arn:aws:iam::123456789012:role/yard-bucket", id = "yard-bucket" }
}

variables {
  ssh_cidrs           = ["198.51.100.7/32"]
  ssh_public_key_file = "tests/key.pub"
}

run "invalid_variables_are_refused" {
  command = plan
  variables {
    ssh_cidrs           = ["198.51.100.7"]
    ssh_public_key_file = "tests/cluster.yaml"
    name                = "My Cluster"
    admin               = "ubuntu"
    head_disk_gib       = 8
    pool_max            = 0
    pool_image          = "ubuntu"
  }
  expect_failures = [
    var.ssh_cidrs, var.ssh_public_key_file, var.name, var.admin, var.head_disk_gib, var.pool_max,
    var.pool_image,
  ]
}

run "shapes_that_no_zone_offers_are_refused" {
  command = plan
  override_data {
    target = data.aws_ec2_instance_type_offerings.zones
    values = { locations = [] }
  }
  expect_failures = [aws_vpc.cluster]
}

run "the_head_and_the_pool_use_zones_that_offer_the_shapes" {
  command = plan
  override_data {
    target = data.aws_availability_zones.all
    values = { names = ["us-east-1a", "us-east-1b"] }
  }
  assert {
    condition     = aws_subnet.public.availability_zone == "us-east-1b"
    error_message = "The head VM must be in a zone that offers the shapes."
  }
  assert {
    condition     = strcontains(output.cluster_file, "zone: [us-east-1b]\n")
    error_message = "The pool must use only zones that offer its shapes."
  }
}

run "defaults" {
  assert {
    condition = aws_instance.head.disable_api_termination && one(
      one(aws_s3_bucket_lifecycle_configuration.cluster.rule).abort_incomplete_multipart_upload
    ).days_after_initiation == 7
    error_message = "The head VM must be protected, and abandoned uploads must expire."
  }
  assert {
    condition     = output.cluster_file == file("tests/cluster.yaml")
    error_message = "The output differs from tests/cluster.yaml:\n${output.cluster_file}"
  }
  assert {
    condition     = output.bucket_key == "" && length(aws_iam_user.bucket) == 0
    error_message = "An organization may forbid IAM users."
  }
  assert {
    condition = alltrue([
      one(jsondecode(aws_iam_role.bucket.assume_role_policy).Statement).Principal
      == { AWS = aws_iam_role.provider.arn },
      one(jsondecode(aws_iam_role_policy.assume_bucket_role.policy).Statement).Resource
      == [aws_iam_role.bucket.arn],
      aws_iam_role_policy.bucket.role == "yard-bucket",
    ])
    error_message = "Only the head VM may assume the bucket's role, and it may assume no other."
  }
  assert {
    condition = alltrue([
      aws_instance.head.metadata_options[0].http_tokens == "required",
      aws_instance.head.metadata_options[0].http_put_response_hop_limit == 1,
      aws_instance.head.root_block_device[0].encrypted,
      !contains(keys(aws_instance.head.tags), "yard-cluster"),
    ])
    error_message = "The head VM needs IMDSv2 and an encrypted disk, and no tag yard-cluster."
  }
  assert {
    condition = [
      for rule in aws_vpc_security_group_ingress_rule.ssh :
      [rule.cidr_ipv4, rule.from_port, rule.to_port]
    ] == [["198.51.100.7/32", 22, 22]]
    error_message = "Only SSH from ssh_cidrs may be open."
  }
  assert {
    condition = (
      aws_route.nat.nat_gateway_id == aws_nat_gateway.cluster.id &&
      aws_vpc_endpoint.s3.vpc_endpoint_type == "Gateway" &&
      contains(aws_vpc_endpoint.s3.route_table_ids, aws_route.nat.route_table_id)
    )
    error_message = "Pool VMs must reach S3 through the free endpoint, and the rest through NAT."
  }
  assert {
    condition = alltrue([
      for statement in jsondecode(aws_iam_role_policy.provider.policy).Statement :
      !strcontains(join(" ", statement.Action), "*") &&
      (statement.Resource != "*" || statement.Sid == "Read")
    ])
    error_message = "The role must name its actions, and the resources that it changes."
  }
  assert {
    condition = flatten(jsondecode(aws_iam_role_policy.bucket.policy).Statement[*].Resource) == [
      "arn:aws:s3:::yard-1", "arn:aws:s3:::yard-1/*",
    ]
    error_message = "The bucket's role must open only that bucket."
  }
  assert {
    condition = alltrue([
      aws_s3_bucket_public_access_block.cluster.block_public_acls,
      aws_s3_bucket_public_access_block.cluster.block_public_policy,
    ])
    error_message = "The bucket must be private."
  }
}

run "a_new_image_and_other_zones_keep_the_head" {
  command = plan
  override_data {
    target = data.aws_ssm_parameter.head_image
    values = { insecure_value = "ami-99999999" }
  }
  override_data {
    target = data.aws_ec2_instance_type_offerings.zones
    values = { locations = ["us-east-1a"] }
  }
  override_data {
    target = data.aws_availability_zones.all
    values = { names = ["us-east-1a", "us-east-1b"] }
  }
  assert {
    condition = (
      aws_instance.head.ami == "ami-12345678" && aws_subnet.public.availability_zone == "us-east-1b"
    )
    error_message = "A later apply must not replace the head VM."
  }
}

run "with_a_key" {
  variables {
    create_bucket_key = true
  }
  assert {
    condition     = output.bucket_key == "KEY:SECRET" && !strcontains(output.cluster_file, "SECRET")
    error_message = "Only bucket_key may have the key, as KEY_ID:SECRET_KEY."
  }
}
