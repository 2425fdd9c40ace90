# Applies the example to mocked providers, so it needs no AWS account. tests/deploy/test_terraform.py runs it.

mock_provider "aws" {
  mock_resource "aws_mq_broker" {
    defaults = { instances = [{ endpoints = ["amqps://queue.example.com:5671"], console_url = "", ip_address = "" }] }
  }

  mock_resource "aws_acm_certificate" {
    defaults = {
      arn                       = "arn:aws:acm:eu-central-1:000000000000:certificate/new"
      domain_validation_options = [{ domain_name = "kvcore.example.com", resource_record_name = "_a.kvcore.example.com.", resource_record_type = "CNAME", resource_record_value = "_b.example.com." }]
    }
  }

  mock_resource "aws_db_instance" {
    defaults = { endpoint = "store.example.com:5432", arn = "arn:aws:rds:eu-central-1:000000000000:db:kvcore" }
  }

  # The provider checks the form of each ARN, so the random strings of a mock would fail.
  mock_resource "aws_ecs_cluster" {
    defaults = { arn = "arn:aws:ecs:eu-central-1:000000000000:cluster/kvcore" }
  }

  mock_resource "aws_ecs_task_definition" {
    defaults = { arn = "arn:aws:ecs:eu-central-1:000000000000:task-definition/kvcore:1" }
  }

  mock_resource "aws_iam_role" {
    defaults = { arn = "arn:aws:iam::000000000000:role/kvcore" }
  }

  mock_resource "aws_lb" {
    defaults = { arn = "arn:aws:elasticloadbalancing:eu-central-1:000000000000:loadbalancer/net/kvcore/1" }
  }

  mock_resource "aws_lb_target_group" {
    defaults = { arn = "arn:aws:elasticloadbalancing:eu-central-1:000000000000:targetgroup/kvcore/1" }
  }

  mock_resource "aws_service_discovery_service" {
    defaults = { arn = "arn:aws:servicediscovery:eu-central-1:000000000000:service/srv-1" }
  }

  mock_resource "aws_sns_topic" {
    defaults = { arn = "arn:aws:sns:eu-central-1:000000000000:kvcore" }
  }
}

mock_provider "random" {
  mock_resource "random_password" {
    defaults = { result = "0123456789abcdefghijklmnopqrstuv" }
  }
}

variables {
  deletion_protection = false # the test destroys what it has applied
}

run "apply" {
  assert {
    condition     = aws_lb_listener.https.certificate_arn == aws_acm_certificate.this[0].arn
    error_message = "The listener must use the new certificate."
  }
}

run "own_certificate_and_stopped_nodes" {
  variables {
    dns                = null
    certificate_arn    = "arn:aws:acm:eu-central-1:000000000000:certificate/own"
    max_nodes          = 0
    address_rate_per_s = 500
  }

  assert {
    condition     = aws_lb_listener.https.certificate_arn == var.certificate_arn
    error_message = "The listener must use the given certificate."
  }

  assert {
    condition     = aws_appautoscaling_target.this["node"].min_capacity == 0
    error_message = "max_nodes = 0 must stop all nodes."
  }
}
