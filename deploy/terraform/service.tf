# API nodes and workers on Fargate. A network load balancer terminates TLS in front of the nodes. It never repeats a request.

locals {
  processes = {
    node   = { command = "serve", port = 8000, min = min(var.nodes, var.max_nodes), max = var.max_nodes }
    worker = { command = "worker", port = 8001, min = min(var.workers, var.max_workers), max = var.max_workers }
  }

  # How long a new task may take to migrate the schema and reach the store. After that, ECS replaces it.
  start_period_s = 300

  settings = {
    KVCORE_PROFILE            = "production"
    KVCORE_LOG__FORMAT        = "json"
    KVCORE_AUTH__TOKENS       = jsonencode(var.tokens)
    KVCORE_AUTH__OPEN_METRICS = "false" # clients can reach /metrics through the load balancer

    KVCORE_LIMITS__ADDRESS_RATE_PER_S = tostring(var.address_rate_per_s)

    KVCORE_CACHE__REDIS__URL = "rediss://${aws_elasticache_replication_group.this.primary_endpoint_address}:6379"

    KVCORE_QUEUE__RABBITMQ__HOSTS    = jsonencode([trimprefix(aws_mq_broker.this.instances[0].endpoints[0], "amqps://")])
    KVCORE_QUEUE__RABBITMQ__USERNAME = "kvcore"
    KVCORE_QUEUE__RABBITMQ__TLS      = "true"

    KVCORE_STORE__BACKEND               = "postgres"
    KVCORE_STORE__POSTGRES__HOSTS       = jsonencode([aws_db_instance.this.endpoint])
    KVCORE_STORE__POSTGRES__USERNAME    = "kvcore"
    KVCORE_STORE__POSTGRES__TLS         = "verify-full"
    KVCORE_STORE__POSTGRES__TLS_CA_FILE = "/etc/kvcore/rds.pem" # from the Dockerfile in this folder

    # A task is not ready without its tables. With a separate migration, the first deployment would fail before that ran.
    KVCORE_STORE__AUTO_MIGRATE = "true"
  }

  passwords = {
    KVCORE_CACHE__REDIS__PASSWORD    = "cache"
    KVCORE_QUEUE__RABBITMQ__PASSWORD = "queue"
    KVCORE_STORE__POSTGRES__PASSWORD = "store"
  }
}

resource "aws_ecs_cluster" "this" {
  name = var.name
}

resource "aws_cloudwatch_log_group" "this" {
  name              = "/${var.name}"
  retention_in_days = 30
}

resource "aws_ecs_task_definition" "this" {
  for_each = local.processes

  family                   = "${var.name}-${each.key}"
  requires_compatibilities = ["FARGATE"]
  network_mode             = "awsvpc"
  cpu                      = 1024
  memory                   = 2048
  execution_role_arn       = aws_iam_role.start.arn

  container_definitions = jsonencode([{
    name                   = "kvcore"
    image                  = var.image
    command                = [each.value.command]
    readonlyRootFilesystem = true
    stopTimeout            = 30 # longer than http.drain_s and http.shutdown_s together
    portMappings           = [{ containerPort = each.value.port }]
    environment            = [for name, value in local.settings : { name = name, value = value } if value != null]
    secrets = [for name, key in local.passwords : {
      name = name, valueFrom = "${aws_secretsmanager_secret_version.passwords.arn}:${key}::"
    }]
    healthCheck = {
      command     = ["CMD", "python", "-I", "/opt/kvcore/is_ready.py"]
      interval    = 10
      timeout     = 10
      startPeriod = local.start_period_s
    }
    logConfiguration = {
      logDriver = "awslogs"
      options = {
        awslogs-group         = aws_cloudwatch_log_group.this.name
        awslogs-region        = var.region
        awslogs-stream-prefix = each.key
      }
    }
  }])
}

