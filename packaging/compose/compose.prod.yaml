# Three servers and two agents on one Docker host, with optional Prometheus and Grafana. See docs/getting-started/containers.md.
#
#   ./create-secrets
#   docker compose -f compose.prod.yaml up -d --wait
name: optimus

x-service: &service
  restart: unless-stopped
  logging:
    driver: local

x-unprivileged: &unprivileged
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-image: &image
  image: ${OPTIMUS_IMAGE:-optimus}
  pull_policy: ${OPTIMUS_PULL_POLICY:-never}

x-server: &server
  <<: [*service, *unprivileged, *image]
  read_only: true
  tmpfs: [/tmp]
  secrets: [server-secret, agent-secret]
  configs:
    - { source: server, target: /etc/optimus/server.toml }
  networks:
    default:
      # This name resolves to every running server.
      aliases: [servers]
  stop_grace_period: 30s

x-agent: &agent
  <<: [*service, *image]
  command:
    - agent
    - --join-via=server-1
    - --join-via=server-2
    - --join-via=server-3
    - --agent-secret-file=/run/secrets/agent-secret
  # The agent creates cgroups, mounts and network namespaces for its workloads.
  user: "0:0"
  privileged: true
  secrets: [agent-secret]
  healthcheck:
    disable: true
  depends_on: [server-1, server-2, server-3]
  stop_grace_period: 1m

# A container's IP address changes when it restarts, so each server advertises its service name.
services:
  server-1:
    <<: *server
    hostname: server-1
    command: [server, --config=/etc/optimus/server.toml, --advertise=server-1:7601]
    ports: ["${OPTIMUS_API_BIND:-127.0.0.1}:7600:7600"]
    volumes: [server-1:/var/lib/optimus/server]

  server-2:
    <<: *server
    hostname: server-2
    command: [server, --config=/etc/optimus/server.toml, --advertise=server-2:7601]
    ports: ["${OPTIMUS_API_BIND:-127.0.0.1}:7610:7600"]
    volumes: [server-2:/var/lib/optimus/server]

  server-3:
    <<: *server
    hostname: server-3
    command: [server, --config=/etc/optimus/server.toml, --advertise=server-3:7601]
    ports: ["${OPTIMUS_API_BIND:-127.0.0.1}:7620:7600"]
    volumes: [server-3:/var/lib/optimus/server]

  agent-1:
    <<: *agent
    hostname: agent-1
    # This agent's ingress also routes to the replicas on the other agents.
    ports: ["${OPTIMUS_HTTP_PORT:-80}:80", "${OPTIMUS_HTTPS_PORT:-443}:443"]
    volumes: [agent-1:/var/lib/optimus/agent]

  agent-2:
    <<: *agent
    hostname: agent-2
    volumes: [agent-2:/var/lib/optimus/agent]

  # Writes an API key and the cluster's CA certificate for Prometheus, through the local socket of server-1, and exits.
  prometheus-credentials:
    <<: [*unprivileged, *image]
    profiles: [prometheus, grafana]
    entrypoint: [sh, /create-credentials, /home/optimus]
    network_mode: none
    healthcheck:
      disable: true
    depends_on:
      server-1: { condition: service_healthy }
    volumes:
      - ./prometheus/create-credentials:/create-credentials:ro
      - server-1:/var/lib/optimus/server:ro
      - prometheus-credentials:/home/optimus

  prometheus:
    <<: [*service, *unprivileged]
    profiles: [prometheus, grafana]
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.5.0}
    # The group that may read the credentials.
    group_add: ["65532"]
    depends_on:
      prometheus-credentials: { condition: service_completed_successfully }
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ../monitoring/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../monitoring/optimus-rules.yml:/etc/prometheus/optimus-rules.yml:ro
      - ./prometheus/targets.yml:/etc/prometheus/optimus-targets.yml:ro
      - prometheus-credentials:/etc/prometheus/optimus:ro
      - prometheus:/prometheus

  grafana:
    <<: [*service, *unprivileged]
    profiles: [grafana]
    image: ${GRAFANA_IMAGE:-grafana/grafana:12.1.0}
    environment:
      GF_SECURITY_ADMIN_PASSWORD__FILE: /run/secrets/grafana-password
    secrets: [grafana-password]
    depends_on: [prometheus]
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./grafana/datasource.yml:/etc/grafana/provisioning/datasources/prometheus.yml:ro
      - ../monitoring/grafana-dashboards.yml:/etc/grafana/provisioning/dashboards/optimus.yml:ro
      - ../monitoring/dashboards:/etc/grafana/dashboards/optimus:ro
      - grafana:/var/lib/grafana

configs:
  server: { file: ./server.toml }

secrets:
  server-secret: { file: ./secrets/server-secret }
  agent-secret: { file: ./secrets/agent-secret }
  grafana-password: { file: ./secrets/grafana-password }

volumes:
  server-1:
  server-2:
  server-3:
  agent-1:
  agent-2:
  prometheus-credentials:
  prometheus:
  grafana:
