# The VM of the coordinator and the provider. Its disk holds the cluster's state.

data "aws_ssm_parameter" "head_image" {
  name = "/aws/service/canonical/ubuntu/server/24.04/stable/current/amd64/hvm/ebs-gp3/ami-id"
}

resource "aws_key_pair" "head" {
  key_name_prefix = "${var.name}-"
  public_key      = trimspace(file(pathexpand(var.ssh_public_key_file)))

  # The VM reads the key only at its first boot, and another key pair would replace the VM.
  lifecycle {
    ignore_changes = [public_key]
  }
}

# The interface exists before the VM, so that the public address does not change during its boot.
resource "aws_network_interface" "head" {
  subnet_id       = aws_subnet.public.id
  private_ips     = [local.head_private_address]
  security_groups = [aws_security_group.head.id]
  tags            = { Name = "${var.name}-head" }
}

resource "aws_eip" "head" {
  domain            = "vpc"
  network_interface = aws_network_interface.head.id
  tags              = { Name = "${var.name}-head" }
  depends_on        = [aws_internet_gateway.cluster]
}

locals {
  head_private_address = cidrhost(local.network, 4)
}

resource "aws_instance" "head" {
  ami                  = data.aws_ssm_parameter.head_image.insecure_value
  instance_type        = var.head_size
  key_name             = aws_key_pair.head.key_name
  iam_instance_profile = aws_iam_instance_profile.provider.name
  tags                 = { Name = "${var.name}-head" }

  disable_api_termination = var.protect_head

  # `restrict_metadata` in the cluster file needs nftables.
  user_data = "#cloud-config\npackages: [nftables]\n"

  primary_network_interface {
    network_interface_id = aws_network_interface.head.id
  }

  metadata_options {
    http_endpoint               = "enabled"
    http_tokens                 = "required"
    http_put_response_hop_limit = 1
  }

  root_block_device {
    volume_type = "gp3"
    volume_size = var.head_disk_gib
    encrypted   = true
  }

  # A newer image must not replace the VM.
  lifecycle {
    ignore_changes = [ami, user_data]
  }

  # The first boot downloads packages. The bucket must not be destroyed before a protected VM.
  depends_on = [
    aws_s3_bucket.cluster,
    aws_eip.head,
    aws_route.internet,
    aws_route_table_association.public,
    aws_vpc_security_group_egress_rule.internet,
  ]
}
