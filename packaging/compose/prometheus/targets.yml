# The scrape targets of ../../monitoring/prometheus.yml.
- targets: ["server-1:7600", "server-2:7600", "server-3:7600"]
  labels: { __role: server }
- targets: ["servers:7600"]
  labels: { __role: federation }
