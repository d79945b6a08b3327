variable "ssh_cidrs" {
  description = "IPv4 ranges that may connect to the head VM by SSH, such as [\"198.51.100.7/32\"]."
  type        = list(string)

  validation {
    condition = length(var.ssh_cidrs) > 0 && alltrue([
      for range in var.ssh_cidrs :
      can(cidrnetmask(range)) && try(cidrsubnet(range, 0, 0), "") == range
    ])
    error_message = "ssh_cidrs must list IPv4 networks. Write one address as [\"198.51.100.7/32\"]."
  }
}

variable "ssh_public_key_file" {
  description = "Your public SSH key, for the login `ubuntu` on the head VM."
  type        = string
  default     = "~/.ssh/id_ed25519.pub"

  validation {
    condition     = can(regex("^ssh-(ed25519|rsa) ", file(pathexpand(var.ssh_public_key_file))))
    error_message = "ssh_public_key_file must be a public Ed25519 or RSA key, from ssh-keygen."
  }
}

variable "name" {
  description = "Name of the cluster, and prefix of its resources. Do not change it later."
  type        = string
  default     = "yard"

  validation {
    condition     = can(regex("^[a-z][a-z0-9-]{1,18}[a-z0-9]$", var.name))
    error_message = "name must have 3 to 20 lowercase letters, digits or inner hyphens."
  }
}

variable "region" {
  description = "AWS region. Do not change it later."
  type        = string
  default     = "us-east-1"

  validation {
    condition = (
      can(regex("^[a-z]{2}-[a-z]+-[0-9]+$", var.region)) && !startswith(var.region, "cn-")
    )
    error_message = "region must be a region like us-east-1, outside China and GovCloud."
  }
}

variable "admin" {
  description = "The cluster's first user, and the unprivileged Unix account that runs its jobs."
  type        = string
  default     = "trainer"

  validation {
    condition     = can(regex("^[a-z][a-z0-9-]{0,31}$", var.admin))
    error_message = "admin must have at most 32 lowercase letters, digits or hyphens."
  }

  validation {
    condition     = !contains(["root", "ubuntu", "admin", "ec2-user", "ssm-user"], var.admin)
    error_message = "admin must not be an account of the VM images, which can become root."
  }
}

variable "head_size" {
  description = "Instance type of the head VM, with an x86-64 CPU. A change restarts the VM."
  type        = string
  default     = "m6i.large"

  validation {
    condition     = can(regex("^[a-z0-9-]+\\.[a-z0-9-]+$", var.head_size))
    error_message = "head_size must be an instance type, such as m6i.large."
  }
}

variable "protect_head" {
  description = "Whether the cloud refuses to delete the head VM, whose disk has the cluster's state."
  type        = bool
  default     = true
}

variable "head_disk_gib" {
  description = "Size of the head VM's disk, in GiB. It can grow later, but not shrink."
  type        = number
  default     = 100

  validation {
    condition     = var.head_disk_gib >= 30 && floor(var.head_disk_gib) == var.head_disk_gib
    error_message = "head_disk_gib must be a whole number of at least 30."
  }
}

variable "pool_shapes" {
  description = "Instance types of the pool `gpu` in order of preference, with hourly spot prices."
  type        = list(object({ name = string, price = number }))
  default = [
    { name = "g6.xlarge", price = 0.35 },
    { name = "g4dn.xlarge", price = 0.22 },
  ]

  validation {
    condition = length(var.pool_shapes) > 0 && alltrue([
      for shape in var.pool_shapes :
      can(regex("^[a-z0-9-]+\\.[a-z0-9-]+$", shape.name)) && shape.price > 0
    ])
    error_message = "pool_shapes must be a list like [{ name = \"g6.xlarge\", price = 0.35 }]."
  }

  validation {
    condition     = length(distinct(var.pool_shapes[*].name)) == length(var.pool_shapes)
    error_message = "pool_shapes must name each instance type only once."
  }
}

variable "pool_max" {
  description = "Largest number of VMs in the pool `gpu`."
  type        = number
  default     = 4

  validation {
    condition     = var.pool_max >= 1 && floor(var.pool_max) == var.pool_max
    error_message = "pool_max must be a whole number of at least 1."
  }
}

variable "pool_image" {
  description = "AMI of the pools' VMs. Default: the newest Deep Learning Base AMI (Ubuntu)."
  type        = string
  default     = null

  validation {
    condition     = var.pool_image == null || can(regex("^ami-[0-9a-f]+$", var.pool_image))
    error_message = "pool_image must be the ID of an AMI, such as ami-0123456789abcdef0."
  }
}

variable "force_destroy_bucket" {
  description = "Whether `tofu destroy` deletes the bucket even if it has checkpoints and outputs."
  type        = bool
  default     = true
}

variable "create_bucket_key" {
  description = "Whether the bucket also has a permanent key. Default: while bucket.key is here."
  type        = bool
  default     = null
}
