# From the OpenTofu module deploy/gcp. Apply it with `yard deploy cluster.yaml`.
name: "yard"
hosts:
  - host: ubuntu@203.0.113.5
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
      url: gs://yard-1/yard
      credentials: attached-service-account
      metadata_endpoint: http://169.254.169.254
      identity: yard-bucket@yard-lab.iam.gserviceaccount.com
      # The coordinator cannot reach the metadata service, and so cannot create VMs.
      credentials_socket: /run/yard-bucket.sock
provider:
  name: gcp
  restrict_metadata: true
  config:
    driver: gcp
    gcp:
      endpoint: https://compute.googleapis.com
      resource_manager_endpoint: https://cloudresourcemanager.googleapis.com
      project: "yard-lab"
      zone: us-central1-a
      credentials: attached-service-account
      metadata_endpoint: http://169.254.169.254
      subnet: projects/yard-lab/regions/us-central1/subnetworks/vms
      image: "projects/ubuntu-os-accelerator-images/global/images/family/ubuntu-accelerator-2404-amd64-with-nvidia-580"
      # Large checkpoints need more: see "Size the pool's disks" in docs/operating/clouds.md.
      disk: 100GiB
      preemption_notice: 120s
pools:
  gpu:
    provider: gcp
    shape: [g2-standard-4]
    zone: [us-central1-a, us-central1-b]
    spot: true
    max: 4
    create_accounts: true
    # `python:` needs venv. Triton and torch.compile need a compiler and Python's headers.
    setup_command: >-
      python3 -c 'import ensurepip' && command -v g++ && command -v python3-config ||
      { apt-get update && NEEDRESTART_SUSPEND=1 apt-get install -y -o DPkg::Lock::Timeout=300
      python3-venv python3-dev build-essential; }
    price:
      g2-standard-4: 0.35
