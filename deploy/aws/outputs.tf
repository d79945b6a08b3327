data "aws_ssm_parameter" "pool_image" {
  count = var.pool_image == null ? 1 : 0
  name  = "/aws/service/deeplearning/ami/x86_64/${local.pool_image_family}/latest/ami-id"
}

locals {
  pool_image_family = "base-oss-nvidia-driver-gpu-ubuntu-22.04"
  pool_image        = try(data.aws_ssm_parameter.pool_image[0].insecure_value, var.pool_image)

  head_zone = aws_subnet.public.availability_zone
  # Traffic between zones is billed, so the zone of the head VM and the NAT gateway comes first.
  zones_by_cost = distinct(concat([local.head_zone], keys(aws_subnet.private)))

  private_key_file = trimsuffix(var.ssh_public_key_file, ".pub")
  has_private_key = (
    endswith(var.ssh_public_key_file, ".pub") && fileexists(pathexpand(local.private_key_file))
  )
}

output "cluster_file" {
  description = "The file for `yard deploy`."
  value = templatefile("${path.module}/cluster.yaml.tftpl", {
    name            = var.name
    admin           = var.admin
    public_address  = aws_eip.head.public_ip
    private_address = local.head_private_address
    identity_file   = local.has_private_key ? local.private_key_file : ""
    region          = var.region
    account         = data.aws_caller_identity.current.account_id
    bucket          = aws_s3_bucket.cluster.bucket
    bucket_role     = aws_iam_role.bucket.arn
    subnets         = [for zone in local.zones_by_cost : aws_subnet.private[zone].id]
    security_group  = aws_security_group.nodes.id
    image           = local.pool_image
    shapes          = var.pool_shapes
    zones           = [for zone in local.zones_by_cost : zone if contains(local.pool_zones, zone)]
    max             = var.pool_max
  })
}

output "bucket_key" {
  description = "The contents of bucket.key. It is empty without `create_bucket_key`."
  value       = join("", [for key in aws_iam_access_key.bucket : "${key.id}:${key.secret}"])
  sensitive   = true
}

output "head_address" {
  description = "The public address of the head VM."
  value       = aws_eip.head.public_ip
}
