# Run with scripts/test-modules. The fake Compute Engine in provider/tests has the zones and the
# subnet of tests/cluster.yaml.

mock_provider "google" {
  mock_resource "google_compute_subnetwork" {
    defaults = { id = "projects/yard-lab/regions/us-central1/subnetworks/vms" }
  }
  mock_resource "google_service_account" {
    defaults = {
      name   = "projects/yard-lab/serviceAccounts/yard-provider@yard-lab.iam.gserviceaccount.com"
      email  = "yard-provider@yard-lab.iam.gserviceaccount.com"
      member = "serviceAccount:yard-provider@yard-lab.iam.gserviceaccount.com"
    }
  }
  mock_resource "google_storage_bucket" {
    defaults = { url = "gs://yard-1" }
  }
  mock_resource "google_service_account_key" {
    # {"private_key": "SECRET"}
    defaults = { private_key = "eyJwcml2YXRlX2tleSI6ICJTRUNSRVQifQ==" }
  }
}

override_resource {
  target = google_compute_address.head_public
  values = { address = "203.0.113.5" }
}

override_resource {
  target = google_service_account.bucket
  values = {
    name   = "projects/yard-lab/serviceAccounts/yard-bucket@yard-lab.iam.gserviceaccount.com"
    email  = "yard-bucket@yard-lab.iam.gserviceaccount.com"
    member = "serviceAccount:yard-bucket@yard-lab.iam.gserviceaccount.com"
  }
}

override_resource {
  target = google_project_iam_custom_role.subnet
  values = { name = "projects/yard-lab/roles/subnet" }
}

variables {
  project             = "yard-lab"
  ssh_cidrs           = ["198.51.100.7/32"]
  ssh_public_key_file = "tests/key.pub"
}

run "invalid_variables_are_refused" {
  command = plan
  variables {
    project             = "123456789012"
    ssh_cidrs           = ["2001:db8::/32"]
    ssh_public_key_file = "tests/cluster.yaml"
    name                = "My Cluster"
    admin               = "ubuntu"
    head_size           = "n4-standard-2"
    head_disk_gib       = 8
    pool_shapes         = []
    pool_max            = 0
    pool_disk_gib       = 10
    pool_image          = "Ubuntu 24.04"
  }
  expect_failures = [
    var.project, var.ssh_cidrs, var.ssh_public_key_file, var.name, var.admin, var.head_size,
    var.head_disk_gib, var.pool_shapes, var.pool_max, var.pool_disk_gib, var.pool_image,
  ]
}

run "another_region_needs_its_zones" {
  command = plan
  variables {
    region = "europe-west4"
  }
  expect_failures = [var.zones]
}

