# Run with scripts/test-modules. azurerm checks the form of each ID, even that of a mock. The fake
# Azure in provider/tests has the subscription, the group and the subnet of tests/cluster.yaml.

mock_provider "azurerm" {
  mock_resource "azurerm_virtual_network" {
    defaults = {
      id = "/subscriptions/s/resourceGroups/yard/providers/Microsoft.Network/virtualNetworks/yard"
    }
  }
  mock_resource "azurerm_subnet" {
    defaults = {
      id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/yard/providers/Microsoft.Network/virtualNetworks/yard/subnets/vms"
    }
  }
  mock_resource "azurerm_public_ip" {
    defaults = {
      id = "/subscriptions/s/resourceGroups/g/providers/Microsoft.Network/publicIPAddresses/a"

      ip_address = "203.0.113.5"
    }
  }
  mock_resource "azurerm_nat_gateway" {
    defaults = {
      id = "/subscriptions/s/resourceGroups/g/providers/Microsoft.Network/natGateways/n"
    }
  }
  mock_resource "azurerm_network_security_group" {
    defaults = {
      id = "/subscriptions/s/resourceGroups/g/providers/Microsoft.Network/networkSecurityGroups/n"
    }
  }
  mock_resource "azurerm_network_interface" {
    defaults = {
      id = "/subscriptions/s/resourceGroups/g/providers/Microsoft.Network/networkInterfaces/n"
    }
  }
  mock_resource "azurerm_storage_account" {
    defaults = {
      id = "/subscriptions/s/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/a"

      primary_access_key = "SECRET"
    }
  }
  mock_resource "azurerm_storage_container" {
    defaults = {
      id = "/subscriptions/s/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/a/blobServices/default/containers/cluster"
    }
  }
}

mock_provider "azurerm" {
  alias = "pool_vms"
  mock_resource "azurerm_resource_group" {
    defaults = { id = "/subscriptions/s/resourceGroups/yard-vms" }
  }
}

override_resource {
  target = azurerm_role_definition.provider
  values = { role_definition_resource_id = "provider" }
}

override_resource {
  target = azurerm_role_definition.catalog
  values = { role_definition_resource_id = "catalog" }
}

variables {
  subscription_id     = "00000000-0000-0000-0000-000000000000"
  ssh_cidrs           = ["198.51.100.7/32"]
  ssh_public_key_file = "tests/key.pub"
}

run "invalid_variables_are_refused" {
  command = plan
  variables {
    subscription_id     = "Pay-As-You-Go"
    region              = "East US"
    ssh_cidrs           = ["198.51.100.7/24"]
    ssh_public_key_file = "tests/missing.pub"
    name                = "My Cluster"
    admin               = "azureuser"
    head_size           = "D2s_v5"
    head_disk_gib       = 8
    pool_shapes         = [{ name = "Standard_NC24ads_A100_v4", price = 0 }]
    pool_max            = 0
    pool_image          = "Ubuntu2404"
  }
  expect_failures = [
    var.subscription_id, var.region, var.ssh_cidrs, var.ssh_public_key_file, var.name, var.admin,
    var.head_size, var.head_disk_gib, var.pool_shapes, var.pool_max, var.pool_image,
  ]
}

