# The head VM, which runs the coordinator and the provider. Its disk holds the cluster's state.

locals {
  head_login = "ubuntu"
  # The key's type and data, without its comment.
  ssh_public_key = regex("^\\S+ \\S+", file(pathexpand(var.ssh_public_key_file)))
}

resource "google_compute_address" "head_public" {
  name = "${var.name}-head-public"

  depends_on = [google_project_service.required]
}

resource "google_compute_address" "head_private" {
  name         = "${var.name}-head-private"
  address_type = "INTERNAL"
  subnetwork   = google_compute_subnetwork.vms.id
  address      = "10.40.0.4"
}

resource "google_compute_instance" "head" {
  name         = "${var.name}-head"
  zone         = var.zones[0]
  machine_type = var.head_size
  # A change of `head_size` restarts the VM.
  allow_stopping_for_update = true
  deletion_protection       = var.protect_head

  boot_disk {
    initialize_params {
      image = "ubuntu-os-cloud/ubuntu-2404-lts-amd64"
      type  = "pd-balanced"
      size  = var.head_disk_gib
    }
  }

  network_interface {
    subnetwork = google_compute_subnetwork.vms.id
    network_ip = google_compute_address.head_private.address

    access_config {
      nat_ip = google_compute_address.head_public.address
    }
  }

  service_account {
    email = google_service_account.provider.email
    # The account's roles limit its access.
    scopes = ["cloud-platform"]
  }

  # The organization policy compute.requireShieldedVm needs this.
  shielded_instance_config {
    enable_secure_boot = true
  }

  metadata = {
    ssh-keys = "${local.head_login}:${local.ssh_public_key} ${local.head_login}"
    # Each of the project's keys would get an account with root access.
    block-project-ssh-keys = "TRUE"
    # OS Login, which the project may have enabled, would make the VM ignore the key.
    enable-oslogin = "FALSE"
    # `restrict_metadata` in the cluster file needs nftables.
    user-data = "#cloud-config\npackages: [nftables]\n"
  }

  lifecycle {
    # A change to either would replace the VM, and so delete the cluster's state.
    ignore_changes = [boot_disk[0].initialize_params[0].image, zone]
  }

  # The bucket must not be destroyed before a protected VM.
  depends_on = [google_storage_bucket.cluster]
}
