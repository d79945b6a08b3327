# From the OpenTofu module deploy/aws. Apply it with `yard deploy cluster.yaml`.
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
      url: s3://yard-1/yard
      region: us-east-1
      credentials: instance-role
      metadata_endpoint: http://169.254.169.254
      identity: arn:aws:iam::123456789012:role/yard-bucket
      # The coordinator cannot reach the metadata service, and so cannot create VMs.
      credentials_socket: /run/yard-bucket.sock
provider:
  name: aws
  restrict_metadata: true
  config:
    driver: aws
    aws:
      endpoint: https://ec2.us-east-1.amazonaws.com
      quotas_endpoint: https://servicequotas.us-east-1.amazonaws.com
      region: us-east-1
      account: "123456789012"
      credentials: instance-role
      metadata_endpoint: http://169.254.169.254
      subnets: [subnet-0000000a]
      security_groups: [sg-0000000b]
      image: ami-12345678
pools:
  gpu:
    provider: aws
    shape: [g6.xlarge, g4dn.xlarge]
    zone: [us-east-1b]
    spot: true
    max: 4
    create_accounts: true
    # `python:` needs venv. Triton and torch.compile need a compiler and Python's headers.
    setup_command: >-
      python3 -c 'import ensurepip' && command -v g++ && command -v python3-config ||
      { apt-get update && NEEDRESTART_SUSPEND=1 apt-get install -y -o DPkg::Lock::Timeout=300
      python3-venv python3-dev build-essential; }
    price:
      g6.xlarge: 0.35
      g4dn.xlarge: 0.22
