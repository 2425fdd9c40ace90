# The servers of the three tiers, all managed by AWS.

locals {
  private_subnet_ids = [for zone in var.zones : aws_subnet.private[zone].id]
}

# --- cache ------------------------------------------------------------------------------------------------------------

resource "aws_elasticache_subnet_group" "this" {
  name       = var.name
  subnet_ids = local.private_subnet_ids
}

resource "aws_elasticache_parameter_group" "this" {
  name   = "${var.name}-redis7"
  family = "redis7"

  # ElastiCache sets maxmemory to fit the node type.
  parameter {
    name  = "maxmemory-policy"
    value = "volatile-ttl"
  }

  # A primary that lost its replicas stops accepting writes.
  parameter {
    name  = "min-replicas-to-write"
    value = "1"
  }

  # After a failover, a replica that is a little behind can follow the new primary without a full sync.
  parameter {
    name  = "repl-backlog-size"
    value = "8388608"
  }
}

# kvcore does not support cluster mode.
resource "aws_elasticache_replication_group" "this" {
  replication_group_id       = var.name
  description                = "Cache of ${var.name}"
  engine                     = "redis"
  engine_version             = "7.1"
  node_type                  = var.cache_node_type
  num_cache_clusters         = 3
  automatic_failover_enabled = true
  multi_az_enabled           = true
  parameter_group_name       = aws_elasticache_parameter_group.this.name
  subnet_group_name          = aws_elasticache_subnet_group.this.name
  security_group_ids         = [aws_security_group.servers.id]
  transit_encryption_enabled = true
  at_rest_encryption_enabled = true
  auth_token                 = random_password.this["cache"].result
}

# --- queue ------------------------------------------------------------------------------------------------------------

resource "aws_mq_broker" "this" {
  broker_name                = var.name
  engine_type                = "RabbitMQ"
  engine_version             = "4.2"
  host_instance_type         = var.queue_instance_type
  deployment_mode            = "CLUSTER_MULTI_AZ"
  auto_minor_version_upgrade = true # Amazon MQ requires it
  subnet_ids                 = local.private_subnet_ids
  security_groups            = [aws_security_group.servers.id]

  user {
    username = "kvcore"
    password = random_password.this["queue"].result
  }

  logs {
    general = true
  }
}

# --- store ------------------------------------------------------------------------------------------------------------

resource "aws_db_subnet_group" "this" {
  name       = var.name
  subnet_ids = local.private_subnet_ids
}

resource "aws_db_instance" "this" {
  identifier                 = var.name
  engine                     = "postgres"
  engine_version             = "17"
  auto_minor_version_upgrade = true
  instance_class             = var.store_instance_class
  allocated_storage          = var.store_size_gib
  max_allocated_storage      = 10 * var.store_size_gib
  storage_type               = "gp3"
  storage_encrypted          = true
  multi_az                   = true
  db_name                    = "kvcore"
  username                   = "kvcore"
  password                   = random_password.this["store"].result
  db_subnet_group_name       = aws_db_subnet_group.this.name
  vpc_security_group_ids     = [aws_security_group.servers.id]

  backup_retention_period   = 14
  backup_window             = "01:00-02:00" # these windows must not overlap the snapshot of backups.tf
  maintenance_window        = "sun:02:30-sun:03:30"
  copy_tags_to_snapshot     = true
  deletion_protection       = var.deletion_protection
  final_snapshot_identifier = "${var.name}-final-${random_id.final_snapshot.hex}"

  enabled_cloudwatch_logs_exports = ["postgresql"]

  # Terraform destroys in the reverse order, so the password stays if the database cannot be deleted.
  depends_on = [aws_secretsmanager_secret_version.passwords]
}

# The final snapshot of an earlier installation may still exist, and a second snapshot with its name would fail.
resource "random_id" "final_snapshot" {
  byte_length = 4
}

# AWS refuses only the deletion of the database and the load balancer, and by then Terraform has destroyed much of the rest.
# This resource makes `terraform destroy` fail while it plans, before it deletes anything.
resource "terraform_data" "deletion_protection" {
  count = var.deletion_protection ? 1 : 0

  lifecycle {
    prevent_destroy = true # to remove the installation, see "Remove" in docs/deploy/aws.md
  }
}

# --- passwords --------------------------------------------------------------------------------------------------------

resource "random_password" "this" {
  for_each = toset(["cache", "queue", "store"])

  length  = 40
  special = false
}

# A deleted secret can be restored for 30 days, and blocks its name meanwhile. So each installation gets a new name.
resource "aws_secretsmanager_secret" "passwords" {
  name_prefix = "${var.name}/passwords-"
}

resource "aws_secretsmanager_secret_version" "passwords" {
  secret_id     = aws_secretsmanager_secret.passwords.id
  secret_string = jsonencode({ for server, password in random_password.this : server => password.result })
}
