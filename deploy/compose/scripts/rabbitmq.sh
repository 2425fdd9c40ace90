#!/bin/sh
# Starts a RabbitMQ node. Erlang refuses a cookie that other users can read, and RabbitMQ cannot read a password from a file.
set -eu
umask 077
install -m 0400 /run/secrets/erlang_cookie "$HOME/.erlang.cookie"
{ cat /config/rabbitmq.conf; echo "default_pass = $(cat /run/secrets/rabbitmq_password)"; } >"$RABBITMQ_CONFIG_FILE"
echo '[rabbitmq_management, rabbitmq_prometheus].' >"$RABBITMQ_ENABLED_PLUGINS_FILE"
exec rabbitmq-server
