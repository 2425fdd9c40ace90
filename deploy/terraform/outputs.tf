output "load_balancer" {
  description = "With certificate_arn, point the DNS name of your certificate to this name."
  value       = aws_lb.this.dns_name
}

output "network_configuration" {
  description = "Network configuration for `aws ecs run-task`."
  value       = "awsvpcConfiguration={subnets=[${join(",", local.private_subnet_ids)}],securityGroups=[${aws_security_group.kvcore.id}]}"
}
