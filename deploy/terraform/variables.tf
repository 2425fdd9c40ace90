variable "name" {
  description = "Name of the installation. All resources are named after it."
  type        = string
  default     = "kvcore"
}

variable "region" {
  description = "AWS region, such as eu-central-1."
  type        = string
}

variable "zones" {
  description = "Three availability zones of the region. RabbitMQ needs three to survive the loss of one."
  type        = list(string)

  validation {
    condition     = length(distinct(var.zones)) == 3
    error_message = "Name three different availability zones."
  }
}

variable "network" {
  description = "IPv4 network of the VPC, /16 to /20."
  type        = string
  default     = "10.20.0.0/16"
}

variable "client_networks" {
  description = "IPv4 networks that may connect to the load balancer."
  type        = list(string)
}

variable "address_rate_per_s" {
  description = "Requests per second that each node accepts from one address. Default: no limit."
  type        = number
  default     = null
}

variable "dns" {
  description = "Name that clients use, and its public zone in Route 53. Terraform creates the record and the certificate."
  type        = object({ name = string, zone_id = string })
  default     = null
}

variable "certificate_arn" {
  description = "Without Route 53: ARN of the ACM certificate for the name that clients use."
  type        = string
  default     = null

  validation {
    condition     = (var.certificate_arn == null) != (var.dns == null)
    error_message = "Set either dns or certificate_arn."
  }
}

variable "alarm_email" {
  description = "Address that receives the alarms."
  type        = string
}

variable "image" {
  description = "Image of kvcore with its tag, built with the Dockerfile in this folder."
  type        = string
}

variable "tokens" {
  description = "API tokens, as `kvctl token create` writes them to its file. These are digests, not secrets."
  type        = list(object({ name = string, sha256 = string, scopes = list(string), prefixes = list(string) }))
}

variable "deletion_protection" {
  description = "Refuse to destroy the installation. With false, `terraform destroy` also deletes the daily snapshots."
  type        = bool
  default     = true
}

variable "nodes" {
  description = "Minimum number of API nodes. Each uses one core."
  type        = number
  default     = 3
}

variable "max_nodes" {
  description = "Maximum number of API nodes. 0 stops them."
  type        = number
  default     = 12
}

variable "workers" {
  description = "Minimum number of workers."
  type        = number
  default     = 2
}

variable "max_workers" {
  description = "Maximum number of workers. 0 stops them."
  type        = number
  default     = 6
}

variable "cache_node_type" {
  description = "ElastiCache node type. Redis uses one core, so choose by memory."
  type        = string
  default     = "cache.m7g.large"
}

variable "queue_instance_type" {
  description = "Amazon MQ instance type. RabbitMQ 4 needs one of the family m7g."
  type        = string
  default     = "mq.m7g.large"
}

variable "store_instance_class" {
  description = "RDS instance class."
  type        = string
  default     = "db.m7g.large"
}

variable "store_size_gib" {
  description = "Initial disk size of the database. It grows automatically up to ten times this size."
  type        = number
  default     = 100
}
