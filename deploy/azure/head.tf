# The head VM, which runs the coordinator and the provider. Its disk holds the cluster's state.

locals {
  head_login           = "azureuser"
  head_private_address = "10.40.0.4"
  # The key's type and data, without its comment.
  ssh_public_key = regex("^\\S+ \\S+", file(pathexpand(var.ssh_public_key_file)))
}

resource "azurerm_public_ip" "head" {
  name                = "${var.name}-head"
  resource_group_name = azurerm_resource_group.cluster.name
  location            = var.region
  allocation_method   = "Static"
  sku                 = "Standard"
  # By default, Azure drops an SSH connection after four idle minutes.
  idle_timeout_in_minutes = 30
}

resource "azurerm_network_interface" "head" {
  name                = "${var.name}-head"
  resource_group_name = azurerm_resource_group.cluster.name
  location            = var.region

  ip_configuration {
    name                          = "primary"
    subnet_id                     = azurerm_subnet.vms.id
    private_ip_address_allocation = "Static"
    private_ip_address            = local.head_private_address
    public_ip_address_id          = azurerm_public_ip.head.id
  }

  # The VM installs packages when it boots, so its route to the internet must be final.
  depends_on = [azurerm_subnet_nat_gateway_association.vms]
}

resource "azurerm_linux_virtual_machine" "head" {
  name                  = "${var.name}-head"
  resource_group_name   = azurerm_resource_group.cluster.name
  location              = var.region
  size                  = var.head_size
  network_interface_ids = [azurerm_network_interface.head.id]
  admin_username        = local.head_login
  # `restrict_metadata` in the cluster file needs nftables.
  custom_data = base64encode("#cloud-config\npackages: [nftables]\n")

  admin_ssh_key {
    username   = local.head_login
    public_key = local.ssh_public_key
  }

  source_image_reference {
    publisher = "Canonical"
    offer     = "ubuntu-24_04-lts"
    sku       = "server"
    version   = "latest"
  }

  os_disk {
    storage_account_type = "Premium_LRS"
    disk_size_gb         = var.head_disk_gib
    # The host must not cache writes that the coordinator has acknowledged.
    caching = "ReadOnly"
  }

  identity {
    type = "SystemAssigned"
  }

  boot_diagnostics {}

  lifecycle {
    # A change to any of these would replace the VM, and so delete the cluster's state.
    ignore_changes = [admin_ssh_key, custom_data, source_image_reference]
  }
}

# OpenTofu removes the lock before the VM, so this guards only against the portal and the API.
resource "azurerm_management_lock" "head" {
  count = var.protect_head ? 1 : 0

  name       = "${var.name}-head"
  scope      = azurerm_linux_virtual_machine.head.id
  lock_level = "CanNotDelete"
  notes      = "The disk of this VM has the state of the Trainyard cluster."
}