run "defaults" {
  assert {
    condition     = azurerm_management_lock.head[0].scope == azurerm_linux_virtual_machine.head.id
    error_message = "The head VM must be protected."
  }
  assert {
    # The account's name is random.
    condition = (
      replace(output.cluster_file, "/yard[0-9a-f]{8}/", "yard1") == file("tests/cluster.yaml")
    )
    error_message = "The output differs from tests/cluster.yaml:\n${output.cluster_file}"
  }
  assert {
    condition = (
      output.bucket_key == "" && !azurerm_storage_account.bucket[0].shared_access_key_enabled
    )
    error_message = "An organization may forbid account keys."
  }
  assert {
    condition = {
      for role, assignment in azurerm_role_assignment.bucket : role => basename(assignment.scope)
    } == { "Storage Blob Data Contributor" = "cluster", "Storage Blob Delegator" = "a" }
    error_message = "The head VM may use only the blobs of the container."
  }
  assert {
    condition = alltrue([
      azurerm_network_security_rule.ssh.source_address_prefixes == toset(["198.51.100.7/32"]),
      azurerm_network_security_rule.ssh.destination_address_prefix == "10.40.0.4",
      azurerm_network_security_rule.ssh.destination_port_range == "22",
      azurerm_subnet_network_security_group_association.vms.subnet_id == azurerm_subnet.vms.id,
    ])
    error_message = "Only the head's SSH port may be open, and only to ssh_cidrs."
  }
  assert {
    condition = alltrue([
      azurerm_subnet_nat_gateway_association.vms.subnet_id == azurerm_subnet.vms.id,
      contains(azurerm_subnet.vms.service_endpoints, "Microsoft.Storage"),
    ])
    error_message = "VMs must reach the bucket through the free endpoint, and the rest through NAT."
  }
  assert {
    condition = alltrue([
      azurerm_public_ip.head.allocation_method == "Static",
      azurerm_network_interface.head.ip_configuration[0].private_ip_address_allocation == "Static",
      azurerm_network_interface.head.ip_configuration[0].private_ip_address == "10.40.0.4",
    ])
    error_message = "The head's addresses must not change."
  }
  assert {
    condition = {
      for assignment in azurerm_role_assignment.provider :
      basename(assignment.scope) => assignment.role_definition_id
    } == { "yard-vms" = "provider", "yard" = "provider", (var.subscription_id) = "catalog" }
    error_message = "Only the catalog role may apply to the whole subscription."
  }
  assert {
    condition = alltrue([
      azurerm_role_assignment.provider["network"].scope == azurerm_virtual_network.cluster.id,
      azurerm_linux_virtual_machine.head.resource_group_name == "yard",
      azurerm_storage_account.bucket[0].resource_group_name == "yard",
    ])
    error_message = "The head and the bucket must be outside the provider's scopes."
  }
  assert {
    condition = alltrue(concat(
      [for action in local.catalog_role.Actions : can(regex("^[^*]+/read$", action))],
      [for action in local.provider_role.Actions : !strcontains(action, "*")],
    ))
    error_message = "The roles must name their actions, and the catalog role may only read."
  }
  assert {
    condition = alltrue([
      !azurerm_storage_account.bucket[0].allow_nested_items_to_be_public,
      azurerm_storage_account.bucket[0].network_rules[0].default_action == "Deny",
      one(azurerm_storage_account.bucket[0].network_rules[0].virtual_network_subnet_ids)
      == azurerm_subnet.vms.id,
    ])
    error_message = "The bucket must be private, and reachable from the subnet."
  }
}

run "with_a_key" {
  variables {
    create_bucket_key = true
  }
  assert {
    condition     = can(regex("^yard[0-9a-f]{8}:SECRET$", output.bucket_key))
    error_message = "bucket_key must be ACCOUNT:ACCOUNT_KEY."
  }
  assert {
    condition     = azurerm_storage_account.bucket[0].shared_access_key_enabled
    error_message = "The account must accept its key."
  }
}

run "another_key_keeps_the_head" {
  command = plan
  variables {
    ssh_public_key_file = "tests/other-key.pub"
  }
  assert {
    condition = startswith(
      file("tests/key.pub"), one(azurerm_linux_virtual_machine.head.admin_ssh_key).public_key
    )
    error_message = "A later apply must not replace the head VM."
  }
}

run "the_longest_name_fits" {
  variables {
    name = "a-namewith20letters1"
  }
  assert {
    condition     = can(regex("^aname[a-z0-9]{19}$", azurerm_storage_account.bucket[0].name))
    error_message = "The name of a storage account has at most 24 letters and digits."
  }
}

run "without_a_bucket" {
  variables {
    create_bucket = false
    head_disk_gib = 2030
    pool_shapes = [
      { name = "Standard_NC40ads_H100_v5", price = 2 },
      { name = "Standard_NC24ads_A100_v4", price = 0.75 },
    ]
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
    condition     = yamldecode(output.cluster_file).pools.gpu.shape == var.pool_shapes[*].name
    error_message = "The shapes must keep their order."
  }
}
