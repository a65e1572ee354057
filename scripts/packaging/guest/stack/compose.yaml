# Two services that serve their own names. Like most Compose services, `plain` has no limits.
x-service: &service
  image: optimus-example/stack:latest
  pull_policy: never
  command: sh -c 'echo $$NAME >/tmp/index.html; exec httpd -f -p 8080 -h /tmp'
  restart: always
  stop_grace_period: 1s
  expose: [8080]

services:
  plain:
    <<: *service
    environment: { NAME: plain }
  limited:
    <<: *service
    environment: { NAME: limited }
    cpus: 0.3
    mem_limit: 32m
