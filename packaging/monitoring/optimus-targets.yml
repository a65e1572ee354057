# The API address of every server.
- targets: ["10.0.0.5:7600", "10.0.0.6:7600", "10.0.0.7:7600"]
  labels: { __role: server }

# Exactly one address. Prefer a load balancer or DNS name that reaches any running server.
- targets: ["10.0.0.5:7600"]
  labels: { __role: federation }
