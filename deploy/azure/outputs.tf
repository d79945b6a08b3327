locals {
  private_key_file = trimsuffix(var.ssh_public_key_file, ".pub")
  # Without a private key next to the public one, `ssh` uses its agent.
  has_private_key = (
    endswith(var.ssh_public_key_file, ".pub") && fileexists(pathexpand(local.private_key_file))
  )
}

output "cluster_file" {
  description = "The file for `yard deploy`."
  value = templatefile("${path.module}/cluster.yaml.tftpl", {
    name            = var.name
    admin           = var.admin
    head            = "${local.head_login}@${azurerm_public_ip.head.ip_address}"
    private_address = local.head_private_address
    identity_file   = local.has_private_key ? local.private_key_file : null
    container       = one(azurerm_storage_container.bucket[*].name)
    storage_account = one(azurerm_storage_account.bucket[*].name)
    evacuated_mib   = max(var.head_disk_gib - 30, 10) * 1024
    subscription    = var.subscription_id
    resource_group  = azurerm_resource_group.pool_vms.name
    region          = var.region
    subnet          = azurerm_subnet.vms.id
    ssh_public_key  = local.ssh_public_key
    image           = var.pool_image
    shapes          = var.pool_shapes
    pool_max        = var.pool_max
  })
}

output "bucket_key" {
  description = "The contents of bucket.key. It is empty without `create_bucket_key`."
  sensitive   = true
  value = join("", [
    for account in azurerm_storage_account.bucket : "${account.name}:${account.primary_access_key}"
    if local.has_bucket_key
  ])
}

output "head_address" {
  description = "The public IP address of the head VM."
  value       = azurerm_public_ip.head.ip_address
}
