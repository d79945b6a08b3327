variable "subscription_id" {
  description = "ID of the subscription, from `az account show --query id`."
  type        = string

  validation {
    condition     = can(regex("^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$", var.subscription_id))
    error_message = "subscription_id must be a lowercase UUID, from `az account show --query id`."
  }
}

variable "region" {
  description = "Azure region. Do not change it later."
  type        = string
  default     = "eastus"

  validation {
    condition     = can(regex("^[a-z]+[0-9]*$", var.region))
    error_message = "region must be a short name, such as eastus or westus3."
  }
}

variable "ssh_cidrs" {
  description = "IPv4 ranges that may connect to the head VM by SSH, such as [\"198.51.100.7/32\"]."
  type        = list(string)

  validation {
    condition = length(var.ssh_cidrs) > 0 && alltrue([
      for range in var.ssh_cidrs :
      try(cidrsubnet(range, 0, 0), "") == range && can(cidrnetmask(range))
    ])
    error_message = "ssh_cidrs must list IPv4 networks. Write one address as [\"198.51.100.7/32\"]."
  }
}

variable "ssh_public_key_file" {
  description = "Your public SSH key, for the login `azureuser` on the head VM."
  type        = string
  default     = "~/.ssh/id_ed25519.pub"

  validation {
    condition     = can(regex("^ssh-(ed25519|rsa) \\S", file(pathexpand(var.ssh_public_key_file))))
    error_message = "ssh_public_key_file must be a public Ed25519 or RSA key, as from ssh-keygen."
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

variable "admin" {
  description = "The cluster's first user, and the unprivileged Unix account that runs its jobs."
  type        = string
  default     = "trainer"

  validation {
    condition     = can(regex("^[a-z][a-z0-9-]{0,31}$", var.admin))
    error_message = "admin must have at most 32 lowercase letters, digits or hyphens."
  }

  validation {
    condition     = !contains(["root", "admin", "azureuser", "hpcuser", "ubuntu"], var.admin)
    error_message = "admin must not be an account of the VM images, which can become root."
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

variable "head_size" {
  description = "Size of the head VM, with an x86-64 CPU and premium storage. A change restarts it."
  type        = string
  default     = "Standard_D2s_v5"

  validation {
    condition     = can(regex("^Standard_[\\w-]+$", var.head_size))
    error_message = "head_size must be a VM size, such as Standard_D2s_v5."
  }
}

variable "pool_shapes" {
  description = "VM sizes of the pool `gpu` in order of preference, with hourly spot prices."
  type        = list(object({ name = string, price = number }))
  default     = [{ name = "Standard_NC24ads_A100_v4", price = 0.75 }]

  validation {
    condition = length(var.pool_shapes) > 0 && alltrue([
      for shape in var.pool_shapes :
      can(regex("^Standard_[\\w-]+$", shape.name)) && shape.price > 0
    ])
    error_message = "pool_shapes must be like [{ name = \"Standard_NC4as_T4_v3\", price = 0.2 }]."
  }

  validation {
    condition     = length(distinct(var.pool_shapes[*].name)) == length(var.pool_shapes)
    error_message = "pool_shapes must name each shape only once."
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
  description = "Image of the pools' VMs. The default has drivers for A100, H100 and H200 GPUs."
  type        = string
  default     = "microsoft-dsvm:ubuntu-hpc:2404:latest"

  validation {
    condition     = can(regex("^(/\\S+|[\\w.-]+(:[\\w.-]+){3})$", var.pool_image))
    error_message = "pool_image must be PUBLISHER:OFFER:SKU:VERSION, or the ID of an image."
  }
}

variable "create_bucket" {
  description = "Whether to create a bucket. Without one, checkpoints are stored on the head VM."
  type        = bool
  default     = true
}

variable "create_bucket_key" {
  description = "Whether the bucket also has a permanent key. Default: while bucket.key is here."
  type        = bool
  default     = null
}
