# From the OpenTofu module deploy/azure. Apply it with `yard deploy cluster.yaml`.
name: "yard"
hosts:
  - host: azureuser@203.0.113.5
    name: head
    address: 10.40.0.4
    roles: [coordinator, provider]
ssh:
  # The VM is new, and may still be booting.
  options: { ConnectionAttempts: 60, StrictHostKeyChecking: accept-new }
admin: "trainer"
create_accounts: true
coordinator:
  config:
    bucket:
      url: az://cluster/yard
      credentials: managed-identity
      metadata_endpoint: http://169.254.169.254
      account: yard1
      # The coordinator cannot reach the metadata service, and so cannot create VMs.
      credentials_socket: /run/yard-bucket.sock
provider:
  name: azure
  restrict_metadata: true
  config:
    driver: azure
    azure:
      endpoint: https://management.azure.com
      subscription: "00000000-0000-0000-0000-000000000000"
      resource_group: yard-vms
      location: eastus
      credentials: managed-identity
      metadata_endpoint: http://169.254.169.254
      boot_log_domains: [blob.storage.azure.net, blob.core.windows.net]
      subnet: /subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/yard/providers/Microsoft.Network/virtualNetworks/yard/subnets/vms
      image: "microsoft-dsvm:ubuntu-hpc:2404:latest"
      # Azure requires a key for the account azureuser of each VM.
      ssh_public_key: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIHdqqoL0O2XUjyvxPl/gFI7wySRPbmDkqE/fMy33qn4e
pools:
  gpu:
    provider: azure
    shape: [Standard_NC24ads_A100_v4]
    spot: true
    max: 4
    create_accounts: true
    # `python:` needs venv. Triton and torch.compile need a compiler and Python's headers.
    setup_command: >-
      python3 -c 'import ensurepip' && command -v g++ && command -v python3-config ||
      { apt-get update && NEEDRESTART_SUSPEND=1 apt-get install -y -o DPkg::Lock::Timeout=300
      python3-venv python3-dev build-essential; }
    price:
      Standard_NC24ads_A100_v4: 0.75
