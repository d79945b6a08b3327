locals {
  default_pool_image = join("/", [
    "projects/ubuntu-os-accelerator-images/global/images/family",
    "ubuntu-accelerator-2404-amd64-with-nvidia-580",
  ])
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
    head            = "${local.head_login}@${google_compute_address.head_public.address}"
    private_address = google_compute_address.head_private.address
    identity_file   = local.has_private_key ? local.private_key_file : null
    bucket_url      = one(google_storage_bucket.cluster[*].url)
    bucket_account  = one(google_service_account.bucket[*].email)
    evacuated_mib   = max(var.head_disk_gib - 30, 10) * 1024
    project         = var.project
    # The provider's zone must not change while it has VMs, and the head's never does.
    default_zone = google_compute_instance.head.zone
    zones        = var.zones
    subnet       = google_compute_subnetwork.vms.id
    image        = coalesce(var.pool_image, local.default_pool_image)
    shapes       = var.pool_shapes
    pool_max     = var.pool_max
    disk_gib     = var.pool_disk_gib
  })
}

output "bucket_key" {
  description = "The contents of bucket.key. It is empty without `create_bucket_key`."
  sensitive   = true
  value = join("", [
    for key in google_service_account_key.bucket : base64decode(key.private_key)
  ])
}

output "head_address" {
  description = "The public IP address of the head VM."
  value       = google_compute_address.head_public.address
}
