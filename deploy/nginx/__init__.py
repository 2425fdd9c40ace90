"""Generates the NGINX load balancer configuration for kvcore: `python -m deploy.nginx`."""