run "defaults" {
  assert {
    condition = google_compute_instance.head.deletion_protection && one(
      one(google_storage_bucket.cluster[0].lifecycle_rule).action
    ).type == "AbortIncompleteMultipartUpload"
    error_message = "The head VM must be protected, and abandoned uploads must expire."
  }
  assert {
    condition     = output.cluster_file == file("tests/cluster.yaml")
    error_message = "The output differs from tests/cluster.yaml:\n${output.cluster_file}"
  }
  assert {
    condition     = output.bucket_key == "" && length(google_service_account_key.bucket) == 0
    error_message = "An organization may forbid keys."
  }
  assert {
    condition = {
      for key, grant in google_service_account_iam_member.bucket :
      one(google_project_iam_custom_role.bucket[key].permissions) =>
      [regex("yard-\\w+@", grant.member), regex("yard-\\w+@", grant.service_account_id)]
      } == {
      "iam.serviceAccounts.getAccessToken" = ["yard-provider@", "yard-bucket@"]
      "iam.serviceAccounts.signBlob"       = ["yard-bucket@", "yard-bucket@"]
    }
    error_message = "The bucket's account must have no permission on the provider's."
  }
  assert {
    condition = alltrue([
      google_compute_firewall.ssh.source_ranges == toset(["198.51.100.7/32"]),
      one(one(google_compute_firewall.ssh.allow).ports) == "22",
      one(google_compute_firewall.ssh.target_service_accounts)
      == google_compute_instance.head.service_account[0].email,
      google_compute_firewall.internal.source_ranges == toset(["10.40.0.0/20"]),
    ])
    error_message = "Only the head's SSH port may be open, and only to ssh_cidrs."
  }
  assert {
    condition = alltrue([
      google_compute_router_nat.cluster.enable_dynamic_port_allocation,
      google_compute_router_nat.cluster.min_ports_per_vm >= 1024,
      google_compute_subnetwork.vms.private_ip_google_access,
    ])
    error_message = "VMs need many NAT ports, and must reach the bucket without NAT."
  }
  assert {
    condition = alltrue([
      google_compute_instance.head.metadata["block-project-ssh-keys"] == "TRUE",
      google_compute_instance.head.metadata["enable-oslogin"] == "FALSE",
      can(regex("^ubuntu:ssh-\\S+ \\S+ ubuntu$", google_compute_instance.head.metadata.ssh-keys)),
    ])
    error_message = "Only the given key may log in to the head."
  }
  assert {
    condition = alltrue([
      google_compute_instance.head.network_interface[0].network_ip == "10.40.0.4",
      google_compute_instance.head.network_interface[0].access_config[0].nat_ip == "203.0.113.5",
    ])
    error_message = "The head must have its reserved addresses."
  }
  assert {
    condition = endswith(
      google_project_iam_member.provider.condition[0].expression,
      "!resource.name.endsWith('/instances/yard-head')",
    )
    error_message = "The provider's role must not apply to the head."
  }
  assert {
    condition = alltrue([
      google_project_iam_member.provider.role == google_project_iam_custom_role.provider.name,
      google_compute_subnetwork_iam_member.provider.role == "projects/yard-lab/roles/subnet",
      length(setintersection(google_project_iam_custom_role.provider.permissions, [
        "compute.subnetworks.use", "compute.disks.use", "iam.serviceAccounts.actAs",
      ])) == 0,
    ])
    error_message = "The provider must not use other subnets, the head's disk, or other accounts."
  }
  assert {
    condition = alltrue([
      can(regex("_[0-9a-f]{8}$", google_project_iam_custom_role.provider.role_id)),
      can(regex("_[0-9a-f]{8}$", google_project_iam_custom_role.subnet.role_id)),
    ])
    error_message = "A role needs a new ID, because that of a deleted role stays reserved."
  }
  assert {
    condition = alltrue([
      google_storage_bucket.cluster[0].public_access_prevention == "enforced",
      google_storage_bucket.cluster[0].soft_delete_policy[0].retention_duration_seconds == 0,
      strcontains(google_storage_bucket_iam_member.cluster[0].member, ":yard-bucket@"),
      strcontains(google_project_iam_member.provider.member, ":yard-provider@"),
    ])
    error_message = "The bucket must be private, and its account must open nothing else."
  }
}

run "with_a_key" {
  variables {
    create_bucket_key = true
  }
  assert {
    condition     = jsondecode(output.bucket_key).private_key == "SECRET"
    error_message = "bucket_key must be the JSON key."
  }
  assert {
    condition     = can(regex("/yard-bucket@", google_service_account_key.bucket[0].service_account_id))
    error_message = "The key must open only the bucket."
  }
}

run "other_zones_keep_the_head" {
  command = plan
  variables {
    zones = ["us-central1-c"]
  }
  assert {
    condition     = google_compute_instance.head.zone == "us-central1-a"
    error_message = "A later apply must not replace the head VM."
  }
  assert {
    condition = alltrue([
      yamldecode(output.cluster_file).provider.config.gcp.zone == "us-central1-a",
      yamldecode(output.cluster_file).pools.gpu.zone == ["us-central1-c"],
    ])
    error_message = "The pool's zones must change, but not the provider's."
  }
}

run "without_a_bucket" {
  variables {
    create_bucket = false
    head_disk_gib = 2030
    pool_disk_gib = 1000
  }
  assert {
    condition     = output.bucket_key == "" && !strcontains(output.cluster_file, "bucket.")
    error_message = "The outputs must not refer to a bucket."
  }
  assert {
    condition = (
      yamldecode(output.cluster_file).coordinator.config == { evacuated_mib = 2000 * 1024 }
    )
    error_message = "Checkpoints must be able to use the head VM's disk."
  }
  assert {
    condition     = yamldecode(output.cluster_file).provider.config.gcp.disk == "1000GiB"
    error_message = "The pool's disks must have the size of pool_disk_gib."
  }
}