resource "aws_ecs_service" "this" {
  for_each = local.processes

  name                          = each.key
  cluster                       = aws_ecs_cluster.this.arn
  task_definition               = aws_ecs_task_definition.this[each.key].arn
  launch_type                   = "FARGATE"
  desired_count                 = each.value.min
  availability_zone_rebalancing = "ENABLED"

  # An old task stops only when a new task is ready. If new tasks keep failing, ECS goes back to the previous definition.
  deployment_minimum_healthy_percent = 100
  health_check_grace_period_seconds  = each.key == "node" ? local.start_period_s : null # for the load balancer
  wait_for_steady_state              = true

  deployment_circuit_breaker {
    enable   = true
    rollback = true
  }

  network_configuration {
    subnets         = local.private_subnet_ids
    security_groups = [aws_security_group.kvcore.id]
  }

  service_registries {
    registry_arn = aws_service_discovery_service.this[each.key].arn
  }

  dynamic "load_balancer" {
    for_each = each.key == "node" ? [aws_lb_target_group.nodes.arn] : []

    content {
      target_group_arn = load_balancer.value
      container_name   = "kvcore"
      container_port   = each.value.port
    }
  }

  depends_on = [aws_lb_listener.https, aws_iam_role_policy.secrets]

  lifecycle {
    ignore_changes = [desired_count] # autoscaling sets it
  }
}

# --- autoscaling ------------------------------------------------------------------------------------------------------

resource "aws_appautoscaling_target" "this" {
  for_each = local.processes

  service_namespace  = "ecs"
  scalable_dimension = "ecs:service:DesiredCount"
  resource_id        = "service/${aws_ecs_cluster.this.name}/${aws_ecs_service.this[each.key].name}"
  min_capacity       = each.value.min
  max_capacity       = each.value.max
}

resource "aws_appautoscaling_policy" "cpu" {
  for_each = aws_appautoscaling_target.this

  name               = "${var.name}-${each.key}-cpu"
  policy_type        = "TargetTrackingScaling"
  service_namespace  = each.value.service_namespace
  scalable_dimension = each.value.scalable_dimension
  resource_id        = each.value.resource_id

  target_tracking_scaling_policy_configuration {
    target_value       = 50 # two zones can then take over the load of the third
    scale_out_cooldown = 60
    scale_in_cooldown  = 300

    predefined_metric_specification {
      predefined_metric_type = "ECSServiceAverageCPUUtilization"
    }
  }
}

# --- load balancer ----------------------------------------------------------------------------------------------------

resource "aws_lb" "this" {
  name                             = var.name
  load_balancer_type               = "network"
  subnets                          = [for zone in var.zones : aws_subnet.public[zone].id]
  security_groups                  = [aws_security_group.load_balancer.id]
  enable_cross_zone_load_balancing = true
  enable_deletion_protection       = var.deletion_protection
}

resource "aws_lb_target_group" "nodes" {
  name                 = "${var.name}-nodes"
  vpc_id               = aws_vpc.this.id
  target_type          = "ip"
  protocol             = "TCP"
  port                 = 8000
  preserve_client_ip   = "true" # for limits by address, and for logs
  deregistration_delay = "15"

  health_check {
    protocol = "HTTP"
    path     = "/health/ready"
    interval = 5
    timeout  = 3
  }
}

resource "aws_lb_listener" "https" {
  load_balancer_arn = aws_lb.this.arn
  port              = 443
  protocol          = "TLS"
  ssl_policy        = "ELBSecurityPolicy-TLS13-1-2-Res-2021-06"
  certificate_arn   = var.dns == null ? var.certificate_arn : aws_acm_certificate_validation.this[0].certificate_arn

  default_action {
    type             = "forward"
    target_group_arn = aws_lb_target_group.nodes.arn
  }
}

# --- names for Prometheus: node.kvcore.internal and worker.kvcore.internal --------------------------------------------

resource "aws_service_discovery_private_dns_namespace" "this" {
  name = "${var.name}.internal"
  vpc  = aws_vpc.this.id
}

resource "aws_service_discovery_service" "this" {
  for_each = local.processes

  name          = each.key
  force_destroy = true # records of stopping tasks would block the deletion

  dns_config {
    namespace_id = aws_service_discovery_private_dns_namespace.this.id

    dns_records {
      type = "A"
      ttl  = 10
    }
  }
}

# --- permissions to start a task; the processes themselves have none --------------------------------------------------

resource "aws_iam_role" "start" {
  name = "${var.name}-start"

  assume_role_policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Action = "sts:AssumeRole", Principal = { Service = "ecs-tasks.amazonaws.com" } }]
  })
}

resource "aws_iam_role_policy_attachment" "start" {
  role       = aws_iam_role.start.name
  policy_arn = "arn:aws:iam::aws:policy/service-role/AmazonECSTaskExecutionRolePolicy"
}

resource "aws_iam_role_policy" "secrets" {
  name = "read-passwords"
  role = aws_iam_role.start.id

  policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Action = "secretsmanager:GetSecretValue", Resource = aws_secretsmanager_secret.passwords.arn }]
  })
}
