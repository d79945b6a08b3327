# The bucket for checkpoints and large outputs, and an account that can use only this bucket. The
# head VM impersonates that account for the coordinator, which never gets the head VM's own token.

locals {
  # A cluster whose coordinator uses a key has it in bucket.key, and must not lose it by an apply.
  has_key_file   = try(length(file("${path.module}/bucket.key")) > 0, false)
  has_bucket_key = var.create_bucket && coalesce(var.create_bucket_key, local.has_key_file)
}

resource "google_storage_bucket" "cluster" {
  count = var.create_bucket ? 1 : 0

  name                        = "${var.name}-${local.random_suffix}"
  location                    = upper(var.region)
  uniform_bucket_level_access = true
  public_access_prevention    = "enforced"
  force_destroy               = var.force_destroy_bucket

  # By default, each deleted checkpoint would be billed for seven more days.
  soft_delete_policy {
    retention_duration_seconds = 0
  }

  # The parts of an interrupted upload are billed, but are in no listing.
  lifecycle_rule {
    action {
      type = "AbortIncompleteMultipartUpload"
    }
    condition {
      age = 7
    }
  }

  depends_on = [google_project_service.required]
}

resource "google_service_account" "bucket" {
  count = var.create_bucket ? 1 : 0

  account_id   = "${var.name}-bucket"
  display_name = "Trainyard bucket access of the cluster ${var.name}"

  depends_on = [google_project_service.required]
}

resource "google_storage_bucket_iam_member" "cluster" {
  count = var.create_bucket ? 1 : 0

  bucket = google_storage_bucket.cluster[0].name
  role   = "roles/storage.objectUser"
  member = google_service_account.bucket[0].member

  # This gives the new account time to replicate.
  depends_on = [google_compute_instance.head]
}

# The predefined role for these permissions, Service Account Token Creator, has several more.
resource "google_project_iam_custom_role" "bucket" {
  for_each = var.create_bucket ? {
    token  = "iam.serviceAccounts.getAccessToken"
    signer = "iam.serviceAccounts.signBlob"
  } : {}

  role_id     = "yard_bucket_${each.key}_${local.random_suffix}"
  title       = "Trainyard bucket ${each.key} (${var.name})"
  permissions = [each.value]

  depends_on = [google_project_service.required]
}

# The head VM gets tokens of the bucket's account, and that account signs the URLs for the nodes.
resource "google_service_account_iam_member" "bucket" {
  for_each = var.create_bucket ? {
    token  = google_service_account.provider.member
    signer = google_service_account.bucket[0].member
  } : {}

  service_account_id = google_service_account.bucket[0].name
  role               = google_project_iam_custom_role.bucket[each.key].name
  member             = each.value

  # This gives the new accounts and roles time to replicate.
  depends_on = [google_compute_instance.head]
}

resource "google_service_account_key" "bucket" {
  count = local.has_bucket_key ? 1 : 0

  service_account_id = google_service_account.bucket[0].name

  depends_on = [google_storage_bucket_iam_member.cluster]
}
