variable "project" {
  description = "ID of a project for only this cluster: the provider can delete its other VMs."
  type        = string

  validation {
    condition     = can(regex("^[a-z][a-z0-9-]{4,28}[a-z0-9]$", var.project))
    error_message = "project must be an ID from `gcloud projects list`, not a name or a number."
  }
}

variable "region" {
  description = "Google Cloud region. Do not change it later."
  type        = string
  default     = "us-central1"

  validation {
    condition     = can(regex("^[a-z]+-[a-z]+[0-9]+$", var.region))
    error_message = "region must be a region like us-central1, not a zone."
  }
}

variable "zones" {
  description = "Zones of the pool `gpu` in order of preference. The first gets the head VM."
  type        = list(string)
  default     = ["us-central1-a", "us-central1-b"]

  validation {
    condition = length(var.zones) > 0 && alltrue([
      for zone in var.zones : can(regex("^${var.region}-[a-z]$", zone))
    ])
    error_message = "zones must list zones of ${var.region} that offer the pool's machine types."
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
  description = "Your public SSH key, for the login `ubuntu` on the head VM."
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
    condition     = !contains(["root", "admin", "ubuntu"], var.admin)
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
  description = "Machine type of the head VM, for x86-64 and pd-balanced. A change restarts the VM."
  type        = string
  default     = "e2-standard-2"

  validation {
    condition     = can(regex("^(e2|n1|n2|n2d|t2d|c2|c2d|c3|c3d)-[a-z0-9-]+$", var.head_size))
    error_message = "head_size must be of the series E2, N1, N2(D), T2D, C2(D) or C3(D)."
  }
}

variable "pool_shapes" {
  description = "Machine types of the pool `gpu` in order of preference, with hourly spot prices."
  type        = list(object({ name = string, price = number }))
  default     = [{ name = "g2-standard-4", price = 0.35 }]

  validation {
    condition = length(var.pool_shapes) > 0 && alltrue([
      for shape in var.pool_shapes :
      can(regex("^[a-z0-9]+-[a-z0-9-]+$", shape.name)) && shape.price > 0
    ])
    error_message = "pool_shapes must be like [{ name = \"g2-standard-4\", price = 0.35 }]."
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

variable "pool_disk_gib" {
  description = "Size of each pool VM's disk, in GiB. See \"Size the pool's disks\" in the manual."
  type        = number
  # Four such disks and the head's fit into the usual SSD quota of 500 GB.
  default = 100

  validation {
    condition     = var.pool_disk_gib >= 50 && floor(var.pool_disk_gib) == var.pool_disk_gib
    error_message = "pool_disk_gib must be a whole number of at least 50."
  }
}

variable "pool_image" {
  description = "Image of the pools' VMs. Default: Ubuntu 24.04 with NVIDIA's driver 580."
  type        = string
  default     = null

  validation {
    condition     = var.pool_image == null || can(regex("^[a-z0-9/:._-]+$", var.pool_image))
    error_message = "pool_image must be an image's name or path: projects/P/global/images/NAME."
  }
}

variable "create_bucket" {
  description = "Whether to create a bucket. Without one, checkpoints are stored on the head VM."
  type        = bool
  default     = true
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
