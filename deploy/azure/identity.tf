# The permissions of the provider, which uses the head VM's managed identity. The tests in
# provider/tests check the role files against the driver's calls.

locals {
  subscription_scope = "/subscriptions/${var.subscription_id}"
  provider_role      = jsondecode(file("${path.module}/provider-role.json"))
  catalog_role       = jsondecode(file("${path.module}/catalog-role.json"))
  # A role's name must be unique in the whole tenant.
  role_name_suffix = "(${var.name}, ${var.subscription_id})"
}

# The pools' VMs have their own group, so that the provider cannot change the head VM.
resource "azurerm_resource_group" "pool_vms" {
  provider = azurerm.pool_vms
  name     = "${var.name}-vms"
  location = var.region

  # `tofu destroy` must delete this group first: a subnet cannot be deleted while a VM uses it.
  depends_on = [azurerm_subnet_nat_gateway_association.vms]
}

resource "azurerm_role_definition" "provider" {
  name              = "${local.provider_role.Name} ${local.role_name_suffix}"
  description       = local.provider_role.Description
  scope             = local.subscription_scope
  assignable_scopes = [local.subscription_scope]

  permissions {
    actions = local.provider_role.Actions
  }
}

resource "azurerm_role_definition" "catalog" {
  name              = "${local.catalog_role.Name} ${local.role_name_suffix}"
  description       = local.catalog_role.Description
  scope             = local.subscription_scope
  assignable_scopes = [local.subscription_scope]

  permissions {
    actions = local.catalog_role.Actions
  }
}

resource "azurerm_role_assignment" "provider" {
  for_each = {
    vms = {
      role  = azurerm_role_definition.provider
      scope = azurerm_resource_group.pool_vms.id
    }
    network = {
      role  = azurerm_role_definition.provider
      scope = azurerm_virtual_network.cluster.id
    }
    catalog = {
      role  = azurerm_role_definition.catalog
      scope = local.subscription_scope
    }
  }

  scope              = each.value.scope
  role_definition_id = each.value.role.role_definition_resource_id
  principal_id       = azurerm_linux_virtual_machine.head.identity[0].principal_id
  # With a type, Azure does not look up the identity, which may not have replicated yet.
  principal_type = "ServicePrincipal"
}
