# Alarms on the metrics of AWS. The alerts on the metrics of kvcore are in deploy/monitoring.

locals {
  sources = {
    balancer = { namespace = "AWS/NetworkELB", dimensions = { LoadBalancer = aws_lb.this.arn_suffix, TargetGroup = aws_lb_target_group.nodes.arn_suffix } }
    node     = { namespace = "AWS/ECS", dimensions = { ClusterName = aws_ecs_cluster.this.name, ServiceName = "node" } }
    worker   = { namespace = "AWS/ECS", dimensions = { ClusterName = aws_ecs_cluster.this.name, ServiceName = "worker" } }
    queue    = { namespace = "AWS/AmazonMQ", dimensions = { Broker = aws_mq_broker.this.broker_name } }
    store    = { namespace = "AWS/RDS", dimensions = { DBInstanceIdentifier = aws_db_instance.this.identifier } }
    backup   = { namespace = "AWS/Backup", dimensions = { BackupVaultName = aws_backup_vault.this.name } }
  }

  alarms = merge(
    {
      few-healthy-nodes = { source = local.sources.balancer, metric = "HealthyHostCount", below = min(2, var.nodes), periods = 2 }
      node-cpu          = { source = local.sources.node, metric = "CPUUtilization", above = 80, periods = 15 }
      worker-cpu        = { source = local.sources.worker, metric = "CPUUtilization", above = 80, periods = 15 }
      queue-backlog     = { source = local.sources.queue, metric = "MessageReadyCount", above = 10000, periods = 5 }
      queue-disk        = { source = local.sources.queue, metric = "RabbitMQDiskFree", below = 3e9, periods = 5 }
      store-cpu         = { source = local.sources.store, metric = "CPUUtilization", above = 80, periods = 15 }
      store-disk        = { source = local.sources.store, metric = "FreeStorageSpace", below = 5e9, periods = 5 }
      backup-missing    = { source = local.sources.backup, metric = "NumberOfBackupJobsCompleted", below = 1, periods = 36, period_s = 3600, statistic = "Sum" }
    },
    {
      for number in [1, 2, 3] : "cache-cpu-${number}" => {
        source = { namespace = "AWS/ElastiCache", dimensions = { CacheClusterId = "${aws_elasticache_replication_group.this.id}-00${number}" } }
        metric = "EngineCPUUtilization", above = 80, periods = 10
      }
    },
  )
}

resource "aws_cloudwatch_metric_alarm" "this" {
  for_each = local.alarms

  alarm_name          = "${var.name}-${each.key}"
  namespace           = each.value.source.namespace
  dimensions          = each.value.source.dimensions
  metric_name         = each.value.metric
  statistic           = try(each.value.statistic, "Average")
  comparison_operator = can(each.value.below) ? "LessThanThreshold" : "GreaterThanThreshold"
  threshold           = try(each.value.below, each.value.above)
  period              = try(each.value.period_s, 60)
  evaluation_periods  = each.value.periods
  treat_missing_data  = "breaching" # a service that is down sends nothing
  alarm_actions       = [aws_sns_topic.alarms.arn]
  ok_actions          = [aws_sns_topic.alarms.arn]
}

resource "aws_sns_topic" "alarms" {
  name = "${var.name}-alarms"
}

resource "aws_sns_topic_subscription" "email" {
  topic_arn = aws_sns_topic.alarms.arn
  protocol  = "email"
  endpoint  = var.alarm_email
}
