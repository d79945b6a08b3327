# The bucket for checkpoints and large outputs. The coordinator gets tokens of the head VM's
# identity that only Azure Storage accepts. A key would open a whole storage account, so the bucket
# is the only container of its account.

locals {
  # A cluster whose coordinator uses a key has it in bucket.key, and must not lose it by an apply.
  has_key_file   = try(length(file("${path.module}/bucket.key")) > 0, false)
  has_bucket_key = var.create_bucket && coalesce(var.create_bucket_key, local.has_key_file)
}

# Its random ID makes the account's name unique in Azure.
resource "terraform_data" "unique" {}

resource "azurerm_storage_account" "bucket" {
  count = var.create_bucket ? 1 : 0

  # A name has at most 24 letters and digits.
  name = join("", [
    substr(replace(var.name, "-", ""), 0, 16),
    substr(terraform_data.unique.id, 0, 8),
  ])
  resource_group_name             = azurerm_resource_group.cluster.name
  location                        = var.region
  account_tier                    = "Standard"
  account_replication_type        = "LRS"
  min_tls_version                 = "TLS1_2"
  allow_nested_items_to_be_public = false
  shared_access_key_enabled       = local.has_bucket_key

  network_rules {
    default_action             = "Deny"
    bypass                     = ["None"]
    virtual_network_subnet_ids = [azurerm_subnet.vms.id]
  }

  # Azure refuses the rule while the subnet is being updated.
  depends_on = [azurerm_subnet_nat_gateway_association.vms]
}

resource "azurerm_storage_container" "bucket" {
  count = var.create_bucket ? 1 : 0

  name                  = "cluster"
  storage_account_id    = azurerm_storage_account.bucket[0].id
  container_access_type = "private"
}

resource "azurerm_role_assignment" "bucket" {
  for_each = var.create_bucket ? {
    "Storage Blob Data Contributor" = azurerm_storage_container.bucket[0].id
    # The keys that sign URLs for the nodes belong to the account. They add no other permission.
    "Storage Blob Delegator" = azurerm_storage_account.bucket[0].id
  } : {}

  role_definition_name = each.key
  scope                = each.value
  principal_id         = azurerm_linux_virtual_machine.head.identity[0].principal_id
  principal_type       = "ServicePrincipal"
}
