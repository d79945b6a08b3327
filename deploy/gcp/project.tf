# What the other resources need from the project.

resource "google_project_service" "required" {
  for_each = toset(["cloudresourcemanager", "compute", "iam", "iamcredentials", "storage"])

  service = "${each.key}.googleapis.com"
  # Disabling an API would also affect resources that are not the cluster's.
  disable_on_destroy = false
}

resource "terraform_data" "unique" {}

locals {
  # A bucket's name must be unique in Google Cloud, and the ID of a deleted role stays reserved for
  # up to 37 days.
  random_suffix = substr(terraform_data.unique.id, 0, 8)
}
