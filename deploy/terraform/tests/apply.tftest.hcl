# Applies the example to mocked providers, so it needs no AWS account. tests/deploy/test_terraform.py runs it.

mock_provider "aws" {
  mock_resource "aws_mq_broker" {
    defaults = { instances = [{ endpoints = ["amqps://queue.example.com:5671"] }] }
  }

  mock_resource "aws_acm_certificate" {
    defaults = {
      domain_validation_options = [{ resource_record_name = "_a.kvcore.example.com.", resource_record_type = "CNAME", resource_record_value = "_b.example.com." }]
    }
  }

  mock_resource "aws_db_instance" {
    defaults = { endpoint = "store.example.com:5432" }
  }
}

mock_provider "random" {}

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
